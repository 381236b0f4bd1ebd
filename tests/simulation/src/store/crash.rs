//! What a crash leaves of a store, and how the store opens again.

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
use rand::{Rng, RngCore};

use super::Store;
use super::jobs::SHORT_RUN_BYTES;
use crate::bug::Bug;
use crate::kernel::Kernel;
use crate::log_files;
use crate::nodes::Me;

/// Bytes per second of snapshots: the pieces of a run's small snapshots still come one by one.
const SNAPSHOT_RATE: u64 = 8 << 20;

/// What is found of the state store after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateAfter {
    Kept,
    Lost,
    Damaged(GroupId),
    /// As it was some time ago.
    Earlier,
    /// The process was killed and the machine went on: what the state store was last told is there, now or
    /// some time ago, and is believed.
    Killed {
        earlier: bool,
    },
    /// The host was stopped in order: nothing is lost.
    Closed,
}

impl<M: Machine + Clone + 'static> Store<M> {
    /// Opens what the log holds. A log that is damaged is put aside: the store comes back empty, as another.
    pub fn open(&mut self, kernel: &mut Kernel, me: &Me) -> Result<(), String> {
        // The recorded seeds of planted bugs are of runs without workers.
        self.has_workers = self.bug.is_none() && kernel.chance(500);
        self.open_stores(kernel, me, self.is_of_shards())
    }

    /// As [`Store::open`], and with all groups at once.
    pub(super) fn open_without_workers(&mut self, kernel: &mut Kernel, me: &Me) -> Result<(), String> {
        self.has_workers = false;
        self.open_stores(kernel, me, false)
    }

    fn open_stores(&mut self, kernel: &mut Kernel, me: &Me, may_be_large: bool) -> Result<(), String> {
        let Some((log, mut state, snapshots)) = self.stores.take() else { return Err("is open".to_owned()) };
        // Damage that a late check finds ends the process, and the next start checks all groups first.
        state.reset_checks(self.has_workers && may_be_large && !self.spoiled);
        let machine_of = Arc::clone(&self.machine_of);
        let options = ReplicasOptions {
            store: self.id,
            seed: kernel.rng.next_u64(),
            lease: self.lease,
            snapshot_bytes_per_second: SNAPSHOT_RATE,
        };
        (self.turn_due, self.timer_at) = (false, None);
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
                // A start may take as long as it needs.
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

    /// A store of one group is opened before it serves.
    fn is_of_shards(&self) -> bool {
        (self.machine_of)(GroupId(0)).is_some()
    }

    /// Leaves only what is durable, and of the state store what chance leaves.
    pub fn crash(&mut self, kernel: &mut Kernel, me: &Me, state_after: StateAfter) {
        self.waiting.clear();
        self.log_readers.clear();
        kernel.oracle.forget(self.id);
        let mut jobs = std::mem::take(&mut self.jobs);
        let Some(mut replicas) = self.replicas.take() else { return };
        let mut state_after = state_after;
        if self.bug == Some(Bug::SkipFsync) {
            // The state would give it away at once: it is as little durable as the log.
            state_after = StateAfter::Lost;
        }
        if self.spoiled && state_after == StateAfter::Closed {
            state_after = StateAfter::Kept;
        }
        while state_after == StateAfter::Closed && replicas.has_entries() {
            jobs.extend(replicas.take_jobs());
            jobs.drain(..).for_each(|job| replicas.finish_job(job.run()));
            // A host whose log fails while it stops has not stopped in order.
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

    /// The real state store compares each group with its hash at every start. So it finds damage that the
    /// last run ended too early to see.
    fn checked(&self, state: MemoryState) -> MemoryState {
        let has_damage = |group| state.table(GroupId(group)).iter().any(|(_, value)| value[..] == *b"damage");
        // Planted bugs keep the runs of their recorded seeds.
        let is_damaged = self.bug.is_none() && (0..=GroupId::SHUCKLE.0).any(has_damage);
        if is_damaged { state.crashed() } else { state.closed() }
    }

    /// The whole disk is gone: the host comes back with an empty one, which is another store.
    pub fn replace_disk(&mut self, kernel: &mut Kernel) {
        kernel.oracle.forget(self.id);
        self.put_aside += 1;
        self.id = StoreId(kernel.rng.next_u64() | 1);
        (self.spoiled, self.earlier, self.replicas) = (false, None, None);
        self.jobs.clear();
        self.stores = Some(new_stores(self.bug));
    }

    /// Gives a store that has never run a group, as `eggs_consensus::NewStore` does: one snapshot, in which
    /// it is the only voter.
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

    /// The state store as it is now may be what a later crash leaves.
    pub fn remember_state(&mut self) {
        if let Some(replicas) = &mut self.replicas {
            self.earlier = Some(replicas.state_mut().clone());
        }
    }

    /// What chance leaves of the state store.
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
        // The tag of sessions (eggs_machine::group).
        Some(Bug::SnapshotWithoutSessions) => snapshots.leave_out(&[0, b'C']),
        _ => {}
    }
    (log, MemoryState::default(), snapshots)
}
