//! The mount's cluster-side lock state for one file: ranges held, ranges requested, and ranges that other
//! hosts want.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::lease::ASK_AGAIN;
use eggs_proto::pb::{self, LockAction};

use super::ranges::Ranges;
use super::{Job, Mode, Range};

#[derive(Debug, Default)]
pub(super) struct ClusterLockClaim {
    /// Ranges that may be granted to programs.
    pub usable: Ranges,
    /// Ranges that the shard may have recorded for this mount, including ones being returned and ones
    /// requested without a reply.
    recorded: Ranges,
    /// Whether pending writes must be published, because ranges have been removed from `usable` since the
    /// last publication started.
    must_publish: bool,
    /// Lock requests that may be in the shard's queue, and when each is due to be sent again.
    queued: BTreeMap<(LockAction, Range), Duration>,
    /// Ranges that other hosts wait for. `tried` has the ranges that they try to lock without waiting.
    pub wanted: BTreeSet<Range>,
    pub tried: BTreeSet<Range>,
}

impl ClusterLockClaim {
    pub fn has_ranges(&self) -> bool {
        !self.recorded.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.recorded.is_empty() && self.queued.is_empty()
    }

    /// Returns the next range to acquire from the shard in order to grant `range` to a program. A request for
    /// a shared lock excludes ranges that the mount already holds, because it would downgrade them.
    pub fn lack(&self, range: Range) -> Option<Range> {
        let range = range.in_cluster();
        self.usable.lack(range).map(|part| if range.mode == Mode::Shared { part } else { range })
    }

    /// Returns the earliest time at which a request may be sent.
    pub fn due_at(&self, request: (LockAction, Range)) -> Duration {
        self.queued.get(&request).copied().unwrap_or_default()
    }

    pub fn next_due(&self) -> Option<Duration> {
        self.queued.values().copied().min()
    }

    pub fn called(&mut self) {
        self.queued.values_mut().for_each(|due_at| *due_at = Duration::ZERO);
    }

    pub fn is_in_demand(&self) -> bool {
        !self.wanted.is_empty() || !self.tried.is_empty()
    }

    /// Forgets the lock requests of other hosts that no longer conflict with this mount's ranges.
    pub fn forget_met_demands(&mut self) {
        for demands in [&mut self.wanted, &mut self.tried] {
            demands.retain(|range| self.usable.conflict(*range).is_some());
        }
    }

    /// Starts returning all locked ranges to the shard, except the ones in `used`.
    pub fn shrink(&mut self, used: impl Iterator<Item = Range>) {
        let before = std::mem::take(&mut self.usable);
        used.for_each(|range| self.usable.raise(range.in_cluster()));
        self.must_publish |= self.usable != before;
    }

    /// Returns the next job for returning locked ranges to the shard: first publish pending writes, then
    /// release the ranges (MT-14).
    pub fn give_back(&self) -> Option<Job> {
        if self.must_publish {
            return Some(Job::Publish);
        }
        let excess = self.recorded.iter().find_map(|range| self.usable.lack(range))?;
        let shared = Range { mode: Mode::Shared, ..excess };
        Some(match self.usable.lack(shared) {
            Some(unused) => Job::Tell(LockAction::Unlock, unused),
            None => Job::Tell(LockAction::Try, shared),
        })
    }

    /// Returns a job that cancels a queued request that is no longer `needed`.
    pub fn cancel(&self, needed: &BTreeSet<(LockAction, Range)>) -> Option<Job> {
        let (_, range) = self.queued.keys().find(|request| !needed.contains(request))?;
        Some(Job::Tell(LockAction::Cancel, *range))
    }

    /// Returns a job that denies another host's non-blocking lock attempt.
    pub fn deny(&mut self) -> Option<Job> {
        Some(Job::Tell(LockAction::Keep, self.usable.conflict(self.tried.pop_first()?)?))
    }

    pub fn begin(&mut self, job: Job, now: Duration) {
        match job {
            // Record the request as queued now, because the shard's notification may arrive before its reply.
            Job::Take(action, range) => drop(self.queued.insert((action, range), now + ASK_AGAIN)),
            Job::Publish => self.must_publish = false,
            _ => {}
        }
    }

    /// Records the end of a job. If `reply` is `None`, the job may or may not have taken effect.
    pub fn end(&mut self, job: Job, reply: Option<&pb::LockReply>) {
        match (job, reply) {
            (Job::Take(action, range), Some(reply)) if !reply.queued => {
                self.queued.remove(&(action, range));
                if reply.number != 0 {
                    self.usable.set(range);
                    self.recorded.set(range);
                }
            }
            (Job::Take(_, range), None) => self.recorded.raise(range),
            (Job::Tell(LockAction::Unlock, range), Some(_)) => self.recorded.remove(range),
            (Job::Tell(LockAction::Try, range), Some(_)) => self.recorded.set(range),
            (Job::Tell(LockAction::Cancel, range), Some(_)) => {
                self.queued.retain(|(_, queued), _| *queued != range);
            }
            (Job::Publish, None) => self.must_publish = true,
            _ => {}
        }
    }
}
