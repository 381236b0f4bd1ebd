//! `rmdir`: removes empty directories.

use clap::Args;
use eggs_trees::ClusterPath;

use crate::context::{Context, failure};
use crate::failure::{Operands, Outcome};

/// Remove empty directories
///
/// `eggsctl undelete` restores them. `eggsctl ls --dead` of the directory above lists them.
#[derive(Debug, Args)]
pub struct Rmdir {
    /// Remove the directories above too, as long as they are empty
    #[arg(short, long)]
    parents: bool,
    /// Directories to remove
    #[arg(required = true, value_name = "PATH", value_parser = crate::cli::path())]
    paths: Vec<ClusterPath>,
}

impl Rmdir {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let mut operands = Operands::new(context.command);
        for path in &self.paths {
            let mut path = path.clone();
            loop {
                let removed = client.rmdir(path.as_bytes()).await;
                let done = removed.is_ok();
                operands.note(removed.map(drop).map_err(|error| failure(&path, error)))?;
                path = path.parent();
                if !(self.parents && done) || path.is_root() {
                    break;
                }
            }
        }
        operands.finish()
    }
}
