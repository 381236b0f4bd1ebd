//! State that directory entries record so that S3 object versions stay with their keys when files are moved
//! (SH-33, ADR 0080). Nothing is recorded below feature level 5.

use eggs_machine::{Table as _, TableError};
use eggs_proto::limits::{BATCH_OPS_MAX, LEVEL_0_5_0};
use eggs_proto::{InodeId, ServiceError as _, ShardError, Time, pb};

use crate::context::ApplyContext;
use crate::dead_edges::DeadEdgeRef;
use crate::{schema, versions};

/// Maximum number of time intervals of dropped versions in one entry, which bounds the size of its row.
/// Adjacent intervals are merged, so only a hard link with scattered dropped versions gets near the limit.
const DROPPED_MAX: usize = 1024;

impl ApplyContext<'_, '_> {
    fn has_key_state(&self, directory: InodeId, target: u64) -> bool {
        let target = InodeId(target);
        self.meta().level >= LEVEL_0_5_0
            && !directory.is_anchor()
            && (target.is_file() || target.is_directory())
    }

    /// Returns the state that a new directory entry records about its S3 key.
    pub fn key_state_at_birth(&self, directory: InodeId, row: &pb::EdgeRow) -> Option<pb::KeyState> {
        let has_arrived = if directory.is_anchor() {
            self.meta().level >= LEVEL_0_5_0
        } else {
            row.came_from.is_some() && self.has_key_state(directory, row.target)
        };
        let state = row.key_state.unwrap_or_default();
        let arrived_at = if has_arrived { row.created_at } else { 0 };
        pb::KeyState { arrived_at, was_exchanged: state.was_exchanged && has_arrived, ..state }.if_set()
    }

    /// Updates the row of a deleted entry whose inode continues under another name, so that the object
    /// version stays with this key where that is supported.
    pub fn note_departure(&self, directory: InodeId, row: &mut pb::DeadEdgeRow) {
        if row.owned {
            return;
        }
        if self.has_key_state(directory, row.target) {
            row.key_state.get_or_insert_default().has_left = true;
        } else {
            row.version = None;
        }
    }

    /// Records that an S3 key is left without a file (a gap). Creating a file's first hard link leaves no
    /// gap, because the link takes the name immediately.
    pub fn note_gap(&self, directory: InodeId, row: &mut pb::DeadEdgeRow) {
        let is_linked = row.went_to.as_ref().is_some_and(|next| InodeId(next.directory).is_anchor());
        let is_file = InodeId(row.target).is_file() && !versions::is_marker(row);
        if is_file && !is_linked && self.has_key_state(directory, row.target) {
            row.key_state.get_or_insert_default().left_gap = true;
        }
    }

    /// Clears the record that an unlink in the same command left an S3 key without a file, because a delete
    /// marker now takes the file's place. The operations of a command are one nanosecond apart.
    pub fn close_gap(&mut self, directory: InodeId, key: &[u8]) -> Result<(), TableError> {
        let began = Time(self.time.0.saturating_sub(BATCH_OPS_MAX as u64));
        for name in versions::names_of_key(key) {
            let first = schema::dead_key(directory, &name, began);
            let Some((key, value)) =
                self.tx.page(&first, &schema::dead_name_end(directory, &name), BATCH_OPS_MAX)?.pop()
            else {
                continue;
            };
            let row: pb::DeadEdgeRow = schema::decode(value)?;
            if let Some(state) = row.key_state.filter(|state| state.left_gap) {
                let key_state = pb::KeyState { left_gap: false, ..state }.if_set();
                self.put(key.to_vec(), &pb::DeadEdgeRow { key_state, ..row })?;
            }
        }
        Ok(())
    }

    /// Moves the version state from the deleted entry `death` to the current entry `name`. Used when an inode
    /// continues as the same version under the same key.
    pub fn continue_version(&mut self, death: DeadEdgeRef<'_>, name: &[u8]) -> Result<(), TableError> {
        let key = schema::living_key(death.directory, name);
        let dead: Option<pb::DeadEdgeRow> = schema::get(&*self.tx, &death.key())?;
        let living: Option<pb::EdgeRow> = schema::get(&*self.tx, &key)?;
        let Some((mut dead, mut living)) = dead.zip(living) else { return Ok(()) };
        let Some(state) = dead.key_state.take() else { return Ok(()) };
        dead.version = None;
        living.key_state = pb::KeyState { has_left: false, left_gap: false, ..state }.if_set();
        living.dropped = std::mem::take(&mut dead.dropped);
        // Discard any record that the delete marker implied by the old entry's deletion was dropped.
        living.dropped.retain(|part| !part.is_empty() || part.since != death.died_at.0);
        self.put(death.key(), &dead)?;
        self.put(key, &living)
    }
}

/// Merges `part` into the `dropped` intervals.
pub(crate) fn with_dropped(
    dropped: &[pb::Interval],
    mut part: pb::Interval,
) -> Result<Vec<pb::Interval>, pb::Error> {
    let mut merged = Vec::with_capacity(dropped.len() + 1);
    for &other in dropped {
        let touches = other.since <= part.until && part.since <= other.until;
        if touches && other.is_empty() == part.is_empty() {
            part = pb::Interval { since: part.since.min(other.since), until: part.until.max(other.until) };
        } else {
            merged.push(other);
        }
    }
    merged.push(part);
    merged.sort_unstable_by_key(|part| (part.since, part.until));
    if merged.len() > DROPPED_MAX {
        return Err(ShardError::TooLarge
            .with("too many gaps between the versions of a hard link; delete the oldest first"));
    }
    Ok(merged)
}
