//! Reads a file and reports how: which hosts were asked for what, and how long each took.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_proto::pb;

use crate::Client;
use crate::contents::reader::FileReader;
use crate::contents::span_reader::{FetchTold, Listener};
use crate::error::{ClientError, Result};
use crate::link::hops::{self, Hop};
use crate::types::{Metadata, Span};

/// The size of one read. Its bytes are not kept.
const STEP_BYTES: u64 = 8 << 20;

/// How a read went.
#[derive(Debug, Clone)]
pub struct Explanation {
    pub metadata: Metadata,
    /// The requests that found and opened the file.
    pub resolved: Vec<Hop>,
    pub resolve_took: Duration,
    /// The requests that found the rest of its spans.
    pub mapped: Vec<Hop>,
    /// The spans that the range touches.
    pub spans: Vec<Span>,
    /// The fetches, in the order in which they ended.
    pub fetches: Vec<FetchTold>,
    /// Bytes that were read. If a span failed, only the bytes before it.
    pub bytes: u64,
    pub read_took: Duration,
    /// Whether the CRC of the whole file was right; `None` if not all of it was read.
    pub crc_right: Option<bool>,
    /// The error that ended the read early.
    pub failed: Option<ClientError>,
    /// The cluster map, which says where the block services are.
    pub map: pb::ClusterMapReply,
}

/// # Explaining a read
impl Client {
    /// Reads up to `length` bytes of a file from `offset`, and reports how that went. If the read fails, the
    /// report covers the part before the failure.
    ///
    /// # Errors
    /// Only if the file or its spans cannot be looked up.
    pub async fn explain(&self, path: impl AsRef<[u8]>, offset: u64, length: u64) -> Result<Explanation> {
        let map = self.cluster_map().await?;
        let began = Instant::now();
        let (file, resolved) = hops::heard(self.open(path)).await;
        let file = file?;
        let resolve_took = began.elapsed();
        let end = offset.saturating_add(length).min(file.size());
        let (spans, mapped) = hops::heard(self.spans(file.inode())).await;
        let touched =
            |span: &Span| span.offset < end && span.offset.saturating_add(span.size.into()) > offset;
        let spans: Vec<Span> = spans?.into_iter().filter(touched).collect();
        let listener = Arc::new(Listener::new());
        let heard = file.heard_by(&listener);
        let began = Instant::now();
        let (bytes, read) = read(&heard, &spans, offset..end).await;
        let read_took = began.elapsed();
        let whole = offset == 0 && end == file.size();
        let (crc_right, failed) = match read {
            Ok(crc) => (file.metadata().crc.filter(|_| whole).map(|expected| crc == expected), None),
            Err(error) => (None, Some(error)),
        };
        let fetches = std::mem::take(&mut *listener.fetches.lock());
        let metadata = file.metadata().clone();
        Ok(Explanation {
            metadata,
            resolved,
            resolve_took,
            mapped,
            spans,
            fetches,
            bytes,
            read_took,
            crc_right,
            failed,
            map,
        })
    }
}

/// How many bytes were read, and their CRC. No step crosses the end of a span, so the report covers every byte before a span
/// that cannot be read.
async fn read(file: &FileReader, spans: &[Span], range: Range<u64>) -> (u64, Result<u32>) {
    let mut crc = crc32fast::Hasher::new();
    let mut at = range.start;
    for span in spans {
        let end = span.offset.saturating_add(span.size.into()).min(range.end);
        while at < end {
            let step = (end - at).min(STEP_BYTES);
            match file.read_exactly(at, step as usize).await {
                Ok(bytes) if bytes.is_empty() => break,
                Ok(bytes) => {
                    crc.update(&bytes);
                    at += bytes.len() as u64;
                }
                Err(error) => return (at - range.start, Err(error)),
            }
        }
    }
    (at - range.start, Ok(crc.finalize()))
}
