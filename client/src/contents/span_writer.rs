//! Writes the blocks of one span, all at once, and has the shard place those elsewhere that fail or whose host is silent (CL-5, CL-20).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::cache::SpanFile;
use eggs_client_core::encode::{Encoded, encode};
use eggs_client_core::layout::Storage;
use eggs_client_core::silence::LOOK_EVERY;
use eggs_client_core::write::{WriteBlock, WriteSpan, WriteStep};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use crate::connection::shared::Shared;
use crate::contents::blocks_together::Ended;
use crate::error::{ClientError, Refusal, Result};

/// How often to ask for places again if those that the leader chose do not fit any more.
const REPLACE_TRIES: usize = 4;
/// The next request of a writer certifies its last span, unless it pauses for this long.
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct SpanWriter {
    pub shared: Arc<Shared>,
    pub file: InodeId,
    pub cookie: u64,
    pub what: Arc<str>,
    /// Of the span in the file.
    pub offset: u64,
}

pub(crate) struct Written {
    pub proofs: Vec<Bytes>,
    pub encoded: Encoded,
    /// The services that could not be written to.
    pub avoid: Vec<u64>,
}

impl SpanWriter {
    /// `unsent`: blocks that the machine has asked for already.
    pub async fn run(
        &self,
        mut machine: WriteSpan,
        encoded: Encoded,
        unsent: Vec<WriteBlock>,
    ) -> Result<Written> {
        let lacks_disks = |error: &ClientError| {
            matches!(error, ClientError::WriteFailed { .. }) || error.refusal() == Some(Refusal::NoSpace)
        };
        let proofs = match self.write_all(&mut machine, &encoded, unsent).await {
            Err(error) if machine.spills() && lacks_disks(&error) => {
                Box::pin(self.spill(encoded.bytes())).await?
            }
            proofs => proofs?,
        };
        let avoid = machine.avoid().map(|service| service.0).collect();
        Ok(Written { proofs, encoded, avoid })
    }

    /// Writes the span to a bucket instead of the disks.
    async fn spill(&self, bytes: Bytes) -> Result<Vec<Bytes>> {
        let Ok(Storage::Blocks { layout, storage_class }) = Storage::object(bytes.len() as u32) else {
            return Err(ClientError::protocol("a span does not fit into one block"));
        };
        let coding = tokio::task::spawn_blocking(move || encode(bytes[..].into(), layout, &mut Vec::new()));
        let object = coding.await.map_err(ClientError::protocol)?.map_err(ClientError::protocol)?;
        let blocks = object.new_blocks(storage_class, Vec::new());
        let body = Some(pb::new_span::Body::Blocks(blocks.clone()));
        let span = Some(pb::NewSpan { offset: self.offset, size: object.size, crc: object.crc, body });
        let op = pb::ExtendEden {
            file: self.file.0,
            cookie: self.cookie,
            span,
            instead: true,
            ..Default::default()
        };
        let placed =
            eden_reply(self.shared.write_one(self.file, write_op::Op::ExtendEden(op)).await?, &self.what)?;
        let mut machine = WriteSpan::new(&blocks, &placed.blocks).map_err(ClientError::protocol)?;
        self.write_all(&mut machine, &object, Vec::new()).await
    }

