//! The rule "this host may stop" (ADR 0074), for `eggsctl host may-stop`, `disk add` and `/readyz`.
//!
//! A host may stop unless that would make something unavailable that waiting could keep available. So a group
//! with one replica is not an obstacle, and neither is a file for which the disks allow nothing better.
//! [`StopCheck`] checks whether the other hosts can take over for one host. [`Readiness`] checks whether one
//! host can take over for the other hosts, so any host may stop if all hosts are ready.

mod readiness;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use eggs_proto::text::count;
use eggs_proto::{Time, flags, pb};
use eggs_shuckle_core::away;
use eggs_shuckle_core::repairs::{Emptying, emptying};
use eggs_shuckle_core::safety::{self, Safety, Unknown};

pub use self::readiness::Readiness;
use crate::status::has_caught_up;
use crate::view::{View, wanted};

/// Why a host must not stop, or is not ready.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// The registry does not reply to the host, or does not receive its heartbeats.
    OutOfTouch,
    /// The registry has a new leader, which does not know yet which hosts are up.
    Listening,
    NotCreated,
    /// `groups` replication groups are waiting for replicas on `hosts`. The replicas are down, behind, or
    /// still being created.
    Replicas {
        groups: u64,
        hosts: BTreeSet<String>,
    },
    /// Two other hosts cannot reach each other.
    Cut {
        from: String,
        to: String,
    },
    /// Some disks that may hold blocks of files cannot serve them.
    Disks {
        first: String,
        count: u64,
        spans_left: Option<u64>,
    },
    /// The shards have not yet reported how the most recently written files are spread over failure domains.
    Counting,
    /// Some files would be lost with a single host, although the disks would allow a safer placement.
    Exposed {
        text: String,
        spans: u64,
    },
}

impl Obstacle {
    /// Returns whether the result is merely not known yet, which usually lasts a few seconds.
    pub fn is_uncertainty(&self) -> bool {
        matches!(self, Obstacle::Listening | Obstacle::Counting)
    }

    /// Returns advice on what the operator should do.
    pub fn next_step(&self) -> &'static str {
        match self {
            Obstacle::Listening | Obstacle::Counting => "try again in a moment",
            Obstacle::Exposed { .. } => {
                "wait until the janitors have redistributed the data: `eggsctl repairs` shows the progress"
            }
            Obstacle::Replicas { .. } => "start the hosts that are down, and wait until they have caught up",
            Obstacle::Disks { .. } => {
                "bring the disks back online, or wait for their repair: `eggsctl doctor` explains how"
            }
            Obstacle::OutOfTouch | Obstacle::NotCreated | Obstacle::Cut { .. } => {
                "`eggsctl doctor` says what to do"
            }
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::OutOfTouch => f.write_str("the host is not in contact with the registry"),
            Obstacle::Listening => f.write_str("the registry has not heard from all hosts yet"),
            Obstacle::NotCreated => f.write_str("the cluster is waiting for its first hosts"),
            Obstacle::Replicas { groups, hosts } => {
                let hosts = hosts.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                write!(f, "{} for replicas on {hosts}", count(*groups, "group waits", "groups wait"))
            }
            Obstacle::Cut { from, to } => write!(f, "{from} and {to} cannot reach each other"),
            Obstacle::Disks { first, count: 1, .. } => write!(f, "disk {first} is down or damaged"),
            Obstacle::Disks { first, count, .. } => {
                write!(f, "{count} disks are down or damaged, such as {first}")
            }
            Obstacle::Counting => {
                f.write_str("the shards have not yet reported how the newest files are distributed")
            }
            Obstacle::Exposed { text, .. } => f.write_str(text),
        }
    }
}

/// Decides from successive cluster maps whether one host may stop.
#[derive(Debug)]
pub struct StopCheck {
    host: String,
    counts: FreshCounts,
}

impl StopCheck {
    pub fn new(host: &str) -> StopCheck {
        StopCheck { host: host.to_owned(), counts: FreshCounts::default() }
    }

