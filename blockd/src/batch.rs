//! Handles requests for several blocks. The blocks are grouped by disk, with one thread and one sync per
//! disk. Results are returned in request order. A disk that is lost, busy or slow affects only the results
//! for its own blocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use eggs_blockd_core::WriteAdmission;
use eggs_blockd_core::admission::{admit_erase, check_range};
use eggs_blockd_core::record::PAGE_BYTES;
use eggs_daemon::meter::{Latencies, Meter};
use eggs_proto::limits::BLOCK_BYTES_MAX;
use eggs_proto::{BlockError, BlockId, mac, pb};
use futures_util::future::{BoxFuture, join_all};
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use tokio::time::timeout;

use crate::bucket::BucketBlockService;
use crate::disk::{Disk, Refusal};
use crate::limits::{
    BATCH_BLOCKS_MAX, BATCH_BYTES_MAX, BUCKET_BATCH_MAX, CHECK_REQUEST_MAX, TRANSFER_MAX, WAIT_MAX,
    for_memory,
};
use crate::service::{Service, reply_header};
use crate::spans::WholeSpans;
use crate::store::{Store, StoreError, Wanted};
use crate::telemetry;
use crate::transfer::outcome;

/// Maximum number of small blocks that a hard disk checks in one sweep, in on-disk order. A sweep takes about
/// a second if the blocks are far apart.
const SWEEP_BLOCKS_MAX: usize = 128;
const SWEEP_BLOCK_BYTES_MAX: u32 = 256 << 10;

/// The result for one block of a batch request.
type Answer<T> = Result<T, Refusal>;
/// The results from a disk's thread. An element is `None` if time ran out before its block was processed.
type Answers<T> = Vec<Option<Result<T, StoreError>>>;
/// A function that performs a batch request's operation on one block that is stored in a bucket instead of on
/// a disk.
type InBucket<I, T> = for<'a> fn(&'a BucketBlockService, I) -> BoxFuture<'a, Answer<T>>;

/// The kind of work on a disk. Each kind has its own concurrency slots.
#[derive(Debug, Clone, Copy)]
enum DiskWorkKind {
    Write,
    Read,
    Check,
}

impl Service {
    /// Writes several whole blocks, and the blocks of whole spans; each is answered once it is durable (BL-1).
    pub async fn write_many(&self, request: pb::WriteBlocksRequest) -> pb::WriteBlocksReply {
        let pb::WriteBlocksRequest { header, mut blocks, spans } = request;
        let answers = async {
            let spans = WholeSpans::check(spans)?;
            let bytes = spans.bytes + blocks.iter().map(|block| block.data.len()).sum::<usize>();
            self.check_batch(header.as_ref(), blocks.len() + spans.blocks(), bytes)?;
            // Keep the memory reserved as long as any disk's thread uses it, because the request may be
            // cancelled before those threads finish.
            let memory = Arc::new(self.batch_memory(bytes)?);
            blocks.extend(spans.into_blocks()?);
            let meter = Arc::clone(self.meter());
            let work = move |store: &Arc<Store>, blocks| {
                let _held = &memory;
                write_blocks(store, &meter, blocks)
            };
            let in_bucket: InBucket<_, _> = |bucket, block| Box::pin(bucket.write_whole(block));
            Ok(all(self
                .by_disk(blocks, |block| block.block_service, DiskWorkKind::Write, work, in_bucket)
                .await))
        };
        let (error, results) = measured("write_many", Some(&self.meter().blocks), answers, proven).await;
        pb::WriteBlocksReply { header: Some(reply_header()), error, results }
    }

    /// Reads ranges of several blocks (BL-8).
    pub async fn fetch_many(&self, request: pb::FetchBlocksRequest) -> pb::FetchBlocksReply {
        // Each length is capped at the maximum block size, so the sum does not overflow.
        let length = |range: &pb::BlockRange| range.length.min(BLOCK_BYTES_MAX) as usize;
        let bytes = request.ranges.iter().map(length).sum();
        let checked = self.check_batch(request.header.as_ref(), request.ranges.len(), bytes);
        // Reserve extra memory for each range, because reads fetch whole pages and their checksums.
        let held = bytes + request.ranges.len() * 3 * PAGE_BYTES as usize;
        // The memory stays reserved until the reply is built, and as long as any disk uses it.
        let memory = checked.and_then(|()| self.batch_memory(held)).map(Arc::new);
        let answers = async {
            let memory = memory.clone()?;
            let meter = Arc::clone(self.meter());
            let work = move |store: &Arc<Store>, ranges| {
                let _held = &memory;
                read_ranges(store, &meter, ranges)
            };
            let in_bucket: InBucket<_, _> = |bucket, range| {
                Box::pin(
                    bucket.fetch_range(range).map_ok(|data| range_of(crc32fast::hash(&data), data, None)),
                )
            };
            Ok(all(self
                .by_disk(request.ranges, |range| range.block_service, DiskWorkKind::Read, work, in_bucket)
                .await))
        };
        let (error, results) = measured("fetch_many", Some(&self.meter().blocks), answers, fetched).await;
        pb::FetchBlocksReply { header: Some(reply_header()), error, results }
    }

