//! Writes files from memory, from a stream, or from a local file.

mod compose;
mod publish;
mod resume;

use futures_util::future::BoxFuture;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::layout::Storage;
use eggs_client_core::pieces::INLINE_CHANGE_BYTES_MAX;
use eggs_client_core::quota::Amount;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, Time, pb};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::connection::lease::Fence;
use crate::contents::buffers;
use crate::contents::eden::{EdenFile, Overlap, PreparedSpan, SpareBuffers};
use crate::contents::local_file::{SpanContent, blocking, read_span};
use crate::contents::writer::compose::Composer;
use crate::error::{ClientError, Result};
use crate::internal::Internal;
use crate::names::by_path::{check_name, file_attributes, link_reply, optional};
use crate::names::more_attributes::ExtraAttributes;
use crate::totals::quota::Claim;
use crate::types::{CreateOptions, MoreAttributes, Published, Replace};
use crate::{Client, Directory};

/// Initial size of a span's buffer if the file's size is unknown.
const BUFFER_BYTES_MIN: usize = 64 << 10;
/// Once a file's own bytes exceed both this size and its size hint, the writer allocates a buffer for a whole
/// span.
const LONG_FILE_BYTES: u64 = 4 << 20;
/// Number of bytes per read from a stream. Progress is reported after each read.
const READ_BYTES: usize = 1 << 20;
/// Spans up to this size are encoded on the current thread, because switching threads would cost more.
const ENCODE_HERE_MAX: usize = 128 << 10;

/// Writes a file sequentially. The file gets its name in [`FileWriter::finish`]. If the writer is dropped
/// before that, no file is created.
///
/// Besides new bytes, the writer accepts holes ([`FileWriter::write_zeros`]) and ranges of other files
/// ([`FileWriter::write_range`]).
///
/// There is no time limit: the cluster keeps the written data as long as the writer exists and the runtime on
/// which it was created is running.
///
/// Two spans are in memory: one whose blocks are being written, and one that is being filled. On a cluster
/// with several hosts or hard disks, more spans are written at a time. For these extra spans, all streams and
/// writers of a process share a sixteenth of the host's memory, up to 1 GiB.
#[derive(Debug)]
pub struct FileWriter {
    directory: Directory,
    name: Bytes,
    what: Arc<str>,
    options: CreateOptions,
    buffer: BytesMut,
    spare: SpareBuffers,
    eden: EdenFile,
    composer: Composer,
    claim: Claim,
    /// The quotas that already count the file's bytes.
    counted: Vec<InodeId>,
    failed: bool,
    /// Whether the file may already exist, because a request to create it in one step got no reply.
    may_be_put: bool,
    /// Whether the contents of a small file may wait in the metadata until the janitor moves them to blocks.
    may_wait: bool,
    span_limit: u64,
}

impl FileWriter {
    pub(crate) fn new(directory: &Directory, name: &[u8], options: &CreateOptions) -> Result<FileWriter> {
        let (name, what) = directory.checked(name)?;
        let mut writer = FileWriter {
            claim: directory.claim().for_name(directory.inode, &name),
            counted: Vec::new(),
            name,
            composer: Composer::new(directory),
            ..FileWriter::nameless(directory, what, options)
        };
        writer.eden.overlap = Overlap::Allowed(Vec::new());
        Ok(writer)
    }

    /// Creates a writer for contents that get no name, and instead replace the contents of an existing file.
    pub(crate) fn nameless(directory: &Directory, what: String, options: &CreateOptions) -> FileWriter {
        let what: Arc<str> = what.into();
        let eden = EdenFile::new(directory, what.clone(), file_attributes(options));
        FileWriter {
            directory: directory.clone(),
            name: Bytes::new(),
            what,
            options: options.clone(),
            buffer: BytesMut::new(),
            spare: SpareBuffers::default(),
            eden,
            composer: Composer::default(),
            claim: Claim::none(&directory.client),
            counted: Vec::new(),
            failed: false,
            may_be_put: false,
            may_wait: false,
            span_limit: u64::MAX,
        }
    }

