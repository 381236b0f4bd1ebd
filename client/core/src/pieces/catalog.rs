//! A client's cache of the shared ranges (pieces) and spans of some files. Metadata is validated when it is
//! added (CL-6, CL-30).
//!
//! File contents are immutable, so cached metadata never becomes wrong. At worst it refers to blocks or
//! source files (lenders) that no longer exist.

use std::collections::BTreeMap;
use std::sync::Arc;

use eggs_proto::limits::{PIECES_MAX, WAITING_FILE_BYTES_MAX};
use eggs_proto::{InodeId, pb};

use super::written::WrittenContents;
use super::{CutCell, HOPS_MAX, Piece, PieceError, Source, depth, lent_bytes, total};
use crate::crc::Crc;
use crate::layout::Rules;
use crate::span::{Body, SpanError, StoredSpan, check_page};

/// Amount of new metadata, in bytes, that is cached between two eviction passes (trims). A pass evicts the
/// files that were not used since the previous pass.
const TRIM_BYTES: usize = 1 << 20;
/// Maximum number of cached spans that a file keeps during an eviction pass (trim). A file with more loses
/// all of them.
pub(super) const SPANS_MAX: usize = 2048;
/// Maximum number of cached CRCs for offsets inside cells that a file keeps during an eviction pass (trim).
/// The same number of page CRCs is kept, which covers 256 MiB.
pub(super) const CUTS_MAX: usize = 1 << 16;
/// Approximate memory use of a cached file with one short span.
pub(super) const FILE_BYTES: usize = 1024;

/// Metadata that must be fetched and added to the catalog.
#[derive(Debug, Clone)]
pub enum Need {
    /// Fetch the file with `OpenMany`, and pass the result to [`Catalog::add_file`].
    File(InodeId),
    /// Fetch a page of the file's list of shared ranges (pieces), and pass it to [`Catalog::add_pieces`].
    Pieces { file: InodeId, offset: u64 },
    /// Fetch a page of spans, and pass it to [`Catalog::add_spans`].
    Spans { file: InodeId, offset: u64 },
    /// Read a cell, and pass it to [`Catalog::add_cell`].
    Cell(CutCell),
}

/// Why the catalog cannot answer a query.
#[derive(Debug, Clone)]
pub enum Lack {
    /// Metadata is missing. All of the listed items can be fetched concurrently.
    Needs(Vec<Need>),
    Corrupt(PieceError),
}

impl Need {
    pub fn file(&self) -> InodeId {
        match self {
            Need::File(file) | Need::Pieces { file, .. } | Need::Spans { file, .. } => *file,
            Need::Cell(cell) => cell.bytes.file,
        }
    }
}

impl From<Need> for Lack {
    fn from(need: Need) -> Lack {
        Lack::Needs(vec![need])
    }
}

impl From<PieceError> for Lack {
    fn from(error: PieceError) -> Lack {
        Lack::Corrupt(error)
    }
}

/// Collects the metadata fetches that several queries need. Each cell is listed once, and each file gets at
/// most one other request.
#[derive(Default)]
pub(super) struct PendingFetches(BTreeMap<(InodeId, Option<u64>), Need>);

impl PendingFetches {
    pub fn note<T>(&mut self, answer: Result<T, Lack>) -> Result<Option<T>, Lack> {
        let Err(Lack::Needs(needs)) = answer else { return answer.map(Some) };
        for need in needs {
            let key =
                (need.file(), if let Need::Cell(cell) = &need { Some(cell.before.length) } else { None });
            match (self.0.get_mut(&key), need) {
                (Some(Need::Cell(noted)), Need::Cell(cell)) => noted.cuts.extend(cell.cuts),
                (Some(_), _) => {}
                (None, need) => drop(self.0.insert(key, need)),
            }
        }
        Ok(None)
    }

    pub fn none(self) -> Result<(), Lack> {
        if self.0.is_empty() { Ok(()) } else { Err(Lack::Needs(self.0.into_values().collect())) }
    }
}

