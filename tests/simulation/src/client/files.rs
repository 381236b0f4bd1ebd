//! Writes and reads files using the state machines of `client/core`. Spans are written block by block and
//! read cell by cell.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use eggs_client_core::encode::{Encoded, encode as encode_span, is_zero};
use eggs_client_core::layout::{LayoutError, Rules, Storage};
use eggs_client_core::pieces::Catalog;
use eggs_client_core::read::{Damage, Fetch, FetchFailure, ReadSpan, ReadStep};
use eggs_client_core::silence::{LOOK_EVERY, Silences};
use eggs_client_core::span::{Body, StoredSpan, check_page};
use eggs_client_core::write::{WriteBlock, WriteSpan, WriteStep};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{BlockError, InodeId, ServiceError, ShardError, pb};

use super::calls::{Calls, GaveUp, refusal};
use super::tiering::in_cloud;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, Rpc, SECOND};
use crate::nodes::{decode, encode, request_header};

/// The percentage of spans that have a block moved to another disk before their writer has certified them.
pub(super) const MOVED: u32 = 10;
/// The percentage of files that are written directly to the bucket, if their writer uses one.
const IN_CLOUD: u32 = 15;
/// A writer that can spill waits this long for other disks.
const SPILL_AFTER: u64 = 1500 * MILLISECOND;
/// A block that is not written in this time has failed.
pub(crate) const BLOCK_TIMEOUT: u64 = 3 * SECOND;

/// Returns the layout policies of a run. Spans are small, so that a run has many of them.
pub(crate) fn policies() -> pb::Policies {
    let rules = vec![
        pb::SpanRule { max_size: 256, data: 0, parity: 0 },
        pb::SpanRule { max_size: 6000, data: 1, parity: 2 },
        pb::SpanRule { max_size: 40_000, data: 4, parity: 2 },
    ];
    pb::Policies {
        span: Some(pb::SpanPolicy { rules }),
        stripe: Some(pb::StripePolicy { cell_size: 4096 }),
        ..pb::Policies::default()
    }
}

/// Returns the layout policies for restriped files, as if the policy of their directory had changed.
pub(crate) fn other_policies() -> pb::Policies {
    let rules = vec![
        pb::SpanRule { max_size: 1000, data: 0, parity: 0 },
        pb::SpanRule { max_size: 16_000, data: 2, parity: 2 },
        pb::SpanRule { max_size: 30_000, data: 3, parity: 2 },
    ];
    pb::Policies { span: Some(pb::SpanPolicy { rules }), ..policies() }
}

/// An error in writing or reading a file.
#[derive(Debug)]
pub(crate) enum FileError {
    GaveUp,
    /// The shard rejected the request. Includes the instant of the rejection if it came from the shard's
    /// state machine.
    Refused(ShardError, u64),
    /// The blocks could not be written or read. Holds a human-readable reason.
    Blocks(#[expect(dead_code, reason = "shown by Debug")] String),
    /// The reply was invalid.
    Wrong(String),
}

impl From<GaveUp> for FileError {
    fn from(_: GaveUp) -> Self {
        FileError::GaveUp
    }
}

/// A file to publish, and the name to give it.
pub(crate) struct NewFile<'a> {
    pub directory: InodeId,
    pub name: Bytes,
    pub replace: pb::Replace,
    pub attributes: pb::NewAttributes,
    pub contents: &'a [u8],
    /// If set, the file is abandoned after this many spans and must never become visible.
    pub abandon_after: Option<usize>,
}

/// A pending file that has been written. Its last span has its proofs but is not certified yet.
pub(crate) struct Written {
    pub eden: pb::EdenReply,
    pub certify: Option<pb::CertifySpan>,
    pub size: u64,
}

pub(super) enum Prepared {
    Plain(pb::NewSpan),
    Blocks(pb::NewSpan, pb::NewBlocks, Box<Encoded>),
}

