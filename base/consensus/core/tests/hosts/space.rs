//! A numerical model of the space used by three stores and an unrelated program that share one disk (CO-13).

use eggs_consensus_core::space::{Disk, Freeing, Needs, Remedy};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const MIB: u64 = 1 << 20;
const GROUPS: usize = 32;
/// Maximum number of steps before a store with nothing to write must be idle.
const STEPS_MAX: usize = 30;

#[derive(Default, Clone, Copy)]
struct Group {
    rows: u64,
    snapshot: u64,
    log: u64,
    /// Size of the log in bytes at the time when a snapshot failed for lack of free space.
    failed_at: Option<u64>,
}

impl Group {
    fn may_have_shrunk(&self) -> bool {
        self.log - self.failed_at.unwrap_or(0) > self.snapshot / 256
    }
}

#[derive(Default)]
struct Store {
    groups: [Group; GROUPS],
    log: u64,
    state: u64,
    ballast: u64,
    is_full: bool,
    truncations: u64,
    freeing: Freeing,
}

impl Store {
    fn sum(&self, of: impl Fn(&Group) -> u64) -> u64 {
        self.groups.iter().map(of).sum()
    }

    fn stored(&self) -> u64 {
        self.log + self.state + self.sum(|group| group.snapshot)
    }
}

#[derive(Default)]
struct Model {
    seed: u64,
    capacity: u64,
    other: u64,
    /// Ratio of the state file's size to the peak size of its rows.
    factor: u64,
    stores: [Store; 3],
    taken: Vec<Remedy>,
    /// Whether a log write has ever run out of free space.
    ran_out: bool,
}

impl Model {
    fn free(&self) -> u64 {
        let used = self.other + self.stores.iter().map(|store| store.stored() + store.ballast).sum::<u64>();
        self.capacity.checked_sub(used).unwrap_or_else(|| panic!("seed {}: a write found no room", self.seed))
    }

    fn check_disk(&mut self, at: usize) -> Disk {
        let free = self.free();
        let store = &mut self.stores[at];
        let disk = Disk { capacity: self.capacity, free: free + store.ballast, stored: store.stored() };
        store.is_full = disk.is_full(store.is_full);
        store.ballast = if store.is_full { 0 } else { disk.ballast() };
        disk
    }

    /// Logs a command that leaves a group with `rows` bytes of rows, and writes the state if there is enough
    /// free space.
    fn write(&mut self, at: usize, group: usize, bytes: u64, rows: u64) {
        self.check_disk(at);
        if self.free() < bytes {
            // The store reopens and rebuilds its state, as far as free space allows (CS-8).
            (self.stores[at].state, self.ran_out) = (0, true);
        }
        let store = &mut self.stores[at];
        let removed = store.groups[group].rows.saturating_sub(rows);
        (store.log, store.groups[group].rows) = (store.log + bytes, rows);
        store.groups[group].log += bytes;
        let mut grown =
            (self.factor * store.sum(|group| group.rows)).saturating_sub(store.state) + removed / 4;
        while grown > 0 && self.check_disk(at).has_room(grown.min(MIB), false) {
            self.stores[at].state += grown.min(MIB);
            grown -= grown.min(MIB);
        }
    }

    fn add(&mut self, at: usize, group: usize) -> bool {
        self.check_disk(at);
        let is_accepted = !self.stores[at].is_full;
        if is_accepted {
            self.write(at, group, MIB, self.stores[at].groups[group].rows + MIB);
        }
        is_accepted
    }

    fn purge(&mut self, at: usize, group: usize) {
        self.write(at, group, self.stores[at].groups[group].rows / 16, 0);
    }

    fn snapshot(&mut self, at: usize, wanted: impl Fn(&Group) -> bool) {
        for group in 0..GROUPS {
            let disk = self.check_disk(at);
            let store = &mut self.stores[at];
            let group = &mut store.groups[group];
            if !wanted(group) {
                continue;
            }
            group.failed_at = Some(group.log);
            if disk.has_room(group.rows, group.rows <= group.snapshot + group.log / 2) {
                *group = Group { rows: group.rows, snapshot: group.rows, log: 0, failed_at: None };
                store.truncations += 1;
            }
        }
    }

    /// Runs the next space-freeing step of store `at`. Returns whether there was a step to run.
    fn step(&mut self, at: usize) -> bool {
        let disk = self.check_disk(at);
        let store = &mut self.stores[at];
        let needs = Needs {
            snapshot_bytes: store.sum(|group| group.snapshot),
            log_bytes: store.sum(|group| group.log),
            has_shrunk: store.groups.iter().any(Group::may_have_shrunk),
            is_taking_snapshots: false,
            truncations: store.truncations,
        };
        let Some(step) = store.freeing.next(disk, needs, store.log, store.state) else { return false };
        let seed = self.seed;
        let new_state = self.factor.min(4) * store.sum(|group| group.rows);
        assert!(store.freeing.goes_on() || step == Remedy::RetrySnapshots, "seed {seed}: {step:?} with room");
        match step {
            Remedy::RenewSnapshots => self.snapshot(at, Group::may_have_shrunk),
            Remedy::RetrySnapshots => self.snapshot(at, |group| group.failed_at.is_some()),
            Remedy::RewriteLog => {
                assert!(needs.log_bytes < disk.free, "seed {seed}: no room for the entries that are moved");
                store.log = needs.log_bytes;
            }
            Remedy::CopyState | Remedy::RebuildState => {
                assert!(2 * new_state <= store.state, "seed {seed}: {step:?} frees little");
                let may = if step == Remedy::CopyState {
                    new_state < disk.free
                } else {
                    !disk.has_room(4 * (needs.snapshot_bytes + needs.log_bytes), false)
                };
                assert!(may, "seed {seed}: {step:?} on {disk:?}");
                store.state = new_state;
            }
        }
        self.taken.push(step);
        true
    }

