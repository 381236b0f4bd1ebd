//! Suite `jobs`: everyday programs on a real tree, in a mount and on other filesystems for comparison.
//!
//! The filesystems are the same as in the `mount` suite, without the client library. Within a round they take
//! turns, each running all jobs in sequence, and ratios are computed per round. Caches are not dropped
//! between jobs, as in real use.
//!
//! `list` defines the jobs, `input` prepares their tree, and `place` runs them and counts their requests.
//! `peers` starts other filesystems. `reads` and `data_sets` implement their own rows.

mod data_sets;
mod input;
mod list;
mod peers;
mod place;
mod reads;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use eggs_tests::Network;

use super::Setup;
use super::cluster::Cluster;
use super::hosts::SlowCable;
use super::measure::median;
use super::mount::drop_caches;
use super::report::{Report, Sample};
use super::slow_syncs::SlowSyncs;
use input::Input;
use list::{JOBS, Job, SMALL_JOBS};
use peers::{PeerServers, PeerSystem};
use place::Kind;
pub use place::{COUNTS, Place, log_in};

/// The row of the geometric mean.
const MEAN: &str = "jobs";
const RATIO: &str = "of best beside";
const PEER_RATIO: &str = "of that peer";
/// Row suffix for the mount with `--durable fsync`.
pub const FSYNC: &str = "_fsync";
/// One-way network delay.
const DELAY: Duration = Duration::from_micros(500);
/// The time that `--slow-sync` adds to each sync. Consumer SSDs need 1 to 5 ms.
const SYNC_DELAY: Duration = Duration::from_millis(4);

#[derive(Debug, Clone, Args)]
pub struct JobOptions {
    /// The tree that the jobs work on; disables all bounds (jobs) [default: the standard library of python3]
    #[arg(long, value_name = "DIR")]
    pub tree: Option<PathBuf>,
    /// How many files of 100 KiB are read in random order (jobs)
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u64).range(8..=1_000_000))]
    read_files: u64,
    /// Start another filesystem and measure it too (jobs); repeatable. Its programs are taken from PATH
    #[arg(long, value_name = "NAME", conflicts_with = "beside")]
    peer: Vec<PeerSystem>,
    /// Add a 1 ms round trip between all mounts and their servers (jobs). Use --peer instead of --beside,
    /// whose filesystems would not be delayed
    #[arg(long, conflicts_with = "beside")]
    round_trip: bool,
    /// Add 4 ms to every sync of all servers (jobs). Use --peer instead of --beside, whose filesystems would
    /// not be delayed
    #[arg(long, conflicts_with = "beside")]
    slow_sync: bool,
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    // Do this first: it needs root, and would otherwise only fail after minutes.
    drop_caches()?;
    let input =
        Input::prepare(setup.jobs.tree.as_deref(), std::path::absolute(setup.scratch.fresh("input")?)?)?;
    let options = &setup.jobs;
    if !options.round_trip && !options.slow_sync && options.peer.is_empty() {
        let cluster = setup.cluster()?;
        cluster.settle().await;
        measure(setup, report, &cluster, &[], &input)?;
        cluster.stop();
        return Ok(());
    }
    let network = Network::without_filters(1).map_err(anyhow::Error::msg);
    let network = network.context("no network namespaces: they need root and iproute2")?;
    let _cable = options.round_trip.then(|| SlowCable::connect(&network, DELAY)).transpose()?;
    let (cluster, peers) = network.on_host(0, || start_servers(setup, network.address(0)))?;
    cluster.settle().await;
    network.on_client(|| measure(setup, report, &cluster, &peers, &input))?;
    cluster.stop();
    Ok(())
}

