//! The traits for what a host stores: log, state and snapshots. Its shell implements them.

use bytes::Bytes;
use eggs_machine::hash::StateHash;
use eggs_machine::{Batch, Row, Table, TableError};
use eggs_proto::{Message, StoreId, pb};
use raft::eraftpb::{Entry, HardState};

use crate::applying::ROWS_PER_CHANGE;
use crate::membership::Membership;
use crate::replicas::GroupError;
use crate::taking::Taking;

pub use eggs_proto::GroupId;

/// Storage failed or holds something impossible. The host stops and answers nothing, unless only a snapshot
/// could not be written.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{what}")]
pub struct StorageError {
    what: String,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Truth,
    Lost,
    State,
}

impl StorageError {
    /// An error of the log or the snapshots, which are the truth.
    pub fn new(what: impl Into<String>) -> Self {
        StorageError { what: what.into(), kind: Kind::Truth }
    }

    /// The log or the snapshots have lost something that was promised to others: the store must not take part
    /// any more (CO-8).
    pub fn damaged(what: impl Into<String>) -> Self {
        StorageError { what: what.into(), kind: Kind::Lost }
    }

    /// An error of the state, which can be rebuilt from log and snapshots.
    pub fn of_state(what: impl Into<String>) -> Self {
        StorageError { what: what.into(), kind: Kind::State }
    }

    /// Whether only the state is affected.
    pub fn is_of_state(&self) -> bool {
        self.kind == Kind::State
    }

    pub fn is_damage(&self) -> bool {
        self.kind == Kind::Lost
    }
}

impl From<GroupError> for StorageError {
    /// Keeps the kind and names the group.
    fn from(error: GroupError) -> Self {
        StorageError { what: error.to_string(), kind: error.error.kind }
    }
}

impl From<TableError> for StorageError {
    fn from(error: TableError) -> Self {
        StorageError::of_state(error.to_string())
    }
}

/// What is durable of a group's log: entries `first..=last` (none when `last < first`).
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogState {
    pub hard: HardState,
    pub first: u64,
    pub last: u64,
    /// The voters that the group was founded with here; empty if it came here as a snapshot.
    pub founding: Vec<StoreId>,
    /// The replica was removed. What it promised in elections still holds.
    pub removed: bool,
    /// Term and index up to which an earlier log of this replica may have acknowledged entries. Until this
    /// log is as far, the replica has no say in elections (CO-8).
    pub floor: (u64, u64),
}

/// What one turn writes to a group's log. The entries replace all those from their first index on.
#[derive(Debug, Clone)]
pub struct LogWrite {
    pub group: GroupId,
    pub hard: Option<HardState>,
    pub entries: Vec<Entry>,
    pub change: Option<LogChange>,
}

impl LogWrite {
    /// Whether the entries only extend a log that ends at index `last` and has a hard state of `term`. That
    /// log is valid with them, also without the rest of the write.
    pub fn only_appends(&self, last: u64, term: u64) -> bool {
        self.change.is_none() && self.entries.iter().all(|entry| entry.index > last && entry.term <= term)
    }
}

/// A change of the log as a whole, made before the hard state and entries of the same write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogChange {
    /// The log begins, with these voters. Before, the group had no log, or that of a removed replica.
    Found(Vec<StoreId>),
    /// Removes all entries and the founding voters: the log continues after a snapshot, or its replica waits
    /// for one. The replica no longer counts as removed.
    Restart { floor: (u64, u64) },
    /// Removes everything but the hard state, and sets [`LogState::removed`].
    Remove { floor: (u64, u64) },
}

/// The durable raft logs of all groups of a store.
pub trait LogStore: Send + Sync + 'static {
    /// All groups that anything was ever written for, also removed ones, in order.
    fn groups(&self) -> Result<Vec<GroupId>, StorageError>;

    /// `None` if nothing was ever written for this group.
    fn load(&self, group: GroupId) -> Result<Option<LogState>, StorageError>;

    /// Entries `low..high`, but no more than fit into `max_bytes`, and at least one.
    fn entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError>;

    /// As [`LogStore::entries`], for a range that is worth several threads.
    fn many_entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.entries(group, low, high, max_bytes)
    }

    /// Writes everything with one fsync. It is durable when this returns. A crash or a failure leaves all of
    /// it, or nothing but the entries of some writes that [only append](LogWrite::only_appends).
    fn write(&self, writes: Vec<LogWrite>) -> Result<(), StorageError>;

    /// Entries below `first` are no longer needed. Their removal need not be durable.
    fn truncate(&self, group: GroupId, first: u64) -> Result<(), StorageError>;
}

/// How far the state of a group is. It changes together with the rows (CO-2).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedRow {
    pub index: u64,
    pub term: u64,
    pub hash: StateHash,
    pub membership: Membership,
}

impl AppliedRow {
    /// An encoded [`pb::AppliedRow`].
    pub fn to_bytes(&self) -> Vec<u8> {
        let row = pb::AppliedRow {
            index: self.index,
            term: self.term,
            hash: Bytes::copy_from_slice(&self.hash.to_bytes()),
            membership: Some((&self.membership).into()),
        };
        row.encode_to_vec()
    }

