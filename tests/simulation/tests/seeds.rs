//! Runs a few seeds of each workload, checks that a seed is deterministic, and verifies that each planted bug
//! is caught by its check.
//!
//! `cargo xtask soak` runs many more seeds. A failure prints the command that replays it.

mod clocks;
mod credit;
mod hardware;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;

use eggs_simulation::{Bug, Failure, Options, Report, Totals, WAITING_SEEDS_FROM, WorkloadKind, run};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Seeds of each workload. The check `Looks` runs only for multiples of 3, and `Cuts` for even seeds.
const SEEDS: [u64; 2] = [3, 4];
/// Number of seeds to try when a bug's recorded seed no longer catches it.
const BUG_SEEDS_MAX: u64 = 50;
/// The search for a bug ends after this many runs in which only other checks have fired.
const MISMATCHES_MAX: usize = 4;
/// The full suite plants only every twelfth bug, because planting all of them takes ten minutes. `cargo xtask
/// soak` plants all.
const BUG_STRIDE: usize = 12;

/// Calls `each` for all items, in parallel on all cores.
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
fn basic_workloads_pass_all_checks() {
    use WorkloadKind::{Holds, Leases, Links, Loans, Locks, Names, Needs, Tiers};
    let mut reports = Vec::new();
    for workload in [Names, Loans, Links, Leases, Locks, Holds, Tiers, Needs] {
        reports.extend(run_seeds(&Options { workload, ..Options::default() }, &SEEDS));
    }
    assert!(reports.iter().any(|report| report.interim_turns > 0 && report.crashes_in_syncs > 0));
}

#[test]
fn read_delegations_match_shard_state() {
    let reports = run_seeds(&Options { workload: WorkloadKind::Readers, ..Options::default() }, &SEEDS);
    for figure in [
        "names from memory",
        "missing names from memory",
        "listings from memory",
        "attributes from memory",
        "writes held back",
        "recalls",
        "expired readers",
        "new sessions",
    ] {
        let count: u64 = reports.iter().filter_map(|report| report.shared_holds.get(figure)).sum();
        assert!(count > 0, "no {figure}");
    }
}

/// Covers old hosts that keep running, one backup restored twice, and two disasters in a row. Seeds 3 and 6
/// have a bucket.
#[test]
fn restores_from_backups_pass_all_checks() {
    let reports = run_seeds(&Options { workload: WorkloadKind::Backups, ..Options::default() }, &[3, 4, 6]);
    let restores = reports.iter().map(|report| report.faults.get("restore").copied().unwrap_or(0));
    // Five restores are planned, but faults may leave no usable backup for some of them.
    assert!(restores.sum::<u64>() >= 3);
    assert!(reports.iter().all(|report| report.backups["cuts within transactions"] > 0));
}

/// Each run ends by restriping files that are older than the listing's margin.
#[test]
fn offsite_backups_include_file_contents() {
    let options =
        Options { workload: WorkloadKind::Offsite, operations: 150, shards: 3, ..Options::default() };
    let reports = run_seeds(&options, &[1, 3, 4]);
    for figure in [
        "complete cuts with nameless lenders",
        "complete cuts with late restripes",
        "listings that defer objects",
    ] {
        assert!(reports.iter().any(|report| report.backups[figure] > 0), "no {figure}");
    }
}

#[test]
fn object_versions_are_retained_and_the_newest_is_visible() {
    let options =
        Options { workload: WorkloadKind::Versions, operations: 400, shards: 3, ..Options::default() };
    let reports = run_seeds(&options, &SEEDS);
    for kind in ["put", "delete", "drop", "lock", "purge", "expire", "prune", "revive", "read", "collect"] {
        let mut counts = reports.iter().filter_map(|report| report.kinds.get(kind));
        assert!(counts.any(|[acknowledged, ..]| *acknowledged > 0), "no {kind}");
    }
}

#[test]
fn losing_drives_while_layouts_change_passes_all_checks() {
    let options =
        Options { workload: WorkloadKind::Drives, operations: 400, shards: 3, ..Options::default() };
    let reports = run_seeds(&options, &[1, 2, 3, 4]);
    let has_refitted =
        |report: &Report| report.kinds.get("refit").is_some_and(|[acknowledged, ..]| *acknowledged > 0);
    assert!(reports.iter().any(|report| has_refitted(report) && report.disks_lost > 0));
}

#[test]
fn concurrently_written_spans_survive_faults() {
    let options = Options { workload: WorkloadKind::Wide, operations: 400, shards: 3, ..Options::default() };
    assert!(run_seeds(&options, &SEEDS).iter().any(|report| report.crashes > 0));
}

#[test]
fn contents_that_wait_in_the_metadata_survive_faults_and_restores() {
    for workload in [WorkloadKind::Loans, WorkloadKind::Backups, WorkloadKind::Offsite] {
        let options = Options { workload, operations: 200, shards: 3, ..Options::default() };
        run_seeds(&options, &[WAITING_SEEDS_FROM, WAITING_SEEDS_FROM + 1]);
    }
}

