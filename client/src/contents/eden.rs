//! Eden files (files that are still being written). Each span is placed, written and certified, and finally
//! the file is linked under its name (CL-4, CL-9).

mod flights;
pub(crate) mod parked;
mod pieces;
pub(crate) mod reserved;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::encode::{Encoded, encode, is_zero};
use eggs_client_core::layout::{Rules, Storage};
use eggs_client_core::span::{Body, StoredSpan};
use eggs_client_core::write::WriteSpan;
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::pb::{new_span, swap_span, write_op};
use eggs_proto::{InodeId, Time, pb};

pub(crate) use self::flights::Overlap;
use self::flights::SpanInFlight;
use crate::connection::lease::Fence;
use crate::connection::shared::ClientShared;
use crate::contents::buffers;
use crate::contents::span_writer::eden_reply;
use crate::contents::unpublished::Unpublished;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::names::by_path::{self, done_at, link_reply, optional};
use crate::names::more_attributes::ExtraAttributes;
use crate::types::Unfinished;
use crate::types::{Death, MoreAttributes, NewAttributes, Published, Replace};
use crate::{Client, Directory};

/// A span that has been encoded but not yet placed.
#[derive(Debug)]
pub(crate) struct PreparedSpan {
    size: u32,
    crc: u32,
    body: PreparedBody,
}

#[derive(Debug)]
enum PreparedBody {
    Zeros,
    Inline(Bytes),
    Blocks { encoded: Encoded, storage_class: u8 },
}

/// Reusable buffers from finished spans. New buffers would have to be zeroed by the kernel, page by page.
#[derive(Debug, Default)]
pub(crate) struct SpareBuffers {
    pub data: Vec<BytesMut>,
    parity: Vec<BytesMut>,
}

impl Drop for SpareBuffers {
    fn drop(&mut self) {
        self.data.drain(..).chain(self.parity.drain(..)).for_each(buffers::give_back);
    }
}

impl PreparedSpan {
    /// Splits and encodes a span according to the policies. This is CPU-intensive, so a long span must not be
    /// encoded on an async thread.
    pub fn new(span: BytesMut, rules: &Rules, spare: &mut SpareBuffers) -> Result<PreparedSpan> {
        if is_zero(&span) {
            let prepared = PreparedSpan::zeros(span.len());
            spare.data.push(span);
            return prepared;
        }
        match rules.storage(span.len() as u32).map_err(ClientError::protocol)? {
            Storage::Inline => {
                let prepared = PreparedSpan::inline(Bytes::copy_from_slice(&span));
                spare.data.push(span);
                Ok(prepared)
            }
            storage @ Storage::Blocks { .. } => PreparedSpan::blocks(span, storage, spare),
        }
    }

    pub fn zeros(size: usize) -> Result<PreparedSpan> {
        let size = u32::try_from(size).map_err(ClientError::protocol)?;
        Ok(PreparedSpan { size, crc: Crc::of_zeros(size.into()).value, body: PreparedBody::Zeros })
    }

    pub fn inline(bytes: Bytes) -> PreparedSpan {
        PreparedSpan {
            size: bytes.len() as u32,
            crc: crc32fast::hash(&bytes),
            body: PreparedBody::Inline(bytes),
        }
    }

    pub fn blocks(span: BytesMut, storage: Storage, spare: &mut SpareBuffers) -> Result<PreparedSpan> {
        let Storage::Blocks { layout, storage_class } = storage else {
            return Ok(PreparedSpan::inline(span.freeze()));
        };
        if !layout.is_mirrored() {
            let missing = spare.parity.len()..layout.parity();
            spare.parity.extend(missing.filter_map(|_| buffers::take(layout.block_size() as usize)));
        }
        let encoded = encode(span, layout, &mut spare.parity).map_err(ClientError::protocol)?;
        Ok(PreparedSpan {
            size: encoded.size,
            crc: encoded.crc,
            body: PreparedBody::Blocks { encoded, storage_class },
        })
    }

