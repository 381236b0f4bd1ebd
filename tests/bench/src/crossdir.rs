//! Suite `crossdir`: operations that involve more than one directory.
//!
//! In rows without a suffix, each client has its own directory. In `…_shared` rows, all clients use the same
//! directory (or, for moves, the same two). In both cases new directories are on their parent's shard, which
//! handles most operations alone. In `…_spread` rows each new directory is on another shard, and the
//! coordinator runs the operations as transactions. Anything an operation needs is created before timing
//! starts.
//!
//! `…_fsyncs` rows give the log fsyncs per operation, summed over the coordinator and all shards. `…_alone`
//! rows give the percentage of operations that did not involve the coordinator.

use std::sync::Arc;

use anyhow::Result;
use eggs_client::{Directory, Replace};

use super::Setup;
use super::counted::CounterSnapshot;
use super::load::{Load, Operation, Worker, Workspace};
use super::report::{Report, Sample};

const CLIENTS: [u32; 3] = [1, 16, 64];
/// Number of directories created before rmdir is measured, as a multiple of those that mkdir creates in one
/// run. This is more than rmdir can remove in one run.
const REMOVED_SHARE: f64 = 2.0;

/// Returns an operation's row name for each kind of workspace.
fn rows(name: &str) -> [(String, Workspace); 4] {
    let places = [
        ("", Workspace::Own),
        ("_spread", Workspace::OwnSpread),
        ("_shared", Workspace::Shared),
        ("_shared_spread", Workspace::SharedSpread),
    ];
    places.map(|(suffix, place)| (format!("{name}{suffix}"), place))
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let cluster = setup.cluster()?;
    let most = CLIENTS.into_iter().max().unwrap_or(1);
    let load = Load::new(setup, &cluster, "crossdir", most).await?;
    let nothing = |_: Arc<Worker>, _| async { Ok(()) };
    let mkdir = |worker: Arc<Worker>, n| async move {
        worker.directory.make(format!("directory-{}-{n}", worker.number)).directory().await?;
        Ok(())
    };
    let rmdir = |worker: Arc<Worker>, n| async move {
        worker.directory.rmdir(format!("directory-{}-{n}", worker.number)).await?;
        Ok(())
    };
    for clients in CLIENTS {
        for (made, rows) in rows("mkdir").into_iter().zip(rows("rmdir")) {
            if !setup.wants(&made.0) && !setup.wants(&rows.0) {
                continue;
            }
            let rate = measure(setup, report, &load, made, clients, (0, nothing), (u64::MAX, mkdir)).await?;
            let all = REMOVED_SHARE * rate * setup.run_time.as_secs_f64();
            let each = (all / f64::from(clients)).ceil() as u64;
            measure(setup, report, &load, rows, clients, (each, mkdir), (each, rmdir)).await?;
        }
    }
    for (name, is_directory) in [("move_file", false), ("move_directory", true)] {
        let make = move |worker: Arc<Worker>, _| async move {
            let [here, _] = sides(&worker).await?;
            if is_directory {
                here.make(moved_entry_name(&worker)).directory().await?;
            } else {
                here.make(moved_entry_name(&worker)).file("").await?;
            }
            Ok(())
        };
        for clients in CLIENTS {
            for rows in rows(name).into_iter().filter(|rows| setup.wants(&rows.0)) {
                measure(setup, report, &load, rows, clients, (1, make), (u64::MAX, move_back_and_forth))
                    .await?;
            }
        }
    }
    load.close().await;
    cluster.stop();
    Ok(())
}

/// Returns the two directories between which a worker moves its file or directory, creating them if needed.
async fn sides(worker: &Worker) -> Result<&[Directory; 2]> {
    let side = async |n| {
        // Workers that share a directory also share these two subdirectories.
        let path = format!("{}/side-{n}", worker.path);
        worker.client.mkdir_all(&path).await?;
        anyhow::Ok(worker.client.directory(&path).await?)
    };
    worker.sides.get_or_try_init(async || Ok([side(0).await?, side(1).await?])).await
}

async fn move_back_and_forth(worker: Arc<Worker>, n: u64) -> Result<()> {
    let [one, other] = sides(&worker).await?;
    let (from, to) = if n.is_multiple_of(2) { (one, other) } else { (other, one) };
    let name = moved_entry_name(&worker);
    from.rename_to(&name, to, &name, Replace::Refuse).await?;
    Ok(())
}

fn moved_entry_name(worker: &Worker) -> String {
    format!("thing-{}", worker.number)
}

/// Measures one operation in one kind of workspace and reports its rows. Each client first runs `prepare`,
/// then the timed `operation`, each at most the given number of times. Returns the highest rate.
async fn measure(
    setup: &Setup,
    report: &mut Report,
    load: &Load<'_>,
    (name, place): (String, Workspace),
    clients: u32,
    prepare: (u64, impl Operation),
    operation: (u64, impl Operation),
) -> Result<f64> {
    let [mut rates, mut fsyncs, mut alone] = [const { Vec::<Sample>::new() }; 3];
    for run in 0..setup.runs {
        let folder = format!("{name}-{clients}-{run}");
        let workers = load.workers(&folder, clients, place).await?;
        load.all(&workers, prepare.0, None, prepare.1.clone()).await?;
        let before = CounterSnapshot::now(load.cluster)?;
        let done = load.all(&workers, operation.0, Some(setup.run_time), operation.1.clone()).await?;
        let after = CounterSnapshot::now(load.cluster)?;
        rates.push(done.sample);
        fsyncs.push(after.fsyncs(before, done.operations));
        alone.push(after.alone(before, done.operations));
    }
    report.row(&name, clients, "ops/s", &rates);
    report.row(format!("{name}_fsyncs"), clients, "/op", &fsyncs);
    report.row(format!("{name}_alone"), clients, "%", &alone);
    Ok(rates.iter().map(|rate| rate.value).fold(0.0, f64::max))
}