/// Starts the servers of all systems. They inherit this thread's network namespace and its slow syncs.
fn start_servers(setup: &Setup, ip: Ipv4Addr) -> Result<(Cluster, Vec<PeerServers>)> {
    if setup.jobs.slow_sync {
        SlowSyncs::intercept()?.set_delay(SYNC_DELAY);
    }
    let cluster = Cluster::start_at(&setup.eggsctl, &setup.scratch.fresh("cluster")?, ip)?;
    let peers = setup.jobs.peer.iter().map(|&system| PeerServers::start(system, &setup.scratch, ip));
    Ok((cluster, peers.collect::<Result<_>>()?))
}

fn measure(
    setup: &Setup,
    report: &mut Report,
    cluster: &Cluster,
    peers: &[PeerServers],
    input: &Input,
) -> Result<()> {
    let mut places = places(setup, cluster)?;
    for peer in peers {
        places.push(peer.mount()?);
    }
    if setup.wants(MEAN) || setup.wants_any(&JOBS.map(|job| job.row)) {
        input.add_large_files()?;
        take_turns(&mut places, input, setup.runs)?;
        for job in JOBS {
            rows(report, &places, job.row, 1);
        }
        mean_rows(report, &places, MEAN, SMALL_JOBS);
        mean_rows(report, &places, "all_jobs", &JOBS);
    }
    if setup.wants(data_sets::ROW) {
        let mut durable = places.iter_mut().filter(|place| place.suffix != FSYNC).collect::<Vec<_>>();
        data_sets::measure(&mut durable, input, setup.runs)?;
        for job in data_sets::SETS.as_flattened() {
            rows(report, &places, job.row, data_sets::PROCESSES);
        }
    }
    if setup.wants(reads::ROW) {
        // Both mounts behave the same for reads, so only one is measured.
        let mut readers = places.iter_mut().filter(|place| place.suffix != FSYNC).collect::<Vec<_>>();
        reads::measure(&mut readers, input, setup.jobs.read_files, setup.runs)?;
        rows(report, &places, reads::ROW, reads::PROCESSES);
    }
    places.into_iter().for_each(Place::end);
    Ok(())
}

fn places(setup: &Setup, cluster: &Cluster) -> Result<Vec<Place>> {
    let ext4 = setup.scratch.fresh("ext4")?;
    std::fs::create_dir(&ext4)?;
    log_in(setup, cluster)?;
    let mut places = vec![
        Place::mount(setup, cluster, "", "close")?,
        Place::mount(setup, cluster, FSYNC, "fsync")?,
        Place::new("_ext4", Kind::Disk, &ext4),
    ];
    for beside in &setup.beside {
        let directory = beside.mounted_directory(setup.scratch.path())?;
        places.push(Place::new(&beside.suffix(), Kind::Peer(None), directory));
    }
    Ok(places)
}

/// Runs all jobs on every filesystem. Each round starts with a different filesystem, because background work
/// left by one slows down the next.
fn take_turns(places: &mut [Place], input: &Input, rounds: u32) -> Result<()> {
    for round in 0..rounds as usize {
        for turn in 0..places.len() {
            let number = (round + turn) % places.len();
            let place = &mut places[number];
            eprintln!("round {} of {rounds}: {MEAN}{}", round + 1, place.suffix);
            let directory = format!("eggsfs-bench-{}-{round}-{turn}", std::process::id());
            place.within(&directory, |path| Ok(std::fs::create_dir(path)?))?;
            for job in JOBS {
                place.run(job, &directory, input).context(job.row)?;
            }
            place.within(&directory, |path| Ok(std::fs::remove_dir_all(path)?))?;
        }
    }
    Ok(())
}

/// Reports a job's times on all filesystems, and the ratios and request counts of the mounts.
fn rows(report: &mut Report, places: &[Place], row: &str, clients: u32) {
    for place in places.iter().filter(|place| !place.runs(row).is_empty()) {
        let runs = place.runs(row);
        let suffix = &place.suffix;
        let times = runs.iter().map(|run| run.time).collect::<Vec<_>>();
        report.row(format!("{row}{suffix}"), clients, "s/job", &times);
        if let Some(ratios) = ratios(place, places, row) {
            report.row(format!("{row}{suffix}_ratio"), clients, RATIO, &samples(ratios));
        }
        for (n, count) in COUNTS.into_iter().enumerate() {
            let counts = samples(runs.iter().filter_map(|run| Some(run.counts?[n])));
            if !counts.is_empty() {
                report.row(format!("{row}_{count}{suffix}"), clients, "/unit", &counts);
            }
        }
    }
}