    /// Builds the description of the span that the shard is asked to place at `offset`, and also returns its
    /// blocks. `failed` contains the block services to which writes have failed.
    pub fn describe(
        &self,
        offset: u64,
        shared: &ClientShared,
        failed: &BTreeSet<u64>,
        spills: bool,
    ) -> (pb::NewSpan, Option<pb::NewBlocks>) {
        let (body, blocks) = match &self.body {
            PreparedBody::Zeros => (new_span::Body::Zeros(pb::Done {}), None),
            PreparedBody::Inline(bytes) => (new_span::Body::Inline(bytes.clone()), None),
            PreparedBody::Blocks { encoded, storage_class } => {
                let mut blocks = encoded.new_blocks(*storage_class, Vec::new());
                // For a span with an automatically chosen layout, the shard decides whether the unresponsive
                // hosts can be avoided.
                let needed = if blocks.fitting.is_some() { 0 } else { blocks.blocks.len() };
                blocks.avoid = shared.avoided(*storage_class, needed, failed);
                blocks.busy = shared.busy_disks(encoded.layout);
                blocks.spills = spills && *storage_class != CLASS_CLOUD && shared.cached_map().has_bucket;
                blocks.avoid.extend(shared.slow_disks(encoded.layout));
                (new_span::Body::Blocks(blocks.clone()), Some(blocks))
            }
        };
        (pb::NewSpan { offset, size: self.size, crc: self.crc, body: Some(body) }, blocks)
    }

    pub fn sum(&self) -> Crc {
        Crc::new(self.crc, self.size.into())
    }

    /// Returns the encoded blocks to write, or `None` for a span without blocks.
    pub fn into_encoded(self) -> Option<Encoded> {
        match self.body {
            PreparedBody::Blocks { encoded, .. } => Some(encoded),
            _ => None,
        }
    }
}

/// A file that is being written, with its client and its target directory.
#[derive(Debug)]
pub(crate) struct EdenFile {
    client: Client,
    pub directory: InodeId,
    /// The file's path, for use in messages.
    what: Arc<str>,
    attributes: NewAttributes,
    pub more: ExtraAttributes,
    /// Extended attributes that were not yet known when the file was started.
    pub late_xattrs: Vec<pb::ExtendedAttribute>,
    /// For a file with shared ranges (pieces): the file's size and CRC, and the ranges that are sent with the
    /// request that links the file.
    pub last_pieces: Option<(Crc, pb::NewPieces)>,
    /// Whether the file starts with the entire contents of the version that it replaces.
    pub appends: bool,
    /// Whether the file is a part of an upload or is assembled from such parts, as in [`pb::LinkEden`].
    pub is_of_upload: bool,
    /// Whether the file may be started even if its directory has been removed.
    pub may_move: bool,
    /// The total size and CRC of the spans placed so far.
    sum: Crc,
    avoid: BTreeSet<u64>,
    spills: bool,
    /// The spans in flight. Declared before `begun`, so that on drop the writes stop before the file is
    /// abandoned.
    flights: VecDeque<SpanInFlight>,
    pub overlap: Overlap,
    /// The certification of the last span. Set once the span's blocks are written, and cleared once the shard
    /// accepts a request that carries the certification.
    certify: Option<pb::CertifySpan>,
    /// Whether the file may already be linked, because a link request got no reply.
    may_be_linked: bool,
    /// An unconfirmed attempt to link the file after writing it to reserved blocks. The attempt's `LinkEden`
    /// may still have been accepted.
    attempt: Option<reserved::ReservedLinkAttempt>,
    pub fence: Option<Fence>,
    pub new_version: Option<pb::NewVersion>,
    /// The file and its cookie, once it exists on the cluster.
    begun: Option<(InodeId, u64, Unpublished)>,
}

/// A span that the shard has placed on disks, but that is not yet certified. Its blocks may have been
/// written.
#[derive(Debug)]
pub(crate) struct InProgress {
    pub sum: Crc,
    pub storage: Storage,
    blocks: Vec<pb::PlacedBlock>,
}

impl EdenFile {
    pub fn new(directory: &Directory, what: Arc<str>, attributes: NewAttributes) -> EdenFile {
        EdenFile {
            client: directory.client.clone(),
            directory: directory.inode,
            what,
            attributes,
            more: ExtraAttributes::default(),
            late_xattrs: Vec::new(),
            last_pieces: None,
            appends: false,
            is_of_upload: false,
            may_move: false,
            sum: Crc::default(),
            avoid: BTreeSet::new(),
            spills: directory.spills(),
            flights: VecDeque::new(),
            overlap: Overlap::None,
            certify: None,
            may_be_linked: false,
            attempt: None,
            fence: None,
            new_version: None,
            begun: None,
        }
    }

