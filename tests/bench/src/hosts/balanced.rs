//! Starts three hosts, and waits until they share the work evenly. Figures taken earlier would not be
//! comparable.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use eggs_client::Options;
use eggs_proto::flags::writable;
use eggs_proto::limits::SHARDS;
use eggs_proto::pb;
use eggs_tests::{Hosts, HostsConfig, Layout, Network, Purpose};

use super::HOSTS;
use crate::cluster::{Cluster, secret};

/// The registry rebalances until the hosts' leader counts differ by less than this.
const UNEVEN_LEADERS: usize = 3;
/// Timeout for starting the cluster.
const START_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the daemons in `programs` on all hosts. They are killed when the [`Hosts`] are dropped.
pub async fn start(network: &Arc<Network>, programs: &Path, data: &Path) -> Result<(Hosts, Cluster)> {
    let config = HostsConfig {
        network: Some(Arc::clone(network)),
        programs: Some(programs.to_owned()),
        purpose: Purpose::Benchmark,
        ..HostsConfig::new(HOSTS)
    };
    let mut hosts = Hosts::prepare(data, config);
    for host in 0..HOSTS {
        hosts.spawn_host(host);
    }
    let processes = hosts.processes().map(|process| process.id()).collect();
    let cluster = Cluster::of_hosts(hosts.shuckles(), processes, secret(data)?);
    tokio::select! {
        whole = wait_until_whole(&cluster) => whole?,
        log = first_to_end(&mut hosts) => bail!("a daemon has ended:\n{log}"),
    }
    Ok((hosts, cluster))
}

/// Waits until a daemon has ended, and returns its log.
async fn first_to_end(hosts: &mut Hosts) -> String {
    loop {
        for process in hosts.processes() {
            if !process.is_running() {
                return process.said();
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_whole(cluster: &Cluster) -> Result<()> {
    let client = cluster.client_with(|options| Options { timeout: START_MAX, ..options }).await?;
    let whole = client.wait_for(START_MAX, |map| is_whole(map).then_some(())).await?;
    client.close().await;
    whole.with_context(|| format!("three hosts are no whole cluster after {} s", START_MAX.as_secs()))
}

/// Returns whether every group has all its replicas, every host leads a third of the shards, and every disk
/// is writable.
fn is_whole(map: &pb::ClusterMapReply) -> bool {
    let mut led = BTreeMap::<u64, usize>::new();
    for shard in map.groups.iter().filter(|place| place.group < u32::from(SHARDS)) {
        *led.entry(shard.leader).or_default() += 1;
    }
    let least = led.values().min().copied();
    let most = led.values().max().copied();
    let is_even = least.zip(most).is_some_and(|(least, most)| most - least < UNEVEN_LEADERS);
    let is_replicated = |place: &pb::GroupPlace| place.alive && place.voters.len() == HOSTS;
    let disks = map.block_services.iter().filter(|disk| writable(disk.flags)).count();
    led.len() == HOSTS
        && led.values().sum::<usize>() == usize::from(SHARDS)
        && is_even
        && map.groups.iter().all(is_replicated)
        && disks == HOSTS * Layout::Replicated.disks()
}
