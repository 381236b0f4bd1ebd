//! `eggs-csi mounter`.

use eggs_daemon::CancellationToken;

#[derive(Debug, Clone, clap::Args)]
pub struct Args {}

pub async fn run(_args: Args, stop: CancellationToken) -> anyhow::Result<()> {
    stop.cancelled().await;
    Ok(())
}