/// Cache of the recently needed shared ranges (pieces) and spans of a file, and of the source files whose
/// data it shares (lenders).
#[derive(Debug, Default)]
pub struct Catalog {
    pub(super) files: BTreeMap<InodeId, KnownFile>,
    /// Bytes of metadata that were added to the cache since the last eviction pass (trim).
    pub(super) added: usize,
}

#[derive(Debug, Default)]
pub(super) struct KnownFile {
    pub sum: Crc,
    pub hole_bytes: u64,
    /// The access areas (trees with grants) that the file was in when it was opened. Empty if this client
    /// wrote the file, or is not allowed to know the areas.
    areas: Vec<u64>,
    /// A summary of the file's shared ranges (pieces) and its own spans. `None` for an ordinary file, whose
    /// spans are its contents.
    pub composition: Option<pb::Composition>,
    /// The shared ranges (pieces) of the file that have been fetched so far, starting with the first.
    pub pieces: Arc<Vec<Piece>>,
    pub depth: u32,
    /// The source file (lender) that provides the most bytes of this file, or `None` if this file stores more
    /// bytes itself.
    base: Option<InodeId>,
    pub spans: BTreeMap<u64, Arc<StoredSpan>>,
    /// Cumulative CRC of the file's spans up to the end of each span, starting with the first.
    pub span_ends: Vec<Crc>,
    /// Cumulative CRCs of the file's spans up to the requested offsets inside cells.
    pub cuts: BTreeMap<u64, u32>,
    /// Cumulative CRCs up to the page boundaries in the cells of `cuts`. No query waits for these CRCs, so
    /// they can be dropped at any time.
    pub pages: BTreeMap<u64, u32>,
    /// The contents that this client wrote, if it wrote the file. The file's own, unshared bytes are then
    /// read from here.
    pub written: Option<WrittenContents>,
    pub is_used: bool,
}

impl KnownFile {
    pub fn written(sum: Crc, composition: Option<pb::Composition>, written: WrittenContents) -> KnownFile {
        KnownFile { sum, composition, written: Some(written), is_used: true, ..KnownFile::default() }
    }

    /// Returns the size and CRC of the file's own spans.
    pub fn own(&self) -> Crc {
        self.composition.map_or(self.sum, |sums| Crc::new(sums.own_crc, sums.own_size))
    }

    /// Returns the span that contains the byte at `offset` of the file's own spans.
    pub fn span(&self, file: InodeId, offset: u64) -> Result<Arc<StoredSpan>, Lack> {
        match self.written.as_ref().and_then(|written| written.part(offset)) {
            Some(part) => Ok(part.clone()),
            None => self.stored_span(file, offset),
        }
    }

    /// Returns the span that contains `offset` as the cluster stores it, ignoring `written`.
    fn stored_span(&self, file: InodeId, offset: u64) -> Result<Arc<StoredSpan>, Lack> {
        match self.spans.range(..=offset).next_back() {
            Some((_, span)) if offset < span.end() => Ok(span.clone()),
            _ => Err(Need::Spans { file, offset }.into()),
        }
    }

    /// Returns whether this is a plain file that is stored inline, although `rules` would store it in blocks.
    fn may_be_waiting(&self, rules: &Rules) -> bool {
        let sizes = u64::from(rules.inline_bytes_max()) + 1..=WAITING_FILE_BYTES_MAX.into();
        let is_inline = |span: &Arc<StoredSpan>| matches!(span.body, Body::Inline(_));
        self.composition.is_none() && sizes.contains(&self.sum.length) && self.spans.values().all(is_inline)
    }

    /// Returns the file offset up to which the list of shared ranges (pieces) has been fetched, or `None` if
    /// the list is complete.
    fn missing_pieces(&self) -> Option<u64> {
        let end = self.pieces.last().map_or(0, Piece::end);
        (self.composition.is_some() && end < self.sum.length).then_some(end)
    }

