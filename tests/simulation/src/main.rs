//! The `eggs-simulation` binary. `--seed 7` replays a run, `--seeds 1..200` searches for failures, and `--bug
//! NAME` plants a bug.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use clap::Parser;
use eggs_simulation::{Failure, Options, Report, Totals, run};

/// The simulation uses mimalloc because the system allocator takes a sixth of the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(about = "Runs a whole cluster in one deterministic thread and checks it")]
struct Args {
    /// One seed
    #[arg(long, conflicts_with = "seeds", required_unless_present = "seeds")]
    seed: Option<u64>,
    /// A range of seeds, both ends included
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<(u64, u64)>,
    #[command(flatten)]
    options: Options,
    /// Number of seeds to run in parallel; defaults to the number of cores
    #[arg(long)]
    jobs: Option<usize>,
}

fn range(text: &str) -> Result<(u64, u64), String> {
    let wrong = || format!("'{text}' is no range of seeds: expected 1..200");
    let (first, last) = text.split_once("..").ok_or_else(wrong)?;
    let last = last.strip_prefix('=').unwrap_or(last);
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first), Ok(last)) if first <= last => Ok((first, last)),
        _ => Err(wrong()),
    }
}

/// Runs the seeds in parallel and passes the results to `each` in seed order.
fn run_all(
    (first, last): (u64, u64),
    options: &Options,
    jobs: usize,
    mut each: impl FnMut(u64, Result<Report, Failure>),
) {
    let (next, (sender, receiver)) = (AtomicU64::new(first), mpsc::channel());
    thread::scope(|scope| {
        for _ in 0..jobs {
            let next = &next;
            let sender = sender.clone();
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed > last || sender.send((seed, run(seed, options))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut waiting = BTreeMap::new();
        let mut due = first;
        for (seed, result) in receiver {
            waiting.insert(seed, result);
            while let Some(result) = waiting.remove(&due) {
                each(due, result);
                due += 1;
            }
        }
    });
}

/// Maximum number of seeds for which every report is printed. Larger ranges print every hundredth.
const PRINTED_REPORTS_MAX: u64 = 500;

fn main() -> ExitCode {
    let args = Args::parse();
    let clients = args.options.clients.max(1);
    let shards = args.options.shards.clamp(2, 256);
    let options = Options { clients, shards, ..args.options };
    // Silence the panic hook, because a panic is already reported as a failure.
    std::panic::set_hook(Box::new(|_| {}));
    let (first, last) = args.seeds.or(args.seed.map(|seed| (seed, seed))).unwrap_or((1, 1));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let jobs = if first == last { 1 } else { args.jobs.unwrap_or(cores).max(1) };
    let all = last - first + 1;
    let mut caught = Vec::new();
    let mut totals = Totals::default();
    let begun = Instant::now();
    run_all((first, last), &options, jobs, |seed, result| match result {
        Ok(report) => {
            totals.add(&report);
            if all <= PRINTED_REPORTS_MAX || seed.is_multiple_of(100) {
                println!("{report}");
            }
            if all == 1 {
                for (kind, [acknowledged, refused, unknown]) in &report.kinds {
                    println!("  {kind:8} {acknowledged:5} {refused:5} {unknown:5}");
                }
            }
        }
        Err(failure) => {
            let expected = options.bug.and_then(|bug| failure.found_by(bug.check()));
            if options.bug.is_none() || expected.is_some() {
                caught.push(seed);
            }
            if options.bug.is_some() && all > 1 {
                match expected {
                    Some(violation) => println!("seed {seed}: caught: {violation}"),
                    None => println!("seed {seed}: only other checks fire: {}", failure.wrong[0]),
                }
                return;
            }
            println!("the last events:");
            failure.trace.iter().for_each(|line| println!("  {line}"));
            println!("{failure}");
            println!("to replay: {}", replay(&args.options, seed));
        }
    });
    println!("{totals}");
    println!("{all} seeds in {:.1} s on {jobs} threads", begun.elapsed().as_secs_f64());
    match options.bug {
        Some(bug) => {
            println!("{bug}: {} of {all} seeds caught it by {:?}: {caught:?}", caught.len(), bug.check());
        }
        None if caught.is_empty() => println!("{all} seeds, nothing wrong"),
        None => println!("{} of {all} seeds fail: {caught:?}", caught.len()),
    }
    // A planted bug must be caught. Without one, no seed may fail.
    if caught.is_empty() == options.bug.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn replay(options: &Options, seed: u64) -> String {
    let defaults = Options::default();
    let changed = |name, value, default| (value != default).then(|| format!(" --{name} {value}"));
    let flags = [
        (options.workload != defaults.workload).then(|| format!(" --workload {}", options.workload)),
        changed("operations", options.operations, defaults.operations),
        changed("clients", options.clients, defaults.clients),
        changed("shards", options.shards, defaults.shards),
        options.replicas.map(|replicas| format!(" --replicas {replicas}")),
        options.lease.map(|lease| format!(" --lease {lease}")),
        (!options.faults).then(|| " --no-faults".to_owned()),
        options.bug.map(|bug| format!(" --bug {bug}")),
    ];
    let flags: String = flags.into_iter().flatten().collect();
    format!("cargo xtask sim --seed {seed} --trace{flags}")
}
