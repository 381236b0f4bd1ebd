//! One group's log, as raft reads it. The log's bounds and newest entries are in memory, and the rest is read
//! from the log store.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use eggs_proto::StoreId;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError as RaftStorageError};

use crate::jobs::changes_members;
use crate::membership::Membership;
use crate::storage::{GroupId, LogState, LogStore, SnapshotMeta, StorageError};

/// Limits for the entries that are cached in memory until they are applied. A group that lags further behind
/// reads them from the log store again. Entries that are not durable yet stay cached regardless.
const CACHE_ENTRIES_MAX: usize = 4096;
const CACHE_BYTES_MAX: usize = 2 << 20;

pub(crate) struct GroupLog<L> {
    group: GroupId,
    store: Arc<L>,
    hard: HardState,
    conf: ConfState,
    /// The index and term that precede the log's first entry. They belong to the last entry that the snapshot
    /// covers.
    before: (u64, u64),
    last: u64,
    /// Term of the entry at `last`, kept here because raft panics if reading it fails.
    last_term: u64,
    /// No entry after this index is a membership change.
    last_change: u64,
    /// The newest entries, ending at `last`.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// The snapshot that can be sent to a follower.
    snapshot: Option<SnapshotMeta>,
    /// Log index of the last applied membership change. A snapshot with an older membership is not sent to a
    /// follower, because it may date from before that follower was removed and added again.
    members_index: u64,
    /// Whether raft has requested a snapshot when no suitable one existed.
    snapshot_asked: Cell<bool>,
    /// The error of a failed read. It is stored here because raft has no way to propagate it.
    failure: RefCell<Option<StorageError>>,
}

impl<L: LogStore> GroupLog<L> {
    /// Creates the log of a group. `before` is the index and term that precede the first entry, `last_term`
    /// is the term of the last entry, and `membership` is the membership of the applied state.
    pub(crate) fn new(
        group: GroupId,
        store: Arc<L>,
        state: LogState,
        before: (u64, u64),
        last_term: u64,
        membership: &Membership,
        snapshot: Option<SnapshotMeta>,
    ) -> Self {
        // Entries that the snapshot covers count as truncated, even if the log store still has them.
        let last = state.last.max(before.0);
        let conf = membership.to_conf();
        let cache = VecDeque::new();
        let snapshot_asked = Cell::new(false);
        let failure = RefCell::new(None);
        GroupLog {
            group,
            store,
            hard: state.hard,
            conf,
            before,
            last,
            last_term,
            last_change: last,
            cache,
            cache_bytes: 0,
            snapshot,
            members_index: membership.index,
            snapshot_asked,
            failure,
        }
    }

    /// Returns the index that precedes the log's first entry.
    pub(crate) fn before(&self) -> u64 {
        self.before.0
    }

