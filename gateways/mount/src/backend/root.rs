//! Finds the directory that the mountpoint shows.
//!
//! Normally this is the directory at the mounted path. While that path does not exist, the mount keeps
//! showing the last such directory, wherever it has been moved.

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{ClientError, Metadata, MountRoot};
use eggs_proto::{InodeId, Time};

use super::{MountedCluster, is_out_of_reach};

impl MountedCluster {
    /// Returns the directory that the mount shows now, and records the result in [`MountedCluster::shown`].
    pub async fn mounted(&self) -> Result<Metadata, ClientError> {
        let nowhere = match self.at_path().await {
            Err(error) if is_out_of_reach(&error) => error,
            found => {
                let found = found?;
                *self.moved_to.lock() = None;
                self.note(MountRoot { directory: Some(found.inode), ..MountRoot::default() });
                return Ok(found);
            }
        };
        let last = self.shown.borrow().directory;
        let moved = match self.moved(last).await {
            Err(error) if error.is_not_found() || error.is_outside_grants() => None,
            moved => moved?,
        };
        // If the user's grant has ended, do not conclude that the mounted directory has moved.
        if nowhere.is_outside_grants() && !self.is_granted(moved.as_ref()).await? {
            return Err(nowhere);
        }
        if let Some(moved) = &moved {
            let known = self.moved_to.lock().clone();
            let path = self.find_path(moved.inode, known).await;
            *self.moved_to.lock() = path;
        }
        let directory = moved.as_ref().map(|moved| moved.inode).or(last);
        self.note(MountRoot { directory, has_moved: moved.is_some(), is_lost: moved.is_none() });
        moved.ok_or(nowhere)
    }

    /// Resolves the mounted path again if the directory that the mount showed was removed. Otherwise no path
    /// is resolved, since that would recall delegations.
    pub async fn notice_removal(&self) -> Result<(), ClientError> {
        let shown = *self.shown.borrow();
        let is_removed = match shown.directory {
            _ if shown.is_lost => true,
            None | Some(InodeId::ROOT) => false,
            Some(directory) => match self.client.stat_inode(directory).await {
                Err(error) if error.is_not_found() => true,
                found => found?.parent.is_none_or(InodeId::is_null),
            },
        };
        if is_removed { self.mounted().await.map(drop) } else { Ok(()) }
    }

    /// Converts a path in the mount, which begins with a slash, to a path in the cluster.
    pub fn path_of(&self, below: &str) -> String {
        let moved_to = self.moved_to.lock();
        let top = String::from_utf8_lossy(moved_to.as_ref().unwrap_or(&self.root));
        format!("{}{below}", top.trim_end_matches('/'))
    }

    /// Returns the current cluster path of a directory. `way` is its last known path in the mount.
    pub(super) async fn path_to(&self, directory: InodeId, way: Option<Vec<Bytes>>) -> Option<Vec<u8>> {
        let top = self.moved_to.lock().clone().unwrap_or_else(|| self.root.clone());
        self.find_path(directory, way.map(|names| [top, names.join(&b'/')].join(&b'/'))).await
    }

    /// Returns the current path of a directory. A search is made only if the `known` path leads elsewhere.
    async fn find_path(&self, directory: InodeId, known: Option<Vec<u8>>) -> Option<Vec<u8>> {
        if let Some(known) = known
            && self.client.resolve(&known).await.is_ok_and(|there| there == directory)
        {
            return Some(known);
        }
        Internal(&self.client).path_of(directory).await.ok()?
    }

    /// Returns the directory that the mount shows for an instant. An unset instant means now.
    pub(super) async fn mounted_at(&self, at: Time) -> Result<InodeId, ClientError> {
        let view = self.client.at(at);
        let nowhere = match view.directory(&self.root).await {
            Err(error) if is_out_of_reach(&error) => error,
            found => return Ok(found?.inode()),
        };
        let shown = *self.shown.borrow();
        let Some(moved) = shown.directory.filter(|_| shown.has_moved) else { return Err(nowhere) };
        let existed = at.is_unset() || view.stat_inode(moved).await?.created_at <= at;
        if existed { Ok(moved) } else { Err(nowhere) }
    }

    async fn at_path(&self) -> Result<Metadata, ClientError> {
        let there = self.client.stat(&self.root).await?;
        if there.is_directory() {
            return Ok(there);
        }
        let behind_link = self.client.directory(&self.root).await?.inode();
        self.client.stat_inode(behind_link).await
    }

    /// Returns the directory that was shown last, or the one that has replaced it, unless it is being
    /// removed.
    async fn moved(&self, last: Option<InodeId>) -> Result<Option<Metadata>, ClientError> {
        let Some(last) = last else { return Ok(None) };
        let directory = self.client.successor_of(last).await?.unwrap_or(last);
        if self.client.is_being_removed(directory).await? {
            return Ok(None);
        }
        self.client.stat_inode(directory).await.map(Some)
    }

    async fn is_granted(&self, directory: Option<&Metadata>) -> Result<bool, ClientError> {
        let Some(directory) = directory else { return Ok(false) };
        self.client.reads_all_of(directory.inode).await
    }

    fn note(&self, root: MountRoot) {
        self.client.set_top_of_holds(root.directory.unwrap_or(InodeId::ROOT));
        self.shown.send_if_modified(|shown| std::mem::replace(shown, root) != root);
    }
}
