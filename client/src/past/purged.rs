//! Deleted entries that are missing from a directory's history because they were purged or garbage collected.

use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use crate::Client;
use crate::error::{ClientError, Result};

impl Client {
    /// Checks that a directory still has the names that were deleted in it from `since` to `until`, so that
    /// [`Client::undelete`] can restore them. Old versions that a policy has removed are ignored if the name
    /// has a newer version. Of the names that a directory has lost, only the latest deletion time is known,
    /// so the check passes if that time is after `until`.
    ///
    /// # Errors
    /// `Other` if some of these names were purged or collected. The reason states since when history is
    /// complete.
    pub async fn check_deaths(&self, directory: InodeId, since: Time, until: Time) -> Result<()> {
        let lost = self.last_lost_death(directory).await?;
        if lost.is_unset() || lost < since || lost > until {
            return Ok(());
        }
        Err(ClientError::collected(lost.0, format_args!("inode {directory}")))
    }

    /// Returns the latest deletion time among the names that were purged or collected from a directory's
    /// history, or an unset time if there are none.
    pub(crate) async fn last_lost_death(&self, directory: InodeId) -> Result<Time> {
        // Probe the first nanosecond of 1970, when no names existed. A directory that has lost history
        // rejects that instant, and reports the earliest instant for which it can answer. No name sorts after
        // `after_name`, so the shard reads no entries.
        let op = pb::List {
            directory: directory.0,
            at: Time::ZERO.next().0,
            after_name: vec![u8::MAX; NAME_BYTES_MAX].into(),
            limit: 1,
            goes_on: true,
            ..pb::List::default()
        };
        match self.shared.shard_read(directory.shard(), op).await? {
            Ok(_) => Ok(Time::ZERO),
            Err(error) if error.code == ShardError::Collected.code() => Ok(Time(error.oldest)),
            Err(error) => Err(ClientError::from_shard(&error, format_args!("inode {directory}"))),
        }
    }
}
