//! Drains a host, and waits until its replicas and leaders are gone.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::ops::ControlFlow::{Break, Continue};

use eggs_client::Client;
use eggs_proto::{address, flags, pb};
use eggs_shuckle_core::hosts;
use eggs_shuckle_core::repairs::{Emptying, count, emptying};

use crate::disks::is_on;
use crate::{FlagChange, Result, Wait};

/// Starts moving every replica off a host and closes its disks to new blocks, or reverts both if `undo` is
/// set. Returns the ids of the disks.
pub async fn drain_host(client: &Client, host: &str, undo: bool) -> eggs_client::Result<Vec<u64>> {
    let map = client.cluster_map().await?;
    let disks = disks_of(&map, host);
    let (set, clear) = if undo { (0, flags::NO_WRITE) } else { (flags::NO_WRITE, 0) };
    // The registry rejects disk flags that would stop all writes, and rejects draining an unknown host.
    // Setting the flags first, and only for a known host, leaves everything unchanged in both cases.
    let is_known = map.stores.iter().any(|store| store.host == host);
    if is_known && !disks.is_empty() {
        client.set_flags(&disks, set, clear).await?;
    }
    client.drain_host(host, undo).await?;
    Ok(disks)
}

/// Predicts the effect of [`drain_host`], or of [`drain_disks`] if `moves_blocks` is set. Pass the root
/// directory's `policies`.
pub fn drain_risks(
    map: &pb::ClusterMapReply,
    policies: &pb::Policies,
    host: &str,
    moves_blocks: bool,
) -> FlagChange {
    let (ids, set) = if moves_blocks {
        (leaving_disks(map, host).iter().map(|disk| disk.id).collect(), flags::DECOMMISSIONED)
    } else {
        (disks_of(map, host), flags::NO_WRITE)
    };
    FlagChange::of(map, policies, &ids, set, 0)
}

/// Starts moving the blocks on a host's disks to other disks, or stops that if `undo` is set. Disks that were
/// already removed stay removed. Returns the ids of all the host's disks.
pub async fn drain_disks(client: &Client, host: &str, undo: bool) -> eggs_client::Result<Vec<u64>> {
    let map = client.cluster_map().await?;
    let disks = leaving_disks(&map, host);
    let kept =
        disks.iter().filter(|disk| disk.flags & flags::NO_READ == 0).map(|disk| disk.id).collect::<Vec<_>>();
    let (set, clear) = if undo { (0, flags::DECOMMISSIONED) } else { (flags::DECOMMISSIONED, 0) };
    if !kept.is_empty() {
        client.set_flags(&kept, set, clear).await?;
    }
    Ok(disks.iter().map(|disk| disk.id).collect())
}

/// Returns the disks that would leave the cluster with a host. Their block service may use a different host
/// name than the host's metadata daemons, so disks on a machine that only this host uses are included too.
fn leaving_disks<'a>(map: &'a pb::ClusterMapReply, host: &str) -> Vec<&'a pb::BlockServiceInfo> {
    let machines = |here: bool| {
        let stores = map.stores.iter().filter(|store| (store.host == host) == here);
        stores.map(|store| address::host(&store.address)).collect::<BTreeSet<_>>()
    };
    let own = machines(true);
    let others = machines(false);
    let leaves = |disk: &&pb::BlockServiceInfo| {
        let machine = address::host(&disk.address);
        let is_beside = own.contains(machine) && !others.contains(machine);
        let is_below = disk.failure_domain.strip_prefix(host).is_some_and(|rest| rest.starts_with('/'));
        is_on(disk, host) || (!flags::is_bucket(disk.flags) && (is_beside || is_below))
    };
    map.block_services.iter().filter(leaves).collect()
}

/// The reasons why a host cannot be removed permanently yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BeforeRemoval {
    pub what: String,
    /// The command that drains the host, or waits for a drain in progress.
    pub command: String,
}

