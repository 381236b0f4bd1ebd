//! Opens the disks and buckets that were given to a restore.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_blockd::DiskOwner;
use eggs_blockd::offline::{OfflineBucket, OfflineDisk, OfflineError};
use eggs_embedded::DISKS_MAX;
use eggs_proto::{BlockServiceId, ClusterId};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rustix::fs::Access;
use rustix::io::Errno;

use super::RestoreOptions;
use super::data::{RestoreDirectory, check_owner};
use super::plan::{GivenDisk, RestoreNote};
use crate::error::{Error, Result, about, blocking};

/// Timeout for disk operations. A failing disk may hang forever, so a disk that is unresponsive for this long
/// is skipped.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const UNRESPONSIVE: &str = "the disk is not responding";

/// A disk or bucket that was given to a restore. A disk is locked unless the restore is read-only.
#[derive(Debug)]
pub(super) struct GivenStorage {
    /// The disk's path or the bucket's address, for use in messages.
    pub name: String,
    pub id: BlockServiceId,
    pub formatted_by: ClusterId,
    /// The cluster that owned the disk or bucket before this restore.
    pub owner: DiskOwner,
    medium: Medium,
}

#[derive(Debug)]
enum Medium {
    Disk(Arc<OfflineDisk>, GivenDisk),
    Bucket(Box<OfflineBucket>),
}

#[derive(Debug, Clone, Copy)]
struct DiskOpenOptions {
    is_read_only: bool,
    checks_owner: bool,
}

/// Opens all disks and buckets that were given to the restore. Skips, with a warning, each folder that is not
/// a disk or whose disk has failed.
pub(super) async fn open(
    options: &RestoreOptions,
    data: &RestoreDirectory,
    notes: &mut Vec<RestoreNote>,
) -> Result<Vec<GivenStorage>> {
    let opening = DiskOpenOptions { is_read_only: options.is_read_only, checks_owner: !data.awaits_setup() };
    let mut seen = BTreeSet::new();
    let paths = options
        .disks
        .iter()
        .filter(|&path| seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone())));
    let mut all = Vec::new();
    for opened in join_all(paths.cloned().map(|path| open_disk(path, opening))).await {
        match opened {
            Ok(disk) => all.push(disk),
            Err(Error::Given { name, error: OfflineError::InUse }) => return Err(Error::DiskInUse(name)),
            Err(Error::Given { name, error }) if !matches!(error, OfflineError::Newer(_)) => {
                notes.push(RestoreNote::Skipped { name, why: error.to_string() });
            }
            Err(error) => return Err(error),
        }
    }
    if all.len() > DISKS_MAX {
        return Err(Error::TooManyDisks);
    }
    for bucket in &options.buckets {
        all.push(GivenStorage::bucket(bucket.clone()).await?);
    }
    for (index, one) in all.iter().enumerate() {
        if let Some(other) = all[..index].iter().find(|other| other.id == one.id) {
            return Err(Error::Copies { one: other.name.clone(), other: one.name.clone() });
        }
    }
    if all.is_empty() {
        return Err(Error::NothingGiven(
            RestoreNote::summary(notes).unwrap_or_else(|| "name some".to_owned()),
        ));
    }
    Ok(all)
}

async fn open_disk(path: PathBuf, opening: DiskOpenOptions) -> Result<GivenStorage> {
    let name = path.display().to_string();
    let opened =
        tokio::time::timeout(DISK_TIMEOUT, blocking(move || GivenStorage::disk(&path, opening))).await;
    opened
        .unwrap_or_else(|_| Err(Error::Given { name, error: OfflineError::Failed(UNRESPONSIVE.to_owned()) }))
}

