//! Runs every target on its seeds and on corrupted copies of them, so that the targets keep working between
//! long fuzzing runs.

use eggs_fuzz::TARGETS;

/// Number of leading bytes of a seed that are corrupted, one at a time.
const DAMAGED_BYTES_MAX: usize = 100;

#[test]
fn targets_accept_seeds_and_survive_corrupted_seeds() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{}", target.name);
        for (number, seed) in seeds.iter().enumerate() {
            println!("seed {number} of {}", target.name);
            assert!((target.check)(seed), "the seed is not valid");
            for at in 0..seed.len().min(DAMAGED_BYTES_MAX) {
                (target.check)(&seed[..at]);
                let mut damaged = seed.clone();
                damaged[at] ^= 1 << (at % 8);
                (target.check)(&damaged);
            }
        }
    }
}
