//! Answers `ReadLog` for a snapshot: the rows of the durable one, a part at a time.
//!
//! The store keeps nothing for a reader. The position in a reply says where the next part begins, and its tag
//! shows whether it is of the snapshot that this store has now. So no request makes the store read at an
//! offset that it has not given out.

use std::time::Duration;

use bytes::Bytes;
use eggs_machine::Machine;
use eggs_machine::hash::StateHash;
use eggs_proto::pb;

use crate::log_reads::REPLY_BYTES;
use crate::replicas::{GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotMeta, SnapshotStore, StateStore, StorageError};

/// After a snapshot has failed, readers cause another try at most this often.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// A part with this many bytes ends with its page. Other requests wait while it is read, which takes about a
/// millisecond.
const PART_BYTES: usize = 256 << 10;
/// Bytes of a row in a reply besides its key and value, at most.
const ROW_BYTES: usize = 16;

/// Where a part of a snapshot begins.
#[derive(Debug, Clone, Copy, Default)]
struct Position {
    page: u64,
    /// Within the page.
    row: u64,
    /// Within the row's value.
    offset: u64,
}

impl Position {
    /// Its three numbers, little-endian, and a hash of them and of `snapshot`.
    fn encode(self, snapshot: &[u8]) -> Bytes {
        let numbers = [self.page, self.row, self.offset].map(u64::to_le_bytes).concat();
        let mut tag = StateHash::default();
        tag.insert(snapshot, &numbers);
        [&numbers[..], &tag.to_bytes()[..]].concat().into()
    }

    /// `None` unless the bytes are a position in `snapshot`.
    fn decode(bytes: &[u8], snapshot: &[u8]) -> Option<Position> {
        let &[page, row, offset, ..] = bytes.as_chunks::<8>().0 else { return None };
        let [page, row, offset] = [page, row, offset].map(u64::from_le_bytes);
        let position = Position { page, row, offset };
        (position.encode(snapshot)[..] == *bytes).then_some(position)
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// `None`: the reader must wait for a new snapshot.
    pub(crate) fn snapshot_part(
        &mut self,
        id: GroupId,
        cursor: &pb::SnapshotCursor,
        now: Duration,
    ) -> Result<Option<pb::SnapshotPart>, StorageError> {
        // Another thread may replace the file at any moment.
        if self.is_taking(id) || self.transfers.is_fetching(id) {
            return Ok(None);
        }
        let read = self.snapshots.latest(id).and_then(|latest| {
            let recent = latest.filter(|meta| meta.index >= cursor.index_min);
            recent.map(|meta| self.read_part(id, &meta, &cursor.position)).transpose()
        });
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(None) };
        match read {
            Ok(Some(part)) => return Ok(Some(part)),
            // No snapshot can have an entry that is not applied.
            Ok(None) if cursor.index_min > replica.applied.index => return Ok(None),
            Ok(None) => {}
            // The state has all that the file had. If the host stopped, the same reader would stop it again
            // after each start.
            Err(error) if error.is_damage() => {
                replica.is_snapshot_damaged = true;
                self.snapshot_failed = Some(GroupError { group: id, error });
            }
            Err(error) => return Err(error),
        }
        self.want_snapshot(id, now);
        Ok(None)
    }

    /// Begins a snapshot for a reader, unless one is under way or has just failed.
    pub(crate) fn want_snapshot(&mut self, id: GroupId, now: Duration) {
        let is_taking = self.is_taking(id);
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let is_recent = replica.snapshot_wanted_at.is_some_and(|at| now < at + RETRY_AFTER);
        if is_taking || (is_recent && replica.failed_at.is_some()) {
            return;
        }
        replica.snapshot_wanted_at = Some(now);
        self.outgrown.insert(id);
    }

    fn read_part(
        &self,
        id: GroupId,
        meta: &SnapshotMeta,
        position: &[u8],
    ) -> Result<pb::SnapshotPart, StorageError> {
        // Two snapshots of one index may have other pages. The seed is another one after each start.
        let name = [self.options.store.0, self.options.seed, id.0.into(), meta.index, meta.term];
        let name = name.map(u64::to_le_bytes).concat();
        let known = Position::decode(position, &name);
        let mut part = pb::SnapshotPart {
            index: meta.index,
            term: meta.term,
            is_first: known.is_none(),
            ..Default::default()
        };
        let next = self.read_rows(id, known.unwrap_or_default(), &mut part.rows)?;
        part.is_cut = next.is_some_and(|next| next.offset > 0);
        part.next = next.map(|next| next.encode(&name)).unwrap_or_default();
        Ok(part)
    }

    /// Adds at most about [`REPLY_BYTES`] of rows from `at` on. Returns where the next ones begin.
    fn read_rows(
        &self,
        id: GroupId,
        mut at: Position,
        into: &mut Vec<pb::StoredRow>,
    ) -> Result<Option<Position>, StorageError> {
        let mut room = REPLY_BYTES;
        loop {
            let (rows, next) = self.snapshots.page(id, at.page)?;
            for (key, value) in rows.into_iter().skip(at.row as usize) {
                let value = value.slice((at.offset as usize).min(value.len())..);
                let bytes = ROW_BYTES + key.len() + value.len();
                if bytes > room && !into.is_empty() {
                    return Ok(Some(at));
                }
                if value.len() > REPLY_BYTES {
                    into.push(pb::StoredRow { key, value: value.slice(..REPLY_BYTES) });
                    return Ok(Some(Position { offset: at.offset + REPLY_BYTES as u64, ..at }));
                }
                into.push(pb::StoredRow { key, value });
                room = room.saturating_sub(bytes);
                at = Position { row: at.row + 1, offset: 0, ..at };
            }
            let Some(page) = next else { return Ok(None) };
            at = Position { page, ..Position::default() };
            if REPLY_BYTES - room >= PART_BYTES {
                return Ok(Some(at));
            }
        }
    }
}
