//! The cluster status, as `eggsctl status` prints it.

use std::collections::BTreeMap;

use eggs_proto::{ClusterId, GroupId, pb};
use eggs_shuckle_core::safety::Safety;
use eggs_shuckle_core::{Kind, State, findings, summarize};
use serde::Serialize;

use crate::summary::health;
use crate::view::{View, all_groups, is_closed, is_settled, lag, wanted};
use crate::{Access, Backups, CanLose, Collection, Disk, Host, Reason};

/// Maximum number of log entries that a replica may be behind and still count as caught up. A busy group
/// applies this many entries while heartbeats are in transit.
const BEHIND_MAX: u64 = 1000;

/// The health of a cluster: what it can lose, its replicas, leaders, hosts and disks.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Status {
    pub cluster_id: String,
    pub access: Access<bool, Option<u32>>,
    /// One of "healthy", "degraded" and "unavailable".
    pub health: &'static str,
    /// The texts of `reasons`.
    pub problems: Vec<String>,
    /// The reasons why the cluster is not healthy, worst first.
    pub reasons: Vec<Reason>,
    /// Conditions that need attention but leave the cluster healthy, such as a slow disk or a restore that
    /// awaits an admin.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    pub can_lose: CanLose,
    /// The number of replicas that every replication group should have.
    pub replicas: u32,
    pub groups: GroupCounts,
    pub shards: Shards,
    pub crossdir: Service,
    pub shuckle: Service,
    pub hosts: Vec<Host>,
    pub disks: Vec<Disk>,
    /// Number of disks that accept new blocks.
    pub disks_writable: u32,
    /// The progress of garbage collection, which removes deleted files.
    pub collection: Collection,
    /// The state of backups, or `None` until all hosts are upgraded.
    pub backups: Option<Backups>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GroupCounts {
    pub total: usize,
    /// Number of replication groups with a leader.
    pub alive: usize,
    /// Number of groups with a leader and exactly the voters that they should have.
    pub settled: usize,
    /// Number of replication groups that have a leader and the intended voters, and in which every voter has
    /// all log entries apart from entries in transit.
    pub caught_up: usize,
    /// Groups that cannot change anything, because too many of their voters are down.
    pub quorum_lost: Vec<u16>,
    /// Groups with fewer live voters than they should have.
    pub under_replicated: Vec<u16>,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Shards {
    pub total: u32,
    pub alive: u32,
    pub hosts: Vec<Leads>,
}

/// The replication groups that a host leads.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Leads {
    pub host: String,
    pub address: String,
    /// The shards that the host leads, as in `0-127,200`.
    pub shards: String,
    pub alive: usize,
    pub log_bytes: u64,
}

/// The leader of the coordinator or of the registry.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Service {
    pub host: Option<String>,
    pub address: String,
    pub alive: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transactions: Option<u32>,
}

fn warnings(map: &pb::ClusterMapReply) -> Vec<String> {
    let mut found = findings::of(map);
    found.retain(|finding| {
        matches!(
            finding.kind,
            Kind::DirectoryLost
                | Kind::Restored
                | Kind::FollowerStopped
                | Kind::Copy
                | Kind::NewerBackup
                | Kind::ClockSettling
                | Kind::QuotaNearlyFull
                | Kind::SlowDisk
                | Kind::LayoutTooWide
                | Kind::TooFewDrives
        ) && finding.state == State::Healthy
    });
    found.into_iter().map(|finding| finding.text).collect()
}

impl Status {
    pub fn of(cluster: ClusterId, map: &pb::ClusterMapReply) -> Status {
        let view = View::new(map);
        let summary = summarize(map);
        let counts = map.access_counts;
        let service = |group, transactions| {
            let place = view.group(group);
            let leader = place.filter(|place| place.alive).and_then(|place| view.store(place.leader));
            Service {
                host: leader.map(|leader| leader.host.clone()),
                address: leader.map(|leader| leader.address.clone()).unwrap_or_default(),
                alive: place.is_some_and(|place| place.alive),
                transactions,
            }
        };
        Status {
            cluster_id: cluster.to_string(),
            access: Access {
                closed: is_closed(map),
                users: counts.map(|counts| counts.users),
                invitations: counts.map(|counts| counts.invitations),
                plain_connections: counts.map(|counts| counts.plain_connections),
            },
            health: summary.state.as_str(),
            problems: summary.reasons.iter().map(|reason| reason.text.clone()).collect(),
            reasons: health(summary.state, summary.reasons).reasons,
            warnings: warnings(map),
            can_lose: Safety::of(map).into(),
            replicas: map.replicas,
            groups: GroupCounts::of(map),
            shards: Shards { total: summary.shards, alive: summary.shards_alive, hosts: leads(map) },
            crossdir: service(GroupId::CROSSDIR, Some(map.crossdir_transactions)),
            shuckle: service(GroupId::SHUCKLE, None),
            hosts: Host::all(map),
            disks: Disk::all(map),
            disks_writable: summary.total.disks_writable,
            collection: Collection::of(map),
            backups: Backups::of(map),
        }
    }
}

