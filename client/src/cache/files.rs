//! The cache directory. `spans/CLUSTER/USER/xx/BLOCK` is a sparse file with the bytes of one span
//! ([`SpanFile`]), and `spans/ledger` tracks the total size.
//!
//! Nothing is synced, and span files need no locks, because every read is verified (CA-1). A file's mtime
//! records its last use.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use eggs_client_core::cache::{Cells, SpanFile};
use eggs_proto::BlockId;
use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::io::retry_on_intr;

use super::CacheUsage;
use super::ledger::{self, Ledger};

/// Maximum number of bytes that a program writes to the cache before it rereads the cache's shared usage
/// record (the ledger) (CA-3).
pub(super) const STEP_BYTES: usize = 4 << 20;
/// Minimum disk space that a file occupies.
pub(super) const PAGE_BYTES: u32 = 4096;
/// Minimum interval between updates of a file's time of last use.
const TOUCH_EVERY: Duration = Duration::from_secs(60);
/// Number of directory levels between `spans` and a span file.
const DEPTH: usize = 3;

#[derive(Debug)]
pub(super) struct CacheDirectory {
    root: PathBuf,
    /// Whether a cache that is missing is created.
    creates: bool,
    /// The cache's settings and usage record (ledger) as last read. These settings are restored if the ledger
    /// file is damaged or removed.
    last: Mutex<Ledger>,
}

impl CacheDirectory {
    pub fn new(directory: PathBuf, creates: bool) -> CacheDirectory {
        let mut root = std::path::absolute(&directory).unwrap_or(directory);
        root.push("spans");
        CacheDirectory { root, creates, last: Mutex::default() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn folder(&self, cluster: &str, user: &str) -> PathBuf {
        self.root.join(cluster).join(user)
    }

    /// Opens a file in the `spans` directory, and locks it until it is closed.
    pub fn lock(&self, name: &str) -> io::Result<File> {
        let root = match fs::metadata(&self.root) {
            Err(error) if error.kind() == ErrorKind::NotFound && self.creates => {
                make_folders(&self.root)?;
                fs::metadata(&self.root)?
            }
            found => found?,
        };
        // A CRC detects corruption but not forgery, so reject a cache directory that other users can write
        // to.
        if root.uid() != rustix::process::geteuid().as_raw() || root.mode() & 0o022 != 0 {
            return Err(io::Error::new(ErrorKind::PermissionDenied, "other users can write to it"));
        }
        let file = for_writing().read(true).open(self.root.join(name))?;
        file.lock()?;
        Ok(file)
    }

    pub fn ledger(&self) -> io::Result<Ledger> {
        self.change_ledger(|_| ())
    }

    /// Applies `change` to the cache's settings and usage record (ledger) under its lock, and returns the
    /// updated record.
    pub fn change_ledger(&self, change: impl FnOnce(&mut Ledger)) -> io::Result<Ledger> {
        let (file, mut bytes) = (self.lock("ledger")?, Vec::with_capacity(ledger::BYTES));
        (&file).take(ledger::BYTES as u64).read_to_end(&mut bytes)?;
        let found = Ledger::decode(&bytes);
        let new = || self.creates.then(|| self.last.lock().uncounted());
        let mut ledger = found.or_else(new).ok_or(ErrorKind::NotFound)?;
        change(&mut ledger);
        *self.last.lock() = ledger;
        if found != Some(ledger) {
            file.write_all_at(&ledger.encode(), 0)?;
        }
        Ok(ledger)
    }

    pub fn usage(&self, &Ledger { size, ttl, flash, used, .. }: &Ledger) -> io::Result<CacheUsage> {
        let disk = rustix::fs::statvfs(&self.root)?;
        let [free, all] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        let disk_bytes = used.saturating_add(free).saturating_sub(all / 10);
        Ok(CacheUsage {
            size,
            ttl,
            flash,
            used,
            capacity: if size == 0 { disk_bytes } else { disk_bytes.min(size) },
        })
    }

    /// Writes part of a span with its checksums, and adds the disk space used to the ledger.
    pub fn write(&self, path: &Path, span: SpanFile, offset: u32, bytes: &[u8]) -> io::Result<()> {
        let file = match for_writing().open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                path.parent().map_or(Ok(()), make_folders)?;
                for_writing().open(path)?
            }
            opened => opened?,
        };
        let before = disk_bytes(&file.metadata()?);
        let written = file.write_all_at(bytes, offset.into()).and_then(|()| match span.sums(offset, bytes) {
            Some((at, sums)) => file.write_all_at(&sums, at.into()),
            None => Ok(()),
        });
        let added = disk_bytes(&file.metadata()?).saturating_sub(before);
        self.change_ledger(|ledger| ledger.used = ledger.used.saturating_add(added))?;
        written
    }

