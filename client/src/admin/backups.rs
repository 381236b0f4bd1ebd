//! Backups of the metadata. The janitor makes them by itself; these calls add a bucket and ask for one now.
//! `eggs-report` shows them.

use std::time::Duration;

use eggs_proto::pb::change_backups::Change;
use eggs_proto::{BlockServiceId, Time, pb};

use crate::Client;
use crate::error::Result;

/// # Administration: backups
impl Client {
    /// Has the janitor keep backups in a bucket that the cluster serves, with the contents of all files. A
    /// backup stays for `keep` after the next one was made: from an hour to 366 days. For the bucket that has
    /// the backups, this changes only `keep`. Needs an admin or [`crate::Options::secret`], as all calls
    /// here.
    pub async fn add_backup_bucket(&self, bucket: BlockServiceId, keep: Duration) -> Result<()> {
        let keep_ns = u64::try_from(keep.as_nanos()).unwrap_or(u64::MAX);
        let bucket = pb::BackupBucket { block_service: bucket.0, keep_ns, added_at: 0 };
        self.change_backups(Change::AddBucket(bucket)).await.map(drop)
    }

    /// Ends the backups in the bucket. The blocks that only they need are erased, so none of them can be
    /// restored any more.
    pub async fn remove_backup_bucket(&self) -> Result<()> {
        self.change_backups(Change::RemoveBucket(true)).await.map(drop)
    }

    /// Has the janitor make a backup in every place now, and returns the instant that each will reach. It
    /// does not wait for them.
    pub async fn ask_for_backup(&self) -> Result<Time> {
        Ok(Time(self.change_backups(Change::Ask(true)).await?.asked_at))
    }

    /// Returns the new settings.
    #[doc(hidden)]
    pub async fn change_backups(&self, change: Change) -> Result<pb::BackupSettings> {
        self.shared.ask_registry(pb::ChangeBackups { change: Some(change) }).await
    }
}
