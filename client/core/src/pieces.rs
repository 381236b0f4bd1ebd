//! Reading, planning and publishing files that share (borrow) byte ranges of other files
//! (docs/internals/adr/0045). Such a file is a list of ranges (*pieces*), and a file whose data it shares is
//! a *lender*.
//!
//! A [`Catalog`] caches metadata from the shards for a set of files. Every function that uses it either
//! returns a result or reports what it [`Need`]s. The caller fetches that metadata, adds it to the catalog
//! and calls again. If a lender was deleted or blocks have moved, the caller calls [`Catalog::forget`] first.
//!
//! - To read, call [`Catalog::extents`], and then perform the [`reads`] for those extents.
//! - To write, store new bytes in the file's own spans, and describe everything else in a [`Recipe`]. Append
//!   the [`Plan::copies`] of its plan to those spans, and send the requests that [`Lending`] returns.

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

/// Maximum length of the chain of source files (lenders) that a reader follows to find shared data, so that a
/// cycle terminates. Writers stay far below this limit.
const HOPS_MAX: u32 = 128;

/// Why the metadata of a file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PieceError {
    #[error(transparent)]
    Span(#[from] SpanError),
    #[error("the pieces of inode {0} do not match its size and CRC")]
    Pieces(InodeId),
    #[error("a piece reaches beyond the end of inode {0}")]
    Beyond(InodeId),
    #[error("a chain of shared references is longer than {HOPS_MAX} files")]
    TooDeep,
    #[error("the copied bytes do not match the CRC of their pieces")]
    Copied,
    /// The file was restriped. This is not corruption: call [`Catalog::forget`] and retry.
    #[error("inode {0} was restriped and no longer consists of pieces")]
    Restriped(InodeId),
}

/// Where the bytes of one range (piece) of a file are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Zeros,
    /// The file's own spans.
    Own,
    /// The contents of another file.
    Lender(InodeId),
}

/// One range of a file that may share data with other files. Each position includes the CRC of all bytes
/// before it, so that ranges (pieces) can be split and joined without reading data (CL-31).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Length and CRC of the file's bytes before this piece.
    pub start: Crc,
    /// Length and CRC of the piece's own bytes.
    pub sum: Crc,
    pub source: Source,
    /// Length and CRC of the source's bytes before the range that this piece refers to.
    pub before: Crc,
    /// Maximum number of further source files (lenders) that a read of this range passes through. 0 means
    /// that the immediate source stores the bytes itself.
    pub depth: u32,
}

impl Piece {
    /// Converts a piece from the wire format. Returns `None` if it is empty or ends beyond the largest
    /// offset.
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

    /// Returns the offset of the first byte after this piece.
    fn end(&self) -> u64 {
        self.start.length + self.sum.length
    }

    fn in_source(&self) -> Range<u64> {
        self.before.length..self.before.length + self.sum.length
    }

    /// Returns the part of this piece that lies between two positions of its file.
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

/// Returns the size and CRC of a file up to the end of the last of `pieces`.
fn total(pieces: &[Piece]) -> Crc {
    pieces.last().map_or_else(Crc::default, |last| last.start.then(last.sum))
}

/// Returns the length of the longest chain of source files (lenders) that a read of `pieces` may pass
/// through.
fn depth(pieces: &[Piece]) -> u32 {
    pieces.iter().filter(|piece| piece.lender().is_some()).map(|piece| piece.depth + 1).max().unwrap_or(0)
}

/// Returns the pieces that overlap `range`, which must not be empty.
fn touched<'a>(pieces: &'a [Piece], range: &Range<u64>) -> &'a [Piece] {
    let rest = &pieces[pieces.partition_point(|piece| piece.end() <= range.start)..];
    &rest[..rest.partition_point(|piece| piece.start.length < range.end)]
}

/// Returns the parts of `pieces` that lie between two positions of their file.
fn between(pieces: &[Piece], from: Crc, to: Crc) -> impl Iterator<Item = Piece> {
    touched(pieces, &(from.length..to.length)).iter().map(move |piece| piece.cut(from, to))
}

/// Appends `piece` to the list, ignoring its previous offset in the file. It is merged with the last piece if
/// the two are adjacent in the same source.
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

/// Returns the number of bytes that `pieces` share from each source file (lender), in ascending order of that
/// number.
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
