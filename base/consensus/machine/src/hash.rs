//! The order-independent hash of a group's state.

use std::fmt;

use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// Rows up to this length are copied into one buffer and hashed in a single call, which is several times
/// faster than hashing their parts incrementally.
const SHORT_BYTES: usize = 512;

/// Sum modulo 2^128 of the XXH3-128 hashes of all rows. A batch updates it with only the rows that it
/// changes, replicas with the same rows have the same hash, and a scan of the table verifies it.
///
/// It detects damage and divergence, not forgery.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct StateHash(u128);

impl StateHash {
    pub fn insert(&mut self, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_add(row(key, value));
    }

    pub fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_sub(row(key, value));
    }

    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        StateHash(u128::from_be_bytes(bytes))
    }
}

/// Hashes one row. The key's length is included, so that no two different rows produce the same input.
fn row(key: &[u8], value: &[u8]) -> u128 {
    let parts = [&(key.len() as u64).to_le_bytes()[..], key, value];
    if parts.iter().map(|part| part.len()).sum::<usize>() > SHORT_BYTES {
        let mut hasher = Xxh3::new();
        parts.iter().for_each(|part| hasher.update(part));
        return hasher.digest128();
    }
    let mut joined = [0; SHORT_BYTES];
    let mut length = 0;
    for part in parts {
        joined[length..length + part.len()].copy_from_slice(part);
        length += part.len();
    }
    xxh3_128(&joined[..length])
}

impl fmt::Debug for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_hash_matches_incremental_hash_at_all_lengths() {
        for length in 0..2 * SHORT_BYTES {
            let value: Vec<u8> = (0..length).map(|n| n as u8).collect();
            let mut hasher = Xxh3::new();
            [&3_u64.to_le_bytes()[..], b"key", &value].iter().for_each(|part| hasher.update(part));
            assert_eq!(row(b"key", &value), hasher.digest128(), "{length}");
        }
    }
}
