//! Read-ahead: detects sequential reads of an open file, and decides how much to prefetch.
//!
//! A program's own reads form a sequence if each begins where the previous one ended
//! ([`Ahead::read_in_order`]). The kernel sends a mount several reads concurrently, and not always in order,
//! so those form a sequence if each is near the end of the earlier reads ([`Ahead::read`]).

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Maximum distance from the end of a sequence of reads, as a multiple of the read length, at which a new
/// read still counts as continuing that sequence.
const NEAR: u64 = 8;
/// Number of sequential reads at which read-ahead begins.
const READS_MIN: u32 = 3;
/// Lower bound of the read-ahead window. The window equals the length read so far, up to `AHEAD_MAX`.
const AHEAD_MIN: u64 = 1 << 20;
const AHEAD_MAX: u64 = 32 << 20;
/// Size up to which a file is fetched whole on its second sequential read.
const SHORT_FILE_BYTES: u64 = 8 << 20;
/// Size up to which a file is fetched whole when its beginning is read. A program with a small buffer would
/// otherwise wait twice, and a disk reads this much in a fraction of the time of a seek.
const SMALL_FILE_BYTES: u64 = 256 << 10;
/// Maximum number of concurrent sequential readers (sequences of reads) that are tracked for one version of a
/// file.
const SEQUENCES_MAX: usize = 16;
/// Time without reads after which a sequence of reads counts as ended, if other sequences in the file are
/// being read meanwhile.
const LEFT_AFTER: Duration = Duration::from_secs(2);
/// Minimum initial read-ahead window of a new read stream, as a multiple of the read length.
const FIRST_WINDOW_READS: u64 = 4;

/// Granularity of a mount's read-ahead. Every prefetched piece is a multiple of this size.
pub const PIECE_MIN: u64 = 1 << 20;
/// Maximum size of one prefetched range (piece). A piece costs one request for each block that it touches,
/// however long the piece is.
pub const PIECE_MAX: u64 = 8 << 20;
/// Minimum number of pieces in the read-ahead window, so that some arrive while others are being read.
const PIECES_AHEAD_MIN: u64 = 4;

/// Returns the length of the range (piece) to prefetch at `start`, for a read-ahead window of `ahead` bytes.
/// A piece is aligned to its length, so that it does not straddle spans and stripes of the usual sizes.
pub fn piece_bytes(start: u64, ahead: u64) -> u64 {
    let wanted = (ahead / PIECES_AHEAD_MIN).clamp(PIECE_MIN, PIECE_MAX);
    1 << wanted.ilog2().min(start.trailing_zeros()).max(PIECE_MIN.ilog2())
}

/// The read-ahead state of one open file.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ahead {
    reads: u32,
    /// The file offset at which the current sequence of reads began. `end` is the offset that the sequence
    /// has reached.
    began: u64,
    end: u64,
    /// The length of the most recent read.
    length: u64,
    /// The widened read-ahead window in bytes, which applies if it is larger than the usual window.
    wide_bytes: u64,
}

impl Ahead {
    /// Records a read, and returns the file range that should be in memory or in flight. The range starts
    /// slightly before the current position, for reads that arrive out of order, and extends to where the
    /// reader may get soon. Returns `None` if the reads do not look sequential yet, so that nothing should be
    /// prefetched.
    pub fn read(&mut self, range: Range<u64>, file_size: u64) -> Option<Range<u64>> {
        let near = self.near_bytes(&range);
        let continues_start = self.reads == 1 && self.began == 0 && range.start == self.end;
        let is_sequence = self.follow(range.clone(), self.is_near(&range)).is_some();
        let starts_small_file = file_size <= SMALL_FILE_BYTES && range.start == 0 && range.end < file_size;
        if file_size <= SHORT_FILE_BYTES
            && self.began == 0
            && (is_sequence || continues_start || starts_small_file)
        {
            return Some(self.end.saturating_sub(near)..file_size);
        }
        let ahead = self.end.saturating_sub(self.began).clamp(AHEAD_MIN, AHEAD_MAX).max(self.wide_bytes);
        is_sequence.then(|| self.end.saturating_sub(near)..self.end.saturating_add(ahead).min(file_size))
    }

    /// Returns how far a read may be from the end of the earlier reads and still count as sequential. The
    /// distance scales with the read length, because with a fixed distance, short random reads in a small
    /// file would often look sequential.
    fn near_bytes(&self, range: &Range<u64>) -> u64 {
        NEAR * range.end.saturating_sub(range.start).max(self.length)
    }