    /// Checks the next cluster map. Returns `None` if the host may stop, which includes a host that is
    /// already down or is not in the map.
    pub fn step(&mut self, map: &pb::ClusterMapReply) -> Option<Obstacle> {
        let host = &self.host;
        let has_stores = map.stores.iter().any(|store| store.alive && store.host == *host);
        let disks = needed_disks(map);
        let has_blocks = disks.iter().any(|disk| is_on(disk, host) && flags::readable(disk.flags));
        let mut obstacle = listening(map);
        if has_stores {
            obstacle = obstacle.or_else(|| without_quorum(map, host));
        }
        if !has_blocks {
            return obstacle;
        }
        let obstacle = obstacle.or_else(|| without_blocks(map, host, disks));
        self.counts.confirm(map, obstacle)
    }
}

/// Returns a warning if files may be unreadable while `host` is down, even though it may stop because waiting
/// would not help those files.
pub fn cost_of_stopping(map: &pb::ClusterMapReply, host: &str) -> Option<String> {
    let safety = Safety::of(map);
    let mut disks = needed_disks(map);
    disks.retain(|disk| is_on(disk, host));
    if !disks.iter().any(|disk| flags::readable(disk.flags)) {
        return None;
    }
    let domains = disks.iter().map(|disk| &disk.failure_domain).collect::<BTreeSet<_>>();
    let is_needed = domains.len() > 1
        || safety.needed.iter().any(|(domain, _)| domains.contains(domain))
        || safety.spans.is_some_and(|spans| spans.without_parity > 0);
    let has_no_spare = safety.spare.is_ok_and(|spare| spare.hosts == 0 && spare.disks.is_some());
    (is_needed && has_no_spare)
        .then(|| format!("files may be unreadable in the meantime: the cluster can tolerate losing {safety}"))
}

/// Whether the cluster map lists a metadata store or a disk on this host.
pub fn is_known(map: &pb::ClusterMapReply, host: &str) -> bool {
    map.stores.iter().any(|store| store.host == host)
        || map.block_services.iter().any(|disk| is_on(disk, host))
}

/// Waits for fresh span counts. The counts that the shards report are a few seconds old, so a cluster map
/// that shows no obstacle to stopping a host is trusted only once a later map confirms it.
#[derive(Debug, Default)]
struct FreshCounts {
    clear_since: Option<Time>,
}

impl FreshCounts {
    fn confirm(&mut self, map: &pb::ClusterMapReply, obstacle: Option<Obstacle>) -> Option<Obstacle> {
        if obstacle.is_some() {
            self.clear_since = None;
            return obstacle;
        }
        let since = *self.clear_since.get_or_insert(Time(map.now));
        (!safety::is_current(map, since)).then_some(Obstacle::Counting)
    }
}

fn listening(map: &pb::ClusterMapReply) -> Option<Obstacle> {
    (map.listening || map.suspects_cut).then_some(Obstacle::Listening)
}

/// Returns whether the voter on `store` can immediately take over from another voter.
fn is_fit(view: &View<'_>, place: &pb::GroupPlace, store: u64) -> bool {
    let serves = view.store(store).is_some_and(|store| store.alive && store.unchecked == 0);
    place.alive && serves && place.voters.contains(&store) && has_caught_up(place, store)
}

fn is_store_on(view: &View<'_>, store: u64, host: &str) -> bool {
    view.store(store).is_some_and(|store| store.host == host)
}