impl Prepared {
    pub fn new(
        calls: &Calls,
        storage: Result<Storage, LayoutError>,
        offset: u64,
        bytes: &[u8],
    ) -> Result<Prepared, FileError> {
        let wrong = |error: &dyn std::fmt::Display| FileError::Wrong(format!("a span to write: {error}"));
        let size = bytes.len() as u32;
        let crc = crc32fast::hash(bytes);
        let span = |body| pb::NewSpan { offset, size, crc, body: Some(body) };
        if is_zero(bytes) {
            return Ok(Prepared::Plain(span(pb::new_span::Body::Zeros(pb::Done {}))));
        }
        match storage.map_err(|error| wrong(&error))? {
            Storage::Inline => {
                Ok(Prepared::Plain(span(pb::new_span::Body::Inline(Bytes::copy_from_slice(bytes)))))
            }
            Storage::Blocks { layout, storage_class } => {
                let encoded = encode_span(BytesMut::from(bytes), layout, &mut Vec::new())
                    .map_err(|error| wrong(&error))?;
                if encoded.crc != crc {
                    return Err(FileError::Wrong("the encoder's CRC is not the span's".to_owned()));
                }
                let bad = calls.map.borrow();
                let avoid =
                    bad.services.iter().filter(|(_, (_, flags))| !eggs_proto::flags::writable(*flags));
                let mut blocks = encoded.new_blocks(storage_class, avoid.map(|(id, _)| id.0).collect());
                if calls.port.cluster.bug == Some(Bug::ForgetSilence) {
                    calls.probes.borrow_mut().silences = Silences::default();
                }
                blocks.avoid.extend(calls.avoided(blocks.blocks.len()));
                blocks.spills = calls.writes_to_bucket && storage_class != CLASS_CLOUD && calls.has_bucket();
                let span = span(pb::new_span::Body::Blocks(blocks.clone()));
                Ok(Prepared::Blocks(span, blocks, Box::new(encoded)))
            }
        }
    }

    pub fn span(&self) -> pb::NewSpan {
        match self {
            Prepared::Plain(span) | Prepared::Blocks(span, ..) => span.clone(),
        }
    }
}

impl Calls {
    pub(super) async fn spans(&self, op: pb::GetSpans, until: u64) -> Result<pb::GetSpansReply, FileError> {
        match self.read(InodeId(op.file).shard(), pb::shard_request::Op::GetSpans(op), until).await? {
            Ok(ShardAnswer::GetSpans(reply)) => Ok(reply),
            Ok(other) => Err(FileError::Wrong(format!("GetSpans answered {other:?}"))),
            Err(error) => Err(FileError::Refused(error, 0)),
        }
    }

    pub(super) async fn eden(
        &self,
        directory: InodeId,
        op: Op,
        until: u64,
    ) -> Result<pb::EdenReply, FileError> {
        let result = one(self.write(directory.shard(), vec![op], until).await?)?;
        match (refusal(&result), result.result) {
            (Some(error), _) => Err(FileError::Refused(error, result.time)),
            (None, Some(WriteAnswer::Eden(eden))) => Ok(eden),
            (None, other) => Err(FileError::Wrong(format!("{other:?} instead of an eden file"))),
        }
    }

    /// Writes a file of any size and links it. Returns `Ok(None)` if the file was abandoned as requested.
    pub async fn write_file(
        &self,
        file: &NewFile<'_>,
        until: u64,
    ) -> Result<Option<(pb::LinkReply, u64)>, FileError> {
        if let Some(linked) = Box::pin(self.write_waiting(file, until)).await? {
            return Ok(Some(linked));
        }
        if let Some(linked) = Box::pin(self.write_reserved(file, until)).await? {
            return Ok(Some(linked));
        }
        let start = file.directory;
        let last = file.abandon_after;
        let written = if self.uses_staged_spans() {
            Box::pin(self.write_staged_spans(file, until)).await?
        } else {
            self.write_spans(start, file.attributes, file.contents, &policies(), last, until).await?
        };
        let Some(Written { eden, certify, size }) = written else { return Ok(None) };
        let link = Op::LinkEden(pb::LinkEden {
            file: eden.file,
            cookie: eden.cookie,
            certify,
            directory: file.directory.0,
            name: file.name.clone(),
            replace: file.replace.into(),
            size,
            crc: crc32fast::hash(file.contents),
            ..pb::LinkEden::default()
        });
        let result = one(self.write(file.directory.shard(), vec![link], until).await?)?;
        match (refusal(&result), result.result) {
            (Some(error), _) => Err(FileError::Refused(error, result.time)),
            (None, Some(WriteAnswer::Link(link))) => Ok(Some((link, result.time))),
            (None, other) => Err(FileError::Wrong(format!("{other:?} instead of a link"))),
        }
    }

