//! Many seeds, one seed twice, and every planted bug found.
//!
//! `EGGS_SIM_SEEDS=1..5000` runs other seeds than those of every day; a failure prints the command that
//! replays it.

use std::sync::Mutex;
use std::thread;

use eggs_simulation::{Bug, Options, Totals, WorkloadKind, run};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    let Ok(given) = std::env::var("EGGS_SIM_SEEDS") else { return 1..=count };
    let parsed = given.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..=b.parse().ok()?));
    parsed.unwrap_or_else(|| panic!("EGGS_SIM_SEEDS={given} is not a range such as 1..200"))
}

/// Calls `each` for all items, on every core.
fn on_all_cores<T>(items: impl Iterator<Item = T> + Send, each: impl Fn(T) + Sync) {
    let items = Mutex::new(items);
    let next = || items.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| std::iter::from_fn(next).for_each(&each));
        }
    });
}

#[test]
fn seeds_run_and_nothing_is_wrong() {
    use WorkloadKind::{Holds, Leases, Links, Loans, Locks, Names, Tiers};
    for (workload, count) in
        [(Names, 8), (Loans, 8), (Links, 2), (Leases, 2), (Locks, 2), (Holds, 3), (Tiers, 3)]
    {
        run_seeds(workload, count);
    }
}

fn run_seeds(workload: WorkloadKind, count: u64) {
    let (totals, failures) = (Mutex::new(Totals::default()), Mutex::new(Vec::new()));
    on_all_cores(seeds(count), |seed| match run(seed, &Options { workload, ..Options::default() }) {
        Ok(report) => totals.lock().unwrap().add(&report),
        Err(failure) => failures.lock().unwrap().push(failure),
    });
    println!("{}", totals.into_inner().unwrap());
    let failures = failures.into_inner().unwrap();
    for failure in &failures {
        failure.trace.iter().for_each(|line| println!("{line}"));
        println!(
            "{failure}\nto replay: cargo xtask sim --workload {workload} --seed {} --trace",
            failure.seed
        );
    }
    assert!(failures.is_empty(), "seeds fail: {:?}", failures.iter().map(|f| f.seed).collect::<Vec<_>>());
}

#[test]
fn one_seed_makes_one_run() {
    let hash = |seed| {
        let report = run(seed, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
        (report.trace_hash, report.events)
    };
    for seed in [3, 4] {
        let here = hash(seed);
        // Nor does it matter on which thread.
        let there = thread::spawn(move || hash(seed)).join().unwrap();
        assert_eq!(here, there, "seed {seed}");
    }
    assert_ne!(hash(3).0, hash(4).0);
}

#[test]
fn all_256_shards() {
    let options = Options { shards: 256, replicas: Some(3), clients: 6, ..Options::default() };
    run(1, &options).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn without_faults_every_client_is_answered() {
    for replicas in [1, 3, 5] {
        let options = Options { faults: false, replicas: Some(replicas), ..Options::default() };
        for seed in 1..=3 {
            let report = run(seed, &options).unwrap_or_else(|failure| panic!("{failure}"));
            // In the end one sleeping leader is killed, to see its group wake.
            assert_eq!(report.crashes, u64::from(replicas > 1));
            assert_eq!(report.put_aside, 0);
            assert!(report.acknowledged > 200 && report.refused > 10, "{report}");
        }
    }
}

/// The checkers are checked: each planted bug must be found by its seed, or within a few others. Most changes of a core change what
/// a seed does, so a seed that misses only costs time.
#[test]
fn every_planted_bug_is_caught() {
    const SEEDS: u64 = 50;
    on_all_cores(Bug::ALL.iter().copied(), |bug| {
        let options = Options { bug: Some(bug), ..Options::default() };
        let mut seeds = std::iter::once(bug.seed()).chain((1..=SEEDS).filter(|&seed| seed != bug.seed()));
        let failure = seeds.find_map(|seed| run(seed, &options).err());
        let failure = failure.unwrap_or_else(|| panic!("{bug} is not caught by seeds 1 to {SEEDS}"));
        if failure.seed != bug.seed() {
            println!("{bug} is now caught by seed {}: record that in src/bug.rs", failure.seed);
        }
    });
}
