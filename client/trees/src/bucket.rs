//! Copies between the cluster and buckets, with every file stored under its own path.
//!
//! The source and destination of a directory are listed in name order and merged (`merge`). Memory use
//! therefore grows only with the keys to remove, and with the subdirectories and deferred names of the
//! directories that are being copied. The check for missed moves adds a few bytes for each entry.
//! `fetch` copies into the cluster, `send` copies out of it, and `compare` decides whether a file and an
//! object are the same.

mod attributes;
mod compare;
mod fetch;
mod folder_blobs;
mod from_object;
mod left_out;
mod links;
mod merge;
mod send;
mod to_object;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use eggs_client::View;
use eggs_cloud::{Bucket, ErrorKind};
use eggs_proto::tiers::overlap;
use eggs_proto::{InodeId, Time, pb};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

use self::left_out::LeftOutTally;
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::sync::patterns::prefixes::TopPrefixes;
use crate::{
    About as _, ClusterPath, Error, Failed, Hint, Location, NotKept, Operation, Progress, Result, SyncChange,
    SyncOptions, Synced, TreePath, Trees,
};

/// Unit of the memory budget that all files being copied share. The budget is `MEMORY_UNITS` units, and every
/// file takes at least one, so at most 64 files are copied at a time.
const MEMORY_UNIT: u64 = 8 << 20;
const MEMORY_UNITS: u64 = 64;
/// Maximum number of consecutive objects that the server may fail to read. One more failure counts as an
/// outage.
const SERVER_FAILURES_MAX: u32 = 8;
/// Maximum number of consecutive keys that may be denied. One more denial shows that the credentials lack a
/// permission. The files of a directory that are processed together can be denied consecutively, however far
/// apart their names are.
const DENIALS_MAX: u32 = 32;

/// Returns whether `directory` has an entry at this relative path, or `bucket` has a folder there.
async fn either_has(bucket: &Bucket, view: &View, directory: &Location, path: String) -> Result<bool> {
    if directory.has(view, &path).await? {
        return Ok(true);
    }
    let listed = bucket.list(&format!("{path}/"), None).await;
    let page = listed.map_err(|error| Error::of_bucket(bucket.address(), &error))?;
    Ok(!page.objects.is_empty() || !page.directories.is_empty())
}

