//! Writes many files from memory in batches. One request places the spans of many files, and another
//! publishes them. In between, each host receives the blocks of many files in one request.
//!
//! On its own, a file of 64 KiB costs two metadata requests and three block requests, each with its share of
//! a sync. In a batch, it costs only a share of each request. These requests dominate for files of up to
//! [`SMALL_FILE_BYTES_MAX`]. For longer files the bytes dominate, so they are better streamed. A failure
//! affects only one file: its blocks are rewritten one by one, and placed elsewhere if that fails, as in any
//! other writer.
//!
//! Memory use is [`BATCHES_IN_FLIGHT`] batches of [`BATCH_BYTES_MAX`], plus each batch's encoded and
//! in-flight copies.

mod waiting;

use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use eggs_client_core::crc::Crc;
use eggs_client_core::encode::Encoded;
use eggs_client_core::reply_times::ReplyTimes;
use eggs_client_core::write::{WriteBlock, WriteSpan};
use eggs_proto::limits::{BATCH_OPS_MAX, INLINE_BYTES_MAX};
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, Message, pb};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::batches::{BatchLimits, split_into_batches};
use crate::connection::call::no_space_timeout;
use crate::connection::lease::PAUSE;
use crate::contents::blocks_many::NotWritten;
use crate::contents::eden::{PreparedSpan, SpareBuffers};
use crate::contents::local_file::blocking;
use crate::contents::span_writer::{SpanWriter, eden_reply};
use crate::contents::unpublished::Unpublished;
use crate::contents::writer::{FileWriter, published};
use crate::error::{ClientError, Refusal, Result};
use crate::names::by_path::{check_name, file_attributes};
use crate::names::more_attributes::ExtraAttributes;
use crate::totals::quota::CLAIMS_AT_ONCE;
use crate::types::{CreateOptions, MoreAttributes, Published, Replace, SmallFile};
use crate::{Client, Directory};
use eggs_client_core::holds::Unstored;

/// Maximum size of a file that is written in a batch. Longer files are written one by one.
pub const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum bytes of contents in one batch. Even as inline contents, this is far below the message size limit.
const BATCH_BYTES_MAX: usize = 2 << 20;
const BATCHES_IN_FLIGHT: usize = 4;
/// Number of long files that are written concurrently.
const FILES_IN_FLIGHT: usize = 4;
/// Maximum number of files in one batch that are concurrently placed again because their block services were
/// busy. Each block then needs its own request, which adds load.
const RETRIES_IN_FLIGHT: usize = 8;
/// Maximum number of failed block services that later batches avoid.
const AVOID_MAX: usize = 16;

type Numbered = (usize, SmallFile);
type Answers = Vec<(usize, Result<Published>)>;

