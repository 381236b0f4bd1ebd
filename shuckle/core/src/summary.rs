//! The state of the cluster in words and numbers, for the dashboard and `eggsctl status`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use eggs_machine::{Table, TableError};
use eggs_proto::limits::SHARDS;
use eggs_proto::policy::class_name;
use eggs_proto::{GroupId, Time, TransactionId, flags, pb};

use crate::health::Health;
use crate::troubles::HostSummary;
use crate::{Kind, View, away, repairs, safety, unreachable};

/// A class of disks with less than one part in this many free is nearly full.
const NEARLY_FULL_PARTS: u64 = 10;
/// A transaction that takes longer than this needs attention.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// Things named one by one in a reason; more are counted.
const NAMED_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// Nothing to do.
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

/// Why the state is not `Healthy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    pub kind: Kind,
    pub state: State,
    pub text: String,
    /// [`Kind::is_planned`], where 0.2.0 had it.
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

    pub(crate) fn degraded(kind: Kind, text: String) -> Reason {
        Reason::of(kind, State::Degraded, text)
    }
}

/// Disks and their space. A lost or stale disk counts as a full one of the size of what it holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capacity {
    pub disks: u32,
    /// Disks that are neither down nor lost.
    pub disks_alive: u32,
    /// Disks that may take new blocks and have room.
    pub disks_writable: u32,
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    pub available_bytes: u64,
    pub blocks: u64,
}

impl Capacity {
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
    /// Worst first.
    pub reasons: Vec<Reason>,
    pub shards_alive: u32,
    pub shards: u32,
    pub crossdir_alive: bool,
    pub crossdir_transactions: u32,
    /// By name.
    pub hosts: Vec<HostSummary>,
    pub total: Capacity,
    /// By storage class.
    pub classes: BTreeMap<u32, Capacity>,
    pub failure_domains: BTreeMap<String, Capacity>,
}

impl Health {
    /// The state of the cluster.
    ///
    /// # Errors
    /// If the table fails.
    pub fn summary<T: Table + ?Sized>(&self, view: &T, now: Time) -> Result<Summary, TableError> {
        Ok(summarize(&self.map(view, now, false)?))
    }
}

/// The state of the cluster with this map.
pub fn summarize(map: &pb::ClusterMapReply) -> Summary {
    let mut total = Capacity::default();
    let mut classes: BTreeMap<u32, Capacity> = BTreeMap::new();
    let mut failure_domains: BTreeMap<String, Capacity> = BTreeMap::new();
    for info in &map.block_services {
        classes.entry(info.storage_class).or_default().add(info);
        if !flags::is_bucket(info.flags) {
            total.add(info);
            failure_domains.entry(info.failure_domain.clone()).or_default().add(info);
        }
    }
    let view = View::new(map);
    let mut reasons = repairs::reasons(map);
    reasons.extend(view.reasons());
    reasons.extend(disk_reasons(map, &total));
    reasons.extend(class_reasons(&classes));
    reasons.extend(transaction_reason(map));
    reasons.extend(unreachable::reason(map));
    reasons.extend(crate::cuts::reason(map));
    reasons.extend(safety::reason(map, &reasons));
    let hosts = view.host_summaries();
    let is_new = map.suspects_cut || map.listening && hosts.len() > 1;
    if is_new && reasons.iter().all(|reason| reason.kind.is_planned()) {
        let text =
            "the registry has a new leader, which does not know yet whether all hosts reach each other";
        reasons.push(Reason::degraded(Kind::NewLeader, text.to_owned()));
    }
    reasons.sort_by_key(|reason| std::cmp::Reverse(reason.state));
    Summary {
        state: reasons.first().map_or(State::Healthy, |reason| reason.state),
        reasons,
        shards_alive: u32::try_from(view.shards_alive()).unwrap_or(u32::MAX),
        shards: u32::from(SHARDS),
        crossdir_alive: view.has_leader(GroupId::CROSSDIR),
        crossdir_transactions: map.crossdir_transactions,
        hosts,
        total,
        classes,
        failure_domains,
    }
}

