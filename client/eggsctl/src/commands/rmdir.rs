//! `rmdir`: removes empty directories.

use clap::Args;
use eggs_trees::{About, ClusterPath};

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount;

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
        if self.parents && !in_mount::used().is_empty() {
            let why =
                "-p would also remove the directories above a path in a mount; write the path as eggs:/path";
            return Err(CommandFailure::Usage(why.to_owned()));
        }
        let client = context.client().await?;
        for path in &self.paths {
            in_mount::check_removable(path).map_err(|why| CommandFailure::refused(path, why))?;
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
