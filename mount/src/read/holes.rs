//! Where a file has spans of zeros, which take no room: for programs that copy or pack sparse files.

use std::ops::Range;

use eggs_client::Span;
use eggs_mount_core::Errno;
use eggs_proto::limits::CLASS_EMPTY;

/// The holes of a version.
#[derive(Debug)]
pub(crate) struct Holes {
    /// In order. Neighbours are one.
    holes: Vec<Range<u64>>,
    size: u64,
}

impl Holes {
    pub fn new(spans: &[Span], size: u64) -> Holes {
        let mut holes: Vec<Range<u64>> = Vec::new();
        for span in spans.iter().filter(|span| span.storage_class == u32::from(CLASS_EMPTY)) {
            let end = span.offset.saturating_add(span.size.into());
            match holes.last_mut() {
                Some(last) if last.end == span.offset => last.end = end,
                _ => holes.push(span.offset..end),
            }
        }
        Holes { holes, size }
    }

    /// Of a file about which nothing is known.
    pub fn none(size: u64) -> Holes {
        Holes { holes: Vec::new(), size }
    }

    /// The first data from `offset` on, or the first hole. There is one behind the end of every file.
    pub fn seek(&self, offset: u64, to_data: bool) -> Result<u64, Errno> {
        if offset >= self.size {
            return Err(Errno::NXIO);
        }
        let next = self.holes.iter().find(|hole| hole.end > offset);
        match next {
            Some(hole) if to_data && hole.start <= offset => {
                Some(hole.end).filter(|&end| end < self.size).ok_or(Errno::NXIO)
            }
            _ if to_data => Ok(offset),
            Some(hole) => Ok(hole.start.max(offset)),
            None => Ok(self.size),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_holes_are_found() {
        let span = |offset, size, storage_class| Span { offset, size, storage_class, ..Span::default() };
        let data = 3;
        let spans = [span(0, 10, data), span(10, 5, 0), span(15, 5, 0), span(20, 10, data), span(30, 10, 0)];
        let holes = Holes::new(&spans, 40);
        for (offset, next_data, next_hole) in
            [(0, Ok(0), Ok(10)), (12, Ok(20), Ok(12)), (20, Ok(20), Ok(30)), (30, Err(Errno::NXIO), Ok(30))]
        {
            assert_eq!(
                (holes.seek(offset, true), holes.seek(offset, false)),
                (next_data, next_hole),
                "{offset}"
            );
        }
        assert_eq!(holes.seek(40, false), Err(Errno::NXIO));
        assert_eq!((Holes::none(7).seek(3, true), Holes::none(7).seek(3, false)), (Ok(3), Ok(7)));
    }
}
