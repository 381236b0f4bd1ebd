//! Writes the blocks of one span concurrently. If a block fails or its host is unresponsive, the shard places
//! it elsewhere (CL-5, CL-20). If the disks do not accept the span as it is, the span is resent in another
//! layout, or to a bucket.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::cache::SpanFile;
use eggs_client_core::encode::Encoded;
use eggs_client_core::silence::LOOK_EVERY;
use eggs_client_core::write::{Instead, WriteBlock, WriteSpan, WriteStep};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use crate::connection::sending::Race;
use crate::connection::shared::ClientShared;
use crate::contents::blocks_together::{BlockBatch, BlockWriteResult};
use crate::error::{ClientError, Refusal, Result};

/// Maximum number of requests for replacement blocks, in case the disks chosen by the leader no longer fit
/// the span.
const REPLACE_TRIES: usize = 4;
/// Maximum number of times that a span is resent. Each failed disk may take two tries: one to learn the next
/// layout, and one to write it.
const TRIES_MAX: usize = 12;
/// Maximum number of times that a span is placed again on disks that have failed it, because too few other
/// disks remain. Each time involves a wait for the shard, which by then knows whether those disks are down,
/// and may choose less parity.
const RETURNS_MAX: usize = 2;
/// Pause after hitting a full disk, within which the shards learn that the disk is full. Until then, each
/// further span could hit the same disk, and leave its other blocks as garbage.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(2);
/// Idle time after which a span is certified by a separate request. Normally the writer's next request
/// certifies its last span.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum pause between two attempts to append a staged span to its file.
const PAUSE_MAX: Duration = Duration::from_secs(4);

pub(crate) struct SpanWriter {
    pub shared: Arc<ClientShared>,
    pub file: InodeId,
    pub cookie: u64,
    pub what: Arc<str>,
    /// The offset of the span in the file.
    pub offset: u64,
}

pub(crate) struct WrittenSpan {
    pub proofs: Vec<Bytes>,
    pub encoded: Encoded,
    /// The services that could not be written to.
    pub avoid: Vec<u64>,
}

/// How a span's write treats a host whose transfers are far behind the others.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlowHostHandling {
    Avoided,
    /// The host is used anyway, because the span would otherwise go to the bucket.
    Needed,
}

impl SpanWriter {
    /// Writes the span. `unsent` contains blocks that `machine` has already requested but that have not been
    /// sent.
    pub async fn run(
        &self,
        mut machine: WriteSpan,
        mut encoded: Encoded,
        unsent: Vec<WriteBlock>,
    ) -> Result<WrittenSpan> {
        let mut slow_host = SlowHostHandling::Avoided;
        let mut outcome = self.write_all(&mut machine, &encoded, unsent, slow_host).await;
        let mut avoid = machine.avoid().map(|service| service.0).collect::<Vec<_>>();
        let mut returns = 0;
        for _ in 0..TRIES_MAX {
            if slow_host == SlowHostHandling::Avoided && machine.returns_to(&self.shared.suspect_disks()) {
                slow_host = SlowHostHandling::Needed;
            }
            let Some(instead) = machine.instead().filter(|_| outcome.as_ref().is_err_and(lacks_disks)) else {
                break;
            };
            if instead == Instead::OtherDisks && machine.has_met_full_disk() {
                sleep(FULL_DISK_PAUSE).await;
            }
            encoded = recode(encoded, instead).await?;
            let mut blocks = machine.again(&encoded, instead);
            let mut placed = Box::pin(self.place_instead(&encoded, &blocks)).await;
            let lacks_others = placed.as_ref().is_err_and(|error| lacks_disks(error) && !error.is_full());
            if lacks_others && !blocks.avoid.is_empty() && returns < RETURNS_MAX {
                returns += 1;
                blocks.avoid.clear();
                placed = Box::pin(self.place_instead(&encoded, &blocks)).await;
            }
            machine = placed?;
            outcome = Box::pin(self.write_all(&mut machine, &encoded, Vec::new(), slow_host)).await;
            avoid.extend(machine.avoid().map(|service| service.0));
        }
        Ok(WrittenSpan { proofs: outcome?, encoded, avoid })
    }

