//! Simulates the crash of a store, and reopens the store afterwards.

use std::sync::Arc;

use eggs_consensus_core::eraftpb::HardState;
use eggs_consensus_core::memory::{MemoryLog, MemorySnapshots, MemoryState};
use eggs_consensus_core::taking::Taking;
use eggs_consensus_core::{
    AppliedRow, ApplyJob, ApplyPool, GroupId, LogChange, LogStore, LogWrite, Membership, Replicas,
    ReplicasOptions, SnapshotStore, StateStore as _, StorageError, Ticks,
};
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable};
use eggs_proto::StoreId;
use eggs_proto::time::HybridClock;
use rand::{Rng, RngExt};

use super::Store;
use super::jobs::SHORT_RUN_BYTES;
use crate::bug::Bug;
use crate::kernel::Kernel;
use crate::log_files;
use crate::nodes::NodeContext;

/// Snapshot rate limit in bytes per second, low enough that even the small snapshots of a run arrive piece by
/// piece.
const SNAPSHOT_RATE: u64 = 8 << 20;

/// The condition of the state store after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateAfter {
    Kept,
    Lost,
    Damaged(GroupId),
    /// The state store reverts to an earlier version.
    Earlier,
    /// The process was killed but the machine kept running. The state store has its latest contents, or
    /// earlier ones, and they are trusted.
    Killed {
        earlier: bool,
    },
    /// The host shut down cleanly, and nothing is lost.
    Closed,
}

