//! Suite `waits`: counts what one file costs a client on another host.
//!
//! To count the waits that happen in sequence, the suite measures an operation twice: without a delay, and
//! with [`WAIT`] added to each sync or to each round trip. The count is the difference of the times, divided
//! by `WAIT`. Requests and bytes are counted without the delay. Background work can only add to these
//! figures, so each is taken from the cheaper ones of several files.

use std::fs::File;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use eggs_tests::{Network, Process, TOO_LONG, measured_program, reserve_port, until};
use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;

use super::Setup;
use super::cluster::Cluster;
use super::data::random_bytes;
use super::hosts::{DEVICE, SlowCable};
use super::jobs::{Place, log_in};
use super::measure::sum;
use super::report::Report;
use super::s3::endpoint::{BUCKET, Endpoint, output};
use super::slow_syncs::SlowSyncs;

/// The added delay. It is long compared with the jitter of an operation. With a much longer one, holds would
/// expire and operations would queue behind the cluster's own writes, and both would add waits.
const WAIT: Duration = Duration::from_millis(40);
/// Number of files that are measured for each row.
const SAMPLES: usize = 24;
/// Which of the sorted samples is reported for new files. They all take the same path, so the lowest is the
/// least disturbed one.
const WRITE_RANK: usize = 0;
/// Which of the sorted samples is reported for reads. The lowest could be a lucky hit of a prefetch.
const READ_RANK: usize = SAMPLES / 4;
/// Number of files in the directory from which the samples are read.
const LISTED_FILES: usize = 100;
/// The sizes of new files in bytes, each with its label in row names.
const SIZES: [(&str, usize); 4] = [("1k", 1 << 10), ("12k", 12 << 10), ("100k", 100 << 10), ("3m", 3 << 20)];
/// Larger files are not read, because TCP's window would determine their round trips.
const READ_SIZES: &[(&str, usize)] = SIZES.split_at(3).0;

/// What one operation cost.
#[derive(Debug, Clone, Copy)]
struct Cost {
    seconds: f64,
    requests: f64,
    sent_bytes: f64,
}

impl Cost {
    /// Returns how many times the same operation waited for [`WAIT`] in `delayed`.
    fn waits(self, delayed: Cost) -> f64 {
        (delayed.seconds - self.seconds) / WAIT.as_secs_f64()
    }
}

struct Stage<'a> {
    setup: &'a Setup,
    network: &'a Network,
    cluster: &'a Cluster,
    syncs: SlowSyncs,
    random: Bytes,
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let network = Network::without_filters(1).map_err(anyhow::Error::msg);
    let network = network.context("no network namespaces: they need root and iproute2")?;
    let data = setup.scratch.fresh("cluster")?;
    let (syncs, cluster) = network.on_host(0, || {
        let syncs = SlowSyncs::intercept()?;
        anyhow::Ok((syncs, Cluster::start_at(&setup.eggsctl, &data, network.address(0))?))
    })?;
    cluster.settle().await;
    let stage = Stage { setup, network: &network, cluster: &cluster, syncs, random: random_bytes() };
    network.on_client(|| stage.measure(report, &data.join("secret")))?;
    cluster.stop();
    Ok(())
}