/// The extra attributes of each file. For files from the queue of a write delegation (hold), also the
/// delegation holder's token, and the files' ids if the lease is still valid.
type BatchContext<'a> = (&'a [ExtraAttributes], Option<(u64, Option<&'a pb::Queue>)>);

/// A file whose span has been placed.
struct PlacedFile {
    n: usize,
    /// The file, without its contents.
    file: SmallFile,
    writer: SpanWriter,
    sum: Crc,
    /// The write state and the encoded blocks. `None` for a span without blocks.
    blocks: Option<(WriteSpan, Encoded)>,
}

/// # Writing many files
impl Directory {
    /// Writes many files from memory, with many files per request. The results are in the order of the files.
    pub fn put_many<'a>(&'a self, files: Vec<SmallFile>) -> BoxFuture<'a, Vec<Result<Published>>> {
        self.put_many_with(files.into_iter().map(|file| (file, MoreAttributes::default())).collect())
    }

    /// Like [`Directory::put_many`], with more attributes for each file.
    pub fn put_many_with<'a>(
        &'a self,
        files: Vec<(SmallFile, MoreAttributes)>,
    ) -> BoxFuture<'a, Vec<Result<Published>>> {
        Box::pin(async move {
            let (files, given): (Vec<_>, Vec<_>) = files.into_iter().unzip();
            let more: Vec<ExtraAttributes> =
                given.iter().map(|given| self.client.more(given.clone(), false)).collect();
            let inline = self.rules.inline_bytes_max().min(INLINE_BYTES_MAX) as usize;
            let small = self.rules.span_bytes_max().min(SMALL_FILE_BYTES_MAX as u32) as usize;
            let mut answers: Vec<Option<Result<Published>>> = files.iter().map(|_| None).collect();
            let (mut batched, long): (Vec<_>, Vec<_>) =
                files.into_iter().enumerate().partition(|(_, file)| file.contents.len() <= small.max(inline));
            let mut claims = BTreeMap::new();
            if self.claim().is_limited() {
                let admit =
                    batched.iter().map(|(_, file)| self.admit(&file.name, file.contents.len() as u64));
                let admitted: Vec<_> =
                    stream::iter(admit.collect::<Vec<_>>()).buffered(CLAIMS_AT_ONCE).collect().await;
                for (&(n, _), admitted) in batched.iter().zip(admitted) {
                    match admitted {
                        Ok(claim) => drop(claims.insert(n, claim)),
                        Err(error) => answers[n] = Some(Err(error)),
                    }
                }
                batched.retain(|(n, _)| claims.contains_key(n));
            }
            let (short, middle): (Vec<_>, Vec<_>) =
                batched.into_iter().partition(|(_, file)| file.contents.len() <= inline);
            let avoid = Mutex::default();
            let short = batches(short, &more).into_iter().map(|batch| (batch, true));
            let middle = batches(middle, &more).into_iter().map(|batch| (batch, false));
            let batches = stream::iter(short.chain(middle)).map(|(batch, inline)| {
                let more = &more[..];
                let avoid = &avoid;
                async move {
                    if inline {
                        self.put_inline_batch(batch, more).await
                    } else {
                        self.put_batch(batch, more, avoid).await
                    }
                }
            });
            let mut batches = batches.buffer_unordered(BATCHES_IN_FLIGHT);
            while let Some(batch) = batches.next().await {
                for (n, answer) in batch {
                    claims.remove(&n);
                    answers[n] = Some(answer);
                }
            }
            for (answer, more) in answers.iter_mut().zip(&more) {
                let Some(Ok(published)) = answer else { continue };
                let given =
                    self.client.set_deferred_attributes(published.inode, more.afterwards.clone()).await;
                if let Err(error) = given {
                    *answer = Some(Err(error));
                }
            }
            let long = stream::iter(long).map(|(n, file)| {
                let more = given[n].clone();
                async move { (n, self.put_long(file, more).await) }
            });
            let mut long = long.buffer_unordered(FILES_IN_FLIGHT);
            while let Some((n, answer)) = long.next().await {
                answers[n] = Some(answer);
            }
            let missing = || Err(ClientError::protocol("no answer"));
            answers.into_iter().map(|answer| answer.unwrap_or_else(missing)).collect()
        })
    }

    async fn put_long(&self, file: SmallFile, more: MoreAttributes) -> Result<Published> {
        let options = CreateOptions { size_hint: Some(file.contents.len() as u64), ..options_of(&file) };
        let mut writer = FileWriter::new(self, &file.name, &options)?.with(more);
        writer.write(&file.contents).await?;
        writer.finish().await
    }

    /// Writes files that are stored inline in the metadata. One request creates, fills and names them.
    async fn put_inline_batch(&self, files: Vec<Numbered>, more: &[ExtraAttributes]) -> Answers {
        let op = |(n, file): &Numbered| {
            let put = self.put_small(file.name.clone(), file.contents.clone(), &options_of(file));
            write_op::Op::PutSmall(pb::PutSmall { more: more[*n].with_name.clone(), ..put })
        };
        let answer =
            |(_, file): &Numbered, result| published(result, Crc::of(&file.contents), &self.what(&file.name));
        let answers = self.client.shared.write_each(self.inode.shard(), &files, op, answer).await;
        files.iter().map(|(n, _)| *n).zip(answers).collect()
    }

    /// Writes files that have a single span: places them in one request, writes their blocks, and publishes
    /// them in another request.
    async fn put_batch(
        &self,
        files: Vec<Numbered>,
        more: &[ExtraAttributes],
        avoid: &Mutex<BTreeSet<u64>>,
    ) -> Answers {
        let mut answers = Answers::new();
        let Some((written, mut unpublished)) =
            self.store_batch(files, (more, None), avoid, &mut answers).await
        else {
            return answers;
        };
        let link = |(_, link): &(PlacedFile, pb::LinkEden)| write_op::Op::LinkEden(link.clone());
        let answer =
            |(placed, _): &(PlacedFile, _), result| published(result, placed.sum, &placed.writer.what);
        let linked = self.client.shared.write_each(self.inode.shard(), &written, link, answer).await;
        for ((placed, _), linked) in written.into_iter().zip(linked) {
            if linked.is_ok() {
                unpublished.published(placed.writer.file);
            }
            answers.push((placed.n, linked));
        }
        answers
    }

    /// Starts the files and writes their blocks. Returns the publishing operation for each successful file,
    /// and adds the errors of the failed files to `answers`.
    async fn store_batch(
        &self,
        files: Vec<Numbered>,
        given: BatchContext<'_>,
        avoid: &Mutex<BTreeSet<u64>>,
        answers: &mut Answers,
    ) -> Option<(Vec<(PlacedFile, pb::LinkEden)>, Unpublished)> {
        let rules = self.rules.clone();
        let prepare = move |(n, mut file): Numbered| {
            let span = std::mem::take(&mut file.contents).into();
            ((n, file), PreparedSpan::new(span, &rules, &mut SpareBuffers::default()))
        };
        let prepared = match blocking(move || files.into_iter().map(prepare).collect()).await {
            Ok(prepared) => prepared,
            // Encoding runs on a blocking thread, so the batch cannot continue if that thread failed.
            Err(error) => {
                tracing::error!(%error, "files could not be encoded");
                return None;
            }
        };
        let (placed, unpublished) = self.place(prepared, given, avoid, answers).await?;
        let written = self.write_blocks(placed, avoid, answers).await;
        let link = |(placed, proofs): (PlacedFile, Vec<Bytes>)| {
            let PlacedFile { file, writer, sum, .. } = &placed;
            let link = pb::LinkEden {
                file: writer.file.0,
                cookie: writer.cookie,
                certify: (!proofs.is_empty()).then_some(pb::CertifySpan { offset: 0, proofs }),
                directory: self.inode.0,
                name: file.name.clone(),
                replace: file.replace.to_wire(),
                size: sum.length,
                crc: sum.value,
                expected: 0,
                ..Default::default()
            };
            (placed, link)
        };
        Some((written.into_iter().map(link).collect(), unpublished))
    }

    /// Starts the files and places their spans, adding the errors of the failed files to `answers`. Returns
    /// `None` if no file was started.
    async fn place(
        &self,
        files: Vec<(Numbered, Result<PreparedSpan>)>,
        (more, held): BatchContext<'_>,
        avoid: &Mutex<BTreeSet<u64>>,
        answers: &mut Answers,
    ) -> Option<(Vec<PlacedFile>, Unpublished)> {
        let (shared, avoid) = (&self.client.shared, avoid.lock().clone());
        let mut ops = Vec::new();
        let mut asked = Vec::new();
        for ((n, file), prepared) in files {
            let what: Arc<str> = self.what(&file.name).into();
            match check_name(&file.name, &what).and(prepared) {
                Ok(prepared) => {
                    let (span, blocks) = prepared.describe(0, shared, &avoid, self.spills());
                    ops.push(write_op::Op::StartEden(pb::StartEden {
                        directory: self.inode.0,
                        attributes: Some(file_attributes(&options_of(&file))),
                        note: what.to_string(),
                        span: Some(span),
                        more: more[n].with_name.clone(),
                        ..Default::default()
                    }));
                    asked.push((n, file, what, prepared, blocks));
                }
                Err(error) => answers.push((n, Err(error))),
            }
        }
        if ops.is_empty() {
            return None;
        }
        let shard = self.inode.shard();
        let begun = match held {
            None => Unpublished::begin(shared, shard, ops).await,
            Some((token, queue)) => {
                let queued = |queue: &pb::Queue| pb::Queue {
                    ops: asked.iter().map(|(n, ..)| queue.ops[*n]).collect(),
                };
                let ops = ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect();
                let write = pb::Write { ops, token, queue: queue.map(queued), unchanged: None, reader: None };
                let sender = Arc::clone(shared);
                let sending = async move { sender.send_as_is(shard, write, Some(sender.deadline())).await };
                Unpublished::begun_by(shared, shard, Box::pin(sending)).await
            }
        };
        let (results, unpublished) = match begun {
            Ok(begun) => begun,
            Err(error) => {
                answers.extend(asked.into_iter().map(|(n, ..)| (n, Err(error.clone()))));
                return None;
            }
        };
        let mut placed = Vec::with_capacity(asked.len());
        for ((n, file, what, prepared, blocks), result) in asked.into_iter().zip(results) {
            let sum = prepared.sum();
            let begun = eden_reply(result, &what).and_then(|reply| {
                let machine = blocks.map(|blocks| WriteSpan::answered(&blocks, &reply));
                let blocks = machine.transpose().map_err(ClientError::protocol)?.zip(prepared.into_encoded());
                let shared = shared.clone();
                let cookie = reply.cookie;
                let writer = SpanWriter { shared, file: InodeId(reply.file), cookie, what, offset: 0 };
                Ok(PlacedFile { n, file, writer, sum, blocks })
            });
            match begun {
                Ok(begun) => placed.push(begun),
                Err(error) => answers.push((n, Err(error))),
            }
        }
        Some((placed, unpublished))
    }

    /// Writes the blocks of all files. Returns the files whose blocks are durable, with their proofs.
    async fn write_blocks(
        &self,
        mut placed: Vec<PlacedFile>,
        avoid: &Mutex<BTreeSet<u64>>,
        answers: &mut Answers,
    ) -> Vec<(PlacedFile, Vec<Bytes>)> {
        let mut blocks: Vec<(usize, WriteBlock)> = Vec::new();
        let mut parcels = Vec::new();
        for (at, file) in placed.iter_mut().enumerate() {
            let Some((machine, encoded)) = &mut file.blocks else { continue };
            for parcel in self.client.shared.batch_parcels(machine.writes(), encoded) {
                blocks.extend(parcel.blocks.iter().map(|block| (at, block.clone())));
                parcels.push(parcel);
            }
        }
        let results = self.client.shared.write_many(parcels).await;
        // Blocks to be written again one by one.
        let mut again: Vec<Vec<WriteBlock>> = placed.iter().map(|_| Vec::new()).collect();
        let mut crowded: BTreeSet<usize> = BTreeSet::new();
        for ((at, block), result) in blocks.into_iter().zip(results) {
            let Some((machine, _)) = &mut placed[at].blocks else { continue };
            match result {
                Ok(proof) => machine.written(block.index, block.attempt, proof),
                Err(NotWritten::Failed(why)) => {
                    tracing::debug!(block = %block.block, block_service = %block.service, %why, "block not written in its batch");
                    again[at].push(block);
                }
                Err(NotWritten::Busy(why)) => {
                    tracing::debug!(block = %block.block, block_service = %block.service, %why, "block service busy; placing the block elsewhere");
                    machine.failed(block.index, block.attempt, why);
                    crowded.insert(at);
                }
            }
        }
        // Files that are complete finish immediately. The other files write their remaining blocks one by
        // one.
        let crowd = Semaphore::new(RETRIES_IN_FLIGHT);
        let ends = placed.into_iter().zip(again).enumerate().map(|(at, (mut placed, again))| {
            let crowd = crowded.contains(&at).then_some(&crowd);
            async move {
                let _place = match crowd {
                    Some(crowd) => crowd.acquire().await.ok(),
                    None => None,
                };
                let Some((machine, encoded)) = placed.blocks.take() else { return (placed, Ok(Vec::new())) };
                let written = placed.writer.run(machine, encoded, again).await.map(|written| {
                    let mut avoid = avoid.lock();
                    avoid.extend(written.avoid);
                    if avoid.len() > AVOID_MAX {
                        // More than `AVOID_MAX` failures suggest that the individual block services were not
                        // the cause.
                        avoid.clear();
                    }
                    written.proofs
                });
                (placed, written)
            }
        });
        let mut written = Vec::new();
        for (placed, proofs) in join_all(ends).await {
            match proofs {
                Ok(proofs) => written.push((placed, proofs)),
                Err(error) => answers.push((placed.n, Err(error))),
            }
        }
        written
    }
}

