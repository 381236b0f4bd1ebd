//! An in-memory stage, which holds contiguous bytes. Large writes stay in the buffers in which they arrived.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};

/// A write is appended to the last buffer if both together are no longer than this.
const JOINED_BYTES_MAX: usize = 128 << 10;

#[derive(Debug, Clone, Default)]
pub(super) struct Memory {
    /// The buffers in order, each with its offset in the file.
    pub pieces: Vec<(u64, Bytes)>,
}

impl Memory {
    fn range(&self) -> Option<Range<u64>> {
        let (last_at, last) = self.pieces.last()?;
        Some(self.pieces[0].0..last_at + last.len() as u64)
    }

    pub fn bytes(&self) -> u64 {
        self.range().map_or(0, |range| range.end - range.start)
    }

    /// Returns the number of bytes that a write would add, or `None` if it starts before the existing bytes
    /// or leaves a gap.
    pub fn growth(&self, at: u64, length: usize) -> Option<u64> {
        let Range { start, end } = self.range().unwrap_or(at..at);
        (start..=end).contains(&at).then(|| (at + length as u64).saturating_sub(end))
    }

    /// Returns the index of the buffer that contains this offset.
    fn find(&self, at: u64) -> usize {
        self.pieces.partition_point(|(start, piece)| start + piece.len() as u64 <= at)
    }

    /// Applies a write for which [`Memory::growth`] returned `Some`.
    pub fn write(&mut self, mut at: u64, mut data: Bytes) {
        let first = self.find(at);
        let overwrites = first < self.pieces.len();
        for (start, piece) in &mut self.pieces[first..] {
            let from = (at - *start) as usize;
            let length = data.len().min(piece.len() - from);
            change(piece, |piece| data.copy_to_slice(&mut piece[from..from + length]));
            at += length as u64;
            if data.is_empty() {
                return;
            }
        }
        match self.pieces.last_mut() {
            Some((_, last)) if last.len() + data.len() <= JOINED_BYTES_MAX => {
                change(last, |last| last.extend_from_slice(&data));
            }
            // Copy the remainder, because a slice would keep the write's whole buffer alive.
            _ if overwrites => self.pieces.push((at, Bytes::copy_from_slice(&data))),
            _ => self.pieces.push((at, data)),
        }
    }

    /// Returns the buffers that make up a range, or `None` if the range is not fully present.
    pub fn read(&self, wanted: &Range<u64>) -> Option<Vec<Bytes>> {
        self.range().filter(|range| range.start <= wanted.start && wanted.end <= range.end)?;
        let touched =
            self.pieces[self.find(wanted.start)..].iter().take_while(|(start, _)| *start < wanted.end);
        let parts = touched.map(|(start, piece)| {
            let from = wanted.start.saturating_sub(*start) as usize;
            piece.slice(from..piece.len().min((wanted.end - start) as usize))
        });
        Some(parts.collect())
    }
}

/// Modifies a buffer, copying it only if a reader still holds a reference.
fn change(piece: &mut Bytes, how: impl FnOnce(&mut BytesMut)) {
    let mut own = BytesMut::from(std::mem::take(piece));
    how(&mut own);
    *piece = own.freeze();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_bytes_match_a_plain_buffer_and_writes_leave_earlier_reads_unchanged() {
        const START: u64 = 77;
        let sizes = [1, 4096, JOINED_BYTES_MAX - 1, JOINED_BYTES_MAX, 3 * JOINED_BYTES_MAX];
        let mut memory = Memory::default();
        let mut plain = Vec::new();
        let mut earlier = (Vec::<Bytes>::new(), Vec::<u8>::new());
        let writes = [0].into_iter().chain(sizes).flat_map(|back| sizes.map(|length| (back, length)));
        for (number, (back, length)) in writes.enumerate() {
            let data = (0..length).map(|at| ((at + number) % 251) as u8).collect::<Vec<_>>();
            let at = plain.len() - back;
            assert_eq!(memory.growth(START + at as u64, length), Some(length.saturating_sub(back) as u64));
            plain.splice(at..plain.len().min(at + length), data.clone());
            memory.write(START + at as u64, data.into());
            assert!(earlier.0.concat() == earlier.1, "write {number}");
            let wanted = number.min(at)..plain.len() - number % 2;
            let read = memory.read(&(START + wanted.start as u64..START + wanted.end as u64)).unwrap();
            earlier = (read, plain[wanted].to_vec());
        }
        let beyond = START + memory.bytes() + 1;
        assert_eq!((memory.growth(0, 100), memory.growth(beyond, 1)), (None, None));
        assert!(memory.read(&(START..beyond)).is_none());
    }
}