    /// Validates and appends a page of the file's shared ranges (pieces). Returns the memory that they use.
    pub fn add_pieces(&mut self, file: InodeId, page: &[pb::Piece]) -> Result<usize, PieceError> {
        let own_size = self.own().length;
        let is_inside = |piece: &Piece| piece.source != Source::Own || piece.in_source().end <= own_size;
        let pieces = Arc::make_mut(&mut self.pieces);
        for piece in page {
            let piece = Piece::from_wire(total(pieces), piece).filter(is_inside);
            pieces.push(piece.filter(|_| pieces.len() < PIECES_MAX).ok_or(PieceError::Pieces(file))?);
        }
        if self.composition.is_some() && self.missing_pieces().is_none() {
            if total(&self.pieces) != self.sum {
                return Err(PieceError::Pieces(file));
            }
            self.depth = depth(&self.pieces);
            self.base = lent_bytes(&*self.pieces).pop().filter(|most| most.0 > own_size).map(|most| most.1);
        }
        Ok(page.len() * size_of::<Piece>())
    }

    /// Adds spans. Returns the approximate memory that they use.
    fn add_spans(&mut self, spans: Vec<StoredSpan>) -> usize {
        let body_bytes = |span: &StoredSpan| match &span.body {
            Body::Zeros => 0,
            Body::Inline(bytes) => bytes.len(),
            Body::Blocks { layout, blocks } => size_of_val(&blocks[..]) + blocks.len() * layout.stripes() * 4,
        };
        let bytes = size_of_val(&spans[..]) + spans.iter().map(body_bytes).sum::<usize>();
        self.spans.extend(spans.into_iter().map(|span| (span.offset, Arc::new(span))));
        bytes
    }
}

impl Catalog {
    /// Adds a file from the reply to `OpenMany` or `Walk`.
    pub fn add_file(&mut self, file: InodeId, opened: pb::Opened) -> Result<(), PieceError> {
        let attributes = opened.attributes.unwrap_or_default();
        let sum = Crc::new(attributes.crc.unwrap_or_default(), attributes.size);
        let plain =
            pb::Composed { spans: opened.spans, all_spans: opened.all_spans, ..pb::Composed::default() };
        let pb::Composed { composition, pieces, spans, all_spans } = opened.composed.unwrap_or(plain);
        let mut known = KnownFile { sum, composition, is_used: true, ..KnownFile::default() };
        known.hole_bytes = attributes.hole_bytes.min(attributes.size);
        known.areas = attributes.areas;
        let spans = check_page(spans, 0, false, known.own().length, all_spans)?;
        self.added += FILE_BYTES + known.add_spans(spans) + known.add_pieces(file, &pieces)?;
        // Another read may already have added the file, with more of its pieces.
        self.files.entry(file).or_insert(known);
        Ok(())
    }

    /// Adds the reply for a [`Need::Pieces`].
    pub fn add_pieces(
        &mut self,
        file: InodeId,
        offset: u64,
        page: &pb::GetPiecesReply,
    ) -> Result<(), PieceError> {
        let known = self.files.get_mut(&file).filter(|known| known.missing_pieces() == Some(offset));
        let Some(known) = known else { return Ok(()) };
        let added = match page.composition {
            None => Err(PieceError::Restriped(file)),
            Some(_) if page.offset != offset || page.pieces.is_empty() => Err(PieceError::Pieces(file)),
            Some(_) => known.add_pieces(file, &page.pieces),
        };
        self.added += added.inspect_err(|_| drop(self.files.remove(&file)))?;
        Ok(())
    }