    /// Returns the proofs.
    async fn write_all(
        &self,
        machine: &mut WriteSpan,
        encoded: &Encoded,
        mut unsent: Vec<WriteBlock>,
    ) -> Result<Vec<Bytes>> {
        let (mut writing, mut look) = (FuturesUnordered::new(), pin!(sleep(LOOK_EVERY)));
        machine.silent(self.shared.silent_disks());
        let proofs = loop {
            match machine.poll() {
                Some(WriteStep::Write(block)) => unsent.push(block),
                Some(WriteStep::Replace { indexes, avoid }) => {
                    let mut result = self.replace(&indexes, &avoid).await?;
                    if is_refused(&result, ShardError::NoBlockServices) {
                        // Nowhere else: perhaps those that failed are back.
                        result = self.replace(&indexes, &[]).await?;
                    }
                    self.replaced(machine, result)?;
                }
                Some(WriteStep::Move { indexes, avoid }) => match self.replace(&indexes, &avoid).await? {
                    result if is_refused(&result, ShardError::NoBlockServices) => machine.not_moved(),
                    result => {
                        tracing::debug!(file = %self.file, ?indexes, "a host does not answer; placing its blocks elsewhere");
                        self.replaced(machine, result)?;
                    }
                },
                Some(WriteStep::Ready(proofs)) => break proofs,
                Some(WriteStep::Failed(what)) => {
                    return Err(ClientError::WriteFailed { path: self.what.to_string(), what });
                }
                None => {
                    let awaited = unsent.drain(..).filter(|block| machine.awaits(block));
                    let parcels = self.shared.parcels(awaited, encoded).into_iter();
                    writing.extend(parcels.map(|parcel| self.shared.write_parcel(parcel, encoded)));
                    tokio::select! {
                        biased;
                        next = writing.next() => {
                            let nothing = || ClientError::protocol("a write did not finish");
                            for ended in next.ok_or_else(nothing)? {
                                self.ended(machine, ended);
                            }
                        }
                        () = &mut look => {
                            self.shared.probe(machine.awaited());
                            machine.silent(self.shared.silent_disks());
                            look.set(sleep(LOOK_EVERY));
                        }
                    }
                }
            }
        };
        drop(writing);
        if let Some(partition) =
            self.shared.partition.get().filter(|partition| partition.may_have(machine.storage_class()))
        {
            let file = SpanFile { block: machine.first_block(), span_bytes: encoded.size };
            partition.offer(file, machine.storage_class(), 0, encoded.bytes());
        }
        Ok(proofs)
    }

    /// Certifies a span after a pause, so that the cluster counts it in what it can lose (SH-24). The writer certifies it again, so
    /// it does not matter what the shard answers.
    pub async fn certify_later(self, certify: pb::CertifySpan) {
        let early = pb::CertifyEarly { file: self.file.0, cookie: self.cookie, certify: Some(certify) };
        let op = write_op::Op::CertifyEarly(early);
        loop {
            sleep(PAUSE).await;
            let is_known = self.shared.map().has_level_placeholders;
            if is_known && self.shared.write_one(self.file, op.clone()).await.is_ok() {
                return;
            }
        }
    }

    fn ended(&self, machine: &mut WriteSpan, (block, result): Ended) {
        match result {
            Ok(proof) => machine.written(block.index, block.attempt, proof),
            Err(why) if machine.awaits(&block) => {
                tracing::warn!(file = %self.file, block = %block.block, block_service = %block.service, %why, "block not written; placing it elsewhere");
                machine.failed(block.index, block.attempt, why);
            }
            // It has moved meanwhile.
            Err(_) => {}
        }
    }

    async fn replace(&self, indexes: &[u32], avoid: &[u64]) -> Result<pb::WriteResult> {
        let (file, cookie, indexes, avoid) = (self.file.0, self.cookie, indexes.to_vec(), avoid.to_vec());
        let op = write_op::Op::ReplaceBlocks(pb::ReplaceBlocks { file, cookie, indexes, avoid });
        let ask = || self.shared.write_one(self.file, op.clone());
        let mut result = ask().await?;
        for _ in 1..REPLACE_TRIES {
            if !is_refused(&result, ShardError::Changed) {
                break;
            }
            // Another block of the span was moved meanwhile, because its disk is being emptied.
            result = ask().await?;
        }
        Ok(result)
    }

    fn replaced(&self, machine: &mut WriteSpan, result: pb::WriteResult) -> Result<()> {
        machine.replaced(&eden_reply(result, &self.what)?.blocks).map_err(ClientError::protocol)
    }
}

fn is_refused(result: &pb::WriteResult, code: ShardError) -> bool {
    matches!(&result.result, Some(write_result::Result::Error(error)) if error.code == code.code())
}

pub(crate) fn eden_reply(result: pb::WriteResult, what: &str) -> Result<pb::EdenReply> {
    match result.result {
        Some(write_result::Result::Eden(reply)) => Ok(reply),
        Some(write_result::Result::Error(error)) => Err(ClientError::from_shard(&error, what)),
        _ => Err(ClientError::other_reply("write")),
    }
}
