//! `mkdir`: makes directories.

use bytes::Bytes;
use clap::Args;
use eggs_client::{AttributeChanges, Client, MoreAttributes, NewAttributes, Refusal};
use eggs_proto::InodeId;
use eggs_proto::balance::SPREAD;
use eggs_trees::ClusterPath;

use crate::context::{Context, attributes, failure};
use crate::failure::{Failure, Outcome};
use crate::modes::octal_mode;

/// Create directories
#[derive(Debug, Args)]
pub struct Mkdir {
    /// Also create missing directories above, all at once; an existing directory is no error
    #[arg(short, long)]
    parents: bool,
    /// Permissions of the new directories, octal
    #[arg(short, long, value_name = "MODE", default_value = "0755", value_parser = octal_mode)]
    mode: u32,
    /// Spread what is created in the new directory: each directory in it goes to another shard, with all below it. Without
    /// this, a directory is on the shard of the one above as long as that has room, which is faster. Useful for
    /// directories such as /home. With -p this also marks an existing directory
    #[arg(long)]
    spread: bool,
    /// With -p, end the effect of --spread on an existing directory: what is created in it from now on is on its shard. What is
    /// there already stays where it is
    #[arg(long, requires = "parents", conflicts_with = "spread")]
    no_spread: bool,
    /// Directories to create
    #[arg(required = true, value_name = "PATH", value_parser = crate::cli::path())]
    paths: Vec<ClusterPath>,
}

impl Mkdir {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let mark: Vec<_> =
            self.spread.then(|| (Bytes::from_static(SPREAD), Bytes::from_static(b"1"))).into_iter().collect();
        for path in &self.paths {
            let made = if self.parents {
                make_with_parents(client, path, attributes(self.mode, None), &mark, self.no_spread).await
            } else {
                make(client, path, attributes(self.mode, None), &mark).await
            };
            context.out.note(made)?;
        }
        Ok(())
    }
}

async fn make(
    client: &Client,
    path: &ClusterPath,
    attributes: NewAttributes,
    mark: &[(Bytes, Bytes)],
) -> Outcome {
    let Some(name) = path.name() else { return Err(Failure::refused(path, "file exists")) };
    let made = match client.directory(path.parent().as_bytes()).await {
        Ok(above) => {
            above
                .mkdir_with(
                    name,
                    Some(attributes),
                    MoreAttributes { xattrs: mark.to_vec(), ..MoreAttributes::default() },
                )
                .await
        }
        Err(error) => Err(error),
    };
    made.map(drop).map_err(|error| failure(path, error))
}

async fn make_with_parents(
    client: &Client,
    path: &ClusterPath,
    last: NewAttributes,
    mark: &[(Bytes, Bytes)],
    no_spread: bool,
) -> Outcome {
    let on_path = |error| failure(path, error);
    let made = client.mkdir_all_with(path.as_bytes(), Some(last)).await.map_err(on_path)?;
    if no_spread {
        return remove_mark(client, path, made).await;
    }
    if mark.is_empty() {
        return Ok(());
    }
    let changes = AttributeChanges { set_xattrs: mark.to_vec(), ..AttributeChanges::default() };
    client.set_attributes_inode(made, changes).await.map_err(on_path)
}

async fn remove_mark(client: &Client, path: &ClusterPath, directory: InodeId) -> Outcome {
    if directory == InodeId::ROOT {
        return Err(Failure::refused(path, "the directories in the root are always on different shards"));
    }
    let remove_xattrs = vec![Bytes::from_static(SPREAD)];
    let changes = AttributeChanges { remove_xattrs, ..AttributeChanges::default() };
    match client.set_attributes_inode(directory, changes).await {
        Err(error) if error.refusal() != Some(Refusal::NoAttribute) => Err(failure(path, error)),
        // Without the mark there is nothing to end.
        _ => Ok(()),
    }
}
