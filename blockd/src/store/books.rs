//! Bookkeeping for a disk's blocks: the in-memory index, and the journal from which the index can be rebuilt.
//!
//! Both are updated together under one lock, so the journal records the changes in order. The journal is
//! rewritten when most of its entries are obsolete. A rewrite holds the lock only while it copies the index.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use eggs_blockd_core::journal::{ENTRY_BYTES, Entry, head};
use eggs_blockd_core::{Index, Location};
use eggs_proto::BlockId;
use rustix::fs::{self as rfs, Mode, OFlags};

use super::files::DiskFile;
use super::segment::GroupSync;
use super::{Store, StoreError, io_error};

/// File name of the journal in the disk's directory.
pub const JOURNAL: &str = "journal";
/// File name of a new journal while it is being written.
pub const JOURNAL_NEW: &str = "journal.new";
/// The journal is rewritten once it has more than twice the entries that it needs, plus this many.
const SPARE_ENTRIES: u64 = 64 << 10;
/// Step size in which the journal preallocates space, so that blocks can still be erased from a full disk.
const PREALLOCATE_BYTES: u64 = 1 << 20;

/// Number of entries that are transferred in one step when a whole journal is read or written, so that no
/// step takes long enough to look like a hung disk.
pub(super) const PIECE_ENTRIES: usize = 2 << 20;

/// Maximum number of entries (a few pages) that a journal rewrite leaves for its final write. All other users
/// of the journal wait during that write.
const LAST_ENTRIES_MAX: usize = 1024;
/// Maximum number of times that a journal rewrite catches up with the entries that were added meanwhile. If
/// new entries arrive as fast as they are written, the final write exceeds `LAST_ENTRIES_MAX`.
const ROUNDS_MAX: u32 = 8;

#[derive(Debug)]
pub struct Books {
    pub index: Index,
    journal: Option<Arc<JournalFile>>,
    /// Sequence number of the next journal entry.
    next: u64,
    /// The file offset up to which space is preallocated for the journal.
    allocated_end: u64,
    /// Entries that were added since the current rewrite of the journal began, or `None` if no rewrite is in
    /// progress.
    since: Option<Vec<Entry>>,
    /// Segments in which record headers were marked as erased, where the marks may not be durable yet.
    pub marked: BTreeSet<u32>,
}

#[derive(Debug)]
pub struct JournalFile {
    file: DiskFile,
    group: GroupSync,
}

impl JournalFile {
    pub fn new(file: DiskFile) -> Arc<JournalFile> {
        Arc::new(JournalFile { file, group: GroupSync::default() })
    }

    /// Makes the journal's entries durable.
    ///
    /// # Errors
    /// I/O errors of the disk.
    pub fn sync(&self, store: &Store) -> Result<(), StoreError> {
        self.group.sync(&self.file, &store.counters).map_err(io_error("sync the journal"))
    }
}

impl Books {
    /// Creates the bookkeeping state. `next` is the number that follows the journal's last valid entry.
    pub fn new(index: Index, journal: Option<Arc<JournalFile>>, next: u64) -> Books {
        Books { index, journal, next, allocated_end: 0, since: None, marked: BTreeSet::new() }
    }

    /// Records that blocks are durable at new locations. Returns their previous locations.
    pub fn put(&mut self, blocks: &[(BlockId, Location)]) -> Vec<Option<Location>> {
        let entries: Vec<Entry> = blocks.iter().map(|&(block, place)| Entry::Put { block, place }).collect();
        // The error can be ignored, because a failed write takes the journal out of use. A journal that lacks
        // these entries therefore never records their segment as sealed.
        let _ = self.append_entries(&entries);
        blocks.iter().map(|&(block, place)| self.index.put(block, place)).collect()
    }

    /// Records blocks as erased. The erasure is permanent once the returned journal has been synced.
    ///
    /// # Errors
    /// Fails if the journal cannot be written, in which case the blocks remain.
    pub fn erase(&mut self, blocks: &[(BlockId, Location)]) -> Result<Arc<JournalFile>, StoreError> {
        let entries: Vec<Entry> =
            blocks.iter().map(|&(block, place)| Entry::Erased { block, place }).collect();
        let journal = self.append_entries(&entries).map_err(io_error("write the journal"))?;
        for (block, _) in blocks {
            self.index.remove(*block);
        }
        Ok(journal)
    }

    pub fn sealed(&mut self, segment: u32) {
        self.index.seal(segment);
        let _ = self.append_entries(&[Entry::Sealed { segment }]);
    }

    pub fn removed(&mut self, segment: u32) {
        self.index.drop_segment(segment);
        self.marked.remove(&segment);
        let _ = self.append_entries(&[Entry::Removed { segment }]);
    }

    /// Returns whether the journal should be rewritten, because it is too long or can no longer be appended
    /// to.
    pub fn wants_rewriting(&self) -> bool {
        let needed = self.index.len() as u64 + self.index.totals().segments;
        self.usable().is_none() || self.next > 2 * needed + SPARE_ENTRIES
    }

    /// Returns the journal, if it is usable.
    pub fn journal(&self) -> Option<Arc<JournalFile>> {
        self.usable().cloned()
    }

    /// Returns whether the journal cannot accept entries until it is rewritten.
    pub fn is_broken(&self) -> bool {
        self.usable().is_none()
    }

    fn usable(&self) -> Option<&Arc<JournalFile>> {
        self.journal.as_ref().filter(|journal| !journal.group.has_failed())
    }