impl Stage<'_> {
    fn measure(&self, report: &mut Report, secret: &Path) -> Result<()> {
        log_in(self.setup, self.cluster)?;
        let mut mount = Place::mount(self.setup, self.cluster, "", "close")?;
        self.write_files_to_read(&mut mount)?;
        for (name, is_exclusive) in [("create", false), ("exclusive", true)] {
            mount.within(name, |directory| self.create(report, name, directory, is_exclusive))?;
        }
        self.put(report, secret)?;
        self.read(report, &mut mount)?;
        mount.end();
        Ok(())
    }

    /// Writes new files in a directory that the mount has just created.
    fn create(&self, report: &mut Report, name: &str, directory: &Path, is_exclusive: bool) -> Result<()> {
        std::fs::create_dir(directory)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(true).create_new(is_exclusive);
        self.write_rows(report, name, |file, contents| {
            Ok(options.open(directory.join(file))?.write_all(contents)?)
        })
    }

    /// Writes new objects through a gateway on the clients' host.
    fn put(&self, report: &mut Report, secret: &Path) -> Result<()> {
        let command = |program: &Path| {
            let mut command = measured_program(program);
            command.env("EGGS_SHUCKLE", self.cluster.address()?).env("EGGS_SECRET_FILE", secret);
            command.env_remove("EGGS_LOGIN_FILE");
            anyhow::Ok(command)
        };
        let eggsctl = |words: &str| output(command(&self.setup.eggsctl)?.args(words.split(' ')));
        eggsctl(&format!("mkdir /{BUCKET}"))?;
        let key = eggsctl("s3 key add bench --root / --json")?;
        let endpoint = Endpoint::with_key(reserve_port(), &key)?;
        let mut gateway = command(&self.setup.eggsctl.with_file_name("eggs-s3"))?;
        let gateway = Process::spawn("eggs-s3", gateway.arg(format!("--listen={}", endpoint.address)));
        gateway.wait_for("its start", TOO_LONG, |line| line.contains("ready").then_some(()));
        let source = self.setup.scratch.path().join("object");
        self.write_rows(report, "s3_put", |file, contents| {
            std::fs::write(&source, contents)?;
            endpoint.put_object(&source, &format!("{BUCKET}/{file}"))
        })
    }

    /// Reports the costs of `write`, which stores a new file with the given name and contents.
    fn write_rows(
        &self,
        report: &mut Report,
        name: &str,
        write: impl Fn(&str, &[u8]) -> Result<()>,
    ) -> Result<()> {
        for (label, size) in SIZES {
            let cost_with = |delay| {
                self.syncs.set_delay(delay);
                self.cost(WRITE_RANK, |number| {
                    write(&format!("{label}-{delay:?}-{number}"), self.contents(number, size))
                })
            };
            let delayed = cost_with(WAIT)?;
            let cost = cost_with(Duration::ZERO)?;
            let sent = cost.sent_bytes / size as f64;
            // `write` does not notice a failed `close`, which must not pass as a cheap one.
            ensure!(sent >= 1.0, "{name}_{label}: the contents were not sent");
            report.row(format!("{name}_{label}_waits"), 1, "/file", &[cost.waits(delayed).into()]);
            report.row(format!("{name}_{label}_requests"), 1, "/file", &[cost.requests.into()]);
            report.row(format!("{name}_{label}_sent"), 1, "times", &[sent.into()]);
        }
        Ok(())
    }

    fn write_files_to_read(&self, mount: &mut Place) -> Result<()> {
        for &(label, size) in READ_SIZES {
            mount.within(label, |directory| {
                std::fs::create_dir(directory)?;
                for number in 0..LISTED_FILES {
                    std::fs::write(directory.join(number.to_string()), self.contents(number, size))?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Reports the costs of cold reads.
    fn read(&self, report: &mut Report, mount: &mut Place) -> Result<()> {
        // Contents that still wait in the metadata arrive with the listing, and would seem to cost nothing.
        until("all contents are in blocks", TOO_LONG, || {
            (sum(&self.metrics().ok()?, "eggs_shuckle_waiting_bytes").unwrap_or(0.0) == 0.0).then_some(())
        });
        let costs = self.read_cold(mount)?;
        let _cable = SlowCable::connect(self.network, WAIT / 2)?;
        self.network.on_host(0, || open_windows(self.network.client_address()))?;
        open_windows(self.network.address(0))?;
        let delayed = self.read_cold(mount)?;
        for (((label, _), cost), delayed) in READ_SIZES.iter().zip(costs).zip(delayed) {
            report.row(format!("read_{label}_round_trips"), 1, "/file", &[cost.waits(delayed).into()]);
            report.row(format!("read_{label}_requests"), 1, "/file", &[cost.requests.into()]);
        }
        Ok(())
    }

    /// Remounts, lists the directory of each size, and reads some of its files in random order.
    fn read_cold(&self, mount: &mut Place) -> Result<Vec<Cost>> {
        mount.remount()?;
        let mut order = Vec::from_iter(0..LISTED_FILES);
        order.shuffle(&mut ChaCha8Rng::seed_from_u64(1));
        let read = |directory: &Path, size| {
            ensure!(std::fs::read_dir(directory)?.count() == LISTED_FILES, "files are missing");
            self.cost(READ_RANK, |sample| {
                let contents = std::fs::read(directory.join(order[sample].to_string()))?;
                ensure!(contents == self.contents(order[sample], size), "a file has wrong contents");
                Ok(())
            })
        };
        READ_SIZES.iter().map(|&(label, size)| mount.within(label, |path| read(path, size))).collect()
    }

    /// Returns different contents for each number.
    fn contents(&self, number: usize, size: usize) -> &[u8] {
        &self.random[number..][..size]
    }

    /// Calls `operation` with the number of each sample, and returns the value of each cost at `rank`.
    fn cost(&self, rank: usize, operation: impl Fn(usize) -> Result<()>) -> Result<Cost> {
        let mut costs = Vec::new();
        let mut before = self.totals()?;
        for sample in 0..SAMPLES {
            let began = Instant::now();
            operation(sample)?;
            let seconds = began.elapsed().as_secs_f64();
            let after = self.totals()?;
            costs.push(Cost { seconds, requests: after.0 - before.0, sent_bytes: after.1 - before.1 });
            before = after;
        }
        let ranked = |part: fn(&Cost) -> f64| {
            let mut values = Vec::from_iter(costs.iter().map(part));
            values.sort_by(f64::total_cmp);
            values[rank]
        };
        Ok(Cost {
            seconds: ranked(|cost| cost.seconds),
            requests: ranked(|cost| cost.requests),
            sent_bytes: ranked(|cost| cost.sent_bytes),
        })
    }

    /// Fetches the cluster's metrics on its own host, so that the request adds no bytes to the link.
    fn metrics(&self) -> Result<String> {
        let address = self.cluster.address()?.parse()?;
        Ok(self.network.on_host(0, || eggs_tests::get(address, "/metrics")).body)
    }

    /// Returns the requests that shards and disks have served so far, and the bytes that their host has
    /// received.
    fn totals(&self) -> Result<(f64, f64)> {
        let page = self.metrics()?;
        let of_shards =
            sum(&page, "eggs_shard_request_seconds_count").context("no count of shard requests")?;
        // These metrics appear with their first request. Backups of metadata are not a client's requests.
        let served = |name| sum(&page, name).unwrap_or(0.0);
        let of_disks =
            served("eggs_block_seconds_count") - served(r#"eggs_block_seconds_count{operation="backup"}"#);
        Ok((of_shards + of_disks, self.network.received(Some(0)) as f64))
    }
}

/// Starts new connections to `peer` with large TCP windows, so that slow start adds no round trips.
fn open_windows(peer: Ipv4Addr) -> Result<()> {
    let words = format!("route change {peer} dev {DEVICE} initcwnd 1000 initrwnd 1000");
    output(Command::new("ip").args(words.split(' '))).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bounds;

    #[test]
    fn every_row_has_an_upper_bound() {
        let check = |name: &str, sizes: &[(&str, usize)], counts: &[&str]| {
            for (label, _) in sizes {
                for count in counts {
                    let row = format!("{name}_{label}_{count}");
                    assert!(bounds::of("waits", &row, 1).is_some(), "{row}");
                }
            }
        };
        for name in ["create", "exclusive", "s3_put"] {
            check(name, &SIZES, &["waits", "requests", "sent"]);
        }
        check("read", READ_SIZES, &["round_trips", "requests"]);
    }
}
