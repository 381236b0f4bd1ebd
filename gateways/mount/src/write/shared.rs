//! State shared by all files that are open for writing: the staging area, and the limits on how much data is
//! in memory at a time.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eggs_client::internal::Internal;
use eggs_client::upkeep::{ClaimFinder, RedundancyClaim, Upkeep};
use eggs_client::{Client, ClientError, Directory, Durable, Metadata, MountRoot, MountWarnings, Policies};
use eggs_daemon::memory;
use eggs_mount_core::Errno;
use eggs_mount_core::file::Rules;
use eggs_mount_core::policies::KnownPolicies;
use eggs_mount_core::request::NameInDir;
use eggs_proto::limits::UNFINISHED_MAX;
use eggs_proto::lineage::Lineage;
use eggs_proto::names::mount_text;
use eggs_proto::pb::Durability;
use eggs_proto::{InodeId, Time, policy};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use crate::backend::errors::MountCallError;
use crate::kept::KeptVersions;
use crate::locks::LockTable;
use crate::options::{MoreOptions, Options};
use crate::write::closer::CloserInspector;
use crate::write::recent::RecentChunks;
use crate::write::staging::Staging;

/// Files longer than this are sent to the cluster while they are being written.
const STREAM_AFTER: u64 = 16 << 20;
/// Bounds on the number of files that are streamed to the cluster while they are written. Each has up to two
/// spans with their parity in memory, 192 MiB by default.
const STREAMS_MIN: u64 = 2;
const STREAMS_MAX: u64 = 16;
/// Within the bounds above, one stream is allowed per this many bytes of host memory, or of the staging size
/// if that is smaller.
const BYTES_PER_STREAM: u64 = 2 << 30;
/// Memory budget in MiB for the contents of all files that are being published at close. This is two spans of
/// the default length, and less on hosts with little memory. A file that is longer than the budget uses all
/// of it.
const UPLOADS_MIB: usize = 128;
/// One writer may use 1/N of the host's memory, where N is this value, and writes shorter spans if it would
/// need more. Two streamed files and the publications at close therefore leave over half of the memory to
/// everything else.
const WRITER_SHARE: u64 = 8;
/// Minimum span size for a writer that is short of memory. Each span costs a request and a block on every
/// disk.
const SPAN_BYTES_MIN: u64 = 4 << 20;
/// How long to wait for a new cluster, which takes a few seconds before it supports conditional publication.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time that a change waits to find out which quotas apply to it. The quotas are the only reason why
/// the change needs its ancestor directories.
const QUOTAS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the policies of directories with hard links are cached.
const LINK_POLICIES_TTL: Duration = Duration::from_secs(10);
const MIB: u64 = 1 << 20;

/// State shared by all of a mount's files that are open for writing.
#[derive(Debug)]
pub(crate) struct SharedWriteState {
    pub client: Client,
    pub staging: Arc<Staging>,
    pub closers: CloserInspector,
    pub recent: RecentChunks,
    pub kept: KeptVersions,
    pub rules: Rules,
    pub locks: LockTable,
    /// Whether the policy `durable` decides when changes are acknowledged.
    follows_durable_policy: bool,
    /// Whether any directory that this mount has seen sets the policy `durable=fsync`.
    has_seen_fsync_policy: AtomicBool,
    /// A request fails after making no progress for this long.
    pub grace: Duration,
    /// Whether the mount is read-only.
    is_read_only: bool,
    policies: Mutex<KnownPolicies>,
    links: Mutex<Option<(Instant, Arc<ClaimFinder>)>>,
    started: Instant,
    pub streams: Arc<Semaphore>,
    /// A progress counter that increases with each write of a file that is being streamed to the cluster.
    pub streamed: AtomicU64,
    uploads: Arc<Semaphore>,
    /// The most memory that one writer should use.
    writer_bytes_max: u64,
    /// A counter that increases while any file's data is being uploaded.
    pub moved: Arc<AtomicU64>,
    pub tasks: TaskTracker,
    /// Files with changes that were neither published nor saved for undeletion. These are tracked only during
    /// shutdown, when programs can no longer be told of the loss.
    lost: Mutex<Option<Vec<NameInDir>>>,
    /// The warnings that `eggsctl mounts` shows.
    pub warnings: watch::Sender<MountWarnings>,
    /// The directory that the mount shows.
    pub shown: watch::Receiver<MountRoot>,
}

