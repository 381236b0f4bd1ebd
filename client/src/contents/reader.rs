//! Reading files: ranges, streams, whole files (CL-1, CL-2, CL-3).

mod ahead;
pub(crate) mod known;
mod pieces;
mod resume;
mod salvage;
pub(crate) mod stream;

use futures_util::future::BoxFuture;
use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::{Catalog, SpanRange};
use eggs_proto::limits::HOLD;
use eggs_proto::{InodeId, ShardError, Time, pb};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::connection::in_use::InUse;
use crate::contents::reader::ahead::FileReadAhead;
use crate::contents::reader::stream::FileStream;
use crate::contents::resolver::{ContentChunk, EXTENTS_MAX, Resolver};
use crate::contents::span_reader::SpanReader;
use crate::error::{ClientError, Refusal, Result};
use crate::names::by_path::{check_name, optional};
use crate::names::path::ParsedPath;
use crate::names::view::{DirectoryView, View};
use crate::names::walk::{PathWalkOptions, WalkStart};
use crate::names::walk_nofollow::Reached;
use crate::types::{Metadata, Span};
use crate::{Client, Directory};

pub use pieces::Piece;
pub use resume::Beginning;

/// If chunks are shorter than this on average, they are copied into one buffer, because each chunk may keep a
/// whole cell in memory.
const CHUNK_BYTES_MIN: usize = 128 << 10;

/// An open file. File contents are immutable, so the reader always reads the same version, whatever happens
/// to the name. That version is [in use](Client::use_file) until the reader, its clones and its streams are
/// dropped.
#[derive(Debug, Clone)]
pub struct FileReader {
    open: Arc<ReaderState>,
}

#[derive(Debug)]
pub(crate) struct ReaderState {
    resolver: Resolver,
    pub metadata: Metadata,
    grows_from: InodeId,
    areas: Vec<u64>,
    is_from_memory: bool,
    ahead: FileReadAhead,
    /// When the file was last protected from collection by `hold`, or when it was opened. `None` if the file
    /// must be protected immediately.
    held: Mutex<Option<Instant>>,
    in_use: OnceLock<InUse>,
}

/// # Reading files
impl Client {
    /// Opens a file for reading. Links are followed.
    pub async fn open(&self, path: impl AsRef<[u8]>) -> Result<FileReader> {
        self.at(Time::ZERO).open(path).await
    }

    pub(crate) fn open_from<'a>(
        &'a self,
        start: &'a WalkStart,
        path: ParsedPath,
        at: Time,
        what: &'a str,
    ) -> BoxFuture<'a, Result<FileReader>> {
        Box::pin(async move {
            let want = PathWalkOptions {
                at,
                attributes: true,
                spans: true,
                follow: true,
                ..PathWalkOptions::default()
            };
            let walked = self.walk(start, path, want, what).await?;
            let reader = FileReader::new(self, walked.inode, walked.opened(), what, Arc::default())?;
            if !at.is_unset() && !self.shared.map().has_level_0_4_0 {
                // A historical version may be garbage collected at any moment, so send a keep-alive (hold)
                // immediately. From feature level 4 on, a file that stays open is reported as in use instead.
                *reader.open.held.lock() = None;
            }
            reader.hold();
            Ok(reader)
        })
    }

    /// Like [`Client::open`], but takes an inode.
    pub async fn open_inode(&self, file: InodeId) -> Result<FileReader> {
        self.at(Time::ZERO).open_inode(file).await
    }

    /// Returns all spans of a file, which describe how it is stored. For a file with
    /// [shared ranges](Client::pieces), the spans contain only the bytes that do not come from other files.
    pub async fn spans(&self, file: InodeId) -> Result<Vec<Span>> {
        self.spans_of(file, false).await
    }

    pub(crate) fn spans_of(&self, file: InodeId, in_writing: bool) -> BoxFuture<'_, Result<Vec<Span>>> {
        Box::pin(async move {
            let mut spans: Vec<Span> = Vec::new();
            let mut offset = 0;
            loop {
                let page = pb::GetSpans { file: file.0, offset, limit: 256, in_writing, knows_pieces: true };
                let pb::GetSpansReply { spans: page, more, .. } = self.shared.ask_about(file, page).await?;
                let end = page.last().map(|span| span.offset.saturating_add(span.size.into()));
                match end {
                    _ if !more && (page.is_empty() || end > Some(offset)) => {
                        spans.extend(page);
                        return Ok(spans);
                    }
                    Some(end) if end > offset => offset = end,
                    _ => return Err(ClientError::protocol("a page of spans is out of order")),
                }
                spans.extend(page);
            }
        })
    }
}

