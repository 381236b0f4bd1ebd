//! Reads a file in order, ahead of its consumer.
//!
//! Memory use is [`crate::Options::read_ahead`] bytes plus one segment. On a cluster with many hosts, the
//! stream also uses [`extra_memory`] if its consumer has to wait.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::{Extent, SpanRange};
use eggs_client_core::span::Body;
use futures_util::future::BoxFuture;
use tokio_util::task::AbortOnDropHandle;

use crate::contents::extra_memory::{self, ExtraMemory};
use crate::contents::reader::ReaderState;
use crate::contents::resolver::ContentChunk;
use crate::error::{ClientError, Result};
use crate::types::DEFAULT_READ_AHEAD;

/// Number of bytes that a stream fetches as one segment, enough for several messages from each block.
const SEGMENT_BYTES: u64 = 8 << 20;

/// The read-ahead window doubles whenever the consumer has waited for this long.
const WIDENS_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct StreamSegment {
    start: u64,
    length: u64,
    read: AbortOnDropHandle<Result<Vec<ContentChunk>>>,
    _memory: Option<ExtraMemory>,
}

/// Reads a file in order, ahead of its consumer.
#[derive(Debug)]
pub struct FileStream {
    open: Arc<ReaderState>,
    /// The offset up to which bytes are in flight, ready, or already returned.
    scheduled: u64,
    end: u64,
    in_flight: VecDeque<StreamSegment>,
    ready: VecDeque<Bytes>,
    /// Number of bytes to fetch ahead. If the window starts small, it grows as data is read.
    window: u64,
    window_max: u64,
    /// The CRC of all bytes returned so far, if the stream started at offset 0.
    crc: Option<Crc>,
    failed: Option<ClientError>,
    /// See [`FileStream::up_to_damage`].
    reads_up_to_damage: bool,
}

impl FileStream {
    /// Creates a stream from `offset`, which must be inside the file or at its end.
    pub(crate) fn new(open: Arc<ReaderState>, offset: u64) -> FileStream {
        let shared = &open.resolver.reading.client.shared;
        let window = shared.options.read_ahead.max(1);
        FileStream {
            scheduled: offset,
            end: open.metadata.size,
            window,
            window_max: window,
            in_flight: VecDeque::new(),
            ready: VecDeque::new(),
            crc: (offset == 0).then(Crc::default),
            failed: None,
            reads_up_to_damage: false,
            open,
        }
    }

    /// Like [`FileStream::new`], for a reader that may stop at any point. The window starts at `window`
    /// bytes, and the CRC of the whole file is not checked.
    pub(crate) fn with_initial_window(open: Arc<ReaderState>, offset: u64, window: u64) -> FileStream {
        let stream = FileStream::new(open, offset);
        FileStream { window: window.clamp(1, stream.window), crc: None, ..stream }
    }

    pub(crate) fn until(self, end: u64) -> FileStream {
        if end < self.end { FileStream { end, crc: None, ..self } } else { self }
    }

    /// Makes the stream return all bytes before the first damaged page, and only then fail. Otherwise it may
    /// fail several MiB earlier.
    #[must_use]
    pub fn up_to_damage(self) -> FileStream {
        FileStream { reads_up_to_damage: true, ..self }
    }

    /// Disables the check of the whole file's CRC, for a consumer that does the check itself.
    pub(crate) fn unsummed(self) -> FileStream {
        FileStream { crc: None, ..self }
    }

    /// Returns the size of the longest stripe in the next few extents. A stream fetches whole stripes,
    /// however short its read-ahead is.
    #[doc(hidden)]
    pub async fn stripe_bytes(&self) -> Result<u64> {
        let extents = self.open.resolver.extents(self.scheduled..self.end, 8).await?;
        let stripes = extents.iter().filter_map(|extent| match &extent.stored()?.span.body {
            Body::Blocks { layout, .. } => Some(layout.stripe_size() as u64),
            _ => None,
        });
        Ok(stripes.max().unwrap_or(0))
    }

    /// Sets the read-ahead to `bytes`, overriding [`crate::Options::read_ahead`].
    #[doc(hidden)]
    pub fn set_read_ahead(&mut self, bytes: u64) {
        (self.window, self.window_max) = (bytes.max(1), bytes.max(1));
    }