/// Returns an obstacle to stopping `host` if replication groups would lose their majority without it,
/// although they are meant to survive that.
fn without_quorum(map: &pb::ClusterMapReply, host: &str) -> Option<Obstacle> {
    let view = View::new(map);
    let elsewhere = |stores: &[u64]| -> Vec<u64> {
        stores.iter().copied().filter(|&store| !is_store_on(&view, store, host)).collect()
    };
    let mut groups = 0;
    let mut hosts = BTreeSet::new();
    let mut has_vote = false;
    for place in &map.groups {
        let others = elsewhere(&place.voters);
        let wanted_others = elsewhere(wanted(place));
        if others.len() == place.voters.len() || wanted_others.len() * 2 <= wanted(place).len() {
            continue;
        }
        has_vote = true;
        let fit = others.iter().filter(|&&store| is_fit(&view, place, store)).count();
        if fit * 2 <= place.voters.len() {
            groups += 1;
            let unfit = others.iter().chain(&wanted_others).filter(|&&store| !is_fit(&view, place, store));
            hosts.extend(unfit.map(|&store| view.host(store)));
        }
    }
    if groups > 0 {
        return Some(Obstacle::Replicas { groups, hosts });
    }
    let cut = map.cuts.iter().find(|cut| has_vote && cut.from != host && cut.to != host)?;
    Some(Obstacle::Cut { from: cut.from.clone(), to: cut.to.clone() })
}

/// Returns an obstacle to stopping `host` if files might be unreadable without its disks.
fn without_blocks(
    map: &pb::ClusterMapReply,
    host: &str,
    mut disks: Vec<&pb::BlockServiceInfo>,
) -> Option<Obstacle> {
    let safety = Safety::of(map);
    if safety.spare.is_ok_and(|spare| spare.hosts > 0 || spare.disks.is_none()) {
        return None;
    }
    let is_own = |domain: &str| disks.iter().any(|disk| is_on(disk, host) && disk.failure_domain == domain);
    let is_needed =
        safety.needed.iter().any(|(domain, _)| is_own(domain)) || safety::awaiting_parity(map) > 0;
    disks.retain(|disk| !is_on(disk, host) && disk.may_lack_blocks());
    let exposure = exposure(map, &safety).filter(|obstacle| is_needed || obstacle.is_uncertainty());
    missing(map, &disks).or(exposure)
}

/// Returns an obstacle to stopping a host if files depend on one failure domain although the disks would
/// allow a safer placement.
fn exposure(map: &pb::ClusterMapReply, safety: &Safety) -> Option<Obstacle> {
    if let Err(Unknown::Shards(_)) = safety.spare {
        return Some(Obstacle::Counting);
    }
    if let spans @ 1.. = safety::awaiting_parity(map) {
        let text = format!(
            "{} only one copy until the files are finished and stored again",
            count(spans, "span has", "spans have")
        );
        return Some(Obstacle::Exposed { text, spans });
    }
    let spans = safety.spans.map_or(0, |spans| spans.exposed);
    safety::exposed(map).map(|text| Obstacle::Exposed { text, spans })
}

/// Returns the disks that may hold blocks of files. Buckets are excluded, because they stay available when a
/// host stops.
fn needed_disks(map: &pb::ClusterMapReply) -> Vec<&pb::BlockServiceInfo> {
    let empty = emptying(map).into_iter().filter(|(_, state)| *state == Emptying::Empty);
    let empty: BTreeSet<u64> = empty.map(|(disk, _)| disk.id).collect();
    map.block_services
        .iter()
        .filter(|disk| !flags::is_bucket(disk.flags) && !empty.contains(&disk.id))
        .collect()
}

fn missing(map: &pb::ClusterMapReply, disks: &[&pb::BlockServiceInfo]) -> Option<Obstacle> {
    let first = away::place(disks.first()?);
    let left = emptying(map).into_iter().filter_map(|(disk, state)| match state {
        Emptying::Going(task) if task.spans_total > 0 && disks.iter().any(|other| other.id == disk.id) => {
            Some(task.spans_total.saturating_sub(task.spans_done))
        }
        _ => None,
    });
    Some(Obstacle::Disks { first, count: disks.len() as u64, spans_left: left.reduce(u64::saturating_add) })
}

/// Returns whether `disk` is on `host`. Block services of 0.2.0 report no host, so their failure domain is
/// used, which is usually the host's name.
fn is_on(disk: &pb::BlockServiceInfo, host: &str) -> bool {
    let own = if disk.host.is_empty() { &disk.failure_domain } else { &disk.host };
    !flags::is_bucket(disk.flags) && own == host
}