    /// Sets more attributes, which the file gets together with its name. Call this before the first write,
    /// and before [`FileWriter::leave`].
    #[must_use]
    pub fn with(mut self, more: MoreAttributes) -> FileWriter {
        self.eden.give(more);
        self
    }

    /// See [`NewEntry::inherit`](crate::NewEntry::inherit).
    pub(crate) fn inherit_permissions(&mut self) {
        self.eden.more.inherit_permissions();
    }

    /// Like [`NewEntry::fence`](crate::NewEntry::fence), but can be called at any time before the file gets
    /// its name.
    pub fn set_fence(&mut self, fence: Option<Fence>) {
        self.eden.fence = fence;
    }

    /// Replaces a published file's contents with the written data, which must be identical. Returns the
    /// number of bytes.
    pub(crate) fn replace(mut self, published: InodeId) -> BoxFuture<'static, Result<u64>> {
        Box::pin(async move {
            if !self.buffer.is_empty() {
                self.flush().await?;
            }
            self.eden.replace(published).await
        })
    }

    /// Makes spans shorter than the policies allow, and sends one at a time, to save memory. Call it before
    /// the first write.
    #[doc(hidden)]
    pub fn limit_spans(&mut self, bytes_max: u64) {
        self.span_limit = bytes_max.max(1);
        if bytes_max < self.directory.span_bytes_max() {
            self.eden.overlap = Overlap::None;
        }
    }

    fn span_max(&self) -> usize {
        self.directory.span_bytes_max().min(self.span_limit) as usize
    }

    fn inline_bytes_max(&self) -> usize {
        let by_policy = self.directory.rules.inline_bytes_max() as usize;
        if self.composer.is_planned() { by_policy.min(INLINE_CHANGE_BYTES_MAX) } else { by_policy }
    }

    /// Returns how many more bytes fit in the span being filled.
    fn span_bytes_left(&self) -> usize {
        self.span_max() - self.buffer.len()
    }

    /// Grows the buffer to fit `more` bytes, but not beyond the amount of data that is still expected.
    fn reserve(&mut self, more: usize) {
        if self.buffer.capacity() - self.buffer.len() >= more {
            return;
        }
        if self.buffer.is_empty()
            && let Some(mut spare) = self.spare.data.pop()
        {
            spare.clear();
            self.buffer = spare;
        }
        let filled = self.buffer.len();
        let span_max = self.span_max();
        if self.buffer.capacity() - filled >= more {
            return;
        }
        let expected = self.options.size_hint.map_or(0, |size| size.saturating_sub(self.written()));
        let expected = usize::try_from(expected).unwrap_or(usize::MAX);
        // Grow in large steps, because each reallocation copies everything into new pages, whereas pages that
        // are never filled cost nothing. Bytes shared with other files do not count, because appending one
        // line to a long file would otherwise allocate a whole span.
        let own = self.eden.size() + filled as u64;
        let guessed = if own < LONG_FILE_BYTES { filled * 2 } else { span_max };
        let to_come = if expected >= more { expected } else { guessed.max(more) };
        let size = filled + to_come.max(BUFFER_BYTES_MIN).min(self.span_bytes_left());
        let capacity = self.padded(size);
        let mut buffer = buffers::take(capacity).unwrap_or_else(|| BytesMut::with_capacity(capacity));
        buffer.clear();
        buffer.extend_from_slice(&self.buffer);
        self.buffer = buffer;
    }

    /// Returns the size of a span including its padding. The span's buffer needs this capacity, or the
    /// encoder would copy it.
    fn padded(&self, size: usize) -> usize {
        match self.directory.rules.storage(size as u32) {
            Ok(Storage::Blocks { layout, .. }) => layout.capacity(),
            _ => size,
        }
    }

    /// Appends bytes to the file. Waits while too much data is in flight.
    ///
    /// # Errors
    /// After an error, the file cannot be finished.
    pub fn write<'a>(&'a mut self, data: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut data = data;
            while !data.is_empty() {
                self.flush_if_full().await?;
                let step = data.len().min(self.span_bytes_left());
                self.reserve(step);
                self.buffer.put_slice(&data[..step]);
                data.advance(step);
            }
            Ok(())
        })
    }

    /// Appends the result of one read from `input`. Returns false at the end of the input.
    async fn read_from(&mut self, input: &mut (dyn AsyncRead + Unpin + Send)) -> Result<bool> {
        self.flush_if_full().await?;
        let step = READ_BYTES.min(self.span_bytes_left());
        self.reserve(step);
        let mut limited = (&mut self.buffer).limit(step);
        let read = input.read_buf(&mut limited).await;
        Ok(read.map_err(|error| ClientError::local(format_args!("input of {}", self.what), error))? > 0)
    }

    /// Appends all of `input`, and finishes the file.
    pub(crate) fn write_all_from<'a>(
        mut self,
        input: &'a mut (dyn AsyncRead + Unpin + Send),
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            while self.read_from(input).await? {
                progress(self.written());
            }
            self.finish().await
        })
    }

    /// Returns the number of bytes written so far.
    pub fn written(&self) -> u64 {
        self.composer.size(self.eden.size() + self.buffer.len() as u64)
    }

    /// The path, for messages.
    pub fn path(&self) -> &str {
        &self.what
    }

    fn check(&self) -> Result<()> {
        if self.failed {
            Err(ClientError::Invalid(format!("{}: an earlier write failed", self.what)))
        } else {
            Ok(())
        }
    }

    /// Reserves quota for the whole file now, treating `leaving_bytes` as already freed. Can be called again
    /// after a rejection.
    #[doc(hidden)]
    pub fn claim_room(&mut self, size: u64, leaving_bytes: u64) -> BoxFuture<'_, Result<()>> {
        self.claim.leaving.bytes = leaving_bytes;
        self.eden.is_of_upload = leaving_bytes > 0;
        Box::pin(self.admit(size))
    }

    /// See [`NewEntry::scratch`](crate::NewEntry::scratch).
    pub(crate) fn scratch_if(mut self, is_scratch: bool) -> FileWriter {
        if is_scratch {
            self.eden.more.with_name.get_or_insert_default().scratch = true;
        }
        self
    }

    /// Reserves quota for a file of this size.
    async fn admit(&mut self, size: u64) -> Result<()> {
        // Quota was already reserved for bytes that are being copied instead of shared, and `written` counts
        // them twice during the copy.
        if self.composer.is_copying() {
            Ok(())
        } else {
            self.claim.grow(Amount::entry(size), &self.what).await
        }
    }

    async fn flush_if_full(&mut self) -> Result<()> {
        self.check_can_append(0)?;
        if self.span_bytes_left() > 0 { Ok(()) } else { self.flush().await }
    }

    async fn flush(&mut self) -> Result<()> {
        self.failed = true;
        self.admit(self.written()).await?;
        self.composer.hold_sources();
        let span = std::mem::take(&mut self.buffer);
        let prepared = self.prepare(span).await?;
        self.eden.push(prepared, &mut self.spare).await?;
        self.failed = false;
        Ok(())
    }

    async fn prepare(&mut self, span: BytesMut) -> Result<PreparedSpan> {
        let rules = self.directory.rules.clone();
        if (self.inline_bytes_max() + 1..=rules.inline_bytes_max() as usize).contains(&span.len()) {
            let storage = rules.never_inline(span.len() as u32).map_err(ClientError::protocol)?;
            return PreparedSpan::blocks(span, storage, &mut self.spare);
        }
        if span.len() <= ENCODE_HERE_MAX {
            return PreparedSpan::new(span, &rules, &mut self.spare);
        }
        let mut spare = std::mem::take(&mut self.spare);
        let (prepared, spare) =
            blocking(move || (PreparedSpan::new(span, &rules, &mut spare), spare)).await?;
        self.spare = spare;
        prepared
    }

    /// Makes everything durable and gives the file its name.
    pub fn finish(mut self) -> BoxFuture<'static, Result<Published>> {
        Box::pin(async move { self.link(self.options.replace, InodeId::NULL).await })
    }

    /// Abandons the file. Dropping the writer also abandons it, in the background.
    pub fn abandon(self) -> BoxFuture<'static, ()> {
        Box::pin(self.eden.abandon())
    }

    /// Appends the contents of a local file, starting at the offset [`FileWriter::written`]. This is the
    /// fastest way to write, because the bytes are read directly into the encoding buffers.
    ///
    /// # Errors
    /// After an error, the file cannot be finished.
    pub fn write_file<'a>(
        &'a mut self,
        mut source: File,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_can_append(0)?;
            if self.claim.is_limited() {
                let size = source.metadata().map_or(0, |source| source.len());
                self.admit(size).await.inspect_err(|_| self.failed = true)?;
            }
            // Do not seek when reading from the start, because the source may be a pipe.
            if self.written() > 0 {
                let sought = source.seek(SeekFrom::Start(self.written()));
                sought.map_err(|error| ClientError::local(format_args!("input of {}", self.what), error))?;
            }
            loop {
                self.failed = true;
                let coded;
                (coded, source) = self.read_and_encode(source).await?;
                let is_last = match coded {
                    Coded::Span(span) => {
                        self.admit(self.written() + span.sum().length).await?;
                        self.eden.push(span, &mut self.spare).await?;
                        false
                    }
                    Coded::End(rest) => {
                        self.buffer = rest;
                        true
                    }
                };
                self.failed = false;
                progress(self.written());
                if is_last {
                    return Ok(());
                }
            }
        })
    }

    /// Fills the current span from `source` and encodes it, on a blocking thread.
    async fn read_and_encode(&mut self, mut source: File) -> Result<(Coded, File)> {
        let size = self.span_max();
        let expected = self.options.size_hint.map_or(0, |all| all.saturating_sub(self.written()));
        let expected = usize::try_from(expected).unwrap_or(size).clamp(BUFFER_BYTES_MIN.min(size), size);
        let filled = self.buffer.len();
        let mut span = std::mem::take(&mut self.buffer);
        if filled == 0 {
            // A spare buffer is simply overwritten. Clearing it first would take an extra pass over all
            // bytes.
            let spare = self.spare.data.pop().filter(|spare| spare.len() >= expected);
            let capacity = self.padded(expected);
            span = spare.or_else(|| buffers::take(capacity)).unwrap_or_else(|| BytesMut::zeroed(capacity));
        }
        let mut spare = std::mem::take(&mut self.spare);
        let rules = self.directory.rules.clone();
        let what = self.what.clone();
        let work = move || {
            let coded = match read_span(&mut source, &mut span, filled, size) {
                Err(error) => Err(ClientError::local(format_args!("input of {what}"), error)),
                Ok(SpanContent::Hole) => {
                    spare.data.push(span);
                    PreparedSpan::zeros(size).map(Coded::Span)
                }
                // A span that is not full is the last span, and is written by the normal finishing code.
                Ok(SpanContent::Bytes) if span.len() < size => Ok(Coded::End(span)),
                Ok(SpanContent::Bytes) => PreparedSpan::new(span, &rules, &mut spare).map(Coded::Span),
            };
            (coded, spare, source)
        };
        let (coded, spare, source) = blocking(work).await?;
        self.spare = spare;
        Ok((coded?, source))
    }
}