impl BeforeRemoval {
    /// Returns what blocks the removal of `host`. Returns `None` if the host stores nothing and will receive
    /// nothing, which includes a host that the cluster does not know.
    pub fn of(map: &pb::ClusterMapReply, host: &str) -> Option<BeforeRemoval> {
        let mut problems = Vec::new();
        let left = LeftOnHost::of(map, host);
        if !left.is_empty() {
            problems.push(left.to_string());
        } else if map.stores.iter().any(|store| store.host == host && store.alive && !store.draining) {
            problems.push("it can still receive replicas".to_owned());
        }
        let states = emptying(map);
        let is_empty =
            |id: u64| states.iter().any(|(disk, state)| disk.id == id && *state == Emptying::Empty);
        let full = leaving_disks(map, host).iter().filter(|disk| !is_empty(disk.id)).count();
        if full > 0 {
            problems.push(format!("{} not drained", count(full as u64, "disk is", "disks are")));
        }
        let is_only_here = |info: &&pb::BlockServiceInfo| {
            flags::is_bucket(info.flags) && info.host == host && info.also_at.is_empty() && !is_empty(info.id)
        };
        let bucket = map.block_services.iter().find(is_only_here);
        let command = match bucket {
            Some(bucket) if problems.is_empty() => format!("eggsctl disk drain --wait {}", bucket.path),
            _ if map.stores.iter().any(|store| store.host == host) => {
                format!("eggsctl host drain {host} --disks")
            }
            _ => format!("eggsctl disk drain --wait --host {host}"),
        };
        problems.extend(bucket.map(|bucket| {
            format!("no other host serves {}: add the bucket to another host, or drain it", bucket.path)
        }));
        (!problems.is_empty()).then(|| BeforeRemoval { what: problems.join("; "), command })
    }
}

/// The replicas and leaders that a drain must still move off a host.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct LeftOnHost {
    /// Number of replicas on the host, including replicas that are being moved to it.
    pub replicas: u32,
    pub leaders: u32,
    /// Number of replicas that no other host can take.
    pub stuck: u32,
}

impl LeftOnHost {
    pub fn of(map: &pb::ClusterMapReply, host: &str) -> LeftOnHost {
        let is_there = |store: u64| map.stores.iter().any(|info| info.id == store && info.host == host);
        let mut replicas = 0;
        let mut leaders = 0;
        for place in &map.groups {
            let mut members = place.voters.iter().chain(&place.learners).chain(&place.wanted);
            replicas += u32::from(members.any(|&store| is_there(store)));
            leaders += u32::from(place.alive && is_there(place.leader));
        }
        let stuck = hosts(map).iter().find(|found| found.name == host).map_or(0, |found| found.stuck);
        LeftOnHost { replicas, leaders, stuck }
    }

    pub fn is_empty(self) -> bool {
        self.replicas == 0 && self.leaders == 0
    }
}

impl fmt::Display for LeftOnHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replicas = count(self.replicas.into(), "replica", "replicas");
        write!(f, "{replicas} and {} left", count(self.leaders.into(), "leader", "leaders"))?;
        if self.stuck > 0 {
            let waiting = count(self.stuck.into(), "of them waits", "of them wait");
            write!(f, "; {waiting} for another live host that can take them")?;
        }
        Ok(())
    }
}

impl Wait<'_> {
    /// Waits until no replica and no leader is left on a host.
    pub async fn until_drained(self, host: &str) -> Result<()> {
        let judge = |map: &pb::ClusterMapReply| match LeftOnHost::of(map, host) {
            left if left.is_empty() => Break(()),
            left => Continue(format!("{host}: {left}")),
        };
        self.until(judge).await
    }
}