    fn is_near(&self, range: &Range<u64>) -> bool {
        let near = self.near_bytes(range);
        range.start <= self.end.saturating_add(near) && range.end.saturating_add(near) >= self.end
    }

    /// Like [`Ahead::read`], but for a reader whose bytes come from one stream. Returns the initial
    /// read-ahead window of a new stream, in bytes.
    pub fn read_in_order(&mut self, range: Range<u64>) -> Option<u64> {
        let window = AHEAD_MIN.max(FIRST_WINDOW_READS * (range.end - range.start));
        let continues = range.start == self.end;
        self.follow(range, continues).map(|()| window)
    }

    /// Adds a read to the sequence, or starts a new sequence with it. Returns `None` if the sequence is too
    /// short for read-ahead.
    fn follow(&mut self, range: Range<u64>, continues: bool) -> Option<()> {
        if self.reads == 0 || !continues {
            *self = Ahead { began: range.start, end: range.end, ..Ahead::default() };
        }
        self.length = range.end.saturating_sub(range.start);
        self.reads = self.reads.saturating_add(1);
        self.end = self.end.max(range.end);
        (self.reads >= READS_MIN).then_some(())
    }
}

/// The read sequences of one version of a file, across all its handles. The kernel shares pages between the
/// handles, and may read through any of them.
#[derive(Debug, Default)]
pub struct Sequences {
    /// The tracked sequences, most recently read first.
    recent: VecDeque<ReadAheadSequence>,
}

#[derive(Debug, Default)]
struct ReadAheadSequence {
    ahead: Ahead,
    wanted: Option<Range<u64>>,
    read_at: Duration,
}

impl Sequences {
    /// Like [`Ahead::read`], for the sequence that the read belongs to. The sequences share a total window of
    /// `ahead_max` bytes.
    pub fn read(
        &mut self,
        range: Range<u64>,
        file_size: u64,
        ahead_max: u64,
        now: Duration,
    ) -> Option<Range<u64>> {
        // A random read is often near one of many earlier reads by chance. A read that is near a sequence but
        // not exactly adjacent therefore continues that sequence only if it is the most recently read one, or
        // is already being prefetched.
        let belongs = |(at, ReadAheadSequence { ahead, wanted, .. }): (usize, &ReadAheadSequence)| {
            ahead.end == range.start || ahead.is_near(&range) && (at == 0 || wanted.is_some())
        };
        let found = self.recent.iter().enumerate().position(belongs);
        let mut ahead = found.and_then(|at| self.recent.remove(at)).unwrap_or_default().ahead;
        self.recent.truncate(SEQUENCES_MAX - 1);
        let share = AHEAD_MIN.max(ahead_max / (1 + self.wanted().count() as u64));
        let wanted = ahead.read(range, file_size);
        let wanted = wanted.map(|wanted| wanted.start..wanted.end.min(ahead.end.saturating_add(share)));
        self.recent.push_front(ReadAheadSequence { ahead, wanted: wanted.clone(), read_at: now });
        wanted
    }

    /// Forgets sequences that are no longer being read. `is_awaited` reports whether a read is waiting for
    /// data in a range.
    pub fn forget_left(&mut self, now: Duration, is_awaited: impl Fn(&Range<u64>) -> bool) {
        self.recent.retain_mut(|sequence| {
            let Some(wanted) = &sequence.wanted else { return true };
            if is_awaited(wanted) {
                sequence.read_at = now;
            }
            now < sequence.read_at + LEFT_AFTER
        });
    }

    /// Records that the most recent read has to wait for data. If that read belongs to a long sequence, the
    /// sequence's read-ahead window grows from now on, up to `wide_bytes`.
    pub fn widen(&mut self, wide_bytes: u64) {
        let Some(ReadAheadSequence { ahead, .. }) = self.recent.front_mut() else { return };
        let read = ahead.end.saturating_sub(ahead.began);
        if read >= AHEAD_MAX / 2 {
            ahead.wide_bytes = wide_bytes.min(read.saturating_mul(4));
        }
    }