    /// Removes blocks; answered once that is durable (BL-5).
    pub async fn erase(&self, request: pb::EraseBlocksRequest) -> pb::EraseBlocksReply {
        let answers = async {
            self.check_batch(request.header.as_ref(), request.blocks.len(), 0)?;
            let in_bucket: InBucket<_, _> = |bucket, block| Box::pin(bucket.erase(block));
            Ok(all(self
                .by_disk(
                    request.blocks,
                    |block| block.block_service,
                    DiskWorkKind::Write,
                    erase_blocks,
                    in_bucket,
                )
                .await))
        };
        let (error, results) = measured("erase", None, answers, proven).await;
        pb::EraseBlocksReply { header: Some(reply_header()), error, results }
    }

    /// Reads blocks from their disks and compares them with the sizes and CRCs that the caller expects.
    /// Returns results only for the first blocks of the request, as many as could be read before the
    /// deadline.
    pub async fn check(&self, request: pb::CheckBlocksRequest) -> pb::CheckBlocksReply {
        let deadline = Instant::now() + CHECK_REQUEST_MAX;
        let answers = async {
            self.check_batch(request.header.as_ref(), request.blocks.len(), 0)?;
            let work = move |store: &Arc<Store>, blocks| check_blocks(store, blocks, deadline);
            let in_bucket: InBucket<_, _> = |bucket, block| Box::pin(bucket.check(block));
            let answers = self
                .by_disk(request.blocks, |block| block.block_service, DiskWorkKind::Check, work, in_bucket)
                .await;
            Ok(answers.into_iter().map_while(|answer| answer).collect())
        };
        let checked = |answer: Answer<()>| pb::CheckedBlock { error: answer.err().map(Into::into) };
        let (error, results) = measured("check", None, answers, checked).await;
        pb::CheckBlocksReply { header: Some(reply_header()), error, results }
    }

    /// Checks a batch request's header, and its limits on blocks and bytes.
    fn check_batch(
        &self,
        header: Option<&pb::RequestHeader>,
        blocks: usize,
        bytes: usize,
    ) -> Result<(), Refusal> {
        self.check_request(header)?;
        if blocks > BATCH_BLOCKS_MAX || bytes > BATCH_BYTES_MAX {
            let what =
                format!("more than {BATCH_BLOCKS_MAX} blocks or {BATCH_BYTES_MAX} bytes in one request");
            return Err(Refusal::new(BlockError::Malformed, what));
        }
        self.count_load(header, bytes as u64);
        Ok(())
    }

    /// Runs the work of each disk on its own thread. Returns the results in the order of `items`.
    async fn by_disk<I: Send + 'static, T: Send + 'static>(
        &self,
        items: Vec<I>,
        disk_of: fn(&I) -> u64,
        kind: DiskWorkKind,
        work: impl Fn(&Arc<Store>, Vec<I>) -> Answers<T> + Clone + Send + 'static,
        in_bucket: InBucket<I, T>,
    ) -> Vec<Option<Answer<T>>> {
        let count = items.len();
        let mut groups: BTreeMap<u64, (Vec<usize>, Vec<I>)> = BTreeMap::new();
        for (number, item) in items.into_iter().enumerate() {
            let group = groups.entry(disk_of(&item)).or_default();
            group.0.push(number);
            group.1.push(item);
        }
        let disks = groups.into_iter().map(|(service, (numbers, items))| {
            let work = work.clone();
            async move {
                if let Some(bucket) = self.bucket(service) {
                    let requests = items.into_iter().map(|item| in_bucket(bucket, item)).collect::<Vec<_>>();
                    let answers: Vec<_> =
                        stream::iter(requests).buffered(for_memory(BUCKET_BATCH_MAX)).collect().await;
                    return (numbers, answers.into_iter().map(Some).collect());
                }
                let answers = match self.on_disk(service, items, kind, work).await {
                    Ok(answers) => answers,
                    Err(refusal) => numbers.iter().map(|_| Some(Err(refusal.clone()))).collect(),
                };
                (numbers, answers)
            }
        });
        let mut answers: Vec<Option<Answer<T>>> = (0..count).map(|_| None).collect();
        for (numbers, of_disk) in join_all(disks).await {
            for (number, answer) in numbers.into_iter().zip(of_disk) {
                answers[number] = answer;
            }
        }
        answers
    }