impl Trees {
    /// Synchronizes the directory `destination` with the objects of a bucket, as [`Trees::sync`] does.
    ///
    /// Mode, owner and time come from the metadata that [`Trees::sync_to_bucket`], rclone and s3fs write.
    /// Headers, metadata, tags and checksums are kept for the S3 gateway. Keys that are not valid paths are
    /// reported and left out. A file is removed only after the bucket has confirmed that no object has its
    /// key.
    pub fn sync_from_bucket<'a>(
        &'a self,
        source: &'a Bucket,
        destination: &'a ClusterPath,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let view = &self.client.at(Time::ZERO);
            let directory = &Location::Cluster(fetch::top(source, destination));
            let prefixes = TopPrefixes::default().source_name(source.address().name()).destination(directory);
            let prepared =
                options.prepared(&prefixes, |path| either_has(source, view, directory, path)).await;
            let options = prepared.map_err(|error| Failed::new(error, Synced::default()))?;
            let job = BucketSyncJob::new(self, source, BucketSyncDirection::Fetch, &options);
            let fetched = async {
                options.check_includes(&job.run)?;
                fetch::run(&job, destination).await?;
                options.report_unmatched(&job.run)?;
                fetch::report_extras(&job).await
            };
            job.finish(fetched.await)
        })
    }

    /// Synchronizes a bucket with the directory `source`. Links and special files are left out. A directory's
    /// attributes are stored in the empty object `dir/`, unless they are the defaults.
    pub fn sync_to_bucket<'a>(
        &'a self,
        source: &'a ClusterPath,
        destination: &'a Bucket,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let view = &self.client.at(options.at).with_whole_trees();
            let directory = &Location::Cluster(source.clone());
            let prefixes =
                TopPrefixes::default().source(directory).destination_name(destination.address().name());
            let prepared =
                options.prepared(&prefixes, |path| either_has(destination, view, directory, path)).await;
            let options = prepared.map_err(|error| Failed::new(error, Synced::default()))?;
            let job = BucketSyncJob::new(self, destination, BucketSyncDirection::Send, &options);
            let sent = async {
                options.check_includes(&job.run)?;
                let found = stat_behind_links(view, source).await?;
                if !found.is_directory() {
                    return Err(Error::refused(source, "is not a directory"));
                }
                let address = destination.address().to_string();
                if let Some(taken) = self
                    .client
                    .used_buckets()
                    .await
                    .about(source)?
                    .iter()
                    .find(|used| overlap(used, &address))
                {
                    return Err(Error::refused(
                        address,
                        format_args!("the cluster itself writes to {taken}"),
                    ));
                }
                send::run(&job, (view.clone(), found.inode, source.into()), None, None, Arc::default())
                    .await?;
                options.report_unmatched(&job.run)
            };
            job.finish(sent.await)
        })
    }

    /// Runs one round of an export, which updates the bucket to the directory's state at the instant `at`. If
    /// the bucket already has the state at `since`, this sends only the difference. Otherwise it compares the
    /// directory with the bucket, and removes only objects that the export `id` has written.
    pub fn export<'a>(
        &'a self,
        id: u64,
        directory: InodeId,
        (since, at): (Option<Time>, Time),
        bucket: &'a Bucket,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let left_out = Some(pb::LeftOut::default());
            let mut export = pb::Export { id, directory: directory.0, left_out, ..Default::default() };
            self.export_round(&mut export, (since, at), bucket).await
        })
    }

    /// Like [`Trees::export`]. On success, also advances the export's `complete_at` and `left_out` from
    /// `since` to `at`.
    #[doc(hidden)]
    pub fn export_round<'a>(
        &'a self,
        export: &'a mut pb::Export,
        (since, at): (Option<Time>, Time),
        bucket: &'a Bucket,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let job =
                BucketSyncJob::new(self, bucket, BucketSyncDirection::Send, &SyncOptions::new().delete(true));
            let view = |time| -> View { self.client.at(time).with_whole_trees() };
            let source = (view(at), InodeId(export.directory), TreePath::from(&ClusterPath::root()));
            // An export from 0.3.0 has no `left_out` count, and its objects lack attributes, so compare it
            // with its bucket once.
            let since = since.filter(|_| export.left_out.is_some());
            let tally = Arc::new(LeftOutTally::after(since.and(export.left_out.clone())));
            let sent = send::run(&job, source, since.map(view), Some(export.id), Arc::clone(&tally)).await;
            // Report repeated denials as a rejection, not as a bucket error. After a bucket error the janitor
            // retries the same snapshot, whereas a later snapshot may no longer contain the denied keys.
            let is_denied = job.denials.load(Relaxed) > DENIALS_MAX;
            let sent = sent.map_err(|error| if is_denied { Error::refused("", error) } else { error });
            let sent = job.finish(sent)?;
            export.complete_at = at.0;
            export.left_out = Some(tally.counted());
            Ok(sent)
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BucketSyncDirection {
    Fetch,
    Send,
}

/// State shared by the tasks of one copy.
struct BucketSyncJob {
    run: OperationRun,
    /// Checks for lost data in the existing files that an import would otherwise leave unchanged.
    damage: crate::damage::DamageCheck,
    bucket: Bucket,
    direction: BucketSyncDirection,
    /// Number of server failures since the last [`BucketSyncJob::note_success`]. `denials` counts denied
    /// requests over the same period.
    server_failures: AtomicU32,
    denials: AtomicU32,
    options: SyncOptions,
    progress: Progress,
    memory: Semaphore,
    summary: Mutex<Synced>,
    objects_hide_directories: OnceCell<bool>,
}

impl BucketSyncJob {
    fn new(
        trees: &Trees,
        bucket: &Bucket,
        direction: BucketSyncDirection,
        options: &SyncOptions,
    ) -> Arc<BucketSyncJob> {
        let rate = options.bytes_per_second.map(|rate| rate.max(SyncOptions::BYTES_PER_SECOND_MIN));
        let progress = rate.map_or_else(|| trees.progress.clone(), |rate| trees.progress.limited(rate));
        let memory = Semaphore::new(MEMORY_UNITS as usize);
        let summary = Mutex::default();
        BucketSyncJob {
            run: OperationRun::new(trees),
            damage: crate::damage::DamageCheck::new(&trees.client, options.checksum),
            bucket: bucket.paced(),
            direction,
            server_failures: AtomicU32::new(0),
            denials: AtomicU32::new(0),
            options: options.clone(),
            progress,
            memory,
            summary,
            objects_hide_directories: OnceCell::new(),
        }
        .into()
    }

