//! Decides which part of an erased record is punched out of its segment, so that the hole really frees space
//! (ADR 0019).
//!
//! Btrfs frees an extent only when no byte of it is in use, and it puts all records of one write into one
//! extent. On btrfs, a long record is therefore given an extent of its own before it is written. A short
//! record is not punched, and counts as dead space until its segment is compacted.

use std::ops::Range;

use crate::index::Location;
use crate::record::{ALIGNED_BYTES_MIN, PAGE_BYTES};

/// The granularity at which a file system frees the space of holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoleGranularity {
    /// Every page of a hole is freed, as on ext4 and XFS.
    Pages,
    /// Only whole extents are freed, as on btrfs.
    Extents,
}

impl HoleGranularity {
    /// Returns the range to allocate with a separate call before a record is written, so that the record gets
    /// its own file system extent. The write that contains the record begins at `write_offset`.
    ///
    /// The range includes the page of the header, so that a hard disk reads the record with one seek. Erasing
    /// overwrites the header, which moves that page to another extent. The last partial page belongs to the
    /// next record.
    pub fn own_extent(self, place: Location, write_offset: u32) -> Option<Range<u32>> {
        if self == HoleGranularity::Pages {
            return None;
        }
        let header_page = place.offset - place.offset % PAGE_BYTES;
        let start = header_page.max(write_offset.next_multiple_of(PAGE_BYTES));
        Some(start..self.hole(place)?.end)
    }

    /// Returns the range of the segment file in which to punch a hole after a record was erased.
    pub fn hole(self, place: Location) -> Option<Range<u32>> {
        if self == HoleGranularity::Extents && place.size < ALIGNED_BYTES_MIN {
            return None;
        }
        place.extent().hole().map(|(start, end)| start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn each_hole_has_its_own_extent_after_the_header_page(
            first in 0u32..1000,
            sizes in proptest::collection::vec(1u32..200_000, 1..10),
        ) {
            let write_offset = first * 64;
            let mut offset = write_offset;
            let mut allocated = write_offset;
            for size in sizes {
                let place = Location { segment: 0, offset, size, crc: 0 };
                prop_assert_eq!(HoleGranularity::Pages.own_extent(place, write_offset), None);
                let extent = HoleGranularity::Extents.own_extent(place, write_offset);
                let hole = HoleGranularity::Extents.hole(place);
                prop_assert_eq!(hole.is_some(), size >= ALIGNED_BYTES_MIN);
                prop_assert_eq!(extent.is_some(), hole.is_some());
                if let Some((extent, hole)) = extent.zip(hole) {
                    prop_assert!(extent.start >= allocated);
                    prop_assert!([hole.start, hole.start - PAGE_BYTES].contains(&extent.start));
                    prop_assert_eq!(extent.end, hole.end);
                    allocated = extent.end;
                }
                offset = place.extent().end;
            }
        }
    }
}
