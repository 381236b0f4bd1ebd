//! Writes and fetches single blocks over the network, with timeouts.
//!
//! A transfer may take any length of time as long as it makes progress. It fails if it stalls for
//! `block_timeout`.

use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client_core::read::{BadBlock, CellPart, Damage, Fetch, FetchFailure, Standing};
use eggs_client_core::write::WriteBlock;
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::pb::block_service_client::BlockServiceClient;
use eggs_proto::pb::{
    fetch_block_reply, fetched_range, registry_request, write_block_reply, write_block_request,
};
use eggs_proto::{BlockError, BlockServiceId, InodeId, Retry, ServiceError, pb};
use eggs_wire::{Channel, bulk, entropy, reason};
use eggs_wire_core::retry::Backoff;
use futures_util::{TryStreamExt as _, stream};
use tracing::debug_span;

use crate::connection::peer::DaemonConnections;
use crate::connection::shared::ClientShared;
use crate::contents::fetching::Fetching;
use crate::error::block_error_message;
use crate::metrics::MeasuredRequestKind;

/// How long to retry a block service that drops or refuses the connection. A restarting daemon is back within
/// this time, and the time is short enough that any other daemon is soon replaced.
const RECONNECT_MAX: Duration = Duration::from_millis(1500);
/// How long to retry a busy block service while the registry reports it as healthy. Other services are
/// probably just as busy, and starting over with them would add to the load. The registry reports a hung disk
/// within this time.
const BUSY_MAX: Duration = Duration::from_secs(60);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a block fetch that is sent over a shared stream of calls. Up to this length, a separate
/// call costs more than the extra data copies that the stream makes.
const SHORT_BYTES_MAX: u32 = 64 << 10;

/// Why a block could not be written to a block service.
enum WriteFailure {
    /// The block service rejected the write.
    Refused(String),
    /// The block service is overloaded.
    Busy(String),
    /// The block service could not be reached.
    Transport(String),
}

