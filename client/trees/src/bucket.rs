//! Copies between the cluster and buckets, with every file under its own path.
//!
//! Both ends of a directory are listed in the order of their names and merged (`merge`), so memory grows only with the keys to remove.
//! `fetch` copies into the cluster, `send` out of it, and `attributes` decides whether a file and an object are the same.

mod attributes;
mod fetch;
mod merge;
mod send;

use eggs_client::View;
use eggs_cloud::Bucket;
use eggs_proto::tiers::overlap;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::path::stat_behind_links;
use crate::run::Run;
use crate::{
    About as _, ClusterPath, Error, Event, Hint, Operation, Progress, Result, SyncChange, SyncOptions,
    Synced, TreePath, Trees,
};

/// Bytes of all files that are being copied, in units of the least that a file counts for. So at most 64 are copied at a time.
const MEMORY_UNIT: u64 = 8 << 20;
const MEMORY_UNITS: u64 = 64;

impl Trees {
    /// Makes the directory `destination` like the objects of a bucket, as [`Trees::sync`] does.
    ///
    /// Mode, owner and time come from the metadata that [`Trees::sync_to_bucket`] and rclone write. Keys that are not valid paths are
    /// reported and left out. A file is removed only after the bucket has said of its key that there is no such object.
    pub fn sync_from_bucket<'a>(
        &'a self,
        source: &'a Bucket,
        destination: &'a ClusterPath,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let job = Job::new(self, source, options);
            job.finish(fetch::run(&job, destination).await)
        })
    }

    /// Makes a bucket like the directory `source`. Links, special files and empty directories are left out.
    pub fn sync_to_bucket<'a>(
        &'a self,
        source: &'a ClusterPath,
        destination: &'a Bucket,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let (job, view) =
                (Job::new(self, destination, options), self.client.at(options.at).with_whole_trees());
            let sent = async {
                let found = stat_behind_links(&view, source).await?;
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
                send::run(&job, (view.clone(), found.inode, source.into()), None, None).await
            };
            job.finish(sent.await)
        })
    }

    /// One round of an export: gives the bucket the directory as it was `at` an instant. If the bucket has it as it was at `since`, this
    /// sends the difference. Otherwise it compares with the bucket, and removes only objects that the export `id` has written.
    pub fn export<'a>(
        &'a self,
        id: u64,
        directory: InodeId,
        (since, at): (Option<Time>, Time),
        bucket: &'a Bucket,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let job = Job::new(self, bucket, &SyncOptions::new().delete(true));
            let view = |time| -> View { self.client.at(time).with_whole_trees() };
            let source = (view(at), directory, TreePath::from(&ClusterPath::root()));
            job.finish(send::run(&job, source, since.map(view), Some(id)).await)
        })
    }
}

/// What the tasks of one copy share.
struct Job {
    run: Run,
    bucket: Bucket,
    options: SyncOptions,
    progress: Progress,
    memory: Semaphore,
    summary: Mutex<Synced>,
}

impl Job {
    fn new(trees: &Trees, bucket: &Bucket, options: &SyncOptions) -> std::sync::Arc<Job> {
        let rate = options.bytes_per_second.map(|rate| rate.max(SyncOptions::BYTES_PER_SECOND_MIN));
        let progress = rate.map_or_else(|| trees.progress.clone(), |rate| trees.progress.limited(rate));
        let (memory, summary) = (Semaphore::new(MEMORY_UNITS as usize), Mutex::default());
        Job {
            run: Run::new(trees),
            bucket: bucket.clone(),
            options: options.clone(),
            progress,
            memory,
            summary,
        }
        .into()
    }

    fn finish(&self, result: Result) -> Result<Synced, crate::Failed<Synced>> {
        self.run.finish(result, *self.summary.lock())
    }

    /// `s3://bucket/prefix/KEY`, for people.
    fn name(&self, key: &str) -> String {
        format!("{}/{}", self.bucket.address(), key.escape_debug()).replace("\\'", "'").replace("\\\"", "\"")
    }

    fn failure(&self, key: &str, error: &eggs_cloud::Error) -> Error {
        match error.kind() {
            eggs_cloud::ErrorKind::Unusable | eggs_cloud::ErrorKind::Away => {
                Error::of_bucket(self.bucket.address(), error)
            }
            _ => Error::refused(self.name(key), error),
        }
    }

    /// Waits until `bytes` may be held, for a request or a copy.
    async fn room(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        self.memory.acquire_many(bytes.div_ceil(MEMORY_UNIT).clamp(1, MEMORY_UNITS) as u32).await.ok()
    }

    /// Reports a change in a dry run. Returns true if it is one.
    fn is_planned(&self, change: SyncChange, key: &str) -> Result<bool> {
        if self.options.dry_run {
            self.run.report(Event::WouldSync { change, path: key.as_bytes(), is_directory: false })?;
        }
        Ok(self.options.dry_run)
    }

    fn copied(&self, bytes: u64) {
        self.progress.files(1);
        let copied = &mut self.summary.lock().copied;
        (copied.files, copied.bytes) = (copied.files + 1, copied.bytes + bytes);
    }

    /// Nothing is removed unless everything was copied, and the source has something.
    fn may_remove(&self, copied: Result, has_removals: bool, has_entries: bool) -> Result {
        if let Err(error) = copied {
            self.summary.lock().has_skipped_removal = self.options.delete && !error.is_final();
            return Err(error);
        }
        match has_removals && !has_entries {
            true => Err(Error::refused("", "the source is empty, so nothing is removed")
                .with_hint(Hint::RemoveInstead)),
            false => Ok(()),
        }
    }
}
