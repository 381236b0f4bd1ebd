//! Describes problems of stores, hosts and groups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::{CLOCK_LEAD_MAX, CLOCK_OFFSET_MAX, SHARDS};
use eggs_proto::{GroupId, StoreId, Time, pb};
use pb::StoreKind;

use crate::repairs::count;
use crate::schema::{groups_of, kind_name, kind_of};
use crate::summary::{Reason, State};
use crate::{Kind, View};

/// Things named one by one in a reason; more are counted.
const NAMED_MAX: usize = 4;

/// A machine of the cluster, with what its stores have together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSummary {
    pub name: String,
    /// At least one of its stores is alive.
    pub alive: bool,
    pub stores: u32,
    pub stores_alive: u32,
    /// The replicas on all of its stores.
    pub replicas: u32,
    pub leaders: u32,
    pub draining: bool,
    /// Groups that still have wanted voters on it, which a drain must move.
    pub to_move: u32,
    /// Groups among them that no other host can take.
    pub stuck: u32,
    /// The largest, in ns.
    pub clock_offset: i64,
}

impl HostSummary {
    /// The progress of its drain. `None` if it is not drained, or nothing is left on it.
    pub fn drain(&self) -> Option<String> {
        let left = self.replicas.max(self.to_move);
        if !self.draining || left == 0 {
            return None;
        }
        let replicas = count(left.into(), "replica", "replicas");
        Some(match self.stuck {
            0 => format!("{replicas} still to move"),
            stuck => format!(
                "{replicas} still to move, {} for another live host that can take them",
                count(stuck.into(), "of them waits", "of them wait")
            ),
        })
    }
}

/// By name.
pub fn hosts(map: &pb::ClusterMapReply) -> Vec<HostSummary> {
    View::new(map).host_summaries()
}