impl GivenStorage {
    fn disk(
        path: &Path,
        DiskOpenOptions { is_read_only, checks_owner }: DiskOpenOptions,
    ) -> Result<GivenStorage> {
        let path = std::path::absolute(path).map_err(about(path))?;
        let name = path.display().to_string();
        // Report missing permissions as an error, instead of skipping the disk as if it had failed.
        if let Err(error) = path.read_dir()
            && error.kind() == std::io::ErrorKind::PermissionDenied
        {
            return Err(about(&path)(error));
        }
        let identity = eggs_blockd::inspect::identity(&path);
        let storage_class = match identity {
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                return Err(about(&path)(error));
            }
            identity => identity.map_or(0, |identity| identity.storage_class),
        };
        let opened = if is_read_only { OfflineDisk::borrow(&path) } else { OfflineDisk::open(&path) };
        let disk = opened.map_err(|error| Error::Given { name: name.clone(), error })?;
        if !is_read_only {
            if checks_owner {
                check_owner(&path.join("identity"))?;
            }
            // Reject an unwritable disk now. Otherwise its takeover would fail only after the other disks had
            // been taken over.
            if matches!(rustix::fs::access(&path, Access::WRITE_OK), Err(Errno::ROFS | Errno::ACCESS)) {
                return Err(Error::ReadOnly(path));
            }
        }
        let id = disk.service();
        let formatted_by = disk.formatted_by();
        let owner = disk.owner();
        let medium = Medium::Disk(Arc::new(disk), GivenDisk { path, id, storage_class });
        Ok(GivenStorage { name, id, formatted_by, owner, medium })
    }

    async fn bucket(objects: eggs_cloud::Bucket) -> Result<GivenStorage> {
        let name = objects.address().to_string();
        let bucket = OfflineBucket::open(objects).await;
        let bucket = bucket.map_err(|error| Error::Given { name: name.clone(), error })?;
        let id = bucket.service();
        let formatted_by = bucket.formatted_by();
        let owner = bucket.owner();
        Ok(GivenStorage { name, id, formatted_by, owner, medium: Medium::Bucket(Box::new(bucket)) })
    }

    /// Returns the disk's details, or `None` if this is a bucket.
    pub fn as_disk(&self) -> Option<&GivenDisk> {
        match &self.medium {
            Medium::Disk(_, disk) => Some(disk),
            Medium::Bucket(_) => None,
        }
    }

    /// Returns whether the restore should try other backups after a backup on this disk or bucket failed with
    /// `error`. An unresponsive bucket is not skipped: the outage is temporary, and must not cause its newest
    /// backup to be lost.
    pub fn is_skipped_after(&self, error: &Error) -> bool {
        matches!((error, &self.medium), (Error::Damaged(_), _) | (Error::Unread(_), Medium::Disk(..)))
    }

    pub async fn take_over(&self, new: DiskOwner) -> Result {
        let taken = match &self.medium {
            Medium::Disk(disk, _) => {
                let disk = Arc::clone(disk);
                blocking(move || Ok(disk.take_over(new))).await?
            }
            Medium::Bucket(bucket) => bucket.take_over(new).await,
        };
        taken.map_err(|error| Error::Given { name: self.name.clone(), error })
    }
}

/// Runs `read` on a separate thread with a timeout, because disk calls block and a failing disk may hang.
async fn on_disk<T: Send + 'static>(
    disk: &Arc<OfflineDisk>,
    read: impl FnOnce(&OfflineDisk) -> Option<Result<T, PlaceError>> + Send + 'static,
) -> Result<T, PlaceError> {
    let disk = Arc::clone(disk);
    let reading = blocking(move || read(&disk).ok_or(Error::Stopped));
    let read = tokio::time::timeout(DISK_TIMEOUT, reading).await;
    let read = read.map_err(|_| PlaceError::Failed(UNRESPONSIVE.to_owned()))?;
    read.unwrap_or_else(|error| Err(PlaceError::Failed(error.to_string())))
}

impl BackupStorage for GivenStorage {
    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        match &self.medium {
            Medium::Disk(disk, _) => {
                let name = name.to_owned();
                on_disk(disk, move |disk| disk.get(&name).now_or_never()).await
            }
            Medium::Bucket(bucket) => Box::pin(bucket.get(name)).await,
        }
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        match &self.medium {
            Medium::Disk(disk, _) => on_disk(disk, |disk| disk.list().now_or_never()).await,
            Medium::Bucket(bucket) => Box::pin(bucket.list()).await,
        }
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), PlaceError> {
        match &self.medium {
            Medium::Disk(disk, _) => disk.put(name, bytes).await,
            Medium::Bucket(bucket) => bucket.put(name, bytes).await,
        }
    }

    async fn delete(&self, names: &[String]) -> Result<(), PlaceError> {
        match &self.medium {
            Medium::Disk(disk, _) => disk.delete(names).await,
            Medium::Bucket(bucket) => bucket.delete(names).await,
        }
    }
}
