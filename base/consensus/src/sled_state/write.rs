//! Writes the changes of a group. If a key range (leaf) has few changes, they are stored individually in
//! sled, as loose rows. If it has many, its rows are rewritten into new pages.
//!
//! A sled batch would block all readers in the process. So the changes are first all recorded in one sled
//! entry (the group's head), and then applied one by one. sled recovers its writes in order, so after a
//! crash, startup finds either none of the changes, or the entry from which it can finish them (CO-2).

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;

use eggs_consensus_core::{AppliedRow, StorageError};

use super::leaf::{Leaf, LeafLayout, PackedRows, merge, stored_bytes};
use super::page_files::{Appender, FreeSpaceCheck, PageLocation, require_space};
use super::stored::{SledChange, SledKeyKind, StoredGroup, tagged, untagged};
use super::view::Changes;

/// Target size of the rows in a page, unless a single row is larger. Reading one row requires reading its
/// whole page.
const PAGE_BYTES: usize = 8 << 10;
/// A leaf smaller than this is merged with the next leaf when it is written.
const PAGE_BYTES_MIN: usize = PAGE_BYTES / 8;
/// Maximum number and total size of the changed rows of one key range (leaf) that are stored individually in
/// sled. A leaf that exceeds either limit gets a new page, because sled writes each byte about five times.
const LOOSE_ROWS_MAX: usize = 16;
const LOOSE_BYTES_MAX: usize = PAGE_BYTES / 4;
/// A key range (leaf) is rewritten into a new page if more than `1 / DELETED_SHARE` of its page's rows are
/// deleted, even if that is a small number, because the page may consist of only a few large rows.
const DELETED_SHARE: usize = 4;
/// Approximate number of times that sled writes each byte of a change, including the copy that is first
/// recorded for crash recovery.
const SLED_FACTOR: u64 = 6;

type RowChange<'a> = (&'a [u8], Option<&'a [u8]>);

/// The changes that a write will make to sled. The pages that they reference are already durable.
pub(super) struct GroupWritePlan<'a> {
    stored: &'a StoredGroup,
    has_room: FreeSpaceCheck<'a>,
    appender: Option<Appender<'a>>,
    changes: Vec<SledChange>,
}

impl<'a> GroupWritePlan<'a> {
    /// Plans a write and appends its pages, without changing anything that readers or a restart would see. A
    /// small change may require a whole page, so only planning can determine whether there is enough free
    /// space.
    pub(super) fn new(
        stored: &'a StoredGroup,
        changes: &Changes,
        has_room: FreeSpaceCheck<'a>,
    ) -> Result<GroupWritePlan<'a>, StorageError> {
        let mut plan = GroupWritePlan { stored, has_room, appender: None, changes: Vec::new() };
        let mut rest = changes.into_iter().map(|(key, value)| (&key[..], value.as_deref())).peekable();
        while let Some(&(key, _)) = rest.peek() {
            let leaf = stored.leaf(key, false)?;
            let own = take_within(&leaf.layout, &mut rest);
            if stays_loose(&leaf.layout, &own) {
                let loose = |(key, value): RowChange<'_>| SledChange {
                    key: stored.key(SledKeyKind::Loose, key),
                    value: Some(tagged(value)),
                };
                plan.changes.extend(own.into_iter().map(loose));
            } else {
                plan.pack(leaf, own, &mut rest)?;
            }
        }
        let bytes = |change: &SledChange| change.key.len() + change.value.as_ref().map_or(0, Vec::len);
        let for_sled = SLED_FACTOR * plan.changes.iter().map(bytes).sum::<usize>() as u64;
        let ready = match &mut plan.appender {
            Some(appender) => appender.keep(for_sled),
            None => require_space(has_room, for_sled),
        };
        ready.map_err(|error| stored.failed(error))?;
        Ok(plan)
    }

    /// Replaces a leaf with new pages. If few of its rows remain, they are merged with the rows of the
    /// following leaves.
    fn pack<'c>(
        &mut self,
        mut leaf: Arc<Leaf>,
        mut own: Vec<RowChange<'c>>,
        rest: &mut Peekable<impl Iterator<Item = RowChange<'c>>>,
    ) -> Result<(), StorageError> {
        let stored = self.stored;
        let mut rows = PackedRows::default();
        let mut replaced = Vec::new();
        loop {
            let changes = own.iter().map(|&(key, value)| (key, value));
            merge(leaf.rows.iter(), changes).for_each(|(key, value)| rows.push(key, value));
            let next = leaf.layout.bounds.upper.clone().filter(|_| rows.bytes().len() < PAGE_BYTES_MIN);
            replaced.push(leaf.layout.clone());
            let Some(next) = next else { break };
            leaf = stored.leaf(&next, false)?;
            own = take_within(&leaf.layout, rest);
        }
        let leaves = self.write_pages(&replaced[0].bounds.lower, &rows)?;
        // Add the new key ranges (leaves) from last to first. Each then takes over only its own keys, while
        // an old page still serves all lower keys.
        let add = |(lower, place): (&Vec<u8>, &PageLocation)| SledChange {
            key: stored.key(SledKeyKind::Leaf, lower),
            value: Some(place.to_bytes()),
        };
        self.changes.extend(leaves.iter().rev().map(add));
        let old = replaced.iter().map(|layout| &layout.bounds.lower[..]);
        let gone = old
            .filter(|lower| !leaves.contains_key(*lower))
            .map(|lower| stored.key(SledKeyKind::Leaf, lower));
        let loose =
            replaced.iter().flat_map(LeafLayout::loose).map(|(key, _)| stored.key(SledKeyKind::Loose, key));
        self.changes.extend(gone.chain(loose).map(|key| SledChange { key, value: None }));
        Ok(())
    }

    /// Splits rows into pages of roughly equal size and appends them. Returns their locations by lower bound.
    /// The first page's lower bound is `lower`.
    fn write_pages(
        &mut self,
        lower: &[u8],
        rows: &PackedRows,
    ) -> Result<BTreeMap<Vec<u8>, PageLocation>, StorageError> {
        let total = rows.bytes().len();
        let length = total.div_ceil(total.div_ceil(PAGE_BYTES).max(1));
        let mut leaves = BTreeMap::new();
        let mut lower = lower;
        let mut page = PackedRows::default();
        for (key, value) in rows.iter() {
            if !page.bytes().is_empty() && page.bytes().len() + stored_bytes(key, value) / 2 > length {
                leaves.insert(lower.to_vec(), self.append(&std::mem::take(&mut page))?);
                lower = key;
            }
            page.push(key, value);
        }
        if total > 0 {
            leaves.insert(lower.to_vec(), self.append(&page)?);
        }
        Ok(leaves)
    }

    fn append(&mut self, page: &PackedRows) -> Result<PageLocation, StorageError> {
        let failed = |error| self.stored.failed(error);
        let appender = match &mut self.appender {
            Some(appender) => appender,
            none => none.insert(self.stored.appender(false, self.has_room).map_err(failed)?),
        };
        appender.add(&page.to_page(), page.count()).map_err(failed)
    }

    /// Applies the planned changes. After a failure, the group's stored rows must be verified again.
    pub(super) fn carry_out(self, applied: &AppliedRow) -> Result<(), StorageError> {
        let head = GroupHead { applied: applied.clone(), unfinished: self.changes };
        if !head.unfinished.is_empty() {
            head.write(self.stored)?;
        }
        head.finish(self.stored)?;
        // Flush if pages were written, because a restart would have to reapply many commands if sled kept
        // these changes in its buffer.
        self.appender.map_or(Ok(()), |_| self.stored.database.flush())
    }
}

