//! Renames into another access area, that is, a tree with different grants (ADR 0058).
//!
//! After `EXDEV`, mv(1) copies a tree without its settings and removes the original. The mount therefore
//! returns `EXDEV` only if the tree has no settings. It moves any other tree itself, as `eggsctl mv` does.

use std::time::{Duration, Instant};

use eggs_client::{ListOptions, Refusal};
use eggs_mount_core::request::{NameInDir, Renaming};
use eggs_mount_core::{Errno, NodeId, Notice, RequestId};
use eggs_trees::{ClusterPath, Trees};

use super::errors::{MountCallError, errno};
use crate::dispatch::RunningMount;

/// Extra wait for a cached entry to expire, because the kernel rounds the entry's lifetime up to its timer
/// ticks.
const KERNEL_TICKS: Duration = Duration::from_millis(50);
/// If `--meta-ttl` is longer than this, a rename does not wait for the kernel's cached entry to expire.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long to wait for RELEASE, which the kernel sends after close(2) has returned. If none arrives within
/// this time, the file counts as open.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(2);
const RELEASE_POLL: Duration = Duration::from_millis(10);

impl RunningMount {
    pub(super) async fn move_to_other_area(
        &self,
        id: RequestId,
        from: &NameInDir,
        to: &NameInDir,
        how: Renaming,
    ) -> Result<(), MountCallError> {
        let client = &self.cluster.client;
        let top = self.cluster.directory(from.directory)?.lookup(&from.name).await?.inode;
        if !top.is_directory() || client.settings_in_tree(top).await?.is_empty() {
            return Err(Errno::XDEV.into());
        }
        let source = self.cluster_path(from).await?;
        let target = self.cluster_path(to).await?;
        let replaces = how == Renaming::Replace && self.has_empty_directory(to).await?;
        self.publish_below(from).await?;
        // The move is no longer wanted once its request has been answered, which happens early if the program
        // is killed.
        let is_wanted = || self.waiting.contains(id);
        if let Err(error) = Trees::new(client).rename_across(&source, &target, replaces, &is_wanted).await {
            self.error_log.note("move to another area", &source.to_string(), &error);
            return Err(errno_of_move(&error).into());
        }
        self.expire_entry(to).await;
        Ok(())
    }

    /// Returns whether an empty directory has the name, or false if the name is free. Fails if a directory
    /// cannot replace the existing entry.
    async fn has_empty_directory(&self, place: &NameInDir) -> Result<bool, MountCallError> {
        let inode = match self.cluster.directory(place.directory)?.lookup(&place.name).await {
            Err(error) if error.is_not_found() => return Ok(false),
            found => found?.inode,
        };
        if !inode.is_directory() {
            return Err(Errno::NOTDIR.into());
        }
        let mut listing = self.cluster.client.list_inode(inode, ListOptions::default());
        if listing.next_page().await?.is_none_or(|page| page.is_empty()) {
            Ok(true)
        } else {
            Err(Errno::NOTEMPTY.into())
        }
    }

    /// Makes the kernel drop its cached entry for the new name, after a rename that was done by copying. The
    /// kernel attaches the new name to the original's node, and finds the copy only once that entry has
    /// expired. An invalidation notice takes effect only after the rename has returned, so the program's next
    /// call may overtake it.
    async fn expire_entry(&self, place: &NameInDir) {
        let believed = self.names().believed();
        let parent = self.names().node_of(place.directory);
        if believed <= EXPIRY_WAIT_MAX {
            tokio::time::sleep(believed + KERNEL_TICKS).await;
        } else if let Some(parent) = parent {
            self.notices.send(Notice::Forget { parent, name: place.name.clone() });
        }
    }

    async fn cluster_path(&self, place: &NameInDir) -> Result<ClusterPath, Errno> {
        let way = self.names().way_to(place.directory);
        let directory = self.cluster.path_to(place.directory, way).await.ok_or(Errno::STALE)?;
        ClusterPath::parse(&[&directory[..], &place.name[..]].join(&b'/')).map_err(|_| Errno::INVAL)
    }

    /// Publishes what programs have written in a tree, so that the copy includes it. Fails if a file is still
    /// open for writing.
    async fn publish_below(&self, top: &NameInDir) -> Result<(), MountCallError> {
        let prefix = format!("{}/", self.names().path_at(top));
        for node in self.writable.nodes() {
            if self.path(node).starts_with(&prefix) {
                self.check_closed(node).await?;
                self.publish_now(node).await?;
            }
        }
        Ok(self.cluster.client.sync().await?)
    }

    async fn check_closed(&self, node: NodeId) -> Result<(), Errno> {
        let Some(file) = self.writable.get(node) else { return Ok(()) };
        let began = Instant::now();
        while file.is_being_written().await? {
            if began.elapsed() > RELEASE_WAIT_MAX {
                self.error_log.note("move to another area", &self.path(node), "it is open for writing");
                return Err(Errno::BUSY);
            }
            tokio::time::sleep(RELEASE_POLL).await;
        }
        Ok(())
    }
}

/// Maps a failed move to an error number. Never returns `EXDEV`, after which mv(1) would copy the tree
/// without its settings.
fn errno_of_move(error: &eggs_trees::Error) -> Errno {
    match error.client_error() {
        Some(cause) if cause.is_other_area() => Errno::BUSY,
        Some(cause) if cause.refusal() == Some(Refusal::Other) => Errno::PERM,
        Some(cause) => errno(cause),
        // The tree is being written, or has changed meanwhile.
        None => Errno::BUSY,
    }
}