    fn append_entries(&mut self, entries: &[Entry]) -> io::Result<Arc<JournalFile>> {
        if let Some(since) = &mut self.since {
            since.extend_from_slice(entries);
        }
        let Some(journal) = self.usable().cloned() else {
            return Err(io::Error::other("the journal is unavailable"));
        };
        let bytes = encoded(entries, self.next);
        let at = self.next * ENTRY_BYTES as u64;
        if at + bytes.len() as u64 + PREALLOCATE_BYTES / 4 > self.allocated_end {
            self.allocated_end = at + bytes.len() as u64 + PREALLOCATE_BYTES;
            // The space is preallocated for later entries. A failure is ignored, because there may already be
            // space for the current entries.
            let _ = journal.file.allocate(at, self.allocated_end - at, true);
        }
        if let Err(error) = journal.file.write_all(&bytes, at) {
            tracing::warn!(file = journal.file.name(), %error, "the journal cannot be written");
            self.journal = None;
            return Err(error);
        }
        self.next += entries.len() as u64;
        Ok(journal)
    }
}

fn encoded(entries: &[Entry], first: u64) -> Vec<u8> {
    (first..).zip(entries).flat_map(|(number, entry)| entry.encode(number)).collect()
}

impl Store {
    /// Writes a new journal that contains only the current state.
    ///
    /// # Errors
    /// I/O errors of the disk. The old journal is kept.
    pub fn rewrite_journal(&self) -> Result<(), StoreError> {
        let (entries, marked) = {
            let mut books = self.books.lock();
            if books.since.is_some() {
                return Ok(());
            }
            books.since = Some(Vec::new());
            let puts = books.index.blocks().map(|(block, place)| Entry::Put { block, place });
            let sealed = books.index.segments().filter(|(_, used)| used.sealed);
            let sealed = sealed.map(|(segment, _)| Entry::Sealed { segment });
            let entries: Vec<Entry> = puts.chain(sealed).collect();
            (entries, std::mem::take(&mut books.marked))
        };
        let result = self.write_journal(entries, &marked);
        if result.is_err() {
            let mut books = self.books.lock();
            books.since = None;
            books.marked.extend(marked);
        }
        result
    }

    fn write_journal(&self, entries: Vec<Entry>, marked: &BTreeSet<u32>) -> Result<(), StoreError> {
        // The new journal has no entries for erased blocks, so their headers must durably mark them as
        // erased. If a segment can no longer be synced, the journal gets entries for its erased blocks
        // instead.
        let mut failed = BTreeSet::new();
        let mut all_entries = Vec::new();
        for &number in marked {
            let Some(segment) = self.segment_if_there(number)? else { continue };
            let result = segment.sync(self);
            if segment.group.has_failed() {
                all_entries.extend(self.erased_in(&segment)?);
                failed.insert(number);
            } else {
                result?;
            }
        }
        // The erasures come before the other entries, because a block that is being erased is still in the
        // index.
        all_entries.extend(entries);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let fd = rfs::openat(&self.root, JOURNAL_NEW, flags, Mode::from_raw_mode(0o600))
            .map_err(io_error("make a journal"))?;
        let journal = JournalFile::new(self.file(fd, JOURNAL_NEW));
        let mut next = self.fill_journal(&journal, all_entries)?;
        // Append the entries that were added meanwhile, until few are left. The last few are written under
        // the lock, because later entries go to the new journal.
        let mut append = |since: Vec<Entry>| {
            let bytes = encoded(&since, next);
            journal.file.write_all(&bytes, next * ENTRY_BYTES as u64).map_err(io_error("write a journal"))?;
            next += since.len() as u64;
            journal.sync(self)
        };
        let take = |books: &mut Books| books.since.as_mut().map(std::mem::take).unwrap_or_default();
        for _ in 0..ROUNDS_MAX {
            let since = take(&mut self.books.lock());
            let little = since.len() <= LAST_ENTRIES_MAX;
            append(since)?;
            if little {
                break;
            }
        }
        let mut books = self.books.lock();
        append(take(&mut books))?;
        rfs::renameat(&self.root, JOURNAL_NEW, &self.root, JOURNAL).map_err(io_error("name a journal"))?;
        // The old journal is now unlinked, and the rename could still be lost in a power failure. Until the
        // rename is durable, no journal is used and nothing can be erased. If the sync fails, the journal is
        // rewritten again.
        books.journal = None;
        self.sync_names().map_err(io_error("sync the journal's directory"))?;
        (books.journal, books.next, books.allocated_end, books.since) = (Some(journal), next, 0, None);
        books.marked.extend(failed);
        Ok(())
    }

    /// Writes the journal's header and `entries` durably, and returns the number of the next entry.
    fn fill_journal(&self, journal: &JournalFile, entries: Vec<Entry>) -> Result<u64, StoreError> {
        let mut pieces = entries.chunks(PIECE_ENTRIES);
        let mut bytes = head(self.identity.service).to_vec();
        bytes.extend(encoded(pieces.next().unwrap_or_default(), 1));
        let mut next = 0;
        loop {
            journal.file.write_all(&bytes, next * ENTRY_BYTES as u64).map_err(io_error("write a journal"))?;
            journal.sync(self)?;
            self.options.progress.answered();
            next += (bytes.len() / ENTRY_BYTES) as u64;
            let Some(piece) = pieces.next() else { return Ok(next) };
            bytes = encoded(piece, next);
        }
    }
}
