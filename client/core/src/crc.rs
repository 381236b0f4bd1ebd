//! CRC-32 (ISO-HDLC) of pieces, combined without reading the bytes again.

use crc32fast::Hasher;

/// The CRC of a byte sequence, and its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Crc {
    pub value: u32,
    pub length: u64,
}

impl Crc {
    pub fn of(bytes: &[u8]) -> Crc {
        Crc { value: crc32fast::hash(bytes), length: bytes.len() as u64 }
    }

    pub fn new(value: u32, length: u64) -> Crc {
        Crc { value, length }
    }

    /// Returns the CRC of these bytes followed by the bytes of `next`.
    #[must_use]
    pub fn then(self, next: Crc) -> Crc {
        let mut hasher = Hasher::new_with_initial_len(self.value, self.length);
        hasher.combine(&Hasher::new_with_initial_len(next.value, next.length));
        Crc { value: hasher.finalize(), length: self.length + next.length }
    }

    /// Returns the CRC of these bytes with the prefix `beginning` removed.
    #[must_use]
    pub fn after(self, beginning: Crc) -> Crc {
        // Combining shifts the first CRC and adds the second, and in GF(2) addition is the same as
        // subtraction.
        match self.length - beginning.length {
            0 => Crc::default(),
            length => Crc { length, ..beginning.then(Crc::new(self.value, length)) },
        }
    }

    /// Returns the CRC of `length` zero bytes, computed in logarithmic time.
    pub fn of_zeros(length: u64) -> Crc {
        let mut sum = Crc::default();
        let mut power = Crc::of(&[0]);
        let mut rest = length;
        while rest > 0 {
            if rest & 1 == 1 {
                sum = sum.then(power);
            }
            rest >>= 1;
            if rest > 0 {
                power = power.then(power);
            }
        }
        sum
    }
}

/// Returns the CRC of the concatenation of `pieces`.
pub fn join(pieces: impl IntoIterator<Item = Crc>) -> Crc {
    pieces.into_iter().fold(Crc::default(), Crc::then)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crcs_of_parts_combine_to_the_crc_of_the_whole() {
        let bytes: Vec<u8> = (0..1000u32).map(|n| (n * 7) as u8).collect();
        for cut in [0, 1, 499, 1000] {
            assert_eq!(Crc::of(&bytes[..cut]).then(Crc::of(&bytes[cut..])), Crc::of(&bytes));
            assert_eq!(Crc::of(&bytes).after(Crc::of(&bytes[..cut])), Crc::of(&bytes[cut..]));
        }
        assert_eq!(join([]), Crc::of(&[]));
        assert_eq!(join(bytes.chunks(33).map(Crc::of)), Crc::of(&bytes));
    }

    #[test]
    fn crc_of_zeros_matches_direct_computation() {
        for length in [0usize, 1, 2, 3, 10, 255, 4096, 100_001] {
            assert_eq!(Crc::of_zeros(length as u64), Crc::of(&vec![0; length]));
        }
        // Even a huge length is computed quickly.
        assert_eq!(Crc::of_zeros(1 << 60).length, 1 << 60);
    }
}