    /// Writes `contents` to a pending file next to `beside`, which is either a directory or the file that the
    /// contents belong to. Returns `Ok(None)` if the file was abandoned after `abandon_after` spans.
    pub async fn write_spans(
        &self,
        beside: InodeId,
        attributes: pb::NewAttributes,
        contents: &[u8],
        policies: &pb::Policies,
        abandon_after: Option<usize>,
        until: u64,
    ) -> Result<Option<Written>, FileError> {
        let is_in_cloud = self.writes_to_bucket && self.has_bucket() && self.port.chance(IN_CLOUD);
        let rules =
            if is_in_cloud { Rules::new(&in_cloud(policies)) } else { Rules::new(&self.fitted(policies)) };
        let rules = rules.map_err(|error| FileError::Wrong(error.to_string()))?;
        let step = rules.span_bytes_max() as usize;
        let mut eden: Option<pb::EdenReply> = None;
        let mut certify = None;
        let mut offset = 0u64;
        for (n, bytes) in contents.chunks(step).enumerate() {
            let prepared = Prepared::new(self, rules.storage(bytes.len() as u32), offset, bytes)?;
            let span = Some(prepared.span());
            let op = match &eden {
                None => Op::StartEden(pb::StartEden {
                    directory: beside.0,
                    attributes: Some(attributes),
                    note: "simulation".to_owned(),
                    span,
                    ..pb::StartEden::default()
                }),
                Some(eden) => {
                    let file = eden.file;
                    let cookie = eden.cookie;
                    Op::ExtendEden(pb::ExtendEden {
                        file,
                        cookie,
                        certify: certify.take(),
                        span,
                        ..Default::default()
                    })
                }
            };
            let placed = match self.eden(beside, op, until).await {
                Err(FileError::Refused(ShardError::UnsupportedVersion, _)) => {
                    return Err(FileError::Blocks("the shard cannot fit spans yet".to_owned()));
                }
                placed => placed?,
            };
            let proofs = match &prepared {
                Prepared::Blocks(_, blocks, _) if blocks.fitting.is_some() => {
                    Box::pin(self.write_fitted(&prepared, &placed, until)).await?
                }
                Prepared::Blocks(_, blocks, _) if blocks.spills => {
                    self.write_or_spill(&prepared, bytes, &placed, until).await?
                }
                _ => self.write_blocks(beside, &prepared, &placed, until).await?,
            };
            if self.port.chance(MOVED) {
                // Box the future to give it a known size, because the call may recurse into this function.
                Box::pin(self.move_written(&placed, until)).await?;
            }
            certify = Some(pb::CertifySpan { offset, proofs });
            offset += bytes.len() as u64;
            eden = Some(placed);
            if abandon_after == Some(n + 1) {
                if let Some(eden) = eden {
                    self.abandon(&eden, until).await?;
                }
                return Ok(None);
            }
        }
        let Some(eden) = eden else { return Err(FileError::Wrong("an empty file".to_owned())) };
        Ok(Some(Written { eden, certify, size: offset }))
    }

