//! Access to a bucket without its daemon. A bucket has no lock, so hosts of the old cluster may still be
//! serving it.

use std::time::Duration;

use bytes::Bytes;
use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_blockd_core::DiskOwner;
use eggs_blockd_core::bucket_identity::BucketIdentity;
use eggs_proto::{BlockServiceId, ClusterId};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{OfflineError, next_owner, only_read};
use crate::bucket::backups::{self, BackupObjectLookup};
use crate::bucket::{BucketKey, Coding, POLL_INTERVAL, identity, owner};

/// Time that a host of the old cluster needs to notice a takeover: its registry request times out, and it
/// reads the bucket's identity.
const NOTICE_MAX: Duration = POLL_INTERVAL.saturating_add(Duration::from_secs(5));

/// A bucket, opened without a daemon, that may belong to any cluster.
#[derive(Debug)]
pub struct OfflineBucket {
    objects: eggs_cloud::Bucket,
    coding: Coding,
    identity: Mutex<BucketIdentity>,
}

impl OfflineBucket {
    /// Reads the identity, and takes the key from `EGGS_BUCKET_KEY` or `EGGS_BUCKET_KEY_FILE`. Changes
    /// nothing.
    ///
    /// # Errors
    /// `NoIdentity`, `KeyMissing`, `WrongKey`, `Newer`, or `Failed` if the key is invalid or the bucket is
    /// unreachable.
    pub fn open(objects: eggs_cloud::Bucket) -> BoxFuture<'static, Result<OfflineBucket, OfflineError>> {
        Box::pin(async move {
            let key = BucketKey::from_environment().map_err(OfflineError::Failed)?;
            let identity = identity::read(&objects).await?;
            let coding = Coding::of(&identity, key.as_ref())?;
            Ok(OfflineBucket { objects, coding, identity: Mutex::new(identity) })
        })
    }

    pub fn service(&self) -> BlockServiceId {
        self.identity.lock().service
    }

    pub fn formatted_by(&self) -> ClusterId {
        self.identity.lock().formatted_by
    }

    pub fn owner(&self) -> DiskOwner {
        self.identity.lock().owner
    }

    pub fn is_encrypted(&self) -> bool {
        self.coding.is_encrypted()
    }

    /// Transfers the bucket to a restored cluster, and waits until the hosts of the old cluster have noticed.
    /// An interrupted call can be repeated.
    ///
    /// # Errors
    /// `TakenOver` if another cluster owns the bucket with at least the same restore count, and `Failed` if
    /// the bucket is unreachable.
    pub fn take_over(&self, new: DiskOwner) -> BoxFuture<'_, Result<(), OfflineError>> {
        Box::pin(async move {
            let restores = self.write_owner(new).await?.restores;
            // The previous owner's `owner` and `conflict` objects are deleted last. If this call is
            // interrupted before the wait has completed, a repeated call still finds them and waits again.
            let outdated = owner::outdated(&self.objects, restores).await?;
            if !outdated.is_empty() {
                tokio::time::sleep(NOTICE_MAX).await;
                // Write the new owner again, because a starting host may have overwritten it. Such a host
                // rewrites the `identity` object to find out whether the server supports conditional puts.
                self.write_owner(new).await?;
            }
            for path in outdated {
                self.objects.delete(path).await?;
            }
            Ok(())
        })
    }

    async fn write_owner(&self, new: DiskOwner) -> Result<DiskOwner, OfflineError> {
        let found = identity::read(&self.objects).await?;
        let opened = self.identity.lock().clone();
        let next = BucketIdentity { owner: next_owner(found.owner, new)?, ..opened };
        if (found.service, found.fingerprint) != (next.service, next.fingerprint) {
            return Err(OfflineError::Failed("its object 'identity' was replaced concurrently".to_owned()));
        }
        if found != next {
            identity::write(&self.objects, &next).await?;
        }
        let owner = next.owner;
        *self.identity.lock() = next;
        Ok(owner)
    }
}

fn failure(error: eggs_cloud::Error) -> PlaceError {
    PlaceError::Failed(error.to_string())
}

impl BackupStorage for OfflineBucket {
    async fn put(&self, _: &str, _: Bytes) -> Result<(), PlaceError> {
        Err(only_read())
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        let name = BackupFileName::parse(name).ok_or(PlaceError::Missing)?;
        match backups::read(&self.objects, &self.coding, name).await.map_err(failure)? {
            BackupObjectLookup::File(bytes) => Ok(bytes),
            BackupObjectLookup::Missing => Err(PlaceError::Missing),
            BackupObjectLookup::Corrupt => Err(PlaceError::Corrupt),
        }
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        let mut names = Vec::new();
        let mut next = None;
        loop {
            let page = backups::list(&self.objects, next).await.map_err(failure)?;
            names.extend(page.names);
            next = page.next;
            if next.is_none() {
                return Ok(names);
            }
        }
    }

    async fn delete(&self, _: &[String]) -> Result<(), PlaceError> {
        Err(only_read())
    }
}
