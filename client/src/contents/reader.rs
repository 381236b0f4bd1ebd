//! Reading files: ranges, streams, whole files (CL-1, CL-2, CL-3).

mod ahead;
mod resume;
pub(crate) mod stream;

use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::span::{StoredSpan, check_page};
use eggs_proto::limits::HOLD;
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::contents::reader::ahead::Ahead;
use crate::contents::reader::stream::FileStream;
use crate::contents::span_reader::{Listener, SpanReader, Wanted};
use crate::error::{ClientError, Refusal, Result};
use crate::names::by_path::check_name;
use crate::names::path::Path;
use crate::names::view::{DirectoryView, View};
use crate::names::walk::{Start, Want};
use crate::types::{Metadata, Span};
use crate::{Client, Directory};

pub use resume::Beginning;

/// The most spans that are remembered of one file. These are the latest ones that were used.
const SPANS_MAX: usize = 2048;
/// How often a read looks up a span again because its blocks have moved.
const MOVES_MAX: u32 = 8;
/// Spans of one `read_at` fetched at the same time.
const SPANS_IN_FLIGHT: usize = 4;

/// An open file. Files never change, so it always reads the same version, whatever happens to the name.
#[derive(Debug, Clone)]
pub struct FileReader {
    open: Arc<Open>,
}