    async fn on_disk<I: Send + 'static, T: Send + 'static>(
        &self,
        service: u64,
        items: Vec<I>,
        kind: DiskWorkKind,
        work: impl Fn(&Arc<Store>, Vec<I>) -> Answers<T> + Send + 'static,
    ) -> Result<Vec<Option<Answer<T>>>, Refusal> {
        let disk = self.disk(service)?;
        let store = disk.store()?;
        let checking = match kind {
            DiskWorkKind::Check => Some(acquire_check_slot(&disk).await?),
            DiskWorkKind::Read | DiskWorkKind::Write => None,
        };
        let place = match kind {
            DiskWorkKind::Write => self.acquire_write_slot(&disk).await?,
            DiskWorkKind::Read | DiskWorkKind::Check => self.acquire_read_slot(&disk).await?,
        };
        let path = disk.path().display().to_string();
        let task = tokio::task::spawn_blocking(move || {
            let _places = (place, checking);
            let answers = work(&store, items);
            let is_write = matches!(kind, DiskWorkKind::Write);
            if is_write && answers.iter().flatten().any(Result::is_ok) {
                store.note_change();
            }
            let refusal = |error| match kind {
                DiskWorkKind::Write => disk.write_fault(&error),
                DiskWorkKind::Read => disk.fault(&error),
                DiskWorkKind::Check => unreadable_as_corrupt(disk.fault(&error)),
            };
            Ok(answers.into_iter().map(|answer| answer.map(|answer| answer.map_err(refusal))).collect())
        });
        outcome(task, Instant::now() + TRANSFER_MAX, || format!("blocks on {path}")).await
    }
}

/// Reports an I/O error as corruption, because a block that a working disk cannot read must be rebuilt like a
/// corrupt one.
fn unreadable_as_corrupt(refusal: Refusal) -> Refusal {
    match refusal.code {
        BlockError::Io => Refusal { code: BlockError::Corrupt, ..refusal },
        _ => refusal,
    }
}

/// Waits for one of the disk's few slots for block checks. The janitor's checks queue here, so that they do
/// not hold up readers.
async fn acquire_check_slot(disk: &Disk) -> Result<tokio::sync::OwnedSemaphorePermit, Refusal> {
    let busy = || Refusal::new(BlockError::Busy, "its blocks are being checked already");
    let place = timeout(WAIT_MAX, Arc::clone(&disk.checks).acquire_owned()).await;
    place.map_err(|_| busy())?.map_err(|_| busy())
}

fn write_blocks(store: &Arc<Store>, meter: &Meter, blocks: Vec<pb::WholeBlock>) -> Answers<mac::Mac> {
    let mut answers: Answers<mac::Mac> = Vec::with_capacity(blocks.len());
    let mut numbers = Vec::new();
    let mut wanted = Vec::new();
    let mut bytes = 0;
    for (number, block) in blocks.into_iter().enumerate() {
        let size = u32::try_from(block.data.len()).unwrap_or(u32::MAX);
        let start = pb::WriteStart {
            header: None,
            block_service: block.block_service,
            block: block.block,
            size,
            crc: block.crc,
            certificate: block.certificate,
        };
        match WriteAdmission::decide(store.identity(), &start) {
            Ok(admission) => {
                numbers.push(number);
                bytes += u64::from(size);
                wanted.push(Wanted { admission, data: block.data });
                answers.push(None);
            }
            Err(error) => answers.push(Some(Err(error.into()))),
        }
    }
    let blocks = wanted.len();
    for (number, answer) in numbers.into_iter().zip(store.write_many(wanted)) {
        answers[number] = Some(answer);
    }
    telemetry::written(&meter.written_bytes, store.identity().service, blocks as u64, bytes);
    answers
}

fn read_ranges(store: &Arc<Store>, meter: &Meter, ranges: Vec<pb::BlockRange>) -> Answers<pb::FetchedRange> {
    let mut bytes = 0;
    let blocks = ranges.len();
    let read = |range: &pb::BlockRange| {
        let block = store.read(BlockId(range.block))?;
        check_range(block.size(), range.offset, range.length)?;
        let fetched =
            if let Some((data, rest)) = block.read_in_cell(range.offset, range.length, range.cell_size)? {
                range_of(crc32fast::hash(&data), data, Some(rest))
            } else {
                let (data, crc) = block.read_summed(range.offset, range.length, 0)?;
                range_of(crc, data, None)
            };
        if (range.offset, range.length) == (0, block.size()) {
            block.check_crc(fetched.crc)?;
        }
        bytes += u64::from(range.length);
        Ok(fetched)
    };
    let answers = in_disk_order(store, &ranges, |range| range.block, read);
    telemetry::read(&meter.read_bytes, store.identity().service, blocks as u64, bytes);
    answers
}

