//! Reads from one span: runs the planned fetches, hedges late fetches, and retries after failures (CL-1,
//! CL-2, CL-13).

mod hedging;
mod parts;

use futures_util::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client_core::read::{BadBlock, Damage, Fetch, FetchFailure, ReadSpan, ReadStep, Standing};
use eggs_client_core::span::{Body, StoredSpan};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::{BlockId, BlockServiceId, InodeId, pb};
use eggs_wire::entropy;
use eggs_wire_core::retry::Backoff;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::sleep;

use self::hedging::FetchMonitor;
use crate::Client;
use crate::contents::fetching::Fetching;
use crate::error::{ClientError, Refusal, Result};
use crate::metrics::MeasuredRequestKind;

/// Maximum number of fetches that are recorded for one read. Later fetches are omitted.
const RECORDED_FETCHES_MAX: usize = 100_000;

/// The part of a span to read.
#[derive(Debug, Clone)]
pub(crate) enum SpanReadTarget {
    /// A byte range, relative to the start of the span.
    Bytes(Range<u32>),
    /// The cells of one block in some stripes.
    Block(usize, Range<usize>),
}

/// A record of one fetch made by a read ([`Client::explain`]).
#[derive(Debug, Clone)]
pub struct FetchTold {
    /// The offset of the span in the file.
    pub span: u64,
    /// The index of the block in the span.
    pub index: usize,
    pub service: BlockServiceId,
    pub block: BlockId,
    pub offset: u32,
    pub length: u32,
    /// When the fetch began, counted from the beginning of the read.
    pub started: Duration,
    pub took: Duration,
    /// Whether the fetch took so long that it was hedged by fetching other blocks.
    pub late: bool,
    pub end: FetchEnd,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchEnd {
    /// The fetch succeeded.
    Came,
    /// The read finished before the fetch did.
    GivenUp,
    Missing,
    Corrupt,
    Failed(String),
}

/// Records every fetch.
#[derive(Debug)]
pub(crate) struct Listener {
    pub began: Instant,
    pub fetches: Mutex<Vec<FetchTold>>,
}

impl Listener {
    pub fn new() -> Listener {
        Listener { began: Instant::now(), fetches: Mutex::default() }
    }
}

/// Reads the spans of one file.
#[derive(Debug, Clone)]
pub(crate) struct SpanReader {
    pub client: Client,
    pub file: InodeId,
    /// Whether the file is being read on behalf of another file that shares its data. If so, and this file
    /// has been deleted, the bytes have moved elsewhere.
    pub is_lender: bool,
    /// Whether bad blocks are reported to the registry.
    pub reports: bool,
    /// Whether the host's cache is read and filled, if the client has a cache.
    pub uses_cache: bool,
    /// The path, for messages.
    pub what: Arc<str>,
    pub listener: Option<Arc<Listener>>,
    /// Set when blocks turn out to have moved, which means that the cached spans must be discarded.
    pub moved: Arc<AtomicBool>,
    /// How long to retry when block services do not respond.
    pub patience: Duration,
}

struct SpanReadAttempt {
    /// The bytes, or a description of the blocks that are unavailable.
    read: Result<Vec<Bytes>, String>,
    /// The block services that did not answer.
    away: Vec<BlockServiceId>,
    /// Blocks that are not where the span says.
    missing: Vec<BadBlock>,
}

/// Tracks the fetches of one attempt, and passes them to the listener if the caller wants a report.
struct FetchRecorder<'a> {
    listener: Option<&'a Listener>,
    span: u64,
    fetches: Vec<(Fetch, Instant, bool)>,
}

impl SpanReader {
    pub fn new(client: &Client, file: InodeId, what: &str) -> SpanReader {
        SpanReader {
            client: client.clone(),
            file,
            is_lender: false,
            reports: true,
            uses_cache: true,
            what: what.into(),
            listener: None,
            moved: Arc::default(),
            patience: client.shared.options.timeout,
        }
    }

