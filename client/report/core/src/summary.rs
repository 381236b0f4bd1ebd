//! A summary of the cluster: its health, access control, space and transactions.

use std::time::Duration;

use eggs_proto::policy::class_name;
use eggs_proto::{ClusterId, GroupId, Time, TransactionId, pb};
use eggs_shuckle_core::safety::Safety;
use eggs_shuckle_core::{Capacity, Kind, State, View, summarize};
use serde::Serialize;

use crate::{BlockServiceCounts, CanLose, CanStore, Group, Host, MILLISECOND, ShardCounts};

/// The response of `/api/v1/status`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Summary {
    pub version: &'static str,
    pub cluster_id: String,
    pub created_at_ns: u64,
    /// The creation time in milliseconds, because nanoseconds do not fit into JavaScript's numbers.
    pub created_at_ms: u64,
    pub uptime_ms: u64,
    /// The number of replicas that every replication group should have.
    pub replicas: u32,
    pub health: Health,
    /// The failures that the cluster can survive. Null while the registry has no leader.
    pub can_lose: Option<CanLose>,
    pub access: Access,
    pub registry: Leader,
    pub hosts: Vec<Host<u32>>,
    pub shard_counts: ShardCounts,
    pub block_service_counts: BlockServiceCounts,
    pub total: Space,
    /// The free space for large files. Null if large files go to a bucket.
    pub can_store: Option<CanStore>,
    pub classes: Vec<Class>,
    pub failure_domains: Vec<FailureDomain>,
    pub crossdir: Crossdir,
}

/// The state of access control. In [`Status`](crate::Status), `closed` is always known, and the counts are
/// null if the registry runs an earlier version.
#[derive(Debug, Serialize)]
pub struct Access<Closed = Option<bool>, Count = u32> {
    /// Whether the cluster requires a login. Null if this registry replica does not know, and there is no
    /// leader to query.
    pub closed: Closed,
    pub users: Count,
    /// Number of invitations for new hosts that can still be used.
    pub invitations: Count,
    /// Number of plain-text connections from programs on other hosts to the registry's leader.
    pub plain_connections: Count,
}

/// The leader of the registry.
#[derive(Debug, Serialize)]
pub struct Leader {
    /// True if this registry replica is the leader.
    pub here: bool,
    /// HOST:PORT of the leader if it is another registry replica. Empty if this replica leads, or there is no
    /// leader.
    pub leader: String,
    /// The reason why no leader can be queried, or empty. If it is not empty, the rest of the summary is the
    /// last known state.
    pub trouble: String,
}

#[derive(Debug, Serialize)]
pub struct Health {
    /// One of "healthy", "degraded" (something needs attention) and "unavailable".
    pub state: &'static str,
    /// `state` as a number: 0 for healthy, 1 for degraded and 2 for unavailable.
    pub level: u8,
    /// The reasons why the cluster is not healthy, worst first.
    pub reasons: Vec<Reason>,
}

/// Why the cluster is not healthy.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Reason {
    pub kind: Kind,
    pub state: &'static str,
    pub text: String,
    /// True if the reason is about lost disks.
    pub lost: bool,
}

#[derive(Debug, Serialize)]
pub struct Class {
    pub storage_class: u32,
    pub name: String,
    #[serde(flatten)]
    pub space: Space,
}

#[derive(Debug, Serialize)]
pub struct FailureDomain {
    pub name: String,
    #[serde(flatten)]
    pub space: Space,
}

/// A set of disks and their space. A lost or stale disk counts as a full disk whose capacity equals the data
/// that it holds.
#[derive(Debug, Serialize)]
pub struct Space {
    pub block_services: u32,
    /// Number of disks that are neither down nor lost.
    pub alive: u32,
    /// Number of disks that accept new blocks.
    pub writable: u32,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    pub used_bytes: u64,
    pub blocks: u64,
}

impl From<Capacity> for Space {
    fn from(capacity: Capacity) -> Space {
        Space {
            block_services: capacity.disks,
            alive: capacity.disks_alive,
            writable: capacity.disks_writable,
            capacity_bytes: capacity.capacity_bytes,
            available_bytes: capacity.available_bytes,
            used_bytes: capacity.used_bytes,
            blocks: capacity.blocks,
        }
    }
}

#[derive(Debug, Serialize)]
pub struct Crossdir {
    /// The address of the coordinator's leader. Empty if no coordinator has registered.
    pub address: String,
    pub alive: bool,
    pub transactions: u32,
    /// Slow transactions, the oldest first; at most a few.
    pub slow_transactions: Vec<Transaction>,
}

