//! Current and deleted directory entries (living and dead edges). Only this module, [`crate::dead_edges`],
//! [`crate::removal`] and [`crate::versions`] modify their tables, L and X.
//!
//! A placeholder is a current entry that never appears in history (SH-23). It is not visible at any past
//! instant, and it leaves no deleted entry.

use bytes::Bytes;
use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{ApplyContext, OpError, check_name};
use crate::dead_edges::DeadEdgeRef;
use crate::ops::purge_file;
use crate::schema::{self, Key};
use crate::tally::OwningEntry;

/// Describes how a directory entry is deleted, replaced or moved away.
struct EdgeEnd {
    owned: bool,
    went_to: Option<pb::OtherName>,
    /// The inode that has the name afterwards, or null if the name becomes free.
    next: InodeId,
}

impl ApplyContext<'_, '_> {
    /// Validates `name` and returns the current directory entry with that name.
    pub fn edge(&self, directory: InodeId, name: &[u8]) -> Result<Option<pb::EdgeRow>, OpError> {
        check_name(name)?;
        Ok(schema::get(&*self.tx, &schema::living_key(directory, name))?)
    }

    /// Loads a current directory entry. The entry must exist, and be unlocked or locked by `transaction` (0
    /// requires it to be unlocked).
    pub fn free_edge(
        &self,
        directory: InodeId,
        name: &[u8],
        transaction: TransactionId,
    ) -> Result<pb::EdgeRow, OpError> {
        let edge = self.edge(directory, name)?.ok_or_else(|| ShardError::NotFound.with(quoted(name)))?;
        not_locked(&edge, name, transaction)?;
        Ok(edge)
    }

    /// Returns the directory entry that `target` would replace under this name. Fails if that entry cannot be
    /// replaced.
    pub fn replaceable(
        &self,
        directory: InodeId,
        name: &[u8],
        target: InodeId,
        replace: i32,
        transaction: TransactionId,
    ) -> Result<Option<pb::EdgeRow>, OpError> {
        let replace = pb::Replace::try_from(replace)
            .map_err(|_| ShardError::Malformed.with(format_args!("replace {replace}")))?;
        let Some(old) = self.edge(directory, name)? else { return Ok(None) };
        // A locked entry may already have been moved away.
        not_locked(&old, name, transaction)?;
        let refusal = match (replace, target.is_directory(), InodeId(old.target).is_directory()) {
            (pb::Replace::Refuse, ..) | (_, true, true) => Some(ShardError::Exists),
            (_, false, true) => Some(ShardError::IsDirectory),
            (_, true, false) => Some(ShardError::NotDirectory),
            // In the hidden directory of a hard-linked file (anchor), only a regular file can be replaced,
            // because only a regular file has versions.
            _ if directory.is_anchor() && !(target.is_file() && InodeId(old.target).is_file()) => {
                Some(ShardError::Exists)
            }
            (_, false, false) => None,
        };
        if let Some(refusal) = refusal {
            return Err(refusal.with(quoted(name)).into());
        }
        Ok(Some(old))
    }

    /// Creates a directory entry for `target` at the current instant. `old` is the entry that had the name,
    /// which is deleted at the same instant. `came_from` is the target's previous name.
    pub fn link(
        &mut self,
        directory: InodeId,
        name: &[u8],
        target: InodeId,
        old: Option<&pb::EdgeRow>,
        came_from: Option<pb::OtherName>,
    ) -> Result<pb::write_result::Result, TableError> {
        let new = pb::EdgeRow { target: target.0, came_from, ..Default::default() };
        self.link_as(directory, name, new, old)
    }

    /// Creates a directory entry like [`ApplyContext::link`], but takes the row of the new entry and stamps
    /// it with the current instant.
    pub fn link_as(
        &mut self,
        directory: InodeId,
        name: &[u8],
        new: pb::EdgeRow,
        old: Option<&pb::EdgeRow>,
    ) -> Result<pb::write_result::Result, TableError> {
        if let Some(old) = old {
            let end = EdgeEnd { owned: true, went_to: None, next: InodeId(new.target) };
            self.add_dead_edge(DeadEdgeRef { directory, name, died_at: self.time }, old, end)?;
        }
        let inode = new.target;
        let created_at = self.time.0;
        self.put_living_edge(directory, name, pb::EdgeRow { created_at, ..new })?;
        let replaced = old.map_or(0, |old| old.target);
        Ok(pb::write_result::Result::Link(pb::LinkReply { inode, replaced, created_at }))
    }

    /// Writes a new directory entry. For a new file, `row` already carries the file's `size`.
    fn put_living_edge(
        &mut self,
        directory: InodeId,
        name: &[u8],
        mut row: pb::EdgeRow,
    ) -> Result<(), TableError> {
        if InodeId(row.target).is_link() {
            self.mark_link(InodeId(row.target), true, Time(row.created_at))?;
        } else if row.came_from.is_some() {
            self.renamed(InodeId(row.target))?;
        }
        self.note_change(directory, false)?;
        self.index_birth(directory, name, Time(row.created_at))?;
        row.key_state = self.key_state_at_birth(directory, &row);
        row.size = self.count_entry(OwningEntry::living(directory, name, &row))?;
        self.put(schema::living_key(directory, name), &row)
    }