    pub fn corrupt(&self, what: String) -> ClientError {
        ClientError::Corrupt { file: self.file, path: self.what.to_string(), what }
    }

    /// Reads from the span. If too few blocks are available because block services do not respond, retries
    /// for up to `patience`, since they may be back soon. Does not retry if another read has just timed out
    /// waiting for the same services.
    ///
    /// Returns `None` if the span's blocks have moved (through repair or re-encoding) and too few remain at
    /// the old locations. The caller must then look up the span again.
    pub fn read<'a>(
        &'a self,
        span: &'a Arc<StoredSpan>,
        wanted: SpanReadTarget,
    ) -> BoxFuture<'a, Result<Option<Vec<Bytes>>>> {
        Box::pin(async move {
            let shared = &self.client.shared;
            let mut late = match self.read_parts(span, &wanted).await {
                Ok(bytes) => return Ok(Some(bytes)),
                Err(needs_cells) => needs_cells.late,
            };
            let started = Instant::now();
            let mut backoff = Backoff::default();
            loop {
                let seen = shared.map_time();
                let shown = self.tickets(span);
                let mut attempt = self.read_once(span, &wanted, late.take()).await?;
                if let (Err(_), Some(copy), SpanReadTarget::Bytes(_)) = (&attempt.read, &span.copy, &wanted) {
                    let of_copy = self.read_once(copy, &wanted, None).await?;
                    attempt.away.extend(of_copy.away);
                    attempt.read = of_copy.read.or(attempt.read);
                }
                let (missing, away) = match attempt.read {
                    Ok(pieces) => {
                        // The report runs in the background, since no caller needs its result. One report is
                        // enough.
                        let new = |bad: &BadBlock| !shared.is_reported(bad.service.0, bad.block.0);
                        if attempt.missing.iter().any(new) {
                            let reading = self.clone();
                            let span = Arc::clone(span);
                            shared
                                .tasks
                                .spawn(async move { reading.check_if_moved(&span, &attempt.missing).await });
                        }
                        return Ok(Some(pieces));
                    }
                    Err(_) if self.check_if_moved(span, &attempt.missing).await? => return Ok(None),
                    // The lookup returned access tickets that were missing or had expired, so retry.
                    Err(_) if self.tickets(span) != shown && started.elapsed() < self.patience => continue,
                    Err(missing) => (self.name_disks(span, missing), attempt.away),
                };
                if away.is_empty() {
                    let file = self.file;
                    let path = self.what.to_string();
                    let offset = span.offset;
                    return Err(ClientError::DataLost { file, path, offset, missing });
                }
                let pause = backoff.pause(entropy());
                let given_up = shared.were_waited_for(&away);
                if given_up || started.elapsed() + pause > self.patience {
                    if !given_up {
                        shared.give_up_waiting(&away);
                    }
                    return Err(ClientError::Unreachable { tried: missing, after: started.elapsed() });
                }
                shared.renew_within(seen, pause).await;
                sleep(pause).await;
                shared.counters.retried(MeasuredRequestKind::BlockFetch);
            }
        })
    }

    /// Returns whether the span has moved to other blocks. If it has not, reports the `missing` blocks for
    /// repair. If no host replies, the span is assumed not to have moved.
    ///
    /// # Errors
    /// Fails if the cluster no longer admits this client, in which case no block service would reply either.
    async fn check_if_moved(&self, span: &StoredSpan, missing: &[BadBlock]) -> Result<bool> {
        let Body::Blocks { blocks, .. } = &span.body else { return Ok(false) };
        self.client.shared.forget_spans(self.file);
        let page = match self.client.span_page(self.file, span.offset).await {
            Ok(page) => page.spans,
            // Treat the span as moved. The caller then rereads the shared ranges that refer to this source
            // file, which come with a new access ticket for it.
            Err(error) if self.is_lender && (error.is_not_found() || error.is_outside_grants()) => Vec::new(),
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => {
                return Err(error.on(&self.what));
            }
            Err(_) => return Ok(false),
        };
        let now = page.first().and_then(|now| now.blocks.as_ref());
        let is_same = |now: &pb::Blocks| {
            blocks.iter().map(|block| block.block.0).eq(now.blocks.iter().map(|block| block.block))
        };
        let moved = !now.is_some_and(|now| is_same(now) || now.copy.as_deref().is_some_and(is_same));
        if moved {
            self.moved.store(true, Ordering::Relaxed);
        } else {
            missing.iter().for_each(|bad| self.report(bad));
        }
        Ok(moved)
    }

    fn name_disks(&self, span: &StoredSpan, message: String) -> String {
        let Body::Blocks { blocks, .. } = &span.body else { return message };
        self.client.shared.cached_map().name_disks(message, blocks.iter().map(|block| block.service))
    }

    fn tickets(&self, span: &StoredSpan) -> Vec<pb::Ticket> {
        let Body::Blocks { blocks, .. } = &span.body else { return Vec::new() };
        self.client.shared.tickets.for_blocks(blocks.iter().map(|block| block.block.0))
    }

    fn report(&self, bad: &BadBlock) {
        if self.reports {
            self.client.shared.report(self.file, bad);
        }
    }

    /// Makes one attempt to read the span. `late` is a block service that has just kept this read waiting.
    async fn read_once(
        &self,
        span: &Arc<StoredSpan>,
        wanted: &SpanReadTarget,
        late: Option<BlockServiceId>,
    ) -> Result<SpanReadAttempt> {
        let shared = &self.client.shared;
        let _turn = shared.read_limit.acquire().await;
        let known = shared.standing();
        let turn = shared.turn();
        let standing = |service| if late == Some(service) { Standing::Slow } else { known(service) };
        let crowded = self.crowded(span, wanted, standing);
        let standing = |service| if crowded.contains(&service) { Standing::Slow } else { standing(service) };
        let mut machine = match wanted.clone() {
            SpanReadTarget::Bytes(range) => ReadSpan::new(span.clone(), range, standing, turn),
            SpanReadTarget::Block(index, stripes) => {
                ReadSpan::block(span.clone(), index, stripes, standing, turn)
            }
        };
        let mut told =
            FetchRecorder { listener: self.listener.as_deref(), span: span.offset, fetches: Vec::new() };
        let mut events = FuturesUnordered::new();
        let mut watch = FetchMonitor::new(shared);
        // A span in a bucket is a single object, so there is no other block to hedge with.
        let hedges = shared.options.hedge && span.storage_class != CLASS_CLOUD;
        let mut away = Vec::new();
        let mut missing = Vec::new();
        loop {
            match machine.poll() {
                Some(ReadStep::Fetch(fetch)) => {
                    told.began(fetch);
                    events.push(self.fetch(watch.add(fetch)));
                }
                Some(ReadStep::Report(bad)) if bad.damage == Damage::Missing => missing.push(bad),
                Some(ReadStep::Report(bad)) => {
                    told.corrupt(&bad);
                    self.report(&bad);
                }
                Some(ReadStep::Done(bytes)) => {
                    self.note_late(told.still_late());
                    shared.counters.reconstructions.add(machine.has_reconstructed().into());
                    return Ok(SpanReadAttempt { read: Ok(bytes), away, missing });
                }
                Some(ReadStep::Lost(words)) => {
                    return Ok(SpanReadAttempt { read: Err(words), away, missing });
                }
                None => tokio::select! {
                    biased;
                    next = events.next() => {
                        let unfinished = || self.corrupt("a read did not finish".to_owned());
                        let (Fetch { id, service, .. }, fetched) = next.ok_or_else(unfinished)?;
                        if fetched.is_err() {
                            self.note_late(told.still_late().filter(|fetch| fetch.id == id));
                        }
                        told.ended(id, &fetched);
                        if matches!(fetched, Err(FetchFailure::Unreachable(_))) { away.push(service); }
                        match fetched {
                            Ok(pieces) => machine.fetched(id, pieces),
                            Err(failure) => machine.failed(id, failure),
                        }
                    }
                    id = watch.next_late(), if hedges => {
                        told.late(id);
                        shared.counters.hedges.add(1);
                        machine.late(id);
                    }
                },
            }
        }
    }

    /// Counts late fetches against the latency records of their block services, once it is clear that the
    /// read had to do without those fetches.
    fn note_late(&self, fetches: impl Iterator<Item = Fetch>) {
        let shared = &self.client.shared;
        for fetch in fetches {
            shared.latencies.lock().late(fetch.service, shared.elapsed());
        }
    }

    async fn fetch(&self, fetching: Arc<Fetching>) -> (Fetch, Result<Vec<Bytes>, FetchFailure>) {
        let shared = &self.client.shared;
        let fetch = fetching.fetch;
        let fetched = loop {
            tokio::select! {
                biased;
                fetched = shared.fetch_watched(&fetching) => break fetched,
                () = fetching.until_paused_is(true) => fetching.until_paused_is(false).await,
            }
        };
        match &fetched {
            Ok(_) => shared.fetch_answered(fetch.service, fetch.length, fetching.took()),
            Err(FetchFailure::Unreachable(why)) => {
                tracing::debug!(block = %fetch.block, block_service = %fetch.service, %why, "block not fetched");
            }
            Err(_) => {}
        }
        (fetch, fetched)
    }
}

