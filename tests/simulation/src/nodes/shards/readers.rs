//! A leader's in-memory state for read delegations, as in `shard/src/readers.rs`: the core, and the requests
//! that wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_machine::{MemoryTable, TableError};
use eggs_proto::lease::READER_LEASE;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};
use eggs_shard_core::shared_holds::{AdmittedWrite, SharedHoldAdmission, SharedHolds, WRITE_WAIT_MAX, Wake};

use super::{PendingShardWrite, ShardStore, storage};
use crate::bug::Bug;
use crate::kernel::{Kernel, NodeId};
use crate::nodes::encode;
use crate::store::Waiter;
use crate::violation::Check;

/// A write that is retried after a longer gap counts as a new write, because other clients may have obtained
/// new delegations in the meantime.
const ATTEMPTS_APART_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Readers {
    pub holds: SharedHolds,
    /// Parked `AwaitRecall` requests, each with the time at which it is answered.
    kept: Vec<(Duration, Waiter, ShardId, pb::AwaitRecall)>,
    held_back: Vec<HeldBack>,
    /// Writes in flight, keyed by the request that waits for each.
    flights: BTreeMap<(NodeId, u64), AdmittedWrite>,
    led_since: BTreeMap<ShardId, Duration>,
    /// The attempts of each write that was held back.
    attempts: BTreeMap<(ShardId, Bytes), WriteAttempts>,
    /// The directories of the write that was held back last.
    awaited: BTreeSet<InodeId>,
}

struct WriteAttempts {
    /// The directories that any attempt has involved.
    directories: BTreeSet<InodeId>,
    first: Duration,
    latest: Duration,
    /// The end of the longest wait that began when the write first involved one of `directories`.
    justified_until: Duration,
}

struct HeldBack {
    writing: PendingShardWrite,
    again_at: Duration,
}

/// The context in which the leader calls the core: its node and the current time.
#[derive(Clone, Copy)]
pub(super) struct LeaderContext {
    pub node: NodeId,
    pub now: Duration,
    pub bug: Option<Bug>,
}

impl Readers {
    fn lead(&mut self, shard: ShardId, view: &MemoryTable, leader: LeaderContext) -> Result<(), TableError> {
        // Avoid the run's random number generator, so that workloads without readers behave the same for a
        // given seed.
        let session = || leader.now.as_nanos() as u64 ^ (leader.node.0 as u64) << 56;
        let since = match leader.bug {
            Some(Bug::NewLeaderForgetsReaders) => leader.now.saturating_sub(READER_LEASE),
            Some(Bug::LateInheritance) => leader.now + READER_LEASE,
            _ => leader.now,
        };
        self.led_since.entry(shard).or_insert(leader.now);
        self.holds.lead(shard, view, session, since)
    }

    pub fn forget(&mut self, shard: ShardId) {
        self.holds.forget(shard);
        self.led_since.remove(&shard);
        self.attempts.retain(|(of, _), _| *of != shard);
    }

    pub fn grant(
        &mut self,
        (shard, view): (ShardId, &MemoryTable),
        share: &pb::Share,
        has_applied_all: bool,
        leader: LeaderContext,
    ) -> Result<Option<pb::Shared>, TableError> {
        self.lead(shard, view, leader)?;
        if has_applied_all || leader.bug == Some(Bug::GrantInFlight) {
            self.holds.applied_all(shard);
        }
        self.holds.grant(shard, view, share, None, leader.now)
    }

    /// Admits a write. Returns `None` if a planted bug lets the command bypass the check.
    pub fn admit(
        &mut self,
        (shard, view): (ShardId, &MemoryTable),
        command: &mut pb::ShardCommand,
        writer: Option<pb::Reader>,
        leader: LeaderContext,
    ) -> Result<Option<SharedHoldAdmission>, TableError> {
        let sets_attributes = |op: &pb::ChosenOp| {
            matches!(op.op.as_ref().and_then(|op| op.op.as_ref()), Some(Op::SetAttributes(_)))
        };
        if leader.bug == Some(Bug::AttributesWithoutRecall) && command.ops.iter().all(sets_attributes) {
            return Ok(None);
        }
        self.lead(shard, view, leader)?;
        match self.holds.admit(shard, view, command, writer, leader.now)? {
            SharedHoldAdmission::Wait(_) if leader.bug == Some(Bug::WriteSkipsRecall) => Ok(None),
            admission @ SharedHoldAdmission::Wait(_) => {
                self.awaited = self.holds.directories(shard, view, command)?;
                Ok(Some(admission))
            }
            admission @ SharedHoldAdmission::Propose(_) => Ok(Some(admission)),
        }
    }

    /// Records a write in flight. A duplicate request keeps the flight of the first one, which completes
    /// earlier.
    pub fn proposed(&mut self, waiter: Waiter, flight: AdmittedWrite) {
        self.flights.entry((waiter.from, waiter.tag)).or_insert(flight);
    }

    pub fn take_flight(&mut self, waiter: Waiter) -> Option<AdmittedWrite> {
        self.flights.remove(&(waiter.from, waiter.tag))
    }

    pub fn next(&self) -> Option<Duration> {
        let writes = self.held_back.iter().map(|write| write.again_at);
        self.kept.iter().map(|(until, ..)| *until).chain(writes).chain(self.holds.next()).min()
    }

