//! Preserves hard links in a copy. The first name of a file that the walk reaches is copied. Its other names
//! wait for that copy and become links to it. Where a link cannot be created, the name is copied too.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::{Directory, Entry, Metadata, Replace};
use eggs_proto::InodeId;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::Transfer;
use crate::Result;
use crate::local::partial::Partial;
use crate::local::write::check_replaceable;

/// Maximum number of hard-linked files that one copy tracks, at about 300 bytes each. Hard links of further
/// files are not preserved.
const FILES_MAX: usize = 1 << 20;

/// Identifies a hard-linked file. Holds the device and inode number of a local file, or the version and the
/// cross-version identity of a file in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct HardLinkFileId(u64, u64);

/// A hard-linked file that is being copied. The size and time are included because, during a copy, a local
/// file may be rewritten or its inode number reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LinkedFile {
    file: HardLinkFileId,
    size: u64,
    modified: Option<SystemTime>,
}

impl LinkedFile {
    /// Describes a hard-linked local file. Returns `None` if the file has only one name, as do the other
    /// constructors.
    pub(crate) fn of_local(file: &std::fs::Metadata) -> Option<LinkedFile> {
        (file.nlink() > 1).then(|| LinkedFile {
            file: HardLinkFileId::of_local(file),
            size: file.len(),
            modified: file.modified().ok(),
        })
    }

    pub(crate) fn of(file: &Metadata) -> Option<LinkedFile> {
        (file.links() > 1).then_some(LinkedFile {
            file: HardLinkFileId::of(file),
            size: file.size,
            modified: None,
        })
    }

    pub(crate) fn of_entry(entry: &Entry) -> Option<LinkedFile> {
        LinkedFile::of(entry.metadata.as_ref()?)
    }
}

impl HardLinkFileId {
    pub(crate) fn of(file: &Metadata) -> HardLinkFileId {
        HardLinkFileId(file.inode.0, file.identity)
    }

    pub(crate) fn of_local(file: &std::fs::Metadata) -> HardLinkFileId {
        HardLinkFileId(file.dev(), file.ino())
    }

    /// Returns the version of a file in the cluster.
    pub(crate) fn version(self) -> InodeId {
        InodeId(self.0)
    }

    fn at(path: &Path) -> Option<HardLinkFileId> {
        path.symlink_metadata().ok().map(|file| HardLinkFileId::of_local(&file))
    }
}

/// The location of a copied file: a local path, or a name in a cluster directory.
#[derive(Debug)]
pub(crate) enum CopyName {
    Local(PathBuf),
    /// The directory, the name in it, and the whole path for messages.
    Cluster(Directory, Bytes, String),
}

impl CopyName {
    /// Creates a name in a cluster directory. `name` is copied, because it may be a slice that would keep a
    /// whole listing page in memory.
    pub(crate) fn in_cluster(directory: &Directory, name: &[u8], path: impl ToString) -> CopyName {
        CopyName::Cluster(directory.clone(), Bytes::copy_from_slice(name), path.to_string())
    }

    async fn file(&self) -> Option<HardLinkFileId> {
        match self {
            CopyName::Local(path) => HardLinkFileId::at(path),
            CopyName::Cluster(directory, name, _) => directory
                .lookup(name)
                .await
                .ok()
                .map(|found| HardLinkFileId(found.inode.0, found.metadata.identity)),
        }
    }
}

/// The first copy of a hard-linked file, to which its further names are linked. `None` until that copy
/// exists.
type FirstCopy = tokio::sync::Mutex<Option<(CopyName, HardLinkFileId)>>;

#[derive(Debug, Default)]
pub(crate) struct HardLinks {
    /// The first copy of each original.
    firsts: Mutex<HashMap<LinkedFile, Arc<FirstCopy>>>,
    /// Maps each hard-linked file that already existed at the destination to the source file for which it is
    /// reused as the copy.
    claims: Mutex<HashMap<HardLinkFileId, HardLinkFileId>>,
    /// Whether the local disk has turned out not to support hard links.
    are_unsupported: AtomicBool,
}