pub(crate) fn client(channel: Channel) -> BlockServiceClient<Channel> {
    BlockServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl ClientShared {
    /// Returns how long to keep retrying an overloaded block service.
    pub fn busy_patience(self: &Arc<Self>, service: BlockServiceId) -> Duration {
        if self.map().writable(service) { BUSY_MAX } else { self.options.block_timeout }
    }

    /// Returns how long a write may go without progress. Buckets get longer, because their block service
    /// retries its own requests.
    pub fn write_patience(&self, service: BlockServiceId) -> Duration {
        self.options.block_timeout
            + if self.cached_map().is_bucket(service) { BUSY_MAX } else { Duration::ZERO }
    }

    /// Writes one block, given as pieces that each fit in a message. Returns the write proof, or the reason
    /// for the failure.
    pub fn write_block<'a>(
        self: &'a Arc<Self>,
        block: &'a WriteBlock,
        pieces: &'a [Bytes],
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        self.write_block_unless_busy(block, pieces, BUSY_MAX)
    }

    /// Like [`ClientShared::write_block`], but retries a busy service for at most `busy_max`.
    pub fn write_block_unless_busy<'a>(
        self: &'a Arc<Self>,
        block: &'a WriteBlock,
        pieces: &'a [Bytes],
        busy_max: Duration,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        let span = debug_span!("block_write", block = %block.block, block_service = %block.service, bytes = block.size);
        Box::pin(self.counters.measure(MeasuredRequestKind::BlockWrite, span, async move {
            // Each kind of failure has its own deadline, so a service that restarts after being busy for a
            // long time still gets the full time to restart.
            let mut busy = None;
            let mut away = None;
            let mut backoff = Backoff::default();
            loop {
                let seen = self.map_time();
                let failure = match self.map().service(block.service) {
                    None => WriteFailure::Transport("not in the cluster map".to_owned()),
                    Some(peer) => {
                        match self.write_block_once(peer.transfers.for_bytes(block.size), block, pieces).await
                        {
                            Ok(proof) => {
                                self.counters.block_bytes_written.add(block.size.into());
                                return Ok(proof);
                            }
                            Err(failure) => failure,
                        }
                    }
                };
                let now = Instant::now();
                let (why, since, patience) = match failure {
                    WriteFailure::Refused(why) => return Err(why),
                    WriteFailure::Busy(why) => {
                        away = None;
                        (why, *busy.get_or_insert(now), self.busy_patience(block.service).min(busy_max))
                    }
                    WriteFailure::Transport(why) => (why, *away.get_or_insert(now), RECONNECT_MAX),
                };
                let pause = backoff.pause(entropy());
                if since.elapsed() + pause > patience {
                    return Err(why);
                }
                // Renew the map only for an unreachable service. A busy service has not moved.
                if away.is_some() {
                    self.renew_within(seen, pause).await;
                }
                tokio::time::sleep(pause).await;
                self.counters.retried(MeasuredRequestKind::BlockWrite);
            }
        }))
    }

    async fn write_block_once(
        &self,
        channel: Channel,
        block: &WriteBlock,
        pieces: &[Bytes],
    ) -> Result<Bytes, WriteFailure> {
        use write_block_request::Part;
        let start = pb::WriteStart {
            header: Some(self.header()),
            block_service: block.service.0,
            block: block.block.0,
            size: block.size,
            crc: block.crc,
            certificate: block.certificate.clone(),
        };
        let sent = self.begin_sending(block);
        let taken = Arc::clone(&sent.bytes);
        let pieces = pieces.to_vec();
        let parts = std::iter::once(Part::Start(start)).chain(pieces.into_iter().map(Part::Data));
        let messages = parts.map(move |part| {
            if let Part::Data(piece) = &part {
                taken.fetch_add(piece.len(), Ordering::Relaxed);
            }
            pb::WriteBlockRequest { part: Some(part) }
        });
        let call = async {
            bulk::only::<pb::WriteBlockReply>(
                bulk::call(channel.clone(), bulk::WRITE, stream::iter(messages)).await?,
            )
            .await
        };
        let patience = self.write_patience(block.service);
        let reply = match sent.while_moving(call, &channel, patience).await {
            None => return Err(WriteFailure::Refused(no_answer_message(patience))),
            Some(Err(status)) => return Err(WriteFailure::Transport(reason(&status))),
            Some(Ok(reply)) => reply,
        };
        match reply.result {
            Some(write_block_reply::Result::Proof(proof)) => Ok(proof),
            Some(write_block_reply::Result::Error(error)) => match BlockError::from_code(error.code) {
                // The block service has moved to another host, which a new map will show.
                Some(BlockError::UnknownBlockService) => {
                    Err(WriteFailure::Transport(block_error_message(&error)))
                }
                Some(BlockError::Busy) => Err(WriteFailure::Busy(block_error_message(&error))),
                _ => Err(WriteFailure::Refused(block_error_message(&error))),
            },
            None => Err(WriteFailure::Refused("empty reply".to_owned())),
        }
    }

    /// Fetches a range of a block, and returns it in the pieces in which it arrived.
    pub async fn fetch_block(self: &Arc<Self>, fetch: Fetch) -> Result<Vec<Bytes>, FetchFailure> {
        self.fetch_watched(&Fetching::new(self.map(), fetch)).await
    }

    /// Like `fetch_block`, for a caller that monitors the progress of the fetch.
    pub async fn fetch_watched(self: &Arc<Self>, fetching: &Fetching) -> Result<Vec<Bytes>, FetchFailure> {
        let _turn = fetching.turn(self).await;
        let Fetch { block, service, length, .. } = fetching.fetch;
        let patience = self.options.block_timeout;
        let fetched = async {
            tokio::select! {
                biased;
                fetched = self.fetch_range(fetching) => fetched,
                () = fetching.stalls(patience) => Err(FetchFailure::Unreachable(no_answer_message(patience))),
            }
        };
        let span = debug_span!("block_fetch", %block, block_service = %service, bytes = length);
        let pieces = self.counters.measure(MeasuredRequestKind::BlockFetch, span, fetched).await?;
        self.counters.block_bytes_read.add(length.into());
        Ok(pieces)
    }

    async fn fetch_range(self: &Arc<Self>, fetching: &Fetching) -> Result<Vec<Bytes>, FetchFailure> {
        let fetch = fetching.fetch;
        let seen = self.map_time();
        let peer =
            fetching.peer().ok_or_else(|| FetchFailure::Refused("not in the cluster map".to_owned()))?;
        if fetch.length <= SHORT_BYTES_MAX
            && !fetching.map.is_bucket(fetch.service)
            && let Some(fetched) = self.fetch_short(peer, &fetch).await
        {
            let bytes = fetched?;
            fetching.received(bytes.len());
            return Ok(vec![bytes]);
        }
        let request = pb::FetchBlockRequest {
            header: Some(self.header_for([fetch.block.0])),
            block_service: fetch.service.0,
            block: fetch.block.0,
            offset: fetch.offset,
            length: fetch.length,
        };
        let stream = bulk::call(peer.transfers.for_bytes(fetch.length), bulk::FETCH, stream::iter([request]))
            .await
            .map_err(|status| {
                self.renew_soon(seen);
                FetchFailure::Unreachable(reason(&status))
            })?;
        collect(stream, fetching).await
    }

    /// Fetches over a stream of calls (ADR 0048). Returns `None` if no disk replied, in which case the caller
    /// makes an ordinary call.
    async fn fetch_short(
        &self,
        peer: &DaemonConnections,
        fetch: &Fetch,
    ) -> Option<Result<Bytes, FetchFailure>> {
        let &Fetch { service, block, offset, length, .. } = fetch;
        let range = pb::BlockRange { block_service: service.0, block: block.0, offset, length, cell_size: 0 };
        let request =
            pb::FetchBlocksRequest { header: Some(self.header_for([block.0])), ranges: vec![range] };
        let mut reply: pb::FetchBlocksReply = peer.block_fetches.for_call().call(&request).await.ok()??;
        match reply.results.pop()?.result? {
            fetched_range::Result::Data(bytes) => (bytes.len() == length as usize).then_some(Ok(bytes)),
            fetched_range::Result::Error(error) => Some(Err(fetch_failure(&error))),
        }
    }

    /// Fetches and verifies part of a cell (CL-34). Returns `None` on any failure. The caller then reads the
    /// whole cell, and that read identifies the problem.
    pub async fn fetch_part(self: &Arc<Self>, part: &CellPart) -> Option<Bytes> {
        let Fetch { service, block, offset, length, .. } = part.fetch;
        let range = pb::BlockRange {
            block_service: service.0,
            block: block.0,
            offset,
            length,
            cell_size: part.cell_size,
        };
        let request =
            pb::FetchBlocksRequest { header: Some(self.header_for([block.0])), ranges: vec![range] };
        let peer = self.peer(&self.map().service(service)?.address).ok()?;
        let fetching = async move {
            match peer.block_calls.for_call().call(&request).await? {
                Some(reply) => Ok(reply),
                None => {
                    Box::pin(client(peer.bulk).fetch_many(request)).await.map(tonic::Response::into_inner)
                }
            }
        };
        let span = debug_span!("block_fetch", %block, block_service = %service, bytes = length);
        let mut reply: pb::FetchBlocksReply =
            self.counters.measure(MeasuredRequestKind::BlockFetch, span, fetching).await.ok()?;
        let pb::FetchedRange { result: Some(fetched_range::Result::Data(bytes)), rest, .. } =
            reply.results.pop()?
        else {
            return None;
        };
        self.counters.block_bytes_read.add(length.into());
        part.is_right(&bytes, rest?).then_some(bytes)
    }

    /// Tells the registry about a damaged block, in the background and only once.
    pub fn report(self: &Arc<Self>, file: InodeId, bad: &BadBlock) {
        if !self.first_report(bad.service.0, bad.block.0) {
            return;
        }
        let block = bad.block;
        let service = bad.service;
        let damage = bad.damage;
        tracing::warn!(%file, %block, block_service = %service, ?damage, "damaged block");
        let kind = match bad.damage {
            Damage::Missing => pb::BadBlockKind::BadBlockMissing,
            Damage::Corrupt => pb::BadBlockKind::BadBlockCorrupt,
        };
        let block =
            pb::BadBlock { block_service: service.0, block: block.0, file: file.0, kind: kind.into() };
        let op = registry_request::Op::ReportBlocks(pb::ReportBlocks { blocks: vec![block] });
        let shared = self.clone();
        self.tasks.spawn(async move {
            if let Err(error) = shared.registry(op, REPORT_TIMEOUT).await {
                tracing::warn!(%error, "a damaged block could not be reported");
            }
        });
    }

    /// Returns a function that rates a block service by what is known about it before a fetch.
    pub fn standing(self: &Arc<Self>) -> impl Fn(BlockServiceId) -> Standing {
        let map = self.map();
        let shared = self.clone();
        move |service| {
            let is_slow = || shared.latencies.lock().is_slow(service, shared.elapsed());
            if !map.readable(service) {
                Standing::Avoided
            } else if shared.options.hedge && (is_slow() || shared.is_silent(service)) {
                Standing::Slow
            } else {
                Standing::Good
            }
        }
    }
}