    /// Adds the reply for a [`Need::Spans`].
    pub fn add_spans(
        &mut self,
        file: InodeId,
        offset: u64,
        page: pb::GetSpansReply,
    ) -> Result<(), PieceError> {
        let Some(known) = self.files.get_mut(&file) else { return Ok(()) };
        if page.own_size.is_some() != known.composition.is_some() {
            self.files.remove(&file);
            return Err(PieceError::Restriped(file));
        }
        let size = known.own().length;
        let spans = check_page(page.spans, offset, true, size, !page.more)?;
        let (first, last) =
            spans.first().zip(spans.last()).ok_or(SpanError::End { reached: offset, size })?;
        // Drop the cached spans that start within this page's range, because the file's span boundaries may
        // have changed.
        known.spans.retain(|at, _| !(first.offset..last.end()).contains(at));
        self.added += known.add_spans(spans);
        Ok(())
    }

    /// Drops all metadata that repair or restriping can change.
    pub fn forget(&mut self) {
        self.files.retain(|_, known| known.composition.is_none());
        self.files.values_mut().for_each(|known| known.spans.clear());
    }

    /// Evicts metadata that was not used recently. Call this before a new query, not between the retries of a
    /// query.
    pub fn trim(&mut self) {
        if self.added < TRIM_BYTES {
            return;
        }
        self.added = 0;
        self.files.retain(|_, known| {
            if known.spans.len() > SPANS_MAX {
                known.spans.clear();
            }
            if known.cuts.len() > CUTS_MAX {
                known.cuts.clear();
            }
            std::mem::take(&mut known.is_used)
        });
    }

    /// Returns the cached metadata of a file, including its complete list of shared ranges (pieces). Checks
    /// that the file is at least `end` bytes long.
    pub(super) fn file(&mut self, file: InodeId, end: u64) -> Result<&mut KnownFile, Lack> {
        let known = self.files.get_mut(&file).ok_or(Need::File(file))?;
        known.is_used = true;
        match known.missing_pieces() {
            _ if end > known.sum.length => Err(PieceError::Beyond(file).into()),
            Some(offset) => Err(Need::Pieces { file, offset }.into()),
            None => Ok(known),
        }
    }

    /// Returns whether all `files` are in all of the access `areas`. A file that this client wrote is assumed
    /// to be in them, which saves a request.
    pub(super) fn are_in(&self, files: &[InodeId], areas: &[u64]) -> Result<bool, Lack> {
        if areas.is_empty() {
            return Ok(true);
        }
        let mut needs = PendingFetches::default();
        let mut are_in = true;
        for &file in files {
            let known = needs.note(self.files.get(&file).ok_or(Lack::from(Need::File(file))))?;
            are_in &= known.is_none_or(|known| {
                known.written.is_some() || areas.iter().all(|area| known.areas.contains(area))
            });
        }
        if are_in { needs.none().map(|()| true) } else { Ok(false) }
    }

    /// Returns the shared ranges (pieces) of a file. The list is empty for an ordinary file, whose spans are
    /// its contents.
    pub fn pieces(&mut self, file: InodeId) -> Result<Arc<Vec<Piece>>, Lack> {
        Ok(self.file(file, 0)?.pieces.clone())
    }

    /// Returns whether a file is stored as `rules` would store it. To take the same time for any file size,
    /// this checks only one page of the file's spans, then one page of the source file (lender) that provides
    /// most of its bytes, and so on.
    pub fn is_stored_by(&mut self, mut file: InodeId, rules: &Rules) -> Result<bool, Lack> {
        for _ in 0..=HOPS_MAX {
            let known = self.file(file, 0)?;
            let is_written_by_them = known.written.as_ref().is_some_and(|written| *written.rules == *rules);
            if known.own().length > 0 && !is_written_by_them {
                known.stored_span(file, 0)?;
            }
            // Only the writer of waiting contents knows the layout that they will get.
            if known.may_be_waiting(rules) && !is_written_by_them {
                return Ok(false);
            }
            match (known.spans.values().all(|span| span.follows(rules)), known.base) {
                (true, Some(base)) => file = base,
                (follows, _) => return Ok(follows),
            }
        }
        Err(PieceError::TooDeep.into())
    }
}