impl<M: Machine + Clone + 'static> Store<M> {
    /// Opens the store from its log. If the log is damaged, the store is discarded and comes back empty with
    /// a new id.
    pub fn open(&mut self, kernel: &mut Kernel, me: &NodeContext) -> Result<(), String> {
        // The seeds recorded for planted bugs come from runs without workers and slow syncs.
        self.has_workers = self.bug.is_none() && kernel.chance(500);
        self.has_slow_syncs = self.bug.map_or_else(|| kernel.chance(700), |bug| bug == Bug::AckBeforeSync);
        self.open_stores(kernel, me, self.is_of_shards())
    }

    /// Like [`Store::open`], but opens all groups immediately, without workers.
    pub(super) fn open_without_workers(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
    ) -> Result<(), String> {
        self.has_workers = false;
        self.open_stores(kernel, me, false)
    }

    fn open_stores(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        may_be_large: bool,
    ) -> Result<(), String> {
        let Some((log, mut state, snapshots)) = self.stores.take() else { return Err("is open".to_owned()) };
        // Damage found by a deferred check terminates the process, and the next start then checks all groups
        // up front.
        state.reset_checks(self.has_workers && may_be_large && !self.spoiled);
        let machine_of = Arc::clone(&self.machine_of);
        let options = ReplicasOptions {
            store: self.id,
            seed: kernel.rng.next_u64(),
            lease: self.lease,
            snapshot_bytes_per_second: SNAPSHOT_RATE,
        };
        (self.turn_due, self.timer_at, self.has_failed) = (false, None, false);
        self.ticks = Ticks::new(me.now(kernel).monotonic);
        self.heartbeats.clear();
        self.clock = HybridClock::default();
        self.clock.now(me.wall(kernel));
        let files = log_files::open(&log, self.recycles_log, self.bug).map_err(|error| error.to_string());
        let opened = files.and_then(|had_gaps| {
            kernel.oracle.logs_with_gaps += u64::from(had_gaps);
            let opened = Replicas::open(options, move |id| machine_of(id), log, state, snapshots);
            opened.map_err(|error| error.to_string())
        });
        match opened {
            Ok(mut replicas) => {
                // Reset the count, because startup has no limit on restored rows.
                replicas.state_mut().take_restored_rows();
                if self.bug == Some(Bug::DeleteAtOnce) {
                    replicas.state_mut().delete_at_once();
                }
                if self.has_workers {
                    replicas.use_jobs(SHORT_RUN_BYTES);
                    let run = |jobs: Vec<ApplyJob<_, _>>| jobs.into_iter().rev().map(ApplyJob::run).collect();
                    replicas.use_thread_pool(ApplyPool { threads: 2, entries_min: 2, run });
                }
                kernel.note(format_args!("{} is {}", me.id, self.id));
                self.replicas = Some(replicas);
            }
            Err(error) if self.spoiled => {
                kernel.note(format_args!("{} puts {} aside: {error}", me.id, self.id));
                self.replace_disk(kernel);
                return self.open(kernel, me);
            }
            Err(error) => return Err(error),
        }
        self.go_on(kernel, me);
        Ok(())
    }

    /// Returns whether this is a shard store. Stores with a single group are fully opened before they serve.
    fn is_of_shards(&self) -> bool {
        (self.machine_of)(GroupId(0)).is_some()
    }

    /// Crashes the store, keeping only durable data. `state_after` selects what remains of the state store.
    pub fn crash(&mut self, kernel: &mut Kernel, me: &NodeContext, state_after: StateAfter) {
        self.waiting.clear();
        self.log_readers.clear();
        kernel.oracle.forget(self.id);
        let mut jobs = std::mem::take(&mut self.jobs);
        let Some(mut replicas) = self.replicas.take() else { return };
        let mut state_after = state_after;
        if self.bug == Some(Bug::SkipFsync) {
            // Lose the state along with the log, because a surviving state would reveal the bug immediately.
            state_after = StateAfter::Lost;
        }
        if self.spoiled && state_after == StateAfter::Closed {
            state_after = StateAfter::Kept;
        }
        if let Some(mut write) = self.writing.take() {
            if state_after != StateAfter::Closed {
                kernel.oracle.crashes_in_syncs += 1;
                // The write may have reached the disk, although the store never learned of it.
                if kernel.chance(500) {
                    write.begun.write(&**replicas.log());
                }
            } else if replicas.end_turn(write.begun, me.now(kernel), &mut |_, _| {}).is_err() {
                state_after = StateAfter::Kept;
            }
        }
        while state_after == StateAfter::Closed && !self.has_failed && replicas.has_entries() {
            jobs.extend(replicas.take_jobs());
            jobs.drain(..).for_each(|job| replicas.finish_job(job.run()));
            // A log failure during shutdown makes the shutdown unclean.
            if replicas.turn(me.now(kernel), &mut |_, _| {}).is_err() {
                state_after = StateAfter::Kept;
            }
        }
        let (log, mut state, snapshots) = replicas.into_stores();
        if self.bug == Some(Bug::ApplyTwice) && kernel.chance(500) {
            state.rewind(3);
            state_after = StateAfter::Closed;
        }
        let state = match state_after {
            StateAfter::Kept => state.crashed(),
            StateAfter::Closed | StateAfter::Killed { earlier: false } => self.checked(state),
            StateAfter::Killed { earlier: true } => self.checked(self.earlier.clone().unwrap_or_default()),
            StateAfter::Lost => MemoryState::default(),
            StateAfter::Earlier => self.earlier.clone().unwrap_or_default().crashed(),
            StateAfter::Damaged(group) => {
                let mut state = state.crashed();
                state.damage(group);
                if self.bug == Some(Bug::BelieveAfterPowerCut) { state.closed() } else { state }
            }
        };
        let log = log.crashed();
        if self.bug == Some(Bug::DamagedLogKept) && self.spoiled {
            log.cut_damaged();
            (self.spoiled, self.earlier) = (false, None);
            self.stores = Some((log, MemoryState::default(), snapshots.crashed()));
            return;
        }
        self.stores = Some((log, state, snapshots.crashed()));
    }

    /// Simulates the real state store's check of each group against its hash at every start, which finds
    /// damage that the previous run ended too early to detect.
    fn checked(&self, state: MemoryState) -> MemoryState {
        let has_damage = |group| state.table(GroupId(group)).iter().any(|(_, value)| value[..] == *b"damage");
        // Skip the check with a planted bug, so that its recorded seeds still produce the same runs.
        let is_damaged = self.bug.is_none() && (0..=GroupId::SHUCKLE.0).any(has_damage);
        if is_damaged { state.crashed() } else { state.closed() }
    }

    /// Replaces the whole disk with an empty one, which makes this a new store with a new id.
    pub fn replace_disk(&mut self, kernel: &mut Kernel) {
        kernel.oracle.forget(self.id);
        self.put_aside += 1;
        self.id = StoreId(kernel.rng.next_u64() | 1);
        (self.spoiled, self.earlier, self.replicas) = (false, None, None);
        self.jobs.clear();
        self.writing = None;
        self.stores = Some(new_stores(self.bug));
    }

    /// Restores a group into a store that has never run, as `eggs_consensus::NewStore` does. It writes one
    /// snapshot in which this store is the only voter.
    pub fn restore(&mut self, group: GroupId, table: &MemoryTable) -> Result<(), StorageError> {
        let Some((log, _, snapshots)) = &mut self.stores else { return Err(StorageError::new("is open")) };
        let membership = Membership::founding(&[self.id]);
        let mut applied = AppliedRow { index: 2, term: 2, hash: StateHash::default(), membership };
        table.iter().for_each(|(key, value)| applied.hash.insert(key, value));
        let hard = Some(HardState { term: applied.term, commit: applied.index, ..HardState::default() });
        snapshots.take(Taking::new(group, applied, Box::new(table.clone())), 0)?;
        while snapshots.taken().is_empty() {}
        let change = Some(LogChange::Restart { floor: (0, 0) });
        log.write(vec![LogWrite { group, hard, entries: Vec::new(), change }])
    }

    /// Saves the current contents of the state store, which a later crash may revert to.
    pub fn remember_state(&mut self) {
        if let Some(replicas) = &mut self.replicas {
            self.earlier = Some(replicas.state_mut().clone());
        }
    }

    /// Picks a random condition for the state store after a crash.
    pub fn random_state_after(&self, kernel: &mut Kernel) -> StateAfter {
        let groups = self.groups();
        match kernel.rng.random_range(0..8) {
            0 => StateAfter::Lost,
            1 if !groups.is_empty() => StateAfter::Damaged(groups[kernel.rng.random_range(0..groups.len())]),
            2 => StateAfter::Earlier,
            3 => StateAfter::Closed,
            4 | 5 => StateAfter::Killed { earlier: kernel.chance(500) },
            _ => StateAfter::Kept,
        }
    }
}

pub(super) fn new_stores(bug: Option<Bug>) -> (MemoryLog, MemoryState, MemorySnapshots) {
    let log = MemoryLog::default();
    let mut snapshots = MemorySnapshots::default();
    match bug {
        Some(Bug::SkipFsync) => log.skip_sync(),
        Some(Bug::ForgetVote) => log.forget_votes(),
        // The key prefix of sessions (see `eggs_machine::group`).
        Some(Bug::SnapshotWithoutSessions) => snapshots.leave_out(&[0, b'C']),
        _ => {}
    }
    (log, MemoryState::default(), snapshots)
}