impl Client {
    /// Writes the blocks of files that are waiting in the queue of a write delegation (hold). Returns the
    /// publishing operation for each file.
    pub(crate) async fn store_unnamed(
        self,
        Unstored { files, policies, token, queue, waits_for_space }: Unstored,
    ) -> Vec<Result<pb::LinkEden>> {
        let first = InodeId(files.first().map_or(0, |file| file.directory));
        let directory = match self.directory_with(first, policies, "") {
            Ok(directory) => directory,
            Err(error) => return vec![Err(error); files.len()],
        };
        let more: Vec<ExtraAttributes> = files
            .iter()
            .map(|file| ExtraAttributes { with_name: file.more.clone(), afterwards: None })
            .collect();
        let small = |file: &pb::PutSmall| {
            let replace = if file.replace() == pb::Replace::Refuse { Replace::Refuse } else { Replace::File };
            SmallFile {
                name: file.name.clone(),
                contents: file.bytes.clone(),
                attributes: file.attributes,
                replace,
            }
        };
        let mut refused_at = None;
        let mut replies = ReplyTimes::default();
        loop {
            let sent_at = Instant::now();
            let numbered = files.iter().map(small).enumerate().collect();
            let mut errors = Answers::new();
            let given = (&more[..], Some((token, queue.as_ref())));
            let stored = directory.store_batch(numbered, given, &Mutex::default(), &mut errors).await;
            let is_full =
                matches!(&errors[..], [(_, Err(error))] if error.refusal() == Some(Refusal::NoSpace));
            replies.note(sent_at.elapsed());
            let refused_for = refused_at.get_or_insert_with(Instant::now).elapsed();
            let timeout = no_space_timeout(&replies).min(self.options().timeout);
            if is_full && waits_for_space && refused_for < timeout {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            let mut links = vec![Err(ClientError::protocol("no answer")); files.len()];
            for (n, error) in errors.into_iter().filter_map(|(n, answer)| Some((n, answer.err()?))) {
                links[n] = Err(error);
            }
            if let Some((written, mut unpublished)) = stored {
                for (placed, link) in written {
                    // The file needs no further keep-alives, because the queue publishes it long before it
                    // expires.
                    unpublished.published(placed.writer.file);
                    links[placed.n] = Ok(link);
                }
            }
            return links;
        }
    }
}

fn options_of(file: &SmallFile) -> CreateOptions {
    CreateOptions { attributes: file.attributes, replace: file.replace, size_hint: None }
}

/// Splits files into batches so that no request is too large.
fn batches(files: Vec<Numbered>, more: &[ExtraAttributes]) -> Vec<Vec<Numbered>> {
    split_into_batches(
        files,
        &BatchLimits { bytes_max: BATCH_BYTES_MAX, items_max: BATCH_OPS_MAX },
        |(n, file)| {
            file.contents.len()
                + file.name.len()
                + more[*n].with_name.as_ref().map_or(0, Message::encoded_len)
        },
    )
}
