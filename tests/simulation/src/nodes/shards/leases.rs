//! A leader's in-memory lease state, as in `shard/src/leases.rs`: the lease timers, and the reads that wait
//! for a change.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_consensus_core::{GroupId, Role};
use eggs_machine::Table as _;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{ShardId, Time, pb};
use eggs_shard_core::leases::{Effect, Timers, keeps, subject};
use eggs_shard_core::{holds, schema};

use super::{PendingShardRead, ShardStore, storage};
use crate::bug::Bug;
use crate::kernel::{Kernel, MICROSECOND, Timer};
use crate::nodes::encode;
use crate::store::Waiter;
use crate::violation::Check;

#[derive(Default)]
pub(super) struct Leases {
    timers: Timers,
    kept: Vec<KeptRead>,
    /// Time of the next scheduled tick.
    armed: Option<Duration>,
    led_since: BTreeMap<ShardId, Duration>,
}

struct KeptRead {
    waiter: Waiter,
    shard: ShardId,
    op: pb::AwaitChange,
    /// Time at which the read is answered. Set to zero when the read is woken.
    until: Duration,
}

impl Leases {
    pub fn led(&self) -> Vec<ShardId> {
        self.led_since.keys().copied().collect()
    }

    fn wake(&mut self, shard: ShardId, is_meant: impl Fn(&pb::AwaitChange) -> bool) {
        for read in self.kept.iter_mut().filter(|read| read.shard == shard && is_meant(&read.op)) {
            read.until = Duration::ZERO;
        }
    }
}

impl ShardStore {
    pub fn has_leases(&self, shard: ShardId) -> bool {
        let first =
            self.view(shard).and_then(|view| view.page(&[schema::LEASE], &[schema::LEASE + 1], 1).ok());
        first.is_some_and(|rows| !rows.is_empty())
    }

    /// Parks a read that would return nothing new. Returns whether the read was parked.
    pub(super) fn keep(&mut self, kernel: &mut Kernel, waiter: Waiter, shard: ShardId, read: &Op) -> bool {
        let (Op::AwaitChange(op), Some(view)) = (read, self.view(shard)) else { return false };
        let found = eggs_shard_core::read(shard, view, read, Time::ZERO);
        let Some(longest) = found.ok().and_then(|reply| keeps(op, &reply)) else { return false };
        let until = self.me.now(kernel).monotonic + longest;
        self.leases.kept.push(KeptRead { waiter, shard, op: op.clone(), until });
        self.arm(kernel);
        true
    }

    pub(super) fn on_effects(&mut self, kernel: &Kernel, group: GroupId, effects: &[Effect]) {
        let is_heard = |shard: &ShardId| {
            self.leases.led_since.contains_key(shard) || self.cluster.bug == Some(Bug::OldTimers)
        };
        let Some(shard) = group.shard().filter(is_heard) else { return };
        for effect in effects {
            let now = self.me.now(kernel).monotonic;
            self.leases.timers.apply(shard, effect, now);
            self.readers.holds.apply(shard, effect, now);
            if let Effect::Changed(changed) = effect {
                self.leases.wake(shard, |op| subject(op) == *changed);
            }
        }
    }

    pub(super) fn on_role(&mut self, kernel: &Kernel, group: GroupId, role: Role) -> Result<(), String> {
        let (Some(shard), now) = (group.shard(), self.me.now(kernel).monotonic) else { return Ok(()) };
        let led = self.store.local_view(group).filter(|_| matches!(role, Role::Leader { .. }));
        self.leases.wake(shard, |_| true);
        self.readers.forget(shard);
        self.leases.led_since.remove(&shard);
        self.leases.led_since.extend(led.map(|_| (shard, now)));
        match led {
            _ if self.cluster.bug == Some(Bug::OldTimers) => {}
            Some(view) => self.leases.timers.lead(shard, view, now).map_err(storage)?,
            None => self.leases.timers.forget(shard),
        }
        Ok(())
    }

    /// Answers the reads that have finished waiting, and expires the leases that were not renewed.
    pub(super) fn tick_leases(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let now = self.me.now(kernel).monotonic;
        let over: Vec<KeptRead> = self.leases.kept.extract_if(.., |read| read.until <= now).collect();
        for KeptRead { waiter, shard, op, .. } in over {
            if let Some(answer) =
                self.read(kernel, PendingShardRead::new(waiter, shard, Op::AwaitChange(op), None))?
            {
                self.answer(kernel, waiter, answer);
            }
        }
        for (shard, command) in self.leases.timers.due(now) {
            let early = command.ops.iter().find_map(|op| self.early_end(shard, op, now));
            kernel.oracle.failures.extend(early.map(|why| Check::Leases.violated(why)));
            self.store.propose(kernel, &self.me, shard.into(), encode(&command))?;
        }
        self.arm(kernel);
        Ok(())
    }

    /// Recalls the write delegations on the directories that blocked a request.
    pub(super) fn recall(&mut self, kernel: &mut Kernel, answer: &pb::shard_reply::Result) {
        for directory in holds::wanted(answer) {
            let Some(command) =
                self.view(directory.shard()).and_then(|view| holds::recall_of(view, directory))
            else {
                continue;
            };
            let proposed = self.store.propose(kernel, &self.me, directory.shard().into(), encode(&command));
            kernel.oracle.failures.extend(proposed.err().map(|why| Check::Daemons.violated(why)));
        }
    }

    /// Checks the part of LE-1 that clients cannot observe: a leader must not expire a lease before it has
    /// led for the lease's lifetime.
    fn early_end(&self, shard: ShardId, op: &pb::ChosenOp, now: Duration) -> Option<String> {
        let Some(pb::write_op::Op::ExpireLease(op)) = op.op.as_ref()?.op else { return None };
        let row: pb::LeaseRow = schema::get(self.view(shard)?, &schema::lease_key(op.lease)).ok()??;
        let led = now - *self.leases.led_since.get(&shard)?;
        let is_early = led.as_millis() < row.lifetime_ms.into();
        is_early.then(|| {
            format!("LE-1: {} ends a lease of {} ms after leading for {led:?}", self.me.id, row.lifetime_ms)
        })
    }

    pub(super) fn arm(&mut self, kernel: &mut Kernel) {
        self.take_wakes();
        let leases = &mut self.leases;
        let now = self.me.now(kernel).monotonic;
        let timers = leases.timers.next().into_iter().chain(self.readers.next());
        let Some(next) = leases.kept.iter().map(|read| read.until).chain(timers).min() else { return };
        if leases.armed.is_none_or(|armed| armed <= now || next < armed) {
            leases.armed = Some(next);
            // Convert the delay to simulation time, rounding up so that the tick is never early.
            let delay = next.saturating_sub(now).as_nanos() * 1_000_000 / (1_000_000 + self.me.drift) as u128;
            self.me.timer(kernel, delay as u64 + MICROSECOND, Timer::Tick);
        }
    }
}