fn run_seeds(options: &Options, seeds: &[u64]) -> Vec<Report> {
    let Options { workload, operations, shards, .. } = options;
    let reports = Mutex::new(Vec::new());
    let failures = Mutex::new(Vec::new());
    on_all_cores(seeds.iter().copied(), |seed| match run(seed, options) {
        Ok(report) => reports.lock().unwrap().push(report),
        Err(failure) => failures.lock().unwrap().push(failure),
    });
    let reports = reports.into_inner().unwrap();
    let mut totals = Totals::default();
    reports.iter().for_each(|report| totals.add(report));
    println!("{totals}");
    let failures = failures.into_inner().unwrap();
    for failure in &failures {
        failure.trace.iter().for_each(|line| println!("{line}"));
        println!(
            "{failure}\nto replay: cargo xtask sim --workload {workload} --operations {operations} --shards {shards} --seed {} --trace",
            failure.seed
        );
    }
    assert!(failures.is_empty(), "seeds fail: {:?}", failures.iter().map(|f| f.seed).collect::<Vec<_>>());
    reports
}

#[test]
fn same_seed_produces_same_run() {
    let hash = |seed| {
        let report = run(seed, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
        (report.trace_hash, report.events)
    };
    let hashes = [3, 4].map(|seed| {
        let here = hash(seed);
        // The result must not depend on the thread either.
        let there = thread::spawn(move || hash(seed)).join().unwrap();
        assert_eq!(here, there, "seed {seed}");
        here.0
    });
    assert_ne!(hashes[0], hashes[1]);
}

#[test]
fn run_with_256_shards_passes() {
    let options = Options { shards: 256, replicas: Some(3), clients: 6, ..Options::default() };
    run(1, &options).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn without_faults_every_client_is_answered() {
    let seeds: u64 = std::env::var("EGGS_TEST_ROUNDS").map_or(1, |text| text.parse().unwrap());
    for replicas in [1, 3, 5] {
        let options = Options { faults: false, replicas: Some(replicas), ..Options::default() };
        for seed in 1..=seeds {
            let report = run(seed, &options).unwrap_or_else(|failure| panic!("{failure}"));
            // The final check kills one sleeping leader to verify that its group wakes up.
            assert_eq!(report.crashes, u64::from(replicas > 1));
            assert_eq!(report.put_aside, 0);
            assert!(report.acknowledged > 200 && report.refused > 10, "{report}");
        }
    }
}

/// Tests the checks. It fails only after all bugs have run, and lists every one that was missed.
#[test]
fn planted_bugs_are_caught() {
    let missed = Mutex::new(BTreeSet::new());
    let stride = std::env::var("EGGS_TEST_STRIDE").map_or(BUG_STRIDE, |text| text.parse().unwrap());
    // Bugs in the `needs` and `versions` workloads are caught early in their runs, so all of them are
    // planted.
    let early =
        Bug::ALL.iter().filter(|bug| matches!(bug.workload(), WorkloadKind::Needs | WorkloadKind::Versions));
    // The following bugs are also caught early.
    let of_buckets = &[Bug::NamelessLenderLeftOut, Bug::RestripeWithinRound, Bug::ChangedFileIsNew];
    let stale_reads = &[Bug::WriteSkipsRecall, Bug::NewLeaderForgetsReaders, Bug::GrantInFlight];
    let of_janitor =
        &[Bug::RefitErasesNew, Bug::ThinsInDoubt, Bug::GateForgetsGarbage, Bug::MoveErasesBlocks];
    let early_answers = &[Bug::AckBeforeSync, Bug::JournalSkipsSession];
    let always = early.chain(of_buckets).chain(stale_reads).chain(of_janitor).chain(early_answers);
    let bugs = Bug::ALL.iter().step_by(stride).chain(always).collect::<BTreeSet<_>>();
    on_all_cores(bugs.into_iter().copied(), |bug| match catch(bug) {
        Ok(seed) if seed == bug.seed() => {}
        Ok(seed) => println!("{bug} is now caught by seed {seed}: record that in src/bug.rs"),
        Err(report) => _ = missed.lock().unwrap().insert(report),
    });
    let missed = Vec::from_iter(missed.into_inner().unwrap());
    assert!(
        missed.is_empty(),
        "{} bugs are not caught by their checks:\n{}",
        missed.len(),
        missed.join("\n")
    );
}

/// Returns a seed for which the bug's own check fires, or a report of the checks that fired instead.
///
/// Most changes to a core crate change what a seed does, so other seeds are tried after the recorded one.
fn catch(bug: Bug) -> Result<u64, String> {
    let options = Options { bug: Some(bug), ..Options::default() };
    let first = if bug.seed() < WAITING_SEEDS_FROM { 1 } else { WAITING_SEEDS_FROM };
    let others = (first..first + BUG_SEEDS_MAX).filter(|&seed| seed != bug.seed());
    let seeds = std::iter::once(bug.seed()).chain(others);
    let mut fired = Vec::new();
    for failure in seeds.filter_map(|seed| run(seed, &options).err()).take(MISMATCHES_MAX) {
        if failure.found_by(bug.check()).is_some() {
            return Ok(failure.seed);
        }
        fired.extend(first_of_each_check(&failure));
    }
    if fired.is_empty() {
        fired.push(format!("  no check fired with {BUG_SEEDS_MAX} seeds from {first} on"));
    }
    Err(format!("{bug}: expected {:?}\n{}", bug.check(), fired.join("\n")))
}

fn first_of_each_check(failure: &Failure) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let firsts = failure.wrong.iter().filter(|violation| seen.insert(violation.check));
    firsts
        .map(|first| format!("  seed {}: {:?}: {:.240}", failure.seed, first.check, first.message))
        .collect()
}