fn erase_blocks(store: &Arc<Store>, requests: Vec<pb::EraseBlock>) -> Answers<mac::Mac> {
    let admitted: Vec<_> = requests.iter().map(|request| admit_erase(store.identity(), request)).collect();
    let blocks: Vec<BlockId> = requests
        .iter()
        .zip(&admitted)
        .filter(|(_, admitted)| admitted.is_ok())
        .map(|(request, _)| BlockId(request.block))
        .collect();
    let mut erased = store.erase_many(&blocks).into_iter();
    let answer = |admitted: Result<mac::Mac, BlockError>| {
        let proof = admitted?;
        erased.next().unwrap_or(Err(BlockError::Internal.into())).map(|()| proof)
    };
    admitted.into_iter().map(answer).map(Some).collect()
}

fn check_blocks(store: &Arc<Store>, blocks: Vec<pb::ExpectedBlock>, deadline: Instant) -> Answers<()> {
    let check = |expected: &pb::ExpectedBlock| {
        store.read(BlockId(expected.block))?.check_reloaded(expected.size, expected.crc)
    };
    let mut answers = Vec::with_capacity(blocks.len());
    let mut rest = &blocks[..];
    // Always check at least one batch, so that a caller that repeats the request makes progress.
    while !rest.is_empty() && (answers.is_empty() || Instant::now() < deadline) {
        let short =
            rest.iter().take(SWEEP_BLOCKS_MAX).take_while(|block| block.size <= SWEEP_BLOCK_BYTES_MAX);
        let sweep;
        (sweep, rest) = rest.split_at(if store.is_hard_disk() { short.count().max(1) } else { 1 });
        store.reload(sweep.iter().map(|expected| BlockId(expected.block)));
        answers.extend(in_disk_order(store, sweep, |expected| expected.block, check));
    }
    answers.resize_with(blocks.len(), || None);
    answers
}

/// Processes blocks in on-disk order, so that a hard disk needs only one pass. Returns the results in the
/// order of `items`.
fn in_disk_order<I, T>(
    store: &Store,
    items: &[I],
    block_of: fn(&I) -> u64,
    mut work: impl FnMut(&I) -> Result<T, StoreError>,
) -> Answers<T> {
    let mut order = (0..items.len()).collect::<Vec<_>>();
    order.sort_by_cached_key(|&at| store.position(BlockId(block_of(&items[at]))));
    let mut answers = items.iter().map(|_| None).collect::<Answers<_>>();
    for at in order {
        answers[at] = Some(work(&items[at]));
    }
    answers
}

fn all<T>(answers: Vec<Option<Answer<T>>>) -> Vec<Answer<T>> {
    let none = || Err(Refusal::new(BlockError::Internal, "no answer"));
    answers.into_iter().map(|answer| answer.unwrap_or_else(none)).collect()
}

pub(crate) fn proven(answer: Answer<mac::Mac>) -> pb::ProvenBlock {
    use pb::proven_block::Result::{Error, Proof};
    let result = match answer {
        Ok(proof) => Proof(Bytes::copy_from_slice(&proof)),
        Err(refusal) => Error(refusal.into()),
    };
    pb::ProvenBlock { result: Some(result) }
}

fn range_of(crc: u32, data: Bytes, rest: Option<pb::RestOfCell>) -> pb::FetchedRange {
    pb::FetchedRange { crc, rest, result: Some(pb::fetched_range::Result::Data(data)) }
}

fn fetched(answer: Answer<pb::FetchedRange>) -> pb::FetchedRange {
    use pb::fetched_range::Result::Error;
    answer.unwrap_or_else(|refusal| pb::FetchedRange {
        crc: 0,
        rest: None,
        result: Some(Error(refusal.into())),
    })
}

/// Runs a request and records its metrics. Returns either an error for the whole request or a result for each
/// block. `history` records the latency of requests that users wait for.
async fn measured<T, R>(
    operation: &'static str,
    history: Option<&Latencies>,
    answers: impl Future<Output = Result<Vec<Answer<T>>, Refusal>>,
    result: impl Fn(Answer<T>) -> R,
) -> (Option<pb::Error>, Vec<R>) {
    let begun = Instant::now();
    let (error, answers) = match answers.await {
        Ok(answers) => (None, answers),
        Err(refusal) => (Some(refusal), Vec::new()),
    };
    let first = error.as_ref().or_else(|| answers.iter().find_map(|answer| answer.as_ref().err()));
    if let Some(history) = history {
        history.record(begun.elapsed());
    }
    telemetry::done(operation, begun, first);
    (error.map(Into::into), answers.into_iter().map(result).collect())
}