enum Coded {
    Span(PreparedSpan),
    End(BytesMut),
}

impl Client {
    /// Writes `hello, world` and ten zero bytes, as three spans that are stored in three ways: inline, in
    /// blocks, and empty.
    #[doc(hidden)]
    pub async fn create_test_file(&self, path: impl AsRef<[u8]>) -> Result<Published> {
        self.put_test_file(path.as_ref()).await
    }

    fn put_test_file<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let (parent, name) = self.parent_of(path).await?;
            let what: Arc<str> = parent.what(&name).into();
            check_name(&name, &what)?;
            let attributes = file_attributes(&CreateOptions::default());
            let mut eden = EdenFile::new(&parent, what, attributes);
            let mut spare = SpareBuffers::default();
            let world = &b" world"[..];
            let in_blocks =
                parent.rules.smallest_in_blocks(world.len() as u32).map_err(ClientError::protocol)?;
            let spans = [
                PreparedSpan::inline(Bytes::from_static(b"hello,")),
                PreparedSpan::blocks(BytesMut::from(world), in_blocks, &mut spare)?,
                PreparedSpan::zeros(10)?,
            ];
            for span in spans {
                eden.push(span, &mut spare).await?;
            }
            eden.link(&name, Replace::Refuse, 0).await
        })
    }
}