#[derive(Debug, Serialize)]
pub struct Transaction {
    pub transaction: String,
    pub kind: String,
    pub started_at_ns: u64,
    pub started_at_ms: u64,
    pub age_ms: u64,
    /// The step that the transaction is executing or waiting for.
    pub step: String,
}

impl Summary {
    /// Builds the summary as reported by a registry daemon that has been running for `uptime`.
    pub fn of(
        map: &pb::ClusterMapReply,
        cluster: ClusterId,
        created_at: Time,
        uptime: Duration,
        registry: Leader,
    ) -> Summary {
        let is_current = registry.trouble.is_empty();
        let summary = summarize(map);
        let class = |(storage_class, capacity): (u32, Capacity)| Class {
            storage_class,
            name: class_name(storage_class),
            space: capacity.into(),
        };
        let domain = |(name, capacity): (String, Capacity)| FailureDomain { name, space: capacity.into() };
        Summary {
            version: env!("CARGO_PKG_VERSION"),
            cluster_id: cluster.to_string(),
            created_at_ns: created_at.0,
            created_at_ms: created_at.0 / MILLISECOND,
            uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            replicas: map.replicas,
            health: if is_current {
                health(summary.state, summary.reasons)
            } else {
                // The cluster map is stale, so report only that the registry has no leader, instead of the
                // map's outdated problems.
                let state = State::Unavailable;
                let text = registry.trouble.clone();
                health(state, vec![eggs_shuckle_core::Reason::of(Kind::NoLeader, state, text)])
            },
            can_lose: is_current.then(|| Safety::of(map).into()),
            access: access(map, is_current),
            registry,
            hosts: summary.hosts.into_iter().map(|host| Host::of(host.stores, host)).collect(),
            shard_counts: ShardCounts::of(map),
            block_service_counts: BlockServiceCounts::of(map),
            total: summary.total.into(),
            can_store: CanStore::of(map),
            classes: summary.classes.into_iter().map(class).collect(),
            failure_domains: summary.failure_domains.into_iter().map(domain).collect(),
            crossdir: Crossdir {
                address: Group::of(&View::new(map), GroupId::CROSSDIR).address,
                alive: summary.crossdir_alive,
                transactions: map.crossdir_transactions,
                slow_transactions: map
                    .slow_transactions
                    .iter()
                    .map(|info| transaction(info, map.now))
                    .collect(),
            },
        }
    }
}

fn access(map: &pb::ClusterMapReply, is_current: bool) -> Access {
    let closed = match (&map.access, is_current) {
        (Some(access), _) => Some(access.closed),
        // The leader runs an earlier version, in which all clusters are open.
        (None, true) => Some(false),
        (None, false) => None,
    };
    let pb::AccessCounts { users, invitations, plain_connections } = map.access_counts.unwrap_or_default();
    Access { closed, users, invitations, plain_connections }
}

fn transaction(info: &pb::TransactionInfo, now: u64) -> Transaction {
    Transaction {
        transaction: TransactionId(info.transaction).to_string(),
        kind: info.kind.clone(),
        started_at_ns: info.started_at,
        started_at_ms: info.started_at / MILLISECOND,
        age_ms: now.saturating_sub(info.started_at) / 1_000_000,
        step: info.step.clone(),
    }
}

pub(crate) fn health(state: State, reasons: Vec<eggs_shuckle_core::Reason>) -> Health {
    let level = match state {
        State::Healthy => 0,
        State::Degraded => 1,
        State::Unavailable => 2,
    };
    let reason = |reason: eggs_shuckle_core::Reason| Reason {
        state: reason.state.as_str(),
        kind: reason.kind,
        lost: reason.kind == Kind::DisksLost,
        text: reason.text,
    };
    Health { state: state.as_str(), level, reasons: reasons.into_iter().map(reason).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_is_reported_open_only_when_known() {
        let closed = |closed: Option<bool>, trouble: Option<&str>| {
            let access = closed.map(|closed| pb::Access { closed, ..Default::default() });
            super::access(&pb::ClusterMapReply { access, ..Default::default() }, trouble.is_none()).closed
        };
        assert_eq!(closed(Some(true), None), Some(true));
        assert_eq!(closed(Some(false), Some("no leader")), Some(false));
        assert_eq!(closed(None, None), Some(false));
        assert_eq!(closed(None, Some("no leader")), None);
    }
}