    /// Removes a span file, and returns the number of bytes freed.
    pub fn remove(&self, path: &Path) -> io::Result<u64> {
        let Some(found) = if_there(fs::symlink_metadata(path))? else { return Ok(0) };
        let freed = if_there(fs::remove_file(path))?.map_or(0, |()| disk_bytes(&found));
        self.change_ledger(|ledger| ledger.used = ledger.used.saturating_sub(freed))?;
        Ok(freed)
    }

    /// Visits every span file. Skips symlinks and files with other names, because the cache did not create
    /// them.
    pub fn walk(&self, visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<()>) -> io::Result<()> {
        walk(&self.root, DEPTH, visit)
    }
}

fn walk(
    folder: &Path,
    depth: usize,
    visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    for entry in if_there(fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let Some(found) = if_there(entry.metadata())? else { continue };
        let name = entry.file_name().into_encoded_bytes();
        if depth > 0 && found.is_dir() {
            walk(&entry.path(), depth - 1, visit)?;
        } else if depth == 0 && found.is_file() && name.len() == 16 && name.iter().all(u8::is_ascii_hexdigit)
        {
            visit(&entry.path(), &found)?;
        }
    }
    Ok(())
}

pub(super) fn path(folder: &Path, block: BlockId) -> PathBuf {
    folder.join(format!("{:02x}/{:016x}", crc32fast::hash(&block.0.to_le_bytes()) >> 24, block.0))
}

/// Reads a range within `cells` from a cache file, or returns `None` if the file does not contain it. A hit
/// is recorded as a use of the file at `now`.
pub(super) fn read(
    path: &Path,
    cells: &Cells,
    range: &Range<u32>,
    now: SystemTime,
) -> io::Result<Option<Bytes>> {
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NOATIME).open(path)?;
    let bytes = match read_pages(&file, cells, range)? {
        Some(bytes) => bytes,
        // Version 0.3.0 writes no page checksums, so fall back to verifying whole cells.
        None => {
            let bytes = read_at(&file, &cells.range)?;
            if !cells.are(&bytes) {
                return Ok(None);
            }
            bytes.slice(cells.within(range))
        }
    };
    if now.duration_since(file.metadata()?.modified()?).is_ok_and(|age| age > TOUCH_EVERY) {
        // Ignore errors: the read is still a hit if the disk has become read-only.
        let _ = file.set_modified(now);
    }
    Ok(Some(bytes))
}

/// Reads a short range without the rest of its cells.
fn read_pages(file: &File, cells: &Cells, range: &Range<u32>) -> io::Result<Option<Bytes>> {
    let Some(pages) = cells.pages(range) else { return Ok(None) };
    let sums = read_at(file, &pages.sums)?;
    let bytes = read_at(file, &pages.bytes)?;
    let within = |at: u32| (at.min(pages.bytes.end) - pages.bytes.start) as usize;
    Ok(cells.have_pages(&pages, &bytes, &sums).then(|| bytes.slice(within(range.start)..within(range.end))))
}

/// Reads a range of a file. Returns fewer bytes if the file ends early.
fn read_at(file: &File, range: &Range<u32>) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(range.len());
    while bytes.len() < range.len() {
        let at = u64::from(range.start) + bytes.len() as u64;
        if retry_on_intr(|| rustix::io::pread(file, spare_capacity(&mut bytes), at))? == 0 {
            break;
        }
    }
    // The allocator may have provided more capacity than was requested.
    bytes.truncate(range.len());
    Ok(bytes.into())
}

/// Returns the disk space that a file occupies, in bytes.
pub(super) fn disk_bytes(file: &Metadata) -> u64 {
    file.blocks() * 512
}

/// Maps `NotFound` to `None`, because other programs remove cache files too.
pub(super) fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn make_folders(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn for_writing() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}
