//! Deterministic simulation of a whole cluster in one thread. It runs every core crate under injected faults,
//! driven by a single seed.
//!
//! Suggested reading order:
//! - [`kernel`]: the virtual clock, event queue and network.
//! - [`store`], [`log_files`] and [`disk`]: the state that survives a crash.
//! - `nodes/`: each daemon's shell, written as plain calls.
//! - `client/`: the workload and the janitor.
//! - [`world`]: the main loop.
//! - [`faults`]: fault injection, limited by [`redundancy`] to what each span's erasure code tolerates.
//! - [`settling`]: how the cluster is brought to rest.
//! - `check/`: the invariants. `check/edges.rs` explains how a history is checked.
//! - [`bug`]: bugs planted to verify the checkers, each with the [`Check`] that must find it.
//!
//! The same seed and options always produce the same events in the same order, which the trace hash confirms.
//! All randomness comes from one generator and all time from one clock. Nothing in the simulation reads the
//! machine's clock, environment or entropy.

mod bug;
mod check;
mod client;
mod disk;
mod faults;
mod history;
mod kernel;
mod log_files;
mod nodes;
mod oracle;
mod redundancy;
mod release;
mod settling;
mod store;
mod trace;
mod violation;
mod world;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::AssertUnwindSafe;

pub use bug::Bug;
pub use violation::{Check, Violation};

use history::Outcome;
use trace::Trace;
use world::World;

/// In the runs of this seed and of all higher ones, the contents of small files wait in the metadata until a
/// janitor moves them to blocks.
pub const WAITING_SEEDS_FROM: u64 = 1001;

/// The operations that the clients of a run perform. Each kind has separate runs, so changing one kind does
/// not change what a seed does for the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum WorkloadKind {
    /// Names, whole files and history
    #[default]
    Names,
    /// Like `names`, plus files that share the bytes of other files
    Loans,
    /// Hard links
    Links,
    /// Leases, locks and keys
    Leases,
    /// Locks taken through mounts
    Locks,
    /// Write delegations of directories, and their queues
    Holds,
    /// Read delegations, with concurrent changes of every kind
    Readers,
    /// Like `loans`, with spans that move between the disks and a bucket
    Tiers,
    /// Files that are still needed, with concurrent purges, garbage collection and restripes
    Needs,
    /// Like `loans`, with backups and restores; a third of the seeds have a bucket
    Backups,
    /// Files, shared references and restripes during backups with all contents to a bucket
    Offsite,
    /// Versions of S3 keys and their locks, with concurrent expiry, purges and garbage collection
    Versions,
    /// Files whose layouts adapt as drives are lost, drained and added
    Drives,
    /// Names, and files whose writers have several spans in progress
    Wide,
}

impl WorkloadKind {
    /// Returns whether this run often replaces a leader without its knowledge, while janitors keep querying
    /// the same replica. With the usual faults, a whole backup round almost never runs into a stale leader.
    pub(crate) fn seeks_stale_leaders(self, seed: u64) -> bool {
        self == WorkloadKind::Backups && seed.is_multiple_of(7)
    }

    fn has_loans(self) -> bool {
        self.has_backups()
            || matches!(
                self,
                WorkloadKind::Loans | WorkloadKind::Tiers | WorkloadKind::Needs | WorkloadKind::Drives
            )
    }

    fn has_backups(self) -> bool {
        matches!(self, WorkloadKind::Backups | WorkloadKind::Offsite)
    }

    /// Returns whether the workload does its own checking instead of recording names in the history.
    fn has_own_checks(self) -> bool {
        matches!(
            self,
            WorkloadKind::Links
                | WorkloadKind::Holds
                | WorkloadKind::Readers
                | WorkloadKind::Needs
                | WorkloadKind::Versions
        )
    }
}

