//! The traits for what a host stores: log, state and snapshots. The I/O layer implements them.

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

/// A storage failure, or invalid stored data. The host stops and serves no more requests, unless the error is
/// only a failure to write a snapshot.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{what}")]
pub struct StorageError {
    what: String,
    kind: StorageErrorKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StorageErrorKind {
    Authoritative,
    Lost,
    State,
}

impl StorageError {
    /// Creates an error in the log or the snapshots, which are the source of truth.
    pub fn new(what: impl Into<String>) -> Self {
        StorageError { what: what.into(), kind: StorageErrorKind::Authoritative }
    }

    /// Creates an error for a log or snapshot that has lost data acknowledged to other stores. The store must
    /// no longer take part in its groups (CO-8).
    pub fn damaged(what: impl Into<String>) -> Self {
        StorageError { what: what.into(), kind: StorageErrorKind::Lost }
    }

    /// Creates an error in the state, which can be rebuilt from the log and snapshots.
    pub fn of_state(what: impl Into<String>) -> Self {
        StorageError { what: what.into(), kind: StorageErrorKind::State }
    }

    /// Whether only the state is affected.
    pub fn is_of_state(&self) -> bool {
        self.kind == StorageErrorKind::State
    }

    pub fn is_damage(&self) -> bool {
        self.kind == StorageErrorKind::Lost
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

/// The durable state of a group's log, which holds entries `first..=last` (no entries if `last < first`).
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogState {
    pub hard: HardState,
    pub first: u64,
    pub last: u64,
    /// The initial voters if the group was bootstrapped on this store. Empty if the group arrived as a
    /// snapshot.
    pub founding: Vec<StoreId>,
    /// Whether the replica was removed. Its votes in past elections remain binding.
    pub removed: bool,
    /// Term and index up to which an earlier log of this replica may have acknowledged entries. The replica
    /// takes no part in elections until this log has reached that point (CO-8).
    pub floor: (u64, u64),
}

/// The write to a group's log in one event loop iteration. The entries replace all existing entries from
/// their first index on.
#[derive(Debug, Clone)]
pub struct LogWrite {
    pub group: GroupId,
    pub hard: Option<HardState>,
    pub entries: Vec<Entry>,
    pub change: Option<LogChange>,
}

impl LogWrite {
    /// Returns whether the entries only extend a log that ends at index `last` and whose hard state has term
    /// `term`. Such a log stays valid if only the entries of the write are persisted.
    pub fn only_appends(&self, last: u64, term: u64) -> bool {
        self.change.is_none() && self.entries.iter().all(|entry| entry.index > last && entry.term <= term)
    }
}

/// A change of the log as a whole, made before the hard state and entries of the same write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogChange {
    /// Creates the log with these voters. Previously the group had either no log or the log of a removed
    /// replica.
    Found(Vec<StoreId>),
    /// Removes all entries and the record of the initial voters, because the log continues after a snapshot
    /// or its replica waits for one. The replica no longer counts as removed.
    Restart { floor: (u64, u64) },
    /// Removes everything but the hard state, and sets [`LogState::removed`].
    Remove { floor: (u64, u64) },
}

/// The durable raft logs of all groups of a store.
pub trait LogStore: Send + Sync + 'static {
    /// Returns, in order, all groups for which anything was ever written, including removed groups.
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

    /// Like [`LogStore::entries`], for a range that is large enough to read with several threads.
    fn many_entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.entries(group, low, high, max_bytes)
    }

    /// Writes everything with one fsync, and returns once it is durable. After a crash or failure, either
    /// everything is persisted, or only the entries of some writes that
    /// [only append](LogWrite::only_appends).
    fn write(&self, writes: Vec<LogWrite>) -> Result<(), StorageError>;

    /// Entries below `first` are no longer needed. Their removal need not be durable.
    fn truncate(&self, group: GroupId, first: u64) -> Result<(), StorageError>;
}

/// The log position up to which a group's state is applied. Updated atomically with the rows (CO-2).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedRow {
    pub index: u64,
    pub term: u64,
    pub hash: StateHash,
    pub membership: Membership,
}

impl AppliedRow {
    /// Encodes the row as a [`pb::AppliedRow`].
    pub fn to_bytes(&self) -> Vec<u8> {
        let row = pb::AppliedRow {
            index: self.index,
            term: self.term,
            hash: Bytes::copy_from_slice(&self.hash.to_bytes()),
            membership: Some((&self.membership).into()),
        };
        row.encode_to_vec()
    }

