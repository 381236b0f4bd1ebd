//! Recovery of a group that has permanently lost its majority, from the copy on a single surviving store.
//!
//! The group cannot make this decision itself, because the other members might only be unreachable. An
//! operator makes it while the store is stopped. Entries that remove the lost members are appended to the
//! store's log, and the whole log is treated as committed. Entries that only the lost members had are lost.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_proto::{Message as _, StoreId, pb};
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, HardState};

use crate::membership::Membership;
use crate::open::{FOUNDED, is_diverged};
use crate::storage::{GroupId, LogChange, LogState, LogStore, LogWrite, SnapshotStore, StorageError};
use crate::wanted::MembershipChange;

/// Bytes of entries read in one batch.
const READ_BYTES: u64 = 4 << 20;

/// A surviving replica, as recorded in its log.
#[derive(Debug, Clone, PartialEq)]
pub struct Survivor {
    pub group: GroupId,
    /// The membership after the last entry. If it has no voters, the replica is waiting for its first
    /// snapshot.
    pub membership: Membership,
    /// Term and index of the last entry.
    pub term: u64,
    pub index: u64,
    hard: HardState,
    floor: (u64, u64),
    /// Whether the log must be emptied and continue from the snapshot, because its entries diverge from the
    /// snapshot's history.
    restarts: bool,
}

/// The situation of a group after some of its members are permanently lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// Enough voters are left, so the group needs no recovery.
    Lives,
    /// This store has the only copy that is left.
    Alone,
    /// Too few voters are left, but these other stores are among them. One of them may have a longer log than
    /// this store.
    Others(Vec<StoreId>),
    /// This store is not a voter of the group, or has not caught up since it was added.
    NoVote,
}

impl Survivor {
    /// Reads a replica from its log. Returns `None` if the log has no such group, or if the replica was
    /// removed.
    ///
    /// # Errors
    /// Fails if the log or the snapshot cannot be read.
    pub fn read(
        log: &impl LogStore,
        snapshots: &impl SnapshotStore,
        group: GroupId,
    ) -> Result<Option<Survivor>, StorageError> {
        let Some(state) = log.load(group)?.filter(|state| !state.removed) else { return Ok(None) };
        let (before, mut membership) = match snapshots.latest(group)? {
            Some(meta) => ((meta.index, meta.term), meta.membership),
            None => (FOUNDED, Membership::founding(&state.founding)),
        };
        let restarts = is_diverged(log, group, &state, before)?;
        let LogState { hard, last, floor, .. } = state;
        let last = if restarts { before.0 } else { last };
        let (mut index, mut term) = before;
        while index < last {
            let entries = log.entries(group, index + 1, last + 1, READ_BYTES)?;
            if entries.first().is_none_or(|entry| entry.index != index + 1) {
                let what = format!("{group}: entry {} is missing in the log", index + 1);
                return Err(StorageError::damaged(what));
            }
            for entry in &entries {
                (index, term) = (entry.index, entry.term);
                membership.change(entry)?;
            }
        }
        Ok(Some(Survivor { group, membership, term, index, hard, floor, restarts }))
    }

    /// Determines the group's situation if the stores in `lost` are gone. `me` is the store that this log
    /// belongs to.
    pub fn fate(&self, me: StoreId, lost: &BTreeSet<StoreId>) -> Fate {
        let voters = &self.membership.voters;
        let left: Vec<StoreId> = voters.iter().copied().filter(|voter| !lost.contains(voter)).collect();
        // CO-8: until a replica's log has caught up with the log that it had earlier (its floor), the replica
        // may have promised or acknowledged entries that it no longer has.
        let may_vote = (self.term, self.index) >= self.floor;
        if left.len() >= self.membership.quorum() {
            Fate::Lives
        } else if !left.contains(&me) || !may_vote {
            Fate::NoVote
        } else if left == [me] {
            Fate::Alone
        } else {
            Fate::Others(left.into_iter().filter(|&voter| voter != me).collect())
        }
    }

    /// Builds the log write that removes the lost members. `command` becomes the group's first command after
    /// that.
    fn without(
        &self,
        me: StoreId,
        lost: &BTreeSet<StoreId>,
        command: Option<Bytes>,
    ) -> Result<LogWrite, StorageError> {
        let term = self.hard.term.max(self.term) + 1;
        let mut entries = Vec::new();
        for member in self.membership.members().filter(|member| lost.contains(member)) {
            let change = MembershipChange::Remove(member).to_conf().write_to_bytes();
            let data = change.map_err(|error| StorageError::new(error.to_string()))?.into();
            let mut entry = Entry { data, ..Entry::default() };
            entry.set_entry_type(EntryType::EntryConfChangeV2);
            entries.push(entry);
        }
        if let Some(command) = command {
            let data = pb::LogEntry { command, ..pb::LogEntry::default() }.encode_to_vec().into();
            entries.push(Entry { data, ..Entry::default() });
        }
        let mut commit = self.index;
        for entry in &mut entries {
            commit += 1;
            (entry.index, entry.term) = (commit, term);
        }
        let hard = HardState { term, vote: me.0, commit, ..HardState::default() };
        let change = self.restarts.then_some(LogChange::Restart { floor: self.floor });
        Ok(LogWrite { group: self.group, hard: Some(hard), entries, change })
    }
}

/// Removes the lost members from each of these groups for which `me` has the only remaining copy
/// ([`Fate::Alone`]). The change is durable and atomic across all groups. `command` returns the first command
/// for each group.
///
/// The lost stores must never be started again with their old data, because they would continue as the old
/// group.
///
/// # Errors
/// Fails if the log cannot be written.
pub fn go_on_alone(
    log: &impl LogStore,
    me: StoreId,
    survivors: &[Survivor],
    lost: &BTreeSet<StoreId>,
    command: impl Fn(GroupId) -> Option<Bytes>,
) -> Result<(), StorageError> {
    let alone = survivors.iter().filter(|survivor| survivor.fate(me, lost) == Fate::Alone);
    let writes = alone.map(|survivor| survivor.without(me, lost, command(survivor.group)));
    let writes = writes.collect::<Result<Vec<_>, _>>()?;
    if writes.is_empty() { Ok(()) } else { log.write(writes) }
}