impl Directory {
    /// Returns the maximum span size. A writer sends nothing until it has more bytes than this.
    #[doc(hidden)]
    pub fn span_bytes_max(&self) -> u64 {
        self.rules.span_bytes_max().into()
    }

    /// Returns the smallest span size of at least `bytes` that gives a file of this size its usual redundancy
    /// and storage class.
    #[doc(hidden)]
    pub fn short_span_bytes(&self, size: u64, bytes: u64) -> u64 {
        let kind = |span: u64| match self.rules.storage(span as u32) {
            Ok(Storage::Blocks { layout, storage_class }) => {
                Some((layout.data(), layout.parity(), storage_class))
            }
            _ => None,
        };
        let usual = size.min(self.span_bytes_max());
        let mut shorter =
            std::iter::successors(Some(bytes.max(1)), |span| Some(2 * span)).take_while(|&span| span < usual);
        shorter.find(|&span| kind(span) == kind(usual)).unwrap_or(self.span_bytes_max())
    }

    /// Returns the memory that a writer needs for a file of this size: up to two spans of at most
    /// `span_limit` bytes, with their parity.
    #[doc(hidden)]
    pub fn writer_bytes_max(&self, size: u64, span_limit: u64) -> u64 {
        let span = size.min(self.span_bytes_max()).min(span_limit);
        let held = size.min(2 * span);
        match self.rules.storage(span as u32) {
            Ok(Storage::Blocks { layout, .. }) if !layout.is_mirrored() => {
                held * layout.blocks() as u64 / layout.data() as u64
            }
            _ => held,
        }
    }

