//! Admits client requests: small ones immediately, bulk writes as capacity allows, and requests for a
//! starting group once that group is ready.

use std::time::Instant;

use eggs_consensus_core::GroupId;
use eggs_consensus_core::reads::Waiting;

use super::EventLoop;
use super::bulk::BulkWriteId;
use super::reads::NewRead;
use crate::error::ConsensusError;
use crate::message::{InboxRequest, PendingWrite};
use crate::reads::READS_MAX;
use crate::views::Views;

/// Maximum number of requests admitted per event loop iteration, to bound the iteration's duration.
const REQUESTS_PER_TURN: usize = 512;
/// Byte budget for the bulk writes of one event loop iteration. Once it is reached, further bulk writes wait
/// for the next iteration.
const BULK_BYTES_PER_TURN: usize = 64 << 10;
/// Maximum number of requests that wait for groups to start. Further requests are answered as if the group
/// had no leader.
const EARLY_MAX: usize = 4096;

/// The reads and small writes of one event loop iteration. None of them has been answered yet, so they may
/// take effect in any order.
#[derive(Default)]
struct TurnRequests {
    reads: Vec<NewRead>,
    writes: Vec<PendingWrite>,
}

impl EventLoop {
    /// Admits the requests for the next event loop iteration. Returns whether there were any.
    pub(super) fn take_requests(&mut self) -> bool {
        let taken = self.requests.len().min(REQUESTS_PER_TURN);
        let requests = self.requests.drain(..taken).collect::<Vec<_>>();
        self.take(requests);
        self.take_bulk() || taken > 0
    }

    /// Proposes queued bulk writes, and rejects those that have waited too long. Returns whether any write
    /// was proposed.
    fn take_bulk(&mut self) -> bool {
        let mut bytes = 0;
        while bytes < BULK_BYTES_PER_TURN
            && let Some(write) = self.bulk.next(|group| Self::is_behind(&self.replicas, group))
        {
            bytes += self.offer(vec![write]);
        }
        let now = Instant::now();
        while let Some(write) = self.bulk.take_overdue(now) {
            self.reject_bulk_write(write, now);
        }
        bytes > 0
    }

    fn reject_bulk_write(&self, write: PendingWrite, now: Instant) {
        let error = match self.replicas.view(write.group) {
            None => self.not_leader(write.group),
            Some(_) if self.bulk.is_stuck(now) => self.busy(),
            Some(_) => ConsensusError::Overloaded,
        };
        let _ = write.answer.send(Err(error));
    }

    pub(super) fn take(&mut self, requests: impl IntoIterator<Item = InboxRequest>) {
        let mut gathered = TurnRequests::default();
        for request in requests {
            self.handle_or_gather(request, &mut gathered);
        }
        self.run_reads(gathered.reads);
        self.offer(gathered.writes);
    }

    fn handle_or_gather(&mut self, message: InboxRequest, gathered: &mut TurnRequests) {
        if let Some(group) = message.group().filter(|&group| self.must_wait_for(group)) {
            if message.is_urgent() {
                self.replicas.start_first(group);
            }
            return self.early.push((group, message));
        }
        match message {
            InboxRequest::Write(write) if write.is_bulk && self.replicas.view(write.group).is_some() => {
                let now = Instant::now();
                let id = BulkWriteId { group: write.group, call: write.call };
                if let Err(write) = self.bulk.push(id, write, now) {
                    self.reject_bulk_write(write, now);
                }
            }
            InboxRequest::Write(write) => gathered.writes.push(write),
            InboxRequest::Read { reading, .. } if self.reads.len() + gathered.reads.len() >= READS_MAX => {
                reading.finish(Err(self.busy()));
            }
            InboxRequest::Read { groups, reading, .. } => {
                gathered.reads.push((Waiting::new(reading), groups));
            }
            InboxRequest::ReadLog { group, op, answer } => self.read_log(group, *op, answer),
            InboxRequest::Local(read) => read(&Views::new(&self.replicas), self.shared.clock.now()),
            InboxRequest::Status(answer) => {
                let _ =
                    answer.send(self.replicas.groups().filter_map(|id| self.replicas.status(id)).collect());
            }
            InboxRequest::Snapshot(group) => self.replicas.request_snapshot(group),
        }
    }

    /// Returns whether a request must wait because its group is still starting on this store and no other
    /// store is known to lead it.
    fn must_wait_for(&self, group: GroupId) -> bool {
        self.replicas.is_starting(group)
            && self.early.len() < EARLY_MAX
            && self.replicas.view(group).is_none()
            && self.shared.leader_address(group).is_none()
    }

    /// Requeues the waiting requests whose groups have started, and drops requests whose callers have stopped
    /// waiting.
    pub(super) fn release_early(&mut self) {
        self.early.retain(|(_, message)| message.is_awaited());
        let started = self.early.extract_if(.., |(group, _)| !self.replicas.is_starting(*group));
        self.requests.extend(started.map(|(_, message)| message));
    }

    pub(super) fn not_leader(&self, group: GroupId) -> ConsensusError {
        ConsensusError::NotLeader { leader: self.shared.leader_address(group) }
    }

    /// Counts a request that is rejected because too many are waiting, and returns its `Busy` error.
    pub(super) fn busy(&self) -> ConsensusError {
        metrics::counter!("eggs_consensus_busy_total", self.shared.labels.iter()).increment(1);
        ConsensusError::Busy
    }
}
