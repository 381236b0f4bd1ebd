//! A summary of the cluster's state, for the dashboard and `eggsctl status`.

use std::collections::BTreeMap;
use std::fmt;

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::SHARDS;
use eggs_proto::{GroupId, Time, flags, pb};

use crate::findings::{self, Finding};
use crate::health::Health;
use crate::{HostSummary, Kind, View};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// No action is needed.
    Healthy,
    /// Everything works, but something needs attention.
    Degraded,
    /// Some of the namespace, or all data, cannot be reached.
    Unavailable,
}

impl State {
    pub fn as_str(self) -> &'static str {
        match self {
            State::Healthy => "healthy",
            State::Degraded => "degraded",
            State::Unavailable => "unavailable",
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why the state is not `Healthy`: the part of a [`Finding`] that `status` shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    pub kind: Kind,
    pub state: State,
    pub text: String,
    /// The result of [`Kind::is_planned`], kept for compatibility with 0.2.0.
    #[doc(hidden)]
    pub is_planned: bool,
}

impl Reason {
    pub fn of(kind: Kind, state: State, text: String) -> Reason {
        Reason { kind, state, text, is_planned: kind.is_planned() }
    }

    #[doc(hidden)]
    pub fn new(state: State, text: String) -> Reason {
        Reason::of(Kind::Other, state, text)
    }
}

/// Disk counts and space totals. A lost or stale disk counts as full, with a capacity equal to its used
/// space.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capacity {
    pub disks: u32,
    /// Disks that are neither down nor lost.
    pub disks_alive: u32,
    /// Disks that accept new blocks and have free space.
    pub disks_writable: u32,
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    pub available_bytes: u64,
    pub blocks: u64,
}

impl Capacity {
    /// Sums all disks, excluding buckets.
    pub(crate) fn of_disks(map: &pb::ClusterMapReply) -> Capacity {
        let mut total = Capacity::default();
        disks(map).for_each(|info| total.add(info));
        total
    }

    pub(crate) fn by_class(map: &pb::ClusterMapReply) -> BTreeMap<u32, Capacity> {
        let mut classes: BTreeMap<u32, Capacity> = BTreeMap::new();
        for info in &map.block_services {
            classes.entry(info.storage_class).or_default().add(info);
        }
        classes
    }

    fn add(&mut self, info: &pb::BlockServiceInfo) {
        self.disks += 1;
        self.used_bytes = self.used_bytes.saturating_add(info.used_bytes);
        self.blocks = self.blocks.saturating_add(info.blocks);
        if info.flags & (flags::STALE | flags::LOST) != 0 {
            self.capacity_bytes = self.capacity_bytes.saturating_add(info.used_bytes);
            return;
        }
        self.disks_alive += 1;
        let has_room = info.available_bytes > 0 || flags::is_bucket(info.flags);
        let takes_blocks = flags::writable(info.flags) && !info.read_only && has_room;
        self.disks_writable += u32::from(takes_blocks);
        self.capacity_bytes = self.capacity_bytes.saturating_add(info.capacity_bytes);
        self.available_bytes = self.available_bytes.saturating_add(info.available_bytes);
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The worst state of all reasons.
    pub state: State,
    /// The reasons, worst first.
    pub reasons: Vec<Reason>,
    pub shards_alive: u32,
    pub shards: u32,
    pub crossdir_alive: bool,
    pub crossdir_transactions: u32,
    /// The hosts, sorted by name.
    pub hosts: Vec<HostSummary>,
    pub total: Capacity,
    /// The capacity of each storage class.
    pub classes: BTreeMap<u32, Capacity>,
    pub failure_domains: BTreeMap<String, Capacity>,
}

impl Health {
    /// Summarizes the state of the cluster.
    ///
    /// # Errors
    /// If the table fails.
    pub fn summary<T: Table + ?Sized>(&self, view: &T, now: Time) -> Result<Summary, TableError> {
        let view: &dyn Table = &ByRef(view);
        Ok(summarize(&self.map(view, now, false)?))
    }
}

/// Summarizes the state of the cluster from its map.
pub fn summarize(map: &pb::ClusterMapReply) -> Summary {
    let mut failure_domains: BTreeMap<String, Capacity> = BTreeMap::new();
    for info in disks(map) {
        failure_domains.entry(info.failure_domain.clone()).or_default().add(info);
    }
    let view = View::new(map);
    let reasons: Vec<Reason> = findings::of(map).into_iter().filter_map(Finding::into_reason).collect();
    Summary {
        state: reasons.first().map_or(State::Healthy, |reason| reason.state),
        reasons,
        shards_alive: u32::try_from(view.shards_alive()).unwrap_or(u32::MAX),
        shards: u32::from(SHARDS),
        crossdir_alive: view.has_leader(GroupId::CROSSDIR),
        crossdir_transactions: map.crossdir_transactions,
        hosts: view.host_summaries(),
        total: Capacity::of_disks(map),
        classes: Capacity::by_class(map),
        failure_domains,
    }
}

fn disks(map: &pb::ClusterMapReply) -> impl Iterator<Item = &pb::BlockServiceInfo> {
    map.block_services.iter().filter(|info| !flags::is_bucket(info.flags))
}
