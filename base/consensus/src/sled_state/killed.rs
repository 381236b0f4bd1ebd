//! Tests that after the process is killed, the state contains every group as it was at some instant, with
//! rows that match its recorded log position and hash (CO-2). Otherwise a start after a kill would have to
//! rebuild groups.
//!
//! Run `EGGS_TEST_ROUNDS=2000 cargo test -p eggs-consensus killed -- --nocapture` to kill the process more
//! often.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use eggs_consensus_core::{GroupId, StateStore};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::tests::{change, open, random_changes};

const ROUNDS: u64 = 20;
/// Maximum factor by which the test may exceed its planned rounds. On a busy machine, it takes more rounds
/// until every group has been written.
const ROUNDS_FACTOR_MAX: u64 = 10;
/// Number of kills between verifications of the state, so that the files left by one kill are also opened and
/// written by a process that is killed in turn.
const ROUNDS_PER_CHECK: u64 = 3;
/// Maximum lifetime of the child process, including its startup time.
const LIFE_MAX_MS: u64 = 400;
const GROUPS: u16 = 5;
/// The environment variables that pass the directory and the seed to the child process.
const DIRECTORY: &str = "EGGS_TEST_DIRECTORY";
const SEED: &str = "EGGS_TEST_SEED";

fn groups() -> impl Iterator<Item = GroupId> + Clone {
    (0..GROUPS).map(GroupId)
}

/// Changes rows until the process is killed.
#[test]
#[ignore = "runs in the process that is killed"]
fn load() {
    let (Ok(directory), Ok(seed)) = (env::var(DIRECTORY), env::var(SEED)) else { return };
    let mut chance = ChaCha8Rng::seed_from_u64(seed.parse().unwrap());
    let mut state = open(Path::new(&directory), groups());
    loop {
        let group = GroupId(chance.random_range(0..GROUPS));
        change(&mut state, group, random_changes(&mut chance));
        state.work(Instant::now() + Duration::from_secs(60)).unwrap();
    }
}

#[test]
fn every_group_is_consistent_after_kills() {
    let rounds = env::var("EGGS_TEST_ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().unwrap());
    let seed = env::var(SEED).map_or_else(|_| getrandom::u64().unwrap(), |seed| seed.parse().unwrap());
    println!("{SEED}={seed}");
    let mut chance = ChaCha8Rng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let mut indices = vec![0; GROUPS.into()];
    for round in 1.. {
        let mut process = Command::new(env::current_exe().unwrap())
            .args(["sled_state::killed::load", "--exact", "--ignored", "--nocapture"])
            .env(DIRECTORY, directory.path())
            .env(SEED, chance.random::<u64>().to_string())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // Sleep for a random time, because the test depends on the moment of the kill.
        std::thread::sleep(Duration::from_millis(chance.random_range(0..LIFE_MAX_MS)));
        assert!(process.try_wait().unwrap().is_none(), "round {round}: the process ended by itself");
        process.kill().unwrap();
        process.wait().unwrap();
        if round % ROUNDS_PER_CHECK != 0 && round < rounds {
            continue;
        }
        let state = open(directory.path(), groups());
        for (group, before) in groups().zip(&mut indices) {
            let Some(applied) = state.applied(group).unwrap() else {
                assert_eq!(*before, 0, "round {round}: the state of {group} was rejected as damaged");
                continue;
            };
            assert!(*before <= applied.index, "round {round}: {group} went back");
            *before = applied.index;
        }
        if round >= rounds && indices.iter().all(|&index| index > 0) {
            break;
        }
        assert!(round < ROUNDS_FACTOR_MAX * rounds, "not every group was written: {indices:?}");
    }
    println!("{rounds} kills or more, groups at {indices:?}");
}
