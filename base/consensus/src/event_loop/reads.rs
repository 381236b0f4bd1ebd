//! Confirms leadership for the reads of one event loop iteration, and runs them: on the consensus thread if
//! there are few, and on all cores if there are many.

use std::collections::{BTreeMap, BTreeSet};

use eggs_consensus_core::reads::{Ended, Readable, Unconfirmed, Waiting};
use eggs_consensus_core::{Grant, GroupId, Now, ProposeError};
use eggs_machine::Table;

use super::EventLoop;
use crate::clock::Uptime;
use crate::error::ConsensusError;
use crate::open::FileReplicas;
use crate::reads::ReplicaRead;
use crate::shared::SharedStoreState;
use crate::sled_state::GroupView;
use crate::thread_pool::{self, PARALLEL_OPS_MIN};
use crate::views::{GroupTables, KeptView, Views};

/// A read, and the groups whose leadership must be confirmed before it runs.
pub(super) type NewRead = (Waiting<Box<dyn ReplicaRead>>, Vec<GroupId>);

/// The groups of this store, as reads see them.
struct ReadableGroups<'a> {
    replicas: &'a mut FileReplicas,
    shared: &'a SharedStoreState,
    uptime: Uptime,
}

impl Readable<Box<dyn ReplicaRead>> for ReadableGroups<'_> {
    fn confirm(&mut self, group: GroupId) -> Result<Grant, ProposeError> {
        self.replicas
            .read(group, Now { monotonic: self.uptime.elapsed(), wall: self.shared.clock.date().as_time() })
    }

    fn run(&mut self, reading: &mut Box<dyn ReplicaRead>) -> BTreeSet<GroupId> {
        run(reading, &*self.replicas, self.shared)
    }

    fn run_all(&mut self, readings: Vec<&mut Box<dyn ReplicaRead>>) -> Vec<BTreeSet<GroupId>> {
        // In a store with only one group, parallel reads would just contend for that group's locks.
        if readings.len() < PARALLEL_OPS_MIN || self.replicas.groups().nth(1).is_none() {
            return readings.into_iter().map(|reading| self.run(reading)).collect();
        }
        let tables = Tables::of(self.replicas);
        let shared = self.shared;
        thread_pool::map_parallel(readings, |reading| run(reading, &tables, shared))
    }
}

fn run(
    reading: &mut Box<dyn ReplicaRead>,
    look: &dyn GroupTables,
    shared: &SharedStoreState,
) -> BTreeSet<GroupId> {
    let views = Views::new(look);
    reading.run(&views, shared.clock.now());
    views.accessed.into_inner()
}

/// The parts of the replicas that reads need. Unlike the replicas themselves, these can be shared between
/// threads.
struct Tables<'a>(BTreeMap<GroupId, GroupTable<'a>>);

struct GroupTable<'a> {
    view: Option<&'a GroupView>,
    is_led: bool,
    is_idle: bool,
}

impl<'a> Tables<'a> {
    fn of(replicas: &'a FileReplicas) -> Tables<'a> {
        let table = |id| GroupTable {
            view: replicas.local_view(id),
            is_led: replicas.view(id).is_some(),
            is_idle: replicas.has_applied_all(id),
        };
        Tables(replicas.groups().map(|id| (id, table(id))).collect())
    }
}

impl GroupTables for Tables<'_> {
    fn led(&self, group: GroupId) -> Option<&dyn Table> {
        Some(self.0.get(&group).filter(|table| table.is_led)?.view?)
    }

    fn local(&self, group: GroupId) -> Option<&dyn Table> {
        Some(self.0.get(&group)?.view?)
    }

    fn is_idle(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|table| table.is_idle)
    }

    fn keep(&self, group: GroupId) -> Option<KeptView> {
        let table = self.0.get(&group)?;
        Some(KeptView::new(group, table.view?.clone(), table.is_led))
    }
}

impl EventLoop {
    /// Runs and answers the reads that do not have to wait for a leadership confirmation.
    pub(super) fn run_reads(&mut self, reads: Vec<NewRead>) {
        let mut here =
            ReadableGroups { replicas: &mut self.replicas, shared: &self.shared, uptime: self.uptime };
        for ended in self.reads.go_on_together(reads, &mut here) {
            self.finish(ended);
        }
    }

    pub(super) fn finish(&self, ended: Ended<Box<dyn ReplicaRead>>) {
        ended.read.finish(ended.result.map_err(|why| match why {
            Unconfirmed::Busy => ConsensusError::Busy,
            Unconfirmed::NotLeader(group) => self.not_leader(group),
        }));
    }
}