fn take_within<'c>(
    layout: &LeafLayout,
    rest: &mut Peekable<impl Iterator<Item = RowChange<'c>>>,
) -> Vec<RowChange<'c>> {
    std::iter::from_fn(|| rest.next_if(|(key, _)| layout.bounds.ends_after(key))).collect()
}

fn stays_loose(layout: &LeafLayout, changes: &[RowChange<'_>]) -> bool {
    if changes.len() > LOOSE_ROWS_MAX {
        return false;
    }
    let loose: BTreeMap<&[u8], Option<&[u8]>> =
        layout.loose().chain(changes.iter().map(|&(key, value)| (key, value))).collect();
    let bytes: usize = loose.iter().map(|(key, value)| stored_bytes(key, value.unwrap_or_default())).sum();
    let deletions = loose.values().filter(|value| value.is_none()).count();
    let frees_much = |page: PageLocation| {
        DELETED_SHARE * deletions > page.rows as usize || page.length as usize > 2 * PAGE_BYTES
    };
    loose.len() <= LOOSE_ROWS_MAX && bytes <= LOOSE_BYTES_MAX && !layout.page.is_some_and(frees_much)
}

/// A group's head record in sled: its applied log position, and the changes that must still be made for the
/// stored rows to match that position.
pub(super) struct GroupHead {
    applied: AppliedRow,
    unfinished: Vec<SledChange>,
}

impl GroupHead {
    /// Reads a group's head record, which holds its applied log position and any unfinished changes. Returns
    /// `None` if the group has no valid head record.
    pub(super) fn read(stored: &StoredGroup) -> Result<Option<GroupHead>, StorageError> {
        let bytes = stored.database.read(|tree| tree.get(stored.key(SledKeyKind::Head, &[])))?;
        Ok(bytes.and_then(|bytes| GroupHead::parse(&bytes)))
    }

    fn parse(bytes: &[u8]) -> Option<GroupHead> {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let (applied, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let change = |(key, value): (&[u8], &[u8])| SledChange {
            key: key.to_vec(),
            value: untagged(value).map(<[u8]>::to_vec),
        };
        let unfinished = PackedRows::parse(rest.to_vec())?.iter().map(change).collect();
        Some(GroupHead { applied: AppliedRow::from_bytes(applied)?, unfinished })
    }

    fn write(&self, stored: &StoredGroup) -> Result<(), StorageError> {
        let applied = self.applied.to_bytes();
        let mut unfinished = PackedRows::default();
        for change in &self.unfinished {
            unfinished.push(&change.key, &tagged(change.value.as_deref()));
        }
        let value = [&(applied.len() as u32).to_le_bytes()[..], &applied, unfinished.bytes()].concat();
        stored.database.writer().set(&stored.key(SledKeyKind::Head, &[]), Some(&value)).map(drop)
    }

    /// Applies the unfinished changes. This is safe even if some of them have already been applied.
    pub(super) fn finish(mut self, stored: &StoredGroup) -> Result<AppliedRow, StorageError> {
        std::mem::take(&mut self.unfinished).iter().try_for_each(|change| stored.change(change))?;
        self.write(stored)?;
        Ok(self.applied)
    }
}
