//! Serves `ReadLog` requests for a snapshot by returning the rows of the durable snapshot, one part at a
//! time.
//!
//! The store keeps no state per reader. The position in a reply says where the next part begins, and includes
//! a hash that shows whether the position belongs to the store's current snapshot. A request therefore cannot
//! make the store read at an offset that the store did not hand out.

use std::time::Duration;

use bytes::Bytes;
use eggs_machine::Machine;
use eggs_machine::hash::StateHash;
use eggs_proto::pb;

use crate::log_reads::REPLY_BYTES;
use crate::replicas::{GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotMeta, SnapshotStore, StateStore, StorageError};

/// Minimum interval between snapshot attempts that backup readers trigger after a snapshot has failed.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Once a reply has this many bytes of snapshot rows, it ends with the current page. Other requests wait
/// while the rows are read, which takes about a millisecond.
const PART_BYTES: usize = 256 << 10;
/// Upper bound on the encoding overhead of a row in a reply, in bytes.
const ROW_BYTES: usize = 16;

/// The position at which a part of a snapshot begins.
#[derive(Debug, Clone, Copy, Default)]
struct SnapshotReadPosition {
    page: u64,
    /// Index of the row within the page.
    row: u64,
    /// Byte offset within the row's value.
    offset: u64,
}

impl SnapshotReadPosition {
    /// Encodes the three fields in little-endian order, followed by a hash of them and of `snapshot`.
    fn encode(self, snapshot: &[u8]) -> Bytes {
        let numbers = [self.page, self.row, self.offset].map(u64::to_le_bytes).concat();
        let mut tag = StateHash::default();
        tag.insert(snapshot, &numbers);
        [&numbers[..], &tag.to_bytes()[..]].concat().into()
    }

    /// Decodes a position. Returns `None` unless the bytes encode a position in `snapshot`.
    fn decode(bytes: &[u8], snapshot: &[u8]) -> Option<SnapshotReadPosition> {
        let &[page, row, offset, ..] = bytes.as_chunks::<8>().0 else { return None };
        let [page, row, offset] = [page, row, offset].map(u64::from_le_bytes);
        let position = SnapshotReadPosition { page, row, offset };
        (position.encode(snapshot)[..] == *bytes).then_some(position)
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Returns the part of the snapshot at `cursor`, or `None` if the reader must wait for a new snapshot.
    pub(crate) fn snapshot_part(
        &mut self,
        id: GroupId,
        cursor: &pb::SnapshotCursor,
        now: Duration,
    ) -> Result<Option<pb::SnapshotPart>, StorageError> {
        // Do not read the snapshot while a new one is being taken or fetched, because another thread may
        // replace the file at any moment.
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
            // A new snapshot would not help, because the requested index is not applied yet.
            Ok(None) if cursor.index_min > replica.applied.index => return Ok(None),
            Ok(None) => {}
            // The state still holds all the data of the damaged file, so take a new snapshot. If the host
            // stopped instead, the same reader would stop it again after each restart.
            Err(error) if error.is_damage() => {
                replica.is_snapshot_damaged = true;
                self.snapshot_failed = Some(GroupError { group: id, error });
            }
            Err(error) => return Err(error),
        }
        self.want_snapshot(id, now);
        Ok(None)
    }

    /// Begins a snapshot for a backup reader, unless a snapshot is under way or has just failed.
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
        // Two snapshots at the same index may be split into pages differently, so the snapshot's identity
        // includes the seed, which changes at each start.
        let name = [self.options.store.0, self.options.seed, id.0.into(), meta.index, meta.term];
        let name = name.map(u64::to_le_bytes).concat();
        let known = SnapshotReadPosition::decode(position, &name);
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

    /// Appends up to about [`REPLY_BYTES`] of rows, starting at `at`. Returns the position of the next row.
    fn read_rows(
        &self,
        id: GroupId,
        mut at: SnapshotReadPosition,
        into: &mut Vec<pb::StoredRow>,
    ) -> Result<Option<SnapshotReadPosition>, StorageError> {
        let mut bytes_left = REPLY_BYTES;
        loop {
            let (rows, next) = self.snapshots.page(id, at.page)?;
            for (key, value) in rows.into_iter().skip(at.row as usize) {
                let value = value.slice((at.offset as usize).min(value.len())..);
                let bytes = ROW_BYTES + key.len() + value.len();
                if bytes > bytes_left && !into.is_empty() {
                    return Ok(Some(at));
                }
                if value.len() > REPLY_BYTES {
                    into.push(pb::StoredRow { key, value: value.slice(..REPLY_BYTES) });
                    return Ok(Some(SnapshotReadPosition { offset: at.offset + REPLY_BYTES as u64, ..at }));
                }
                into.push(pb::StoredRow { key, value });
                bytes_left = bytes_left.saturating_sub(bytes);
                at = SnapshotReadPosition { row: at.row + 1, offset: 0, ..at };
            }
            let Some(page) = next else { return Ok(None) };
            at = SnapshotReadPosition { page, ..SnapshotReadPosition::default() };
            if REPLY_BYTES - bytes_left >= PART_BYTES {
                return Ok(Some(at));
            }
        }
    }
}
