//! The change counter that lets the registry notice when a disk is an older copy of itself (BL-15).
//!
//! ```text
//! 12 bytes:  u64 value  u32 CRC of the value, both little-endian
//! ```

use eggs_proto::Time;

pub const COUNTER_BYTES: usize = 12;

/// Returns the counter's value after a change at `now`. The counter follows the clock. If two copies of a
/// disk have both changed, the copy with the later change therefore has the higher value.
pub fn next(value: u64, now: Time) -> u64 {
    value.saturating_add(1).max(now.0)
}

pub fn encode(value: u64) -> [u8; COUNTER_BYTES] {
    let mut bytes = [0; COUNTER_BYTES];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..8]);
    bytes[8..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Decodes a disk's change counter. A damaged counter decodes as 0, which causes the disk to be checked.
pub fn decode(bytes: &[u8]) -> u64 {
    let value = bytes.first_chunk().map_or(0, |value| u64::from_le_bytes(*value));
    if encode(value) == bytes { value } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_monotonic_and_damage_resets_it() {
        assert_eq!([next(5, Time(100)), next(100, Time(5))], [100, 101]);
        let mut bytes = encode(0x0102);
        assert_eq!(bytes[..8], [2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!((decode(&bytes), decode(&bytes[..11])), (0x0102, 0));
        bytes[3] ^= 1;
        assert_eq!(decode(&bytes), 0);
    }
}
