//! The FIFO queue in which bulk writes wait until the store has capacity for them (CS-11).
//!
//! Only a few bulk writes are in flight at a time. This keeps the queues short for small writes, and keeps
//! event loop iterations short no matter how many callers are importing data.
//!
//! A retry also waits here while its earlier attempt is in flight. Proposing it again would add to the load,
//! and its caller would never learn that the store is only overloaded.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use eggs_consensus_core::GroupId;

use crate::message::ClientCall;

/// Maximum number of bulk writes in flight (proposed but not yet answered), per core and per group. More than
/// one is allowed, so that the next write is replicated while the previous one is applied.
const IN_FLIGHT_PER_CORE: usize = 4;
const IN_FLIGHT_PER_GROUP: usize = 4;
/// Maximum time that a write waits in the queue. It is then rejected, so that its caller does not mistake the
/// lack of a reply for a failure.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// If no bulk write has completed for this long, the store is considered stuck rather than busy. The limit is
/// generous because a long snapshot can hold up its group.
const STUCK_AFTER: Duration = Duration::from_secs(300);
/// A write that arrives within this time after another was rejected for waiting too long may be a retry of
/// that write.
const REPEATED_WITHIN: Duration = Duration::from_secs(30);
/// Maximum number of queued writes. Further writes are rejected immediately.
const WAITING_MAX: usize = 1024;

/// Identifies a bulk write. All attempts of a write have the same id.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BulkWriteId {
    pub group: GroupId,
    pub call: ClientCall,
}

pub(super) struct BulkWriteQueue<W> {
    in_flight_max: usize,
    waiting: VecDeque<(Instant, BulkWriteId, W)>,
    in_flight: Vec<BulkWriteId>,
    /// When a write last completed, or when the first write arrived after an idle period.
    progress_at: Instant,
    /// When a write was last rejected for having waited too long.
    overdue_at: Option<Instant>,
}

impl<W> BulkWriteQueue<W> {
    pub(super) fn new(cores: usize, now: Instant) -> Self {
        let in_flight_max = IN_FLIGHT_PER_CORE * cores;
        BulkWriteQueue {
            in_flight_max,
            waiting: VecDeque::new(),
            in_flight: Vec::new(),
            progress_at: now,
            overdue_at: None,
        }
    }

    /// Queues a write. Returns the write as an error if the queue is full.
    pub(super) fn push(&mut self, id: BulkWriteId, write: W, now: Instant) -> Result<(), W> {
        if self.waiting.len() >= WAITING_MAX {
            return Err(write);
        }
        // A retry does not count as progress. Otherwise the only writer of a stuck store would be told to
        // wait forever.
        let may_be_repeated = self.overdue_at.is_some_and(|at| now < at + REPEATED_WITHIN);
        if self.waiting.is_empty() && self.in_flight.is_empty() && !may_be_repeated {
            self.progress_at = now;
        }
        self.waiting.push_back((now, id, write));
        Ok(())
    }

    /// Returns the queue index of the first write that may be proposed now. Skips groups for which
    /// `is_behind` returns true, because they must catch up first.
    fn position(&self, is_behind: impl Fn(GroupId) -> bool) -> Option<usize> {
        if self.in_flight.len() >= self.in_flight_max {
            return None;
        }
        self.waiting.iter().position(|&(_, id, _)| self.may_start(id) && !is_behind(id.group))
    }

    fn may_start(&self, id: BulkWriteId) -> bool {
        let of_group = self.in_flight.iter().filter(|other| other.group == id.group).count();
        let is_retry = id.call.session.0 != 0 && self.in_flight.contains(&id);
        of_group < IN_FLIGHT_PER_GROUP && !is_retry
    }

    pub(super) fn has_next(&self, is_behind: impl Fn(GroupId) -> bool) -> bool {
        self.position(is_behind).is_some()
    }

    pub(super) fn next(&mut self, is_behind: impl Fn(GroupId) -> bool) -> Option<W> {
        self.waiting.remove(self.position(is_behind)?).map(|(.., write)| write)
    }

    pub(super) fn proposed(&mut self, id: BulkWriteId) {
        self.in_flight.push(id);
    }

    pub(super) fn answered(&mut self, id: BulkWriteId, now: Instant) {
        self.progress_at = now;
        if let Some(position) = self.in_flight.iter().position(|&other| other == id) {
            self.in_flight.swap_remove(position);
        }
    }

    /// Returns when the oldest queued write will have waited too long and must be rejected.
    pub(super) fn due(&self) -> Option<Instant> {
        self.waiting.front().map(|&(since, ..)| since + WAIT_MAX)
    }

    pub(super) fn take_overdue(&mut self, now: Instant) -> Option<W> {
        let (.., write) = self.waiting.pop_front_if(|(since, ..)| *since + WAIT_MAX <= now)?;
        self.overdue_at = Some(now);
        Some(write)
    }

    pub(super) fn is_stuck(&self, now: Instant) -> bool {
        now >= self.progress_at + STUCK_AFTER
    }

    pub(super) fn take_all(&mut self) -> Vec<W> {
        self.in_flight.clear();
        self.waiting.drain(..).map(|(.., write)| write).collect()
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::SessionId;

    use super::*;

    /// Returns the id of a write without a session, which never counts as a retry.
    fn write_to(group: GroupId) -> BulkWriteId {
        BulkWriteId { group, call: ClientCall { session: SessionId(0), sequence: 0, is_remembered: false } }
    }

    #[test]
    fn retries_without_progress_mark_the_store_as_stuck() {
        let began = Instant::now();
        let mut bulk = BulkWriteQueue::new(2, began);
        let mut now = began;
        while now < began + STUCK_AFTER {
            assert!(!bulk.is_stuck(now));
            bulk.push(write_to(GroupId(1)), 7, now).unwrap();
            now += WAIT_MAX;
            assert_eq!(bulk.take_overdue(now), Some(7));
        }
        assert!(bulk.is_stuck(now));
        now += REPEATED_WITHIN;
        bulk.push(write_to(GroupId(1)), 8, now).unwrap();
        assert!(!bulk.is_stuck(now + WAIT_MAX), "idle time does not count");
    }

    #[test]
    fn full_or_lagging_group_does_not_block_other_groups() {
        let now = Instant::now();
        let mut bulk = BulkWriteQueue::new(2, now);
        for group in [1, 1, 1, 1, 1, 2, 3, 3, 3, 4, 4].map(GroupId) {
            bulk.push(write_to(group), group, now).unwrap();
        }
        let take = |bulk: &mut BulkWriteQueue<GroupId>| {
            let next =
                || bulk.next(|group| group == GroupId(2)).inspect(|&group| bulk.proposed(write_to(group)));
            std::iter::from_fn(next).map(|group| group.0).collect::<Vec<_>>()
        };
        assert_eq!(take(&mut bulk), [1, 1, 1, 1, 3, 3, 3, 4]);
        bulk.answered(write_to(GroupId(1)), now);
        assert_eq!(take(&mut bulk), [1]);
        assert_eq!(bulk.take_overdue(now + WAIT_MAX / 2), None);
        assert_eq!(bulk.take_overdue(now + WAIT_MAX), Some(GroupId(2)));
        assert!(!bulk.is_stuck(now + WAIT_MAX) && bulk.is_stuck(now + STUCK_AFTER));
    }
}