    fn run_until_idle(&mut self) {
        let at_rest = (0..STEPS_MAX).any(|_| [0, 1, 2].map(|at| self.step(at)) == [false; 3]);
        assert!(at_rest, "seed {}: steps without end, last {:?}", self.seed, self.taken.last());
        for at in 0..3 {
            // An oversized state file is copied even if the disk is not short of space.
            let disk = self.check_disk(at);
            let store = &mut self.stores[at];
            let rows = store.sum(|group| group.rows);
            if store.state > (8 * rows).max(256 * MIB) && !disk.is_tight() && disk.has_room(4 * rows, true) {
                store.state = self.factor.min(4) * rows;
            }
        }
    }
}

fn run(seed: u64) -> Model {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let capacity = random.random_range(1024..4096) * MIB;
    let factor = random.random_range(2..=6);
    let mut model = Model { seed, capacity, factor, ..Model::default() };
    for round in 0..3 {
        model.other = 0;
        // Most writes go to the first store, which stands for the shard store. The loop ends when any store
        // keeps rejecting writes.
        let mut refusals = 0;
        let mut added = 0;
        let other_comes_at = if random.random() { random.random_range(100..200) } else { u64::MAX };
        while refusals < 2 && added != other_comes_at {
            let at = if random.random_ratio(1, 20) { random.random_range(1..3) } else { 0 };
            if model.add(at, random.random_range(0..GROUPS)) {
                (refusals, added) = (0, added + 1);
            } else {
                refusals += 1;
                model.run_until_idle();
            }
            if random.random_ratio(1, 30) {
                model.step(random.random_range(0..3));
            }
        }
        assert!(
            added * MIB * (factor + 2) > capacity / 2 || added == other_comes_at,
            "seed {seed}: {added} MiB fit"
        );
        if added == other_comes_at {
            model.other = model.free();
        }
        for group in 0..GROUPS {
            (0..3).for_each(|at| model.purge(at, group));
            if random.random_ratio(1, 4) {
                model.run_until_idle();
            }
            if random.random_ratio(1, 20) {
                // Simulate a restart, which forgets the remedies that were already tried.
                model.stores[0].freeing = Freeing::default();
            }
        }
        model.run_until_idle();
        for at in 0..3 {
            let disk = model.check_disk(at);
            assert!(!model.stores[at].is_full, "seed {seed}, round {round}: store {at} stays full: {disk:?}");
        }
    }
    model
}

#[test]
#[ignore = "in the full suite"]
fn full_disk_regains_space_after_everything_is_purged() {
    let runs: Vec<Model> = (0..300).map(run).collect();
    let ran_out = runs.iter().filter(|run| run.ran_out).count();
    assert!(ran_out <= runs.len() / 100, "the ballast was too small in {ran_out} runs");
    let taken: Vec<Remedy> = runs.into_iter().flat_map(|run| run.taken).collect();
    for step in [
        Remedy::RenewSnapshots,
        Remedy::RetrySnapshots,
        Remedy::RewriteLog,
        Remedy::CopyState,
        Remedy::RebuildState,
    ] {
        assert!(taken.contains(&step), "no run needed {step:?}");
    }
}

#[test]
fn small_state_is_copied_even_after_log_freed_space() {
    let mut model = Model { capacity: 400 * MIB, factor: 2, ..Model::default() };
    assert!((0..400).any(|added| !model.add(0, added % GROUPS)));
    (0..GROUPS).for_each(|group| model.purge(0, group));
    model.run_until_idle();
    assert_eq!(model.stores[0].stored(), 0, "after {:?}", model.taken);
    assert!((0..STEPS_MAX).all(|_| !model.step(0)) && !model.stores[0].freeing.goes_on());
}

#[test]
fn new_writes_do_not_postpone_the_state_copy() {
    let mut model = Model { capacity: 400 * MIB, factor: 2, ..Model::default() };
    assert!((0..400).any(|added| !model.add(0, added % GROUPS)));
    (0..GROUPS).for_each(|group| model.purge(0, group));
    for group in 0..6 {
        model.write(0, group, MIB, MIB);
        model.step(0);
    }
    assert!(model.taken.contains(&Remedy::CopyState), "{:?}", model.taken);
}

#[test]
fn large_store_frees_space_for_a_small_full_store() {
    let mut model = Model { capacity: 2048 * MIB, factor: 2, ..Model::default() };
    assert!((0..100).all(|added| model.add(0, added % GROUPS)) && model.add(1, 0));
    (0..GROUPS).for_each(|group| model.purge(0, group));
    model.check_disk(0);
    model.other = model.free() - 60 * MIB;
    assert!(!model.add(1, 0));
    assert!(!model.check_disk(0).is_full(false), "the small one's ballast is enough for the large one");
    model.run_until_idle();
    assert!(model.add(1, 0));
}
