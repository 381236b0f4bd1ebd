//! `rm`: removes files and links, and with `-r` whole directories.

use clap::Args;
use eggs_proto::Time;
use eggs_trees::path::quoted;
use eggs_trees::{ClusterPath, RemoveOptions, Thoroughness, Trees, glob};

use crate::context::CommandContext;
use crate::destination::suggest_glob;
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::check_removable;
use crate::prompt;

/// Remove files, links and (with -r) directories
///
/// Removed files can be restored with `eggsctl undelete`, for as long as the policy `keep` of their directory
/// says. `eggsctl ls --dead` lists them.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Remove directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    force: bool,
    /// Ask before each PATH is removed
    #[arg(short, long, conflicts_with = "force")]
    interactive: bool,
    /// Treat `*`, `?` and `[a-z]` in PATH as patterns, unless a name matches literally
    #[arg(long)]
    glob: bool,
    /// Remove the partial file that an interrupted `put`, `cp` or `sync` has sent to PATH, which frees its
    /// space within minutes. Works only for the user and on the host that started the copy. An existing file
    /// at PATH is kept
    #[arg(long, conflicts_with_all = ["recursive", "glob"])]
    unfinished: bool,
    /// The paths to remove
    #[arg(required_unless_present = "force", value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl RmArgs {
    pub fn ignores_missing(&self) -> bool {
        self.force
    }

    pub async fn run(self, context: &CommandContext) -> Outcome {
        if self.paths.is_empty() {
            return Ok(());
        }
        let trees = context.trees().await?;
        let paths = if self.glob {
            glob::expand(&trees.client().at(Time::ZERO), &self.paths).await?
        } else {
            self.paths.clone()
        };
        for path in &paths {
            // If `--interactive` is given, remove a path only after an explicit yes.
            if self.interactive && !prompt::yes(&format!("eggsctl: rm: remove {path}?")).await? {
                continue;
            }
            let removed = self.remove(&trees, path).await;
            context.out.note(if self.unfinished {
                removed
            } else {
                suggest_glob(trees.client(), path, removed).await
            })?;
        }
        Ok(())
    }

    async fn remove_unfinished(&self, trees: &Trees, path: &ClusterPath) -> Outcome {
        let failure = match trees.remove_unfinished(path).await {
            Ok(is_removed) if is_removed || self.force => return Ok(()),
            Ok(_) => {
                CommandFailure::refused(path, "this user has no interrupted copy to this path on this host")
            }
            Err(error) => error.into(),
        };
        if failure.is_final() {
            return Err(failure);
        }
        let uploads = trees.multipart_uploads(path, Thoroughness::Quick).await.unwrap_or_default();
        if !uploads.iter().any(|upload| upload.object == *path) {
            return Err(failure);
        }
        let command = format!("eggsctl purge --uploads {} --yes", quoted(path.as_bytes()));
        Err(CommandFailure::refused(
            path,
            format!("this is an unfinished upload of S3; `{command}` removes it"),
        ))
    }

    async fn remove(&self, trees: &Trees, path: &ClusterPath) -> Outcome {
        check_removable(path).map_err(|why| CommandFailure::refused(path, why))?;
        if self.unfinished && !path.is_root() {
            return self.remove_unfinished(trees, path).await;
        }
        trees
            .remove(path, &RemoveOptions::new().recursive(self.recursive).ignore_missing(self.force))
            .await?;
        Ok(())
    }
}
