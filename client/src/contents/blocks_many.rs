//! Batched block requests: writes, fetches, checks and erases. Each request goes to one host.
//!
//! If a host rejects a request or does not reply, every block in the request gets that error. The caller can
//! then handle the blocks one by one.

use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client_core::encode::Encoded;
use eggs_client_core::fanout::{describe, expanded_bytes};
use eggs_client_core::read::FetchFailure;
use eggs_client_core::slow_hosts::{CallEnd, CompletedCall};
use eggs_client_core::write::WriteBlock;
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::pb::{self, fetched_range, proven_block};
use eggs_proto::{BlockError, BlockId, BlockServiceId, ServiceError};
use eggs_wire::{entropy, reason};
use eggs_wire_core::retry::Backoff;
use futures_util::{StreamExt, stream};
use tonic::{Code, Response, Status};
use tracing::debug_span;

use crate::batches::{BatchLimits, in_order, split_into_batches};
use crate::connection::peer::DaemonConnections;
use crate::connection::shared::ClientShared;
use crate::contents::blocks::{client, fetch_failure, no_answer_message};
use crate::contents::blocks_fanout::FanoutSplit;
use crate::contents::reader::join;
use crate::error::block_error_message;
use crate::metrics::MeasuredRequestKind;

/// Maximum block data in one request or reply. Together with the per-block metadata, this stays well below
/// the message size limit.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Maximum number of blocks, or of parcels, in one request.
const REQUEST_BLOCKS_MAX: usize = 1024;
/// Maximum number of requests in flight for one call.
const REQUESTS_IN_FLIGHT: usize = 4;
/// Timeout for a request that makes a host check or erase blocks.
const WORK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of blocks in one check request. The blocks may be large, and the host must read all of them
/// within `WORK_TIMEOUT`.
const CHECKS_MAX: usize = 64;

const _: () = assert!(REQUEST_BYTES_MAX + REQUEST_BLOCKS_MAX * 128 <= MESSAGE_BYTES_MAX);

/// Why a block in a batched write was not written.
pub enum NotWritten {
    /// The block service was still overloaded when the time allowed for retries ran out.
    Busy(String),
    /// The write failed for another reason. The caller may retry the block on its own.
    Failed(String),
}

const BY_BYTES: BatchLimits = BatchLimits { bytes_max: REQUEST_BYTES_MAX, items_max: REQUEST_BLOCKS_MAX };

/// Blocks of one span that go to one host in a batched write.
#[derive(Clone)]
pub(crate) struct Parcel<'a> {
    pub span: &'a Encoded,
    pub blocks: Vec<WriteBlock>,
}

impl Parcel<'_> {
    pub fn first_disk(&self) -> BlockServiceId {
        self.blocks.first().map_or(BlockServiceId(0), |block| block.service)
    }

    /// Returns how much of `REQUEST_BYTES_MAX` a parcel from [`ClientShared::batch_parcels`] takes.
    fn weight(&self) -> usize {
        match &self.blocks[..] {
            [block] => block.size as usize,
            _ => whole_span_weight(self.span),
        }
    }
}

/// Returns how much of `REQUEST_BYTES_MAX` a span takes if its host computes the blocks. A host accepts twice
/// that limit in computed blocks.
fn whole_span_weight(span: &Encoded) -> usize {
    expanded_bytes(span.layout).div_ceil(2).max(span.size as usize)
}

/// Returns whether a span may be sent in one message to a host that computes its blocks.
pub(super) fn fits_message(span: &Encoded) -> bool {
    whole_span_weight(span) <= REQUEST_BYTES_MAX
}

