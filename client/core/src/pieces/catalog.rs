//! What a client remembers of the pieces and spans of some files, checked when it comes in (CL-6, CL-30).
//!
//! Contents never change, so nothing here becomes wrong. It can only lead to blocks or lenders that are gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use eggs_proto::limits::PIECES_MAX;
use eggs_proto::{InodeId, pb};

use super::written::Written;
use super::{CutCell, HOPS_MAX, Piece, PieceError, Source, depth, lent_bytes, total};
use crate::crc::Crc;
use crate::layout::Rules;
use crate::span::{Body, SpanError, StoredSpan, check_page};

/// Files are dropped that were not used while this many bytes of metadata came in.
const TRIM_BYTES: usize = 1 << 20;
/// The spans of one file that survive a trim …
pub(super) const SPANS_MAX: usize = 2048;
/// … and its CRCs inside of cells. As many are kept for pages, which are those of 256 MiB.
pub(super) const CUTS_MAX: usize = 1 << 16;
/// About the memory of a file with one short span.
pub(super) const FILE_BYTES: usize = 1024;

/// What must be fetched, and added to the catalog.
#[derive(Debug, Clone)]
pub enum Need {
    /// `OpenMany`, for [`Catalog::add_file`].
    File(InodeId),
    /// For [`Catalog::add_pieces`].
    Pieces { file: InodeId, offset: u64 },
    /// For [`Catalog::add_spans`].
    Spans { file: InodeId, offset: u64 },
    /// For [`Catalog::add_cell`].
    Cell(CutCell),
}

/// Why the catalog has no answer.
#[derive(Debug, Clone)]
pub enum Lack {
    /// These can be fetched at the same time.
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

/// Gathers the needs of several questions: each cell once, and one request for each file.
#[derive(Default)]
pub(super) struct Needs(BTreeMap<(InodeId, Option<u64>), Need>);

impl Needs {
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

/// The pieces and spans of a file and of its lenders, as far as they were needed recently.
#[derive(Debug, Default)]
pub struct Catalog {
    pub(super) files: BTreeMap<InodeId, KnownFile>,
    /// Bytes that came in since the last trim.
    pub(super) added: usize,
}

#[derive(Debug, Default)]
pub(super) struct KnownFile {
    pub sum: Crc,
    pub hole_bytes: u64,
    /// When it was opened. Empty if this client has written it, or may not know them.
    areas: Vec<u64>,
    /// `None`: its spans are its contents.
    pub composition: Option<pb::Composition>,
    /// From the first on.
    pub pieces: Arc<Vec<Piece>>,
    pub depth: u32,
    /// The lender that gives the most bytes, unless the file stores more itself.
    base: Option<InodeId>,
    pub spans: BTreeMap<u64, Arc<StoredSpan>>,
    /// The CRC of its spans up to the end of each, from the first on …
    pub span_ends: Vec<Crc>,
    /// … and up to offsets inside of cells that were asked for, …
    pub cuts: BTreeMap<u64, u32>,
    /// … and up to the pages of those cells. No question waits for these, so they can go at any time.
    pub pages: BTreeMap<u64, u32>,
    /// If this client has written it. Then its own bytes come from here.
    pub written: Option<Written>,
    pub is_used: bool,
}

impl KnownFile {
    pub fn written(sum: Crc, composition: Option<pb::Composition>, written: Written) -> KnownFile {
        KnownFile { sum, composition, written: Some(written), is_used: true, ..KnownFile::default() }
    }

    /// The size and CRC of its spans.
    pub fn own(&self) -> Crc {
        self.composition.map_or(self.sum, |sums| Crc::new(sums.own_crc, sums.own_size))
    }

    /// The span that has a byte of the spans.
    pub fn span(&self, file: InodeId, offset: u64) -> Result<Arc<StoredSpan>, Lack> {
        match self.written.as_ref().and_then(|written| written.part(offset)) {
            Some(part) => Ok(part.clone()),
            None => self.stored_span(file, offset),
        }
    }

    /// The same, as the cluster has it.
    fn stored_span(&self, file: InodeId, offset: u64) -> Result<Arc<StoredSpan>, Lack> {
        match self.spans.range(..=offset).next_back() {
            Some((_, span)) if offset < span.end() => Ok(span.clone()),
            _ => Err(Need::Spans { file, offset }.into()),
        }
    }

    /// Where the pieces that have come end, if more must come.
    fn missing_pieces(&self) -> Option<u64> {
        let end = self.pieces.last().map_or(0, Piece::end);
        (self.composition.is_some() && end < self.sum.length).then_some(end)
    }

    /// Returns the memory that they take.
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

    /// Returns about the memory that they take.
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
    /// Adds a file as `OpenMany` or `Walk` has described it.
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
        // Another read may have added it, and more of its pieces.
        self.files.entry(file).or_insert(known);
        Ok(())
    }

    /// Adds the answer to [`Need::Pieces`].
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

    /// Adds the answer to [`Need::Spans`].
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
        // The file may be cut elsewhere than it was.
        known.spans.retain(|at, _| !(first.offset..last.end()).contains(at));
        self.added += known.add_spans(spans);
        Ok(())
    }

    /// Drops all that repair or restriping can change.
    pub fn forget(&mut self) {
        self.files.retain(|_, known| known.composition.is_none());
        self.files.values_mut().for_each(|known| known.spans.clear());
    }

    /// Drops what was not used recently. Call this before a new question, not between the tries of one.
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

    /// A file with all its pieces, of which the caller wants bytes up to `end`.
    pub(super) fn file(&mut self, file: InodeId, end: u64) -> Result<&mut KnownFile, Lack> {
        let known = self.files.get_mut(&file).ok_or(Need::File(file))?;
        known.is_used = true;
        match known.missing_pieces() {
            _ if end > known.sum.length => Err(PieceError::Beyond(file).into()),
            Some(offset) => Err(Need::Pieces { file, offset }.into()),
            None => Ok(known),
        }
    }

    /// Whether all of these files are in all of these areas. One that this client has written counts as inside, which saves a request.
    pub(super) fn are_in(&self, files: &[InodeId], areas: &[u64]) -> Result<bool, Lack> {
        if areas.is_empty() {
            return Ok(true);
        }
        let mut needs = Needs::default();
        let mut are_in = true;
        for &file in files {
            let known = needs.note(self.files.get(&file).ok_or(Lack::from(Need::File(file))))?;
            are_in &= known.is_none_or(|known| {
                known.written.is_some() || areas.iter().all(|area| known.areas.contains(area))
            });
        }
        if are_in { needs.none().map(|()| true) } else { Ok(false) }
    }

    /// The pieces of a file; none if its spans are its contents.
    pub fn pieces(&mut self, file: InodeId) -> Result<Arc<Vec<Piece>>, Lack> {
        Ok(self.file(file, 0)?.pieces.clone())
    }

    /// Whether a file is stored as `rules` would store it. To take the same time at any size, this judges by a page of the spans of the
    /// file, of the lender that gives it the most, and so on.
    pub fn is_stored_by(&mut self, mut file: InodeId, rules: &Rules) -> Result<bool, Lack> {
        for _ in 0..=HOPS_MAX {
            let known = self.file(file, 0)?;
            let is_written_by_them = known.written.as_ref().is_some_and(|written| *written.rules == *rules);
            if known.own().length > 0 && !is_written_by_them {
                known.stored_span(file, 0)?;
            }
            match (known.spans.values().all(|span| span.follows(rules)), known.base) {
                (true, Some(base)) => file = base,
                (follows, _) => return Ok(follows),
            }
        }
        Err(PieceError::TooDeep.into())
    }
}
