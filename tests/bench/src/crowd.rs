//! The `crowd_…` rows of the `meta` suite. They use enough clients that requests queue up, and report the CPU
//! time of each thread of the host.
//!
//! On a host with many cores, the consensus thread's time per operation limits the throughput, because all
//! other threads are in pools.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;

use super::Setup;
use super::cluster::Cluster;
use super::load::{Load, Operation, Worker, Workspace};
use super::measure::thread_cpu_seconds;
use super::report::Report;

const CLIENTS: u32 = 512;
/// Threads that take less than this many microseconds for an operation get no row.
const MICROSECONDS_MIN: f64 = 1.0;

pub async fn run(setup: &Setup, cluster: &Cluster, report: &mut Report) -> Result<()> {
    if !setup.wants_any(&["crowd_create", "crowd_stat"]) {
        return Ok(());
    }
    let load = Load::new(setup, cluster, "crowd", CLIENTS).await?;
    let create = |worker: Arc<Worker>, n| async move {
        worker.directory.make(format!("file-{n}")).file("").await?;
        Ok(())
    };
    let stat = |worker: Arc<Worker>, _| async move {
        worker.client.stat(&worker.path).await?;
        Ok(())
    };
    rows("crowd_create", create, (setup, &load), report).await?;
    rows("crowd_stat", stat, (setup, &load), report).await?;
    load.close().await;
    Ok(())
}

async fn rows(
    name: &str,
    operation: impl Operation,
    (setup, load): (&Setup, &Load<'_>),
    report: &mut Report,
) -> Result<()> {
    if !setup.wants(name) {
        return Ok(());
    }
    let cpu = || load.cluster.pid().map(thread_cpu_seconds).transpose().map(Option::unwrap_or_default);
    let (mut rates, mut threads) = (Vec::new(), BTreeMap::<String, Vec<_>>::new());
    for run in 0..setup.runs {
        let workers = load.workers(&format!("{name}-{run}"), CLIENTS, Workspace::Apart).await?;
        let before = cpu()?;
        let done = load.all(&workers, u64::MAX, Some(setup.run_time), operation.clone()).await?;
        for (thread, seconds) in cpu()? {
            let microseconds = (seconds - before.get(&thread).unwrap_or(&0.0)) * 1e6 / done.operations as f64;
            if microseconds >= MICROSECONDS_MIN {
                threads.entry(thread).or_default().push(microseconds.into());
            }
        }
        rates.push(done.sample);
    }
    report.row(name, CLIENTS, "ops/s", &rates);
    for (thread, samples) in threads {
        report.row(format!("{name}_thread_{thread}"), CLIENTS, "µs/op", &samples);
    }
    Ok(())
}