impl View {
    /// Opens a file for reading. Links are followed.
    pub async fn open(&self, path: impl AsRef<[u8]>) -> Result<FileReader> {
        let path = ParsedPath::parse(path.as_ref())?;
        let what = path.to_string();
        self.client.open_from(&WalkStart::root(), path, self.at, &what).await
    }

    /// Opens a file by inode. The contents are the same at every instant, but the attributes are taken from
    /// this view's instant.
    pub async fn open_inode(&self, file: InodeId) -> Result<FileReader> {
        self.client
            .open_from(&WalkStart::at(file), ParsedPath::default(), self.at, &format!("inode {file}"))
            .await
    }
}

impl DirectoryView {
    pub async fn open(&self, name: impl AsRef<[u8]>) -> Result<FileReader> {
        let what = self.directory.what(name.as_ref());
        let path = ParsedPath::default().join(check_name(name.as_ref(), &what)?);
        self.directory.client.open_from(&self.directory.start(), path, self.at, &what).await
    }
}

/// # Reading files
impl Directory {
    pub async fn open(&self, name: impl AsRef<[u8]>) -> Result<FileReader> {
        self.at(Time::ZERO).open(name).await
    }

    /// Looks up a name and returns its attributes. If the name points to a file, also opens the file in the
    /// same request. A damaged file may be returned without a reader.
    pub async fn lookup_and_open(&self, name: impl AsRef<[u8]>) -> Result<(Metadata, Option<FileReader>)> {
        let what = self.what(name.as_ref());
        let path = ParsedPath::default().join(check_name(name.as_ref(), &what)?);
        let want = PathWalkOptions { attributes: true, spans: true, ..PathWalkOptions::default() };
        let walked = self.client.walk(&self.start(), path, want, &what).await?;
        let attributes = walked.attributes.clone().ok_or_else(|| ClientError::not_found(&what))?;
        let metadata = Metadata::from_wire(walked.inode, attributes)?;
        let reader = if metadata.is_file() {
            FileReader::new(&self.client, walked.inode, walked.opened(), &what, Arc::default()).ok()
        } else {
            None
        };
        Ok((metadata, reader.inspect(FileReader::hold)))
    }
}

impl Reached {
    /// Removes and returns the reader for the file at which the path walk ended, if the walk was asked to
    /// open that file.
    pub fn take_reader(&mut self) -> Result<Option<FileReader>> {
        let client = &self.directory.client;
        let inode = self.inode;
        let open =
            |(opened, what): (_, String)| FileReader::new(client, inode, opened, &what, Arc::default());
        self.opened.take().map(open).transpose()
    }
}

impl FileReader {
    /// Returns whether the file was in all of these access areas when it was opened.
    pub(crate) fn is_in(&self, areas: &[u64]) -> bool {
        areas.iter().all(|area| self.open.areas.contains(area))
    }

    pub(crate) fn new(
        client: &Client,
        inode: InodeId,
        opened: pb::Opened,
        what: &str,
        catalog: Arc<Mutex<Catalog>>,
    ) -> Result<FileReader> {
        if let Some(error) = &opened.error {
            return Err(ClientError::from_shard(error, what));
        }
        let attributes = opened.attributes.clone().ok_or_else(|| ClientError::not_found(what))?;
        let grows_from = optional(attributes.grows_from).unwrap_or(inode);
        let areas = attributes.areas.clone();
        // A reply served from memory has neither spans nor shared ranges (pieces). The first read fetches
        // them.
        let lacks_pieces = attributes.own_size.is_some() && opened.composed.is_none();
        let is_from_memory = attributes.size > 0 && opened.spans.is_empty() && opened.composed.is_none();
        let metadata = Metadata::from_wire(inode, attributes)?;
        if metadata.is_directory() {
            return Err(ClientError::of(ShardError::IsDirectory, what));
        }
        if let Some(special) = metadata.special_file() {
            let reason = format_args!("a {special} has no contents");
            return Err(ClientError::refused(Refusal::Invalid, reason, what));
        }
        let reading = SpanReader::new(client, inode, what);
        if !lacks_pieces {
            catalog.lock().add_file(inode, opened).map_err(|error| reading.corrupt(error.to_string()))?;
        }
        // A file that currently exists is retained for an hour after it is deleted, so act as if a keep-alive
        // (hold) had just been sent.
        let held = Mutex::new(Some(Instant::now()));
        let open = ReaderState {
            resolver: Resolver { reading, catalog },
            metadata,
            grows_from,
            areas,
            is_from_memory,
            ahead: FileReadAhead::default(),
            held,
            in_use: OnceLock::new(),
        };
        Ok(FileReader { open: Arc::new(open) })
    }

