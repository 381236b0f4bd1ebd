//! The request handlers, written as plain functions on messages so that any transport can serve them.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_blockd_core::admission::check_header;
use eggs_blockd_core::{Extent, WriteAdmission};
use eggs_daemon::CancellationToken;
use eggs_daemon::meter::Meter;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb::write_block_request::Part;
use eggs_proto::{BlockError, BlockId, BlockServiceId, ClusterId, ServiceError, mac, pb};
use futures_util::Stream;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;

use crate::bucket::BucketBlockService;
use crate::counters::LastReport;
use crate::disk::{Disk, DiskConfig, Refusal};
use crate::limits::{
    BATCHES_BYTES_MAX, CHECK_INTERVAL, DRAIN_MAX, MAINTENANCE_INTERVAL, MAINTENANCE_PAUSE, PIECES_QUEUED,
    READ_PIECE_BYTES, READS_MAX, SILENCE_MAX, TRANSFER_MAX, WAIT_MAX, WAITING_MAX, WRITES_MAX, for_memory,
};
use crate::opening::{ForeignDiskAction, OpenOutcome, open_all, prepare};
use crate::store::{OpenError, segment_path};
use crate::telemetry;
use crate::transfer::{BlockWrite, WriterThread, forward, give, next_part, outcome, receive, send};

/// Interval at which shutdown checks whether all threads have released the disks.
const RELEASE_INTERVAL: Duration = Duration::from_millis(2);

/// The settings of a block service.
#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster for which empty directories are formatted. Disks of another cluster are rejected.
    pub cluster: ClusterId,
    /// The disks to serve. There must be at least one, unless there are buckets.
    pub disks: Vec<DiskConfig>,
}

/// Serves the blocks of a set of disks. Cheap to clone. Shuts down on [`Service::stop`], or when the last
/// clone is dropped.
#[derive(Debug, Clone)]
pub struct Service {
    inner: Arc<BlockServiceInner>,
}

#[derive(Debug)]
struct BlockServiceInner {
    cluster: ClusterId,
    /// A random id that distinguishes this process from another one that has, or had, copies of its disks.
    boot: u64,
    disks: Vec<Arc<Disk>>,
    /// Whether the disks remain closed until [`Service::take_over_disks`] is called.
    is_waiting: AtomicBool,
    buckets: Vec<Arc<BucketBlockService>>,
    meter: Arc<Meter>,
    writes: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    waiting_writes: Semaphore,
    /// Limits the number of waiting reads. Reads are counted separately, so that many writers cannot crowd
    /// out readers.
    waiting_reads: Semaphore,
    /// Limits the total memory that batch requests use, in bytes.
    batches: Arc<Semaphore>,
    /// The load counters that are reported in [`pb::BlockStatsReply`].
    users_bytes: AtomicU64,
    upkeep_bytes: AtomicU64,
    last_report: LastReport,
    closing: CancellationToken,
    monitors: tokio::sync::Mutex<JoinSet<Option<()>>>,
    _close_on_drop: DropGuard,
}

/// Permission to transfer one block, counted against both the disk's and the process's limit on blocks in
/// flight.
#[derive(Debug)]
pub(crate) struct TransferPermit {
    _disk: OwnedSemaphorePermit,
    _total: OwnedSemaphorePermit,
}

impl Service {
    /// Opens the disks, formats new ones where the settings allow it, and starts monitoring them. Must be
    /// called in a tokio runtime.
    ///
    /// # Errors
    /// Fails if no disk can be served and at least one disk needs an administrator, because it is in use,
    /// belongs to another cluster, has a newer format, is damaged, or is not an EggsFS disk. If other disks
    /// can be served, such a disk is treated as lost, and the service keeps trying to open it.
    pub fn open(config: Config) -> Result<Service, OpenError> {
        Service::open_with(config, Vec::new())
    }

    /// Like `open`, but with buckets in addition to the disks. The buckets are served while
    /// [`Service::run_buckets`] runs.
    ///
    /// # Errors
    /// Same as [`Service::open`].
    pub fn open_with(config: Config, buckets: Vec<eggs_cloud::Bucket>) -> Result<Service, OpenError> {
        Service::new(config, buckets, ForeignDiskAction::Refuse)
    }

