//! `eggs-crossdir`: the coordinator of operations that touch more than one directory.

use std::process::ExitCode;

use clap::Parser;
use eggs_crossdir::Service;
use eggs_replica::StoreArgs;

/// Coordinates EggsFS operations that touch more than one directory: mkdir, rmdir, mv
#[derive(Debug, Parser)]
#[command(name = "eggs-crossdir", version)]
#[command(mut_arg("listen", |arg| arg.required(false).default_value("127.0.0.1:5002")))]
struct Args {
    #[command(flatten)]
    store: StoreArgs,
}

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    eggs_daemon::run(|args: &Args| &args.store.common, |args, stop| args.store.serve::<Service>(stop))
}
