//! The cost of `du` and `diff` in a large tree, compared with commands that list it.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use eggs_client::Client;

use super::{now, put};
use crate::Setup;
use crate::cluster::Cluster;
use crate::load::new_directory;
use crate::report::{Report, Sample};

pub const ROWS: [&str; 5] = ["ls_10000", "du_10000", "du_sum", "du_listed", "diff_100"];

const DIRECTORIES: u32 = 10_000;
const FILES_IN_EACH: u32 = 20;
const CHANGES: u32 = 100;
/// Time for the janitor to propagate the totals of the new tree.
const PROPAGATION_TIME: Duration = Duration::from_secs(15);

pub async fn run(setup: &Setup, report: &mut Report, cluster: &Cluster, client: &Client) -> Result<()> {
    client.make("/wide").directory().await?;
    for n in 0..DIRECTORIES {
        put(&new_directory(client, &format!("/wide/{n}")).await?, FILES_IN_EACH, &Bytes::from_static(b"1"))
            .await?;
    }
    tokio::time::sleep(PROPAGATION_TIME).await;
    let mut rows: [Vec<Sample>; 5] = Default::default();
    for _ in 0..setup.runs {
        let since = now(client).await?.0.to_string();
        for n in (0..DIRECTORIES).step_by((DIRECTORIES / CHANGES) as usize) {
            put(&client.directory(format!("/wide/{n}")).await?, 1, &Bytes::from_static(b"2")).await?;
        }
        let commands: [&[&str]; 5] =
            [&["ls"], &["du"], &["du", "-s"], &["du", "-s", "--at", "now"], &["diff", "--from", &since]];
        for (command, samples) in commands.into_iter().zip(&mut rows) {
            let began = Instant::now();
            setup.run_eggsctl(cluster, &[command, &["/wide"]].concat())?;
            samples.push((began.elapsed().as_secs_f64() * 1e3).into());
        }
    }
    ROWS.into_iter().zip(rows).for_each(|(name, samples)| report.row(name, 1, "ms", &samples));
    Ok(())
}
