//! Order-independent randomness. Each random value is a hash of the seed, client, purpose and file, and of a
//! counter for that combination.
//!
//! One client's operations on one file therefore do not affect the decisions for any other client or file.

use std::collections::BTreeMap;

use crate::{ClientId, FileId, Op};

/// The decision that a random value is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RandomDrawPurpose {
    Delay,
    Cache,
    Latency,
    Failure,
}

#[derive(Debug, Default)]
pub(crate) struct Dice {
    counts: BTreeMap<FileId, BTreeMap<(ClientId, Op, RandomDrawPurpose), u64>>,
}

impl Dice {
    pub fn throw(
        &mut self,
        seed: u64,
        client: ClientId,
        op: Op,
        file: FileId,
        purpose: RandomDrawPurpose,
    ) -> u64 {
        let count = self.counts.entry(file).or_default().entry((client, op, purpose)).or_default();
        *count += 1;
        [client.0.into(), purpose as u64, file.0, *count]
            .into_iter()
            .fold(hash(seed, op.name().as_bytes()), mix)
    }

    pub fn forget(&mut self, file: FileId) {
        self.counts.remove(&file);
    }
}

/// Maps a random value to a number in the range `[0, 1)`.
pub(crate) fn fraction(throw: u64) -> f64 {
    (throw >> 11) as f64 / (1u64 << 53) as f64
}

pub(crate) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    bytes.iter().map(|&byte| u64::from(byte)).fold(mix(0, seed), mix)
}

/// One step of SplitMix64 (Steele, Lea and Flood, 2014).
pub(crate) fn mix(state: u64, value: u64) -> u64 {
    let mut mixed = (state ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}
