//! Moves open files to versions that other hosts have published, when a file has only grown or a program
//! takes a lock (MT-17).
//!
//! The order is always the same. The handles switch to the new version, then the kernel drops the pages that
//! differ, and only then is the new size shown. A node makes one such move at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_client::{ClientError, FileReader, Metadata, OtherName, Went};
use eggs_mount_core::names::OpenVersion;
use eggs_mount_core::request::NameInDir;
use eggs_mount_core::{Errno, InodeInfo, NodeId};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::backend::errors::errno;
use crate::backend::{MountedCluster, found};
use crate::dispatch::RunningMount;

/// Maximum number of attempts to switch an open file to a newer version. The switch restarts if a program on
/// this host opens or changes the file in the meantime.
const TRIES_MAX: usize = 16;
/// A file that other hosts have renamed more often than this counts as removed.
const RENAMES_MAX: usize = 16;
/// An open file counts as removed if its old name has since had more than this many versions of other files.
const VERSIONS_MAX: usize = 1024;
/// How long a `stat` of an open file waits for its link count. Programs must be able to keep writing during an
/// outage.
const LINK_COUNT_TIMEOUT: Duration = Duration::from_millis(500);

type Turn = tokio::sync::Mutex<()>;

/// Per-node locks for the nodes that are being switched to a newer version.
#[derive(Debug, Default)]
pub(crate) struct VersionSwitchLocks(Mutex<BTreeMap<NodeId, Weak<Turn>>>);

impl VersionSwitchLocks {
    fn of(&self, node: NodeId) -> Arc<Turn> {
        let mut moves = self.0.lock();
        moves.retain(|_, turn| turn.strong_count() > 0);
        let turn = moves.get(&node).and_then(Weak::upgrade).unwrap_or_default();
        moves.insert(node, Arc::downgrade(&turn));
        turn
    }
}