    pub fn give(&mut self, more: MoreAttributes) {
        self.more = self.client.more(more, self.has_begun());
    }

    /// Returns the total size of the spans placed so far.
    pub fn size(&self) -> u64 {
        self.sum.length
    }

    /// Returns the size and CRC of the spans placed so far.
    pub fn sum(&self) -> Crc {
        self.sum
    }

    /// Returns the size and CRC with which the file is published.
    fn contents(&self) -> Crc {
        self.last_pieces.as_ref().map_or(self.sum, |(sum, _)| *sum)
    }

    /// Whether the file exists on the cluster.
    pub fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Returns the file's inode, and the file's state on its shard.
    pub async fn stat(&self) -> Result<(InodeId, pb::StatEdenReply)> {
        let &(file, cookie, _) = self.begun.as_ref().ok_or_else(without_spans)?;
        let told = self.client.shared.shard_read(file.shard(), pb::StatEden { file: file.0, cookie }).await?;
        Ok((file, told.map_err(|error| ClientError::from_shard(&error, &self.what))?))
    }

    async fn begin(&mut self, first: Option<pb::NewSpan>, lenders: Vec<u64>) -> Result<pb::EdenReply> {
        let start = write_op::Op::StartEden(pb::StartEden {
            directory: self.directory.0,
            attributes: Some(self.attributes),
            note: self.what.to_string(),
            span: first,
            more: self.more.with_name.clone(),
            lenders,
            may_move: self.may_move,
            reserve: None,
        });
        let shard = self.directory.shard();
        let (results, begun) = Unpublished::begin(&self.client.shared, shard, vec![start]).await?;
        let result = results.into_iter().next().ok_or_else(|| ClientError::other_reply("write"))?;
        let reply = eden_reply(result, &self.what)?;
        self.begun = Some((InodeId(reply.file), reply.cookie, begun));
        Ok(reply)
    }

    async fn extend(&self, with: pb::ExtendEden) -> Result<pb::EdenReply> {
        let &(file, cookie, _) = self.begun.as_ref().ok_or_else(without_spans)?;
        let asked = self.client.shared.elapsed();
        let extend = pb::ExtendEden { file: file.0, cookie, ..with };
        let reply = self.client.shared.write_one(self.directory, write_op::Op::ExtendEden(extend)).await?;
        let reply = eden_reply(reply, &self.what)?;
        self.client.shared.keeper.lock().kept(file, asked);
        Ok(reply)
    }

    /// Creates the file on the cluster if that has not happened yet because nothing was written.
    pub async fn begin_if_empty(&mut self) -> Result<()> {
        if self.begun.is_none() {
            self.begin(None, Vec::new()).await?;
        }
        Ok(())
    }

    /// Creates the file on the cluster if necessary, and detaches the file from this value, so that dropping
    /// the value does not abandon the file.
    pub async fn leave(&mut self) -> Result<Unfinished> {
        self.begin_if_empty().await?;
        let (file, cookie, begun) = self.begun.as_mut().ok_or_else(without_spans)?;
        begun.leave();
        Ok(Unfinished { file: *file, cookie: *cookie })
    }

    /// Resumes a file that another writer left unfinished. Returns the span that the other writer was
    /// writing, if that span is not certified.
    pub async fn resume(&mut self, unfinished: Unfinished) -> Result<Option<InProgress>> {
        let Unfinished { file, cookie } = unfinished;
        if file.shard() != self.directory.shard() {
            return Err(ClientError::Invalid(format!("{}: {file} was begun elsewhere", self.what)));
        }
        // The request below also extends the file's deadline.
        let asked = self.client.shared.elapsed();
        let begun = Unpublished::again(&self.client.shared, file, cookie, asked)?;
        self.begun = Some((file, cookie, begun));
        self.extend(pb::ExtendEden::default()).await?;
        let (_, told) = self.stat().await?;
        self.sum = Crc::new(told.crc, told.size);
        let Some(span) = told.pending else { return Ok(None) };
        let span = StoredSpan::from_wire(span).map_err(ClientError::protocol)?;
        match span.body {
            Body::Blocks { layout, .. } if span.offset == told.size => Ok(Some(InProgress {
                sum: Crc::new(span.crc, span.size.into()),
                storage: Storage::Blocks { layout, storage_class: span.storage_class },
                blocks: told.blocks,
            })),
            _ => Err(ClientError::other_reply("unfinished file")),
        }
    }

