//! Access to a disk without its daemon. All functions here block, including the async ones, which need no
//! runtime.

use std::os::fd::OwnedFd;
use std::path::Path;

use bytes::Bytes;
use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_blockd_core::{DiskOwner, Identity};
use eggs_proto::{BlockServiceId, ClusterId};
use parking_lot::Mutex;

use super::{OfflineError, next_owner, only_read};
use crate::store::{self, BackupFolder, OpenProblem, StoreError};

/// Summary of a disk, read from its directory without locking it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peeked {
    pub formatted_by: ClusterId,
    pub owner: DiskOwner,
    /// Whether the disk has a backup manifest.
    pub has_backup: bool,
}

/// Reads the summary of a disk that may be in use. Returns `None` if there is no disk that this version can
/// read.
pub fn peek(path: &Path) -> Option<Peeked> {
    let root = store::open_root(path).ok()?;
    let (identity, owner, _) = store::identity(&root).ok()?;
    let names = BackupFolder::list(&root).unwrap_or_default();
    let has_backup = names.iter().any(|name| matches!(name, BackupFileName::Manifest(_)));
    Some(Peeked { formatted_by: identity.cluster, owner, has_backup })
}

/// A disk, opened without a daemon, that may belong to any cluster.
#[derive(Debug)]
pub struct OfflineDisk {
    root: OwnedFd,
    identity: Identity,
    owner: Mutex<DiskOwner>,
}

impl OfflineDisk {
    /// Opens the disk and locks it until the result is dropped. Changes nothing.
    ///
    /// # Errors
    /// `NotADisk`, `InUse`, `Damaged`, `Newer`, or `Failed` for an I/O error.
    pub fn open(path: &Path) -> Result<OfflineDisk, OfflineError> {
        let root = store::open_root(path)?;
        store::lock(&root)?;
        OfflineDisk::at(root)
    }

    /// Opens a disk that may be in use, only to read its backups.
    ///
    /// # Errors
    /// Same as [`OfflineDisk::open`].
    pub fn borrow(path: &Path) -> Result<OfflineDisk, OfflineError> {
        OfflineDisk::at(store::open_root(path)?)
    }

    fn at(root: OwnedFd) -> Result<OfflineDisk, OfflineError> {
        let (identity, owner, _) = store::identity(&root)?;
        Ok(OfflineDisk { root, identity, owner: Mutex::new(owner) })
    }

    pub fn service(&self) -> BlockServiceId {
        self.identity.service
    }

    pub fn formatted_by(&self) -> ClusterId {
        self.identity.cluster
    }

    pub fn owner(&self) -> DiskOwner {
        *self.owner.lock()
    }

    /// Durably transfers the disk to a restored cluster. If this is interrupted, the disk has either the old
    /// owner or the new one.
    ///
    /// # Errors
    /// `TakenOver` if another cluster owns the disk with at least the same restore count, and `Failed` for an
    /// I/O error.
    pub fn take_over(&self, new: DiskOwner) -> Result<(), OfflineError> {
        let mut owner = self.owner.lock();
        let next = next_owner(*owner, new)?;
        let bytes = self.identity.encode_owned(next).map_err(OpenProblem::from)?;
        store::replace_identity(&self.root, &bytes)?;
        *owner = next;
        Ok(())
    }
}

fn failure(error: StoreError) -> PlaceError {
    match error {
        StoreError::Corrupt(_) => PlaceError::Corrupt,
        error => PlaceError::Failed(error.to_string()),
    }
}

impl BackupStorage for OfflineDisk {
    async fn put(&self, _: &str, _: Bytes) -> Result<(), PlaceError> {
        Err(only_read())
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        let name = BackupFileName::parse(name).ok_or(PlaceError::Missing)?;
        let folder = BackupFolder::open(&self.root).map_err(failure)?.ok_or(PlaceError::Missing)?;
        folder.read(name).map_err(failure)?.ok_or(PlaceError::Missing)
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        Ok(BackupFolder::list(&self.root).map_err(failure)?.iter().map(BackupFileName::to_string).collect())
    }

    async fn delete(&self, _: &[String]) -> Result<(), PlaceError> {
        Err(only_read())
    }
}
