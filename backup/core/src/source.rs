//! The interface through which a backup writer reads the cluster.

use std::time::Duration;

use eggs_proto::{GroupId, Time, pb};

use crate::lines::BackupReview;

/// The cluster that is being backed up. Every request has a deadline, and errors are single human-readable
/// lines.
pub trait BackupSource {
    /// Sends a request to the leader of `group`.
    fn read_log(
        &self,
        group: GroupId,
        op: pb::ReadLog,
    ) -> impl Future<Output = Result<pb::ReadLogReply, String>>;

    fn read_registry(&self, op: pb::ReadRegistry) -> impl Future<Output = Result<pb::RegistryRows, String>>;

    fn pause(&self, pause: Duration) -> impl Future<Output = ()>;

    /// Returns the cluster's current time.
    fn now(&self) -> Time;

    /// Returns the registry's record of diverged backups, according to the latest cluster map.
    fn review(&self) -> BackupReview;

    /// Returns a random number.
    fn entropy(&self) -> u64;
}
