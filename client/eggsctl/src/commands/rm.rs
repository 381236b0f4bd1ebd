//! `rm`: removes files and links, and with `-r` whole directories.

use clap::Args;
use eggs_client::{Client, Unfinished};
use eggs_proto::{InodeId, Time};
use eggs_trees::{RemoveOptions, Trees};

use crate::context::{Context, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::paths::ClusterPath;
use crate::prompt;
use crate::transfer::notes::{Begun, Note};
use eggs_trees::glob;

/// Remove files, links and (with -r) directories
///
/// Removed files can be restored with `eggsctl undelete`, for as long as the policy `keep` of their directory says.
/// `eggsctl ls --dead` lists them.
#[derive(Debug, Args)]
pub struct Rm {
    /// Remove directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Ignore what does not exist
    #[arg(short, long)]
    force: bool,
    /// Ask before each PATH is removed
    #[arg(short, long, conflicts_with = "force")]
    interactive: bool,
    /// Treat `*`, `?` and `[a-z]` in PATH as patterns, unless a name is exactly as it was typed
    #[arg(long)]
    glob: bool,
    /// Remove the part of a file that an interrupted `put`, `cp` or `sync` has sent to PATH, which frees its space within
    /// minutes. Works for the user and on the host that began the copy. What is at PATH stays
    #[arg(long, conflicts_with_all = ["recursive", "glob"])]
    unfinished: bool,
    /// What to remove
    #[arg(required_unless_present = "force", value_name = "PATH", value_parser = crate::paths::parser())]
    paths: Vec<ClusterPath>,
}

impl Rm {
    pub async fn run(self, context: &Context) -> Outcome {
        if self.paths.is_empty() {
            return Ok(());
        }
        let trees = context.trees().await?;
        let mut operands = Operands::new(context.command);
        let paths = if self.glob {
            glob::expand(&trees.client().at(Time::ZERO), &self.paths).await?
        } else {
            self.paths.clone()
        };
        for path in &paths {
            if !self.interactive || asked(context.command, path).await? {
                operands.note(self.remove(&trees, path).await)?;
            }
        }
        operands.finish()
    }

    async fn remove(&self, trees: &Trees, path: &ClusterPath) -> Outcome {
        if self.unfinished && !path.is_root() {
            return self.give_up(trees.client(), path).await;
        }
        trees
            .remove(path, &RemoveOptions::new().recursive(self.recursive).ignore_missing(self.force))
            .await?;
        Ok(())
    }

    /// Gives up a file that an interrupted run has begun.
    async fn give_up(&self, client: &Client, path: &ClusterPath) -> Outcome {
        let (above, name) = (path.parent(), path.name().unwrap_or_default());
        let directory = client.directory(above.as_bytes()).await.map_err(|error| failure(&above, error))?;
        let (note, file, cookie) = match Note::take_put(client.cluster_id(), directory.inode(), name) {
            Some((note, Some(Begun::Put { file, cookie, .. }))) => (note, InodeId(file), cookie),
            Some(_) if self.force => return Ok(()),
            Some(_) => return Err(Failure::refused(path, "no interrupted copy to it was begun here")),
            None => return Err(Failure::refused(path, "a copy to it is under way")),
        };
        client.abandon(Unfinished { file, cookie }).await;
        let left = client.eden_files(file.shard().0).await.map_err(|error| failure(path, error))?;
        if left.iter().any(|left| left.file == file.0 && !left.expired) {
            return Err(Failure::refused(path, "the cluster has not removed it yet; try again"));
        }
        note.remove();
        Ok(())
    }
}

/// Nothing is removed without a clear yes.
async fn asked(command: &str, path: &ClusterPath) -> Outcome<bool> {
    prompt::yes(&format!("eggsctl: {command}: remove {path}?")).await
}

/// Removes a directory with everything in it, if it is there.
pub async fn remove_tree(client: &Client, path: eggs_trees::TreePath, command: &'static str) -> Outcome {
    let trees = Trees::new(client)
        .observer(move |event: eggs_trees::Event<'_>| crate::context::print_event(command, event));
    let path = ClusterPath::parse(&path.to_bytes()).map_err(Failure::Usage)?;
    trees.remove(&path, &RemoveOptions::new().recursive(true).ignore_missing(true)).await?;
    Ok(())
}
