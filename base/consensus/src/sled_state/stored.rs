//! The stored rows of one group, in sled and in the group's pages. Any number of threads may read them while
//! one thread writes.
//!
//! ```text
//! group 0         u32 length, the applied log position, and the unfinished changes of a write in progress
//! group 1 key     a leaf (key range) begins at this key; the value locates its page. The first begins at the empty key
//! group 2 key     a loose row, which overrides the page of its leaf: 1 and the value, or 0 if the row is deleted
//! ```
//!
//! `group` is two bytes, big-endian. The key of a leaf is [`escaped`]. A page may contain rows outside the
//! bounds of its leaf, which are ignored.

use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use eggs_consensus_core::{GroupId, StorageError};
use eggs_machine::{Row, Table, TableError};
use parking_lot::RwLock;
use sled::IVec;

use super::SledStateShared;
use super::cache::GroupCache;
use super::database::Database;
use super::leaf::{Bounds, Leaf, LeafLayout, PackedRows, merge, stored_bytes};
use super::page_files::{self, Appender, FreeSpaceCheck, PageFiles, PageLocation};

/// Number of leaves that a scan adds to the cache. Later leaves are not cached, so that a long scan does not
/// evict leaves that are in use.
const CACHED_PER_SCAN: usize = 2;
const PREFIX_BYTES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SledKeyKind {
    Head = 0,
    Leaf = 1,
    Loose = 2,
}

/// A single change to sled. After each such change, the group's rows are the same as before, except for the
/// rows that the write modifies.
pub(super) struct SledChange {
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Vec<u8>>,
}

pub(super) fn tagged(value: Option<&[u8]>) -> Vec<u8> {
    value.map_or_else(|| vec![0], |value| [&[1], value].concat())
}

pub(super) fn untagged(value: &[u8]) -> Option<&[u8]> {
    value.strip_prefix(&[1])
}

/// Inserts a 0 after each byte 255, which preserves the order of keys. This works around a sled bug: its
/// backward search loops and then panics if a tree node begins at a key with four consecutive bytes of 255.
fn escaped(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len());
    for &byte in key {
        escaped.push(byte);
        if byte == u8::MAX {
            escaped.push(0);
        }
    }
    escaped
}

fn unescaped(key: &[u8]) -> Vec<u8> {
    let before = std::iter::once(0).chain(key.iter().copied());
    key.iter().zip(before).filter(|&(_, before)| before != u8::MAX).map(|(&byte, _)| byte).collect()
}

pub(super) struct StoredGroup {
    pub(super) group: GroupId,
    pub(super) common: Arc<SledStateShared>,
    pub(super) database: Arc<Database>,
    /// The group's page files. This lock is also held for each change to sled, so that a reader sees a
    /// consistent set of entries for a leaf.
    pub(super) files: RwLock<PageFiles>,
    /// Total size of the pages that sled references.
    pub(super) page_bytes: AtomicU64,
    cache: GroupCache,
}

impl StoredGroup {
    pub(super) fn new(
        group: GroupId,
        common: &Arc<SledStateShared>,
        database: &Arc<Database>,
    ) -> StoredGroup {
        StoredGroup {
            group,
            common: Arc::clone(common),
            database: Arc::clone(database),
            files: RwLock::default(),
            page_bytes: AtomicU64::new(0),
            cache: common.cache.add_group(),
        }
    }

    pub(super) fn key(&self, kind: SledKeyKind, key: &[u8]) -> Vec<u8> {
        let of_leaf = (kind == SledKeyKind::Leaf).then(|| escaped(key));
        [&self.group.0.to_be_bytes()[..], &[kind as u8], of_leaf.as_deref().unwrap_or(key)].concat()
    }

    pub(super) fn path(&self, number: u32) -> PathBuf {
        page_files::path(&self.common.pages, self.group, number)
    }

    pub(super) fn failed(&self, error: impl std::fmt::Display) -> StorageError {
        StorageError::of_state(format!("{}: rows of {}: {error}", self.common.pages.display(), self.group))
    }

    /// Reads from sled the layout of the leaf that contains `key`. The caller must hold the `files` lock, or
    /// be the group's writer.
    pub(super) fn layout(&self, key: &[u8]) -> Result<LeafLayout, StorageError> {
        let leaves = self.key(SledKeyKind::Leaf, &[]);
        let at = self.key(SledKeyKind::Leaf, key);
        let loose = self.key(SledKeyKind::Loose, &[]);
        let bound = |key: &IVec| Bytes::from(unescaped(&key[PREFIX_BYTES..]));
        let (first, bounds, loose) = self.database.read(|tree| {
            let first = tree.range(&leaves[..]..=&at[..]).next_back().transpose()?;
            let later = (Bound::Excluded(&at[..]), Bound::Excluded(&loose[..]));
            let next = tree.range::<&[u8], _>(later).next().transpose()?;
            let lower = first.as_ref().map(|(key, _)| bound(key)).unwrap_or_default();
            let bounds = Bounds { lower, upper: next.map(|(key, _)| bound(&key)) };
            let mut rows = Vec::new();
            for row in tree.range(self.key(SledKeyKind::Loose, &bounds.lower)..) {
                let (key, value) = row?;
                if !key.strip_prefix(&loose[..]).is_some_and(|key| bounds.ends_after(key)) {
                    break;
                }
                rows.push((
                    Bytes::copy_from_slice(&key[PREFIX_BYTES..]),
                    untagged(&value).map(Bytes::copy_from_slice),
                ));
            }
            Ok((first, bounds, rows))
        })?;
        let page = first.map(|(_, place)| {
            PageLocation::from_bytes(&place).ok_or_else(|| self.failed("a leaf has no page"))
        });
        Ok(LeafLayout { bounds, page: page.transpose()?, loose })
    }

