//! Read-ahead data for one version of a file, shared by all its handles ([`eggs_mount_core::ahead`]).
//!
//! All files share one memory budget. When it is exhausted, reads fetch their data directly, so a read never
//! waits for memory that another read holds (MT-12).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{ClientError, FileReader, Result};
use eggs_mount_core::ahead::{PIECE_MAX, PIECE_MIN, Sequences, piece_bytes};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use metrics::counter;
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

/// The read-ahead budget for all files together, scaled down on hosts with little memory. On a wide cluster,
/// it grows to what one reader needs.
const BUDGET_BYTES_MIN: usize = 256 << 20;
/// Read-ahead data is dropped after its file has not been read for this long.
const UNREAD_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct ReadAheadBudget {
    bytes: Arc<AtomicU64>,
    /// Number of file versions that have read-ahead data.
    versions: Arc<AtomicU64>,
}

impl ReadAheadBudget {
    pub fn is_unused(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == 0
    }
}

/// An amount that was added to a shared budget counter, and is subtracted again on drop.
#[derive(Debug)]
struct BudgetShare(Arc<AtomicU64>, u64);

impl BudgetShare {
    fn take(count: &Arc<AtomicU64>, amount: u64, limit: u64) -> Option<BudgetShare> {
        let add = |used: u64| Some(used + amount).filter(|&sum| sum <= limit);
        count
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()
            .map(|_| BudgetShare(Arc::clone(count), amount))
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct Pieces {
    sequences: Sequences,
    /// The prefetched ranges (pieces), keyed by offset. They do not overlap.
    fetched: BTreeMap<u64, ReadAheadPiece>,
    /// This version's share of [`ReadAheadBudget::versions`].
    counted: Option<BudgetShare>,
    began: Option<Instant>,
    /// When a read last started or was seen waiting.
    used_at: Option<Instant>,
}

/// A range of a file that read-ahead has fetched or is fetching. The fetch is aborted when the last clone is
/// dropped.
#[derive(Debug, Clone)]
pub(super) struct ReadAheadPiece {
    range: Range<u64>,
    fetched: Shared<BoxFuture<'static, Result<Arc<BudgetedChunks>>>>,
    task: AbortHandle,
}

impl ReadAheadPiece {
    fn meets(&self, range: &Range<u64>) -> bool {
        self.range.end > range.start && self.range.start < range.end
    }

    fn is_awaited(&self) -> bool {
        self.fetched.strong_count() > Some(1)
    }
}

impl Pieces {
    /// Starts read-ahead, and returns the prefetched ranges (pieces) that cover `range`, if all of them are
    /// fetched or in flight.
    pub fn read(
        &mut self,
        reader: &FileReader,
        range: Range<u64>,
        budget: &ReadAheadBudget,
        wide_bytes: u64,
    ) -> Option<Vec<ReadAheadPiece>> {
        self.used_at = Some(Instant::now());
        let now = self.began.get_or_insert_with(Instant::now).elapsed();
        let limit = wide_bytes.max(eggs_daemon::memory::scaled(BUDGET_BYTES_MIN) as u64);
        let versions = budget.versions.load(Ordering::Relaxed) + u64::from(self.counted.is_none());
        // Use only 7/8 of the budget for read-ahead. The rest is for the data that is being read and the data
        // just before it.
        let ahead = self.sequences.read(range.clone(), reader.size(), limit / versions * 7 / 8, now);
        self.sequences.forget_left(now, |wanted| {
            self.fetched.values().any(|piece| piece.meets(wanted) && piece.is_awaited())
        });
        self.drop_unwanted();
        if let Some(ahead) = ahead {
            self.fetch_ahead(reader, &range, ahead.end, |bytes| {
                BudgetShare::take(&budget.bytes, bytes, limit)
            });
        }
        let counted = self.counted.take().or_else(|| BudgetShare::take(&budget.versions, 1, u64::MAX));
        self.counted = counted.filter(|_| !self.fetched.is_empty());
        let pieces = self.covering(range)?;
        if pieces.iter().any(|piece| !piece.task.is_finished()) {
            self.sequences.widen(wide_bytes);
        }
        Some(pieces)
    }

    /// Drops the prefetched ranges (pieces) that no sequential reader needs. Unread pieces that follow a kept
    /// piece are kept too, because a reader whose share of the budget has shrunk will still reach them.
    fn drop_unwanted(&mut self) {
        let mut kept_until = None;
        self.fetched.retain(|_, piece| {
            let is_next = kept_until == Some(piece.range.start) && piece.fetched.peek().is_none();
            let is_wanted = is_next || self.sequences.wanted().any(|wanted| piece.meets(wanted));
            kept_until = is_wanted.then_some(piece.range.end);
            is_wanted
        });
    }

    fn fetch_ahead(
        &mut self,
        reader: &FileReader,
        read: &Range<u64>,
        until: u64,
        take: impl Fn(u64) -> Option<BudgetShare>,
    ) {
        let size = reader.size();
        let end = until.next_multiple_of(PIECE_MIN).min(size);
        // Start fetching at the read's offset. Data before it is kept for requests that arrive late, but is
        // not fetched for them.
        let mut at = read.start;
        while at < end {
            if let Some(piece) = self.at(at) {
                at = piece.range.end;
                continue;
            }
            let next = self.fetched.range(at..).next().map_or(size, |(&start, _)| start);
            let aligned = at - at % PIECE_MIN;
            // The remainder of a small file is fetched in one piece, without ramping up from short pieces.
            let length = if end == size && size <= PIECE_MAX {
                size
            } else {
                piece_bytes(aligned, until.saturating_sub(read.end))
            };
            let wanted = at..next.min(aligned + length);
            if wanted.end > end {
                break;
            }
            let Some(part) = take((wanted.end - at).next_multiple_of(PIECE_MIN)) else {
                counter!("eggs_mount_read_ahead_denied_total").increment(1);
                break;
            };
            self.fetched.insert(at, fetch(reader.clone(), wanted, part));
        }
    }

    /// Returns whether programs have stopped reading this version. A waiting read counts as activity, because
    /// on a saturated link one read can take longer than the idle timeout.
    pub fn is_unread(&mut self, now: Instant) -> bool {
        if self.fetched.values().any(ReadAheadPiece::is_awaited) {
            self.used_at = Some(now);
        }
        self.used_at.is_some_and(|at| now.saturating_duration_since(at) > UNREAD_FOR)
    }

    fn at(&self, offset: u64) -> Option<&ReadAheadPiece> {
        let (_, piece) = self.fetched.range(..=offset).next_back()?;
        piece.range.contains(&offset).then_some(piece)
    }

    fn covering(&self, mut range: Range<u64>) -> Option<Vec<ReadAheadPiece>> {
        let mut found = Vec::new();
        while !range.is_empty() {
            let piece = self.at(range.start)?;
            range.start = piece.range.end;
            found.push(piece.clone());
        }
        Some(found)
    }
}

fn fetch(reader: FileReader, range: Range<u64>, part: BudgetShare) -> ReadAheadPiece {
    let offset = range.start;
    let length = range.end - range.start;
    let fetching = async move {
        let read = reader.read_chunks(offset, length as usize).await;
        read.inspect(|_| counter!("eggs_mount_read_ahead_bytes_total").increment(length))
    };
    let fetching = AbortOnDropHandle::new(tokio::spawn(fetching.in_current_span()));
    let task = fetching.abort_handle();
    let fetched = async move {
        let ended = |error| ClientError::Local { what: "reading ahead".to_owned(), error: Arc::new(error) };
        let read = fetching.await.map_err(|error| ended(std::io::Error::other(error)))?;
        // The budget is released when the piece is dropped, not when the fetch completes.
        read.map(|chunks| Arc::new(BudgetedChunks { chunks, _part: part }))
    };
    ReadAheadPiece { range, fetched: fetched.boxed().shared(), task }
}

/// Fetched bytes, together with their share of the budget.
#[derive(Debug)]
struct BudgetedChunks {
    chunks: Vec<Bytes>,
    _part: BudgetShare,
}

/// Waits for the given read-ahead pieces, and returns the bytes of `range`, which they cover.
pub(super) async fn chunks_of(pieces: Vec<ReadAheadPiece>, range: Range<u64>) -> Result<Vec<Bytes>> {
    let mut chunks = Vec::new();
    for piece in pieces {
        let fetched = piece.fetched.await?;
        let mut start = piece.range.start;
        for chunk in &fetched.chunks {
            let within = |at: u64| at.saturating_sub(start).min(chunk.len() as u64) as usize;
            let wanted = within(range.start)..within(range.end);
            if !wanted.is_empty() {
                chunks.push(chunk.slice(wanted));
            }
            start += chunk.len() as u64;
        }
    }
    Ok(chunks)
}