impl View<'_> {
    pub(crate) fn has_leader(&self, group: GroupId) -> bool {
        self.group(group).is_some_and(|place| place.alive)
    }

    /// Shards with a live leader.
    pub(crate) fn shards_alive(&self) -> usize {
        groups_of(StoreKind::StoreShard).filter(|&shard| self.has_leader(shard)).count()
    }

    /// What follows "host" in a reason.
    fn host_words(&self, store: u64) -> String {
        self.store(store).map_or_else(|| format!("of store {}", StoreId(store)), |info| info.host.clone())
    }

    pub(crate) fn host_summaries(&self) -> Vec<HostSummary> {
        let mut hosts: BTreeMap<&str, HostSummary> = BTreeMap::new();
        for info in self.map.stores.iter().filter(|info| !self.is_gone(info)) {
            let host = hosts.entry(&info.host).or_default();
            host.name.clone_from(&info.host);
            host.alive |= info.alive;
            host.stores += 1;
            host.stores_alive += u32::from(info.alive);
            host.replicas += info.replicas;
            host.leaders += info.leaders;
            host.draining |= info.draining;
            if info.clock_offset.unsigned_abs() > host.clock_offset.unsigned_abs() {
                host.clock_offset = info.clock_offset;
            }
        }
        for place in &self.map.groups {
            let draining = |id: &&u64| self.store(**id).is_some_and(|info| info.draining);
            for id in place.wanted.iter().filter(draining) {
                let stuck = !self.can_move(place, *id);
                if let Some(host) = self.store(*id).and_then(|info| hosts.get_mut(info.host.as_str())) {
                    host.to_move += 1;
                    host.stuck += u32::from(stuck);
                }
            }
        }
        hosts.into_values().collect()
    }

    /// Whether the store is empty and not needed any more: a later store of its host has replaced it, or it was drained
    /// and removed.
    fn is_gone(&self, info: &pb::StoreInfo) -> bool {
        let newer = |other: &pb::StoreInfo| {
            other.kind == info.kind && other.host == info.host && other.registered_at > info.registered_at
        };
        !info.alive && info.replicas == 0 && (info.draining || self.map.stores.iter().any(newer))
    }

    /// Whether some other host can take the replica.
    fn can_move(&self, place: &pb::GroupPlace, from: u64) -> bool {
        let kind = u16::try_from(place.group).ok().and_then(|group| kind_of(GroupId(group)));
        let others = place.wanted.iter().filter(|&&id| id != from);
        let taken: BTreeSet<&str> =
            others.filter_map(|id| self.store(*id)).map(|info| info.host.as_str()).collect();
        self.map.stores.iter().any(|info| {
            Some(info.kind()) == kind
                && info.alive
                && !info.draining
                && (info.problem.is_empty() || clock_off(info.clock_offset))
                && info.id != from
                && !taken.contains(info.host.as_str())
        })
    }

    // ---- reasons ----

    pub(crate) fn reasons(&self) -> Vec<Reason> {
        let mut reasons = Vec::new();
        for kind in [StoreKind::StoreShard, StoreKind::StoreCrossdir] {
            reasons.extend(self.not_created(kind));
        }
        self.group_reasons(&mut reasons);
        self.store_reasons(&mut reasons);
        reasons.extend(self.clock_ahead());
        for host in self.host_summaries() {
            if clock_off(host.clock_offset) {
                let off = host.clock_offset / 1_000_000;
                let text = format!("the clock of host {} is off by {off:+} ms: it does not lead", host.name);
                reasons.push(Reason::degraded(Kind::ClockOff, text));
            }
            if let Some(drain) = host.drain() {
                let text = format!("draining host {}: {drain}", host.name);
                reasons.push(Reason::degraded(Kind::DrainingHost, text));
            }
        }
        reasons
    }

    /// The cluster's time never goes back. So if a clock has pushed it ahead, this is visible until the clocks of the
    /// hosts have caught up.
    fn clock_ahead(&self) -> Option<Reason> {
        let alive = self.map.stores.iter().filter(|info| info.alive);
        let lead = Duration::from_nanos(alive.map(|info| info.clock_lead).max()?);
        (lead > CLOCK_LEAD_MAX).then(|| {
            let text = format!(
                "the cluster's time is {:.1} s ahead of its hosts' clocks, until they have caught up: a wrong clock has moved it",
                lead.as_secs_f64()
            );
            Reason::degraded(Kind::ClockAhead, text)
        })
    }

    fn not_created(&self, kind: StoreKind) -> Option<Reason> {
        if groups_of(kind).any(|group| self.group(group).is_some()) {
            return None;
        }
        let alive: BTreeSet<&str> = self
            .map
            .stores
            .iter()
            .filter(|info| info.kind() == kind && info.alive && !info.draining)
            .map(|info| info.host.as_str())
            .collect();
        let wanted = self.map.replicas.max(1) as usize;
        let (what, state, cannot) = match kind {
            StoreKind::StoreShard => ("shards wait", State::Unavailable, "nothing can be stored"),
            _ => (
                "the coordinator waits",
                State::Degraded,
                "mkdir, rmdir and mv between directories cannot work",
            ),
        };
        let waits = match (alive.len(), kind) {
            (0, StoreKind::StoreShard) => "no shard host has registered".to_owned(),
            (0, _) => "no coordinator has registered".to_owned(),
            (some, _) => format!("{what} for {wanted} hosts, {some} registered ({})", names(&alive)),
        };
        Some(Reason::of(Kind::NotCreated, state, format!("{waits}: {cannot}")))
    }

    /// One reason for all groups with the same problem and the same missing stores.
    fn group_reasons(&self, reasons: &mut Vec<Reason>) {
        let mut lost: BTreeMap<Vec<String>, Vec<GroupId>> = BTreeMap::new();
        let mut fewer: BTreeMap<Vec<String>, Vec<GroupId>> = BTreeMap::new();
        let mut headless: Vec<GroupId> = Vec::new();
        for place in &self.map.groups {
            let Ok(group) = u16::try_from(place.group).map(GroupId) else { continue };
            let voters = if place.voters.is_empty() { &place.wanted } else { &place.voters };
            let away: Vec<u64> = voters.iter().copied().filter(|&id| !self.is_alive(id)).collect();
            let hosts: BTreeSet<String> = away.iter().map(|&id| self.host_words(id)).collect();
            let hosts: Vec<String> = hosts.into_iter().collect();
            if voters.len() - away.len() <= voters.len() / 2 {
                lost.entry(hosts).or_default().push(group);
                continue;
            }
            if !place.alive {
                headless.push(group);
            }
            if voters.len() - away.len() < self.map.replicas as usize {
                fewer.entry(hosts).or_default().push(group);
            }
        }
        for (hosts, groups) in lost {
            let text =
                format!("quorum lost: {} cannot work without {}", name_groups(&groups), missing(&hosts));
            reasons.push(Reason::of(Kind::QuorumLost, worst(&groups), text));
        }
        if !headless.is_empty() {
            let text = match headless.iter().filter(|group| group.shard().is_some()).count() {
                all if all == usize::from(SHARDS) => "no shard has a live leader".to_owned(),
                _ => format!("no live leader: {}", name_groups(&headless)),
            };
            reasons.push(Reason::of(Kind::NoLeader, worst(&headless), text));
        }
        for (hosts, groups) in fewer {
            let (groups, wanted) = (name_groups(&groups), self.map.replicas);
            let text = match hosts.is_empty() {
                false => format!("under-replicated: {groups}, without {}", missing(&hosts)),
                true => format!("under-replicated: {groups} with fewer than {wanted} replicas"),
            };
            reasons.push(Reason::degraded(Kind::UnderReplicated, text));
        }
    }

    fn store_reasons(&self, reasons: &mut Vec<Reason>) {
        let now = Time(self.map.now);
        // All parts of a dead host share one line.
        let mut dead: BTreeMap<&str, (Vec<&str>, u64)> = BTreeMap::new();
        for info in self.map.stores.iter().filter(|info| !self.is_gone(info)) {
            if !info.alive {
                let (kinds, seen) = dead.entry(&info.host).or_default();
                kinds.push(kind_name(info.kind()));
                *seen = (*seen).max(info.last_seen);
            } else if !info.problem.is_empty() && !clock_off(info.clock_offset) {
                // A wrong clock is reported once for the host.
                let text = format!("{} on host {}: {}", kind_name(info.kind()), info.host, info.problem);
                reasons.push(Reason::degraded(Kind::StoreProblem, text));
            }
        }
        for (host, (kinds, seen)) in dead {
            let since = match seen {
                0 => "since the registry elected its leader".to_owned(),
                seen => format!("for {}", duration(now.since(Time(seen)).as_secs())),
            };
            let text = format!("host {host} unreachable {since}: {}", kinds.join(", "));
            reasons.push(Reason::degraded(Kind::HostDown, text));
        }
    }
}

