//! `readlink`: prints the targets of symbolic links.

use clap::Args;
use eggs_proto::Time;

use crate::context::CommandContext;
use crate::failure::Outcome;
use eggs_trees::{About, ClusterPath, glob};

/// Print the targets of symbolic links
#[derive(Debug, Args)]
pub struct ReadlinkArgs {
    /// The symbolic links to read
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl ReadlinkArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let out = &context.out;
        for path in &glob::expand(&client.at(Time::ZERO), &self.paths).await? {
            if let Some(target) = out.note(client.read_link(path).await.about(path))? {
                out.named_line("", &target, None, b"")?;
            }
        }
        Ok(())
    }
}
