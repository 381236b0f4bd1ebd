//! Exposes a store to the checkers, and verifies that its state can be rebuilt from snapshots and logs.

use std::collections::BTreeMap;

use eggs_consensus_core::{GroupId, LogStore};
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, Table};

use super::{StateAfter, Store};
use crate::kernel::Kernel;
use crate::nodes::NodeContext;
use crate::oracle::LogEnds;

/// Maximum size of the entries read in one inspection of a log.
const LOOK_BYTES_MAX: u64 = u64::MAX;

impl<M: Machine + Clone + 'static> Store<M> {
    /// Passes new log entries and the memberships to the oracle.
    pub(super) fn observe_logs(&self, kernel: &mut Kernel) {
        let Some(replicas) = &self.replicas else { return };
        for group in replicas.groups() {
            let Some(status) = replicas.status(group) else { continue };
            if status.applied_index > 0 {
                let members = &status.membership;
                if kernel.oracle.member(group, self.id, members) {
                    kernel.note(format_args!(
                        "{group} has {:?} and {:?} since {}",
                        members.voters, members.learners, members.index
                    ));
                }
            }
            let Some((first, last, last_term)) = replicas.log().ends(group) else { continue };
            // Use the applied index: an entry that is committed in memory may not be in the log yet, but an
            // applied one is.
            let ends = LogEnds { first, last, committed: status.applied_index };
            let Some(from) = kernel.oracle.look_from(self.id, group, ends, last_term) else { continue };
            // Skip a damaged log. Detecting the damage is the replica's job.
            let Ok(entries) = replicas.log().entries(group, from, last + 1, LOOK_BYTES_MAX) else { continue };
            kernel.oracle.log(self.id, group, &entries, ends);
        }
    }

    /// Checks that the state rebuilt from only the snapshot and log has the same hash as the state being
    /// served.
    pub fn rebuild_equals(&mut self, kernel: &mut Kernel, me: &NodeContext) -> Result<(), String> {
        let before = self.hashes();
        self.crash(kernel, me, StateAfter::Lost);
        self.open_without_workers(kernel, me)?;
        // The store commits nothing new on its own. It replays the entries that it knows to be committed.
        for _ in 0..before.len() * 4 + 8 {
            let Some(replicas) = &mut self.replicas else { break };
            if !replicas.has_entries() {
                break;
            }
            replicas.turn(me.now(kernel), &mut |_, _| {}).map_err(|error| error.to_string())?;
        }
        let after = self.hashes();
        for (group, (at, said, rows)) in before {
            match after.get(&group) {
                Some(&(now, said_after, rows_after)) if now == at => {
                    if (said, rows) != (said_after, rows_after) || said != rows {
                        return Err(format!(
                            "{group}: state {said} of {rows}, rebuilt {said_after} of {rows_after}"
                        ));
                    }
                }
                // The store may be behind, because it does not know about every commit until the other
                // replicas contact it.
                Some(&(now, said, rows)) if now < at && said == rows => {}
                Some(&(now, ..)) if now > at => {}
                other => return Err(format!("{group}: rebuilt as {other:?} of {at}")),
            }
        }
        Ok(())
    }

    /// Returns each group's applied index, its reported state hash, and the hash computed from its rows.
    fn hashes(&self) -> BTreeMap<GroupId, (u64, StateHash, StateHash)> {
        let of_group = |id| {
            let status = self.replicas()?.status(id)?;
            let mut rows = StateHash::default();
            self.local_view(id)?.iter().for_each(|(key, value)| rows.insert(key, value));
            Some((id, (status.applied_index, status.state_hash, rows)))
        };
        self.groups().into_iter().filter_map(of_group).collect()
    }

    /// Returns this store's rows of a group, for the checkers.
    pub fn rows(&self, group: GroupId) -> Vec<eggs_machine::Row> {
        self.local_view(group).and_then(|view| view.page(&[], &[], usize::MAX).ok()).unwrap_or_default()
    }
}
