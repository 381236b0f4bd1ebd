//! Measures the cost of 256 idle replicated groups. This test has its own process, because it measures all
//! threads of the process.

#[path = "stores/replicas/cluster.rs"]
mod cluster;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use cluster::{Cluster, eventually};
use eggs_consensus::GroupId;
use eggs_consensus_core::TICK;

/// Maximum number of thread wake-ups per tick, across all three stores. About 5 are needed, for heartbeats
/// and timers.
const WAKE_UPS_MAX: f64 = 15.0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_groups_cause_few_wake_ups() {
    let groups: Vec<GroupId> = (0..256).map(GroupId).collect();
    let mut cluster = Cluster::start_with(3, &groups).await;
    eventually("all sleep", async || {
        let mut asleep = 0;
        for store in cluster.stores() {
            asleep += store.handle().status().await.iter().filter(|status| status.asleep).count();
        }
        asleep == 3 * groups.len()
    })
    .await;
    // A thread that spins never wakes, so the count below would miss it.
    let running = || thread_status_field("State:").values().filter(|state| state.starts_with('R')).count();
    eventually("only this thread runs", async || running() == 1).await;
    // Wait for one quiet second, because at first the state is still being written to files, and on a busy
    // machine a late heartbeat wakes groups. Stores that fail to go idle never have a quiet second.
    eventually("a second is quiet", async || {
        let began = Instant::now();
        let before = wake_ups();
        tokio::time::sleep(10 * TICK).await;
        // Threads may start and exit during the measurement.
        let woken: u64 = wake_ups().iter().map(|(thread, now)| now - before.get(thread).unwrap_or(&0)).sum();
        let per_tick = woken as f64 / began.elapsed().div_duration_f64(TICK);
        println!("{per_tick:.1} wake-ups in a tick");
        woken > 0 && per_tick < WAKE_UPS_MAX
    })
    .await;
    cluster.stop().await;
}

/// Returns the number of voluntary context switches of each thread.
fn wake_ups() -> BTreeMap<PathBuf, u64> {
    let counts = thread_status_field("voluntary_ctxt_switches:").into_iter();
    counts.map(|(thread, count)| (thread, count.parse().unwrap())).collect()
}

/// Returns one field of the `/proc` status of each thread in this process.
fn thread_status_field(field: &str) -> BTreeMap<PathBuf, String> {
    let read = |thread: PathBuf| {
        let status = fs::read_to_string(thread.join("status")).ok()?;
        Some((thread, status.lines().find_map(|line| line.strip_prefix(field))?.trim().to_owned()))
    };
    fs::read_dir("/proc/self/task").unwrap().flatten().filter_map(|task| read(task.path())).collect()
}