impl HardLinks {
    /// Returns the slot for the first copy of `original`, or `None` if a hard link cannot be preserved at
    /// `to`.
    fn first(&self, original: LinkedFile, to: &CopyName) -> Option<Arc<FirstCopy>> {
        let mut firsts = self.firsts.lock();
        let can_link = match to {
            CopyName::Local(_) => !self.are_unsupported.load(Relaxed),
            CopyName::Cluster(directory, _, _) => directory.allows_hard_links(),
        };
        let has_room = firsts.len() < FILES_MAX || firsts.contains_key(&original);
        (can_link && has_room).then(|| firsts.entry(original).or_default().clone())
    }

    /// Links `to` to the first copy. Returns false on failure, for example if another file has taken the
    /// first copy's name.
    async fn link(
        &self,
        (first, file): &(CopyName, HardLinkFileId),
        to: &CopyName,
        replace: Replace,
    ) -> bool {
        match (first, to) {
            (CopyName::Cluster(from, name, _), CopyName::Cluster(to, new_name, _)) => {
                let version = InodeId(file.0);
                // A file that replaces the first copy inherits its identity, so link by identity only if the
                // exact version cannot be linked, which is when it is on another shard than the directory.
                let identity = if version.shard() == from.inode().shard() { 0 } else { file.1 };
                from.link_to((name, Some((version, identity))), to, new_name, replace).await.is_ok()
            }
            (CopyName::Local(_), CopyName::Local(to)) if HardLinkFileId::at(to) == Some(*file) => true,
            (CopyName::Local(first), CopyName::Local(to)) => {
                let partial = Partial::create_hard_link(to, first);
                let no_clobber = replace == Replace::Refuse;
                let errno = partial.as_ref().err().and_then(Errno::from_io_error);
                self.are_unsupported
                    .fetch_or(matches!(errno, Some(Errno::PERM | Errno::NOSYS | Errno::NOTSUP)), Relaxed);
                partial.is_ok_and(|partial| {
                    HardLinkFileId::at(partial.path()) == Some(*file)
                        && check_replaceable(to, no_clobber)
                            .and_then(|()| partial.rename(to, no_clobber))
                            .is_ok()
                })
            }
            _ => false,
        }
    }
}

impl Transfer {
    /// Runs `copy`, which creates a file of `size` bytes at `to`. If another name of the same `original` has
    /// already been copied, creates a hard link instead.
    pub(crate) async fn copy_or_link(
        &self,
        (original, size): (Option<LinkedFile>, u64),
        (to, replace): (CopyName, Replace),
        copy: BoxFuture<'_, Result>,
    ) -> Result {
        let Some(original) = original else { return copy.await };
        let first = self.hard_links.first(original, &to);
        if let Some(first) = &first {
            let mut first = first.lock().await;
            let Some(copied) = &*first else {
                copy.await?;
                *first = to.file().await.map(|file| (to, file));
                return Ok(());
            };
            if self.hard_links.link(copied, &to, replace).await {
                self.progress.expect_fewer_bytes(size);
                match &to {
                    CopyName::Local(path) => self.copied(path.display(), 0),
                    CopyName::Cluster(.., path) => self.copied(path, 0),
                }
                return Ok(());
            }
        }
        copy.await.map(|()| self.summary().not_kept.hard_links += 1)
    }

    /// Returns whether the destination is known to have a name for `original`, or is about to get one.
    pub(crate) fn has_met(&self, original: LinkedFile) -> bool {
        let firsts = self.hard_links.firsts.lock();
        let Some(first) = firsts.get(&original) else { return false };
        // A slot that is empty and unlocked means that the file has no name at the destination yet, so a
        // caller that proceeded would copy the file again.
        first.try_lock().map_or(true, |name| name.is_some())
    }

    /// Returns whether the hard-linked destination file `existing` can be reused as the copy of `original`.
    /// Each destination file can be reused for only one original.
    pub(crate) fn claim(&self, existing: HardLinkFileId, original: HardLinkFileId) -> bool {
        let mut claims = self.hard_links.claims.lock();
        let has_room = claims.len() < FILES_MAX || claims.contains_key(&existing);
        !has_room || *claims.entry(existing).or_insert(original) == original
    }

    /// Records that `to` already has the contents of `original`. Returns whether it must nevertheless be
    /// replaced by a link to another copy.
    pub(crate) async fn lacks_link(&self, original: LinkedFile, to: CopyName) -> bool {
        let Some(first) = self.hard_links.first(original, &to) else {
            self.summary().not_kept.hard_links += 1;
            return false;
        };
        let Some(file) = to.file().await else { return false };
        first.lock().await.get_or_insert((to, file)).1 != file
    }
}
