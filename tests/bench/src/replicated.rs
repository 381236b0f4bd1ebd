//! Suite `replicated`: the cost of three replicas compared with one.
//!
//! A one-host cluster and a three-host cluster run at the same time, each in one process and on the same
//! disk. They take turns, so other activity on the machine affects both alike. A row's ratio is the median of
//! its per-turn ratios. Work that three machines would do in parallel runs on the same cores here: the hosts
//! share the CPU, and only their waiting overlaps.
//!
//! The clients work on different shards, so that every host leads some of them. Only the `one_tree` rows show
//! the cost of working on a single shard.
//!
//! The fsync rows count consensus log fsyncs per operation and host: the total of all hosts, divided by the
//! number of hosts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::Setup;
use super::cluster::Cluster;
use super::load::{Load, Operation, Worker, Workspace};
use super::report::{Report, Sample};
use super::start::rest;

const REPLICAS: u16 = 3;
const CLIENTS: [u32; 3] = [1, 16, 64];
const TREE_CLIENTS: u32 = 16;
const SETTLE: Duration = Duration::from_secs(8);
const FSYNCS: &str = "eggs_consensus_fsyncs_total";

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let replicated =
        Cluster::start_replicated(&setup.eggsctl, &setup.scratch.fresh("replicated")?, REPLICAS)?;
    report.row("up_new", 0, "s", &[replicated.took().as_secs_f64().into()]);
    // Measure the idle cluster first, while the benchmark runs nothing else.
    let (percent, mib) = rest(setup, &replicated).await?;
    report.row("idle_cpu_percent", 0, "%", &[percent.into()]);
    report.row("idle_rss_mib", 0, "MiB", &[mib.into()]);

    let single = Cluster::start(&setup.eggsctl, &setup.scratch.fresh("single")?)?;
    let most = CLIENTS.into_iter().max().unwrap_or(1);
    let loads = (
        Load::new(setup, &single, "replicated", most).await?,
        Load::new(setup, &replicated, "replicated", most).await?,
    );
    let create = |worker: Arc<Worker>, n| async move {
        worker.directory.make(format!("file-{n}")).file("").await?;
        Ok(())
    };
    let mkdir = |worker: Arc<Worker>, n| async move {
        worker.directory.make(format!("directory-{n}")).directory().await?;
        Ok(())
    };
    for clients in CLIENTS {
        compare(setup, report, &loads, "create", clients, create).await?;
    }
    // New files reach the state store within seconds. Wait, so that this work is not charged to the next
    // operation.
    tokio::time::sleep(SETTLE).await;
    for clients in CLIENTS {
        compare(setup, report, &loads, "mkdir", clients, mkdir).await?;
    }
    one_tree(setup, report, &loads.1, "", create).await?;
    loads.0.close().await;
    loads.1.close().await;
    single.stop();
    // After the work, the cluster should be as quiet as it was before.
    let (percent, mib) = rest(setup, &replicated).await?;
    report.row("idle_cpu_percent_after", 0, "%", &[percent.into()]);
    report.row("idle_rss_mib_after", 0, "MiB", &[mib.into()]);
    replicated.stop();
    Ok(())
}

/// Measures the cost of a tree having a single leader, by alternating between clients in one tree and clients
/// on different shards. The row names end with `suffix`.
pub async fn one_tree(
    setup: &Setup,
    report: &mut Report,
    load: &Load<'_>,
    suffix: &str,
    operation: impl Operation,
) -> Result<()> {
    let [mut together, mut apart, mut ratios] = [const { Vec::<Sample>::new() }; 3];
    for run in 0..setup.runs {
        let one =
            load.run(&format!("tree-{run}"), TREE_CLIENTS, Workspace::Own, operation.clone()).await?.sample;
        let many = load
            .run(&format!("trees-{run}"), TREE_CLIENTS, Workspace::Apart, operation.clone())
            .await?
            .sample;
        ratios.push((one.value / many.value).into());
        together.push(one);
        apart.push(many);
    }
    report.row(format!("create_one_tree{suffix}"), TREE_CLIENTS, "ops/s", &together);
    report.row(format!("create_apart{suffix}"), TREE_CLIENTS, "ops/s", &apart);
    report.row(format!("one_tree_ratio{suffix}"), TREE_CLIENTS, "of apart", &ratios);
    Ok(())
}

/// Measures one operation on both clusters alternately.
async fn compare(
    setup: &Setup,
    report: &mut Report,
    (single, replicated): &(Load<'_>, Load<'_>),
    name: &str,
    clients: u32,
    operation: impl Operation,
) -> Result<()> {
    let (mut rates, mut fsyncs): ([Vec<Sample>; 2], [Vec<Sample>; 2]) = Default::default();
    let mut ratios = Vec::new();
    for run in 0..setup.runs {
        for (n, (load, hosts)) in [(single, 1), (replicated, REPLICAS)].into_iter().enumerate() {
            let folder = format!("{name}_single-{clients}-{run}");
            let before = load.cluster.counter(FSYNCS)?;
            let done = load.run(&folder, clients, Workspace::Apart, operation.clone()).await?;
            let synced = (load.cluster.counter(FSYNCS)? - before) / f64::from(hosts);
            rates[n].push(done.sample);
            fsyncs[n].push((synced / done.operations.max(1) as f64).into());
        }
        ratios.push((rates[1][ratios.len()].value / rates[0][ratios.len()].value).into());
    }
    report.row(format!("{name}_single"), clients, "ops/s", &rates[0]);
    report.row(format!("{name}_replicated"), clients, "ops/s", &rates[1]);
    report.row(format!("{name}_ratio"), clients, "of single", &ratios);
    report.row(format!("{name}_fsyncs_single"), clients, "/op", &fsyncs[0]);
    report.row(format!("{name}_fsyncs"), clients, "/op/host", &fsyncs[1]);
    Ok(())
}
