//! Keeps log entries that a snapshot already covers until the backup readers have read them (CO-15).
//!
//! Raft and the snapshot policy are unaware of these *held* entries, and consider the log truncated. Only the
//! removal of the entries from the log store is delayed. So holding entries never triggers a snapshot, and
//! held entries can be dropped at any time. The reader then encounters a gap, and fetches a snapshot.
//!
//! Readers are tracked only in memory, and only by the leader that they contact. A restart removes the
//! entries that were held before it.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::Machine;

use crate::open::FOUNDED;
use crate::replicas::{GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore};

/// How long log entries are kept for a backup reader after its last request.
pub const READER_TIME: Duration = Duration::from_secs(120);
/// Maximum number of tracked backup readers. A cluster has four backup destinations. An additional reader
/// replaces the least recently active one.
const READERS_MAX: usize = 16;
/// Default limit on the bytes of log entries that are kept only for backups, until [`Replicas::hold_at_most`]
/// sets another.
const HELD_BYTES_MAX: u64 = 1 << 30;

/// The earliest cursor position from which a log can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadableLogStart {
    /// The earliest log index after which a reader can continue, or 0 if the log has every entry since the
    /// group was created.
    pub(crate) index: u64,
    /// The term at `index`, or `None` if the log still contains that entry.
    pub(crate) term: Option<u64>,
}

/// The log entries of a group that its snapshot covers, but that have not been removed from the log store
/// yet.
#[derive(Debug, Clone, Copy)]
struct HeldEntries {
    start: ReadableLogStart,
    /// Estimated size of the log entries that are kept only for backups.
    bytes: u64,
}

#[derive(Debug, Default)]
struct HeldLogReader {
    last_request_at: Duration,
    /// For each group, the index of the last entry that the reader has.
    cursors: BTreeMap<GroupId, u64>,
}

#[derive(Debug)]
pub(crate) struct HeldLogs {
    readers: BTreeMap<u64, HeldLogReader>,
    groups: BTreeMap<GroupId, HeldEntries>,
    bytes_max: u64,
    /// Whether something has changed that may allow or require removing log entries that are kept for
    /// backups.
    has_changed: bool,
    releases: u64,
}

impl Default for HeldLogs {
    fn default() -> HeldLogs {
        HeldLogs {
            readers: BTreeMap::new(),
            groups: BTreeMap::new(),
            bytes_max: HELD_BYTES_MAX,
            has_changed: false,
            releases: 0,
        }
    }
}

impl HeldLogs {
    /// Records a request from a backup reader, and returns its position in each group's log. Returns `None`
    /// for reader 0, which is not tracked.
    pub(crate) fn record_request(
        &mut self,
        reader: u64,
        now: Duration,
    ) -> Option<&mut BTreeMap<GroupId, u64>> {
        if reader == 0 {
            return None;
        }
        if self.readers.len() >= READERS_MAX && !self.readers.contains_key(&reader) {
            let (&oldest, _) = self.readers.iter().min_by_key(|(_, reader)| reader.last_request_at)?;
            self.readers.remove(&oldest);
        }
        self.has_changed = true;
        let reader = self.readers.entry(reader).or_default();
        reader.last_request_at = now;
        Some(&mut reader.cursors)
    }

    /// Returns the position of the slowest backup reader in the group's log, ignoring positions before
    /// `start`.
    pub(crate) fn first_cursor(&self, id: GroupId, start: ReadableLogStart) -> Option<u64> {
        let cursors = self.readers.values().filter_map(|reader| reader.cursors.get(&id).copied());
        cursors.filter(|&index| index >= start.index).min()
    }

    /// Records that a new snapshot covers another `bytes` of the group's log. The log store still has the
    /// entries from `start` onwards, for backups to read.
    pub(crate) fn hold(&mut self, id: GroupId, start: ReadableLogStart, bytes: u64) {
        self.groups.entry(id).or_insert(HeldEntries { start, bytes: 0 }).bytes += bytes;
        self.has_changed = true;
    }

    /// Records that the log store no longer has any entries that the group's snapshot covers.
    pub(crate) fn forget(&mut self, id: GroupId) {
        self.groups.remove(&id);
    }