/// Returns the ids of a host's disks: disks at the address of one of its metadata daemons, in a failure
/// domain with its name, or at another port of an IP address that only this host has.
fn disks_of(map: &pb::ClusterMapReply, host: &str) -> Vec<u64> {
    let stores = |here: bool| map.stores.iter().filter(move |store| (store.host == host) == here);
    let ip = |address: &str| {
        let parsed = address.parse::<SocketAddr>().ok();
        parsed.or_else(|| address.to_socket_addrs().ok()?.next()).map(|address| address.ip())
    };
    let own_ips: Vec<_> = stores(true).filter_map(|store| ip(&store.address)).collect();
    let shared = stores(false).filter_map(|store| ip(&store.address)).any(|ip| own_ips.contains(&ip));
    let on_host = |disk: &&pb::BlockServiceInfo| {
        let domain = disk.failure_domain.as_str();
        domain == host
            || domain.strip_prefix(host).is_some_and(|rest| rest.starts_with('/'))
            || stores(true).any(|store| store.address == disk.address)
            || (!shared && ip(&disk.address).is_some_and(|ip| own_ips.contains(&ip)))
    };
    map.block_services
        .iter()
        .filter(|disk| !flags::is_bucket(disk.flags))
        .filter(on_host)
        .map(|disk| disk.id)
        .collect()
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    fn disk(id: u64, address: &str, failure_domain: &str) -> pb::BlockServiceInfo {
        let address = address.to_owned();
        let failure_domain = failure_domain.to_owned();
        pb::BlockServiceInfo { id, address, failure_domain, ..pb::BlockServiceInfo::default() }
    }

    fn what_is_left(map: &pb::ClusterMapReply, host: &str) -> (u32, u32) {
        let left = LeftOnHost::of(map, host);
        (left.replicas, left.leaders)
    }

    #[test]
    fn drain_progress_counts_remaining_replicas_leaders_and_stuck_replicas() {
        let mut map = map();
        map.stores.iter_mut().filter(|store| store.host == "b").for_each(|store| store.draining = true);
        assert_eq!(what_is_left(&map, "b"), (258, 258));
        assert_eq!(
            LeftOnHost::of(&map, "b").to_string(),
            "258 replicas and 258 leaders left; 258 of them wait for another live host that can take them"
        );
        map.groups.truncate(1);
        map.groups[0].wanted = vec![11, 13];
        map.groups[0].leader = 11;
        assert_eq!(what_is_left(&map, "b"), (1, 0), "it is on its way");
        map.groups[0].voters = vec![11, 13];
        assert_eq!(what_is_left(&map, "b"), (0, 0));
    }

    #[test]
    fn host_is_removable_only_when_empty_and_draining() {
        let mut map = map();
        map.block_services = vec![disk(1, "c:5000", "c")];
        let what = |map: &pb::ClusterMapReply| BeforeRemoval::of(map, "c").map(|left| left.what);
        assert_eq!(what(&map).unwrap(), "258 replicas and 0 leaders left; 1 disk is not drained");
        assert_eq!(BeforeRemoval::of(&map, "nobody"), None);
        map.groups.clear();
        map.block_services[0].flags = flags::DECOMMISSIONED;
        assert_eq!(what(&map).unwrap(), "it can still receive replicas; 1 disk is not drained");
        map.stores.iter_mut().for_each(|store| store.draining = true);
        map.janitor.get_or_insert_default().tasks.push(pb::JanitorTask {
            kind: pb::JanitorTaskKind::JanitorTaskRepair as i32,
            about: 1,
            least_redundancy: eggs_proto::limits::NOTHING_AT_RISK,
            ..Default::default()
        });
        assert_eq!(what(&map), None);
    }

    #[test]
    fn differently_named_disks_and_buckets_block_removal() {
        let mut map = map();
        map.groups.clear();
        for store in &mut map.stores {
            store.draining = true;
            store.address = format!("10.0.0.{}:5000", store.id % 10);
        }
        let left = |map: &pb::ClusterMapReply, host: &str| BeforeRemoval::of(map, host).unwrap();
        map.block_services = vec![disk(1, "10.0.0.1:5003", "rack"), disk(2, "10.9.9.9:5003", "d")];
        assert_eq!(left(&map, "a").what, "1 disk is not drained");
        assert_eq!(left(&map, "d").command, "eggsctl disk drain --wait --host d");
        map.block_services[0].flags = flags::BUCKET;
        map.block_services[0].host = "a".to_owned();
        assert!(left(&map, "a").what.starts_with("no other host serves"));
        map.block_services[0].also_at.push("10.0.0.2:5003".to_owned());
        assert_eq!(BeforeRemoval::of(&map, "a"), None);
    }

    #[test]
    fn disks_of_a_host_are_found() {
        let mut map = map();
        map.stores.iter_mut().for_each(|store| {
            let n = store.id % 10;
            store.address = format!("10.0.0.{n}:5000");
        });
        map.block_services = vec![
            disk(1, "10.0.0.1:5003", "rack-1"),
            disk(2, "10.0.0.2:5003", "rack-1"),
            disk(3, "10.9.9.9:1", "a"),
            disk(4, "10.9.9.9:1", "a/disk-0"),
            disk(5, "10.9.9.9:1", "ab"),
        ];
        assert_eq!(disks_of(&map, "a"), [1, 3, 4]);
        // All hosts are on one machine, where only their ports distinguish them.
        map.stores.iter_mut().for_each(|store| {
            let n = store.id % 10;
            store.address = format!("127.0.0.1:500{n}");
        });
        map.block_services = vec![disk(1, "127.0.0.1:5001", "disk-0"), disk(2, "127.0.0.1:5002", "disk-1")];
        assert_eq!(disks_of(&map, "a"), [1]);
        assert!(disks_of(&map, "nobody").is_empty());
    }
}
