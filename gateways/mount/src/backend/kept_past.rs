//! Answers about the past, which do not change: pages of directories, files that were opened, and the root at an instant.
//!
//! The kernel keeps names, missing names, attributes, links and contents of the past itself. It cannot keep these.

use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{ClosedFile, FileReader};
use eggs_mount_core::kept::Kept;
use eggs_mount_core::request::{Listed, Page, Past};
use eggs_proto::limits::HOLD;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

/// A purge or the end of a grant shows after this time. A file that was opened must be held again by then anyway.
const KEPT_FOR: Duration = Duration::from_secs(HOLD.as_secs() / 2);
/// The budgets (MT-12).
const PAGES_BYTES_MAX: usize = 64 << 20;
const FILES_BYTES_MAX: usize = 128 << 20;
const ROOTS_BYTES_MAX: usize = 1 << 20;
/// About what an entry of a page takes beside its name and extended attributes, and what any other answer does.
const ENTRY_BYTES: usize = 320;
const ANSWER_BYTES: usize = 1024;

/// Which page of a directory is asked for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageKey {
    pub at: Time,
    pub directory: InodeId,
    pub after: Bytes,
    /// With the attributes that other shards have.
    pub plus: bool,
}

#[derive(Debug)]
struct Answers<K, V>(Mutex<Kept<K, (Instant, V)>>);

impl<K: Ord + Clone, V> Answers<K, V> {
    fn new(bytes_max: usize) -> Answers<K, V> {
        Answers(Mutex::new(Kept::new(bytes_max)))
    }

    fn get<T>(&self, key: &K, take: impl FnOnce(&V) -> T) -> Option<T> {
        let mut kept = self.0.lock();
        let (since, answer) = kept.get(key)?;
        (since.elapsed() < KEPT_FOR).then(|| take(answer))
    }

    fn insert(&self, key: K, answer: V, more_bytes: usize) {
        self.0.lock().insert(key, (Instant::now(), answer), ANSWER_BYTES + more_bytes);
    }
}

#[derive(Debug)]
pub(crate) struct KeptPast {
    pages: Answers<PageKey, Page>,
    files: Answers<(Time, InodeId), ClosedFile>,
    roots: Answers<Time, Past>,
}

impl Default for KeptPast {
    fn default() -> KeptPast {
        KeptPast {
            pages: Answers::new(PAGES_BYTES_MAX),
            files: Answers::new(FILES_BYTES_MAX),
            roots: Answers::new(ROOTS_BYTES_MAX),
        }
    }
}

fn bytes_of(xattrs: &[(Bytes, Bytes)]) -> usize {
    size_of_val(xattrs) + xattrs.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
}

impl KeptPast {
    pub(super) fn page(&self, key: &PageKey) -> Option<Page> {
        let with_all = PageKey { plus: true, ..key.clone() };
        self.pages.get(&with_all, Page::clone).or_else(|| self.pages.get(key, Page::clone))
    }

    pub(super) fn keep_page(&self, key: PageKey, page: &Page) {
        let bytes = |listed: &Listed| {
            ENTRY_BYTES + listed.name.len() + listed.found.as_ref().map_or(0, |found| bytes_of(&found.xattrs))
        };
        // The name shares the buffer of the page before.
        let key = PageKey { after: Bytes::copy_from_slice(&key.after), ..key };
        self.pages.insert(key, page.clone(), page.entries.iter().map(bytes).sum());
    }

    pub(super) fn file(&self, at: Time, file: InodeId) -> Option<FileReader> {
        self.files.get(&(at, file), ClosedFile::open)
    }

    pub(super) fn keep_file(&self, at: Time, file: InodeId, reader: &FileReader) {
        if let Some(closed) = reader.closed() {
            self.files.insert((at, file), closed, bytes_of(&reader.metadata().xattrs));
        }
    }

    pub(super) fn root(&self, at: Time) -> Option<Past> {
        self.roots.get(&at, Past::clone)
    }

    pub(super) fn keep_root(&self, past: &Past) {
        self.roots.insert(past.at, past.clone(), bytes_of(&past.root.xattrs));
    }
}
