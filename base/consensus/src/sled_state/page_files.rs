//! The files that contain a group's pages, `state/pages/GROUP.NUMBER`.
//!
//! Pages are only appended, and are durable before sled references them. A group has one file, or two during
//! compaction.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use eggs_consensus_core::GroupId;
use rustix::io::Errno;

use crate::sled_state::leaf::PackedRows;

/// Number of bytes that are written and synced in one step. A longer sync would delay the log's syncs.
const SYNC_BYTES: usize = 4 << 20;

/// The location of a page. sled stores it as these five numbers, little-endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PageLocation {
    pub(super) file: u32,
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) rows: u32,
    pub(super) crc: u32,
}

impl PageLocation {
    pub(super) fn to_bytes(self) -> Vec<u8> {
        let rest = [self.length, self.rows, self.crc].map(u32::to_le_bytes);
        [&self.file.to_le_bytes()[..], &self.offset.to_le_bytes(), rest.as_flattened()].concat()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<PageLocation> {
        let (file, rest) = bytes.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (rows, crc) = rest.split_first_chunk()?;
        Some(PageLocation {
            file: u32::from_le_bytes(*file),
            offset: u64::from_le_bytes(*offset),
            length: u32::from_le_bytes(*length),
            rows: u32::from_le_bytes(*rows),
            crc: u32::from_le_bytes(crc.try_into().ok()?),
        })
    }
}

/// The open files of a group, by number.
#[derive(Debug, Default)]
pub(super) struct PageFiles(pub(super) BTreeMap<u32, File>);

impl PageFiles {
    /// Reads the stored bytes of a page, and verifies their checksum.
    pub(super) fn read_page(&self, place: PageLocation) -> io::Result<Vec<u8>> {
        let file = self.0.get(&place.file).ok_or_else(|| damaged(place, "has no file"))?;
        let mut page = vec![0; place.length as usize];
        file.read_exact_at(&mut page, place.offset)?;
        (crc32fast::hash(&page) == place.crc).then_some(page).ok_or_else(|| damaged(place, "is damaged"))
    }

    pub(super) fn read_rows(&self, place: PageLocation) -> io::Result<PackedRows> {
        PackedRows::from_page(&self.read_page(place)?).ok_or_else(|| damaged(place, "has broken rows"))
    }

    pub(super) fn bytes(&self) -> io::Result<u64> {
        self.0.values().map(|file| Ok(file.metadata()?.len())).sum()
    }
}

fn damaged(place: PageLocation, what: &str) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("the page at {} of file {} {what}", place.offset, place.file),
    )
}

pub(super) fn path(directory: &Path, group: GroupId, number: u32) -> PathBuf {
    directory.join(format!("{:05}.{number}", group.0))
}

pub(super) fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

/// Returns the numbers of each group's page files.
pub(super) fn list(directory: &Path) -> io::Result<BTreeMap<GroupId, Vec<u32>>> {
    let mut files: BTreeMap<GroupId, Vec<u32>> = BTreeMap::new();
    let parse = |name: &str| {
        let (group, number) = name.split_once('.')?;
        Some((GroupId(group.parse().ok()?), number.parse().ok()?))
    };
    for entry in fs::read_dir(directory)? {
        if let Some((group, number)) = entry?.file_name().to_str().and_then(parse) {
            files.entry(group).or_default().push(number);
        }
    }
    Ok(files)
}

/// Returns whether there is enough free space to write the given number of bytes now.
pub(super) type FreeSpaceCheck<'a> = &'a dyn Fn(u64) -> bool;

/// Fails with `ENOSPC` if there is not enough free space for `bytes`. This reserves the last free space for
/// sled and the log.
pub(super) fn require_space(has_room: FreeSpaceCheck<'_>, bytes: u64) -> io::Result<()> {
    if has_room(bytes) { Ok(()) } else { Err(Errno::NOSPC.into()) }
}

/// Appends pages to a file. Pages that have not been [committed](Appender::keep) are truncated when the
/// appender is dropped.
pub(super) struct Appender<'a> {
    file: File,
    number: u32,
    has_room: FreeSpaceCheck<'a>,
    /// The end offset of the pages that sled may reference.
    kept: u64,
    /// The file offset at which `unwritten` will be written.
    offset: u64,
    unwritten: Vec<u8>,
}

impl<'a> Appender<'a> {
    pub(super) fn new(file: File, number: u32, has_room: FreeSpaceCheck<'a>) -> io::Result<Appender<'a>> {
        let offset = file.metadata()?.len();
        Ok(Appender { file, number, has_room, kept: offset, offset, unwritten: Vec::new() })
    }

    pub(super) fn add(&mut self, page: &[u8], rows: u32) -> io::Result<PageLocation> {
        if self.unwritten.len() >= SYNC_BYTES {
            self.sync(0)?;
        }
        let offset = self.offset + self.unwritten.len() as u64;
        self.unwritten.extend_from_slice(page);
        Ok(PageLocation {
            file: self.number,
            offset,
            length: page.len() as u32,
            rows,
            crc: crc32fast::hash(page),
        })
    }

    /// Makes all appended pages durable and commits them, so that dropping the appender does not truncate
    /// them. Fails if that would not leave free space for `more` additional bytes.
    pub(super) fn keep(&mut self, more: u64) -> io::Result<()> {
        self.sync(more)?;
        self.kept = self.offset;
        Ok(())
    }

    fn sync(&mut self, more: u64) -> io::Result<()> {
        require_space(self.has_room, self.unwritten.len() as u64 + more)?;
        self.file.write_all_at(&self.unwritten, self.offset)?;
        self.offset += self.unwritten.len() as u64;
        self.unwritten.clear();
        self.file.sync_data()
    }
}

impl Drop for Appender<'_> {
    /// Truncates the pages that were appended but not committed, because otherwise each retry on a full disk
    /// would use up more space. If truncation fails, the pages remain as garbage until the file is compacted.
    fn drop(&mut self) {
        if self.offset > self.kept || !self.unwritten.is_empty() {
            let _ = self.file.set_len(self.kept);
        }
    }
}
