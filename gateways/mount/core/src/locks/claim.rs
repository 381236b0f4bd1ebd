//! What the mount holds of one file in the cluster, what it has asked for, and what other hosts want of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::lease::ASK_AGAIN;
use eggs_proto::pb::{self, LockAction};

use super::ranges::Ranges;
use super::{Job, Mode, Range};

#[derive(Debug, Default)]
pub(super) struct Claim {
    /// What programs may be granted.
    pub usable: Ranges,
    /// What the shard may have for this mount: also what is on its way back, and what was asked for without
    /// an answer.
    recorded: Ranges,
    /// Ranges have left `usable` since the last publication began.
    must_publish: bool,
    /// Requests that may be in the shard's queue, and when each is sent again.
    queued: BTreeMap<(LockAction, Range), Duration>,
    /// What other hosts wait for, and what they try.
    pub wanted: BTreeSet<Range>,
    pub tried: BTreeSet<Range>,
}

impl Claim {
    pub fn has_ranges(&self) -> bool {
        !self.recorded.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.recorded.is_empty() && self.queued.is_empty()
    }

    /// What must be taken next to grant `range`. A shared request leaves out what is held, because it would
    /// weaken that.
    pub fn lack(&self, range: Range) -> Option<Range> {
        let range = range.in_cluster();
        self.usable.lack(range).map(|part| if range.mode == Mode::Shared { part } else { range })
    }

    /// When a request may be sent.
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

    /// Drops the demands that this mount is not in the way of.
    pub fn forget_met_demands(&mut self) {
        for demands in [&mut self.wanted, &mut self.tried] {
            demands.retain(|range| self.usable.conflict(*range).is_some());
        }
    }

    /// Begins to give back everything but `used`.
    pub fn shrink(&mut self, used: impl Iterator<Item = Range>) {
        let before = std::mem::take(&mut self.usable);
        used.for_each(|range| self.usable.raise(range.in_cluster()));
        self.must_publish |= self.usable != before;
    }

    /// The next step of giving back: first the publication, then the ranges (MT-14).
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

    /// Takes a request out of the queue that is not `needed` any more.
    pub fn cancel(&self, needed: &BTreeSet<(LockAction, Range)>) -> Option<Job> {
        let (_, range) = self.queued.keys().find(|request| !needed.contains(request))?;
        Some(Job::Tell(LockAction::Cancel, *range))
    }

    /// Refuses the try of another host.
    pub fn deny(&mut self) -> Option<Job> {
        Some(Job::Tell(LockAction::Keep, self.usable.conflict(self.tried.pop_first()?)?))
    }

    pub fn begin(&mut self, job: Job, now: Duration) {
        match job {
            // The shard's call may overtake its reply.
            Job::Take(action, range) => drop(self.queued.insert((action, range), now + ASK_AGAIN)),
            Job::Publish => self.must_publish = false,
            _ => {}
        }
    }

    /// Without a reply, the job may or may not have been done.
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