impl ClientShared {
    /// Divides the blocks of a span into parcels for [`ClientShared::write_many`].
    pub fn batch_parcels<'a>(
        &self,
        blocks: impl Iterator<Item = WriteBlock>,
        span: &'a Encoded,
    ) -> Vec<Parcel<'a>> {
        let FanoutSplit { mut computed, mut sent } = self.split_for_fanout(blocks, span);
        if !fits_message(span) {
            sent.extend(computed.drain(..).flatten());
        }
        let groups = computed.into_iter().chain(sent.into_iter().map(|block| vec![block]));
        groups.map(|blocks| Parcel { span, blocks }).collect()
    }

    /// Writes the blocks of many short spans. Returns the write proof of each block, in order.
    pub fn write_many<'a>(
        self: &'a Arc<Self>,
        parcels: Vec<Parcel<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Bytes, NotWritten>>> {
        Box::pin(async move {
            let counts: Vec<usize> = parcels.iter().map(|parcel| parcel.blocks.len()).collect();
            let about = |parcel: &Parcel<'_>| (parcel.first_disk().0, parcel.weight());
            let write = |peer: DaemonConnections, parcels: Vec<Parcel<'a>>| {
                let service = parcels.first().map_or(BlockServiceId(0), Parcel::first_disk);
                self.unless_silent(service, self.write_to(peer, parcels))
            };
            let results =
                self.send_batched(MeasuredRequestKind::BlockWrite, parcels, about, &BY_BYTES, write).await;
            let proof = |result: pb::ProvenBlock| match &result.result {
                Some(proven_block::Result::Error(error)) if is_busy(error) => {
                    Err(NotWritten::Busy(block_error_message(error)))
                }
                _ => proof_of(result).map_err(NotWritten::Failed),
            };
            let mut proofs = Vec::new();
            for (result, count) in results.into_iter().zip(counts) {
                match result {
                    Ok(answers) => proofs.extend(answers.into_iter().map(proof)),
                    Err(why) => proofs.extend((0..count).map(|_| Err(NotWritten::Failed(why.clone())))),
                }
            }
            proofs
        })
    }

    /// Writes parcels to one host, and returns the results of each parcel's blocks. Blocks that are rejected as
    /// busy are retried in a batch again, because separate requests would add to the load.
    async fn write_to(
        self: &Arc<Self>,
        peer: DaemonConnections,
        parcels: Vec<Parcel<'_>>,
    ) -> Result<Vec<Vec<pb::ProvenBlock>>, String> {
        let started = Instant::now();
        let mut backoff = Backoff::default();
        let mut results = BTreeMap::<BlockId, pb::ProvenBlock>::new();
        let mut left = parcels.clone();
        loop {
            let asked = left.iter().flat_map(|parcel| &parcel.blocks).map(|block| block.block);
            let asked: Vec<BlockId> = asked.collect();
            match self.write_to_once(&peer, &left).await {
                Ok(answers) => results.extend(asked.into_iter().zip(answers)),
                Err(why) if asked.len() >= results.len() => return Err(why),
                // The other blocks already have their results, so only fail the rest.
                Err(why) => {
                    tracing::debug!(blocks = asked.len(), %why, "no reply to the remainder of a multi-block request");
                    results.extend(asked.into_iter().map(|block| (block, pb::ProvenBlock::default())));
                }
            }
            let pause = backoff.pause(entropy());
            let elapsed = started.elapsed() + pause;
            let is_retried = |block: &WriteBlock| {
                let result = results.get(&block.block).and_then(|answer| answer.result.as_ref());
                matches!(result, Some(proven_block::Result::Error(error)) if is_busy(error))
                    && elapsed <= self.busy_patience(block.service)
            };
            left.iter_mut().for_each(|parcel| parcel.blocks.retain(is_retried));
            left.retain(|parcel| !parcel.blocks.is_empty());
            if left.is_empty() {
                break;
            }
            tokio::time::sleep(pause).await;
            self.counters.retried(MeasuredRequestKind::BlockWrite);
        }
        let mut result_of = |block: &WriteBlock| results.remove(&block.block).unwrap_or_default();
        Ok(parcels.iter().map(|parcel| parcel.blocks.iter().map(&mut result_of).collect()).collect())
    }

    /// Sends one batched write to a host, and returns a result for each block, in order. If the host is
    /// overloaded, every block gets a busy error.
    pub(super) async fn write_to_once(
        &self,
        peer: &DaemonConnections,
        parcels: &[Parcel<'_>],
    ) -> Result<Vec<pb::ProvenBlock>, String> {
        let blocks = || parcels.iter().flat_map(|parcel| &parcel.blocks);
        let mut request = pb::WriteBlocksRequest { header: Some(self.header()), ..Default::default() };
        // For each block, whether the host computes it from a span.
        let mut are_computed = Vec::new();
        for &Parcel { span, ref blocks } in parcels {
            let is_computed = fits_message(span) && self.fans_out(peer, span, blocks.len());
            are_computed.extend(blocks.iter().map(|_| is_computed));
            if is_computed {
                request
                    .spans
                    .push(pb::WholeSpan { fanout: Some(describe(span, blocks)), data: span.bytes() });
            } else {
                request.blocks.extend(blocks.iter().map(|block| whole_block(block, span)));
            }
        }
        let sent_blocks = request.blocks.len();
        let disks: Vec<BlockServiceId> = blocks().map(|block| block.service).collect();
        let mut of_blocks = self.call_write_many(peer, request, &disks).await?;
        if of_blocks.len() == sent_blocks && sent_blocks < disks.len() {
            return Err(peer.note_lacks_fanout());
        }
        if of_blocks.len() != disks.len() {
            return Err("wrong number of results".to_owned());
        }
        let mut of_spans = of_blocks.split_off(sent_blocks).into_iter();
        let mut of_blocks = of_blocks.into_iter();
        let next = |is_computed| if is_computed { of_spans.next() } else { of_blocks.next() };
        let answers: Vec<pb::ProvenBlock> = are_computed.into_iter().filter_map(next).collect();
        blocks().zip(&answers).for_each(|(block, answer)| self.count_written(block, answer));
        Ok(answers)
    }

    /// Counts a block's bytes as written if `answer` is a proof.
    pub(super) fn count_written(&self, block: &WriteBlock, answer: &pb::ProvenBlock) {
        if matches!(answer.result, Some(proven_block::Result::Proof(_))) {
            self.counters.block_bytes_written.add(block.size.into());
        }
    }

    /// Calls `WriteMany`, and records the call's duration. `disks` has the disk of each block.
    async fn call_write_many(
        &self,
        peer: &DaemonConnections,
        request: pb::WriteBlocksRequest,
        disks: &[BlockServiceId],
    ) -> Result<Vec<pb::ProvenBlock>, String> {
        let patience = disks.iter().map(|&disk| self.write_patience(disk)).max();
        let patience = patience.unwrap_or(self.options.block_timeout);
        let all_busy =
            |busy| vec![pb::ProvenBlock { result: Some(proven_block::Result::Error(busy)) }; disks.len()];
        let of_blocks = request.blocks.iter().map(|block| block.data.len() as u32);
        let bytes = of_blocks.chain(request.spans.iter().map(|span| span.data.len() as u32)).sum();
        let began = self.elapsed();
        let writing = async {
            match peer.block_writes.for_call().call(&request).await? {
                Some(reply) => Ok(reply),
                None => {
                    let channel = peer.transfers.for_bytes(bytes);
                    Box::pin(client(channel).write_many(request)).await.map(Response::into_inner)
                }
            }
        };
        let ended = tokio::time::timeout(patience, writing).await;
        // A broken connection says nothing about the speed of its host.
        if !matches!(ended, Ok(Err(_))) {
            let end = if ended.is_ok() { CallEnd::Answered } else { CallEnd::TimedOut };
            self.short_write_ended(disks, CompletedCall { bytes, began, ended: self.elapsed(), end });
        }
        let reply: pb::WriteBlocksReply = match ended {
            Err(_) => return Err(no_answer_message(patience)),
            Ok(Err(status)) if status.code() == Code::ResourceExhausted => {
                let code = BlockError::Busy.code();
                let message = reason(&status);
                return Ok(all_busy(pb::Error { code, message, ..pb::Error::default() }));
            }
            Ok(Err(status)) => return Err(reason(&status)),
            Ok(Ok(reply)) => reply,
        };
        match reply.error {
            Some(error) if is_busy(&error) => Ok(all_busy(error)),
            Some(error) => Err(block_error_message(&error)),
            None => Ok(reply.results),
        }
    }

    /// Fetches ranges of blocks.
    pub fn fetch_many<'a>(
        self: &'a Arc<Self>,
        ranges: Vec<pb::BlockRange>,
    ) -> BoxFuture<'a, Vec<Result<Bytes, FetchFailure>>> {
        Box::pin(async move {
            let lengths: Vec<usize> = ranges.iter().map(|range| range.length as usize).collect();
            let about = |range: &pb::BlockRange| (range.block_service, range.length as usize);
            let fetch = |peer: DaemonConnections, ranges: Vec<pb::BlockRange>| async move {
                let service = BlockServiceId(ranges.first().map_or(0, |range| range.block_service));
                let header = Some(self.header_for(ranges.iter().map(|range| range.block)));
                let request = pb::FetchBlocksRequest { header, ranges };
                let mut client = client(peer.bulk.clone());
                let call = within(self.options.block_timeout, client.fetch_many(request));
                let reply = self.unless_silent(service, call).await?;
                refused(reply.error)?;
                Ok(reply.results)
            };
            let results =
                self.send_batched(MeasuredRequestKind::BlockFetch, ranges, about, &BY_BYTES, fetch).await;
            let data_of = |(result, length): (Result<pb::FetchedRange, String>, usize)| match result
                .map_err(FetchFailure::Unreachable)?
                .result
            {
                Some(fetched_range::Result::Data(data)) if data.len() == length => {
                    self.counters.block_bytes_read.add(length as u64);
                    Ok(data)
                }
                Some(fetched_range::Result::Error(error)) => Err(fetch_failure(&error)),
                _ => Err(FetchFailure::Unreachable("wrong number of bytes".to_owned())),
            };
            results.into_iter().zip(lengths).map(data_of).collect()
        })
    }

    /// Makes the block services read and verify blocks locally.
    pub fn check_many<'a>(
        self: &'a Arc<Self>,
        blocks: Vec<pb::ExpectedBlock>,
    ) -> BoxFuture<'a, Vec<Result<(), FetchFailure>>> {
        Box::pin(async move {
            let about = |block: &pb::ExpectedBlock| (block.block_service, block.size as usize);
            let check = |peer: DaemonConnections, blocks: Vec<pb::ExpectedBlock>| async move {
                let mut results: Vec<pb::CheckedBlock> = Vec::new();
                while results.len() < blocks.len() {
                    let rest = blocks[results.len()..].to_vec();
                    let header = Some(self.header_for(rest.iter().map(|block| block.block)));
                    let request = pb::CheckBlocksRequest { header, blocks: rest };
                    let mut client = client(peer.bulk.clone());
                    let reply = within(WORK_TIMEOUT, client.check(request)).await?;
                    refused(reply.error)?;
                    if reply.results.is_empty() || results.len() + reply.results.len() > blocks.len() {
                        return Err("empty reply".to_owned());
                    }
                    results.extend(reply.results);
                }
                Ok(results)
            };
            let cut = BatchLimits { bytes_max: usize::MAX, items_max: CHECKS_MAX };
            let results =
                self.send_batched(MeasuredRequestKind::BlockCheck, blocks, about, &cut, check).await;
            let verdict =
                |checked: pb::CheckedBlock| checked.error.as_ref().map(fetch_failure).map_or(Ok(()), Err);
            results.into_iter().map(|result| verdict(result.map_err(FetchFailure::Unreachable)?)).collect()
        })
    }

    /// Erases blocks. Returns the erase proof of each block.
    pub fn erase_many<'a>(
        self: &'a Arc<Self>,
        blocks: Vec<pb::EraseBlock>,
    ) -> BoxFuture<'a, Vec<Result<Bytes, String>>> {
        Box::pin(async move {
            let about = |block: &pb::EraseBlock| (block.block_service, 0);
            let erase = |peer: DaemonConnections, blocks: Vec<pb::EraseBlock>| async move {
                let request = pb::EraseBlocksRequest { header: Some(self.header()), blocks };
                let mut client = client(peer.bulk.clone());
                let reply = within(WORK_TIMEOUT, client.erase(request)).await?;
                refused(reply.error)?;
                Ok(reply.results)
            };
            let results =
                self.send_batched(MeasuredRequestKind::BlockErase, blocks, about, &BY_BYTES, erase).await;
            results.into_iter().map(|result| result.and_then(proof_of)).collect()
        })
    }

    /// Sends each item to the host of its block service, in batches. Returns the results in the order of the
    /// items.
    async fn send_batched<I, R, F>(
        self: &Arc<Self>,
        kind: MeasuredRequestKind,
        items: Vec<I>,
        about: impl Fn(&I) -> (u64, usize),
        cut: &BatchLimits,
        call: impl Fn(DaemonConnections, Vec<I>) -> F,
    ) -> Vec<Result<R, String>>
    where
        F: Future<Output = Result<Vec<R>, String>>,
    {
        let map = self.map();
        let mut answers = Vec::with_capacity(items.len());
        let mut hosts = BTreeMap::<Arc<str>, (DaemonConnections, Vec<(usize, I)>)>::new();
        for (n, item) in items.into_iter().enumerate() {
            match map.service(BlockServiceId(about(&item).0)) {
                None => answers.push((n, Err("not in the cluster map".to_owned()))),
                Some(peer) => {
                    let host = hosts.entry(peer.address.clone());
                    host.or_insert_with(|| (peer.clone(), Vec::new())).1.push((n, item));
                }
            }
        }
        let requests = hosts.into_values().flat_map(|(peer, mut items)| {
            // Sort by disk, because a request that touches few disks needs few syncs.
            items.sort_by_key(|(_, item)| about(item).0);
            let requests = split_into_batches(items, cut, |(_, item)| about(item).1);
            requests.into_iter().map(move |items| (peer.clone(), items))
        });
        let asks: Vec<_> = requests
            .map(|(peer, items)| {
                let (places, items): (Vec<usize>, Vec<I>) = items.into_iter().unzip();
                let call = &call;
                async move {
                    let limit = if matches!(kind, MeasuredRequestKind::BlockWrite) {
                        &self.write_limit
                    } else {
                        &self.read_limit
                    };
                    let _turn = limit.acquire().await;
                    let span =
                        debug_span!("block_batch", ?kind, address = %peer.address, blocks = items.len());
                    (places, self.counters.measure(kind, span, call(peer, items)).await)
                }
            })
            .collect();
        let mut asks = stream::iter(asks).buffer_unordered(REQUESTS_IN_FLIGHT);
        let seen = map.fetched;
        while let Some((places, answer)) = asks.next().await {
            match answer {
                Ok(results) if results.len() == places.len() => {
                    answers.extend(places.into_iter().zip(results.into_iter().map(Ok)));
                }
                Ok(_) => answers.extend(places.iter().map(|&n| (n, Err("wrong number of results".into())))),
                Err(why) => {
                    self.renew_soon(seen);
                    tracing::debug!(blocks = places.len(), %why, "no reply to a multi-block request");
                    answers.extend(places.iter().map(|&n| (n, Err(why.clone()))));
                }
            }
        }
        in_order(answers)
    }
}

