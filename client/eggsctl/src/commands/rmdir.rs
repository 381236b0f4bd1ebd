//! `rmdir`: removes empty directories.

use clap::Args;
use eggs_trees::{About, ClusterPath};

use crate::context::CommandContext;
use crate::failure::Outcome;

/// Remove empty directories
///
/// `eggsctl undelete` restores them. `eggsctl ls --dead` of the parent directory lists them.
#[derive(Debug, Args)]
pub struct RmdirArgs {
    /// Remove the parent directories too, as long as they are empty
    #[arg(short, long)]
    parents: bool,
    /// Directories to remove
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl RmdirArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        for path in &self.paths {
            let mut path = path.clone();
            while context.out.note(client.rmdir(&path).await.about(&path))?.is_some() {
                path = path.parent();
                if !self.parents || path.is_root() {
                    break;
                }
            }
        }
        Ok(())
    }
}
