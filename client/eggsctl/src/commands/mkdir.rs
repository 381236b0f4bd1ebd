//! `mkdir`: creates directories.

use bytes::Bytes;
use clap::Args;
use eggs_client::{AttributeChanges, Client, MoreAttributes, Refusal};
use eggs_proto::InodeId;
use eggs_proto::balance::SPREAD;
use eggs_trees::{About, ClusterPath};

use crate::context::{CommandContext, failure, own_entry};
use crate::failure::{CommandFailure, Outcome};
use crate::modes::octal_mode;

/// Create directories
#[derive(Debug, Args)]
pub struct MkdirArgs {
    /// Create missing parent directories too, all at once; an existing directory is not an error
    #[arg(short, long)]
    parents: bool,
    /// Permissions of the new directories, in octal; if omitted, a default ACL applies [default: 0755]
    #[arg(short, long, value_name = "MODE", value_parser = octal_mode)]
    mode: Option<u32>,
    /// Spread the new directory's subdirectories over the shards: each is placed on another shard, with
    /// everything below it. By default, a directory is placed on its parent's shard as long as that shard has
    /// capacity, which is faster. Useful for directories such as /home. With -p this also marks an existing
    /// directory
    #[arg(long)]
    spread: bool,
    /// Undo --spread on an existing directory (needs -p): new entries are placed on the directory's own
    /// shard. Existing entries stay where they are
    #[arg(long, requires = "parents", conflicts_with = "spread")]
    no_spread: bool,
    /// Directories to create
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl MkdirArgs {
    pub fn makes_parents(&self) -> bool {
        self.parents
    }

    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        for path in &self.paths {
            if context.out.note(self.make(client, path).await)?.is_some() {
                context.out.list(format_args!("made the directory {path}"));
            }
        }
        Ok(())
    }

    async fn make(&self, client: &Client, path: &ClusterPath) -> Outcome {
        let mark = Vec::from_iter(self.spread.then(|| (Bytes::from_static(SPREAD), Bytes::from("1"))));
        if !self.parents {
            if path.name().is_none() {
                return Err(CommandFailure::refused(path, "file exists"));
            }
            let more = MoreAttributes { xattrs: mark, ..MoreAttributes::default() };
            let mut new = own_entry(client, path).more_attributes(more);
            if let Some(mode) = self.mode {
                new = new.mode(mode);
            }
            new.directory().await.about(path)?;
            return Ok(());
        }
        let own = client.own_attributes(0);
        let made = client.mkdir_all_inheriting(path, own.uid, own.gid, self.mode).await.about(path)?;
        if self.spread {
            let changes = AttributeChanges { set_xattrs: mark, ..AttributeChanges::default() };
            client.set_attributes_inode(made, changes).await.about(path)?;
        }
        if self.no_spread { remove_mark(client, path, made).await } else { Ok(()) }
    }
}

async fn remove_mark(client: &Client, path: &ClusterPath, directory: InodeId) -> Outcome {
    if directory == InodeId::ROOT {
        return Err(CommandFailure::refused(
            path,
            "the directories in the root are always on different shards",
        ));
    }
    let remove_xattrs = vec![Bytes::from_static(SPREAD)];
    let changes = AttributeChanges { remove_xattrs, ..AttributeChanges::default() };
    match client.set_attributes_inode(directory, changes).await {
        Err(error) if error.refusal() != Some(Refusal::NoAttribute) => Err(failure(path, error)),
        // A directory that was not marked for spreading needs no change.
        _ => Ok(()),
    }
}
