//! Directory entries as versions of S3 keys (ADR 0080): looking up a version, and deriving its state under a
//! new name.
//!
//! A shard does not know whether a directory has versioning, because the policy is inherited. It only stores
//! the state of the entries.

use eggs_machine::TableError;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::names::other_of_key;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{ApplyContext, OpError, local_directory};
use crate::dead_edges::DeadEdgeRef;
use crate::edges::{not_locked, quoted};
use crate::schema;

/// The entry of a regular file or a delete marker that is a version, and is not dropped.
pub(crate) enum VersionEdgeRow<'a> {
    Living(&'a [u8], pb::EdgeRow),
    Dead(DeadEdgeRef<'a>, pb::DeadEdgeRow),
}

impl VersionEdgeRow<'_> {
    pub fn dropped(&mut self) -> &mut Vec<pb::Interval> {
        match self {
            VersionEdgeRow::Living(_, row) => &mut row.dropped,
            VersionEdgeRow::Dead(_, row) => &mut row.dropped,
        }
    }

    pub fn state(&self) -> pb::VersionState {
        match self {
            VersionEdgeRow::Living(_, row) => row.version.unwrap_or_default(),
            VersionEdgeRow::Dead(_, row) => row.version.unwrap_or_default(),
        }
    }
}

/// Returns the two entry names under which an S3 key can be stored, or just one if the other would be too
/// long.
pub(crate) fn names_of_key(name: &[u8]) -> impl Iterator<Item = Vec<u8>> + use<> {
    std::iter::once(name.to_vec()).chain(other_of_key(name))
}

/// Returns whether these are the same name, or the two entry names under which one S3 key can be stored.
pub(crate) fn is_same_key(name: &[u8], other: &[u8]) -> bool {
    // Check both directions, because a name may end with the suffix twice.
    let leads_to = |from: &[u8], to: &[u8]| other_of_key(from).is_some_and(|found| found == to);
    name == other || (leads_to(name, other) && leads_to(other, name))
}

pub(crate) fn has_left(row: &pb::DeadEdgeRow) -> bool {
    row.key_state.is_some_and(|state| state.has_left)
}

pub(crate) fn is_marker(row: &pb::DeadEdgeRow) -> bool {
    row.version.is_some_and(|state| state.is_marker)
}

/// Refuses a delete marker, which is not a deleted file and therefore cannot be undeleted.
pub(crate) fn check_no_marker(row: &pb::DeadEdgeRow, name: &[u8]) -> Result<(), pb::Error> {
    if is_marker(row) {
        return Err(ShardError::NotFound.with(format_args!("{} is a delete marker", quoted(name))));
    }
    Ok(())
}

/// Returns the state for a new entry that continues the version created at `created_at`.
pub(crate) fn as_same_version(state: Option<pb::VersionState>, created_at: u64) -> Option<pb::VersionState> {
    let state = state.unwrap_or_default();
    let since = if state.since == 0 { created_at } else { state.since };
    Some(pb::VersionState { since, ..state })
}

/// Returns the state for a new entry that makes its file the newest version of its key. Only the lock is
/// kept.
pub(crate) fn as_newest_version(state: Option<pb::VersionState>) -> Option<pb::VersionState> {
    let pb::VersionState { locked_until, has_legal_hold, .. } = state?;
    pb::VersionState { locked_until, has_legal_hold, ..Default::default() }.if_set()
}

/// Builds the directory entry of a file that is published with the version settings in `new`. `is_object`
/// means that the file is a regular file and not a placeholder.
///
/// # Errors
/// Fails if `new` requests a lock on a file that cannot be locked.
pub(crate) fn new_edge(
    new: Option<pb::NewVersion>,
    directory: InodeId,
    is_object: bool,
) -> Result<pb::EdgeRow, pb::Error> {
    let Some(pb::NewVersion { locked_until, has_legal_hold, stands_for }) = new else {
        return Ok(pb::EdgeRow::default());
    };
    if !is_object || directory.is_anchor() {
        return Err(ShardError::Malformed.with("only a regular file without hard links can be locked"));
    }
    Ok(pb::EdgeRow {
        version: pb::VersionState { locked_until, has_legal_hold, ..Default::default() }.if_set(),
        key_state: pb::KeyState { stands_for, ..Default::default() }.if_set(),
        ..Default::default()
    })
}

