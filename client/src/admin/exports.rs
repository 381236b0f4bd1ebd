//! Directories that the janitor mirrors to buckets.

use eggs_proto::pb::change_export::Change;
use eggs_proto::{InodeId, Time, pb};

use crate::Client;
use crate::error::{ClientError, Result};

/// A directory whose files the janitor mirrors to a bucket, with their paths as keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Export {
    pub id: u64,
    pub directory: InodeId,
    /// The path at which the janitor last saw the directory.
    pub path: String,
    /// The destination, such as `s3://bucket/prefix`.
    pub bucket: String,
    /// The bucket contains the directory as of this time, and possibly some later changes. `None` until the
    /// first copy has finished.
    pub complete_at: Option<Time>,
    /// Why the janitor's last attempt failed, or which files are missing from the bucket.
    pub problem: Option<String>,
    /// Files and directories whose paths are not valid object keys, as of `complete_at`.
    pub names_left_out: LeftOut,
    /// Symlinks and special files, as of `complete_at`.
    pub links_left_out: LeftOut,
    /// Files and directories whose objects lack some of their attributes, as of `complete_at`.
    pub attributes_left_out: LeftOut,
}

/// Entries of an exported tree that are missing from the bucket, or only partly exported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeftOut {
    pub count: u64,
    /// Up to ten of the entries, as human-readable paths relative to the exported directory.
    pub paths: Vec<String>,
}

impl LeftOut {
    fn from_wire(counted: Option<pb::CountedPaths>) -> LeftOut {
        let pb::CountedPaths { count, paths } = counted.unwrap_or_default();
        LeftOut { count, paths }
    }
}

impl From<pb::Export> for Export {
    fn from(export: pb::Export) -> Export {
        let problem = export.problem_text().map(str::to_owned);
        let pb::Export { id, directory, path, bucket, complete_at, left_out, .. } = export;
        let pb::LeftOut { names, links, attributes } = left_out.unwrap_or_default();
        let complete_at = (complete_at != 0).then_some(Time(complete_at));
        Export {
            id,
            directory: InodeId(directory),
            path,
            bucket,
            complete_at,
            problem,
            names_left_out: LeftOut::from_wire(names),
            links_left_out: LeftOut::from_wire(links),
            attributes_left_out: LeftOut::from_wire(attributes),
        }
    }
}

/// # Administration: exports
impl Client {
    /// Lists the exports, oldest first.
    pub async fn exports(&self) -> Result<Vec<Export>> {
        Ok(self.list_exports().await?.into_iter().map(Export::from).collect())
    }

    /// Makes the janitor mirror a directory to a bucket, using the janitor's credentials. Only admins may do
    /// this.
    pub async fn add_export(&self, path: impl AsRef<[u8]>, bucket: &str) -> Result<Export> {
        let directory = self.directory(path).await?;
        let path = directory.text.replace(char::is_control, "?");
        let bucket = bucket.trim_end_matches('/').to_owned();
        self.change_export(Change::Add(pb::Export {
            directory: directory.inode.0,
            path,
            bucket,
            ..Default::default()
        }))
        .await
    }

    /// Removes an export. The exported objects stay in the bucket. Only admins may do this.
    pub async fn remove_export(&self, id: u64) -> Result<Export> {
        self.change_export(Change::Remove(id)).await
    }

    /// Returns the addresses of all buckets that the cluster writes to, both as block services and as export
    /// destinations.
    pub async fn used_buckets(&self) -> Result<Vec<String>> {
        let map = self.cluster_map().await?;
        let exports = if map.level >= eggs_proto::limits::LEVEL_TIERS {
            self.list_exports().await?
        } else {
            Vec::new()
        };
        let buckets = map.block_services.into_iter().filter(|info| eggs_proto::flags::is_bucket(info.flags));
        Ok(buckets.map(|info| info.path).chain(exports.into_iter().map(|export| export.bucket)).collect())
    }

    pub(crate) async fn list_exports(&self) -> Result<Vec<pb::Export>> {
        Ok(self.shared.ask_registry(pb::ListExports {}).await?.exports)
    }

    pub(crate) async fn change_export(&self, change: Change) -> Result<Export> {
        let mut reply = self.shared.ask_registry(pb::ChangeExport { change: Some(change) }).await?;
        reply.exports.pop().map(Export::from).ok_or_else(|| ClientError::other_reply("export"))
    }
}
