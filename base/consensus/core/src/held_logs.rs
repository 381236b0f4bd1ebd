//! Keeps entries that a snapshot covers, until the readers of backups have had them (CO-15).
//!
//! Raft and the decisions about snapshots know nothing of these entries: for them the log is cut. Only its removal from the store waits.
//! So holding causes no snapshot, and what is held can be given up at any moment. The reader then meets a gap, and fetches a snapshot.
//!
//! Readers are known only in memory, and only to the leader that they ask. A start removes what the run before it has held.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::Machine;

use crate::open::FOUNDED;
use crate::replicas::{GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore};

/// The entries of a reader are kept for this long after its last request.
pub const READER_TIME: Duration = Duration::from_secs(120);
/// A cluster has four places. A further reader replaces the one that has not asked for the longest time.
const READERS_MAX: usize = 16;
/// Until [`Replicas::hold_at_most`] sets another limit.
const HELD_BYTES_MAX: u64 = 1 << 30;

/// The earliest cursor that a log continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Start {
    /// 0: the log has everything since the founding.
    pub(crate) index: u64,
    /// `None`: the log has the entry itself.
    pub(crate) term: Option<u64>,
}

/// The entries of a group up to its snapshot that the store still has.
#[derive(Debug, Clone, Copy)]
struct Held {
    start: Start,
    /// An estimate.
    bytes: u64,
}

#[derive(Debug, Default)]
struct Reader {
    asked_at: Duration,
    /// The last entry that it has of each group.
    cursors: BTreeMap<GroupId, u64>,
}

#[derive(Debug)]
pub(crate) struct HeldLogs {
    readers: BTreeMap<u64, Reader>,
    groups: BTreeMap<GroupId, Held>,
    bytes_max: u64,
    /// Something may have to be removed.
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
    /// Notes a request of a reader, and returns its cursors. Reader 0 has none.
    pub(crate) fn asked(&mut self, reader: u64, now: Duration) -> Option<&mut BTreeMap<GroupId, u64>> {
        if reader == 0 {
            return None;
        }
        if self.readers.len() >= READERS_MAX && !self.readers.contains_key(&reader) {
            let (&oldest, _) = self.readers.iter().min_by_key(|(_, reader)| reader.asked_at)?;
            self.readers.remove(&oldest);
        }
        self.has_changed = true;
        let reader = self.readers.entry(reader).or_default();
        reader.asked_at = now;
        Some(&mut reader.cursors)
    }

    /// The earliest cursor of the group that is not before `start`.
    pub(crate) fn first_cursor(&self, id: GroupId, start: Start) -> Option<u64> {
        let cursors = self.readers.values().filter_map(|reader| reader.cursors.get(&id).copied());
        cursors.filter(|&index| index >= start.index).min()
    }

    /// A new snapshot covers `bytes` more of a log that the store has from `start` on.
    pub(crate) fn hold(&mut self, id: GroupId, start: Start, bytes: u64) {
        self.groups.entry(id).or_insert(Held { start, bytes: 0 }).bytes += bytes;
        self.has_changed = true;
    }

    /// The store has no entries of the group before its snapshot any more.
    pub(crate) fn forget(&mut self, id: GroupId) {
        self.groups.remove(&id);
    }

    fn bytes(&self) -> u64 {
        self.groups.values().map(|held| held.bytes).sum()
    }

    /// Drops the earliest cursor of the group that holds most, if all hold too much. Returns that group.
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
    /// Limits the bytes that are held for readers, and removes what is too much or no longer needed. With 0, nothing is held. `now` is
    /// the monotonic time.
    pub fn hold_at_most(&mut self, bytes: u64, now: Duration) {
        self.held.has_changed |= bytes < self.held.bytes_max;
        self.held.bytes_max = bytes;
        self.release_logs(now);
    }

    /// About how many bytes of the log are there only for readers.
    pub fn held_bytes(&self) -> u64 {
        self.held.bytes()
    }

    /// When an idle store should call [`Replicas::hold_at_most`], because the time of a reader is over.
    pub fn held_until(&self) -> Option<Duration> {
        let oldest = self.held.readers.values().map(|reader| reader.asked_at).min();
        oldest.filter(|_| !self.held.groups.is_empty()).map(|asked_at| asked_at + READER_TIME)
    }

    /// How many times held entries were removed, which leaves disk space to give back.
    pub fn releases(&self) -> u64 {
        self.held.releases
    }

    /// `None` if the group has no replica here.
    pub(crate) fn log_start(&self, id: GroupId) -> Option<Start> {
        if let Some(held) = self.held.groups.get(&id) {
            return Some(held.start);
        }
        let replica = self.replicas.get(&id)?;
        let before = replica.node.store().before_with_term();
        let (index, term) = if replica.snapshot.is_none() && before == FOUNDED { (0, 0) } else { before };
        Some(Start { index, term: Some(term) })
    }

    /// Removes the held entries that no reader needs, and those beyond the limit.
    pub(crate) fn release_logs(&mut self, now: Duration) {
        let readers = self.held.readers.len();
        self.held.readers.retain(|_, reader| now < reader.asked_at + READER_TIME);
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
            // Index 1 is no entry, so there is nothing to remove yet.
            Some(cursor) if cursor == held.start.index || cursor <= FOUNDED.0 => {
                self.held.groups.insert(id, held);
                return;
            }
            Some(cursor) => {
                let bytes = held.bytes / (covered - held.start.index) * (covered - cursor);
                self.held.groups.insert(id, Held { start: Start { index: cursor, term: None }, bytes });
                cursor
            }
        };
        self.held.releases += 1;
        // As for a snapshot that cannot be written, the host goes on. The next cut removes these entries, too.
        if let Err(error) = self.log.truncate(id, first) {
            self.snapshot_failed = Some(GroupError { group: id, error });
        }
    }
}
