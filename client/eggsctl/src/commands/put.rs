//! `put`: copies local files and directories into the cluster.

use std::ffi::OsString;

use clap::Args;
use eggs_trees::{CopyOptions, Input};

use crate::args::ImpliedFlags;
use crate::context::CommandContext;
use crate::destination::split;
use crate::failure::{CommandFailure, Outcome};
use crate::{copies, progress};

/// Copy local files and directories into the cluster
///
/// A single file is copied to DST, or into DST if that is a directory. With -r, the contents of a single
/// directory are copied into DST, which is created if it does not exist. With several sources, or a `/` at
/// the end of DST, DST must be a directory, and every source is copied into it under its own name.
///
/// Preserves permissions, owners, modification times and extended attributes, and in directories also
/// symbolic links, pipes, sockets and devices. A pipe or device that is given as a source is read to its end.
/// A file appears when it is complete. A file with the same name is replaced, and can be restored.
///
/// If the copy is interrupted, run the same command again within an hour: files of 64 MiB or more resume
/// where they stopped.
#[derive(Debug, Args)]
pub struct PutArgs {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R', short_alias = 'a', overrides_with = "recursive")]
    recursive: bool,
    /// Refuse to replace a file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    #[command(flatten)]
    _implied: ImpliedFlags,
    /// Local files and directories (`-` is standard input), and the path in the cluster to copy them to
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    paths: Vec<OsString>,
}

impl PutArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let (sources, destination) = split(&self.paths)?;
        let destination = crate::args::typed_path(destination).map_err(|error| {
            CommandFailure::Usage(format!("destination '{}': {error}", destination.display()))
        })?;
        let inputs = sources.iter().map(|source| {
            if source == "-" {
                Input::Stream("standard input".to_owned(), Box::new(tokio::io::stdin()))
            } else {
                source.into()
            }
        });
        let options = CopyOptions::new().recursive(self.recursive).no_clobber(self.no_clobber);
        let trees = context.trees().await?;
        let (progress, _shown) = progress::start();
        let result = trees.progress(&progress).put(inputs.collect(), &destination, &options).await;
        copies::finish(&context.out, self.recursive, result)
    }
}