    /// Like `open_with`, but for a cluster that may have been restored. If all formatted disks belong to
    /// other clusters, no disk is opened or formatted before [`Service::take_over_disks`].
    ///
    /// # Errors
    /// Same as [`Service::open`].
    pub fn open_or_wait(config: Config, buckets: Vec<eggs_cloud::Bucket>) -> Result<Service, OpenError> {
        Service::new(config, buckets, ForeignDiskAction::Wait)
    }

    fn new(
        config: Config,
        buckets: Vec<eggs_cloud::Bucket>,
        foreign: ForeignDiskAction,
    ) -> Result<Service, OpenError> {
        let Config { cluster, disks } = config;
        let disks = prepare(disks, cluster)?;
        let opened = open_all(&disks, cluster, foreign)?;
        let closing = CancellationToken::new();
        let mut monitors = JoinSet::new();
        for disk in &disks {
            // These tasks end when the service closes, without waiting for a hung disk.
            let maintenance = maintain(Arc::clone(disk), closing.clone());
            monitors.spawn(closing.clone().run_until_cancelled_owned(monitor(Arc::clone(disk))));
            monitors.spawn(closing.clone().run_until_cancelled_owned(maintenance));
        }
        let meter = Arc::<Meter>::default();
        Ok(Service {
            inner: Arc::new(BlockServiceInner {
                cluster,
                // If no entropy is available, use 0, which means unknown.
                boot: getrandom::u64().unwrap_or(0),
                disks,
                is_waiting: AtomicBool::new(opened == OpenOutcome::Later),
                buckets: buckets
                    .into_iter()
                    .map(|bucket| BucketBlockService::new(bucket, Arc::clone(&meter)))
                    .collect(),
                meter,
                writes: Arc::new(Semaphore::new(for_memory(WRITES_MAX))),
                reads: Arc::new(Semaphore::new(for_memory(READS_MAX))),
                waiting_writes: Semaphore::new(WAITING_MAX),
                waiting_reads: Semaphore::new(WAITING_MAX),
                batches: Arc::new(Semaphore::new(for_memory(BATCHES_BYTES_MAX))),
                users_bytes: AtomicU64::new(0),
                upkeep_bytes: AtomicU64::new(0),
                last_report: LastReport::default(),
                monitors: tokio::sync::Mutex::new(monitors),
                _close_on_drop: closing.clone().drop_guard(),
                closing,
            }),
        })
    }

