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
use crate::contents::reader::ahead::Ahead;
use crate::contents::reader::stream::FileStream;
use crate::contents::resolver::{Chunk, EXTENTS_MAX, Resolver};
use crate::contents::span_reader::SpanReader;
use crate::error::{ClientError, Refusal, Result};
use crate::names::by_path::{check_name, optional};
use crate::names::path::Path;
use crate::names::view::{DirectoryView, View};
use crate::names::walk::{Start, Want};
use crate::names::walk_nofollow::Reached;
use crate::types::{Metadata, Span};
use crate::{Client, Directory};

pub use pieces::Piece;
pub use resume::Beginning;

/// Chunks that are shorter on average are copied together, since each may keep a whole cell in memory.
const CHUNK_BYTES_MIN: usize = 128 << 10;

/// An open file. Files never change, so it always reads the same version, whatever happens to the name. That version is
/// [in use](Client::use_file) until the reader, its clones and its streams are dropped.
#[derive(Debug, Clone)]
pub struct FileReader {
    open: Arc<Open>,
}

#[derive(Debug)]
pub(crate) struct Open {
    resolver: Resolver,
    pub metadata: Metadata,
    grows_from: InodeId,
    areas: Vec<u64>,
    is_from_memory: bool,
    ahead: Ahead,
    /// When the file was held for the last time, or opened. `None` if it must be held at once.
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
        start: &'a Start,
        path: Path,
        at: Time,
        what: &'a str,
    ) -> BoxFuture<'a, Result<FileReader>> {
        Box::pin(async move {
            let want = Want { at, attributes: true, spans: true, follow: true, ..Want::default() };
            let walked = self.walk(start, path, want, what).await?;
            let reader = FileReader::new(self, walked.inode, walked.opened(), what, Arc::default())?;
            if !at.is_unset() && !self.shared.map().has_level_needs {
                // What was there then may be collected at any moment. From level 4 on, a file that stays open is reported as in use.
                *reader.open.held.lock() = None;
            }
            reader.hold();
            Ok(reader)
        })
    }

    /// As [`Client::open`], by inode.
    pub async fn open_inode(&self, file: InodeId) -> Result<FileReader> {
        self.at(Time::ZERO).open_inode(file).await
    }

    /// All spans of a file, which say how it is stored. Those of a file with [pieces](Client::pieces) have only the bytes that it does
    /// not borrow.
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
                    _ => return Err(ClientError::protocol("a page of spans does not follow the one before")),
                }
                spans.extend(page);
            }
        })
    }
}

impl View {
    /// Opens a file for reading. Links are followed.
    pub async fn open(&self, path: impl AsRef<[u8]>) -> Result<FileReader> {
        let path = Path::parse(path.as_ref())?;
        let what = path.to_string();
        self.client.open_from(&Start::root(), path, self.at, &what).await
    }

    /// Its contents are the same at every instant, its attributes are not.
    pub async fn open_inode(&self, file: InodeId) -> Result<FileReader> {
        self.client.open_from(&Start::at(file), Path::default(), self.at, &format!("inode {file}")).await
    }
}

impl DirectoryView {
    pub async fn open(&self, name: impl AsRef<[u8]>) -> Result<FileReader> {
        let what = self.directory.what(name.as_ref());
        let path = Path::default().join(check_name(name.as_ref(), &what)?);
        self.directory.client.open_from(&self.directory.start(), path, self.at, &what).await
    }
}

/// # Reading files
impl Directory {
    pub async fn open(&self, name: impl AsRef<[u8]>) -> Result<FileReader> {
        self.at(Time::ZERO).open(name).await
    }

    /// The attributes of what a name leads to, which is also opened with the same request if it is a file. A damaged file may be returned
    /// without a reader.
    pub async fn lookup_and_open(&self, name: impl AsRef<[u8]>) -> Result<(Metadata, Option<FileReader>)> {
        let what = self.what(name.as_ref());
        let path = Path::default().join(check_name(name.as_ref(), &what)?);
        let want = Want { attributes: true, spans: true, ..Want::default() };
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
    /// The file at which the walk has ended, if it was to be opened.
    pub fn take_reader(&mut self) -> Result<Option<FileReader>> {
        let client = &self.directory.client;
        let inode = self.inode;
        let open =
            |(opened, what): (_, String)| FileReader::new(client, inode, opened, &what, Arc::default());
        self.opened.take().map(open).transpose()
    }
}

impl FileReader {
    /// Whether it was in all of these areas when it was opened.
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
        // An answer from memory has neither spans nor pieces. The first read asks for them.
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
        // What is there now is kept for an hour after it is deleted.
        let held = Mutex::new(Some(Instant::now()));
        let open = Open {
            resolver: Resolver { reading, catalog },
            metadata,
            grows_from,
            areas,
            is_from_memory,
            ahead: Ahead::default(),
            held,
            in_use: OnceLock::new(),
        };
        Ok(FileReader { open: Arc::new(open) })
    }

