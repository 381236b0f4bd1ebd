//! The cluster, as the writer of a backup sees it.

use std::time::Duration;

use eggs_proto::{GroupId, Time, pb};

use crate::lines::Review;

/// Every request has a deadline. An error is one line for people.
pub trait Source {
    /// Sends a request to the leader of `group`.
    fn read_log(
        &self,
        group: GroupId,
        op: pb::ReadLog,
    ) -> impl Future<Output = Result<pb::ReadLogReply, String>>;

    fn read_registry(&self, op: pb::ReadRegistry) -> impl Future<Output = Result<pb::RegistryRows, String>>;

    fn pause(&self, pause: Duration) -> impl Future<Output = ()>;

    /// The cluster's time.
    fn now(&self) -> Time;

    /// By the latest map.
    fn review(&self) -> Review;

    /// Any random number.
    fn entropy(&self) -> u64;
}
