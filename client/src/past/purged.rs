//! Deaths that the past of a directory has lost, because they were purged or collected.

use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use crate::Client;
use crate::error::{ClientError, Result};

impl Client {
    /// Checks that a directory still has the names that died in it from `since` to `until`, so that [`Client::undelete`] can bring
    /// them back. Old versions that a policy has removed do not count if the name has a newer one. Of the names that a directory has
    /// lost, only the last is known: if it died after `until`, this finds nothing.
    ///
    /// # Errors
    /// `Other`: some of these names were purged or collected. The reason says since when the past is complete.
    pub async fn check_deaths(&self, directory: InodeId, since: Time, until: Time) -> Result<()> {
        let lost = self.last_lost_death(directory).await?;
        if lost.is_unset() || lost < since || lost > until {
            return Ok(());
        }
        Err(ClientError::collected(lost.0, format_args!("inode {directory}")))
    }

    /// When the last of the names died that a directory has lost. Unset if it has lost none.
    pub(crate) async fn last_lost_death(&self, directory: InodeId) -> Result<Time> {
        // There were no names in the first nanosecond of 1970. But a directory that has lost names refuses that instant, and says which
        // is the first that it can answer for. No name comes after this one, so the shard reads no entries.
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
