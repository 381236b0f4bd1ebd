//! `get`: copies files and directories out of the cluster.

use std::path::PathBuf;

use clap::Args;
use eggs_trees::path::check_local;
use eggs_trees::{ClusterPath, CopyOptions, glob};

use crate::args::AtArg;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::{copies, progress};

/// Copy files and directories out of the cluster
///
/// A single file is copied to DST, or into DST if that is a directory. With -r, the contents of a single directory are
/// copied into DST, which is made if it does not exist. With several sources, or a `/` at the end of DST, DST must be a
/// directory, and every source is copied into it under its own name.
///
/// Keeps permissions, modification times and extended attributes, and with -r also pipes, sockets, and symbolic links in
/// directories; root also keeps owners and devices. A file is written under a temporary name and renamed when it is
/// complete. If DST is a device, pipe or link, the copy is written to it.
///
/// Local files with the same names are overwritten, and cannot be restored. With -r, those that differ in size or
/// time are named, and the others are counted.
///
/// If it is interrupted, run the same command again: files of 64 MiB or more continue where they stopped.
#[derive(Debug, Args)]
pub struct Get {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Refuse to replace a local file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    #[command(flatten)]
    at: AtArg,
    /// Files and directories in the cluster
    #[arg(required = true, value_name = "SRC", value_parser = crate::args::path())]
    sources: Vec<ClusterPath>,
    /// Local file or directory
    #[arg(required = true, value_name = "DST")]
    destination: PathBuf,
}

impl Get {
    pub async fn run(self, context: &Context) -> Outcome {
        if self.destination.as_os_str() == "-" {
            let words =
                "get writes files: `eggsctl cat` writes to standard output, ./- is a file of that name";
            return Err(Failure::Usage(words.to_owned()));
        }
        check_local(&self.destination)?;
        let view = self.at.view(context, &self.sources).await?;
        let (progress, _shown) = progress::start();
        let sources = glob::expand(&view, &self.sources).await?;
        let options =
            CopyOptions::new().recursive(self.recursive).no_clobber(self.no_clobber).at(view.time());
        let trees = context.trees().await?.progress(&progress);
        copies::finish(&context.out, trees.get(&sources, &self.destination, &options).await)
    }
}