    /// Rewrites the blocks of the span in progress, because their proofs were lost with the previous writer.
    /// `span` contains the source's current data.
    pub fn write_again(&mut self, span: PreparedSpan, in_progress: &InProgress) -> Result<()> {
        if span.sum() != in_progress.sum {
            return Err(changed(&self.what));
        }
        let (_, new_blocks) = span.describe(self.sum.length, &self.client.shared, &self.avoid, self.spills);
        // Each block must also still have the CRC that it was placed with.
        let machine = new_blocks.map(|new_blocks| WriteSpan::new(&new_blocks, &in_progress.blocks));
        let machine = machine.transpose().map_err(|_| changed(&self.what))?;
        self.write(span, machine, None)
    }

    /// Waits until the blocks of all spans are written.
    pub async fn settle_last(&mut self) -> Result<()> {
        if let Some(certify) = self.settle(&mut SpareBuffers::default()).await? {
            self.certify = Some(certify);
        }
        Ok(())
    }

    /// Builds the operation that certifies the last span and gives the file its name.
    async fn linking(&mut self, name: &Bytes, replace: Replace, expected: u64) -> Result<pb::LinkEden> {
        self.begin_if_empty().await?;
        self.settle_last().await?;
        let &(file, cookie, _) = self.begun.as_ref().ok_or_else(without_spans)?;
        let certify = self.certify.clone();
        Ok(pb::LinkEden { file: file.0, cookie, certify, ..self.naming(name, replace, expected) })
    }

    /// Builds the fields of `LinkEden` that describe the name and the whole file.
    fn naming(&self, name: &Bytes, replace: Replace, expected: u64) -> pb::LinkEden {
        pb::LinkEden {
            new_version: self.new_version,
            directory: self.directory.0,
            name: name.clone(),
            replace: replace.to_wire(),
            size: self.contents().length,
            crc: self.contents().value,
            expected,
            pieces: self.last_pieces.clone().map(|(_, pieces)| pieces),
            appends: self.appends && expected != 0,
            is_of_upload: self.is_of_upload,
            xattrs: self.late_xattrs.clone(),
            ..Default::default()
        }
    }

    /// Certifies the last span and gives the file its name, in one request. `expected` is the inode that the
    /// name must currently point to, or 0 for any. The call can be retried after an error.
    pub async fn link(&mut self, name: &Bytes, replace: Replace, expected: u64) -> Result<Published> {
        let op = write_op::Op::LinkEden(self.linking(name, replace, expected).await?);
        let &(file, ..) = self.begun.as_ref().ok_or_else(without_spans)?;
        let may_be_linked = std::mem::replace(&mut self.may_be_linked, true);
        let result = self.client.shared.write_fenced(self.directory, op, self.fence.as_ref()).await?;
        let linked = match link_reply(result, &self.what) {
            Ok((reply, _)) if InodeId(reply.inode) == file => Some(reply),
            Ok(_) => return Err(ClientError::other_reply("link")),
            Err(error) => {
                // An earlier request may have been accepted even though its reply was lost.
                if !may_be_linked || if_found(self.client.stat_inode(file).await)?.is_none() {
                    self.may_be_linked = false;
                    return Err(error);
                }
                None
            }
        };
        let created_at = linked.as_ref().map_or_else(|| self.client.now(), |reply| Time(reply.created_at));
        let replaced = linked.map_or(expected, |reply| reply.replaced);
        self.mark_published(file);
        let afterwards = self.more.afterwards.take();
        let given = self.client.set_deferred_attributes(file, afterwards).await;
        given.map_err(|error| error.on(&self.what))?;
        Ok(Published {
            inode: file,
            size: self.contents().length,
            crc: self.contents().value,
            created_at,
            replaced: optional(replaced),
        })
    }