    /// The next bytes; `None` at the end of the file.
    ///
    /// # Errors
    /// After an error, every further call returns the same error.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        while self.ready.is_empty() {
            match self.next_segment().await? {
                Some(chunks) => self.ready = chunks.into_iter().map(ContentChunk::into_bytes).collect(),
                None => return Ok(None),
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Returns all chunks of the next segment.
    pub(crate) fn next_segment(&mut self) -> BoxFuture<'_, Result<Option<Vec<ContentChunk>>>> {
        Box::pin(async move {
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
            let segment = self.advance().await;
            if let Err(error) = &segment {
                self.failed = Some(error.clone());
                self.in_flight.clear();
            }
            segment
        })
    }

    async fn advance(&mut self) -> Result<Option<Vec<ContentChunk>>> {
        self.schedule().await?;
        let Some(mut segment) = self.in_flight.pop_front() else {
            return match self.crc.take() {
                Some(crc) => self.open.check_crc(crc.value).map(|()| None),
                None => Ok(None),
            };
        };
        let wide_window = self.wide_window();
        let read = loop {
            if !(self.window_max..wide_window).contains(&self.window) {
                break segment.read.await;
            }
            if let Ok(read) = tokio::time::timeout(WIDENS_AFTER, &mut segment.read).await {
                break read;
            }
            self.window = wide_window.min(2 * self.window);
            self.schedule().await?;
        };
        let chunks = match read.map_err(|error| self.open.corrupt(error.to_string()))? {
            Err(error @ ClientError::DataLost { .. }) if self.reads_up_to_damage => {
                let prefix =
                    self.open.resolver.read_prefix(segment.start..segment.start + segment.length).await?;
                if prefix.iter().map(ContentChunk::length).sum::<u64>() < segment.length {
                    self.failed = Some(error);
                    self.in_flight.clear();
                    return Ok(Some(prefix));
                }
                prefix
            }
            read => read?,
        };
        self.window = self.window.saturating_mul(2).min(self.window_max).max(self.window);
        // Start more fetches before the consumer processes these chunks.
        self.schedule().await?;
        if let Some(crc) = &mut self.crc {
            *crc = chunks.iter().map(ContentChunk::sum).fold(*crc, Crc::then);
        }
        Ok(Some(chunks))
    }

    /// Returns the size to which the read-ahead window may grow while the consumer waits. The window does not
    /// grow if the caller chose less than the default read-ahead.
    fn wide_window(&self) -> u64 {
        let width = self.open.resolver.reading.client.shared.cached_map().width;
        if self.window_max < DEFAULT_READ_AHEAD { 0 } else { width.ahead_bytes() }
    }

    async fn schedule(&mut self) -> Result<()> {
        let ahead =
            |segments: &VecDeque<StreamSegment>| segments.iter().map(|segment| segment.length).sum::<u64>();
        while self.scheduled < self.end && ahead(&self.in_flight) < self.window {
            self.open.hold();
            let length = self.segment_bytes().await?;
            let is_extra = ahead(&self.in_flight) >= self.window_max;
            let memory = is_extra.then(|| extra_memory::take(length)).flatten();
            if is_extra && memory.is_none() {
                break;
            }
            let end = self.scheduled + length;
            let range = self.scheduled..end;
            let open = self.open.clone();
            let read = async move { open.resolver.read(range).await };
            let read = AbortOnDropHandle::new(tokio::spawn(read));
            self.in_flight.push_back(StreamSegment { start: self.scheduled, length, read, _memory: memory });
            self.scheduled = end;
        }
        Ok(())
    }

    /// Returns the length of the next segment. A segment ends at a stripe boundary, so that no cell is
    /// fetched twice.
    async fn segment_bytes(&self) -> Result<u64> {
        let resolver = &self.open.resolver;
        let size = self.end;
        let wanted = self.window.min(SEGMENT_BYTES);
        let first = resolver
            .extents_to_read(&[(resolver.reading.file, self.scheduled..size)], 1)
            .await?
            .swap_remove(0);
        if first.length() < wanted && resolver.has_pieces().await? {
            // Fetch short shared ranges (pieces) together, because neighbouring ranges use the same cells.
            return Ok(wanted.min(size - self.scheduled));
        }
        if let Extent::Stored(SpanRange { span, range, .. }) = &first
            && let Body::Blocks { layout, .. } = &span.body
        {
            let stripe = layout.stripe_size() as u64;
            return Ok(first
                .length()
                .min((wanted / stripe).max(1) * stripe - u64::from(range.start) % stripe));
        }
        Ok(first.length().min(wanted))
    }
}