/// Reports the geometric means of each mount's ratios in `jobs`: to the fastest peer at each job, and to each
/// peer. Also reports the lowest ratio to each peer.
fn mean_rows(report: &mut Report, places: &[Place], name: &str, jobs: &[Job]) {
    for own in places {
        let to_best: Option<Vec<_>> = jobs.iter().map(|job| ratios(own, places, job.row)).collect();
        let Some(to_best) = to_best else { continue };
        let name = format!("{name}{}", own.suffix);
        report.row(format!("{name}_ratio"), 1, RATIO, &samples(geometric_means(&to_best)));
        for peer in peers_among(places) {
            let to_peer = Vec::from_iter(jobs.iter().map(|job| ratios_to(peer, own, job.row)));
            let lowest = to_peer.iter().map(|ratios| median(ratios)).fold(f64::INFINITY, f64::min);
            let name = format!("{name}_over{}", peer.suffix);
            report.row(&name, 1, PEER_RATIO, &samples(geometric_means(&to_peer)));
            report.row(format!("{name}_lowest"), 1, PEER_RATIO, &[lowest.into()]);
        }
    }
}

/// Returns a mount's speed relative to the fastest peer, for each round. Returns `None` if `own` is not a
/// mount of the cluster, or if there are no peers.
fn ratios(own: &Place, places: &[Place], row: &str) -> Option<Vec<f64>> {
    if !matches!(own.kind, Kind::Own(..)) {
        return None;
    }
    let to_each = peers_among(places).map(|peer| ratios_to(peer, own, row));
    to_each.min_by(|one, other| median(one).total_cmp(&median(other)))
}

/// Returns a mount's speed relative to one peer, for each round.
fn ratios_to(peer: &Place, own: &Place, row: &str) -> Vec<f64> {
    let rounds = peer.runs(row).iter().zip(own.runs(row));
    rounds.map(|(peer, own)| peer.time.value / own.time.value).collect()
}

fn peers_among(places: &[Place]) -> impl Iterator<Item = &Place> {
    places.iter().filter(|place| matches!(place.kind, Kind::Peer(_)))
}

/// Returns the geometric mean of the jobs' ratios for each round.
fn geometric_means(of_jobs: &[Vec<f64>]) -> Vec<f64> {
    let rounds = of_jobs.iter().map(Vec::len).min().unwrap_or(0);
    let mean = |round: usize| {
        let logarithms: f64 = of_jobs.iter().map(|ratios| ratios[round].ln()).sum();
        (logarithms / of_jobs.len() as f64).exp()
    };
    (0..rounds).map(mean).collect()
}

fn samples(values: impl IntoIterator<Item = f64>) -> Vec<Sample> {
    values.into_iter().map(Sample::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bounds;

    #[test]
    fn geometric_mean_is_computed_per_round() {
        let means = geometric_means(&[vec![1.0, 0.5], vec![4.0, 2.0]]);
        assert_eq!(means.iter().map(|mean| (mean * 1e6).round()).collect::<Vec<_>>(), [2e6, 1e6]);
    }

    #[test]
    fn every_measured_request_count_has_an_upper_bound() {
        for count in COUNTS {
            for row in
                JOBS.iter().flat_map(|job| ["", FSYNC].map(|suffix| format!("{}_{count}{suffix}", job.row)))
            {
                assert!(bounds::of("jobs", &row, 1).is_some(), "{row}");
            }
            assert!(bounds::of("jobs", &format!("{}_{count}", reads::ROW), reads::PROCESSES).is_some());
        }
        assert_eq!(bounds::of("jobs", "untar_fsync", 1), None);
    }
}