impl MountedCluster {
    /// Opens the newest version of the file that was at `place`, and returns it with its current location.
    /// Returns `None` if the file was removed.
    async fn find(
        &self,
        place: NameInDir,
        identity: u64,
    ) -> Result<Option<(FileReader, NameInDir)>, ClientError> {
        match self.directory(place.directory)?.lookup_and_open(&place.name).await {
            Ok((there, Some(reader))) if there.identity == identity => return Ok(Some((reader, place))),
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
        let Some((there, place)) = self.locate(place, identity).await? else { return Ok(None) };
        Ok(Some((self.client.open_inode(there.inode).await?, place)))
    }

    /// Like `find`, but without opening the file. This also works for links and special files.
    pub async fn locate(
        &self,
        mut place: NameInDir,
        identity: u64,
    ) -> Result<Option<(Metadata, NameInDir)>, ClientError> {
        for _ in 0..RENAMES_MAX {
            match self.directory(place.directory)?.lookup(&place.name).await.map(|found| found.metadata) {
                Ok(there) if !there.is_directory() && there.identity == identity => {
                    return Ok(Some((there, place)));
                }
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
            match self.went(&place, identity).await {
                Ok(Some(Went::To(OtherName { directory, name }))) => place = NameInDir { directory, name },
                Err(error) if !error.is_not_found() => return Err(error),
                _ => break,
            }
        }
        Ok(None)
    }

    /// Whether a version is known to begin with all `size` bytes of another version of its file.
    async fn begins_with(&self, newer: &FileReader, older: InodeId, size: u64) -> Result<bool, ClientError> {
        if newer.inode() == older || size == 0 || newer.grows_from() == older {
            return Ok(true);
        }
        // Chains of appended versions are not tracked across shards, so after a move to another shard the
        // versions must be compared.
        let has_moved = newer.inode().shard() != older.shard();
        if newer.size() < size || (newer.grows_from() == newer.inode() && !has_moved) {
            return Ok(false);
        }
        match self.client.open_inode(older).await {
            Err(error) if error.is_not_found() => Ok(false),
            older if has_moved => newer.begins_with(&older?).await,
            older => Ok(older?.grows_from() == newer.grows_from()),
        }
    }

    /// Returns what happened to a file when it lost its name.
    async fn went(&self, place: &NameInDir, identity: u64) -> Result<Option<Went>, ClientError> {
        let mut versions = self.directory(place.directory)?.versions(&place.name).await?;
        for _ in 0..VERSIONS_MAX {
            let Some(version) = versions.next().await? else { break };
            if let Some(metadata) = version.metadata.filter(|metadata| metadata.identity == identity) {
                let anchored =
                    |directory| Went::To(OtherName { directory, name: eggs_proto::names::ANCHORED.into() });
                return Ok(metadata.anchor().map(anchored).or(version.went));
            }
        }
        Ok(None)
    }
}

impl RunningMount {
    async fn newest(&self, node: NodeId, open: &OpenVersion) -> Result<Option<FileReader>, ClientError> {
        let newest = self.cluster.find(open.place.clone(), open.attributes.identity).await?;
        self.names().note_whether_named(node, newest.is_some());
        let Some((reader, place)) = newest else { return Ok(None) };
        if let Some(export) = &self.export
            && !place.directory.is_anchor()
            && !export.has(self, place.directory).await?
        {
            return Ok(None);
        }
        if place != open.place {
            self.names().found_elsewhere(node, open, place);
        }
        Ok(Some(reader))
    }

    /// Returns the newest version of an open file that was last seen at `place`, for its link count.
    pub async fn count_links(&self, node: NodeId, place: &NameInDir) -> Result<InodeInfo, Errno> {
        let identity = self.names().open_version(node).ok_or(Errno::AGAIN)?.attributes.identity;
        let located = tokio::time::timeout(LINK_COUNT_TIMEOUT, self.cluster.locate(place.clone(), identity));
        let Ok(Ok(newest)) = located.await else { return Err(Errno::AGAIN) };
        newest.map(|(metadata, _)| found(metadata)).ok_or(Errno::NOENT)
    }

    /// Moves an open file to its newest version if the file has only grown. Returns that version if the node
    /// now represents it.
    pub async fn follow_growth(&self, node: NodeId) -> Result<Option<InodeInfo>, ClientError> {
        let _turn = self.moves.of(node).lock_owned().await;
        for _ in 0..TRIES_MAX {
            let Some(open) = self.names().open_version(node) else { break };
            let version = open.attributes.inode;
            let size = open.attributes.size;
            let (newest, same) = match self.newest(node, &open).await? {
                Some(newest) if self.cluster.begins_with(&newest, version, size).await? => (newest, size),
                // In an NFS export, switch even if the file was rewritten, because an NFS client has one
                // handle for all versions.
                Some(newest) if self.export.is_some() => (newest, 0),
                _ => {
                    self.names().supersede(node, version);
                    break;
                }
            };
            if newest.inode() == version || self.move_on(node, &open, &newest, same).await {
                return Ok(Some(found(newest.metadata().clone())));
            }
            if open.is_written {
                // The file has local changes, so it cannot switch now. Their publication will detect the
                // conflict with the newer version.
                break;
            }
        }
        Ok(None)
    }

    /// Like [`RunningMount::follow_growth`], for the open file at `place`, where a lookup has just found the
    /// version `there`. This lets the file keep its inode number.
    pub async fn follow_growth_at(
        &self,
        place: &NameInDir,
        there: &InodeInfo,
    ) -> Result<Option<InodeInfo>, ClientError> {
        let Some(node) = self.names().may_have_grown(place, &there.attributes) else { return Ok(None) };
        self.follow_growth(node).await
    }

    pub fn follow_in_background(self: &Arc<Self>, node: NodeId) {
        if self.moves.of(node).try_lock().is_err() {
            return;
        }
        let mount = Arc::clone(self);
        // Unmounting does not wait for this task.
        self.runtime.spawn(async move {
            if let Err(error) = mount.follow_growth(node).await {
                tracing::debug!(%error, "cannot check an open file for appended data");
            }
        });
    }

    /// Switches an open file to its newest version, whatever has changed (MT-14). If the newest version is
    /// not the open one, this host's changes are published on top of it. A file that was removed stays as it
    /// is.
    pub async fn refresh(&self, node: NodeId) -> Result<(), Errno> {
        let _turn = self.moves.of(node).lock_owned().await;
        for _ in 0..TRIES_MAX {
            let Some(open) = self.names().open_version(node) else { return Ok(()) };
            let newest = self.newest(node, &open).await.map_err(|error| errno(&error))?;
            if newest.is_none() {
                self.names().found_nowhere(node);
            }
            let Some(newest) = newest.filter(|newest| newest.inode() != open.attributes.inode) else {
                // Updating the size also waits for earlier notices to the kernel, such as one from a
                // publication that conflicted with another version.
                self.show_size(node).await;
                return Ok(());
            };
            if self.move_on(node, &open, &newest, 0).await {
                return Ok(());
            }
            self.publish_now(node).await?;
        }
        Err(Errno::IO)
    }

    /// Moves an open file to the version `to`, and returns whether that succeeded. The first `same` bytes of
    /// both versions are equal.
    async fn move_on(&self, node: NodeId, open: &OpenVersion, to: &FileReader, same: u64) -> bool {
        let info = found(to.metadata().clone());
        if open.is_written {
            return self.move_written(node, open.attributes.inode, info).await;
        }
        self.files.replace(&open.readers, to);
        self.notices.drop_pages(node, Some(same)).await;
        let has_moved = self.names().move_on(node, open, info);
        if has_moved {
            self.show_size(node).await;
        } else {
            self.notices.drop_pages(node, Some(same)).await;
        }
        has_moved
    }

    /// Gives the kernel the size of a file. `copy_file_range`, `sendfile`, `splice` and page faults stop at
    /// the cached size, and never ask for a newer one. The kernel corrects a size that is too large at the
    /// first short read.
    async fn show_size(&self, node: NodeId) {
        let shown = self.names().size(node);
        self.notices.raise_size(node, shown).await;
        // A program may have truncated the file in the meantime.
        let size = self.names().size(node).min(shown);
        // Raising the size leaves an unread last page in the cache. Read-ahead would skip that page, and find the
        // end of the file at the next one (ADR 0046).
        self.notices.drop_pages(node, Some(size.saturating_sub(1))).await;
    }

    /// Switches a file that is open for writing from the version `from` to `to`, unless it has local changes.
    async fn move_written(&self, node: NodeId, from: InodeId, to: InodeInfo) -> bool {
        let Some(file) = self.writable.get(node) else { return false };
        let Ok(Some(hidden)) = file.follow(from, to).await else { return false };
        self.notices.drop_pages(node, Some(0)).await;
        let is_shown = file.reveal(hidden).await.is_ok();
        self.show_size(node).await;
        is_shown
    }

    /// Switches a file that is open for writing to the version `to`, after an open has found that another
    /// mount has published `to` over the version `from`.
    pub async fn follow_at_open(&self, node: NodeId, from: InodeId, to: &InodeInfo) {
        let _turn = self.moves.of(node).lock_owned().await;
        self.move_written(node, from, to.clone()).await;
    }

    /// Like `follow_at_open`, but for truncate(2), during which the kernel cannot drop dirty pages.
    pub async fn follow_at_truncation(
        &self,
        node: NodeId,
        from: InodeId,
        to: &InodeInfo,
    ) -> Result<(), Errno> {
        let Some(file) = self.writable.get(node) else { return Ok(()) };
        match file.follow(from, to.clone()).await? {
            Some(hidden) => file.reveal(hidden).await,
            None => Ok(()),
        }
    }
}