    /// Decodes a row. Returns `None` if the bytes are invalid.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let row = pb::AppliedRow::decode_slice(bytes).ok()?;
        let hash = <[u8; 16]>::try_from(&row.hash[..]).ok()?;
        let membership = (&row.membership?).into();
        Some(AppliedRow { index: row.index, term: row.term, hash: StateHash::from_bytes(hash), membership })
    }
}

/// The changes that a sequence of log entries makes to a group's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupCommit {
    pub group: GroupId,
    pub batch: Batch,
    pub applied: AppliedRow,
}

/// The state of all groups. The state can be rebuilt, so it need not be durable. However, whatever survives a
/// crash for a group must be a consistent earlier state, together with the log position (applied row) of that
/// state.
pub trait StateStore {
    /// The rows of one group. A clone is a snapshot of the table's current rows.
    type Table: Table + Clone + Send + 'static;

    /// Begins an integrity check of a group's stored rows. This call is idempotent.
    fn check(&mut self, group: GroupId) -> Result<(), StorageError>;

    /// Returns whether the integrity check of a group's rows has finished. No other method may be called for
    /// the group before then.
    fn is_checked(&self, group: GroupId) -> bool;

    /// Returns whether a group has so many unwritten changes that further changes should be held back.
    fn is_congested(&self, _group: GroupId) -> bool {
        false
    }

    fn table(&self, group: GroupId) -> &Self::Table;

    /// `None` if there is no state of this group.
    fn applied(&self, group: GroupId) -> Result<Option<AppliedRow>, StorageError>;

    /// Returns whether the integrity check has verified a group's rows against the state hash that is stored
    /// with them. If not, the host verifies them.
    fn is_verified(&self, group: GroupId) -> bool;

    /// Applies the changes of all `commits`. After a crash, either all changes of a group are present or none
    /// (CO-2).
    fn commit(&mut self, commits: Vec<GroupCommit>) -> Result<(), StorageError>;

    /// Returns how many rows one commit should delete when all rows of a group are being deleted (CO-14).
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

/// A chunk of a snapshot's bytes, in the format in which the snapshot is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    pub bytes: Bytes,
    /// Bytes of the whole snapshot.
    pub total: u64,
}

/// Durable, checksummed snapshots: the newest one of each group.
pub trait SnapshotStore {
    fn latest(&self, group: GroupId) -> Result<Option<SnapshotMeta>, StorageError>;

    /// Returns a page of rows of the newest snapshot, in order, and the offset of the next page (`None` after
    /// the last page). The first page is at offset 0. Fails if any byte of the page is corrupt.
    fn page(&self, group: GroupId, at: u64) -> Result<(Vec<Row>, Option<u64>), StorageError>;

    /// Whether another snapshot can be begun while others are being taken.
    fn takes_more(&self) -> bool;

    /// Begins to store a snapshot, superseding any unfinished snapshot of the same group. Once durable, it
    /// replaces the previous snapshot. A snapshot with at most `freeing_bytes` of keys and values frees
    /// space, so it is worth taking even on a full disk.
    fn take(&mut self, taking: Taking, freeing_bytes: u64) -> Result<(), StorageError>;

    /// Cancels the snapshot that is being taken of a group, unless it is already in place. The snapshot is
    /// reported as failed.
    fn give_up(&mut self, group: GroupId);

    /// Returns the snapshots that have finished since the last call: each is either durable and installed, or
    /// has failed.
    fn taken(&mut self) -> Vec<(GroupId, Result<SnapshotMeta, StorageError>)>;

    /// Returns at most `max` stored bytes of the newest snapshot, starting at `offset`. Returns `None` if the
    /// newest snapshot is not at the given (index, term).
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

    /// Stores a chunk of another store's snapshot at (index, term). Offset 0 restarts the transfer. The chunk
    /// need not be durable.
    fn receive(
        &mut self,
        group: GroupId,
        at: (u64, u64),
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError>;

    /// Verifies all received bytes of the snapshot at (index, term), makes it durable as the group's newest
    /// snapshot, and returns its metadata. Only one snapshot can be installed at a time.
    ///
    /// Returns `None` if the work continues in the background, in which case the caller must call again. A
    /// state error means that the bytes are not a valid snapshot. They have been deleted and can be fetched
    /// again.
    fn install(&mut self, group: GroupId, at: (u64, u64)) -> Result<Option<SnapshotMeta>, StorageError>;

    /// Removes all data of a group.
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
