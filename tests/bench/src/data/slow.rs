//! Random 4 KiB reads of one file while one of its disks replies 100 ms late, with and without hedging.
//!
//! The slow disk is a separate block service behind a proxy that delays its replies. The code is RS(4,2) over
//! exactly six disks, so the slow disk holds a block of every span, and a data block of two thirds of them.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use eggs_client::{Client, CreateOptions, Options};
use eggs_tests::{Process, TOO_LONG, listening_address, measured_program};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::proxy::Proxy;
use super::{Code, coded_directory, large, until};
use crate::Setup;
use crate::cluster::Cluster;
use crate::report::{Report, Sample};

const CODE: Code = Code { data: 4, parity: 2 };
const DELAY: Duration = Duration::from_millis(100);
const SPAN_BYTES: u32 = 8 << 20;
const FILE_BYTES: u64 = 256 << 20;
const READ_BYTES: usize = 4096;
const READS: usize = 2000;

/// Row names with and without hedging.
pub const ROWS: [[&str; 2]; 2] =
    [["read_4k_slow_hedged_p50", "read_4k_slow_hedged_p99"], ["read_4k_slow_p50", "read_4k_slow_p99"]];

pub async fn run(setup: &Setup, report: &mut Report, random: &Bytes) -> Result<()> {
    let data = setup.scratch.fresh("cluster")?;
    let cluster = Cluster::start_with_disks(&setup.eggsctl, &data, CODE.data + CODE.parity - 1)?;
    let mut proxy = Proxy::bind().await?;
    let (disk, address) = start_disk(setup, &cluster, &data, proxy.address)?;
    proxy.pass(address);
    setup.settle(&cluster).await;
    let client = cluster.client().await?;
    until(|| async { Ok(client.cluster_map().await?.block_services.len() == 6) }).await?;
    coded_directory(&client, "/bench-slow", CODE, SPAN_BYTES).await?;
    let path = "/bench-slow/file";
    large::put(&client, path, FILE_BYTES, random, &CreateOptions::default()).await?;
    client.close().await;
    proxy.set_delay(DELAY);
    for (hedge, rows) in [true, false].into_iter().zip(ROWS) {
        let (mut p50, mut p99): (Vec<Sample>, Vec<Sample>) = Default::default();
        for run in 0..setup.runs {
            setup.turn.pass().await;
            let client = cluster.client_with(|options| Options { hedge, ..options }).await?;
            let mut took = reads(&client, path, random, run.into()).await?;
            took.sort_unstable();
            let at = |part: usize| (took[took.len() * part / 100].as_secs_f64() * 1e3).into();
            p50.push(at(50));
            p99.push(at(99));
            client.close().await;
        }
        report.row(rows[0], 1, "ms", &p50);
        report.row(rows[1], 1, "ms", &p99);
    }
    drop(disk);
    setup.stop(cluster).await;
    Ok(())
}

async fn reads(client: &Client, path: &str, random: &Bytes, seed: u64) -> Result<Vec<Duration>> {
    let reader = client.open(path).await?;
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut took = Vec::with_capacity(READS);
    for _ in 0..READS {
        let at = rng.random_range(0..FILE_BYTES / READ_BYTES as u64) * READ_BYTES as u64;
        let began = Instant::now();
        let bytes = reader.read_at(at, READ_BYTES).await?;
        took.push(began.elapsed());
        let from = (at % random.len() as u64) as usize;
        ensure!(bytes[..] == random[from..from + READ_BYTES], "wrong bytes at {at}");
    }
    Ok(took)
}

/// Starts a block service with one disk, in a process of its own. Also returns where it listens.
fn start_disk(
    setup: &Setup,
    cluster: &Cluster,
    data: &Path,
    proxy: SocketAddr,
) -> Result<(Process, SocketAddr)> {
    let mut command = measured_program(&setup.eggsctl.with_file_name("eggs-blockd"));
    command
        .args(["--listen", "127.0.0.1:0", "--host", "slow", "--failure-domain", "slow"])
        .args(["--advertise", &proxy.to_string(), "--shuckle", cluster.address()?])
        .arg("--secret-file")
        .arg(data.join("secret"))
        .arg("--disk")
        .arg(format!("{}:FLASH", setup.scratch.path().join("slow-disk").display()));
    let process = Process::spawn("eggs-blockd", &mut command);
    let address = process.wait_for("its address", TOO_LONG, listening_address);
    Ok((process, address))
}
