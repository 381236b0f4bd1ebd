//! Reproducible randomness, derived from one seed.

use std::cell::Cell;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::OnceLock;

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// Returns the seed of this run: `EGGS_TEST_SEED` if it is set, and otherwise a random one. It is printed
/// once per test.
///
/// # Panics
/// If the variable is not a number.
pub fn seed() -> u64 {
    static SEED: OnceLock<u64> = OnceLock::new();
    thread_local! {
        static IS_PRINTED: Cell<bool> = const { Cell::new(false) };
    }
    let seed = *SEED.get_or_init(|| match std::env::var("EGGS_TEST_SEED") {
        Ok(text) => text.parse().expect("EGGS_TEST_SEED is a number"),
        Err(_) => RandomState::new().build_hasher().finish() >> 32,
    });
    if !IS_PRINTED.replace(true) {
        println!("seed {seed}: EGGS_TEST_SEED={seed} plays it again");
    }
    seed
}

/// Returns a random number generator for one part of a test, independent of the other parts.
pub fn rng(part: &str) -> ChaCha8Rng {
    let part = part.bytes().fold(0u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    ChaCha8Rng::seed_from_u64(seed() ^ part.rotate_left(32))
}

/// Returns pseudo-random contents that differ for each `number`, so that misplaced bytes are detected.
pub fn bytes(size: usize, number: u64) -> Vec<u8> {
    let mut bytes = vec![0; size];
    ChaCha8Rng::seed_from_u64(number).fill_bytes(&mut bytes);
    bytes
}