/// Returns whether S3 treats the living entry as an object.
pub(crate) fn is_object(row: &pb::EdgeRow) -> bool {
    InodeId(row.target).is_file() && !row.placeholder
}

impl ApplyContext<'_, '_> {
    /// Like [`ApplyContext::directory`], but also accepts a removed directory, because versions outlive their
    /// directory.
    pub fn directory_of_versions(&self, id: u64) -> Result<(InodeId, pb::DirectoryRow), OpError> {
        let directory = local_directory(self.shard, id)?;
        let row: Option<pb::DirectoryRow> = schema::get(&*self.tx, &schema::directory_key(directory))?;
        match row {
            Some(row) if row.owner == 0 && row.transaction == 0 && !directory.is_anchor() => {
                Ok((directory, row))
            }
            _ => self.directory(id),
        }
    }

    /// Loads a version that a writer has listed. It must not be locked by a transaction.
    pub fn version<'a>(
        &self,
        directory: InodeId,
        entry: &'a pb::VersionEntry,
    ) -> Result<VersionEdgeRow<'a>, OpError> {
        let name = &entry.name[..];
        let changed = || OpError::from(ShardError::Changed.with(quoted(name)));
        if entry.died_at == 0 {
            let row = self.edge(directory, name)?.ok_or_else(changed)?;
            not_locked(&row, name, TransactionId(0))?;
            let is_listed = row.target == entry.target && is_object(&row);
            return if is_listed { Ok(VersionEdgeRow::Living(name, row)) } else { Err(changed()) };
        }
        let death = DeadEdgeRef { directory, name, died_at: Time(entry.died_at) };
        let row = match self.dead_edge(death, entry.target, TransactionId(0)) {
            Err(OpError::Refused(error)) if error.code == ShardError::NotFound.code() => {
                return Err(changed());
            }
            found => found?,
        };
        let is_dropped = row.version.is_some_and(|state| state.is_dropped);
        let is_listed = (row.owned || has_left(&row)) && InodeId(row.target).is_file() && !is_dropped;
        if is_listed { Ok(VersionEdgeRow::Dead(death, row)) } else { Err(changed()) }
    }

    pub fn set_version_state(
        &mut self,
        directory: InodeId,
        version: VersionEdgeRow<'_>,
        state: pb::VersionState,
    ) -> Result<(), TableError> {
        match version {
            VersionEdgeRow::Living(name, row) => {
                self.put(schema::living_key(directory, name), &pb::EdgeRow { version: state.if_set(), ..row })
            }
            VersionEdgeRow::Dead(death, row) => {
                // Record the change in the totals, because the garbage collector does not reread a large
                // directory until its totals show a change (GC-15).
                self.note_change(directory, false)?;
                self.put(death.key(), &pb::DeadEdgeRow { version: state.if_set(), ..row })
            }
        }
    }

    /// Returns whether an S3 object exists under `name`. Fails if a transaction has locked the entry, because
    /// the object may have been moved away already.
    pub fn has_object(&self, directory: InodeId, name: &[u8]) -> Result<bool, OpError> {
        let Some(row) = self.edge(directory, name)?.filter(is_object) else { return Ok(false) };
        not_locked(&row, name, TransactionId(0))?;
        Ok(true)
    }

    /// Returns the version state of `moved` after a rename that replaces `replaced`. A rename between the two
    /// entry names of one S3 key preserves the version, unless that would order it before the version that it
    /// replaces.
    pub fn state_after_rename(
        &self,
        op: &pb::Rename,
        moved: &pb::EdgeRow,
        replaced: Option<&pb::EdgeRow>,
    ) -> Option<pb::VersionState> {
        if self.meta().level < LEVEL_0_4_0 || !is_object(moved) || !is_same_key(&op.old_name, &op.new_name) {
            return None;
        }
        match replaced {
            None => as_same_version(moved.version, moved.created_at),
            Some(_) => as_newest_version(moved.version),
        }
    }
}
