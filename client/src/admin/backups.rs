//! Metadata backups. The janitor makes them automatically. These calls add a backup bucket and request an
//! immediate backup, and `eggs-report` shows the backups.

use std::time::Duration;

use eggs_proto::pb::change_backups::Change;
use eggs_proto::{BlockServiceId, Time, pb};

use crate::Client;
use crate::error::Result;

/// # Administration: backups
impl Client {
    /// Makes the janitor keep backups, including the contents of all files, in a bucket that the cluster
    /// serves. Each backup is retained for `keep` after the next one was made, which must be between an hour
    /// and 366 days. If the bucket already holds the backups, only `keep` changes. Like all calls in this
    /// group, this needs an admin or [`crate::Options::secret`].
    pub async fn add_backup_bucket(&self, bucket: BlockServiceId, keep: Duration) -> Result<()> {
        let keep_ns = u64::try_from(keep.as_nanos()).unwrap_or(u64::MAX);
        let bucket = pb::BackupBucket { block_service: bucket.0, keep_ns, added_at: 0 };
        self.change_backups(Change::AddBucket(bucket)).await.map(drop)
    }

    /// Stops backing up to the bucket. The blocks that only its backups need are erased, so those backups can
    /// no longer be restored.
    pub async fn remove_backup_bucket(&self) -> Result<()> {
        self.change_backups(Change::RemoveBucket(true)).await.map(drop)
    }

    /// Asks the janitor to make a backup in every location now, and returns the instant that each backup will
    /// cover. Does not wait for the backups.
    pub async fn ask_for_backup(&self) -> Result<Time> {
        Ok(Time(self.change_backups(Change::Ask(true)).await?.asked_at))
    }

    /// Changes the backup settings, and returns the new settings.
    #[doc(hidden)]
    pub async fn change_backups(&self, change: Change) -> Result<pb::BackupSettings> {
        self.shared.ask_registry(pb::ChangeBackups { change: Some(change) }).await
    }
}
