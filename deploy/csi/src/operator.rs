//! Commands that call a controller.

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Command {
    Probe,
}

pub async fn run(_command: Command) -> anyhow::Result<()> {
    Ok(())
}