/// Progress counters that increase while one file's data is being uploaded.
#[derive(Debug, Clone, Default)]
pub(crate) struct UploadProgress {
    pub file: Arc<AtomicU64>,
    all: Arc<AtomicU64>,
}

impl UploadProgress {
    pub fn note(&self) {
        self.file.fetch_add(1, Ordering::Relaxed);
        self.all.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits for `work` while `progress` keeps increasing. Returns `None` if it has not increased for the whole
/// of `patience`.
pub(crate) async fn while_rising<T>(
    progress: &AtomicU64,
    patience: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::pin!(work);
    loop {
        let before = progress.load(Ordering::Relaxed);
        match timeout(patience, &mut work).await {
            Ok(done) => return Some(done),
            Err(_) if progress.load(Ordering::Relaxed) == before => return None,
            Err(_) => {}
        }
    }
}

impl SharedWriteState {
    /// Creates the shared state. `stage` is the prepared staging directory. A mount without one is read-only.
    pub fn new(
        client: Client,
        shown: watch::Receiver<MountRoot>,
        stage: Option<PathBuf>,
        options: &Options,
        more: MoreOptions,
    ) -> Arc<SharedWriteState> {
        let limit = options.stage.limit;
        let memory_bytes = memory::of_host();
        let streams = (limit.min(memory_bytes) / BYTES_PER_STREAM).clamp(STREAMS_MIN, STREAMS_MAX);
        let warnings = watch::Sender::default();
        Arc::new(SharedWriteState {
            client,
            is_read_only: stage.is_none(),
            staging: Staging::new(
                stage.unwrap_or_else(|| options.stage.directory.clone()),
                limit,
                options.grace,
            ),
            closers: CloserInspector::new(warnings.clone()),
            recent: RecentChunks::default(),
            kept: KeptVersions::default(),
            rules: Rules { stream_after: STREAM_AFTER.min(limit / 4), whole_files: more.whole_files },
            locks: LockTable::new(options, more),
            follows_durable_policy: more.follows_durable_policy && more.durable == Durable::AtOnce,
            has_seen_fsync_policy: AtomicBool::new(false),
            grace: options.grace,
            policies: Mutex::default(),
            links: Mutex::default(),
            started: Instant::now(),
            streams: Arc::new(Semaphore::new(streams as usize)),
            streamed: AtomicU64::new(0),
            uploads: Arc::new(Semaphore::new(memory::scaled(UPLOADS_MIB))),
            writer_bytes_max: memory_bytes / WRITER_SHARE,
            moved: Arc::default(),
            tasks: TaskTracker::new(),
            lost: Mutex::default(),
            warnings,
            shown,
        })
    }

    /// Returns the progress counters for a newly opened file.
    pub fn moved(&self) -> UploadProgress {
        UploadProgress { file: Arc::default(), all: Arc::clone(&self.moved) }
    }

    /// Starts recording lost files for [`SharedWriteState::lost`].
    pub fn note_losses(&self) {
        self.lost.lock().get_or_insert_default();
    }

    /// Records that a file's changes are lost, unless [`SharedWriteState::keep`] is called afterwards.
    pub fn lose(&self, file: &NameInDir) {
        if let Some(lost) = &mut *self.lost.lock() {
            lost.push(file.clone());
        }
    }

    /// Records that a file's changes can be undeleted at `path`.
    pub fn keep(&self, file: &NameInDir, path: &str) {
        if let Some(lost) = &mut *self.lost.lock() {
            lost.retain(|lost| lost != file);
        }
        self.warnings.send_modify(|warnings| {
            let paths = &mut warnings.unfinished;
            let path = mount_text(path.as_bytes());
            paths.retain(|known| *known != path);
            paths.push(path);
            paths.drain(..paths.len().saturating_sub(UNFINISHED_MAX));
            warnings.unfinished_count += 1;
        });
    }

    /// Returns the files whose changes were lost since [`SharedWriteState::note_losses`].
    pub fn lost(&self) -> Vec<NameInDir> {
        self.lost.lock().clone().unwrap_or_default()
    }

    /// Waits until everything is published, once no file is open any more.
    pub async fn end(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Waits until the cluster supports conditional publication.
    ///
    /// # Errors
    /// `ACCESS` if the mount's login is read-only. Without this check only close would fail, and many
    /// programs ignore its result. `ROFS` if the mount is read-only, or if the cluster lacks support because
    /// a host runs an earlier version.
    pub async fn wait_for_cluster(&self) -> Result<(), Errno> {
        if self.is_read_only {
            return Err(Errno::ROFS);
        }
        if self.client.may_only_read().await {
            return Err(Errno::ACCESS);
        }
        let begun = Instant::now();
        while !self.client.publishes_on_condition().await {
            if begun.elapsed() > NEW_CLUSTER_TIMEOUT.min(self.grace) {
                tracing::warn!("files cannot be written until all hosts are upgraded");
                return Err(Errno::ROFS);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until enough memory is available to publish `size` bytes.
    pub async fn room(
        &self,
        size: u64,
        moved: &UploadProgress,
    ) -> Result<OwnedSemaphorePermit, MountCallError> {
        let wanted = (size / MIB).clamp(1, memory::scaled(UPLOADS_MIB) as u64) as u32;
        self.part(&self.uploads, wanted, moved).await
    }

    /// Returns the longest span size that a writer in `directory` has the memory for. The result exceeds the
    /// memory limit only if shorter spans would get a different redundancy or storage class.
    pub fn span_bytes_max(&self, directory: &Directory) -> u64 {
        let mut span_bytes = directory.span_bytes_max();
        while span_bytes / 2 >= SPAN_BYTES_MIN
            && directory.writer_bytes_max(u64::MAX, span_bytes) > self.writer_bytes_max
        {
            span_bytes /= 2;
        }
        directory.short_span_bytes(u64::MAX, span_bytes)
    }

    /// Waits until another file releases its permit to stream to the cluster. Returns `None` if none of the
    /// streaming files is making progress.
    pub async fn next_stream(&self, moved: &UploadProgress) -> Option<OwnedSemaphorePermit> {
        // Wait only half the grace time, because programs get an error once all of it has passed.
        while_rising(&self.streamed, self.grace / 2, self.part(&self.streams, 1, moved)).await?.ok()
    }

    /// Waits for a share of the memory. `moved` increases while the files that hold the memory make progress.
    async fn part(
        &self,
        memory: &Arc<Semaphore>,
        wanted: u32,
        moved: &UploadProgress,
    ) -> Result<OwnedSemaphorePermit, MountCallError> {
        let waiting = Arc::clone(memory).acquire_many_owned(wanted);
        tokio::pin!(waiting);
        loop {
            let before = self.moved.load(Ordering::Relaxed);
            match timeout(POLL_INTERVAL, &mut waiting).await {
                Ok(reserve_upload_memory) => {
                    return reserve_upload_memory.map_err(|_| MountCallError::Refused(Errno::IO));
                }
                Err(_) if self.moved.load(Ordering::Relaxed) != before => {
                    moved.file.fetch_add(1, Ordering::Relaxed);
                }
                Err(_) => {}
            }
        }
    }

    /// Returns a version's change time, as `stat` will report it from now on. Programs such as tar compare it
    /// to the nanosecond.
    pub async fn changed_at(&self, version: InodeId) -> Time {
        self.client.stat_inode(version).await.map_or_else(|_| self.client.now(), |found| found.changed_at)
    }

    /// Returns a directory with its effective policies.
    pub async fn directory(&self, inode: InodeId) -> Result<Directory, ClientError> {
        self.client.directory_with(inode, self.policies(inode).await?, format!("inode {inode}"))
    }

    /// Returns a directory with its effective policies, for changes that need only the quotas. Returns `None`
    /// if the cluster does not reply or the directory is gone.
    pub async fn with_quotas(&self, inode: InodeId) -> Option<Directory> {
        let policies = timeout(QUOTAS_TIMEOUT.min(self.grace / 4), self.policies(inode)).await.ok()?.ok()?;
        self.client.directory_with(inode, policies, "").ok()
    }

    /// Returns a directory with its effective policies but no quotas, for publications. Their writes were
    /// already admitted, so a quota must not refuse them.
    pub async fn without_quotas(&self, inode: InodeId) -> Result<Directory, ClientError> {
        // Apply the defaults first, which preserves the minimum parity of the quotas.
        let mut policies = self.client.with_defaults(self.policies(inode).await?);
        if let Some(retention) = &mut policies.retention {
            retention.quotas.clear();
        }
        self.client.directory_with(inode, policies, format!("inode {inode}"))
    }

    /// Returns the redundancy that a file's hard links require for its next version.
    pub async fn claims_of_links(&self, anchor: InodeId) -> Result<Vec<RedundancyClaim>, ClientError> {
        self.recent_links().of_links(anchor).await
    }

    fn recent_links(&self) -> Arc<ClaimFinder> {
        let mut recent = self.links.lock();
        recent.take_if(|(since, _)| since.elapsed() > LINK_POLICIES_TTL);
        let begin = || (Instant::now(), Arc::new(ClaimFinder::for_writer(&Upkeep::new(&self.client))));
        Arc::clone(&recent.get_or_insert_with(begin).1)
    }

    /// Applies the policy `durable` to a change that needs no other policy of its directory. This costs no
    /// request in a mount that has never seen `durable=fsync`.
    pub async fn apply_durable_policy(&self, directory: InodeId) {
        let is_needed = self.follows_durable_policy && self.has_seen_fsync_policy.load(Ordering::Relaxed);
        if is_needed && self.with_quotas(directory).await.is_none() {
            Internal(&self.client).set_defers_in(directory, false);
        }
    }

    /// Returns the effective policies of a directory, and tells the client whether `durable` lets it
    /// acknowledge the directory's changes early.
    async fn policies(&self, inode: InodeId) -> Result<Policies, ClientError> {
        let mut lineage = Lineage::of(inode);
        let mut again = true;
        loop {
            let missing = self.policies.lock().add_to(&mut lineage, self.started.elapsed());
            let Some(missing) = missing else { break };
            let metadata = match self.client.stat_inode(missing).await {
                // The cached ancestry is stale: a descendant was moved and this directory was purged since
                // the descendant was looked up.
                Err(error) if error.is_not_found() && missing != inode && again => {
                    again = false;
                    *self.policies.lock() = KnownPolicies::default();
                    lineage = Lineage::of(inode);
                    continue;
                }
                asked => asked?,
            };
            let own = metadata.policies.unwrap_or_default();
            let parent = metadata.parent.unwrap_or_default();
            lineage.add_with(&own, parent);
            self.learn(missing, own, parent);
        }
        if self.follows_durable_policy {
            let defers = policy::durable(&lineage.policies) == Some(Durability::Fsync);
            Internal(&self.client).set_defers_in(inode, defers);
        }
        Ok(lineage.policies)
    }

    /// Caches the policies of a directory that was looked up anyway. This saves requests, and picks up new
    /// quotas sooner.
    pub fn learn_of(&self, metadata: &Metadata) {
        if let (Some(own), Some(parent)) = (&metadata.policies, metadata.parent) {
            self.learn(metadata.inode, own.clone(), parent);
        }
    }

    /// Caches the policies that are set on a directory.
    pub fn learn(&self, directory: InodeId, own: Policies, parent: InodeId) {
        if policy::durable(&own) == Some(Durability::Fsync) {
            self.has_seen_fsync_policy.store(true, Ordering::Relaxed);
        }
        self.policies.lock().learn(directory, own, parent, self.started.elapsed());
    }
}
