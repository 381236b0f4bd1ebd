//! What is known about a disk's blocks: the index in memory, and the journal from which it can be rebuilt.
//!
//! Both change together under one lock, so the journal has the order of the changes. The journal is rewritten when most
//! of its entries are out of date. That holds the lock only for a copy of the index.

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

/// The name of the journal in the disk's folder …
pub const JOURNAL: &str = "journal";
/// … and that of a new one while it is written.
pub const JOURNAL_NEW: &str = "journal.new";
/// The journal is rewritten when it has more than twice the needed entries and this many in addition.
const SPARE_ENTRIES: u64 = 64 << 10;
/// The journal allocates room in steps of this many bytes, so that blocks can still be erased from a full disk.
const ROOM_BYTES: u64 = 1 << 20;

/// A whole journal is read and written in pieces of this many entries, so that no single step looks like a hung disk.
pub(super) const PIECE_ENTRIES: usize = 2 << 20;

/// While the last entries are written to a new journal, all others wait. So there are at most this many: a few pages …
const LAST_ENTRIES_MAX: usize = 1024;
/// … unless new ones arrive as fast as they are written, for this many rounds.
const ROUNDS_MAX: u32 = 8;

#[derive(Debug)]
pub struct Books {
    pub index: Index,
    journal: Option<Arc<JournalFile>>,
    /// Number of the next entry.
    next: u64,
    /// The journal has room up to here.
    room: u64,
    /// Entries since the present rewriting began.
    since: Option<Vec<Entry>>,
    /// Segments with headers that say "erased" and may not be durable yet.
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

    /// Makes its entries durable.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn sync(&self, store: &Store) -> Result<(), StoreError> {
        self.group.sync(&self.file, &store.counters).map_err(io_error("make the journal durable"))
    }
}

impl Books {
    /// `next`: the number after the journal's last good entry.
    pub fn new(index: Index, journal: Option<Arc<JournalFile>>, next: u64) -> Books {
        Books { index, journal, next, room: 0, since: None, marked: BTreeSet::new() }
    }

    /// Records that blocks are durable at new places. Returns their former places.
    pub fn put(&mut self, blocks: &[(BlockId, Location)]) -> Vec<Option<Location>> {
        let entries: Vec<Entry> = blocks.iter().map(|&(block, place)| Entry::Put { block, place }).collect();
        // If the entries are missing, the journal must not call the segment sealed. So it is not used any more.
        let _ = self.tell(&entries);
        blocks.iter().map(|&(block, place)| self.index.put(block, place)).collect()
    }

    /// Records erased blocks. They are erased once the returned journal is durable.
    ///
    /// # Errors
    /// Those of the journal; the blocks are still there then.
    pub fn erase(&mut self, blocks: &[(BlockId, Location)]) -> Result<Arc<JournalFile>, StoreError> {
        let entries: Vec<Entry> =
            blocks.iter().map(|&(block, place)| Entry::Erased { block, place }).collect();
        let journal = self.tell(&entries).map_err(io_error("write the journal"))?;
        for (block, _) in blocks {
            self.index.remove(*block);
        }
        Ok(journal)
    }

    pub fn sealed(&mut self, segment: u32) {
        self.index.seal(segment);
        let _ = self.tell(&[Entry::Sealed { segment }]);
    }

    pub fn removed(&mut self, segment: u32) {
        self.index.drop_segment(segment);
        self.marked.remove(&segment);
        let _ = self.tell(&[Entry::Removed { segment }]);
    }

    /// Whether the journal should be rewritten, or cannot be appended to any more.
    pub fn wants_rewriting(&self) -> bool {
        let needed = self.index.len() as u64 + self.index.totals().segments;
        self.usable().is_none() || self.next > 2 * needed + SPARE_ENTRIES
    }

    /// The journal, if it can be used.
    pub fn journal(&self) -> Option<Arc<JournalFile>> {
        self.usable().cloned()
    }

    /// Whether it can take no entries until it is rewritten.
    pub fn is_broken(&self) -> bool {
        self.usable().is_none()
    }

    fn usable(&self) -> Option<&Arc<JournalFile>> {
        self.journal.as_ref().filter(|journal| !journal.group.has_failed())
    }

    fn tell(&mut self, entries: &[Entry]) -> io::Result<Arc<JournalFile>> {
        if let Some(since) = &mut self.since {
            since.extend_from_slice(entries);
        }
        let Some(journal) = self.usable().cloned() else {
            return Err(io::Error::other("the journal is out of use"));
        };
        let bytes = encoded(entries, self.next);
        let at = self.next * ENTRY_BYTES as u64;
        if at + bytes.len() as u64 + ROOM_BYTES / 4 > self.room {
            self.room = at + bytes.len() as u64 + ROOM_BYTES;
            // This is for later entries. There may be room for the present ones already.
            let _ = journal.file.allocate(at, self.room - at, true);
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
    /// Writes a new journal with only the present state.
    ///
    /// # Errors
    /// Those of the disk; the old journal stays.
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
        // The new journal has no entries about erased blocks, so their headers must say it. If these cannot be made
        // durable any more, the journal has entries.
        let mut failed = BTreeSet::new();
        let mut told = Vec::new();
        for &number in marked {
            let Some(segment) = self.segment_if_there(number)? else { continue };
            let result = segment.sync(self);
            if segment.group.has_failed() {
                told.extend(self.erased_in(&segment)?);
                failed.insert(number);
            } else {
                result?;
            }
        }
        // These come first, because a block is still there while it is being erased.
        told.extend(entries);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let fd = rfs::openat(&self.root, JOURNAL_NEW, flags, Mode::from_raw_mode(0o600))
            .map_err(io_error("make a journal"))?;
        let journal = JournalFile::new(self.file(fd, JOURNAL_NEW));
        let mut next = self.fill_journal(&journal, told)?;
        // Adds the entries that were made meanwhile, until few are left. Those are written under the lock, because
        // later entries go to the new journal.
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
        // The old journal has no name now, and after a power cut the new one may have none either. Until that is
        // certain, no journal is used, nothing can be erased, and a new one is written again.
        books.journal = None;
        self.sync_names().map_err(io_error("make a journal's name durable"))?;
        (books.journal, books.next, books.room, books.since) = (Some(journal), next, 0, None);
        books.marked.extend(failed);
        Ok(())
    }

    /// Writes the head and `entries` durably, and returns the number of the next entry.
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