    /// Abandons the span in progress, if there is one, and asks the shard to place the blocks of `encoded`
    /// instead.
    async fn place_instead(&self, encoded: &Encoded, blocks: &pb::NewBlocks) -> Result<WriteSpan> {
        let body = Some(pb::new_span::Body::Blocks(blocks.clone()));
        let span = Some(pb::NewSpan { offset: self.offset, size: encoded.size, crc: encoded.crc, body });
        let op = pb::ExtendEden {
            file: self.file.0,
            cookie: self.cookie,
            span,
            instead: true,
            ..Default::default()
        };
        let result = self.shared.write_one(self.file, write_op::Op::ExtendEden(op)).await?;
        WriteSpan::answered(blocks, &eden_reply(result, &self.what)?).map_err(ClientError::protocol)
    }

    /// Restarts the span without a slow host. Returns `None` if the span needs that host, in which case its
    /// blocks stay on their disks.
    async fn place_around(
        &self,
        machine: &WriteSpan,
        encoded: &Encoded,
        avoid: &[u64],
    ) -> Result<Option<WriteSpan>> {
        let blocks = machine.around_slow(encoded, avoid).filter(|_| self.shared.may_narrow(encoded.layout));
        let Some(blocks) = blocks else { return Ok(None) };
        match self.place_instead(encoded, &blocks).await {
            Err(error) if lacks_disks(&error) => Ok(None),
            placed => Ok(Some(placed?).filter(|other| !other.is_left_to_bucket())),
        }
    }