    /// Reads the rows of one key range (a leaf): the rows of its page, merged with the later changes that are
    /// stored individually in sled (loose rows).
    pub(super) fn rows(&self, files: &PageFiles, layout: &LeafLayout) -> Result<PackedRows, StorageError> {
        let page = layout.page.map(|place| files.read_rows(place)).transpose();
        let page = page.map_err(|error| self.failed(error))?.unwrap_or_default();
        let bounds = &layout.bounds;
        let is_within = |(key, _): &(&[u8], &[u8])| bounds.lower[..] <= **key && bounds.ends_after(key);
        if layout.loose.is_empty() && page.iter().all(|row| is_within(&row)) {
            return Ok(page);
        }
        let loose_bytes =
            layout.loose().map(|(key, value)| stored_bytes(key, value.unwrap_or_default())).sum();
        let mut rows = page.empty_with_extra_capacity(layout.loose.len(), loose_bytes);
        merge(page.iter().filter(is_within), layout.loose()).for_each(|(key, value)| rows.push(key, value));
        Ok(rows)
    }

    /// Returns the leaf that contains `key`. If `is_cached` is true, a leaf that had to be read is added to
    /// the cache.
    pub(super) fn leaf(&self, key: &[u8], is_cached: bool) -> Result<Arc<Leaf>, TableError> {
        if let Some(leaf) = self.cache.get(key) {
            return Ok(leaf);
        }
        let files = self.files.read();
        let read = self.layout(key).and_then(|layout| Ok(Leaf { rows: self.rows(&files, &layout)?, layout }));
        let leaf = Arc::new(read.map_err(|error| self.common.report(&error))?);
        if is_cached {
            self.cache.insert(&leaf);
        }
        Ok(leaf)
    }

    /// Applies one change to sled and updates the cache. Only the group's single writer may call this.
    pub(super) fn change(&self, change: &SledChange) -> Result<(), StorageError> {
        // Acquiring the writer may block for a long time, so do it before taking the lock that readers need.
        let writer = self.database.writer();
        let _unread = self.files.write();
        let before = writer.set(&change.key, change.value.as_deref())?;
        let (prefix, key) = change.key.split_at_checked(PREFIX_BYTES).unwrap_or_default();
        if prefix.last() == Some(&(SledKeyKind::Leaf as u8)) {
            let length = |place: Option<&[u8]>| {
                place.and_then(PageLocation::from_bytes).map_or(0, |it| it.length.into())
            };
            self.page_bytes.fetch_add(length(change.value.as_deref()), Relaxed);
            self.page_bytes.fetch_sub(length(before.as_deref()), Relaxed);
            self.cache.forget_around(&unescaped(key));
        } else if let Some(value) = &change.value {
            self.cache.update(key, |leaf| leaf.with_loose(key, untagged(value)));
        } else {
            self.cache.forget(key);
        }
        Ok(())
    }

    /// Returns an appender for the newest page file, or for a new file if `is_new` is true.
    pub(super) fn appender<'a>(
        &self,
        is_new: bool,
        has_room: FreeSpaceCheck<'a>,
    ) -> io::Result<Appender<'a>> {
        let newest = self.files.read().0.keys().next_back().copied();
        let number = newest.map_or(0, |newest| newest + u32::from(is_new));
        let file = page_files::open(&self.path(number))?;
        if newest != Some(number) {
            let for_readers = file.try_clone()?;
            self.files.write().0.insert(number, for_readers);
        }
        Appender::new(file, number, has_room)
    }

    pub(super) fn remove_file(&self, number: u32) -> Result<(), StorageError> {
        // Close the file outside the lock: closing it frees its blocks, and readers should not wait for that.
        let file = self.files.write().0.remove(&number);
        drop(file);
        std::fs::remove_file(self.path(number)).map_err(|error| self.failed(error))
    }
}

impl Table for StoredGroup {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        Ok(self.leaf(key, true)?.get(key))
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        let mut rows = Vec::new();
        let mut leaves = 0;
        let mut next: Option<Bytes> = None;
        loop {
            let from = next.as_deref().unwrap_or(from);
            if rows.len() == limit || (!to.is_empty() && from >= to) {
                return Ok(rows);
            }
            let leaf = self.leaf(from, leaves < CACHED_PER_SCAN)?;
            leaf.copy_rows(from, to, limit - rows.len(), &mut rows);
            let Some(upper) = &leaf.layout.bounds.upper else { return Ok(rows) };
            next = Some(upper.clone());
            leaves += 1;
        }
    }
}
