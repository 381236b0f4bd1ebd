//! Persistent state of the follower that mirrors into a destination directory. The state is stored in a key
//! of that directory (docs/internals/formats.md), so that any host can continue mirroring.

use std::ops::Range;
use std::time::Duration;

use eggs_client::{Client, Directory, Key};
use eggs_proto::settings::FOLLOWER_KEY;
use eggs_proto::{InodeId, Time};
use serde::{Deserialize, Serialize};

use super::source::SettledSource;
use crate::path::escape_exactly;
use crate::{About, ClusterPath, Result};

/// Interval at which a sync round renews the record (claim) that attributes changes in the destination to the
/// follower.
pub(super) const CLAIMED_EVERY: Duration = Duration::from_secs(10);
/// How long after a sync round's claim changes in the destination are attributed to the follower. This is
/// longer than the requests of an interrupted round can stay in flight.
const CLAIMED_FOR: Duration = Duration::from_secs(60);
/// Limit on the stored path, because a key's value is at most 4 KiB.
const PATH_BYTES_MAX: usize = 1024;
const PROBLEM_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FollowSourceId {
    pub(super) cluster: String,
    pub(super) path: String,
    /// When the source cluster last learned that it had lost changes (`went_back_at` in its cluster map).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) went_back_at_ns: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StoredFollowState {
    pub(super) source: FollowSourceId,
    /// Changes to the destination after this instant were not made by a follower.
    pub(super) own_until_ns: u64,
    complete: Option<CompletedRound>,
    /// The reason why the last sync round was incomplete, shown by `status`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) problem: String,
}

/// The stored record of the follower's last complete sync round.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct CompletedRound {
    /// The instant of the source that was copied.
    at_ns: u64,
    /// Start time of the sync round. This field and `ended_ns` use the destination's clock.
    began_ns: u64,
    ended_ns: u64,
    /// Inode of the source's top directory. `copy` is the destination's.
    original: u64,
    copy: u64,
}

impl CompletedRound {
    pub(super) fn new(source: &SettledSource, copy: InodeId, during: Range<Time>) -> CompletedRound {
        CompletedRound {
            at_ns: source.at.0,
            began_ns: during.start.0,
            ended_ns: during.end.0,
            original: source.top.0,
            copy: copy.0,
        }
    }

    /// Returns whether a new sync round from `source` to the directory `copy` can continue incrementally from
    /// this round.
    pub(super) fn leads_to(&self, source: &SettledSource, copy: InodeId) -> bool {
        (self.original, self.copy) == (source.top.0, copy.0) && self.at() < source.at
    }

    pub(super) fn at(&self) -> Time {
        Time(self.at_ns)
    }

    pub(super) fn began(&self) -> Time {
        Time(self.began_ns)
    }

    pub(super) fn ended(&self) -> Time {
        Time(self.ended_ns)
    }

    pub(super) fn copy(&self) -> InodeId {
        InodeId(self.copy)
    }
}

/// The key that stores the follower's state, as last read or written by the current sync round.
pub(super) struct FollowRecord {
    client: Client,
    key: Key,
    /// The key's version number, or 0 if the key does not exist. Every put is conditional on this number, so
    /// a follower that has been superseded changes nothing.
    number: u64,
    /// Identifies the cluster and path from which this sync round copies.
    pub(super) source: FollowSourceId,
    /// The stored state, or `None` if the key is missing or cannot be parsed.
    pub(super) stored: Option<StoredFollowState>,
}

impl FollowRecord {
    pub(super) async fn read(
        client: &Client,
        directory: &Directory,
        source: &Client,
        from: &ClusterPath,
    ) -> Result<FollowRecord> {
        let key = directory.key(FOLLOWER_KEY).about(FOLLOWER_KEY)?;
        let found = key.get().await.about(FOLLOWER_KEY)?;
        let went_back_at_ns = source.cluster_map().await.about(from)?.went_back_at;
        let mut path = escape_exactly(from.as_bytes());
        path.truncate(path.floor_char_boundary(PATH_BYTES_MAX));
        Ok(FollowRecord {
            client: client.clone(),
            key,
            number: found.as_ref().map_or(0, |found| found.number),
            source: FollowSourceId { cluster: source.cluster_id().to_string(), path, went_back_at_ns },
            stored: found.and_then(|found| serde_json::from_slice(&found.value).ok()),
        })
    }

    pub(super) fn complete(&self) -> Option<CompletedRound> {
        self.stored.as_ref()?.complete
    }

    /// Forgets the stored state of earlier sync rounds.
    pub(super) fn reset(&mut self) {
        self.stored = None;
    }

    /// Records that changes to the destination during the next [`CLAIMED_FOR`] are made by this sync round.
    pub(super) async fn claim(&mut self) -> Result {
        let own_until_ns = self.client.now().saturating_add(CLAIMED_FOR).0;
        let problem = self.stored.as_ref().map(|stored| stored.problem.clone()).unwrap_or_default();
        self.put(StoredFollowState {
            source: self.source.clone(),
            own_until_ns,
            complete: self.complete(),
            problem,
        })
        .await
    }

    pub(super) async fn finish(&mut self, complete: CompletedRound) -> Result {
        let source = self.source.clone();
        self.put(StoredFollowState {
            source,
            own_until_ns: complete.ended_ns,
            complete: Some(complete),
            problem: String::new(),
        })
        .await
    }

    /// Records why the sync round is incomplete. Does nothing unless the destination already has stored
    /// follower state.
    pub(super) async fn note_problem(&mut self, problem: &str) -> Result {
        let Some(stored) = self.stored.clone() else { return Ok(()) };
        let problem = problem[..problem.floor_char_boundary(PROBLEM_BYTES_MAX)].to_owned();
        self.put(StoredFollowState { problem, ..stored }).await
    }

    async fn put(&mut self, stored: StoredFollowState) -> Result {
        let value = serde_json::to_vec(&stored).map_err(std::io::Error::from).about(FOLLOWER_KEY)?;
        self.number = self.key.clone().if_number(self.number).put(value).await.about(FOLLOWER_KEY)?;
        self.stored = Some(stored);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records in existing destinations must remain readable.
    #[test]
    fn replication_state_format_is_stable() {
        let golden = r#"{"source":{"cluster":"07","path":"/data"},"own_until_ns":3,"complete":{"at_ns":1,"began_ns":2,"ended_ns":3,"original":4,"copy":5}}"#;
        let stored: StoredFollowState = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&stored).unwrap(), golden);
    }
}