async fn within<R>(
    patience: Duration,
    call: impl Future<Output = Result<Response<R>, Status>>,
) -> Result<R, String> {
    match tokio::time::timeout(patience, call).await {
        Err(_) => Err(no_answer_message(patience)),
        Ok(Err(status)) => Err(reason(&status)),
        Ok(Ok(reply)) => Ok(reply.into_inner()),
    }
}

fn whole_block(block: &WriteBlock, span: &Encoded) -> pb::WholeBlock {
    pb::WholeBlock {
        block_service: block.service.0,
        block: block.block.0,
        crc: block.crc,
        certificate: block.certificate.clone(),
        data: join(span.slices(block.index)),
    }
}

fn is_busy(error: &pb::Error) -> bool {
    BlockError::from_code(error.code) == Some(BlockError::Busy)
}

/// Returns an error if the whole request was rejected.
fn refused(error: Option<pb::Error>) -> Result<(), String> {
    error.map_or(Ok(()), |error| Err(block_error_message(&error)))
}

fn proof_of(result: pb::ProvenBlock) -> Result<Bytes, String> {
    match result.result {
        Some(proven_block::Result::Proof(proof)) => Ok(proof),
        Some(proven_block::Result::Error(error)) => Err(block_error_message(&error)),
        None => Err("empty reply".to_owned()),
    }
}