    /// `None` if the bytes are not such a row.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let row = pb::AppliedRow::decode_slice(bytes).ok()?;
        let hash = <[u8; 16]>::try_from(&row.hash[..]).ok()?;
        let membership = (&row.membership?).into();
        Some(AppliedRow { index: row.index, term: row.term, hash: StateHash::from_bytes(hash), membership })
    }
}

/// The changes that a run of entries makes to a group's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupCommit {
    pub group: GroupId,
    pub batch: Batch,
    pub applied: AppliedRow,
}

/// The state of all groups. It can be rebuilt, so it need not be durable. But what the store holds of a group
/// must be some earlier state of it, together with the applied row of that state.
pub trait StateStore {
    /// A clone keeps the rows that the table has now.
    type Table: Table + Clone + Send + 'static;

    /// Begins to check the rows of a group. Calling it again does no harm.
    fn check(&mut self, group: GroupId) -> Result<(), StorageError>;

    /// Whether the check of a group has ended. Nothing else may be asked of a group before.
    fn is_checked(&self, group: GroupId) -> bool;

    /// Whether so many changes of a group wait to be stored that further ones should wait, too.
    fn is_congested(&self, _group: GroupId) -> bool {
        false
    }

    fn table(&self, group: GroupId) -> &Self::Table;

    /// `None` if there is no state of this group.
    fn applied(&self, group: GroupId) -> Result<Option<AppliedRow>, StorageError>;

    /// Whether the check has compared the rows of a group with its applied row. If not, the host does.
    fn is_verified(&self, group: GroupId) -> bool;

    /// Makes all changes. After a crash, either all changes of a group are there or none (CO-2).
    fn commit(&mut self, commits: Vec<GroupCommit>) -> Result<(), StorageError>;

    /// How many rows one commit should delete when all rows of a group go (CO-14).
    fn deletions_per_step(&self) -> usize {
        ROWS_PER_CHANGE
    }
}

/// Describes a snapshot, and its place in the group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMeta {
    pub index: u64,
    pub term: u64,
    pub hash: StateHash,
    /// Bytes of all keys and values.
    pub bytes: u64,
    pub membership: Membership,
}

/// A piece of a snapshot as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    pub bytes: Bytes,
    /// Bytes of the whole snapshot.
    pub total: u64,
}

/// Durable, checksummed snapshots: the newest one of each group.
pub trait SnapshotStore {
    fn latest(&self, group: GroupId) -> Result<Option<SnapshotMeta>, StorageError>;

    /// A page of rows of the newest snapshot, in order, and where the next page begins (`None` after the
    /// last); the first is at 0. Fails if any byte of the page is wrong.
    fn page(&self, group: GroupId, at: u64) -> Result<(Vec<Row>, Option<u64>), StorageError>;

    /// Whether another snapshot can be begun while others are being taken.
    fn takes_more(&self) -> bool;

    /// Begins to store a snapshot, in place of an unfinished one of its group. Once it is durable, it
    /// replaces the one before. With up to `freeing_bytes` of keys and values it frees space, so it is worth
    /// taking even on a full disk.
    fn take(&mut self, taking: Taking, freeing_bytes: u64) -> Result<(), StorageError>;

    /// Makes the snapshot of a group fail, unless it is in place already.
    fn give_up(&mut self, group: GroupId);

    /// The snapshots that have ended since the last call: durable and in place, or failed.
    fn taken(&mut self) -> Vec<(GroupId, Result<SnapshotMeta, StorageError>)>;

    /// At most `max` stored bytes of the newest snapshot, from `offset` on; `None` if the newest is not that
    /// of (index, term).
    fn piece(
        &self,
        group: GroupId,
        at: (u64, u64),
        offset: u64,
        max: usize,
    ) -> Result<Option<Piece>, StorageError>;

    /// How many bytes of another store's snapshot of (index, term) were received already, so that the
    /// transfer can continue.
    fn received(&self, group: GroupId, at: (u64, u64)) -> Result<u64, StorageError>;

    /// Stores a piece of another store's snapshot of (index, term); offset 0 begins again. It need not be
    /// durable.
    fn receive(
        &mut self,
        group: GroupId,
        at: (u64, u64),
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError>;

    /// Verifies every byte that was received of (index, term), makes it durable as the group's newest
    /// snapshot, and returns what it is. `None`: the work continues elsewhere, call again; only one can be
    /// installed at a time. An error of the state: the bytes are not such a snapshot; they were deleted and
    /// can be fetched again.
    fn install(&mut self, group: GroupId, at: (u64, u64)) -> Result<Option<SnapshotMeta>, StorageError>;

    /// Removes everything of a group.
    fn remove(&mut self, group: GroupId) -> Result<(), StorageError>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_applied_row() {
        let mut hash = StateHash::default();
        hash.insert(b"key", b"value");
        let membership = Membership { voters: vec![StoreId(1)], learners: vec![], index: 4 };
        let row = AppliedRow { index: 0x0102, term: 3, hash, membership };
        let bytes = row.to_bytes();
        assert_eq!(bytes[..7], [8, 0x82, 2, 16, 3, 0x1a, 16]);
        assert_eq!(bytes[7..23], hash.to_bytes());
        assert_eq!(bytes[23..], [0x22, 12, 10, 8, 1, 0, 0, 0, 0, 0, 0, 0, 0x18, 4]);
        assert_eq!(AppliedRow::from_bytes(&bytes), Some(row));
        assert_eq!(AppliedRow::from_bytes(&bytes[1..]), None);
    }
}
