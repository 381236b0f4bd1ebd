//! Reads local directories and files, and detects files that change while they are read.

use std::fs::{DirEntry, File, Metadata, ReadDir};
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::notes::SourceFingerprint;
use super::partial::is_partial;
use crate::xattrs::{self, Xattrs};
use crate::{About, Error, NotKept, Result};

/// Number of directory entries read in one page. This is enough to fill all batches of small files that are
/// sent concurrently.
const ENTRIES_AT_ONCE: usize = 32 * 512;
/// The range of modification times that the cluster can store, in seconds since 1970.
const SECONDS: RangeInclusive<i64> = i64::MIN / 1_000_000_000..=i64::MAX / 1_000_000_000;

/// A local file to copy.
pub(crate) struct LocalFile {
    pub(crate) path: PathBuf,
    pub(crate) name: Bytes,
    pub(crate) metadata: Metadata,
    pub(crate) xattrs: Xattrs,
}

impl LocalFile {
    /// Reads the metadata again, because the file may have been queued for a while.
    pub(crate) fn refreshed(self) -> Result<LocalFile> {
        let metadata = std::fs::metadata(&self.path).about(self.path.display())?;
        Ok(LocalFile { metadata, ..self })
    }

    /// Fails if the file changed while it was read, because the copy would mix old and new contents. Called
    /// before the copy is published.
    pub(crate) fn check_unchanged(&self) -> Result {
        match std::fs::metadata(&self.path) {
            Ok(now) if !is_changed(&self.metadata, &now) => Ok(()),
            Ok(_) => Err(Error::refused(self.path.display(), CHANGED)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err(Error::refused(self.path.display(), RENAMED))
            }
            Err(error) => Err(Error::io(self.path.display(), &error)),
        }
    }
}

/// Returns which attributes of a file its copy in the cluster will lack. `has_xattrs` says whether the copy
/// gets all extended attributes.
pub(crate) fn not_kept(file: &Metadata, has_xattrs: bool) -> NotKept {
    NotKept {
        hard_links: 0,
        xattrs: (!has_xattrs).into(),
        access: 0,
        former_attributes: 0,
        times: (!SECONDS.contains(&file.mtime())).into(),
    }
}

/// One page of entries of a local directory.
pub(crate) struct LocalPage {
    /// The entries, sorted by name.
    pub(crate) found: Vec<LocalFile>,
    pub(crate) unreadable: Vec<Error>,
    /// The paths whose copies will lack some attribute.
    pub(crate) not_kept: Vec<(String, NotKept)>,
    /// The entries that are not read yet.
    pub(crate) rest: Option<ReadDir>,
}

/// Reads the next page of a directory, continuing from the previous call's `rest`. Partial files are skipped,
/// because another run is writing them or has left them behind.
pub(crate) fn read_some(local: &Path, rest: Option<ReadDir>) -> std::io::Result<LocalPage> {
    let mut entries = rest.map_or_else(|| std::fs::read_dir(local), Ok)?;
    let mut found = Vec::new();
    let mut unreadable = Vec::new();
    let mut lacking = Vec::new();
    let is_copied = |entry: &std::io::Result<DirEntry>| {
        !entry.as_ref().is_ok_and(|entry| is_partial(entry.file_name().as_bytes()))
    };
    for entry in entries.by_ref().filter(is_copied).take(ENTRIES_AT_ONCE) {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) => {
                let path = entry.path();
                let name = Bytes::copy_from_slice(entry.file_name().as_bytes());
                let (xattrs, all) = xattrs::of_local(&path);
                let lacks = not_kept(&metadata, all);
                if lacks != NotKept::default() {
                    lacking.push((path.display().to_string(), lacks));
                }
                found.push(LocalFile { path, name, metadata, xattrs });
            }
            Err(error) => unreadable.push(Error::io(entry.path().display(), &error)),
        }
    }
    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let more = found.len() + unreadable.len() == ENTRIES_AT_ONCE;
    Ok(LocalPage { found, unreadable, not_kept: lacking, rest: more.then_some(entries) })
}

/// Reads a small file. Returns `None` if the file has grown beyond `limit` or is being written.
pub(crate) fn read_small(path: &Path, limit: u64) -> std::io::Result<Option<Bytes>> {
    let file = File::open(path)?;
    let before = file.metadata()?;
    if before.len() > limit {
        return Ok(None);
    }
    // Request one extra byte to detect the end of the file, so that a single read is almost always enough.
    let mut contents = vec![0; before.len() as usize + 1];
    let first = match (&file).read(&mut contents) {
        Err(error) if error.kind() == std::io::ErrorKind::Interrupted => 0,
        read => read?,
    };
    contents.truncate(first);
    // The reported length does not match the contents for files in `/proc` and similar file systems.
    if first == 0 || first as u64 != before.len() {
        (&file).take(limit + 1).read_to_end(&mut contents)?;
    }
    let whole = contents.len() as u64 <= limit && !is_changed(&before, &file.metadata()?);
    Ok(whole.then(|| contents.into()))
}

const CHANGED: &str = "it changed while it was being read; nothing was replaced";
const RENAMED: &str = "it was renamed or removed while it was being read; nothing was replaced";

fn is_changed(before: &Metadata, after: &Metadata) -> bool {
    SourceFingerprint::of(before) != SourceFingerprint::of(after)
}

#[cfg(test)]
mod tests {
    use std::fs::FileTimes;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn directory_listing_skips_partial_files() {
        let directory = tempfile::tempdir().unwrap();
        let names =
            [".eggsctl-4711-0.partial", ".eggsctl-0123456789abcdef.partial", ".eggsctl.partial", "file"];
        for name in names {
            std::fs::write(directory.path().join(name), "half").unwrap();
        }
        let contents = read_some(directory.path(), None).unwrap();
        let found: Vec<&[u8]> = contents.found.iter().map(|file| &file.name[..]).collect();
        assert_eq!(found, [&b".eggsctl.partial"[..], b"file"]);
    }

    #[test]
    fn small_file_is_read_fully_regardless_of_reported_length() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for length in [0, 1, 99, 100, 101] {
            std::fs::write(&path, vec![7; length]).unwrap();
            let expected = (length <= 100).then(|| Bytes::from(vec![7; length]));
            assert_eq!(read_small(&path, 100).unwrap(), expected);
        }
        let unsized_file = Path::new("/proc/version");
        assert_eq!(read_small(unsized_file, 4096).unwrap().unwrap(), std::fs::read(unsized_file).unwrap());
    }

    /// Some programs preserve the modification time of files that they change.
    #[test]
    fn change_is_detected_when_mtime_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, "before").unwrap();
        let before = std::fs::metadata(&path).unwrap();
        assert!(!is_changed(&before, &std::fs::metadata(&path).unwrap()));
        let times = FileTimes::new().set_modified(before.modified().unwrap());
        let started = Instant::now();
        loop {
            // File system timestamps may not advance for several milliseconds.
            std::thread::sleep(Duration::from_millis(5));
            std::fs::write(&path, "behind").unwrap();
            File::options().write(true).open(&path).unwrap().set_times(times).unwrap();
            let after = std::fs::metadata(&path).unwrap();
            assert_eq!(before.modified().unwrap(), after.modified().unwrap());
            if is_changed(&before, &after) {
                break;
            }
            assert!(started.elapsed() < Duration::from_secs(10));
        }
    }
}