/// A transaction that makes no progress. Its step says what it waits for.
fn transaction_reason(map: &pb::ClusterMapReply) -> Option<Reason> {
    let age = |info: &pb::TransactionInfo| Time(map.now).since(Time(info.started_at));
    let stuck: Vec<_> = map.slow_transactions.iter().filter(|info| age(info) > STUCK_AFTER).collect();
    let first = stuck.first()?;
    let more = match stuck.len() - 1 {
        0 => String::new(),
        more => format!("; {} stuck", repairs::count(more as u64, "more is", "more are")),
    };
    let text = format!(
        "a {} (transaction {}) has been under way for {} s: {}{more}",
        first.kind,
        TransactionId(first.transaction),
        age(first).as_secs(),
        first.step
    );
    Some(Reason::degraded(Kind::SlowTransaction, text))
}

fn disk_reasons(map: &pb::ClusterMapReply, total: &Capacity) -> Vec<Reason> {
    let services = &map.block_services;
    let mut reasons = Vec::new();
    if services.is_empty() {
        let text = "no disk has registered: only small files can be stored".to_owned();
        reasons.push(Reason::degraded(Kind::NoDisks, text));
    } else if total.disks == 0 {
        // All contents are in buckets.
    } else if total.disks_alive == 0 {
        let text = "all disks are down: no data can be read or written".to_owned();
        reasons.push(Reason::of(Kind::NoDisks, State::Unavailable, text));
    } else if total.disks_writable == 0 {
        reasons.push(Reason::degraded(Kind::NoDisks, "no disk can be written to".to_owned()));
    }
    let mut about = |kind, select: &dyn Fn(&pb::BlockServiceInfo) -> bool, what: &str| {
        let selected: Vec<&pb::BlockServiceInfo> = services.iter().filter(|info| select(info)).collect();
        if !selected.is_empty() {
            let outlook =
                away::outlook(map, &selected).map(|outlook| format!("; {outlook}")).unwrap_or_default();
            let disks = repairs::count(selected.len() as u64, "disk", "disks");
            let text = format!("{disks} {what}: {}{outlook}", name_disks(&selected));
            reasons.push(Reason::degraded(kind, text));
        }
    };
    // Disks that were removed are left out: their repair has its own reason.
    let missed = |info: &pb::BlockServiceInfo| info.flags & flags::DECOMMISSIONED == 0;
    about(Kind::DisksLost, &|info| info.flags & flags::LOST != 0 && missed(info), "lost");
    about(
        Kind::DisksDown,
        &|info| info.flags & (flags::STALE | flags::LOST) == flags::STALE && missed(info),
        "down",
    );
    about(
        Kind::DiskErrors,
        &|info| info.io_errors > 0 && info.flags & flags::LOST == 0 && missed(info),
        "with input/output errors",
    );
    about(Kind::DisksReadOnly, &|info| info.read_only && flags::writable(info.flags), "read-only");
    let reported = services.iter().fold(0u64, |sum, info| sum.saturating_add(info.reported_blocks));
    if reported > 0 {
        let on: Vec<&pb::BlockServiceInfo> =
            services.iter().filter(|info| info.reported_blocks > 0).collect();
        let blocks = repairs::count(reported, "block was", "blocks were");
        let text = format!("{blocks} reported missing or corrupt, on {}", name_disks(&on));
        reasons.push(Reason::degraded(Kind::BadBlocks, text));
    }
    reasons
}

fn name_disks(services: &[&pb::BlockServiceInfo]) -> String {
    let named = services.iter().take(NAMED_MAX).map(|info| {
        let why = if info.problem.is_empty() { String::new() } else { format!(" ({})", info.problem) };
        format!("{}{why}", away::place(info))
    });
    let mut text = named.collect::<Vec<_>>().join(", ");
    if services.len() > NAMED_MAX {
        text.push_str(&format!(" and {} more", services.len() - NAMED_MAX));
    }
    text
}

fn class_reasons(classes: &BTreeMap<u32, Capacity>) -> Vec<Reason> {
    let full = classes.iter().filter(|(_, class)| {
        class.disks_alive > 0 && class.available_bytes < class.capacity_bytes / NEARLY_FULL_PARTS
    });
    full.map(|(&class, space)| {
        let left = u128::from(space.available_bytes) * 100 / u128::from(space.capacity_bytes.max(1));
        let text = format!("{} disks are nearly full: {left} % is left", class_name(class));
        Reason::degraded(Kind::NearlyFull, text)
    })
    .collect()
}