    /// Writes all blocks of the span, and returns their proofs.
    async fn write_all(
        &self,
        machine: &mut WriteSpan,
        encoded: &Encoded,
        mut unsent: Vec<WriteBlock>,
        slow_host: SlowHostHandling,
    ) -> Result<Vec<Bytes>> {
        let _turn = self.shared.write_limit.acquire().await;
        let mut writing = FuturesUnordered::new();
        let mut look = pin!(sleep(LOOK_EVERY));
        machine.silent(self.shared.silent_disks());
        // Only the first span moves its blocks away from a slow host. An unfinished (eden) file can list only
        // a limited number of replaced blocks, and a long file needs that allowance for failed writes.
        let may_leave = self.offset == 0 && slow_host == SlowHostHandling::Avoided;
        let mut race = Race::new(&self.shared, encoded.layout);
        if may_leave {
            machine.slow(race.slow_disks());
        }
        let mut alone = BTreeMap::<usize, AbortHandle>::new();
        let proofs = loop {
            match machine.poll() {
                Some(WriteStep::Write(block)) => {
                    if let Some(former) = alone.remove(&block.index) {
                        former.abort();
                    }
                    unsent.push(block);
                }
                Some(WriteStep::Replace { indexes, avoid }) => {
                    let mut result = self.replace(machine, &indexes, &avoid).await?;
                    if is_refused(&result, ShardError::NoBlockServices) && !machine.is_fitted() {
                        // No other disks are available, so try the failed disks again in case they are back.
                        result = self.replace(machine, &indexes, &[]).await?;
                    }
                    self.replaced(machine, result)?;
                }
                Some(WriteStep::Move { indexes, avoid }) => {
                    let result = self.replace(machine, &indexes, &avoid).await?;
                    if !is_refused(&result, ShardError::NoBlockServices) {
                        tracing::debug!(file = %self.file, ?indexes, "a host is unresponsive or slow; placing its blocks elsewhere");
                        race.has_moved(&avoid);
                        self.replaced(machine, result)?;
                    } else if let Some(other) = Box::pin(self.place_around(machine, encoded, &avoid)).await? {
                        tracing::debug!(file = %self.file, "a host is slow; sending the span again without it");
                        race.has_moved(&avoid);
                        writing.clear();
                        *machine = other;
                    } else {
                        machine.not_moved();
                    }
                }
                Some(WriteStep::Ready(proofs)) => break proofs,
                Some(WriteStep::Failed(what)) => {
                    return Err(ClientError::WriteFailed { path: self.what.to_string(), what });
                }
                None => {
                    let awaited = unsent.drain(..).filter(|block| machine.awaits(block));
                    for parcel in self.shared.parcels(awaited, encoded) {
                        let (abort, registration) = AbortHandle::new_pair();
                        if let BlockBatch::Alone(block) = &parcel {
                            race.begin(block);
                            alone.insert(block.index, abort);
                        }
                        writing.push(Abortable::new(self.shared.write_parcel(parcel, encoded), registration));
                    }
                    tokio::select! {
                        biased;
                        next = writing.next() => {
                            let nothing = || ClientError::protocol("a write did not finish");
                            for ended in next.ok_or_else(nothing)?.unwrap_or_default() {
                                race.end(ended.0.block);
                                self.ended(machine, ended);
                            }
                        }
                        () = &mut look => {
                            self.shared.probe(machine.awaited());
                            machine.silent(self.shared.silent_disks());
                            if may_leave {
                                machine.slow(race.slow_disks());
                            }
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

    /// Certifies a span after a pause, so that the cluster includes the span when counting how many losses it
    /// can survive (SH-24). The writer certifies the span again later, so a rejection only matters for a
    /// staged span, whose predecessors may not have been appended to the file yet.
    pub async fn certify_later(self, certify: pb::CertifySpan, joins: Option<pb::JoinedFile>) {
        let SpanWriter { file: InodeId(file), cookie, .. } = self;
        let certify = Some(certify);
        let op = match joins {
            None => write_op::Op::CertifyEarly(pb::CertifyEarly { file, cookie, certify }),
            Some(_) => write_op::Op::ExtendEden(pb::ExtendEden {
                file,
                cookie,
                certify,
                joins,
                ..Default::default()
            }),
        };
        let mut pause = PAUSE;
        loop {
            sleep(pause).await;
            if !self.shared.map().has_level_placeholders {
                continue;
            }
            match self.shared.write_one(self.file, op.clone()).await {
                Ok(result) if joins.is_some() && is_refused(&result, ShardError::BadSpan) => {
                    pause = PAUSE_MAX.min(2 * pause);
                }
                Ok(_) => return,
                Err(_) => {}
            }
        }
    }

    fn ended(&self, machine: &mut WriteSpan, (block, result): BlockWriteResult) {
        match result {
            Ok(proof) => machine.written(block.index, block.attempt, proof),
            Err(why) if machine.awaits(&block) => {
                tracing::warn!(file = %self.file, block = %block.block, block_service = %block.service, %why, "block not written; placing it elsewhere");
                machine.failed(block.index, block.attempt, why);
            }
            // The block has been placed elsewhere in the meantime.
            Err(_) => {}
        }
    }

    async fn replace(&self, machine: &WriteSpan, indexes: &[u32], avoid: &[u64]) -> Result<pb::WriteResult> {
        let file = self.file.0;
        let cookie = self.cookie;
        let indexes = indexes.to_vec();
        let avoid = avoid.to_vec();
        let may_narrow = machine.is_fitted();
        let op = write_op::Op::ReplaceBlocks(pb::ReplaceBlocks { file, cookie, indexes, avoid, may_narrow });
        let ask = || self.shared.write_one(self.file, op.clone());
        let mut result = ask().await?;
        for _ in 1..REPLACE_TRIES {
            if !is_refused(&result, ShardError::Changed) {
                break;
            }
            // Retry: another block of the span was moved in the meantime, because its disk is being drained.
            result = ask().await?;
        }
        Ok(result)
    }

    fn replaced(&self, machine: &mut WriteSpan, result: pb::WriteResult) -> Result<()> {
        machine.replaced(&eden_reply(result, &self.what)?.blocks).map_err(ClientError::protocol)
    }
}

fn lacks_disks(error: &ClientError) -> bool {
    matches!(error, ClientError::WriteFailed { .. }) || error.refusal() == Some(Refusal::NoSpace)
}

async fn recode(encoded: Encoded, instead: Instead) -> Result<Encoded> {
    let coding = tokio::task::spawn_blocking(move || instead.recode(encoded));
    coding.await.map_err(ClientError::protocol)?.map_err(ClientError::protocol)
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
