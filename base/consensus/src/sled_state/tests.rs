//! Compares the state with an in-memory map while it is written, compacted, copied and reopened.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use eggs_consensus_core::Membership;
use eggs_machine::{MemoryTable, Table, Tx};
use eggs_proto::StoreId;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::space::bytes_below;

const GROUP: GroupId = GroupId(257);
/// A memory budget so small that leaves are constantly evicted from the cache.
const MEMORY: u64 = 1 << 20;

pub(super) fn open(directory: &Path, groups: impl Iterator<Item = GroupId> + Clone) -> SledState {
    let mut state = SledState::open(&StoreSpace::new(directory), MEMORY, Arc::new(|| {})).unwrap();
    groups.clone().for_each(|group| state.check(group).unwrap());
    while !groups.clone().all(|group| state.is_checked(group)) {
        state.work(Instant::now()).unwrap();
        std::thread::yield_now();
    }
    state
}

/// Commits changes to a group, and returns the resulting batch.
pub(super) fn change(
    state: &mut SledState,
    group: GroupId,
    changes: impl IntoIterator<Item = (impl Into<Bytes>, Option<Vec<u8>>)>,
) -> eggs_machine::Batch {
    let AppliedRow { index, hash, .. } = state.applied(group).unwrap().unwrap_or_default();
    let mut tx = Tx::new(state.table(group), hash);
    for (key, value) in changes {
        let key: Bytes = key.into();
        match value {
            Some(value) => tx.put(key, value).unwrap(),
            None => tx.delete(key).unwrap(),
        }
    }
    let (batch, hash) = tx.finish();
    let applied =
        AppliedRow { index: index + 1, term: 1, hash, membership: Membership::founding(&[StoreId(7)]) };
    state.commit(vec![GroupCommit { group, batch: batch.clone(), applied }]).unwrap();
    batch
}

fn write_all(state: &mut SledState) {
    while state.due().is_some() || !state.due.is_empty() || state.writes > 0 {
        state.work(Instant::now() + WRITE_AFTER).unwrap();
        std::thread::yield_now();
    }
}

/// Generates changes to consecutive or scattered keys, which are mostly puts or mostly deletes, with values
/// of varying length.
pub(super) fn random_changes(chance: &mut ChaCha8Rng) -> Vec<(String, Option<Vec<u8>>)> {
    const KEYS: u32 = 5000;
    let first = chance.random_range(0..KEYS);
    let count = [1, 3, 20, 600][chance.random_range(0..4)];
    let is_run = chance.random_bool(0.5);
    let deleted = [0.0, 0.2, 1.0][chance.random_range(0..3)];
    let change = |n: u32| {
        let key = if is_run { first + n } else { chance.random_range(0..KEYS) };
        let length = if chance.random_bool(0.002) { 30_000 } else { chance.random_range(0..300) };
        let mut value = vec![0; length];
        chance.fill(&mut value[..]);
        (format!("{key:05}"), (!chance.random_bool(deleted)).then_some(value))
    };
    (0..count).map(change).collect()
}

#[track_caller]
fn compare(view: &GroupView, model: &MemoryTable, chance: &mut ChaCha8Rng) {
    let mut key = || format!("{:05}", chance.random_range(0..5600)).into_bytes();
    let from = key();
    let to = key();
    assert_eq!(view.get(&from).unwrap(), model.get(&from).unwrap());
    for (to, limit) in [(&to[..], 1), (&to, 300), (&[], 20)] {
        assert!(view.page(&from, to, limit).unwrap() == model.page(&from, to, limit).unwrap());
    }
}

#[test]
fn views_are_unaffected_by_later_writes() {
    let seed = getrandom::u64().unwrap();
    println!("seed {seed}");
    let mut chance = ChaCha8Rng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let mut state = open(directory.path(), [GROUP].into_iter());
    let mut model = MemoryTable::default();
    let mut kept: BTreeMap<u32, (GroupView, MemoryTable)> = BTreeMap::new();
    for _ in 0..1500 {
        model.apply(change(&mut state, GROUP, random_changes(&mut chance)));
        match chance.random_range(0..100) {
            0 => {
                kept.clear();
                let applied = state.applied(GROUP).unwrap();
                state.close().unwrap();
                state = open(directory.path(), [GROUP].into_iter());
                assert_eq!(state.applied(GROUP).unwrap(), applied);
            }
            1..5 => state.free_space(),
            5..15 => _ = kept.insert(chance.random_range(0..2), (state.table(GROUP).clone(), model.clone())),
            15..50 => _ = kept.remove(&chance.random_range(0..2)),
            _ => {}
        }
        state.work(Instant::now() + WRITE_AFTER * chance.random_range(0..2)).unwrap();
        // Compare several times, while the workers write concurrently.
        for _ in 0..5 {
            compare(state.table(GROUP), &model, &mut chance);
            kept.values().for_each(|(view, model)| compare(view, model, &mut chance));
        }
    }
    assert!(
        state.table(GROUP).page(&[], &[], usize::MAX).unwrap() == model.page(&[], &[], usize::MAX).unwrap()
    );
    assert!(state.common.cache.used() as u64 <= MEMORY / 2);
}

