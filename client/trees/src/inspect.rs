//! Detailed information about one path: a directory's policies, or how a file is stored and was read.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{
    ClientError, DirectoryPolicies, Explanation, FetchEnd, Metadata, Piece, Resolved, Span, View,
};
use eggs_proto::{InodeType, Time, policy};
use futures_util::future::BoxFuture;

use crate::error::unless_missing;
use crate::{About, ClusterPath, Disks, Error, ObjectVersion, Result, Trees};

/// The result of [`Trees::inspect`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Inspection {
    pub metadata: Metadata,
    pub details: Details,
    /// The shared ranges (pieces) of a file that shares data with other files.
    pub pieces: Vec<Piece>,
    /// The S3 object version. Set only for a file in the current view.
    pub object: ObjectVersion,
}

/// Details specific to the kind of inode.
#[derive(Debug)]
pub enum Details {
    Directory(Box<DirectoryPolicies>),
    /// The file's spans, and the disks that hold their blocks.
    File(Vec<Span>, Disks),
    /// The link's target.
    Symlink(Bytes),
}

impl Trees {
    /// Returns everything that the cluster knows about a path. A link at the end of the path is not followed.
    pub fn inspect<'a>(&'a self, view: &'a View, path: &'a ClusterPath) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let client = view.client();
            let resolved = view.lookup(path.as_bytes()).await.about(path)?;
            let object = object_version(view, path, &resolved).await.about(path)?.unwrap_or_default();
            let metadata = resolved.metadata;
            if path.means_directory() && !metadata.is_directory() {
                return Err(Error::refused(path, "not a directory"));
            }
            let mut pieces = Vec::new();
            let details = match metadata.kind {
                InodeType::Directory => Details::Directory(Box::new(DirectoryPolicies {
                    own: metadata.policies.clone().unwrap_or_default(),
                    effective: policy::inherit(resolved.policies, &policy::defaults()),
                })),
                InodeType::File => {
                    let stored =
                        tokio::try_join!(client.pieces(resolved.inode), client.spans(resolved.inode));
                    if stored.as_ref().is_err_and(ClientError::is_not_found) {
                        // The file was garbage-collected after the lookup. Repeat the lookup to get the
                        // appropriate error.
                        view.lookup(path.as_bytes()).await.about(path)?;
                    }
                    let spans;
                    (pieces, spans) = stored.about(path)?;
                    let disks = if spans.iter().any(|span| span.blocks.is_some()) {
                        Disks::of(client.cluster_map().await.about(path)?)
                    } else {
                        Disks::default()
                    };
                    Details::File(spans, disks)
                }
                InodeType::Symlink => {
                    Details::Symlink(client.read_link_inode(resolved.inode).await.about(path)?)
                }
            };
            Ok(Inspection { metadata, details, pieces, object })
        })
    }
}

async fn object_version(
    view: &View,
    path: &ClusterPath,
    file: &Resolved,
) -> eggs_client::Result<Option<ObjectVersion>> {
    let is_present_file = view.time().is_unset() && file.inode.is_file();
    let Some(name) = path.name().filter(|_| is_present_file) else { return Ok(None) };
    let directory =
        view.client().directory_with(file.directory, file.policies.clone(), path.parent().to_string())?;
    let present = directory.at(Time::ZERO);
    let reached = unless_missing(present.reach(vec![Bytes::copy_from_slice(name)], false).await)?;
    let mut version =
        reached.filter(|reached| reached.inode == file.inode).and_then(|reached| reached.version());
    if version.is_some() && directory.versioned().is_some() {
        let mut versions = Internal(view.client()).versions_at(path.as_bytes()).await?;
        version = versions.next().await?.filter(|latest| !latest.is_marker());
    }
    Ok(version.map(|version| {
        let id = directory.versioned().map(|_| version.id);
        ObjectVersion::new(id, version.state(), Internal(view.client()).lock_date())
    }))
}

/// Returns the data blocks of a span that a read from `offset` needed, but that did not arrive or arrived
/// damaged.
pub fn rebuilt_blocks(read: &Explanation, offset: u64, span: &Span) -> Vec<usize> {
    let from = offset.saturating_sub(span.offset);
    let to = offset.saturating_add(read.bytes).saturating_sub(span.offset).min(span.size.into());
    let Some(blocks) = span.blocks.as_ref().filter(|blocks| blocks.data >= 2 && from < to) else {
        return Vec::new();
    };
    let data = blocks.data as usize;
    let cell = u64::from(blocks.cell_size.max(1));
    let cells = (from / cell..to.div_ceil(cell)).take(data * blocks.stripes as usize);
    let mut needed: BTreeSet<usize> = cells.map(|n| (n % data as u64) as usize).collect();
    for fetch in read.fetches.iter().filter(|fetch| fetch.span == span.offset && fetch.end == FetchEnd::Came)
    {
        needed.remove(&fetch.index);
    }
    needed.into_iter().collect()
}
