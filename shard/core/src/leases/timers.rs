//! Timers that tell a leader when to end leases that are not renewed (LE-1).
//!
//! `now` is a reading of a monotonic clock with an arbitrary origin. Timers are not replicated. A new leader
//! restarts all of them, so holders that could not renew while there was no leader lose nothing. If there are
//! no leases, no timer runs and there are no wakeups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_machine::table::scan;
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::{ShardId, pb};

use super::{Effect, LOCK_OPS_MAX, lifetime};
use crate::schema::{self, Key};

/// Interval at which the end of a lease is proposed again. The proposal may have been lost, or refused
/// because the cluster's time is behind.
const RETRY: Duration = Duration::from_millis(500);
/// If a timer is checked this much too late, the leader was stalled and renewals may be queued for it. The
/// timer is then restarted, but only once.
const STALL: Duration = Duration::from_secs(2);

/// The lease timers of all shards that this metadata daemon leads.
#[derive(Debug, Default)]
pub struct Timers {
    running: BTreeMap<(ShardId, u64), LeaseTimer>,
    order: BTreeSet<(Duration, ShardId, u64)>,
}

#[derive(Debug, Clone, Copy)]
struct LeaseTimer {
    at: Duration,
    renewals: u64,
    /// The lifetime to restart with after a stall. Cleared when the timer first runs out.
    after_stall: Option<Duration>,
}

impl Timers {
    /// Starts the lease timers of a shard that this metadata daemon has begun to lead.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn lead<T: Table + ?Sized>(
        &mut self,
        shard: ShardId,
        view: &T,
        now: Duration,
    ) -> Result<(), TableError> {
        let view: &dyn Table = &ByRef(view);
        self.forget(shard);
        scan(view, &[schema::LEASE], &[schema::LEASE + 1], |key, value| {
            if let Some(Key::Lease(lease)) = Key::parse(key) {
                let row: pb::LeaseRow = schema::decode(value.clone())?;
                if row.reader_token != 0 {
                    return Ok(true);
                }
                self.apply(
                    shard,
                    &Effect::Renewed { lease, renewals: row.renewals, lifetime: lifetime(&row) },
                    now,
                );
            }
            Ok(true)
        })
    }

    /// Stops the lease timers of a shard that this metadata daemon no longer leads.
    pub fn forget(&mut self, shard: ShardId) {
        while let Some((&(_, lease), _)) = self.running.range((shard, 0)..=(shard, u64::MAX)).next() {
            self.stop(shard, lease);
        }
    }

    /// Starts or stops a lease timer according to an effect from a shard that this metadata daemon leads.
    pub fn apply(&mut self, shard: ShardId, effect: &Effect, now: Duration) {
        match *effect {
            Effect::Renewed { lease, renewals, lifetime } => {
                self.start(
                    shard,
                    lease,
                    LeaseTimer { at: now + lifetime, renewals, after_stall: Some(lifetime) },
                );
            }
            Effect::Ended { lease } => self.stop(shard, lease),
            Effect::Changed(_) | Effect::ReaderBegan { .. } | Effect::ReaderEnded { .. } => {}
        }
    }

    /// Returns when to call [`Timers::due`] next.
    pub fn next(&self) -> Option<Duration> {
        self.order.first().map(|&(at, ..)| at)
    }

    /// Returns the commands to propose now, which end the leases whose timers have run out.
    pub fn due(&mut self, now: Duration) -> Vec<(ShardId, pb::ShardCommand)> {
        let mut ends = BTreeMap::<ShardId, Vec<pb::ChosenOp>>::new();
        while let Some(&(at, shard, lease)) = self.order.first().filter(|(at, ..)| *at <= now) {
            let LeaseTimer { renewals, after_stall, .. } = self.running[&(shard, lease)];
            let again = after_stall.filter(|_| now - at > STALL);
            self.start(
                shard,
                lease,
                LeaseTimer { at: now + again.unwrap_or(RETRY), renewals, after_stall: None },
            );
            if again.is_none() {
                let op = Some(pb::write_op::Op::ExpireLease(pb::ExpireLease { lease, renewals }));
                let chosen = pb::ChosenOp { op: Some(pb::WriteOp { op }), ..Default::default() };
                ends.entry(shard).or_default().push(chosen);
            }
        }
        let batches =
            ends.iter().flat_map(|(&shard, ops)| ops.chunks(LOCK_OPS_MAX).map(move |ops| (shard, ops)));
        batches
            .map(|(shard, ops)| {
                (shard, pb::ShardCommand { ops: ops.to_vec(), by: String::new(), reach: None, date: 0 })
            })
            .collect()
    }

    fn start(&mut self, shard: ShardId, lease: u64, timer: LeaseTimer) {
        self.stop(shard, lease);
        self.running.insert((shard, lease), timer);
        self.order.insert((timer.at, shard, lease));
    }

    fn stop(&mut self, shard: ShardId, lease: u64) {
        if let Some(timer) = self.running.remove(&(shard, lease)) {
            self.order.remove(&(timer.at, shard, lease));
        }
    }
}