#[test]
fn bulk_rows_are_written_about_once_and_their_space_is_reclaimed() {
    let directory = tempfile::tempdir().unwrap();
    let mut chance = ChaCha8Rng::seed_from_u64(1);
    for length in [100, 4000] {
        let mut state = open(directory.path(), [GROUP].into_iter());
        let keys = |step: usize| (0..400_000 / length).map(move |n| format!("{step:02}-{n:05}"));
        for step in 0..10 {
            let value = |key| (key, Some((0..length).map(|_| chance.random()).collect()));
            change(&mut state, GROUP, keys(step).map(value));
            write_all(&mut state);
        }
        let pages = || bytes_below(&directory.path().join("state/pages"));
        assert!((4_000_000..5_000_000).contains(&pages()), "{} bytes of pages", pages());
        // Delete the rows in five passes, each of which touches every leaf.
        for rest in 0..5 {
            let keys = (0..10).flat_map(keys).skip(rest).step_by(5);
            change(&mut state, GROUP, keys.map(|key| (key, None)));
            write_all(&mut state);
        }
        assert!(pages() < 400_000, "{} bytes of pages", pages());
        assert_eq!(state.memory(), state.common.cache.used());
        state.close().unwrap();
    }
}

/// Each row fills a leaf, so entire sled nodes consist of keys with runs of 0xff.
#[test]
fn leaves_with_runs_of_0xff_in_their_keys_are_found() {
    let directory = tempfile::tempdir().unwrap();
    let mut state = open(directory.path(), [GROUP].into_iter());
    let key = |first: u8, last: u8| vec![first, 255, 255, 255, 255, 255, last];
    for value in [1, 2] {
        let keys = (0..24).flat_map(|first| (0..20 + first).map(move |last| key(first, last)));
        change(&mut state, GROUP, keys.map(|key| (key, Some(vec![value; 9000]))));
        write_all(&mut state);
        for first in (0..24).rev() {
            let rows = state.table(GROUP).page(&[first], &[], 1).unwrap();
            assert!(rows == [(Bytes::from(key(first, 0)), Bytes::from(vec![value; 9000]))], "{first}");
        }
    }
    state.close().unwrap();
    assert_eq!(open(directory.path(), [GROUP].into_iter()).applied(GROUP).unwrap().unwrap().index, 2);
}

#[test]
fn write_on_full_disk_releases_the_space_it_used() {
    let directory = tempfile::tempdir().unwrap();
    let mut chance = ChaCha8Rng::seed_from_u64(1);
    let mut state = open(directory.path(), [GROUP].into_iter());
    let mut noise = vec![0; 8000];
    chance.fill(&mut noise[..]);
    change(&mut state, GROUP, (0..600).map(|n| (format!("{n:05}"), Some(noise.clone()))));
    let stored = &state.groups[&GROUP].stored;
    let length = || std::fs::metadata(stored.path(0)).unwrap().len();
    let has_room = |_: u64| length() == 0;
    let error = GroupWritePlan::new(stored, &state.table(GROUP).recent, &has_room).err().unwrap();
    assert!(is_refusal(&error.to_string()), "{error}");
    assert_eq!(length(), 0);
}

#[test]
fn short_lived_rows_are_not_written() {
    let directory = tempfile::tempdir().unwrap();
    let mut state = open(directory.path(), [GROUP].into_iter());
    for value in [Some(vec![1]), Some(vec![2, 2]), None] {
        change(&mut state, GROUP, [("lock".to_owned(), value)]);
    }
    assert_eq!((state.bytes, state.table(GROUP).recent.len()), (0, 0));
}

#[test]
fn mostly_empty_sled_file_is_shrunk_while_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let mut state = open(directory.path(), [GROUP].into_iter());
    change(&mut state, GROUP, [("key".to_owned(), Some(vec![7]))]);
    for value in [Some(&[7; 1000][..]), None] {
        let writer = state.databases[1].writer();
        (0..5000_u32).for_each(|n| _ = writer.set(&[&[9, 9][..], &n.to_be_bytes()].concat(), value).unwrap());
    }
    state.databases[1].flush().unwrap();
    let length = || bytes_below(&directory.path().join("state/1"));
    let before = length();
    state.free_space();
    write_all(&mut state);
    assert!(length() < before / 4, "{} of {before} bytes", length());
    assert_eq!(state.table(GROUP).get(b"key").unwrap(), Some(Bytes::from(vec![7])));
    state.close().unwrap();
    assert_eq!(open(directory.path(), [GROUP].into_iter()).applied(GROUP).unwrap().unwrap().index, 1);
}

#[test]
fn incomplete_sled_page_list_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let mut state = open(directory.path(), [GROUP].into_iter());
    change(&mut state, GROUP, [("key".to_owned(), Some(vec![7]))]);
    state.close().unwrap();
    // The file's name makes it newer than any other page list.
    std::fs::write(directory.path().join("state/1/sled/snap.7FFFFFFFFFFFFFFF.generating"), "cut").unwrap();
    assert!(open(directory.path(), [GROUP].into_iter()).table(GROUP).get(b"key").unwrap().is_some());
}