/// Whether every voter has nearly all entries of the leader, so that any of them may lead next.
fn is_caught_up(place: &pb::GroupPlace) -> bool {
    place.voters.iter().all(|&store| has_caught_up(place, store))
}

pub(crate) fn has_caught_up(place: &pb::GroupPlace, store: u64) -> bool {
    let progress = place.progress.iter().find(|progress| progress.store == store);
    store == place.leader || progress.is_some_and(|progress| lag(place, progress) <= BEHIND_MAX)
}

impl GroupCounts {
    pub fn of(map: &pb::ClusterMapReply) -> GroupCounts {
        let view = View::new(map);
        let mut groups = GroupCounts { total: map.groups.len(), ..GroupCounts::default() };
        for place in &map.groups {
            let number = u16::try_from(place.group).unwrap_or(u16::MAX);
            let alive = |stores: &[u64]| stores.iter().filter(|&&store| view.is_alive(store)).count();
            groups.alive += usize::from(place.alive);
            groups.settled += usize::from(is_settled(place));
            groups.caught_up += usize::from(is_settled(place) && is_caught_up(place));
            if alive(&place.voters) * 2 <= place.voters.len() && !place.voters.is_empty() {
                groups.quorum_lost.push(number);
            }
            if alive(&place.voters) < wanted(place).len() {
                groups.under_replicated.push(number);
            }
        }
        groups
    }

    /// Whether every group has a leader and all of its replicas, none of them far behind.
    pub fn is_complete(&self) -> bool {
        self.caught_up == all_groups().count()
    }
}

/// The shards that each host leads.
fn leads(map: &pb::ClusterMapReply) -> Vec<Leads> {
    let view = View::new(map);
    let mut led = BTreeMap::<(&str, &str), Vec<&pb::GroupPlace>>::new();
    let shards = map.groups.iter().filter(|place| place.alive && place.group < GroupId::CROSSDIR.0.into());
    for place in shards {
        if let Some(store) = view.store(place.leader) {
            led.entry((&store.host, &store.address)).or_default().push(place);
        }
    }
    let leads = |((host, address), places): ((&str, &str), Vec<&pb::GroupPlace>)| Leads {
        host: host.to_owned(),
        address: address.to_owned(),
        alive: places.len(),
        log_bytes: places.iter().map(|place| place.log_bytes).fold(0, u64::saturating_add),
        shards: ranges(places.iter().map(|place| place.group).collect()),
    };
    led.into_iter().map(leads).collect()
}

/// Formats shard numbers as ranges, as in `0-2,7`.
fn ranges(mut numbers: Vec<u32>) -> String {
    /// Maximum number of ranges to list. Leaders are spread evenly, so a full list would not be informative.
    const RUNS_MAX: usize = 8;
    numbers.sort_unstable();
    numbers.dedup();
    let runs: Vec<&[u32]> = numbers.chunk_by(|a, b| a.checked_add(1) == Some(*b)).collect();
    let texts = runs.iter().take(RUNS_MAX).map(|run| match run {
        [one] => one.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => String::new(),
    });
    let text = texts.collect::<Vec<_>>().join(",");
    if runs.len() > RUNS_MAX { format!("{text},… ({} shards)", numbers.len()) } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_numbers_are_formatted_as_ranges() {
        assert_eq!(ranges(vec![]), "");
        assert_eq!(ranges(vec![2, 1, 0, 7, 9, 10]), "0-2,7,9-10");
        assert_eq!(ranges(vec![u32::MAX]), u32::MAX.to_string());
        let spread = ranges((0..86).map(|n| 3 * n).collect());
        assert_eq!(spread, "0,3,6,9,12,15,18,21,… (86 shards)");
    }
}