#[derive(Debug)]
pub(crate) struct Open {
    pub reading: SpanReader,
    pub metadata: Metadata,
    spans: Mutex<BTreeMap<u64, Arc<StoredSpan>>>,
    ahead: Ahead,
    /// When the file was held for the last time, or opened. `None` if it must be held at once.
    held: Mutex<Option<Instant>>,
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
            let (spans, all) = (walked.spans, walked.all_spans);
            let attributes = walked.attributes.ok_or_else(|| ClientError::not_found(what))?;
            let metadata = Metadata::from_wire(walked.inode, attributes)?;
            let reader = FileReader::new(self, metadata, spans, all, what)?;
            if !at.is_unset() {
                // What was there then may have been deleted long ago, and be collected at any moment.
                *reader.open.held.lock() = None;
                reader.hold();
            }
            Ok(reader)
        })
    }

    /// As [`Client::open`], by inode.
    pub async fn open_inode(&self, file: InodeId) -> Result<FileReader> {
        self.at(Time::ZERO).open_inode(file).await
    }

    /// All spans of a file, which say how it is stored.
    pub async fn spans(&self, file: InodeId) -> Result<Vec<Span>> {
        self.spans_of(file, false).await
    }

    pub(crate) fn spans_of(&self, file: InodeId, in_writing: bool) -> BoxFuture<'_, Result<Vec<Span>>> {
        Box::pin(async move {
            let mut spans: Vec<Span> = Vec::new();
            let mut offset = 0;
            loop {
                let page = pb::GetSpans { file: file.0, offset, limit: 256, in_writing, knows_pieces: false };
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
        let (spans, all) = (walked.spans, walked.all_spans);
        let attributes = walked.attributes.ok_or_else(|| ClientError::not_found(&what))?;
        let metadata = Metadata::from_wire(walked.inode, attributes)?;
        let reader = match metadata.is_file() {
            true => FileReader::new(&self.client, metadata.clone(), spans, all, &what).ok(),
            false => None,
        };
        Ok((metadata, reader))
    }
}

impl FileReader {
    pub(crate) fn new(
        client: &Client,
        metadata: Metadata,
        spans: Vec<pb::Span>,
        all: bool,
        what: &str,
    ) -> Result<FileReader> {
        if metadata.is_directory() {
            return Err(ClientError::of(ShardError::IsDirectory, what));
        }
        if let Some(special) = metadata.special_file() {
            let reason = format_args!("a {special} has no contents");
            return Err(ClientError::refused(Refusal::Invalid, reason, what));
        }
        let checked = check_page(spans, 0, false, metadata.size, all);
        let checked = checked.map_err(|error| ClientError::Corrupt {
            file: metadata.inode,
            path: what.to_owned(),
            what: error.to_string(),
        })?;
        let spans = checked.into_iter().map(|span| (span.offset, Arc::new(span))).collect();
        let reading = SpanReader::new(client, metadata.inode, what);
        // What is there now is kept for an hour after it is deleted.
        let held = Mutex::new(Some(Instant::now()));
        let open = Open { reading, metadata, spans: Mutex::new(spans), ahead: Ahead::default(), held };
        Ok(FileReader { open: Arc::new(open) })
    }

    /// All its spans, when they came with it.
    pub(crate) fn known_spans(&self) -> Option<Vec<Arc<StoredSpan>>> {
        let spans = self.open.spans.lock();
        let whole = spans.values().next_back().map_or(0, |span| span.end()) == self.size();
        let first = spans.keys().next().copied().unwrap_or_default();
        (whole && first == 0).then(|| spans.values().cloned().collect())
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

    /// The same file, with a record of its fetches.
    pub(crate) fn heard_by(&self, listener: &Arc<Listener>) -> FileReader {
        let mut open = self.open.twin();
        open.reading.listener = Some(listener.clone());
        FileReader { open: Arc::new(open) }
    }

    /// Up to `length` bytes at `offset`; fewer only at the end of the file. If reads continue where the last
    /// one stopped, the file is read ahead of them ([`crate::Options::read_ahead`]). Any other read fetches
    /// exactly the cells it needs.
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

    /// Nothing but the cells needed.
    pub(crate) async fn read_exactly(&self, offset: u64, length: usize) -> Result<Bytes> {
        let end = offset.saturating_add(length as u64).min(self.size());
        let mut parts = Vec::new();
        let mut at = offset;
        while at < end {
            let span = self.open.span(at).await?;
            let to = span.end().min(end);
            parts.push((span, at..to));
            at = to;
        }
        let reads = futures_util::stream::iter(parts)
            .map(|(span, range)| async move { self.open.read(&span, range).await });
        Ok(join(reads.buffered(SPANS_IN_FLIGHT).try_concat().await?))
    }

    /// The whole file; `Invalid` if it is longer than `limit`.
    pub fn read_all<'a>(&'a self, limit: u64) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            if self.size() > limit {
                let words =
                    format!("{}: {} bytes exceed the limit of {limit}", self.open.reading.what, self.size());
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
            reading: self.reading.clone(),
            metadata: self.metadata.clone(),
            spans: Mutex::new(self.spans.lock().clone()),
            ahead: Ahead::default(),
            held: Mutex::new(*self.held.lock()),
        }
    }

    /// Holds the file if that was long ago. The file may have lost its name, and the collector leaves held files.
    fn hold(&self) {
        let mut held = self.held.lock();
        // Nothing is collected before all hosts are upgraded.
        if held.is_some_and(|held| held.elapsed() < HOLD / 2)
            || !self.reading.client.shared.map().has_level_past
        {
            return;
        }
        *held = Some(Instant::now());
        let (client, file) = (self.reading.client.clone(), self.metadata.inode);
        self.reading.client.shared.tasks.spawn(async move {
            if let Err(error) = client.hold_files(&[file]).await {
                tracing::debug!(%file, %error, "the file is not held, so it may be collected while it is read");
            }
        });
    }

    /// The span that contains `offset`, which is inside the file.
    pub async fn span(&self, offset: u64) -> Result<Arc<StoredSpan>> {
        self.hold();
        let known = {
            let mut spans = self.spans.lock();
            if self.reading.moved.swap(false, Ordering::Relaxed) {
                spans.clear();
            }
            spans.range(..=offset).next_back().map(|(_, span)| span.clone())
        };
        if let Some(span) = known.filter(|span| offset < span.end()) {
            return Ok(span);
        }
        let (page, more) = self
            .reading
            .client
            .span_page(self.metadata.inode, offset)
            .await
            .map_err(|error| error.on(&self.reading.what))?;
        let corrupt = |what: String| self.corrupt(what);
        let page = check_page(page, offset, true, self.metadata.size, !more)
            .map_err(|error| corrupt(error.to_string()))?;
        let page: Vec<Arc<StoredSpan>> = page.into_iter().map(Arc::new).collect();
        let first = page.first().cloned().ok_or_else(|| corrupt(format!("no span holds byte {offset}")))?;
        let mut spans = self.spans.lock();
        if spans.len() + page.len() > SPANS_MAX {
            spans.clear();
        }
        spans.extend(page.into_iter().map(|span| (span.offset, span)));
        Ok(first)
    }

    pub fn corrupt(&self, what: String) -> ClientError {
        self.reading.corrupt(what)
    }

    /// Every cell was checked before. This checks that they are the whole file, in the right order.
    pub fn check_crc(&self, found: u32) -> Result<()> {
        let expected = self.metadata.crc.unwrap_or_default();
        if found != expected {
            return Err(self.corrupt(format!("the file's CRC is {found:#010x}, not {expected:#010x}")));
        }
        Ok(())
    }

    /// `range` is a range of the file, inside the span.
    pub async fn read(&self, span: &Arc<StoredSpan>, range: Range<u64>) -> Result<Vec<Bytes>> {
        let (mut span, mut pieces) = (Arc::clone(span), Vec::new());
        let (mut at, mut moves) = (range.start, 0);
        loop {
            let to = span.end().min(range.end);
            let within = (at - span.offset) as u32..(to - span.offset) as u32;
            match self.reading.read(&span, Wanted::Bytes(within)).await? {
                Some(read) => {
                    pieces.extend(read);
                    at = to;
                }
                None if moves < MOVES_MAX => moves += 1,
                None => return Err(self.corrupt(format!("the blocks at {at} keep moving"))),
            }
            if at >= range.end {
                return Ok(pieces);
            }
            // It may be cut into other spans by now.
            span = self.span(at).await?;
        }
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