    /// Where all its bytes are, if that came with it and it has no holes.
    pub(crate) fn known_spans(&self) -> Option<Vec<SpanRange>> {
        let extents =
            self.open.resolver.catalog.lock().extents(&[(self.inode(), 0..self.size())], EXTENTS_MAX);
        let extents = extents.ok().filter(|extents| extents.len() < EXTENTS_MAX)?;
        extents.iter().map(|extent| extent.stored().cloned()).collect()
    }

    /// Also holds the file.
    pub(crate) fn resolver(&self) -> &Resolver {
        self.open.hold();
        &self.open.resolver
    }

    /// The first of a line of versions in which each [only appends](crate::FileWriter::only_appends) to the one before. It may be this
    /// file. Of two versions of one line, the longer begins with the shorter.
    pub fn grows_from(&self) -> InodeId {
        self.open.grows_from
    }

    /// Whether this file begins with all bytes of `other`, as far as their CRCs tell. It reads one cell at most.
    pub fn begins_with<'a>(&'a self, other: &'a FileReader) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let size = other.size();
            Ok(size <= self.size() && self.resolver().sum(size).await? == other.resolver().sum(size).await?)
        })
    }

    /// Whether a hold has answered its open, so that the first read asks where its bytes are.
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

    /// Keeps the file from being collected for an hour, even if it has lost its name. Reads do so, too, so only a reader that is idle
    /// for longer needs this. Sends no request if the last one was less than half an hour ago.
    pub fn hold(&self) {
        self.open.hold();
    }

    /// Up to `length` bytes at `offset`; fewer only at the end of the file. If reads continue where the last
    /// one stopped, the file is read ahead of them ([`crate::Options::read_ahead`]). Any other read fetches
    /// little more than the bytes it asks for.
    pub fn read_at<'a>(&'a self, offset: u64, length: usize) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            match self.open.ahead.serve(&self.open, offset, length).await {
                Some(bytes) => Ok(bytes),
                None => self.read_exactly(offset, length).await,
            }
        })
    }

    /// As [`FileReader::read_at`], but never reads ahead. For callers that do so themselves.
    pub fn read_part<'a>(&'a self, offset: u64, length: usize) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(self.read_exactly(offset, length))
    }

    /// As [`FileReader::read_part`], but the bytes are not copied into one buffer.
    #[doc(hidden)]
    pub fn read_chunks<'a>(&'a self, offset: u64, length: usize) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let chunks = self.chunks(offset, length).await?;
            let bytes: usize = chunks.iter().map(Bytes::len).sum();
            Ok(if bytes < chunks.len() * CHUNK_BYTES_MIN { vec![join(chunks)] } else { chunks })
        })
    }

    /// Nothing but the cells needed.
    pub(crate) async fn read_exactly(&self, offset: u64, length: usize) -> Result<Bytes> {
        self.chunks(offset, length).await.map(join)
    }

    async fn chunks(&self, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        let end = offset.saturating_add(length as u64).min(self.size());
        let chunks = self.resolver().read(offset.min(end)..end).await?;
        Ok(chunks.into_iter().map(Chunk::into_bytes).collect())
    }

    /// The whole file; `Invalid` if it is longer than `limit`.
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

    /// Reads the file in order from `offset`. From 0, the CRC of the whole file is checked at the end.
    pub fn stream(&self, offset: u64) -> FileStream {
        let offset = offset.min(self.size());
        FileStream::new(self.open.clone(), offset)
    }

    /// As [`FileReader::stream`], for a range. Nothing after its end is fetched.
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

    /// Writes the whole file to a file of this host that is open for writing, which is the fastest way. Long
    /// zeros that are appended to it become holes.
    pub fn copy_to_file<'a>(
        &'a self,
        output: File,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(self.copy_after(Crc::default(), output, progress))
    }
}

impl Open {
    /// The same file, opened once more.
    pub fn twin(&self) -> Open {
        Open {
            areas: self.areas.clone(),
            is_from_memory: self.is_from_memory,
            resolver: self.resolver.clone(),
            metadata: self.metadata.clone(),
            grows_from: self.grows_from,
            ahead: Ahead::default(),
            held: Mutex::new(*self.held.lock()),
            in_use: self.in_use.clone(),
        }
    }

    /// Holds the file if that was long ago. The file may have lost its name, and the collector leaves held files.
    fn hold(&self) {
        self.in_use.get_or_init(|| self.resolver.reading.client.use_file(self.metadata.inode));
        let mut held = self.held.lock();
        // Nothing is collected before all hosts are upgraded.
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
                tracing::debug!(%file, %error, "the file is not held, so it may be collected while it is read");
            }
        });
    }

    pub fn corrupt(&self, what: String) -> ClientError {
        self.resolver.reading.corrupt(what)
    }

    /// Every cell was checked before. This checks that they are the whole file, in the right order.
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
