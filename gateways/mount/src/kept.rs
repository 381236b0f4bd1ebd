//! In-memory cache of file contents: small files that the mount has just published or has prefetched.
//!
//! The kernel keeps only the pages that a write has filled completely, and a new version needs the pieces of
//! the previous one. Versions never change, so nothing here becomes stale: an open first finds out which
//! version a name has, and only then is that version looked up here (MT-10).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::{FileReader, FileWriter, Published, WrittenVersion};
use eggs_daemon::memory::scaled;
use eggs_mount_core::NodeId;
use eggs_mount_core::kept::BudgetedLruCache;
use eggs_proto::InodeId;
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::dispatch::RunningMount;

/// Memory budget for all cached versions together (MT-12).
const MEMORY_BYTES_MAX: usize = 128 << 20;
/// Memory overhead counted for each fetched version, and for each written version.
const FETCHED_BYTES: usize = 256;
const WRITTEN_BYTES: usize = 4 << 10;
/// Maximum number of prefetch batches in flight, each of at most 4 MiB. Further batches are skipped.
const BATCHES_MAX: usize = 8;
/// Reads wait for a prefetch batch only until the batch is this old. A slow disk delays a whole batch, while
/// a single read can bypass that disk.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(250);

/// A cached version.
#[derive(Debug, Clone)]
pub(crate) enum KeptVersion {
    Fetched(Bytes),
    Written(WrittenVersion),
}

#[derive(Debug)]
pub(crate) struct KeptVersions {
    versions: Mutex<BudgetedLruCache<InodeId, KeptVersion>>,
    /// Versions that are being fetched.
    coming: Mutex<BTreeMap<InodeId, PrefetchBatch>>,
    batches: Arc<Semaphore>,
}

#[derive(Debug, Clone)]
struct PrefetchBatch {
    ended: CancellationToken,
    awaited_until: Instant,
}

impl KeptVersion {
    /// Returns a range of the version, if all of its bytes are cached. The range is clipped at the end of the
    /// file.
    pub fn part(&self, offset: u64, length: u64) -> Option<Bytes> {
        let contents = match self {
            KeptVersion::Fetched(contents) => contents,
            KeptVersion::Written(written) => written.contents()?,
        };
        let within = |at: u64| usize::try_from(at).unwrap_or(usize::MAX).min(contents.len());
        let part = contents.slice(within(offset)..within(offset.saturating_add(length)));
        if matches!(self, KeptVersion::Fetched(_)) {
            counter!("eggs_mount_read_ahead_hit_bytes_total").increment(part.len() as u64);
        }
        Some(part)
    }
}

impl Default for KeptVersions {
    fn default() -> KeptVersions {
        KeptVersions {
            versions: Mutex::new(BudgetedLruCache::new(scaled(MEMORY_BYTES_MAX))),
            coming: Mutex::default(),
            batches: Arc::new(Semaphore::new(scaled(BATCHES_MAX))),
        }
    }
}

impl KeptVersions {
    pub fn get(&self, version: InodeId) -> Option<KeptVersion> {
        self.versions.lock().get(&version).cloned()
    }

    /// Like [`KeptVersions::get`], but first waits briefly for a batch that is fetching the version.
    pub async fn awaited(&self, version: InodeId) -> Option<KeptVersion> {
        let coming = self.coming.lock().get(&version).cloned();
        if let Some(batch) = coming {
            let _ = timeout_at(batch.awaited_until, batch.ended.cancelled()).await;
        }
        self.get(version)
    }

    /// Gives a newly opened reader the data that this mount cached when it wrote the version, if there is
    /// any.
    pub fn complete(&self, reader: FileReader) -> FileReader {
        match self.get(reader.inode()) {
            Some(KeptVersion::Written(written)) => reader.knowing(&written),
            _ => reader,
        }
    }

    /// Caches a version that a writer has published in place of `replaced`. For `own`, see
    /// [`FileWriter::own_bytes`]. Returns whether the version was cached.
    pub fn published(
        &self,
        writer: &FileWriter,
        version: &Published,
        own: Option<Bytes>,
        replaced: InodeId,
    ) -> bool {
        self.versions.lock().remove(&replaced);
        let written = own.filter(|_| version.size > 0).and_then(|own| writer.remember(version, own));
        let Some(written) = written else { return false };
        let bytes = WRITTEN_BYTES + written.memory_bytes();
        self.versions.lock().insert(version.inode, KeptVersion::Written(written), bytes);
        true
    }

    /// Removes from `files` the versions that are cached or already being fetched, and marks the rest as
    /// being fetched.
    fn expect(&self, files: &mut Vec<InodeId>) -> CancellationToken {
        let batch =
            PrefetchBatch { ended: CancellationToken::new(), awaited_until: Instant::now() + BATCH_WAIT_MAX };
        let mut coming = self.coming.lock();
        let versions = self.versions.lock();
        files.retain(|file| !versions.contains(file) && !coming.contains_key(file));
        coming.extend(files.iter().map(|&file| (file, batch.clone())));
        batch.ended
    }

    fn fetched(&self, expected: &[InodeId], fetched: Vec<(InodeId, Bytes)>) {
        for (version, contents) in fetched {
            counter!("eggs_mount_read_ahead_bytes_total").increment(contents.len() as u64);
            let bytes = FETCHED_BYTES + contents.len();
            // Copy the contents, because a slice would keep the reply for a whole batch in memory.
            let contents = Bytes::copy_from_slice(&contents);
            self.versions.lock().insert(version, KeptVersion::Fetched(contents), bytes);
        }
        let mut coming = self.coming.lock();
        for file in expected {
            coming.remove(file);
        }
    }
}

impl RunningMount {
    pub fn kept(&self) -> &KeptVersions {
        &self.writable.shared.kept
    }

    /// Prefetches the files of at most `size_max` bytes that a program is expected to read after `node`,
    /// which it has started to read.
    pub fn read_small_files_ahead(&self, node: NodeId, size_max: u64) {
        let mut files = self.names().read_ahead_from(node, size_max);
        if files.is_empty() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.kept().batches).try_acquire_owned() else {
            counter!("eggs_mount_read_ahead_denied_total").increment(1);
            return;
        };
        let ending = self.kept().expect(&mut files).drop_guard();
        if files.is_empty() {
            return;
        }
        let shared = Arc::clone(&self.writable.shared);
        // Unmounting does not wait for this task.
        self.runtime.spawn(async move {
            let fetched = shared.client.read_ahead(&files).await;
            shared.kept.fetched(&files, fetched);
            drop((ending, permit));
        });
    }
}
