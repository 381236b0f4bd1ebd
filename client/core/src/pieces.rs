//! Files that borrow bytes of other files: how they are read, planned and published (docs/internals/adr/0045).
//!
//! A [`Catalog`] caches what the shards have said of some files. Whatever uses it returns a result, or says what it [`Need`]s. The
//! caller fetches that, adds it and calls again. If a lender is gone or blocks have moved, it calls [`Catalog::forget`] first.
//!
//! - To read: [`Catalog::extents`], then the [`reads`] of these.
//! - To write: store new bytes in the file's own spans, and tell a [`Recipe`] of all else. Append the [`Plan::copies`] of its plan to
//!   those spans, and send the requests that [`Lending`] names.

mod catalog;
mod extents;
mod holes;
mod lending;
mod plan;
mod sums;
mod written;

use std::ops::Range;

use eggs_proto::{InodeId, pb};

use crate::crc::Crc;
use crate::span::SpanError;

pub use catalog::{Catalog, Lack, Need};
pub use extents::{Extent, SpanRange, SpanRead, reads};
pub use lending::{LenderGone, Lending, LendingStep};
pub use plan::{INLINE_CHANGE_BYTES_MAX, Limits, Plan, Recipe};
pub use sums::CutCell;

/// A reader follows this many lenders in a row, which ends a circle. Writers stay far below.
const HOPS_MAX: u32 = 128;

/// Why the metadata of a file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PieceError {
    #[error(transparent)]
    Span(#[from] SpanError),
    #[error("the pieces of inode {0} do not have its size and CRC")]
    Pieces(InodeId),
    #[error("a piece reaches beyond the end of inode {0}")]
    Beyond(InodeId),
    #[error("more than {HOPS_MAX} files borrow from each other in a row")]
    TooDeep,
    #[error("the bytes that were copied do not have the CRC of their pieces")]
    Copied,
    /// No fault: [`Catalog::forget`], and ask again.
    #[error("inode {0} has lost its pieces")]
    Restriped(InodeId),
}

/// Where the bytes of a piece are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Zeros,
    /// In the file's own spans.
    Own,
    /// In the contents of another file.
    Lender(InodeId),
}

/// A range of a file. Each position comes with the CRC of all bytes before it, so pieces are cut and joined without reading (CL-31).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// The bytes of the file before this piece.
    pub start: Crc,
    /// Its own bytes.
    pub sum: Crc,
    pub source: Source,
    /// The bytes of the source before these.
    pub before: Crc,
    /// How many more lenders a read may pass. 0: the source stores these bytes.
    pub depth: u32,
}

impl Piece {
    /// `None` if it is empty, or ends beyond the largest offset.
    fn from_wire(start: Crc, piece: &pb::Piece) -> Option<Piece> {
        start.length.max(piece.source_offset).checked_add(piece.size).filter(|_| piece.size > 0)?;
        let source = match (piece.zeros, piece.lender) {
            (true, _) => Source::Zeros,
            (false, 0) => Source::Own,
            (false, lender) => Source::Lender(InodeId(lender)),
        };
        let sum = Crc::new(piece.crc, piece.size);
        let before = Crc::new(piece.crc_before, piece.source_offset);
        Some(Piece { start, sum, source, before, depth: piece.depth.min(HOPS_MAX) })
    }

    fn to_wire(self) -> pb::Piece {
        pb::Piece {
            size: self.sum.length,
            crc: self.sum.value,
            lender: self.lender().map_or(0, |lender| lender.0),
            zeros: self.source == Source::Zeros,
            source_offset: self.before.length,
            crc_before: self.before.value,
            depth: self.depth,
        }
    }

    fn lender(&self) -> Option<InodeId> {
        match self.source {
            Source::Lender(lender) => Some(lender),
            Source::Zeros | Source::Own => None,
        }
    }

    /// The offset of the first byte after it.
    fn end(&self) -> u64 {
        self.start.length + self.sum.length
    }

    fn in_source(&self) -> Range<u64> {
        self.before.length..self.before.length + self.sum.length
    }

    /// What it has between two positions of its file.
    fn cut(mut self, from: Crc, to: Crc) -> Piece {
        if to.length < self.end() {
            self.sum = to.after(self.start);
        }
        if from.length > self.start.length {
            let skipped = from.after(self.start);
            (self.start, self.sum) = (from, self.sum.after(skipped));
            if self.source != Source::Zeros {
                self.before = self.before.then(skipped);
            }
        }
        self
    }
}

/// The size and CRC of a file up to the end of the last of these pieces.
fn total(pieces: &[Piece]) -> Crc {
    pieces.last().map_or_else(Crc::default, |last| last.start.then(last.sum))
}

/// How many lenders in a row a read of these pieces may pass.
fn depth(pieces: &[Piece]) -> u32 {
    pieces.iter().filter(|piece| piece.lender().is_some()).map(|piece| piece.depth + 1).max().unwrap_or(0)
}

/// The pieces that have bytes of a range, which is not empty.
fn touched<'a>(pieces: &'a [Piece], range: &Range<u64>) -> &'a [Piece] {
    let rest = &pieces[pieces.partition_point(|piece| piece.end() <= range.start)..];
    &rest[..rest.partition_point(|piece| piece.start.length < range.end)]
}

/// What the pieces have between two positions of their file.
fn between(pieces: &[Piece], from: Crc, to: Crc) -> impl Iterator<Item = Piece> {
    touched(pieces, &(from.length..to.length)).iter().map(move |piece| piece.cut(from, to))
}

/// Appends a piece, wherever it began before. It joins the last one if it continues that.
fn push(pieces: &mut Vec<Piece>, piece: Piece) {
    match pieces.last_mut() {
        Some(last)
            if (last.source, last.depth) == (piece.source, piece.depth)
                && (piece.source == Source::Zeros || last.in_source().end == piece.before.length) =>
        {
            last.sum = last.sum.then(piece.sum);
        }
        _ => pieces.push(Piece { start: total(pieces), ..piece }),
    }
}

/// How many bytes each lender gives, the fewest first.
fn lent_bytes<'a>(pieces: impl IntoIterator<Item = &'a Piece>) -> Vec<(u64, InodeId)> {
    let mut lent = std::collections::BTreeMap::new();
    for (lender, piece) in pieces.into_iter().filter_map(|piece| Some((piece.lender()?, piece))) {
        *lent.entry(lender).or_default() += piece.sum.length;
    }
    let mut lent = lent.into_iter().map(|(lender, bytes)| (bytes, lender)).collect::<Vec<_>>();
    lent.sort_unstable();
    lent
}

#[cfg(test)]
mod tests;