impl fmt::Display for WorkloadKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Options for a simulation run.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Plant a bug, to verify that the checkers catch it
    #[arg(long, value_name = "NAME")]
    pub bug: Option<Bug>,
    /// Client workload; --bug selects its own
    #[arg(long, value_enum, default_value_t, conflicts_with = "bug")]
    pub workload: WorkloadKind,
    /// Total number of operations across all clients, including reads
    #[arg(long, default_value_t = Options::default().operations)]
    pub operations: usize,
    /// Number of clients
    #[arg(long, default_value_t = Options::default().clients)]
    pub clients: usize,
    /// Number of metadata shards: 2 to 256 (the root is on shard 1)
    #[arg(long, default_value_t = Options::default().shards)]
    pub shards: usize,
    /// Replicas per group: 1, 3 or 5; chosen by the seed if omitted
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    pub replicas: Option<u32>,
    /// Whether leaders serve reads on a lease; chosen by the seed if omitted
    #[arg(long)]
    pub lease: Option<bool>,
    /// Whether to inject crashes, partitions, data loss and corruption.
    #[arg(long = "no-faults", action = clap::ArgAction::SetFalse, help = "Nothing goes wrong")]
    pub faults: bool,
    /// Print every event, and then all operations
    #[arg(long = "trace")]
    pub print: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            workload: WorkloadKind::Names,
            operations: 600,
            clients: 5,
            shards: 8,
            replicas: None,
            lease: None,
            faults: true,
            bug: None,
            print: false,
        }
    }
}

/// Statistics of a run that passed all checks.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub seed: u64,
    /// Hash of all events, in order.
    pub trace_hash: u64,
    pub events: u64,
    /// Virtual time until the cluster had settled.
    pub virtual_ms: u64,
    /// Number of replicas per group.
    pub replicas: u32,
    /// Whether leaders served reads on a lease.
    pub lease: bool,
    pub acknowledged: usize,
    pub refused: usize,
    /// Operations whose outcome the client never learned.
    pub unknown: usize,
    /// Counts of acknowledged, refused and unknown operations, keyed by the first word of the description.
    pub kinds: BTreeMap<String, [usize; 3]>,
    pub crashes: u64,
    pub disks_lost: u64,
    /// Spans that the janitor repaired while faults were being injected.
    pub repaired: u64,
    /// Dead entries that the collector removed.
    pub collected: u64,
    pub blocks_erased: u64,
    /// Bits flipped in blocks.
    pub bits_flipped: u64,
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Counts of checked backup cuts and failed backup rounds, by kind.
    pub backups: BTreeMap<&'static str, u64>,
    /// Counts of read delegation events, such as cache hits and recalls, by kind.
    pub shared_holds: BTreeMap<&'static str, u64>,
    /// Terms that had a leader, across all groups.
    pub elections: usize,
    pub snapshots_sent: u64,
    pub membership_changes: usize,
    /// Stores that came back with a new identity after being damaged or having their disk replaced.
    pub put_aside: usize,
    /// Logs that were opened although an earlier version had left gaps between their files.
    pub logs_with_gaps: u64,
    /// Number of turns that ran during a log write.
    pub interim_turns: u64,
    /// Number of stores that crashed during a log write.
    pub crashes_in_syncs: u64,
    /// Reads served locally (on a lease or by a group of one), and reads confirmed with the other replicas.
    pub reads: [u64; 2],
    /// Files compared byte for byte at the end.
    pub files: usize,
    /// Versions of edges, living and dead.
    pub versions: usize,
    /// Three counts: the histories of one edge or mode that were searched for a valid order, the operations
    /// in them, and the searches that were abandoned.
    pub searched: [usize; 3],
    /// Time that a sleeping group took to respond after its leader died, or 0 if this was not tested.
    pub wake_ms: u64,
}

impl Report {
    fn fault(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {}: {} replicas{}; {} acknowledged, {} refused, {} unknown; {} crashes, {} elections, \
             {} member changes, {} snapshots sent, {} stores put aside, {} disks lost, {} bits flipped, \
             {} spans repaired, {} entries collected, {} blocks erased; \
             {} files, \
             {} versions; {} events in {:.1} s, trace {:016x}",
            self.seed,
            self.replicas,
            if self.lease { ", leases" } else { "" },
            self.acknowledged,
            self.refused,
            self.unknown,
            self.crashes,
            self.elections,
            self.membership_changes,
            self.snapshots_sent,
            self.put_aside,
            self.disks_lost,
            self.bits_flipped,
            self.repaired,
            self.collected,
            self.blocks_erased,
            self.files,
            self.versions,
            self.events,
            self.virtual_ms as f64 / 1e3,
            self.trace_hash
        )
    }
}