    fn bytes(&self) -> u64 {
        self.groups.values().map(|held| held.bytes).sum()
    }

    /// If the log entries kept for backups have reached their size limit, finds the group that keeps the
    /// most, forgets the position of its slowest reader, and returns that group.
    fn drop_slowest(&mut self) -> Option<GroupId> {
        let largest = self.groups.iter().max_by_key(|(_, held)| held.bytes);
        let (&id, held) = largest.filter(|_| self.bytes() >= self.bytes_max)?;
        let slowest = self.first_cursor(id, held.start);
        for reader in self.readers.values_mut() {
            if reader.cursors.get(&id).copied() == slowest {
                reader.cursors.remove(&id);
            }
        }
        Some(id)
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Limits the bytes of log entries that are kept only for backup readers, and removes the entries that
    /// exceed the limit or are no longer needed. A limit of 0 keeps none. `now` is the monotonic time.
    pub fn hold_at_most(&mut self, bytes: u64, now: Duration) {
        self.held.has_changed |= bytes < self.held.bytes_max;
        self.held.bytes_max = bytes;
        self.release_logs(now);
    }

    /// Returns approximately how many bytes of the log are kept only for backup readers.
    pub fn held_bytes(&self) -> u64 {
        self.held.bytes()
    }

    /// Returns when the next inactive backup reader expires. An idle store should then call
    /// [`Replicas::hold_at_most`] to remove the log entries kept for that reader.
    pub fn held_until(&self) -> Option<Duration> {
        let oldest = self.held.readers.values().map(|reader| reader.last_request_at).min();
        oldest.filter(|_| !self.held.groups.is_empty()).map(|last_request_at| last_request_at + READER_TIME)
    }

    /// Returns how many times log entries that were kept for backups have been removed. Each removal leaves
    /// disk space to reclaim.
    pub fn releases(&self) -> u64 {
        self.held.releases
    }

    /// Returns the earliest position from which the group's log can be read, or `None` if the group has no
    /// replica on this store.
    pub(crate) fn log_start(&self, id: GroupId) -> Option<ReadableLogStart> {
        if let Some(held) = self.held.groups.get(&id) {
            return Some(held.start);
        }
        let replica = self.replicas.get(&id)?;
        let before = replica.node.store().before_with_term();
        let (index, term) = if replica.snapshot.is_none() && before == FOUNDED { (0, 0) } else { before };
        Some(ReadableLogStart { index, term: Some(term) })
    }

    /// Removes the log entries kept for backups that no reader needs any more, and those beyond the size
    /// limit.
    pub(crate) fn release_logs(&mut self, now: Duration) {
        let readers = self.held.readers.len();
        self.held.readers.retain(|_, reader| now < reader.last_request_at + READER_TIME);
        if !std::mem::take(&mut self.held.has_changed) && self.held.readers.len() == readers {
            return;
        }
        for id in self.held.groups.keys().copied().collect::<Vec<_>>() {
            self.release_log(id);
        }
        while let Some(id) = self.held.drop_slowest() {
            self.release_log(id);
        }
    }

    fn release_log(&mut self, id: GroupId) {
        let Some(held) = self.held.groups.remove(&id) else { return };
        let Some(replica) = self.replicas.get(&id) else { return };
        let covered = replica.node.store().before();
        let first = match self.held.first_cursor(id, held.start).filter(|&cursor| cursor < covered) {
            None => covered + 1,
            // Index 1 is not a real entry, so there is nothing to remove yet.
            Some(cursor) if cursor == held.start.index || cursor <= FOUNDED.0 => {
                self.held.groups.insert(id, held);
                return;
            }
            Some(cursor) => {
                let bytes = held.bytes / (covered - held.start.index) * (covered - cursor);
                self.held
                    .groups
                    .insert(id, HeldEntries { start: ReadableLogStart { index: cursor, term: None }, bytes });
                cursor
            }
        };
        self.held.releases += 1;
        // Treat a failed truncation like a snapshot that cannot be written: the host continues, and the next
        // truncation removes these entries too.
        if let Err(error) = self.log.truncate(id, first) {
            self.snapshot_failed = Some(GroupError { group: id, error });
        }
    }
}