    /// Updates the change time of a moved inode. Inodes on other shards are not updated.
    fn renamed(&mut self, target: InodeId) -> Result<(), TableError> {
        if target.shard() != self.shard {
            return Ok(());
        }
        let changed_at = self.changed_at();
        if target.is_directory() {
            let key = schema::directory_key(target);
            let row: Option<pb::DirectoryRow> = schema::get(&*self.tx, &key)?;
            row.map_or(Ok(()), |row| self.put(key, &pb::DirectoryRow { changed_at, ..row }))
        } else {
            let key = schema::file_key(target);
            let row: Option<pb::FileRow> = schema::get(&*self.tx, &key)?;
            row.map_or(Ok(()), |row| self.put(key, &pb::FileRow { changed_at, ..row }))
        }
    }

    /// Builds the reference to the other name of a moved entry. Returns `None` below the feature level that
    /// records it.
    pub fn other_name(&self, directory: InodeId, name: &[u8]) -> Option<pb::OtherName> {
        let other =
            || pb::OtherName { directory: directory.0, name: Bytes::copy_from_slice(name), died_at: 0 };
        self.has_past().then(other)
    }

    /// Points the name at `target` from instant `at` on, and deletes the entry `old` at that instant. The
    /// inode of `old` continues under the `other` name, where the target was before.
    pub fn exchange(
        &mut self,
        directory: InodeId,
        name: &[u8],
        old: &pb::EdgeRow,
        target: InodeId,
        at: Time,
        other: Option<pb::OtherName>,
    ) -> Result<(), TableError> {
        let end = EdgeEnd { owned: false, went_to: other.clone(), next: target };
        self.add_dead_edge(DeadEdgeRef { directory, name, died_at: at }, old, end)?;
        // Record in the name index that a change may have been missed: the new entry is backdated, and its
        // target may have changed since then.
        if old.transaction != 0 {
            self.index_unlock(directory)?;
        }
        let key_state = Some(pb::KeyState { was_exchanged: true, ..Default::default() });
        let row = pb::EdgeRow {
            target: target.0,
            created_at: at.0,
            came_from: other,
            key_state,
            ..Default::default()
        };
        self.put_living_edge(directory, name, row)
    }

    /// Locks a current directory entry for `transaction`, or unlocks it if `transaction` is 0. A locked entry
    /// is not counted in the directory's totals, because a move is acknowledged while its old name is still
    /// locked.
    pub fn lock_edge(
        &mut self,
        directory: InodeId,
        name: &[u8],
        row: pb::EdgeRow,
        transaction: u64,
    ) -> Result<(), TableError> {
        let owner = OwningEntry::living(directory, name, &row);
        self.note_change(directory, false)?;
        if transaction == 0 {
            self.index_unlock(directory)?;
        }
        self.uncount_entry(owner)?;
        let size = if transaction == 0 { self.count_entry(owner)? } else { None };
        self.put(schema::living_key(directory, name), &pb::EdgeRow { transaction, size, ..row })
    }

    /// Records `old` as a deleted entry. The caller removes or overwrites the current entry.
    fn add_dead_edge(
        &mut self,
        DeadEdgeRef { directory, name, died_at }: DeadEdgeRef<'_>,
        old: &pb::EdgeRow,
        EdgeEnd { owned, went_to, next }: EdgeEnd,
    ) -> Result<(), TableError> {
        let is_kept = owned && !old.placeholder;
        self.note_change(directory, is_kept)?;
        self.index_death(DeadEdgeRef { directory, name, died_at }, old)?;
        let size = if is_kept {
            self.count_death(OwningEntry::living(directory, name, old))?
        } else {
            self.uncount_entry(OwningEntry::living(directory, name, old)).map(|()| None)?
        };
        if old.placeholder {
            // No deleted entry will own the placeholder's file, so purge the file now unless it continues
            // under another name.
            return if owned { purge_file::purge(self, InodeId(old.target)) } else { Ok(()) };
        }
        if owned {
            self.mark_link(InodeId(old.target), false, died_at)?;
        }
        // Record the access areas that the target inode stays in, so that marking another area does not hide
        // the entry from the users of these areas (AR-6).
        let target_areas = if !owned && InodeId(old.target).shard() != self.shard && self.checks_areas() {
            crate::areas::of(&*self.tx, directory)?.unwrap_or_default()
        } else {
            Vec::new()
        };
        let mut row = pb::DeadEdgeRow {
            target: old.target,
            created_at: old.created_at,
            owned,
            came_from: old.came_from.clone(),
            went_to,
            thinned: old.thinned,
            transaction: 0,
            size,
            ended_by: if self.has_totals() { self.by.clone() } else { String::new() },
            target_areas,
            version: old.version,
            key_state: old.key_state,
            dropped: old.dropped.clone(),
        };
        self.note_departure(directory, &mut row);
        if !next.is_file() {
            self.note_gap(directory, &mut row);
        }
        self.has_buried |= self.has_past();
        self.put(schema::dead_key(directory, name, died_at), &row)
    }

