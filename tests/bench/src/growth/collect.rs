//! Measures whether the collector keeps up with a program that replaces files continuously.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::Run;
use crate::cluster::Cluster;

const DIRECTORIES: u64 = 1000;
const FILES_IN_EACH: u64 = 10;

pub(super) async fn run(run: &mut Run<'_>) -> Result<()> {
    let whole = Duration::from_secs(run.setup.growth.collect_seconds);
    let tree = run.local_tree(DIRECTORIES, FILES_IN_EACH)?;
    let starting = run.new_cluster(|command| {
        command.env("EGGS_TEST_GRACE_SECONDS", "4");
    });
    let (cluster, client) = starting.await?;
    client.make("/steady").directory().await?;
    client.close().await;
    run.setup.run_eggsctl(&cluster, &["policy", "set", "/steady", "keep=1s", "--now"])?;
    run.put_tree(&cluster, &tree, "/steady/tree")?;
    let began = Instant::now();
    let mut rate = 0.0;
    let mut share = 0.0;
    for fifth in 1..=5 {
        let since = Instant::now();
        let before = collected(&cluster);
        let mut replaced = 0;
        while replaced == 0 || began.elapsed() < whole * fifth / 5 {
            run.put_tree(&cluster, &tree, "/steady/tree")?;
            replaced += DIRECTORIES * FILES_IN_EACH;
        }
        rate = replaced as f64 / since.elapsed().as_secs_f64();
        share = 100.0 * (collected(&cluster) - before) / replaced as f64;
        eprintln!(
            "{} s: {rate:.0} files replaced in a second, {share:.0} % collected",
            began.elapsed().as_secs()
        );
    }
    run.row("collect_replaced", "files/s", rate);
    run.row("collect_share", "%", share);
    cluster.stop();
    Ok(())
}

/// The counter may not exist before the first name is collected.
fn collected(cluster: &Cluster) -> f64 {
    cluster.counter("eggs_janitor_collected_entries_total").unwrap_or(0.0)
}
