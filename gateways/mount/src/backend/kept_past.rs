//! Caches answers about history, which never change: directory pages, opened files, and the root at an
//! instant.
//!
//! The kernel itself caches historical names, missing names, attributes, links and contents, but it cannot
//! cache the answers listed above.
//!
//! History becomes unavailable after a purge or the end of a grant, but a purge never removes what a snapshot
//! contains. A cached answer is therefore reused only while the registry lists a snapshot that contains it,
//! and the user has the same rights. Checking this takes one background request every few seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{Client, ClosedFile, FileReader};
use eggs_mount_core::kept::BudgetedLruCache;
use eggs_mount_core::request::{Listed, Page, Past};
use eggs_proto::limits::HOLD;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

/// Lifetime of a cached answer. After this time, an opened file needs a new keep-alive.
const KEPT_FOR: Duration = Duration::from_secs(HOLD.as_secs() / 2);
/// The removal of a snapshot or a grant takes effect on cached history within this time. The snapshots are
/// listed again after half this time.
const SNAPSHOTS_TRUSTED_FOR: Duration = Duration::from_secs(4);
/// Memory budgets (MT-12).
const PAGES_BYTES_MAX: usize = 64 << 20;
const FILES_BYTES_MAX: usize = 128 << 20;
const ROOTS_BYTES_MAX: usize = 1 << 20;
/// Approximate memory size of a page entry, excluding its name and extended attributes, and of any other
/// cached answer.
const ENTRY_BYTES: usize = 320;
const ANSWER_BYTES: usize = 1024;

/// Identifies one page of a historical directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageKey {
    pub at: Time,
    pub directory: InodeId,
    pub after: Bytes,
    /// Whether the page includes attributes that are stored on other shards.
    pub plus: bool,
}

#[derive(Debug)]
struct HistoryAnswerCache<K, V>(Mutex<BudgetedLruCache<K, (Instant, V)>>);

impl<K: Ord + Clone, V> HistoryAnswerCache<K, V> {
    fn new(bytes_max: usize) -> HistoryAnswerCache<K, V> {
        HistoryAnswerCache(Mutex::new(BudgetedLruCache::new(bytes_max)))
    }

    /// Returns a cached answer and the time at which it was cached.
    fn get<T>(&self, key: &K, take: impl FnOnce(&V) -> T) -> Option<(Instant, T)> {
        let mut kept = self.0.lock();
        let (since, answer) = kept.get(key)?;
        (since.elapsed() < KEPT_FOR).then(|| (*since, take(answer)))
    }

    fn insert(&self, key: K, answer: V, more_bytes: usize) {
        self.0.lock().insert(key, (Instant::now(), answer), ANSWER_BYTES + more_bytes);
    }
}

/// The snapshots that the user can see.
#[derive(Debug, Default)]
struct Snapshots {
    /// Since when each snapshot has been listed, keyed by its instant and directory.
    listed: BTreeMap<(Time, InodeId), Instant>,
    /// When the request for `listed` was sent.
    listed_at: Option<Instant>,
    /// When the last request was sent, whether or not it succeeded.
    asked_at: Option<Instant>,
    is_asking: bool,
    /// The [`Client::rights_version`] when `listed` arrived.
    rights: u64,
}

impl Snapshots {
    fn are_current(&self) -> bool {
        self.listed_at.is_some_and(|listed_at| listed_at.elapsed() < SNAPSHOTS_TRUSTED_FOR)
    }

    fn of(&self, at: Time) -> impl Iterator<Item = (InodeId, Instant)> {
        let listed = self.listed.range((at, InodeId(0))..=(at, InodeId(u64::MAX)));
        listed.map(|(&(_, directory), &since)| (directory, since))
    }
}

async fn list_snapshots(client: Client, snapshots: Arc<Mutex<Snapshots>>, asked_at: Instant) {
    let answer = client.snapshots().await;
    let mut snapshots = snapshots.lock();
    snapshots.is_asking = false;
    match answer {
        Ok(all) => {
            let mut before = std::mem::take(&mut snapshots.listed);
            // If the user's rights have changed, treat all snapshots as newly listed. A snapshot above
            // several granted directories stays listed when one of the grants ends.
            let rights = client.rights_version();
            if std::mem::replace(&mut snapshots.rights, rights) != rights {
                before.values_mut().for_each(|since| *since = Instant::now());
            }
            let keys = all.iter().map(|snapshot| (snapshot.instant, snapshot.directory));
            snapshots.listed = keys.map(|key| (key, before.get(&key).copied().unwrap_or(asked_at))).collect();
            snapshots.listed_at = Some(asked_at);
        }
        Err(error) => tracing::debug!(%error, "cannot list the snapshots, so cached history is not used"),
    }
}