    /// Moves a block of a file that is still being written, as if its disk were being drained. The writer
    /// must not notice.
    pub(super) async fn move_written(&self, eden: &pb::EdenReply, until: u64) -> Result<(), FileError> {
        let file = InodeId(eden.file);
        let op = pb::GetSpans { file: file.0, offset: 0, limit: 0, in_writing: true, knows_pieces: true };
        let janitor = self.with_secret();
        let spans = janitor.spans(op, until).await?.spans;
        let Some(span) = spans.get(self.port.below(spans.len().max(1))) else { return Ok(()) };
        let Some(blocks) = &span.blocks else { return Ok(()) };
        let index = self.port.below(blocks.blocks.len()) as u32;
        match janitor.replace_blocks(file, span, &[index], until, || {}, None).await {
            Err(error @ FileError::Wrong(_)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Abandons a pending file. Half of the writers disappear without notifying the shard.
    pub async fn abandon(&self, eden: &pb::EdenReply, until: u64) -> Result<(), GaveUp> {
        if self.port.chance(50) {
            let op = Op::AbandonEden(pb::AbandonEden { file: eden.file, cookie: eden.cookie });
            self.write(InodeId(eden.file).shard(), vec![op], until).await?;
        }
        Ok(())
    }

    /// Writes a span to the disks, or to the bucket if they do not take it.
    async fn write_or_spill(
        &self,
        prepared: &Prepared,
        bytes: &[u8],
        eden: &pb::EdenReply,
        until: u64,
    ) -> Result<Vec<Bytes>, FileError> {
        let (&pb::EdenReply { file, cookie, .. }, pb::NewSpan { offset, size, .. }) = (eden, prepared.span());
        match self.write_blocks(InodeId(file), prepared, eden, until.min(self.port.now() + SPILL_AFTER)).await
        {
            Err(FileError::Blocks(_) | FileError::Refused(ShardError::NoBlockServices, _)) => {}
            written => return written,
        }
        let object = Prepared::new(self, Storage::object(size), offset, bytes)?;
        let op =
            pb::ExtendEden { file, cookie, span: Some(object.span()), instead: true, ..Default::default() };
        match self.eden(InodeId(file), Op::ExtendEden(op), until).await {
            Err(FileError::Refused(ShardError::UnsupportedVersion, _)) => {
                Err(FileError::Blocks("the shard cannot spill yet".to_owned()))
            }
            placed => self.write_blocks(InodeId(file), &object, &placed?, until).await,
        }
    }

    pub(super) async fn write_blocks(
        &self,
        directory: InodeId,
        prepared: &Prepared,
        eden: &pb::EdenReply,
        until: u64,
    ) -> Result<Vec<Bytes>, FileError> {
        let Prepared::Blocks(_, blocks, encoded) = prepared else { return Ok(Vec::new()) };
        let mut span =
            WriteSpan::new(blocks, &eden.blocks).map_err(|error| FileError::Wrong(error.to_string()))?;
        self.drive_write(directory, &mut span, encoded, eden, until).await
    }

    pub(super) async fn drive_write(
        &self,
        directory: InodeId,
        span: &mut WriteSpan,
        encoded: &Encoded,
        eden: &pb::EdenReply,
        until: u64,
    ) -> Result<Vec<Bytes>, FileError> {
        let may_narrow = span.is_fitted();
        let mut in_flight: Vec<(u64, WriteBlock)> = Vec::new();
        let began = self.port.now();
        let mut has_moved = false;
        let mut look = self.port.alarm(LOOK_EVERY);
        let replace = |indexes, avoid| {
            let op = pb::ReplaceBlocks { file: eden.file, cookie: eden.cookie, indexes, avoid, may_narrow };
            self.eden(directory, Op::ReplaceBlocks(op), until)
        };
        let replaced = |span: &mut WriteSpan, placed: pb::EdenReply| {
            span.replaced(&placed.blocks).map_err(|error| FileError::Wrong(error.to_string()))
        };
        loop {
            while let Some(step) = span.poll() {
                match step {
                    WriteStep::Write(block) => match self.send_pieces(&block, encoded.slices(block.index)) {
                        Some(tag) => in_flight.push((tag, block)),
                        None => span.failed(block.index, block.attempt, "nowhere".to_owned()),
                    },
                    WriteStep::Replace { indexes, avoid } => {
                        replaced(span, replace(indexes, avoid).await?)?;
                    }
                    WriteStep::Move { indexes, avoid } => match replace(indexes, avoid).await {
                        Err(FileError::Refused(ShardError::NoBlockServices, _)) => span.not_moved(),
                        placed => {
                            has_moved = true;
                            replaced(span, placed?)?;
                        }
                    },
                    WriteStep::Ready(proofs) => {
                        self.port
                            .forget(&in_flight.iter().map(|(tag, _)| *tag).chain([look]).collect::<Vec<_>>());
                        self.waits.borrow_mut().push((self.port.now() - began, has_moved));
                        return Ok(proofs);
                    }
                    WriteStep::Failed(why) => return Err(FileError::Blocks(why)),
                }
            }
            let tags: Vec<u64> = in_flight.iter().map(|(tag, _)| *tag).chain([look]).collect();
            let (tag, parts) = self.port.any(&tags).await;
            if tag == look {
                self.probe(span.awaited());
                span.silent(self.avoided(0));
                look = self.port.alarm(LOOK_EVERY);
            }
            let Some(at) = in_flight.iter().position(|(in_flight, _)| *in_flight == tag) else { continue };
            let (_, block) = in_flight.swap_remove(at);
            match proof(parts) {
                Ok(proof) => span.written(block.index, block.attempt, proof),
                Err(why) => span.failed(block.index, block.attempt, why),
            }
        }
    }

    /// Starts writing a block. Returns `None` if the address of its block service is unknown.
    pub(super) fn send_pieces(&self, block: &WriteBlock, pieces: Vec<Bytes>) -> Option<u64> {
        let (host, _) = *self.map.borrow().services.get(&block.service)?;
        let start = pb::WriteStart {
            header: Some(request_header(&self.port.cluster, self.port.heard(), false)),
            block_service: block.service.0,
            block: block.block.0,
            size: block.size,
            crc: block.crc,
            certificate: block.certificate.clone(),
        };
        let part = |part| encode(&pb::WriteBlockRequest { part: Some(part) });
        let mut parts = vec![part(pb::write_block_request::Part::Start(start))];
        parts.extend(pieces.into_iter().map(|piece| part(pb::write_block_request::Part::Data(piece))));
        Some(self.port.send(host, Rpc::WriteBlock, parts, BLOCK_TIMEOUT))
    }

    // ---- reading ----

    /// Reads the entire contents of a file. The read is first attempted as release 0.2.0 would do it, which
    /// must either return the right bytes or be rejected.
    pub async fn read_file(&self, file: InodeId, size: u64, until: u64) -> Result<Vec<u8>, FileError> {
        let mut contents = Vec::with_capacity(size as usize);
        while (contents.len() as u64) < size {
            let offset = contents.len() as u64;
            let op = pb::GetSpans { file: file.0, offset, limit: 2, in_writing: false, knows_pieces: false };
            let reply = match self.spans(op, until).await {
                Err(FileError::Refused(ShardError::Malformed, _)) => {
                    return self.read_ranges(&mut Catalog::default(), &[(file, 0..size)], until).await;
                }
                reply => reply?,
            };
            // The file's spans may have been replaced since the last page.
            let page = check_page(reply.spans, offset, true, size, !reply.more)
                .map_err(|error| FileError::Wrong(format!("spans of {file}: {error}")))?;
            for span in page {
                let skip = contents.len().saturating_sub(span.offset as usize);
                match self.read_span(span).await {
                    Ok(bytes) => contents.extend_from_slice(bytes.get(skip..).unwrap_or_default()),
                    Err(why) => {
                        self.wait_for_blocks(FileError::Blocks(why), until).await?;
                        break;
                    }
                }
            }
        }
        Ok(contents)
    }

    pub(super) async fn read_span(&self, span: StoredSpan) -> Result<Vec<u8>, String> {
        if self.port.cluster.bug == Some(Bug::IgnoreCellCrc)
            && let Some(bytes) = self.read_blindly(&span).await
        {
            return Ok(bytes);
        }
        let read = async |span: Arc<StoredSpan>| {
            let all = 0..span.size;
            self.drive(&mut ReadSpan::new(span, all, |id| self.readable(id), self.port.below(16))).await
        };
        match (span.copy.clone(), read(Arc::new(span)).await) {
            (Some(copy), Err(_)) => read(copy).await,
            (_, bytes) => bytes,
        }
    }

    pub(super) async fn drive(&self, read: &mut ReadSpan) -> Result<Vec<u8>, String> {
        // The fetches in flight. A slow fetch is first reported as late, and then as lost.
        let mut in_flight: Vec<(u64, Fetch)> = Vec::new();
        loop {
            while let Some(step) = read.poll() {
                match step {
                    ReadStep::Fetch(fetch) => match self.fetch(&fetch) {
                        Some(tag) => in_flight.push((tag, fetch)),
                        None => read.failed(fetch.id, FetchFailure::Unreachable("nowhere".to_owned())),
                    },
                    ReadStep::Report(_) => {}
                    ReadStep::Done(pieces) => {
                        self.port.forget(&in_flight.iter().map(|(tag, _)| *tag).collect::<Vec<_>>());
                        return Ok(pieces.concat());
                    }
                    ReadStep::Lost(why) => return Err(why),
                }
            }
            let tags: Vec<u64> = in_flight.iter().map(|(tag, _)| *tag).collect();
            let (tag, parts) = self.port.any(&tags).await;
            let Some(at) = in_flight.iter().position(|(in_flight, _)| *in_flight == tag) else { continue };
            let (_, fetch) = in_flight.swap_remove(at);
            match parts.map(|parts| fetched(&parts)) {
                Some(Ok(pieces)) => read.fetched(fetch.id, pieces),
                Some(Err(failure)) => read.failed(fetch.id, failure),
                None => read.failed(fetch.id, FetchFailure::Unreachable("no answer".to_owned())),
            }
            // Occasionally report another fetch as slow.
            if self.port.chance(5)
                && let Some((_, other)) = in_flight.first()
            {
                read.late(other.id);
            }
        }
    }

    fn fetch(&self, fetch: &Fetch) -> Option<u64> {
        let (host, _) = *self.map.borrow().services.get(&fetch.service)?;
        let request = pb::FetchBlockRequest {
            header: Some(request_header(&self.port.cluster, self.port.heard(), false)),
            block_service: fetch.service.0,
            block: fetch.block.0,
            offset: fetch.offset,
            length: fetch.length,
        };
        Some(self.port.send(host, Rpc::FetchBlock, vec![encode(&request)], SECOND))
    }

    /// Reads the data blocks without verifying them, for [`Bug::IgnoreCellCrc`]. Returns `None` if a block
    /// could not be fetched.
    async fn read_blindly(&self, span: &StoredSpan) -> Option<Vec<u8>> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let mut data = Vec::new();
        for (index, block) in blocks.iter().enumerate().take(layout.data()) {
            let mut bytes = Vec::new();
            // Fetch the block in two halves, because the host checks the CRC when a whole block is read.
            let half = layout.block_size() / 2;
            for (offset, length) in [(0, half), (half, layout.block_size() - half)] {
                let service = block.service;
                let block = block.block;
                let tag = self.fetch(&Fetch { id: 0, index, service, block, offset, length })?;
                let (_, parts) = self.port.any(&[tag]).await;
                bytes.extend(fetched(&parts?).ok()?.concat());
            }
            data.push(bytes);
        }
        let cell = layout.cell_size();
        let cells =
            (0..layout.stripes()).flat_map(|n| data.iter().map(move |b| &b[n * cell..(n + 1) * cell]));
        let mut bytes = cells.collect::<Vec<_>>().concat();
        bytes.truncate(span.size as usize);
        Some(bytes)
    }
}

/// Extracts the proof from the reply to a block write.
pub(super) fn proof(parts: Option<Vec<Bytes>>) -> Result<Bytes, String> {
    match parts.and_then(|parts| decode::<pb::WriteBlockReply>(&parts)).and_then(|reply| reply.result) {
        Some(pb::write_block_reply::Result::Proof(proof)) => Ok(proof),
        Some(pb::write_block_reply::Result::Error(error)) => Err(error.message),
        None => Err("no answer".to_owned()),
    }
}

fn fetched(parts: &[Bytes]) -> Result<Vec<Bytes>, FetchFailure> {
    use pb::fetch_block_reply::Part;
    let mut pieces = Vec::new();
    let unreachable = |why: &str| FetchFailure::Unreachable(why.to_owned());
    for part in parts {
        match decode::<pb::FetchBlockReply>(std::slice::from_ref(part)).and_then(|reply| reply.part) {
            Some(Part::Data(data)) => pieces.push(data),
            Some(Part::Crc(crc)) => {
                let mut whole = crc32fast::Hasher::new();
                pieces.iter().for_each(|piece| whole.update(piece));
                if whole.finalize() != crc {
                    return Err(unreachable("the CRC of the transfer is wrong"));
                }
                return Ok(pieces);
            }
            Some(Part::Error(error)) => {
                return Err(match BlockError::from_code(error.code) {
                    Some(BlockError::UnknownBlock) => FetchFailure::Damaged(Damage::Missing),
                    Some(BlockError::Corrupt) => FetchFailure::Damaged(Damage::Corrupt),
                    _ => FetchFailure::Unreachable(error.message),
                });
            }
            None => break,
        }
    }
    Err(unreachable("cut off"))
}

/// Returns the result of a write that has a single operation.
pub(crate) fn one(mut results: Vec<pb::WriteResult>) -> Result<pb::WriteResult, FileError> {
    match results.pop() {
        Some(result) if results.is_empty() => Ok(result),
        _ => Err(FileError::Wrong("not one result for one operation".to_owned())),
    }
}