/// Without the shards or the registry nothing works. Without the coordinator most things do.
fn worst(groups: &[GroupId]) -> State {
    let only_crossdir = groups.iter().all(|&group| group == GroupId::CROSSDIR);
    if only_crossdir { State::Degraded } else { State::Unavailable }
}

fn clock_off(offset_ns: i64) -> bool {
    u128::from(offset_ns.unsigned_abs()) > CLOCK_OFFSET_MAX.as_nanos()
}

fn missing(hosts: &[String]) -> String {
    let word = if hosts.len() == 1 { "host" } else { "hosts" };
    format!("{word} {}", hosts.join(", "))
}

/// The first few, as in `a, b, c, d, …`.
pub(crate) fn names(hosts: &BTreeSet<&str>) -> String {
    let mut text = hosts.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ");
    if hosts.len() > NAMED_MAX {
        text.push_str(", …");
    }
    text
}

/// `shards 0-3, 7, the coordinator`.
pub(crate) fn name_groups(groups: &[GroupId]) -> String {
    let shards: Vec<u32> =
        groups.iter().filter_map(|group| group.shard()).map(|shard| u32::from(shard.0)).collect();
    let mut parts = Vec::new();
    match shards[..] {
        [] => {}
        [one] => parts.push(format!("shard {one}")),
        _ if shards.len() == usize::from(SHARDS) => parts.push(format!("all {SHARDS} shards")),
        _ => parts.push(format!("shards {}", ranges(&shards))),
    }
    if groups.contains(&GroupId::CROSSDIR) {
        parts.push("the coordinator".to_owned());
    }
    if groups.contains(&GroupId::SHUCKLE) {
        parts.push("the registry".to_owned());
    }
    parts.join(", ")
}

/// `0-3, 7, 9-11`. If there are many runs, the number of all.
fn ranges(sorted: &[u32]) -> String {
    let runs: Vec<&[u32]> = sorted.chunk_by(|a, b| a + 1 == *b).collect();
    let named = runs.iter().take(NAMED_MAX).map(|run| match run {
        [one] => one.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => String::new(),
    });
    let mut text = named.collect::<Vec<_>>().join(", ");
    if runs.len() > NAMED_MAX {
        text.push_str(&format!(", … ({} of {SHARDS})", sorted.len()));
    }
    text
}

pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
