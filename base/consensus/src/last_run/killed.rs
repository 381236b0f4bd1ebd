//! What sled has after its process was killed: every group as it was at some instant, its rows together with
//! its applied row (CO-2). That is why a start after a kill trusts them ([`last_run`](super)).
//!
//! `EGGS_TEST_ROUNDS=2000 cargo test -p eggs-consensus killed -- --nocapture` kills more often.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use eggs_consensus_core::{AppliedRow, GroupCommit, GroupId, Membership, StateStore};
use eggs_machine::Tx;
use eggs_proto::StoreId;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::sled_state::SledState;
use crate::space::Space;

const ROUNDS: u64 = 20;
/// On a busy machine it takes more rounds until every group was written.
const ROUNDS_FACTOR_MAX: u64 = 10;
/// Rounds between two checks: what a kill leaves is also opened, written to and left by another kill.
const ROUNDS_PER_LOOK: u64 = 3;
/// Starting the process takes a part of this.
const LIFE_MAX_MS: u64 = 400;
const GROUPS: u16 = 5;
const KEYS: u32 = 3000;
/// For the process that is killed.
const DIRECTORY: &str = "EGGS_TEST_DIRECTORY";
const SEED: &str = "EGGS_TEST_SEED";

fn groups() -> impl Iterator<Item = GroupId> {
    (0..GROUPS).map(GroupId)
}

fn open(directory: &Path, trusted: bool) -> SledState {
    let mut state = SledState::open(&Space::new(directory), trusted).unwrap();
    groups().for_each(|group| state.add(group).unwrap());
    state
}

/// Changes rows until the process is killed: small ones, and some that sled keeps in files of their own.
#[test]
#[ignore = "runs in the process that is killed"]
fn load() {
    let (Ok(directory), Ok(seed)) = (env::var(DIRECTORY), env::var(SEED)) else { return };
    let mut chance = ChaCha8Rng::seed_from_u64(seed.parse().unwrap());
    let mut state = open(Path::new(&directory), true);
    loop {
        let group = GroupId(chance.random_range(0..GROUPS));
        let AppliedRow { index, hash, .. } = state.applied(group).unwrap().unwrap_or_default();
        let mut tx = Tx::new(state.table(group), hash);
        for _ in 0..chance.random_range(1..=40) {
            let key = format!("{:06}", chance.random_range(0..KEYS));
            let length = match chance.random_range(0..2000) {
                0 => 200_000,
                n if n < 500 => {
                    tx.delete(key).unwrap();
                    continue;
                }
                n => n,
            };
            tx.put(key, vec![chance.random(); length]).unwrap();
        }
        let (batch, hash) = tx.finish();
        let membership = Membership::founding(&[StoreId(7)]);
        let applied = AppliedRow { index: index + 1, term: 1, hash, membership };
        state.commit(vec![GroupCommit { group, batch, applied }]).unwrap();
        if chance.random_bool(0.05) {
            state.write_due(Instant::now() + Duration::from_secs(60)).unwrap();
        }
    }
}

#[test]
fn every_group_is_whole_after_kills() {
    let rounds = env::var("EGGS_TEST_ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().unwrap());
    let seed = env::var(SEED).map_or_else(|_| getrandom::u64().unwrap(), |seed| seed.parse().unwrap());
    println!("{SEED}={seed}");
    let mut chance = ChaCha8Rng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let mut indices = vec![0; GROUPS.into()];
    for round in 1.. {
        let mut process = Command::new(env::current_exe().unwrap())
            .args(["last_run::killed::load", "--exact", "--ignored", "--nocapture"])
            .env(DIRECTORY, directory.path())
            .env(SEED, chance.random::<u64>().to_string())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // This test is about the moment of the kill.
        std::thread::sleep(Duration::from_millis(chance.random_range(0..LIFE_MAX_MS)));
        assert!(process.try_wait().unwrap().is_none(), "round {round}: the process ended by itself");
        process.kill().unwrap();
        process.wait().unwrap();
        if round % ROUNDS_PER_LOOK != 0 && round < rounds {
            continue;
        }
        let state = open(directory.path(), false);
        for (group, before) in groups().zip(&mut indices) {
            let Some(applied) = state.applied(group).unwrap() else {
                assert_eq!(*before, 0, "round {round}: {group} is gone");
                continue;
            };
            assert!(state.is_verified(group), "round {round}: {group} at {}", applied.index);
            assert!(*before <= applied.index, "round {round}: {group} went back");
            *before = applied.index;
        }
        if round >= rounds && indices.iter().all(|&index| index > 0) {
            break;
        }
        assert!(round < ROUNDS_FACTOR_MAX * rounds, "not every group was written: {indices:?}");
    }
    let megabytes = fs::metadata(directory.path().join("state/db")).unwrap().len() >> 20;
    println!("{rounds} kills or more, groups at {indices:?}, {megabytes} MiB");
}
