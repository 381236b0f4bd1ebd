//! Reads a file and traces the read: which requests went to which hosts, and how long each took.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client_core::crc::Crc;
use eggs_proto::pb;

use crate::Client;
use crate::connection::hops::{self, Hop};
use crate::contents::resolver::Resolver;
use crate::contents::span_reader::{FetchTold, Listener};
use crate::error::{ClientError, Result};
use crate::types::{Metadata, Span};

/// A trace of one read.
#[derive(Debug, Clone)]
pub struct Explanation {
    pub metadata: Metadata,
    /// The requests that found and opened the file.
    pub resolved: Vec<Hop>,
    pub resolve_took: Duration,
    /// The requests that fetched the file's remaining spans.
    pub mapped: Vec<Hop>,
    /// The spans that overlap the range. In a file with [shared ranges](Client::pieces), a span may belong to
    /// a source file, and its offset is then relative to that source file.
    pub spans: Vec<Span>,
    /// The block fetches, in order of completion.
    pub fetches: Vec<FetchTold>,
    /// Number of bytes read. If a span failed, only the bytes before that span count.
    pub bytes: u64,
    pub read_took: Duration,
    /// Whether the CRC of the whole file matched. `None` if only part of the file was read.
    pub crc_right: Option<bool>,
    /// The error that ended the read early.
    pub failed: Option<ClientError>,
    /// The cluster map, which gives the locations of the block services.
    pub map: pb::ClusterMapReply,
}

/// # Explaining a read
impl Client {
    /// Reads up to `length` bytes of a file from `offset`, and returns a trace of the read. If the read
    /// fails, the trace covers the part before the failure. The host's cache is bypassed.
    ///
    /// # Errors
    /// Fails only if the file or its spans cannot be looked up.
    pub async fn explain(&self, path: impl AsRef<[u8]>, offset: u64, length: u64) -> Result<Explanation> {
        let map = self.cluster_map().await?;
        let began = Instant::now();
        let (file, resolved) = hops::with_hops(self.open(path)).await;
        let file = file?;
        let resolve_took = began.elapsed();
        let end = offset.saturating_add(length).min(file.size());
        let mut resolver = file.resolver().clone();
        let (found, mapped) = hops::with_hops(spans_and_steps(&resolver, offset.min(end)..end)).await;
        let (spans, steps) = found?;
        let listener = Arc::new(Listener::new());
        (resolver.reading.listener, resolver.reading.uses_cache) = (Some(listener.clone()), false);
        let began = Instant::now();
        let mut sum = Crc::default();
        let mut read = Ok(());
        for step in steps {
            read = resolver.read_sum(step, &mut sum).await;
            if read.is_err() {
                break;
            }
        }
        let read_took = began.elapsed();
        let whole = offset == 0 && end == file.size();
        let (crc_right, failed) = match read {
            Ok(()) => (file.metadata().crc.filter(|_| whole).map(|expected| sum.value == expected), None),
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
            bytes: sum.length,
            read_took,
            crc_right,
            failed,
            map,
        })
    }
}

/// Returns the spans that overlap a range, and the steps in which to read the range. In a file without shared
/// ranges (pieces), no step crosses the end of a span, so the report covers every byte before an unreadable
/// span.
async fn spans_and_steps(resolver: &Resolver, range: Range<u64>) -> Result<(Vec<Span>, Vec<Range<u64>>)> {
    if resolver.has_pieces().await? {
        let spans = resolver.spans(range.clone()).await?;
        return Ok((spans.iter().map(|(_, span)| span.to_wire()).collect(), vec![range]));
    }
    let with_step = |span: Span| {
        let step = span.offset.max(range.start)..span.offset.saturating_add(span.size.into()).min(range.end);
        (!step.is_empty()).then_some((span, step))
    };
    Ok(resolver.reading.client.spans(resolver.reading.file).await?.into_iter().filter_map(with_step).unzip())
}