    /// Returns the ranges that should stay in memory.
    pub fn wanted(&self) -> impl Iterator<Item = &Range<u64>> {
        self.recent.iter().filter_map(|sequence| sequence.wanted.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 40;
    /// The kernel's default size of a read request.
    const REQUEST: u64 = 128 << 10;

    fn read(ahead: &mut Ahead, n: u64) -> Option<Range<u64>> {
        ahead.read(n * REQUEST..(n + 1) * REQUEST, SIZE)
    }

    #[test]
    fn read_ahead_window_grows_with_the_sequence() {
        let mut ahead = Ahead::default();
        assert_eq!((read(&mut ahead, 0), read(&mut ahead, 1)), (None, None));
        // The kernel's requests arrive out of order.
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
    fn scattered_reads_do_not_trigger_read_ahead() {
        let mut ahead = Ahead::default();
        for n in [0, 100, 7000, 20, 500, 100_000] {
            assert_eq!(read(&mut ahead, n), None);
            assert_eq!(read(&mut ahead, n), None, "two reads are no sequence");
        }
    }

    #[test]
    fn scattered_pages_in_a_small_file_are_not_a_sequence() {
        let mut ahead = Ahead::default();
        for page in (0..1000).map(|n| n * 37 % 256) {
            assert_eq!(ahead.read(page * 4096..(page + 1) * 4096, 1 << 20), None);
        }
    }

    #[test]
    fn stream_read_ahead_needs_exactly_adjacent_reads() {
        let mut ahead = Ahead::default();
        let windows = [0..10, 10..20, 20..30, 30..30 + AHEAD_MIN].map(|range| ahead.read_in_order(range));
        assert_eq!(windows, [None, None, Some(AHEAD_MIN), Some(4 * AHEAD_MIN)]);
        assert_eq!(ahead.read_in_order(31 + AHEAD_MIN..40 + AHEAD_MIN), None, "one byte was skipped");
    }

    #[test]
    fn read_ahead_requests_grow_with_the_window_and_stay_aligned() {
        for (start, ahead, expected) in
            [(0, 0, 1), (8, 7, 1), (8, 12, 2), (8, 32, 8), (12, 32, 4), (0, 999, 8)]
        {
            assert_eq!(piece_bytes(start << 20, ahead << 20), expected << 20, "{start} {ahead}");
        }
    }

    #[test]
    fn a_short_file_is_fetched_whole_at_its_second_read() {
        let mut ahead = Ahead::default();
        assert_eq!(ahead.read(0..REQUEST, 3 << 20), None);
        assert_eq!(ahead.read(REQUEST..2 * REQUEST, 3 << 20), Some(0..3 << 20));
    }

    #[test]
    fn a_small_file_is_fetched_whole_at_its_first_read() {
        let size = SMALL_FILE_BYTES;
        assert_eq!(Ahead::default().read(0..4096, size), Some(0..size));
        assert_eq!(Ahead::default().read(0..4096, size + 1), None);
        assert_eq!(Ahead::default().read(4096..8192, size), None);
        assert_eq!(Ahead::default().read(0..size, size), None, "nothing is left to prefetch");
    }

    #[test]
    fn sequential_readers_share_the_read_ahead_window_and_widen_it_only_when_waiting() {
        let mut sequences = Sequences::default();
        let read = |sequences: &mut Sequences, at: u64, most| {
            sequences
                .read(at..at + REQUEST, SIZE, most, Duration::ZERO)
                .map(|wanted| (wanted.end - at - REQUEST) >> 20)
        };
        for n in 0..1000 {
            let ahead =
                [0, 1, 2, 3].map(|reader| read(&mut sequences, (reader << 30) + n * REQUEST, 40 << 20));
            assert!(n < 100 || ahead == [Some(10); 4], "{n}: {ahead:?}");
        }
        assert_eq!(read(&mut sequences, 1000 * REQUEST, SIZE), Some(32));
        sequences.widen(200 << 20);
        assert_eq!(read(&mut sequences, 1001 * REQUEST, SIZE), Some(200));
        sequences.forget_left(LEFT_AFTER, |wanted| wanted.start > 3 << 30);
        assert_eq!(sequences.wanted().count(), 1, "only the one that waits is left");
        for n in 0..SEQUENCES_MAX as u64 {
            assert_eq!(read(&mut sequences, (10 + n) << 30, SIZE), None);
        }
        assert_eq!(sequences.wanted().count(), 0);
    }

    #[test]
    fn read_ahead_stops_at_end_of_file() {
        let mut ahead = Ahead::default();
        let size = 9 * REQUEST;
        for n in 0..8 {
            ahead.read(n * REQUEST..(n + 1) * REQUEST, size);
        }
        assert_eq!(ahead.read(8 * REQUEST..size, size), Some(REQUEST..size));
    }
}
