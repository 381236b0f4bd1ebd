//! Read-ahead: when the reads of an open file are a sequence, and how much to fetch before it is asked for.
//!
//! A program's own reads are a sequence if each begins where the last one ended ([`Ahead::read_in_order`]). The kernel asks a mount for
//! several pieces at once, and not always in order. So its reads are one if each is near the end of those before ([`Ahead::read`]).

use std::ops::Range;

/// A read belongs to the sequence if it is at most this many reads away from its end.
const NEAR: u64 = 8;
/// Read-ahead begins with this read of a sequence.
const READS_MIN: u32 = 3;
/// What is fetched ahead is as long as what was read of the sequence, within these limits.
const AHEAD_MIN: u64 = 1 << 20;
const AHEAD_MAX: u64 = 32 << 20;
/// A new stream fetches at least this many reads ahead.
const FIRST_WINDOW_READS: u64 = 4;

/// A mount fetches ahead in pieces that are a multiple of this.
pub const PIECE_MIN: u64 = 1 << 20;
/// A piece costs a call to each of its blocks, however long it is.
const PIECE_MAX: u64 = 8 << 20;
/// What is fetched ahead has at least this many pieces, so that some arrive while others are read.
const PIECES_AHEAD_MIN: u64 = 4;

/// The length of the piece at `start`, for a sequence that is fetched `ahead` bytes ahead. A piece begins at a multiple of its length, so
/// that it does not straddle the usual spans and stripes.
pub fn piece_bytes(start: u64, ahead: u64) -> u64 {
    let wanted = (ahead / PIECES_AHEAD_MIN).clamp(PIECE_MIN, PIECE_MAX);
    1 << wanted.ilog2().min(start.trailing_zeros()).max(PIECE_MIN.ilog2())
}

/// The reads of one open file.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ahead {
    reads: u32,
    /// Where the sequence began, and where it has come to.
    began: u64,
    end: u64,
    /// Of the last read.
    length: u64,
}

impl Ahead {
    /// Takes in a read, and returns what should be in memory or on its way: from a little behind the sequence, for late reads, to
    /// where it may get soon. `None`: nothing but what is read, since it is no sequence yet.
    pub fn read(&mut self, range: Range<u64>, file_size: u64) -> Option<Range<u64>> {
        // With a distance of its own for short reads, random ones in a small file would often look like a sequence.
        let near = NEAR * range.end.saturating_sub(range.start).max(self.length);
        let is_near =
            range.start <= self.end.saturating_add(near) && range.end.saturating_add(near) >= self.end;
        self.follow(range, is_near)?;
        let ahead = self.end.saturating_sub(self.began).clamp(AHEAD_MIN, AHEAD_MAX);
        Some(self.end.saturating_sub(near)..self.end.saturating_add(ahead).min(file_size))
    }

    /// As [`Ahead::read`], for a reader whose bytes come from one stream. Returns how many bytes a new stream should fetch ahead at first.
    pub fn read_in_order(&mut self, range: Range<u64>) -> Option<u64> {
        let window = AHEAD_MIN.max(FIRST_WINDOW_READS * (range.end - range.start));
        let continues = range.start == self.end;
        self.follow(range, continues).map(|()| window)
    }

    /// Adds a read to the sequence, or begins a new one with it. `None`: the sequence is too short to read ahead.
    fn follow(&mut self, range: Range<u64>, continues: bool) -> Option<()> {
        if self.reads == 0 || !continues {
            *self = Ahead { reads: 0, began: range.start, end: range.end, length: 0 };
        }
        self.length = range.end.saturating_sub(range.start);
        self.reads = self.reads.saturating_add(1);
        self.end = self.end.max(range.end);
        (self.reads >= READS_MIN).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 40;
    /// What the kernel asks for at a time, unless it is told to ask for more.
    const REQUEST: u64 = 128 << 10;

    fn read(ahead: &mut Ahead, n: u64) -> Option<Range<u64>> {
        ahead.read(n * REQUEST..(n + 1) * REQUEST, SIZE)
    }

    #[test]
    fn a_sequence_is_read_ahead_more_and_more() {
        let mut ahead = Ahead::default();
        assert_eq!((read(&mut ahead, 0), read(&mut ahead, 1)), (None, None));
        // The kernel's requests change places.
        for n in [4, 2, 3, 7, 6, 5] {
            let range = read(&mut ahead, n).unwrap();
            assert_eq!(range.end - ahead.end, AHEAD_MIN, "{n}");
        }
        for n in 8..1000 {
            let range = read(&mut ahead, n).unwrap();
            assert!(range.start <= n * REQUEST && range.end > ahead.end, "{n}");
            assert!(range.end - ahead.end <= AHEAD_MAX.min(ahead.end).max(AHEAD_MIN));
        }
        assert_eq!(read(&mut ahead, 1000).unwrap().end - ahead.end, AHEAD_MAX);
    }

    #[test]
    fn reads_here_and_there_fetch_what_they_need() {
        let mut ahead = Ahead::default();
        for n in [0, 100, 7000, 20, 500, 100_000] {
            assert_eq!(read(&mut ahead, n), None);
            assert_eq!(read(&mut ahead, n), None, "two reads are no sequence");
        }
    }

    #[test]
    fn pages_here_and_there_in_a_small_file_are_no_sequence() {
        let mut ahead = Ahead::default();
        for page in (0..1000).map(|n| n * 37 % 256) {
            assert_eq!(ahead.read(page * 4096..(page + 1) * 4096, 1 << 20), None);
        }
    }

    #[test]
    fn a_stream_serves_only_reads_that_follow_each_other_exactly() {
        let mut ahead = Ahead::default();
        let windows = [0..10, 10..20, 20..30, 30..30 + AHEAD_MIN].map(|range| ahead.read_in_order(range));
        assert_eq!(windows, [None, None, Some(AHEAD_MIN), Some(4 * AHEAD_MIN)]);
        assert_eq!(ahead.read_in_order(31 + AHEAD_MIN..40 + AHEAD_MIN), None, "one byte was skipped");
    }

    #[test]
    fn pieces_grow_with_the_sequence_and_stay_aligned() {
        for (start, ahead, expected) in
            [(0, 0, 1), (8, 7, 1), (8, 12, 2), (8, 32, 8), (12, 32, 4), (0, 999, 8)]
        {
            assert_eq!(piece_bytes(start << 20, ahead << 20), expected << 20, "{start} {ahead}");
        }
    }

    #[test]
    fn nothing_is_fetched_behind_the_end() {
        let mut ahead = Ahead::default();
        let size = 9 * REQUEST;
        for n in 0..8 {
            ahead.read(n * REQUEST..(n + 1) * REQUEST, size);
        }
        assert_eq!(ahead.read(8 * REQUEST..size, size), Some(REQUEST..size));
    }
}