#[derive(Debug)]
pub(crate) struct MountHistoryCache {
    snapshots: Arc<Mutex<Snapshots>>,
    pages: HistoryAnswerCache<PageKey, Page>,
    files: HistoryAnswerCache<(Time, InodeId), ClosedFile>,
    roots: HistoryAnswerCache<Time, Past>,
    /// The ancestors of a root directory at an instant.
    above: HistoryAnswerCache<(Time, InodeId), Vec<InodeId>>,
}

impl Default for MountHistoryCache {
    fn default() -> MountHistoryCache {
        MountHistoryCache {
            snapshots: Arc::default(),
            pages: HistoryAnswerCache::new(eggs_daemon::memory::scaled(PAGES_BYTES_MAX)),
            files: HistoryAnswerCache::new(eggs_daemon::memory::scaled(FILES_BYTES_MAX)),
            roots: HistoryAnswerCache::new(ROOTS_BYTES_MAX),
            above: HistoryAnswerCache::new(ROOTS_BYTES_MAX),
        }
    }
}

fn bytes_of(xattrs: &[(Bytes, Bytes)]) -> usize {
    size_of_val(xattrs) + xattrs.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
}

impl MountHistoryCache {
    /// Lists the snapshots in the background, if that is due. Call this before each request about history.
    pub(super) fn watch_snapshots(&self, client: &Client) {
        let mut snapshots = self.snapshots.lock();
        let is_due =
            snapshots.asked_at.is_none_or(|asked_at| asked_at.elapsed() >= SNAPSHOTS_TRUSTED_FOR / 2);
        if snapshots.is_asking || !is_due {
            return;
        }
        let now = Instant::now();
        snapshots.asked_at = Some(now);
        snapshots.is_asking = true;
        drop(snapshots);
        // Unmounting does not wait for this task.
        tokio::spawn(list_snapshots(client.clone(), Arc::clone(&self.snapshots), now));
    }

    /// Returns the directories that have had a snapshot of the instant `at` continuously since `kept_at`.
    pub(super) fn pinned(&self, at: Time, kept_at: Instant) -> Vec<InodeId> {
        let snapshots = self.snapshots.lock();
        if !snapshots.are_current() {
            return Vec::new();
        }
        snapshots.of(at).filter(|(_, since)| *since <= kept_at).map(|(directory, _)| directory).collect()
    }

    fn may_be_pinned(&self, at: Time) -> bool {
        let snapshots = self.snapshots.lock();
        !snapshots.are_current() || snapshots.of(at).next().is_some()
    }

    pub(super) fn page(&self, key: &PageKey) -> Option<(Instant, Page)> {
        let with_all = PageKey { plus: true, ..key.clone() };
        self.pages.get(&with_all, Page::clone).or_else(|| self.pages.get(key, Page::clone))
    }

    pub(super) fn keep_page(&self, key: PageKey, page: &Page) {
        if !self.may_be_pinned(key.at) {
            return;
        }
        let bytes = |listed: &Listed| {
            ENTRY_BYTES + listed.name.len() + listed.found.as_ref().map_or(0, |found| bytes_of(&found.xattrs))
        };
        // Remove the cached variant of this page that includes attributes, because a lookup would find it
        // first even if it is no longer usable.
        self.pages.0.lock().remove(&PageKey { plus: true, ..key.clone() });
        // Copy the name, because the original would keep the buffer of the previous page in memory.
        let key = PageKey { after: Bytes::copy_from_slice(&key.after), ..key };
        self.pages.insert(key, page.clone(), page.entries.iter().map(bytes).sum());
    }

    pub(super) fn file(&self, at: Time, file: InodeId) -> Option<(Instant, FileReader)> {
        self.files.get(&(at, file), ClosedFile::open)
    }

    pub(super) fn keep_file(&self, at: Time, file: InodeId, reader: &FileReader) {
        if self.may_be_pinned(at)
            && let Some(closed) = reader.closed()
        {
            self.files.insert((at, file), closed, bytes_of(&reader.metadata().xattrs));
        }
    }

    pub(super) fn root(&self, at: Time) -> Option<(Instant, Past)> {
        self.roots.get(&at, Past::clone)
    }

    pub(super) fn keep_root(&self, past: &Past) {
        if self.may_be_pinned(past.at) {
            self.roots.insert(past.at, past.clone(), bytes_of(&past.root.xattrs));
        }
    }

    pub(super) fn above(&self, at: Time, root: InodeId) -> Option<Vec<InodeId>> {
        self.above.get(&(at, root), Vec::clone).map(|(_, above)| above)
    }

    pub(super) fn keep_above(&self, at: Time, root: InodeId, above: &[InodeId]) {
        self.above.insert((at, root), above.to_vec(), size_of_val(above));
    }
}