    /// Adds a delete marker, an entry that is both created and deleted at the current instant (SH-29). The
    /// name must be free.
    pub fn add_marker(&mut self, directory: InodeId, name: &[u8], file: InodeId) -> Result<(), TableError> {
        let version = Some(pb::VersionState { is_marker: true, ..Default::default() });
        let row = pb::EdgeRow { target: file.0, created_at: self.time.0, version, ..Default::default() };
        self.close_gap(directory, name)?;
        let end = EdgeEnd { owned: true, went_to: None, next: InodeId::NULL };
        self.add_dead_edge(DeadEdgeRef { directory, name, died_at: self.time }, &row, end)
    }

    /// Turns a current directory entry into a deleted one. `died_at` is either now, or an earlier instant
    /// since which no reader could have seen the entry as current.
    pub fn unlink(
        &mut self,
        directory: InodeId,
        name: &[u8],
        old: &pb::EdgeRow,
        owned: bool,
        died_at: Time,
        went_to: Option<pb::OtherName>,
    ) -> Result<(), TableError> {
        self.add_dead_edge(
            DeadEdgeRef { directory, name, died_at },
            old,
            EdgeEnd { owned, went_to, next: InodeId::NULL },
        )?;
        self.tx.delete(schema::living_key(directory, name))
    }
}

pub(crate) fn not_locked(edge: &pb::EdgeRow, name: &[u8], transaction: TransactionId) -> Result<(), OpError> {
    if edge.transaction != 0 && edge.transaction != transaction.0 {
        return Err(ShardError::Locked.with(quoted(name)).into());
    }
    Ok(())
}

/// Quotes and escapes a name for use in messages.
pub(crate) fn quoted(name: &[u8]) -> String {
    format!("'{}'", name.escape_ascii())
}

/// The result of resolving a name at an instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lookup {
    Nothing,
    /// No entry was found, but old versions of the name have been collected.
    Thinned,
    Edge(VisibleEdge),
}

/// A directory entry that was visible at an instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VisibleEdge {
    pub target: InodeId,
    pub created_at: u64,
    /// When the entry was deleted. Unset if it is still current, as far as this shard knows.
    pub died_at: Time,
    /// If nonzero, a move transaction that may have removed the entry by the instant of the lookup.
    pub locked_by: u64,
    /// Set if the entry is a placeholder and the lookup is for a past instant. The entry is then visible only
    /// if the transaction that locks it has exchanged it.
    pub is_hidden: bool,
    /// Set only for lookups of the present, because changes to the version state are not recorded in history.
    pub version: Option<pb::VersionState>,
    pub key_state: Option<pb::KeyState>,
}

/// Returns the current or deleted directory entry of a name that was visible at instant `at` (0 means now).
///
/// The current entry is visible from `created_at` on. For earlier instants, only the first entry that was
/// deleted after `at` can match, because the intervals of a name do not overlap (SH-5).
pub(crate) fn resolve(
    table: &dyn Table,
    directory: InodeId,
    name: &[u8],
    at: Time,
) -> Result<Lookup, TableError> {
    let living: Option<pb::EdgeRow> = schema::get(table, &schema::living_key(directory, name))?;
    let missing = |thinned: bool| if thinned { Lookup::Thinned } else { Lookup::Nothing };
    if at.is_unset() || living.as_ref().is_some_and(|edge| edge.created_at <= at.0) {
        return Ok(living.map_or(Lookup::Nothing, |edge| {
            Lookup::Edge(VisibleEdge {
                target: InodeId(edge.target),
                created_at: edge.created_at,
                died_at: Time::ZERO,
                locked_by: edge.transaction,
                is_hidden: edge.placeholder && !at.is_unset(),
                version: edge.version.filter(|_| at.is_unset()),
                key_state: edge.key_state.filter(|_| at.is_unset()),
            })
        }));
    }
    if at == Time::MAX {
        return Ok(Lookup::Nothing);
    }
    let from = schema::dead_key(directory, name, at.next());
    let to = schema::dead_name_end(directory, name);
    let Some((key, value)) = table.page(&from, &to, 1)?.into_iter().next() else {
        return Ok(missing(living.is_some_and(|edge| edge.thinned)));
    };
    let Some(Key::Dead(_, _, died_at)) = Key::parse(&key) else {
        return Err(TableError("a key of the dead map is invalid".to_owned()));
    };
    let edge: pb::DeadEdgeRow = schema::decode(value)?;
    let target = InodeId(edge.target);
    let created_at = edge.created_at;
    let seen = VisibleEdge {
        target,
        created_at,
        died_at,
        locked_by: 0,
        is_hidden: false,
        version: None,
        key_state: None,
    };
    Ok(if created_at <= at.0 { Lookup::Edge(seen) } else { missing(edge.thinned) })
}