    /// Links the file under a name and deletes that name in the same request, so that no reader sees the
    /// name. The file can be read by its inode, and undeleted.
    pub async fn bury(&mut self, name: &Bytes) -> Result<Death> {
        let link = write_op::Op::LinkEden(self.linking(name, Replace::Refuse, 0).await?);
        let &(file, ..) = self.begun.as_ref().ok_or_else(without_spans)?;
        let directory = self.directory.0;
        let expected = file.0;
        let unlink = write_op::Op::Unlink(pb::Unlink {
            directory,
            name: name.clone(),
            expected,
            ..Default::default()
        });
        let ops = vec![link, unlink.clone()];
        let results = self.client.shared.shard_write(self.directory.shard(), ops).await?;
        let [linked, unlinked] =
            <[_; 2]>::try_from(results).map_err(|_| ClientError::other_reply("write"))?;
        let (reply, _) = link_reply(linked, &self.what)?;
        self.mark_published(file);
        let died_at = match done_at(unlinked, &self.what) {
            Ok(died_at) => died_at,
            // The link was rejected at first and only succeeded on a retry, so the unlink has to be repeated.
            Err(_) => done_at(self.client.shared.write_one(self.directory, unlink).await?, &self.what)?,
        };
        Ok(Death {
            directory: self.directory,
            name: name.clone(),
            target: file,
            created_at: Time(reply.created_at),
            died_at,
            owned: true,
        })
    }

    /// Records that the file is published, and is no longer being written.
    fn mark_published(&mut self, file: InodeId) {
        if let Some((.., mut begun)) = self.begun.take() {
            begun.published(file);
        }
    }

    /// Certifies the last span, and replaces the contents of a published file with this file's spans. Returns
    /// the number of bytes.
    pub async fn replace(mut self, published: InodeId) -> Result<u64> {
        self.begin_if_empty().await?;
        let certify = self.settle(&mut SpareBuffers::default()).await?;
        let (eden, cookie, mut begun) = self.begun.take().ok_or_else(without_spans)?;
        let swap = pb::SwapContents { file: published.0, eden: eden.0, cookie, certify };
        let result = self.client.shared.write_one(self.directory, write_op::Op::SwapContents(swap)).await?;
        by_path::done(result, &format_args!("inode {published}"))?;
        // After the swap, the unfinished (eden) file has the old contents, which are already garbage.
        begun.published(eden);
        Ok(self.sum.length)
    }

    /// Certifies the only span, and gives its blocks to a published file's span at `offset`.
    pub async fn give_blocks(
        mut self,
        published: InodeId,
        offset: u64,
        change: impl FnOnce(pb::AddCopy) -> swap_span::Change,
    ) -> Result<()> {
        let certify = self.settle(&mut SpareBuffers::default()).await?;
        let (eden, cookie, mut begun) = self.begun.take().ok_or_else(without_spans)?;
        let change = Some(change(pb::AddCopy { eden: eden.0, cookie, certify }));
        let swap = write_op::Op::SwapSpan(pb::SwapSpan { file: published.0, offset, change });
        by_path::done(
            self.client.shared.write_one(self.directory, swap).await?,
            &format_args!("inode {published}"),
        )?;
        begun.published(eden);
        Ok(())
    }

    /// Abandons the file. Dropping the value also abandons it, in the background.
    pub async fn abandon(self) {
        for flight in self.flights {
            flight.give_up().await;
        }
        if let Some(attempt) = self.attempt {
            attempt.begun.give_up().await;
        }
        if let Some((.., begun)) = self.begun {
            begun.give_up().await;
        }
    }
}

impl Directory {
    /// Returns the value of the `spill` policy: whether new spans may go to a bucket when the disks are full.
    pub(crate) fn spills(&self) -> bool {
        pb::Tiers::of(&self.policies).spill()
    }
}

/// Returns the error for a writer that cannot resume because its source has changed.
pub(crate) fn changed(what: &str) -> ClientError {
    ClientError::refused(Refusal::Changed, "the source has changed since the transfer began", what)
}

fn without_spans() -> ClientError {
    ClientError::protocol("a file without spans")
}