pub(crate) fn no_answer_message(patience: Duration) -> String {
    format!("no reply for {:.1} s", patience.as_secs_f64())
}

async fn collect(
    mut stream: bulk::Parts<pb::FetchBlockReply>,
    fetching: &Fetching,
) -> Result<Vec<Bytes>, FetchFailure> {
    use fetch_block_reply::Part;
    let unreachable = |why: &str| Err(FetchFailure::Unreachable(why.to_owned()));
    let mut pieces = Vec::new();
    let length = fetching.fetch.length as usize;
    let mut total = 0;
    loop {
        let message = stream.try_next().await.map_err(|status| FetchFailure::Unreachable(reason(&status)))?;
        match message.and_then(|message| message.part) {
            Some(Part::Data(bytes)) if !bytes.is_empty() && total + bytes.len() <= length => {
                total += bytes.len();
                fetching.received(bytes.len());
                pieces.push(bytes);
            }
            Some(Part::Data(_)) => return unreachable("more bytes than requested"),
            // Ignore this CRC, which only covers the bytes as sent. The cells' own CRCs are a stronger check.
            Some(Part::Crc(_)) if total == length => return Ok(pieces),
            Some(Part::Crc(_)) | None => return unreachable("fewer bytes than requested"),
            Some(Part::Error(error)) => return Err(fetch_failure(&error)),
        }
    }
}

/// Converts a block service's error to a `FetchFailure`.
pub(crate) fn fetch_failure(error: &pb::Error) -> FetchFailure {
    match BlockError::from_code(error.code) {
        Some(BlockError::UnknownBlock) => FetchFailure::Damaged(Damage::Missing),
        Some(BlockError::Corrupt) => FetchFailure::Damaged(Damage::Corrupt),
        // The access ticket was rejected. Treat the block as unreachable, because a new ticket has to come
        // from a shard, which may be offline.
        Some(BlockError::BadCertificate) => FetchFailure::Unreachable(block_error_message(error)),
        Some(code) if code.retry() == Retry::Never => FetchFailure::Refused(block_error_message(error)),
        _ => FetchFailure::Unreachable(block_error_message(error)),
    }
}