/// Statistics summed over many runs.
#[derive(Debug, Clone, Default)]
pub struct Totals {
    runs: u64,
    sum: Report,
    wake_ms_max: u64,
    by_replicas: BTreeMap<u32, u64>,
    leases: u64,
}

impl Totals {
    pub fn add(&mut self, report: &Report) {
        self.runs += 1;
        *self.by_replicas.entry(report.replicas).or_default() += 1;
        self.leases += u64::from(report.lease);
        self.wake_ms_max = self.wake_ms_max.max(report.wake_ms);
        let sum = &mut self.sum;
        sum.events += report.events;
        sum.virtual_ms += report.virtual_ms;
        sum.acknowledged += report.acknowledged;
        sum.refused += report.refused;
        sum.unknown += report.unknown;
        sum.crashes += report.crashes;
        sum.disks_lost += report.disks_lost;
        sum.bits_flipped += report.bits_flipped;
        sum.repaired += report.repaired;
        sum.collected += report.collected;
        sum.blocks_erased += report.blocks_erased;
        sum.elections += report.elections;
        sum.snapshots_sent += report.snapshots_sent;
        sum.membership_changes += report.membership_changes;
        sum.put_aside += report.put_aside;
        sum.logs_with_gaps += report.logs_with_gaps;
        sum.files += report.files;
        sum.versions += report.versions;
        for (sum, part) in sum.searched.iter_mut().zip(report.searched) {
            *sum += part;
        }
        for (sum, part) in sum.reads.iter_mut().zip(report.reads) {
            *sum += part;
        }
        for (&kind, count) in &report.faults {
            *sum.faults.entry(kind).or_default() += count;
        }
        for (&kind, count) in &report.backups {
            *sum.backups.entry(kind).or_default() += count;
        }
        for (&kind, count) in &report.shared_holds {
            *sum.shared_holds.entry(kind).or_default() += count;
        }
        for (kind, counts) in &report.kinds {
            for (sum, part) in sum.kinds.entry(kind.clone()).or_default().iter_mut().zip(counts) {
                *sum += part;
            }
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sum = &self.sum;
        let replicas: Vec<String> =
            self.by_replicas.iter().map(|(replicas, runs)| format!("{runs} of {replicas}")).collect();
        writeln!(f, "runs by replicas: {}; {} with leases", replicas.join(", "), self.leases)?;
        let operations = sum.acknowledged + sum.refused + sum.unknown;
        writeln!(
            f,
            "operations: {operations} ({} acknowledged, {} refused, {} unknown); {} events, {:.1} h of virtual time",
            sum.acknowledged,
            sum.refused,
            sum.unknown,
            sum.events,
            sum.virtual_ms as f64 / 3.6e6
        )?;
        writeln!(
            f,
            "elections: {}; changes of members: {}; snapshots sent: {}; stores put aside: {}; \
             logs with gaps opened: {}",
            sum.elections, sum.membership_changes, sum.snapshots_sent, sum.put_aside, sum.logs_with_gaps
        )?;
        let [leased, asked] = sum.reads;
        writeln!(f, "reads: {leased} at once (lease, or alone), {asked} after asking the others")?;
        let [registers, searched, given_up] = sum.searched;
        writeln!(
            f,
            "histories searched: {registers} of {searched} operations, {given_up} given up; versions held against \
             them: {}; files compared: {}",
            sum.versions, sum.files
        )?;
        writeln!(f, "longest wake of a sleeping group without its leader: {} ms", self.wake_ms_max)?;
        let lost = sum.disks_lost;
        let flipped = sum.bits_flipped;
        writeln!(
            f,
            "spans repaired among faults: {}; dead entries collected: {}; blocks erased: {}",
            sum.repaired, sum.collected, sum.blocks_erased
        )?;
        for (topic, figures) in [("backups", &sum.backups), ("shared holds", &sum.shared_holds)] {
            let figures = figures.iter().map(|(kind, count)| format!("{count} {kind}")).collect::<Vec<_>>();
            if !figures.is_empty() {
                writeln!(f, "{topic}: {}", figures.join(", "))?;
            }
        }
        write!(f, "faults: crashes {}, disks lost {lost}, bits of blocks flipped {flipped}", sum.crashes)?;
        sum.faults.iter().try_for_each(|(kind, count)| write!(f, ", {kind} {count}"))
    }
}

/// A run that failed a check.
#[derive(Debug, Clone)]
pub struct Failure {
    pub seed: u64,
    /// The violations that the checks found. Never empty.
    pub wrong: Vec<Violation>,
    /// The last events.
    pub trace: Vec<String>,
    pub trace_hash: u64,
    pub events: u64,
}

impl Failure {
    /// Returns the first violation found by `check`.
    pub fn found_by(&self, check: Check) -> Option<&Violation> {
        self.wrong.iter().find(|violation| violation.check == check)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {} fails after {} events:", self.seed, self.events)?;
        self.wrong.iter().try_for_each(|wrong| writeln!(f, "  {wrong}"))
    }
}

impl std::error::Error for Failure {}

/// Number of trailing events shown for a failure.
const TRACE_TAIL: usize = 40;

/// Runs one seed to completion and applies all checks. A panic in a core crate is reported like any other
/// failure.
///
/// # Errors
/// Returns the violations that were found.
pub fn run(seed: u64, options: &Options) -> Result<Report, Failure> {
    let options = &Options { workload: options.bug.map_or(options.workload, Bug::workload), ..*options };
    let trace = Trace::new(options.print);
    let attempt = AssertUnwindSafe(|| run_world(seed, options, trace.clone()));
    let result = std::panic::catch_unwind(attempt).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(vec![Check::Panic.violated(text.unwrap_or_default())])
    });
    result.map_err(|wrong| Failure {
        seed,
        wrong,
        trace: trace.tail(TRACE_TAIL),
        trace_hash: trace.hash(),
        events: trace.events(),
    })
}

