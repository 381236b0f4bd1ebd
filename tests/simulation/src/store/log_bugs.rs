//! Planted bugs that make stores return wrong log data to backups.

use bytes::Bytes;
use eggs_consensus_core::eraftpb::{Entry, EntryType};
use eggs_consensus_core::{GroupId, LogStore};
use eggs_machine::{Machine, Tx, group};
use eggs_proto::pb;

use super::Store;

impl<M: Machine + Clone + 'static> Store<M> {
    /// Replies without confirming leadership, for [`crate::Bug::StaleLog`]. Returns `None` if log entries
    /// alone are not enough for the first group.
    pub fn read_log_unconfirmed(&self, op: &pb::ReadLog) -> Option<pb::ReadLogReply> {
        let part = |cursor: &pb::LogCursor| {
            let id = GroupId(cursor.group as u16);
            let view = self.view(id)?;
            let status = self.replicas()?.status(id)?;
            let entries = self.entries(id, cursor.index, status.applied_index)?;
            let hash = Bytes::copy_from_slice(&status.state_hash.to_bytes());
            let end = Some(pb::LogEnd { hash, clock: group::clock(view).ok()?.0, has_pending: false });
            let mut part = pb::LogPart { group: cursor.group, term: cursor.term, end, ..Default::default() };
            append(&mut part, entries);
            Some(part)
        };
        part(op.groups.first()?)?;
        Some(pb::ReadLogReply { parts: op.groups.iter().filter_map(part).collect(), snapshot: None })
    }

    /// Extends a part up to the leader's last entry, and ends it with the state that those entries would
    /// produce, for [`crate::Bug::UncommittedEntries`].
    pub(super) fn add_uncommitted(&self, part: &mut pb::LogPart) -> Option<()> {
        let id = GroupId(part.group as u16);
        let replicas = self.replicas()?;
        let (status, (_, last, _)) = (replicas.status(id)?, replicas.log().ends(id)?);
        let machine = (self.machine_of)(id)?;
        let known = part.entries.len();
        part.end.as_ref()?;
        append(part, self.entries(id, status.applied_index, last)?);
        let mut tx = Tx::new(self.view(id)?, status.state_hash);
        for entry in part.entries[known..].iter().filter(|entry| !entry.is_empty()) {
            group::apply(&machine, &mut tx, entry).ok()?;
        }
        let clock = group::clock(&tx).ok()?.0;
        let hash = Bytes::copy_from_slice(&tx.finish().1.to_bytes());
        part.end = Some(pb::LogEnd { hash, clock, has_pending: false });
        Some(())
    }

    /// Returns the entries after `index` up to `last`, or `None` if the log does not have all of them.
    fn entries(&self, id: GroupId, index: u64, last: u64) -> Option<Vec<Entry>> {
        let count = last.checked_sub(index)?;
        if count == 0 {
            return Some(Vec::new());
        }
        let entries = self.replicas()?.log().entries(id, index + 1, last + 1, u64::MAX).ok()?;
        (entries.len() as u64 == count).then_some(entries)
    }
}

fn append(part: &mut pb::LogPart, entries: Vec<Entry>) {
    for entry in entries {
        part.term = entry.term;
        let is_command = entry.get_entry_type() == EntryType::EntryNormal;
        part.entries.push(if is_command { entry.data } else { Bytes::new() });
    }
}