    /// Returns the locations of all the file's bytes, if they are known without a request and the file has no
    /// holes.
    pub(crate) fn known_spans(&self) -> Option<Vec<SpanRange>> {
        let extents =
            self.open.resolver.catalog.lock().extents(&[(self.inode(), 0..self.size())], EXTENTS_MAX);
        let extents = extents.ok().filter(|extents| extents.len() < EXTENTS_MAX)?;
        extents.iter().map(|extent| extent.stored().cloned()).collect()
    }

    /// Returns the resolver that locates the file's bytes, and protects the file from garbage collection.
    pub(crate) fn resolver(&self) -> &Resolver {
        self.open.hold();
        &self.open.resolver
    }

    /// Returns the first version in a chain of versions in which each [only
    /// appends](crate::FileWriter::only_appends) to its predecessor. That may be this file itself. Given two
    /// versions in the same chain, the shorter version is a prefix of the longer.
    pub fn grows_from(&self) -> InodeId {
        self.open.grows_from
    }

    /// Returns whether `other` is a prefix of this file, judging by their CRCs. Reads at most one cell.
    pub fn begins_with<'a>(&'a self, other: &'a FileReader) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let size = other.size();
            Ok(size <= self.size() && self.resolver().sum(size).await? == other.resolver().sum(size).await?)
        })
    }

    /// Returns whether the file was opened from the cached metadata of a delegation (hold), in which case the
    /// first read has to look up the file's spans.
    #[doc(hidden)]
    pub fn is_from_memory(&self) -> bool {
        self.open.is_from_memory
    }

    pub fn metadata(&self) -> &Metadata {
        &self.open.metadata
    }

    pub fn inode(&self) -> InodeId {
        self.open.metadata.inode
    }

    pub fn size(&self) -> u64 {
        self.open.metadata.size
    }

    /// Protects the file from garbage collection for an hour, even if it has lost its name. Reads do this
    /// too, so only a reader that is idle for longer needs to call it. Sends no request if the previous
    /// request was less than half an hour ago.
    pub fn hold(&self) {
        self.open.hold();
    }

    /// Reads up to `length` bytes at `offset`, and returns fewer only at the end of the file. Sequential
    /// reads trigger read-ahead ([`crate::Options::read_ahead`]). Any other read fetches little more than the
    /// requested bytes.
    pub fn read_at<'a>(&'a self, offset: u64, length: usize) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            match self.open.ahead.serve(&self.open, offset, length).await {
                Some(bytes) => Ok(bytes),
                None => self.read_exactly(offset, length).await,
            }
        })
    }

    /// Like [`FileReader::read_at`], but never reads ahead. Intended for callers that do their own
    /// read-ahead.
    pub fn read_part<'a>(&'a self, offset: u64, length: usize) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(self.read_exactly(offset, length))
    }

    /// Like [`FileReader::read_part`], but avoids copying the bytes into one buffer.
    #[doc(hidden)]
    pub fn read_chunks<'a>(&'a self, offset: u64, length: usize) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let chunks = self.chunks(offset, length).await?;
            let bytes: usize = chunks.iter().map(Bytes::len).sum();
            Ok(if bytes < chunks.len() * CHUNK_BYTES_MIN { vec![join(chunks)] } else { chunks })
        })
    }

    /// Reads a range, fetching only the cells that it needs.
    pub(crate) async fn read_exactly(&self, offset: u64, length: usize) -> Result<Bytes> {
        self.chunks(offset, length).await.map(join)
    }

    async fn chunks(&self, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        let end = offset.saturating_add(length as u64).min(self.size());
        let chunks = self.resolver().read(offset.min(end)..end).await?;
        Ok(chunks.into_iter().map(ContentChunk::into_bytes).collect())
    }

    /// Reads the whole file. Fails with `Invalid` if the file is longer than `limit`.
    pub fn read_all<'a>(&'a self, limit: u64) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            if self.size() > limit {
                let words = format!(
                    "{}: {} bytes exceed the limit of {limit}",
                    self.open.resolver.reading.what,
                    self.size()
                );
                return Err(ClientError::Invalid(words));
            }
            let mut stream = self.stream(0);
            let mut pieces = Vec::new();
            while let Some(piece) = stream.next().await? {
                pieces.push(piece);
            }
            Ok(join(pieces))
        })
    }

    /// Streams the file from `offset`. If `offset` is 0, the CRC of the whole file is checked at the end.
    pub fn stream(&self, offset: u64) -> FileStream {
        let offset = offset.min(self.size());
        FileStream::new(self.open.clone(), offset)
    }

    /// Like [`FileReader::stream`], for a range. Nothing after the end of the range is fetched.
    pub fn stream_part(&self, range: Range<u64>) -> FileStream {
        self.stream(range.start).until(range.end)
    }

    /// Writes the whole file to `output`, in order. `progress` gets the bytes written so far.
    pub async fn copy_to(
        &self,
        output: &mut (dyn AsyncWrite + Unpin + Send),
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<u64> {
        let local = |error| self.on_output(error);
        let mut stream = self.stream(0);
        let mut written = 0;
        while let Some(bytes) = stream.next().await? {
            output.write_all(&bytes).await.map_err(local)?;
            written += bytes.len() as u64;
            progress(written);
        }
        output.flush().await.map_err(local)?;
        Ok(written)
    }

    /// Writes the whole file to a local file that is open for writing. This is the fastest way to copy a
    /// file. Long runs of zeros that are appended to the local file become holes.
    pub fn copy_to_file<'a>(
        &'a self,
        output: File,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(self.copy_after(Crc::default(), output, progress))
    }
}

