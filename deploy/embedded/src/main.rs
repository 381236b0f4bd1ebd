//! `eggs-host`: a whole host in one process.

use std::process::ExitCode;

use eggs_embedded::HostSettings;

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    // Drop the error chain, because the messages already include their causes.
    let serve = async |settings: HostSettings, stop| {
        settings.serve(stop).await.map_err(|error| anyhow::anyhow!("{error}"))
    };
    eggs_daemon::run(|settings: &HostSettings| &settings.common, serve)
}