/// Runs the clients, lets the cluster settle, and checks it. An error is a violation that has ended the run.
fn run_and_check(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    world.run_clients()?;
    world.quiet()?;
    world.report.virtual_ms = world.kernel.now / kernel::MILLISECOND;
    if world.kernel.trace.prints() {
        world.common.history.borrow().operations.iter().for_each(|operation| println!("{operation}"));
    }
    check::run(world, wrong)?;
    if wrong.is_empty() { world.go_back() } else { Ok(()) }
}

fn run_world(seed: u64, options: &Options, trace: Trace) -> Result<Report, Vec<Violation>> {
    let mut world = World::new(seed, options, trace.clone()).map_err(|violation| vec![violation])?;
    let mut wrong = Vec::new();
    let ended = run_and_check(&mut world, &mut wrong);
    wrong.append(&mut world.common.history.borrow_mut().failures);
    let ended_by = ended.err().filter(|violation| !wrong.contains(violation));
    wrong.extend(ended_by);
    if !wrong.is_empty() {
        return Err(wrong);
    }
    let history = world.common.history.borrow();
    let count = |outcome| history.operations.iter().filter(|operation| operation.outcome == outcome).count();
    let mut kinds: BTreeMap<String, [usize; 3]> = BTreeMap::new();
    for operation in &history.operations {
        let kind = operation.what.split(' ').next().unwrap_or_default();
        kinds.entry(kind.to_owned()).or_default()[operation.outcome as usize] += 1;
    }
    let oracle = &world.kernel.oracle;
    Ok(Report {
        seed,
        kinds,
        backups: std::mem::take(&mut world.common.backups.borrow_mut().figures),
        shared_holds: oracle.shared_holds.clone(),
        trace_hash: trace.hash(),
        events: trace.events(),
        replicas: world.cluster.replicas,
        lease: world.cluster.lease,
        acknowledged: count(Outcome::Acknowledged),
        refused: count(Outcome::Refused),
        unknown: count(Outcome::Unknown),
        repaired: world.common.repaired.get(),
        collected: world.common.collected.get(),
        blocks_erased: world.disks().map(|disk| disk.erased.len() as u64).sum(),
        elections: oracle.elections(),
        snapshots_sent: oracle.snapshots_sent,
        membership_changes: oracle.membership_changes(),
        put_aside: world.put_aside(),
        logs_with_gaps: oracle.logs_with_gaps,
        interim_turns: oracle.interim_turns,
        crashes_in_syncs: oracle.crashes_in_syncs,
        reads: [oracle.reads_leased, oracle.reads_waited],
        ..world.report.clone()
    })
}
