//! `eggs-shard`: serves metadata shards.

use std::process::ExitCode;

use clap::Parser;
use eggs_daemon::memory::MetadataArgs;
use eggs_replica::StoreArgs;
use eggs_shard::Service;

/// Serves EggsFS metadata shards: directories, files and where their contents are
#[derive(Debug, Parser)]
#[command(name = "eggs-shard", version)]
#[command(mut_arg("listen", |arg| arg.required(false).default_value("127.0.0.1:5001")))]
struct Args {
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    memory: MetadataArgs,
}

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    let serve = |args: Args, stop| {
        if let Some(bytes) = args.memory.metadata_memory {
            eggs_consensus::set_memory(bytes);
        }
        args.store.serve::<Service>(stop)
    };
    eggs_daemon::run(|args: &Args| &args.store.common, serve)
}
