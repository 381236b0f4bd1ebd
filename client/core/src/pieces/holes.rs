//! Counts the hole bytes of a new file that is composed of shared ranges (pieces), for `du` in a mount.
//!
//! Each file records how many of its bytes are holes. A new version subtracts the holes that it overwrites,
//! so the work grows with the size of the change and not with the size of the file. A source file without
//! holes needs no search.

use std::collections::BTreeMap;
use std::ops::Range;

use eggs_proto::InodeId;

use super::{Catalog, Extent, Lack, Piece, Source};

/// Maximum number of extents that one search for holes visits. Any bytes beyond those extents count as data,
/// not holes, in the new file.
const SEARCHED_MAX: usize = 1 << 16;

type FileRange = (InodeId, Range<u64>);

impl Catalog {
    /// Returns the number of hole bytes in `pieces`, excluding the file's own spans and the `copies` that are
    /// appended to them.
    pub(super) fn hole_bytes(&mut self, pieces: &[Piece], copies: &[FileRange]) -> Result<u64, Lack> {
        let mut zeros = 0;
        let mut borrowed: BTreeMap<InodeId, Vec<FileRange>> = BTreeMap::new();
        for piece in pieces {
            match piece.source {
                Source::Zeros => zeros += piece.sum.length,
                Source::Lender(file) => borrowed.entry(file).or_default().push((file, piece.in_source())),
                Source::Own => {}
            }
        }
        let mut holes = 0;
        for (file, ranges) in borrowed {
            holes += self.borrowed_holes(file, &ranges)?;
        }
        Ok(zeros + self.holes_without(holes, copies)?)
    }

    /// Returns the number of hole bytes in `ranges` of `file`. Searches either the ranges or the gaps between
    /// them, whichever are shorter.
    fn borrowed_holes(&mut self, file: InodeId, ranges: &[FileRange]) -> Result<u64, Lack> {
        let known = self.file(file, 0)?;
        let holes = known.hole_bytes;
        if holes == 0 {
            return Ok(0);
        }
        match gaps(file, known.sum.length, ranges).filter(|gaps| length(gaps) < length(ranges)) {
            Some(gaps) => Ok(self.holes_without(holes, &gaps)?.min(length(ranges))),
            None => self.length_of(ranges, |extent| extent.stored().is_none()),
        }
    }

    /// Returns `holes` minus the hole bytes in `ranges`.
    fn holes_without(&mut self, holes: u64, ranges: &[FileRange]) -> Result<u64, Lack> {
        if holes == 0 {
            return Ok(0);
        }
        let data = self.length_of(ranges, |extent| extent.stored().is_some())?;
        Ok(holes.saturating_sub(length(ranges) - data))
    }

    fn length_of(&mut self, ranges: &[FileRange], counts: fn(&&Extent) -> bool) -> Result<u64, Lack> {
        Ok(self.extents(ranges, SEARCHED_MAX)?.iter().filter(counts).map(Extent::length).sum())
    }
}

fn length(ranges: &[FileRange]) -> u64 {
    ranges.iter().map(|(_, range)| range.end - range.start).sum()
}

/// Returns the parts of a file outside `ranges`, or `None` if the ranges overlap or are out of order.
fn gaps(file: InodeId, size: u64, ranges: &[FileRange]) -> Option<Vec<FileRange>> {
    let starts = [0].into_iter().chain(ranges.iter().map(|(_, range)| range.end));
    let ends = ranges.iter().map(|(_, range)| range.start).chain([size]);
    starts.zip(ends).map(|(start, end)| (start <= end).then_some((file, start..end))).collect()
}