impl ReaderState {
    /// Returns a second handle to the same file, with its own read-ahead state.
    pub fn twin(&self) -> ReaderState {
        ReaderState {
            areas: self.areas.clone(),
            is_from_memory: self.is_from_memory,
            resolver: self.resolver.clone(),
            metadata: self.metadata.clone(),
            grows_from: self.grows_from,
            ahead: FileReadAhead::default(),
            held: Mutex::new(*self.held.lock()),
            in_use: self.in_use.clone(),
        }
    }

    /// Marks the file as in use, and renews its keep-alive (hold) if half of `HOLD` has passed. The file may
    /// have lost its name, and the keep-alive makes the garbage collector skip it.
    fn hold(&self) {
        self.in_use.get_or_init(|| self.resolver.reading.client.use_file(self.metadata.inode));
        let mut held = self.held.lock();
        // The garbage collector removes no files until all hosts are upgraded, so no keep-alive is needed
        // before then.
        if held.is_some_and(|held| held.elapsed() < HOLD / 2)
            || !self.resolver.reading.client.shared.map().has_level_past
        {
            return;
        }
        *held = Some(Instant::now());
        let client = self.resolver.reading.client.clone();
        let file = self.metadata.inode;
        self.resolver.reading.client.shared.tasks.spawn(async move {
            if let Err(error) = client.hold_files(&[file]).await {
                tracing::debug!(%file, %error, "cannot place a hold on the file, so it may be garbage-collected while it is being read");
            }
        });
    }

    pub fn corrupt(&self, what: String) -> ClientError {
        self.resolver.reading.corrupt(what)
    }

    /// Verifies the CRC of the whole file. Each cell has already been verified, so this checks that the cells
    /// make up the whole file, in the right order.
    pub fn check_crc(&self, found: u32) -> Result<()> {
        let expected = self.metadata.crc.unwrap_or_default();
        if found != expected {
            return Err(self.corrupt(format!("the file's CRC is {found:#010x}, not {expected:#010x}")));
        }
        Ok(())
    }
}

pub(crate) fn join(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() <= 1 {
        return pieces.pop().unwrap_or_default();
    }
    let mut joined = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
    for piece in pieces {
        joined.extend_from_slice(&piece);
    }
    joined.freeze()
}
