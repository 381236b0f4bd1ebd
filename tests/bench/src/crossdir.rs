//! Suite `crossdir`: the operations on more than one directory.
//!
//! Rows of their plain name spread the clients over directories of their own; `…_shared` rows put all of them
//! into the same one (moves: between the same two). There, new directories are on their parent's shard, which
//! does most operations alone. In `…_spread` rows each new directory is on another shard, and the coordinator
//! runs the operations as transactions. What an operation needs is made before the time begins. A row
//! `…_fsyncs` says how often a log was synced for each operation, the coordinator's and all shards' together;
//! a row `…_alone` how many percent of the operations the coordinator did not hear of.

use std::sync::Arc;

use anyhow::Result;
use eggs_client::{Directory, Replace};

use super::Setup;
use super::counted::Counted;
use super::load::{Load, Operation, Worker, Workspace};
use super::report::{Report, Sample};

const CLIENTS: [u32; 3] = [1, 16, 64];
/// Directories made before rmdir is measured, beside those that mkdir makes in one run: more than rmdir
/// removes in one.
const REMOVED_SHARE: f64 = 2.0;

/// The names of an operation's rows in all places.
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
                here.make(thing(&worker)).directory().await?;
            } else {
                here.make(thing(&worker)).file("").await?;
            }
            Ok(())
        };
        for clients in CLIENTS {
            for rows in rows(name).into_iter().filter(|rows| setup.wants(&rows.0)) {
                measure(setup, report, &load, rows, clients, (1, make), (u64::MAX, to_and_fro)).await?;
            }
        }
    }
    load.close().await;
    cluster.stop();
    Ok(())
}

/// The two directories between which a worker moves its thing; made when they are not there.
async fn sides(worker: &Worker) -> Result<&[Directory; 2]> {
    let side = async |n| {
        // Those who share a directory share its sides.
        let path = format!("{}/side-{n}", worker.path);
        worker.client.mkdir_all(&path).await?;
        anyhow::Ok(worker.client.directory(&path).await?)
    };
    worker.sides.get_or_try_init(async || Ok([side(0).await?, side(1).await?])).await
}

async fn to_and_fro(worker: Arc<Worker>, n: u64) -> Result<()> {
    let [one, other] = sides(&worker).await?;
    let (from, to) = if n.is_multiple_of(2) { (one, other) } else { (other, one) };
    let name = thing(&worker);
    from.rename_to(&name, to, &name, Replace::Refuse).await?;
    Ok(())
}

fn thing(worker: &Worker) -> String {
    format!("thing-{}", worker.number)
}

/// The rows of one operation in one place: each client first does `prepare`, and then, timed, `operation`;
/// each so often at most. Returns the highest rate.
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
        let before = Counted::now(load.cluster)?;
        let done = load.all(&workers, operation.0, Some(setup.run_time), operation.1.clone()).await?;
        let after = Counted::now(load.cluster)?;
        rates.push(done.sample);
        fsyncs.push(after.fsyncs(before, done.operations));
        alone.push(after.alone(before, done.operations));
    }
    report.row(&name, clients, "ops/s", &rates);
    report.row(format!("{name}_fsyncs"), clients, "/op", &fsyncs);
    report.row(format!("{name}_alone"), clients, "%", &alone);
    Ok(rates.iter().map(|rate| rate.value).fold(0.0, f64::max))
}