    /// Returns the id of the cluster that the service belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster
    }

    /// Returns whether the disks are waiting for [`Service::take_over_disks`].
    pub fn is_waiting(&self) -> bool {
        self.inner.is_waiting.load(Ordering::Relaxed)
    }

    pub(crate) fn end_waiting(&self) {
        self.inner.is_waiting.store(false, Ordering::Relaxed);
    }

    pub(crate) fn last_report(&self) -> &LastReport {
        &self.inner.last_report
    }

    pub(crate) fn meter(&self) -> &Arc<Meter> {
        &self.inner.meter
    }

    /// Returns the number of blocks that are being written to a disk, or erased from it. For tests.
    pub fn arriving(&self, service: BlockServiceId) -> usize {
        let store = self.disk(service.0).ok().and_then(|disk| disk.store().ok());
        store.map_or(0, |store| store.claimed())
    }

    /// Returns the segment file of a block and the block's extent in that file. For tests.
    pub fn place_of(&self, service: BlockServiceId, block: BlockId) -> Option<(PathBuf, Extent)> {
        let disk = self.disk(service.0).ok()?;
        let place = disk.store().ok()?.read(block).ok()?.place();
        Some((segment_path(disk.path(), place.segment), place.extent()))
    }

    pub(crate) fn boot(&self) -> u64 {
        self.inner.boot
    }

    pub(crate) fn disks(&self) -> &[Arc<Disk>] {
        &self.inner.disks
    }

    pub(crate) fn buckets(&self) -> &[Arc<BucketBlockService>] {
        &self.inner.buckets
    }

    pub(crate) fn bucket(&self, service: u64) -> Option<&Arc<BucketBlockService>> {
        self.inner.buckets.iter().find(|bucket| bucket.id() == Some(BlockServiceId(service)))
    }

    /// Returns the check for `/healthz`, which fails if every disk is lost or rejected.
    pub fn health(&self) -> impl Fn() -> Result<(), String> + Send + Sync + 'static {
        let inner = Arc::downgrade(&self.inner);
        move || {
            let Some(inner) = inner.upgrade() else { return Err("stopping".to_owned()) };
            if inner.buckets.is_empty()
                && inner.disks.iter().all(|disk| disk.store().is_err() && !disk.is_opening())
            {
                return Err("all disks are lost".to_owned());
            }
            Ok(())
        }
    }

    /// Stops accepting requests, gives the requests in flight some time to finish, and closes the disks.
    pub async fn stop(&self) {
        let inner = &self.inner;
        inner.closing.cancel();
        let drained = async {
            let _ = inner.writes.acquire_many(for_memory(WRITES_MAX) as u32).await;
            let _ = inner.reads.acquire_many(for_memory(READS_MAX) as u32).await;
        };
        if timeout(DRAIN_MAX, drained).await.is_err() {
            tracing::warn!("blocks in flight did not finish in time");
        }
        let mut monitors = inner.monitors.lock().await;
        let joined = async { while monitors.join_next().await.is_some() {} };
        let _ = timeout(DRAIN_MAX, joined).await;
        let closed: Vec<_> = inner.disks.iter().map(|disk| disk.close()).collect();
        let released = async {
            while closed.iter().any(|store| store.strong_count() > 0) {
                sleep(RELEASE_INTERVAL).await;
            }
        };
        // The timeout avoids waiting for a hung disk.
        let _ = timeout(CHECK_INTERVAL, released).await;
    }

    /// Writes a block from a start message followed by its data. Replies once the block is durable (BL-1).
    pub async fn write<S, E>(&self, messages: S) -> pb::WriteBlockReply
    where
        S: Stream<Item = Result<pb::WriteBlockRequest, E>> + Unpin,
    {
        let begun = Instant::now();
        let result = self.try_write(messages).await;
        self.meter().blocks.record(begun.elapsed());
        telemetry::done("write", begun, result.as_ref().err());
        use pb::write_block_reply::Result::{Error, Proof};
        let result = match result {
            Ok(proof) => Proof(Bytes::copy_from_slice(&proof)),
            Err(refusal) => Error(refusal.into()),
        };
        pb::WriteBlockReply { header: Some(reply_header()), result: Some(result) }
    }

    async fn try_write<S, E>(&self, mut messages: S) -> Result<mac::Mac, Refusal>
    where
        S: Stream<Item = Result<pb::WriteBlockRequest, E>> + Unpin,
    {
        let deadline = Instant::now() + TRANSFER_MAX;
        let Some(Part::Start(start)) = next_part(&mut messages, deadline).await? else {
            return Err(Refusal::new(
                BlockError::Malformed,
                "a write must begin with the description of the block",
            ));
        };
        self.check_request(start.header.as_ref())?;
        if let Some(bucket) = self.bucket(start.block_service) {
            return Box::pin(bucket.write(&start, &mut messages, deadline)).await;
        }
        let BlockWrite { pieces, thread } = self.begin_write(&start).await?;
        let forwarded = forward(&mut messages, &pieces, start.size, deadline).await;
        // Closing the queue ends the writer thread, whether or not the block is complete.
        drop(pieces);
        match (forwarded, thread.outcome(deadline).await) {
            // Report why the data ended early, which is more useful than the size mismatch.
            (Err(refusal), Err(Refusal { code: BlockError::WrongSize, .. })) => Err(refusal),
            (_, result) => result,
        }
    }

    /// Checks a block's certificate, waits for a slot on its disk, and starts the thread that writes it.
    pub(crate) async fn begin_write(&self, start: &pb::WriteStart) -> Result<BlockWrite, Refusal> {
        self.count_load(start.header.as_ref(), start.size.into());
        let disk = self.disk(start.block_service)?;
        let store = disk.store()?;
        let what = format!("block {} on {}", BlockId(start.block), disk.path().display());
        let admission =
            WriteAdmission::decide(store.identity(), start).map_err(|error| Refusal::new(error, &what))?;
        let place = self.acquire_write_slot(&disk).await?;
        let (pieces, receiver) = mpsc::channel(PIECES_QUEUED);
        let meter = Arc::clone(self.meter());
        let task = tokio::task::spawn_blocking(move || {
            let _place = place;
            let proof = receive(&store, admission, receiver).map_err(|error| disk.write_fault(&error))?;
            store.note_change();
            telemetry::written(&meter.written_bytes, store.identity().service, 1, u64::from(admission.size));
            Ok(proof)
        });
        Ok(BlockWrite { pieces, thread: WriterThread { task, what } })
    }

    /// Reads a range of a block. Sends the data in chunks followed by its CRC, or an error at any point
    /// (BL-8).
    pub fn fetch(&self, request: pb::FetchBlockRequest) -> mpsc::Receiver<pb::FetchBlockReply> {
        let (pieces, receiver) = mpsc::channel(PIECES_QUEUED);
        let service = self.clone();
        // The task ends when the receiver is dropped or a deadline passes.
        tokio::spawn(async move {
            let begun = Instant::now();
            let result = service.try_fetch(&request, &pieces).await;
            service.meter().blocks.record(begun.elapsed());
            telemetry::done("fetch", begun, result.as_ref().err());
            use pb::fetch_block_reply::Part;
            let last = match result {
                Ok(crc) => Part::Crc(crc),
                Err(refusal) => Part::Error(refusal.into()),
            };
            let _ = timeout(SILENCE_MAX, pieces.send(pb::FetchBlockReply { part: Some(last) })).await;
        });
        receiver
    }

    async fn try_fetch(
        &self,
        request: &pb::FetchBlockRequest,
        pieces: &mpsc::Sender<pb::FetchBlockReply>,
    ) -> Result<u32, Refusal> {
        self.check_request(request.header.as_ref())?;
        if let Some(bucket) = self.bucket(request.block_service) {
            return Box::pin(bucket.fetch(request, pieces)).await;
        }
        self.count_load(request.header.as_ref(), request.length.into());
        let disk = self.disk(request.block_service)?;
        let store = disk.store()?;
        let is_long = store.is_hard_disk() && request.length >= READ_PIECE_BYTES;
        let long_place = timeout(WAIT_MAX, disk.long_reads.clone().acquire_many_owned(is_long.into())).await;
        let _long_place =
            long_place.map_err(|_| Refusal::new(BlockError::Busy, "too many blocks in flight"))?;
        let place = self.acquire_read_slot(&disk).await?;
        let deadline = Instant::now() + TRANSFER_MAX;
        let block = BlockId(request.block);
        let offset = request.offset;
        let length = request.length;
        let pieces = pieces.clone();
        let runtime = Handle::current();
        let meter = Arc::clone(self.meter());
        let task = tokio::task::spawn_blocking(move || {
            let _place = place;
            let result =
                send(&store, block, offset, length, |piece| give(&runtime, &pieces, piece, deadline));
            if result.is_ok() {
                telemetry::read(&meter.read_bytes, store.identity().service, 1, u64::from(length));
            }
            result.map_err(|error| disk.fault(&error))
        });
        outcome(task, deadline, || format!("block {block}")).await
    }

    /// Returns statistics about the contents of the disks. The values come from memory.
    pub fn stats(&self, request: &pb::BlockStatsRequest) -> pb::BlockStatsReply {
        let checked = check_header(request.header.as_ref(), self.inner.cluster);
        let block_services = match checked {
            Err(_) => Vec::new(),
            Ok(()) => {
                let mut stats: Vec<_> = self.reports().into_iter().map(stats_of).collect();
                for disk in &self.inner.disks {
                    let segments = disk.report().totals.segments;
                    let id = disk.id().map(|id| id.0);
                    stats.iter_mut().filter(|of| Some(of.id) == id).for_each(|of| of.segments = segments);
                }
                stats
            }
        };
        pb::BlockStatsReply {
            header: Some(reply_header()),
            error: checked.err().map(|error| error.with("statistics")),
            block_services,
            users_bytes: self.inner.users_bytes.load(Ordering::Relaxed),
            upkeep_bytes: self.inner.upkeep_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the disk with the given block service id.
    pub(crate) fn disk(&self, service: u64) -> Result<Arc<Disk>, Refusal> {
        let id = BlockServiceId(service);
        let disk = self.inner.disks.iter().find(|disk| disk.id() == Some(id));
        disk.cloned().ok_or_else(|| Refusal::new(BlockError::UnknownBlockService, id.to_string()))
    }

    /// Waits for a slot to write to a disk.
    pub(crate) async fn acquire_write_slot(&self, disk: &Disk) -> Result<TransferPermit, Refusal> {
        place(&self.inner.waiting_writes, &disk.writes, &self.inner.writes).await
    }

    /// Waits for a slot to read from a disk.
    pub(crate) async fn acquire_read_slot(&self, disk: &Disk) -> Result<TransferPermit, Refusal> {
        place(&self.inner.waiting_reads, &disk.reads, &self.inner.reads).await
    }

    /// Reserves memory for a batch request. Does not wait, because the request is already in memory (BL-9). A
    /// request that needs more than the limit reserves the whole limit.
    pub(crate) fn batch_memory(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let permits = bytes.min(for_memory(BATCHES_BYTES_MAX)) as u32;
        Arc::clone(&self.inner.batches)
            .try_acquire_many_owned(permits)
            .map_err(|_| Refusal::new(BlockError::Busy, "too many blocks in flight"))
    }

    /// Counts the bytes of a read or write as user or maintenance load, so that janitors can yield to users
    /// (JA-18).
    pub(crate) fn count_load(&self, header: Option<&pb::RequestHeader>, bytes: u64) {
        const REQUEST_BYTES_MIN: u64 = 64 << 10;
        let is_upkeep = header.is_some_and(|header| header.is_upkeep);
        let count = if is_upkeep { &self.inner.upkeep_bytes } else { &self.inner.users_bytes };
        if bytes > 0 {
            count.fetch_add(bytes.max(REQUEST_BYTES_MIN), Ordering::Relaxed);
        }
    }

    /// Checks a request's header, and that the service is not stopping.
    pub(crate) fn check_request(&self, header: Option<&pb::RequestHeader>) -> Result<(), Refusal> {
        check_header(header, self.inner.cluster).map_err(|error| Refusal::new(error, "request"))?;
        if self.inner.closing.is_cancelled() {
            return Err(Refusal::new(BlockError::Busy, "the daemon is stopping"));
        }
        Ok(())
    }
}

/// Acquires a slot for a block in flight. Waits only briefly, and not at all if too many requests are already
/// waiting (BL-9).
async fn place(
    waiting: &Semaphore,
    disk: &Arc<Semaphore>,
    total: &Arc<Semaphore>,
) -> Result<TransferPermit, Refusal> {
    let busy = || Refusal::new(BlockError::Busy, "too many blocks in flight");
    let _waiting = waiting.try_acquire().map_err(|_| busy())?;
    let both = async {
        // Acquire the disk's permit first, so that requests queued for a hung disk do not hold process-wide
        // permits.
        let of_disk = Arc::clone(disk).acquire_owned().await.map_err(|_| busy())?;
        let of_total = Arc::clone(total).acquire_owned().await.map_err(|_| busy())?;
        Ok(TransferPermit { _disk: of_disk, _total: of_total })
    };
    timeout(WAIT_MAX, both).await.unwrap_or_else(|_| Err(busy()))
}

pub(crate) fn reply_header() -> pb::ReplyHeader {
    pb::ReplyHeader { version: PROTOCOL_VERSION, time: eggs_daemon::clock::wall().0, ..Default::default() }
}

fn stats_of(report: pb::BlockServiceReport) -> pb::BlockServiceStats {
    pb::BlockServiceStats {
        id: report.id,
        storage_class: report.storage_class,
        capacity_bytes: report.capacity_bytes,
        available_bytes: report.available_bytes,
        used_bytes: report.used_bytes,
        blocks: report.blocks,
        io_errors: report.io_errors,
        problem: report.problem,
        read_only: report.read_only,
        dead_bytes: report.dead_bytes,
        segments: 0,
    }
}

/// Checks a disk every second.
async fn monitor(disk: Arc<Disk>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let disk = Arc::clone(&disk);
        let _ = tokio::task::spawn_blocking(move || disk.look()).await;
    }
}

/// Periodically frees the space of erased blocks on a disk. Cancelling `closing` ends a compaction that is in
/// progress.
async fn maintain(disk: Arc<Disk>, closing: CancellationToken) {
    let mut pause = MAINTENANCE_INTERVAL;
    loop {
        sleep(pause).await;
        let disk = Arc::clone(&disk);
        let stop = closing.clone();
        let done = tokio::task::spawn_blocking(move || {
            let Ok(store) = disk.store() else { return true };
            let result = store.maintain(&|| stop.is_cancelled());
            if let Err(error) = &result {
                tracing::warn!(path = %store.path().display(), %error, "disk maintenance failed");
            }
            result.is_ok()
        });
        pause = if matches!(done.await, Ok(true)) { MAINTENANCE_INTERVAL } else { MAINTENANCE_PAUSE };
    }
}
