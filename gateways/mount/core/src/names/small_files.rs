//! Prefetches small files before a program opens them.
//!
//! `grep -r` and `tar c` read files in listing order, and `cp -r` in inode number order. Each file would wait
//! for a shard and then for a disk. Listings therefore record the versions of their small files here. Once a
//! few of them were read in either order, the next ones are fetched together. An outdated listing only causes
//! a wasted fetch, since an open still asks for the newest version.

use eggs_proto::InodeId;

use super::Names;
use super::listing::FIRST;
use crate::attributes::{Attributes, View};
use crate::kept::BudgetedLruCache;
use crate::numbers::{NodeId, number};
use crate::request::Page;

/// Maximum size of a prefetched file. Larger files gain little, and a program may want only their beginning.
const FILE_BYTES_MAX: u64 = 256 << 10;
/// Number of files that must be read in order before prefetching starts.
const RUN_MIN: usize = 3;
/// Largest step through the listing that still counts as reading files in order. One file may be skipped at a
/// time.
const STEP_MAX: usize = 2;
/// Number of files to prefetch for each file that was read in order so far. The limits on files and bytes
/// follow below.
const AHEAD_FOR_EACH: usize = 4;
const AHEAD_FILES_MAX: usize = 128;
const AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of files tracked per directory. The limit exists because they are all sorted at once.
const FILES_MAX: usize = 1 << 16;
/// Memory budget for all tracked directories together, and the overhead counted for each directory.
const MEMORY_BYTES_MAX: usize = 16 << 20;
const DIRECTORY_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct SmallFiles {
    directories: BudgetedLruCache<InodeId, ReadAheadDirectory>,
    /// How many files were read in name order, and in inode number order, in the most recently read
    /// directory. The next directory continues these counts.
    lengths: [usize; 2],
}

#[derive(Debug, Clone, Copy)]
struct ReadAheadFile {
    version: InodeId,
    number: NodeId,
    size: u64,
}

#[derive(Debug, Default)]
struct ReadAheadDirectory {
    by_name: Vec<ReadAheadFile>,
    /// Indexes into `by_name`, in inode number order. They are sorted at the first read.
    by_number: Vec<usize>,
    /// The number of the entry with which the next page begins.
    next_entry: u64,
    /// The sequences of files that were read in name order, and in inode number order.
    runs: [SequentialReadRun; 2],
}

/// Files that were read one after the other.
#[derive(Debug, Default)]
struct SequentialReadRun {
    last: Option<usize>,
    length: usize,
    /// The position of the first file that was not fetched.
    fetched_to: usize,
}

impl Default for SmallFiles {
    fn default() -> SmallFiles {
        SmallFiles { directories: BudgetedLruCache::new(MEMORY_BYTES_MAX), lengths: [0; 2] }
    }
}

impl ReadAheadFile {
    fn of(attributes: &Attributes) -> Option<ReadAheadFile> {
        let &Attributes { inode: version, identity, size, .. } = attributes;
        let is_small = attributes.is_file() && (1..=FILE_BYTES_MAX).contains(&size);
        is_small.then(|| ReadAheadFile { version, number: number(version, identity), size })
    }
}

impl SequentialReadRun {
    /// Records a read of the file at `position` in the listing. `before` is the number of files that were
    /// read in order in the previous directory.
    fn note(&mut self, position: usize, before: usize) {
        match self.last {
            Some(last) if position == last => {}
            Some(last) if position > last && position <= last + STEP_MAX => self.length += 1,
            None if position == 0 => self.length = before + 1,
            _ => (self.length, self.fetched_to) = (1, 0),
        }
        self.last = Some(position);
    }

    /// Returns the files to fetch. `rest` starts with the file that is being read. A new batch starts when
    /// half of the prefetched files have been used.
    fn ahead(&mut self, rest: impl Iterator<Item = ReadAheadFile>) -> Vec<ReadAheadFile> {
        let Some(position) = self.last.filter(|_| self.length >= RUN_MIN) else { return Vec::new() };
        let mut bytes = 0;
        let fits = |file: &ReadAheadFile| {
            bytes += file.size;
            bytes <= AHEAD_BYTES_MAX
        };
        let count = self.length.saturating_mul(AHEAD_FOR_EACH).min(AHEAD_FILES_MAX);
        let mut window: Vec<ReadAheadFile> = rest.take(count).take_while(fits).collect();
        let fetched = self.fetched_to.saturating_sub(position);
        if fetched > window.len() / 2 {
            return Vec::new();
        }
        self.fetched_to = position + window.len();
        window.split_off(fetched)
    }
}

impl ReadAheadDirectory {
    /// Records that a file is being read, and returns the files to fetch. For `lengths`, see
    /// [`SmallFiles::lengths`].
    fn read(&mut self, number: NodeId, lengths: &mut [usize; 2]) -> Vec<ReadAheadFile> {
        let ReadAheadDirectory { by_name, by_number, runs: [names, numbers], .. } = self;
        if by_number.len() != by_name.len() {
            *by_number = (0..by_name.len()).collect();
            by_number.sort_unstable_by_key(|&index| by_name[index].number);
        }
        let Ok(rank) = by_number.binary_search_by_key(&number, |&index| by_name[index].number) else {
            return Vec::new();
        };
        let index = by_number[rank];
        names.note(index, lengths[0]);
        numbers.note(rank, lengths[1]);
        *lengths = [names.length, numbers.length];
        if names.length >= numbers.length {
            names.ahead(by_name[index..].iter().copied())
        } else {
            numbers.ahead(by_number[rank..].iter().map(|&index| by_name[index]))
        }
    }
}

impl SmallFiles {
    /// Records a page of a listing whose first entry has the number `first`.
    pub fn have_listed(&mut self, inode: InodeId, first: u64, page: &Page) {
        let known = self.directories.remove(&inode).filter(|_| first != FIRST);
        let mut directory = known
            .unwrap_or_else(|| ReadAheadDirectory { next_entry: FIRST, ..ReadAheadDirectory::default() });
        // The kernel asks again for part of a page when it begins to want attributes.
        if let Some(seen) = directory.next_entry.checked_sub(first) {
            let new = page.entries.iter().skip(usize::try_from(seen).unwrap_or(usize::MAX));
            let files = new.filter_map(|listed| ReadAheadFile::of(&listed.found.as_ref()?.attributes));
            let room = FILES_MAX - directory.by_name.len();
            directory.by_name.extend(files.take(room));
            directory.next_entry = directory.next_entry.max(first + page.entries.len() as u64);
        }
        let bytes = DIRECTORY_BYTES
            + directory.by_name.capacity() * (size_of::<ReadAheadFile>() + size_of::<usize>());
        self.directories.insert(inode, directory, bytes);
    }
}

impl Names {
    /// Handles the first read of a file for which the kernel has no cached pages. Returns the file versions
    /// of at most `size_max` bytes that should be prefetched now. The file itself may be among them.
    pub fn read_ahead_from(&mut self, id: NodeId, size_max: u64) -> Vec<InodeId> {
        let node = self.nodes.get(id).filter(|node| node.view != View::Dead);
        let read = node.and_then(|node| Some((node.name()?.directory, ReadAheadFile::of(&node.attributes)?)));
        let SmallFiles { directories, lengths } = &mut self.small_files;
        let ahead = read.and_then(|(inode, file)| Some(directories.get(&inode)?.read(file.number, lengths)));
        ahead.into_iter().flatten().filter(|file| file.size <= size_max).map(|file| file.version).collect()
    }
}