    pub(crate) async fn put_inline(
        &self,
        name: Bytes,
        contents: Bytes,
        options: &CreateOptions,
        more: ExtraAttributes,
        fence: Option<&Fence>,
    ) -> Result<Published> {
        let what = self.what(&name);
        let sum = Crc::of(&contents);
        let _claim = self.admit(&name, sum.length).await?;
        let op = pb::PutSmall { more: more.with_name, ..self.put_small(name, contents, options) };
        let result = self.client.shared.write_fenced(self.inode, write_op::Op::PutSmall(op), fence).await?;
        let published = published(result, sum, &what)?;
        let given = self.client.set_deferred_attributes(published.inode, more.afterwards).await;
        given.map(|()| published).map_err(|error| error.on(what))
    }
}

pub(crate) fn published(result: pb::WriteResult, sum: Crc, what: &str) -> Result<Published> {
    let (reply, _) = link_reply(result, &what)?;
    let inode = InodeId(reply.inode);
    let created_at = Time(reply.created_at);
    Ok(Published { inode, size: sum.length, crc: sum.value, created_at, replaced: optional(reply.replaced) })
}

impl Internal<'_> {
    /// Lets the writer send a file of up to 128 KiB to its shard whole, which takes one sync instead of two
    /// or three. The cluster has more work with such a file, so this is for callers that wait for each file.
    pub fn let_contents_wait(self, writer: &mut FileWriter) {
        writer.may_wait = true;
    }

    /// Makes the writer publish its file atomically with this version state, such as an object lock or a
    /// legal hold. Returns false if the cluster does not support that yet.
    pub fn set_new_version(self, writer: &mut FileWriter, new: pb::NewVersion) -> bool {
        writer.eden.new_version = self.0.shared.map().has_level_0_5_0.then_some(new);
        writer.eden.new_version.is_some()
    }
}