    fn finish(&self, result: Result) -> Result<Synced, crate::Failed<Synced>> {
        self.run.finish(result, *self.summary.lock())
    }

    /// Returns the human-readable name of `key`, as in `s3://bucket/prefix/KEY`.
    fn name(&self, key: &str) -> String {
        format!("{}/{}", self.bucket.address(), key.escape_debug()).replace("\\'", "'").replace("\\\"", "\"")
    }

    /// Converts a bucket error into an error that ends either the whole copy, or only the copy of this key.
    fn failure(&self, key: &str, error: &eggs_cloud::Error) -> Error {
        // A server failure during an export counts as an outage, because it is not specific to the key that
        // is written.
        if error.kind() == ErrorKind::Away && self.direction == BucketSyncDirection::Send {
            return Error::of_bucket(self.name(key), error);
        }
        self.read_failure(key, error)
    }

    /// Like [`BucketSyncJob::failure`], for a request that reads one object. A server failure or a broken-off
    /// reply may only mean that this object is damaged.
    fn read_failure(&self, key: &str, error: &eggs_cloud::Error) -> Error {
        let exceeds = |count: &AtomicU32, max| count.fetch_add(1, Relaxed) >= max;
        match error.kind() {
            ErrorKind::Unusable if !error.may_concern_one_key() || exceeds(&self.denials, DENIALS_MAX) => {
                Error::of_bucket(self.bucket.address(), error)
            }
            ErrorKind::Away if exceeds(&self.server_failures, SERVER_FAILURES_MAX) => {
                Error::of_bucket(self.name(key), error)
            }
            _ => Error::refused(self.name(key), error),
        }
    }

    /// Resets the failure counters after a key was copied, removed or found unchanged. Unchanged keys count
    /// as successes so that keys that always fail do not abort every later run.
    fn note_success(&self) {
        self.server_failures.store(0, Relaxed);
        self.denials.store(0, Relaxed);
    }

    /// Waits until `bytes` fit into the memory budget, and reserves them for a request or a copy.
    async fn reserve_memory(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        self.memory.acquire_many(bytes.div_ceil(MEMORY_UNIT).clamp(1, MEMORY_UNITS) as u32).await.ok()
    }

    /// Reports the change. Returns whether it is a dry run.
    fn is_planned(&self, change: SyncChange, key: &str) -> Result<bool> {
        let directory = if key.is_empty() { Some(".") } else { key.strip_suffix('/') };
        let path = directory.unwrap_or(key).as_bytes();
        self.run.report(change.event(self.options.dry_run, path, directory.is_some()))?;
        Ok(self.options.dry_run)
    }

    /// Returns whether a file `a` that exists beside a directory `a` is copied. In MinIO the file's object
    /// would hide that whole tree from a restore.
    async fn copies_second_names(&self) -> Result<bool> {
        if self.direction == BucketSyncDirection::Fetch {
            return Ok(true);
        }
        Ok(!self.objects_hide_directories().await?)
    }

    /// Returns whether the server lists nothing below `a/` while an object `a` exists.
    async fn objects_hide_directories(&self) -> Result<bool> {
        let ask = || async { self.bucket.list("", None).await.map(|page| page.objects_hide_directories) };
        let hides = self.objects_hide_directories.get_or_try_init(ask).await;
        hides.copied().map_err(|error| self.failure("", &error))
    }

    /// Counts and reports the attributes that were not preserved in a copy.
    fn report_not_kept(&self, path: &TreePath, not_kept: NotKept) {
        self.run.report_not_kept(path, not_kept);
        self.summary.lock().copied.not_kept += not_kept;
    }

    fn copied(&self, bytes: u64) {
        self.note_success();
        self.progress.files(1);
        let copied = &mut self.summary.lock().copied;
        (copied.files, copied.bytes) = (copied.files + 1, copied.bytes + bytes);
    }

    /// Fails unless removals may proceed, which requires that everything was copied and that the source is
    /// not empty.
    fn may_remove(&self, copied: Result, has_removals: bool, has_entries: bool) -> Result {
        if let Err(error) = copied {
            self.summary.lock().has_skipped_removal = self.options.delete && !error.is_final();
            return Err(error);
        }
        if has_removals && !has_entries {
            Err(Error::refused("", "the source is empty, so nothing is removed")
                .with_hint(Hint::RemoveInstead))
        } else {
            Ok(())
        }
    }
}