    /// Returns the total wait if it exceeds the bound of HO-12: one lease lifetime, after first waiting out
    /// the readers of an earlier leader. Only an attempt that involves a further directory may extend the wait.
    fn waits_too_long(
        &mut self,
        writing: &PendingShardWrite,
        until: Duration,
        now: Duration,
    ) -> Option<Duration> {
        self.attempts.retain(|_, attempts| now - attempts.latest < ATTEMPTS_APART_MAX);
        let new =
            WriteAttempts { directories: BTreeSet::new(), first: now, latest: now, justified_until: now };
        let attempts = self.attempts.entry((writing.shard, encode(&writing.write))).or_insert(new);
        attempts.latest = now;
        if !self.awaited.is_subset(&attempts.directories) {
            attempts.justified_until = attempts.justified_until.max(until);
            attempts.directories.append(&mut self.awaited);
        }
        let inherited_until = *self.led_since.get(&writing.shard)? + READER_LEASE + ATTEMPTS_APART_MAX;
        let bound = (attempts.first.max(inherited_until) + READER_LEASE).max(attempts.justified_until);
        (until > bound.min(now + READER_LEASE)).then(|| until - attempts.first)
    }
}

impl ShardStore {
    pub(super) fn leader(&self, kernel: &Kernel) -> LeaderContext {
        LeaderContext { node: self.me.id, now: self.me.now(kernel).monotonic, bug: self.cluster.bug }
    }

    /// Parks a write that must wait for readers, or refuses it as busy once it has waited for
    /// `WRITE_WAIT_MAX`.
    pub(super) fn hold_back(
        &mut self,
        kernel: &mut Kernel,
        writing: PendingShardWrite,
        until: Duration,
    ) -> Option<Answer> {
        let now = self.me.now(kernel).monotonic;
        if let Some(wait) = self.readers.waits_too_long(&writing, until, now) {
            let what = format!("HO-12: {} holds {:?} back for {wait:?}", self.me.id, writing.write);
            kernel.oracle.failures.push(Check::Writers.violated(what));
        }
        let busy_at = writing.came + WRITE_WAIT_MAX;
        if now >= busy_at {
            return Some(Answer::Error(ShardError::Busy.bare()));
        }
        kernel.oracle.count_shared("writes held back", usize::from(writing.came == now));
        self.readers.held_back.push(HeldBack { writing, again_at: until.min(busy_at) });
        None
    }

    /// Renews a reader's lease after leadership has been confirmed. Returns `None` if the request is parked.
    pub(super) fn renew_reader(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        shard: ShardId,
        op: pb::AwaitRecall,
    ) -> Result<Option<Answer>, String> {
        let leader = self.leader(kernel);
        let Some(view) = self.store.view(shard.into()) else { return Ok(Some(self.not_leader(shard))) };
        self.readers.lead(shard, view, leader).map_err(storage)?;
        let renewed = self.readers.holds.renew(shard, &op, None, leader.now);
        self.take_wakes();
        Ok(match renewed {
            Ok(Duration::ZERO) => Some(self.recalls(kernel, shard, &op)),
            Ok(wait) => {
                self.readers.kept.push((leader.now + wait, waiter, shard, op));
                None
            }
            Err(error) => Some(Answer::Error(error.bare())),
        })
    }

    fn recalls(&self, kernel: &mut Kernel, shard: ShardId, op: &pb::AwaitRecall) -> Answer {
        match self.readers.holds.recalls(shard, op) {
            Ok(reply) => {
                kernel.oracle.count_shared("recalls", reply.recalled.len());
                let is_new = op.session != 0 && op.session != reply.session;
                kernel.oracle.count_shared("new sessions", is_new.into());
                Answer::AwaitRecall(reply)
            }
            Err(ShardError::NotLeader) => self.not_leader(shard),
            Err(error) => Answer::Error(error.bare()),
        }
    }

    /// Marks woken requests as due, so that they resume on the next tick.
    pub(super) fn take_wakes(&mut self) {
        let Readers { holds, kept, held_back, .. } = &mut self.readers;
        for wake in holds.take_wakes() {
            for (until, _, shard, op) in kept.iter_mut() {
                if wake == Wake::Reader(*shard, op.reader.unwrap_or_default().lease) {
                    *until = Duration::ZERO;
                }
            }
            for write in held_back.iter_mut().filter(|write| wake == Wake::Writers(write.writing.shard)) {
                write.again_at = Duration::ZERO;
            }
        }
    }

    /// Resumes the requests that have finished waiting, and expires the leases that were not renewed.
    pub(super) fn tick_readers(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let leader = self.leader(kernel);
        let now = leader.now;
        // A leader must expire leases even if it receives no requests.
        for shard in self.leases.led() {
            if let Some(view) = self.store.view(shard.into()) {
                self.readers.lead(shard, view, leader).map_err(storage)?;
            }
        }
        self.take_wakes();
        for write in self.readers.held_back.extract_if(.., |write| write.again_at <= now).collect::<Vec<_>>()
        {
            let waiter = write.writing.waiter;
            if let Some(answer) = self.write(kernel, write.writing)? {
                self.answer(kernel, waiter, answer);
            }
        }
        self.take_wakes();
        for (_, waiter, shard, op) in
            self.readers.kept.extract_if(.., |kept| kept.0 <= now).collect::<Vec<_>>()
        {
            let answer = self.recalls(kernel, shard, &op);
            self.answer(kernel, waiter, answer);
        }
        for shard in self.readers.holds.due(now) {
            let Some(command) = self.readers.holds.expiry(shard, now) else { continue };
            kernel.oracle.count_shared("expired readers", command.ops.len());
            self.store.propose(kernel, &self.me, shard.into(), encode(&command))?;
        }
        Ok(())
    }
}
