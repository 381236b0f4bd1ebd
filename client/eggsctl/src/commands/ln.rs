//! `ln`: hard and symbolic links.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use clap::Args;
use eggs_client::Replace;
use eggs_trees::path::marked;
use eggs_trees::{About, ClusterPath};

use crate::context::{CommandContext, own_entry};
use crate::destination::is_directory;
use crate::exposure;
use crate::failure::{CommandFailure, Outcome};

/// Create a hard or symbolic link
#[derive(Debug, Args)]
pub struct LnArgs {
    /// Create a symbolic link instead of a hard link
    #[arg(short, long)]
    symbolic: bool,
    /// Replace a file or link of that name
    #[arg(short, long)]
    force: bool,
    /// The path that the link points to; the target of a symbolic link need not exist
    #[arg(value_name = "TARGET")]
    target: OsString,
    /// The link to create; if this is a directory, the link is created in it with the name of TARGET
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

impl LnArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        // A path in a mount selects the cluster, so it is resolved before connecting.
        let linked = (!self.symbolic).then(|| crate::args::typed_path(&self.target));
        let client = context.client().await?;
        let target = marked(&self.target).unwrap_or(self.target.as_bytes());
        let mut path = self.path.clone();
        if path.is_root() || is_directory(client, &path).await? {
            let name = target.rsplit(|&byte| byte == b'/').find(|name| !name.is_empty());
            let name = name.ok_or_else(|| CommandFailure::refused(&path, "file exists"))?;
            eggs_proto::names::validate(name).map_err(|error| CommandFailure::refused(&path, error))?;
            path = path.join(name);
        }
        let replace = if self.force { Replace::File } else { Replace::Refuse };
        if let Some(linked) = linked {
            let target = linked.map_err(|error| CommandFailure::refused(self.target.display(), error))?;
            let name = target.name().ok_or_else(|| CommandFailure::refused(&target, "is a directory"))?;
            let directory = client.directory(target.parent()).await.about(&target)?;
            client.make(path.as_bytes()).replace(replace).hard_link(&directory, name).await?;
            let before = exposure::of(client, &target).await;
            exposure::note(&context.out, client, &path, &before).await;
            return Ok(());
        }
        own_entry(client, &path).replace(replace).symlink(target).await.about(&path)?;
        Ok(())
    }
}