impl FetchRecorder<'_> {
    fn began(&mut self, fetch: Fetch) {
        self.fetches.push((fetch, Instant::now(), false));
    }

    fn late(&mut self, id: u32) {
        if let Some((_, _, late)) = self.fetches.iter_mut().find(|(fetch, ..)| fetch.id == id) {
            *late = true;
        }
    }

    fn still_late(&self) -> impl Iterator<Item = Fetch> {
        self.fetches.iter().filter(|(_, _, late)| *late).map(|(fetch, ..)| *fetch)
    }

    fn ended(&mut self, id: u32, fetched: &Result<Vec<Bytes>, FetchFailure>) {
        let Some(at) = self.fetches.iter().position(|(fetch, ..)| fetch.id == id) else { return };
        let (fetch, started, late) = self.fetches.swap_remove(at);
        let end = match fetched {
            Ok(_) => FetchEnd::Came,
            Err(FetchFailure::Damaged(Damage::Missing)) => FetchEnd::Missing,
            Err(FetchFailure::Damaged(Damage::Corrupt)) => FetchEnd::Corrupt,
            Err(FetchFailure::Refused(why) | FetchFailure::Unreachable(why)) => FetchEnd::Failed(why.clone()),
        };
        self.record(fetch, started, late, end);
    }

    /// Marks a completed fetch as corrupt, because the bytes received differ from the bytes written.
    fn corrupt(&self, bad: &BadBlock) {
        let Some(listener) = self.listener.filter(|_| bad.damage == Damage::Corrupt) else { return };
        let mut fetches = listener.fetches.lock();
        let is_it = |fetch: &&mut FetchTold| {
            fetch.span == self.span && fetch.index == bad.index && fetch.end == FetchEnd::Came
        };
        if let Some(fetch) = fetches.iter_mut().rev().find(is_it) {
            fetch.end = FetchEnd::Corrupt;
        }
    }

    fn record(&self, fetch: Fetch, started: Instant, late: bool, end: FetchEnd) {
        let Some(listener) = self.listener else { return };
        let mut fetches = listener.fetches.lock();
        if fetches.len() < RECORDED_FETCHES_MAX {
            let Fetch { index, service, block, offset, length, .. } = fetch;
            let span = self.span;
            let took = started.elapsed();
            let started = started.duration_since(listener.began);
            fetches.push(FetchTold { span, index, service, block, offset, length, started, took, late, end });
        }
    }
}

impl Drop for FetchRecorder<'_> {
    fn drop(&mut self) {
        for (fetch, started, late) in std::mem::take(&mut self.fetches) {
            self.record(fetch, started, late, FetchEnd::GivenUp);
        }
    }
}

#[cfg(test)]
mod tests;