    pub(crate) fn before_with_term(&self) -> (u64, u64) {
        self.before
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Returns whether an entry after `index` may be a membership change.
    pub(crate) fn may_change_members_after(&self, index: u64) -> bool {
        self.last_change > index
    }

    pub(crate) fn hard(&self) -> &HardState {
        &self.hard
    }

    /// Records a durable snapshot, which can be sent to followers from now on.
    pub(crate) fn set_snapshot(&mut self, meta: SnapshotMeta) {
        self.snapshot = Some(meta);
    }

    /// Records that the entry at `index` established the current membership.
    pub(crate) fn set_members(&mut self, index: u64) {
        self.members_index = index;
    }

    /// Returns whether raft has requested a snapshot that does not exist, and clears the request.
    pub(crate) fn take_snapshot_asked(&self) -> bool {
        self.snapshot_asked.take()
    }

    /// Returns the error of a read that failed since the last call, if any.
    pub(crate) fn take_failure(&self) -> Option<StorageError> {
        self.failure.take()
    }

    /// Records that all entries were removed, and that the log continues after (`index`, `term`).
    pub(crate) fn restarted(&mut self, index: u64, term: u64) {
        self.cache.clear();
        self.cache_bytes = 0;
        self.before = (index, term);
        (self.last, self.last_term) = (index, term);
        self.last_change = index;
    }

    /// Adds entries that are about to be written. They replace all entries from their first index on.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        while let Some(replaced) = self.cache.pop_back_if(|entry| entry.index >= first.index) {
            self.cache_bytes -= replaced.data.len();
        }
        (self.last, self.last_term) = (last.index, last.term);
        let change = entries.iter().rfind(|entry| changes_members(entry));
        self.last_change = change.map_or(self.last_change.min(first.index - 1), |entry| entry.index);
        self.cache_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.cache.extend(entries.iter().cloned());
    }

    /// Records that the entries up to `index` are durable, so that they may leave the cache.
    pub(crate) fn synced(&mut self, index: u64) {
        while self.cache.front().is_some_and(|entry| entry.index <= index) && self.is_cache_full() {
            self.forget_first();
        }
    }

    fn is_cache_full(&self) -> bool {
        self.cache.len() > CACHE_ENTRIES_MAX || (self.cache_bytes > CACHE_BYTES_MAX && self.cache.len() > 1)
    }

    fn forget_first(&mut self) {
        self.cache_bytes -= self.cache.pop_front().map_or(0, |entry| entry.data.len());
    }

    pub(crate) fn set_hard(&mut self, hard: HardState) {
        self.hard = hard;
    }

    /// Records that the entries up to `index` were applied, and removes them from the cache.
    pub(crate) fn applied(&mut self, index: u64) {
        while self.cache.front().is_some_and(|entry| entry.index <= index) {
            self.forget_first();
        }
        if self.cache.is_empty() {
            // Release the buffer, so that an idle group does not keep its peak capacity.
            self.cache.shrink_to(8);
        }
    }

    /// Records that a snapshot at (`index`, `term`) is durable, and that the entries up to it were removed.
    pub(crate) fn truncated(&mut self, index: u64, term: u64) {
        self.before = (index, term);
    }

    fn cached(&self, index: u64) -> Option<&Entry> {
        let first = self.cache.front()?.index;
        self.cache.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// Reads durable entries from the log store.
    fn stored(
        &self,
        low: u64,
        high: u64,
        max_bytes: u64,
        context: &GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.store.entries(self.group, low, high, max_bytes).or_else(|error| {
            self.failure.replace(Some(error));
            // Raft accepts `LogTemporarilyUnavailable` only where it can wait, and panics elsewhere.
            // Returning fewer entries than requested is always safe. The host sees the recorded read
            // failure and stops before it acts on the incomplete result.
            if context.can_async() {
                Err(raft::Error::Store(RaftStorageError::LogTemporarilyUnavailable))
            } else {
                Ok(Vec::new())
            }
        })
    }
}

impl<L: LogStore> Storage for GroupLog<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard.clone(), self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.before.0 {
            return Err(raft::Error::Store(RaftStorageError::Compacted));
        }
        if high > self.last + 1 {
            return Err(raft::Error::Store(RaftStorageError::Unavailable));
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        // Read only the entries before the cache from the log store, which may not have the cached ones yet.
        let stored_end = self.cache.front().map_or(high, |entry| entry.index.clamp(low, high.max(low)));
        let mut entries = Vec::new();
        if low < stored_end {
            entries = self.stored(low, stored_end, max_bytes, &context)?;
            if (entries.len() as u64) < stored_end - low {
                return Ok(entries);
            }
        }
        let mut bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        for entry in (stored_end..high).map_while(|index| self.cached(index)) {
            bytes += entry.data.len() as u64;
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.before.0 {
            return Ok(self.before.1);
        }
        if index < self.before.0 {
            return Err(raft::Error::Store(RaftStorageError::Compacted));
        }
        if index == self.last {
            return Ok(self.last_term);
        }
        if let Some(entry) = self.cached(index) {
            return Ok(entry.term);
        }
        let context = GetEntriesContext::empty(false);
        // Raft accepts no other error here.
        let unavailable = || raft::Error::Store(RaftStorageError::Unavailable);
        let entries = self.entries(index, index + 1, None, context).map_err(|_| unavailable())?;
        entries.first().map(|entry| entry.term).ok_or_else(unavailable)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.before.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // A snapshot from before `to` became a member is useless to `to`, which would not find itself among
        // the members.
        let fit = |meta: &&SnapshotMeta| {
            let members = &meta.membership;
            meta.index >= request_index
                && members.index >= self.members_index
                && members.contains(StoreId(to))
        };
        let Some(meta) = self.snapshot.as_ref().filter(fit) else {
            self.snapshot_asked.set(true);
            return Err(raft::Error::Store(RaftStorageError::SnapshotTemporarilyUnavailable));
        };
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = meta.index;
        snapshot.mut_metadata().term = meta.term;
        snapshot.mut_metadata().set_conf_state(meta.membership.to_conf());
        Ok(snapshot)
    }
}
