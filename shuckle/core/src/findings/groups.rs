//! Findings about the metadata: the replicas and leaders of groups, and transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::SHARDS;
use eggs_proto::text::count;
use eggs_proto::{GroupId, StoreId, Time, TransactionId, pb};
use pb::StoreKind;

use super::{Finding, NAMED_MAX, Severity, names};
use crate::backups::{BackupLocationStatus, BackupSummary};
use crate::{Kind, State, View, awaits_leader, groups_of};

/// A transaction that has been running for this long marks the cluster as degraded.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// Advice for when most replicas of a group are down.
pub const QUORUM_ADVICE: &str = "\
if hosts are down, start them: the cluster works while more than half of its replicas do. If most hosts are \
lost permanently, `eggsctl recover` lets the last one continue (docs/operate/hosts-and-disks.md)";
const WITH_QUORUM: &str = "requests will be served again once more than half of the replicas are back online";

pub(super) fn find(view: &View<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    found.extend(not_created(view, StoreKind::StoreShard));
    found.extend(not_created(view, StoreKind::StoreCrossdir));
    found.extend(view.map.stores.iter().filter_map(checking));
    found.extend(replicas(view));
    found.extend(single_replica(view.map));
    found
}

/// Returns the only finding to show while the registry has no leader, since the map is then out of date.
pub fn without_registry(why: &str) -> Finding {
    Finding::critical(Kind::QuorumLost, State::Unavailable, why, QUORUM_ADVICE)
        .with_next(WITH_QUORUM)
        .with_command("eggsctl recover")
}

fn not_created(view: &View<'_>, kind: StoreKind) -> Option<Finding> {
    if groups_of(kind).any(|group| view.group(group).is_some()) {
        return None;
    }
    let stores = view.map.stores.iter().filter(|info| info.kind() == kind && info.alive && !info.draining);
    let alive: BTreeSet<&str> = stores.map(|info| info.host.as_str()).collect();
    let hosts = format!("{} hosts, {} registered ({})", view.map.replicas.max(1), alive.len(), names(&alive));
    let waits = match (kind, alive.len()) {
        (StoreKind::StoreShard, 0) => "no shard host has registered".to_owned(),
        (StoreKind::StoreShard, _) => format!("shards are waiting for {hosts}"),
        (_, 0) => "no coordinator has registered".to_owned(),
        _ => format!("the coordinator is waiting for {hosts}"),
    };
    let (state, effect) = match kind {
        StoreKind::StoreShard => (State::Unavailable, "nothing can be stored"),
        _ => (State::Degraded, "mkdir, rmdir and mv between directories are unavailable"),
    };
    let advice = "start the services of all hosts";
    Some(Finding::critical(Kind::NotCreated, state, format!("{waits}: {effect}"), advice))
}

/// Reports a store that is checking its replicas after a start. This degrades the cluster, so that a rolling
/// restart waits for the check.
fn checking(store: &pb::StoreInfo) -> Option<Finding> {
    if !store.alive || store.unchecked == 0 {
        return None;
    }
    let what = match store.kind() {
        StoreKind::StoreCrossdir => "its coordinator",
        StoreKind::StoreShuckle => "its registry",
        StoreKind::StoreShard | StoreKind::StoreUnspecified => "its shards",
    };
    let title = format!("host {} is checking {what} after startup", store.host);
    let text = format!("{title}: {} of {} left", store.unchecked, store.replicas.max(store.unchecked));
    let command = "eggsctl status --wait";
    let advice = format!("do not stop another host until `{command}` has finished");
    let finding = Finding::degraded(Kind::CheckingShards, text, advice).with_command(command);
    Some(
        finding
            .with_next("each shard serves as soon as it is checked, and requested shards are checked first")
            .on_hosts([&store.host]),
    )
}

/// Returns one finding for all groups that have the same problem and the same missing hosts.
fn replicas(view: &View<'_>) -> Vec<Finding> {
    let mut lost: BTreeMap<MissingVoters<'_>, Vec<GroupId>> = BTreeMap::new();
    let mut fewer: BTreeMap<MissingVoters<'_>, Vec<GroupId>> = BTreeMap::new();
    let mut leaderless = Vec::new();
    for place in &view.map.groups {
        let Ok(group) = u16::try_from(place.group).map(GroupId) else { continue };
        let voters = if place.voters.is_empty() { &place.wanted } else { &place.voters };
        let alive = voters.iter().filter(|&&id| view.is_alive(id)).count();
        if alive <= voters.len() / 2 {
            lost.entry(MissingVoters::among(view, voters)).or_default().push(group);
            continue;
        }
        // A group whose majority is still being checked cannot have a leader yet. `checking` reports that
        // case.
        let is_checked = |id: u64| view.store(id).is_some_and(|store| store.alive && store.unchecked == 0);
        let checked = voters.iter().filter(|&&id| is_checked(id)).count();
        let is_leaderless = !place.alive && !awaits_leader(view.map, place);
        if is_leaderless && checked > voters.len() / 2 {
            leaderless.push(group);
        }
        if alive < view.map.replicas as usize {
            fewer.entry(MissingVoters::among(view, voters)).or_default().push(group);
        }
    }
    let mut found =
        lost.into_iter().map(|(missing, groups)| quorum_lost(&groups, missing)).collect::<Vec<_>>();
    if !leaderless.is_empty() {
        found.push(no_leader(&leaderless));
    }
    found.extend(fewer.into_iter().map(|(missing, groups)| under_replicated(view.map, &groups, missing)));
    found
}

/// The voters of a group that are not alive.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct MissingVoters<'a> {
    hosts: BTreeSet<&'a str>,
    /// Stores that the map does not list.
    unknown: BTreeSet<u64>,
}

impl<'a> MissingVoters<'a> {
    fn among(view: &View<'a>, voters: &[u64]) -> MissingVoters<'a> {
        let mut missing = MissingVoters::default();
        for &id in voters.iter().filter(|&&id| !view.is_alive(id)) {
            match view.store(id) {
                Some(info) => missing.hosts.insert(&info.host),
                None => missing.unknown.insert(id),
            };
        }
        missing
    }

    /// Formats the missing hosts, as in `hosts b, c`.
    fn text(&self) -> String {
        let mut hosts = self.hosts.iter().map(|&host| host.to_owned()).collect::<Vec<_>>();
        hosts.extend(self.unknown.iter().map(|&id| format!("of store {}", StoreId(id))));
        let word = if hosts.len() == 1 { "host" } else { "hosts" };
        format!("{word} {}", hosts.join(", "))
    }
}

fn quorum_lost(groups: &[GroupId], missing: MissingVoters<'_>) -> Finding {
    let text = format!("quorum lost: {} cannot work without {}", name_groups(groups), missing.text());
    let finding = Finding::critical(Kind::NoLeader, worst(groups), text, QUORUM_ADVICE);
    Finding { reason_kind: Kind::QuorumLost, ..finding.with_next(WITH_QUORUM).on_hosts(missing.hosts) }
}

fn no_leader(groups: &[GroupId]) -> Finding {
    let shards = groups.iter().filter(|group| group.shard().is_some()).count();
    let text = if shards == usize::from(SHARDS) {
        "no shard has a live leader".to_owned()
    } else {
        format!("no live leader: {}", name_groups(groups))
    };
    let advice = "a group elects a leader in seconds if more than half of its replicas reach each other";
    Finding::critical(Kind::NoLeader, worst(groups), text, advice)
}

fn under_replicated(map: &pb::ClusterMapReply, groups: &[GroupId], missing: MissingVoters<'_>) -> Finding {
    let groups = name_groups(groups);
    let text = if missing == MissingVoters::default() {
        format!("under-replicated: {groups} with fewer than {} replicas", map.replicas)
    } else {
        format!("under-replicated: {groups}, without {}", missing.text())
    };
    let advice = format!("do not stop another host: each group needs {} hosts that are up", map.replicas);
    Finding::degraded(Kind::UnderReplicated, text, advice).on_hosts(missing.hosts)
}

fn single_replica(map: &pb::ClusterMapReply) -> Option<Finding> {
    if map.replicas > 1 {
        return None;
    }
    let hosts: BTreeSet<&str> = map.stores.iter().map(|store| store.host.as_str()).collect();
    let advice = match hosts.len() {
        0 | 1 => {
            "use three hosts for important data (docs/start/three-hosts.md), and keep a backup until then"
        }
        _ => "once there are three hosts, `eggsctl shard set-replicas 3` keeps a copy on each",
    };
    let is_apart = |place: &BackupLocationStatus| {
        let shares_device = place.device == 0 || map.stores.iter().any(|store| store.device == place.device);
        place.contents_age.is_some() || !place.is_bucket && place.age.is_some() && !shares_device
    };
    let loss = if BackupSummary::of(map).is_some_and(|backups| backups.places.iter().any(is_apart)) {
        "stops the cluster until you run `eggsctl restore`, and loses the changes since the last backup"
    } else {
        "loses every file"
    };
    let text = format!("there is only one copy: losing its disk {loss}");
    let title = format!("names and directories have only one copy: losing their disk {loss}");
    Some(Finding::new(Kind::SingleReplica, Severity::Note, text, advice).with_title(title))
}

/// Reports the oldest slow transaction. Its current step shows what it is waiting for.
pub(super) fn slow_transaction(map: &pb::ClusterMapReply) -> Option<Finding> {
    let age = |info: &pb::TransactionInfo| Time(map.now).since(Time(info.started_at));
    let oldest = map.slow_transactions.iter().min_by_key(|info| info.started_at)?;
    let stuck = map.slow_transactions.iter().filter(|info| age(info) > STUCK_AFTER).count() as u64;
    let mut text = format!(
        "a {} (transaction {}) has been under way for {} s: {}",
        oldest.kind,
        TransactionId(oldest.transaction),
        age(oldest).as_secs(),
        oldest.step
    );
    if stuck > 1 {
        text.push_str(&format!("; {} stuck", count(stuck - 1, "more is", "more are")));
    }
    let command = "eggsctl txn list";
    let advice = format!("`{command}` shows what it is waiting for, usually a host that is down");
    let finding = Finding::degraded(Kind::SlowTransaction, text, advice)
        .with_title(format!("a {} is taking too long: {}", oldest.kind, oldest.step))
        .with_command(command);
    Some(finding.degrading_only_if(stuck > 0))
}

/// Returns the cluster's state when these groups are down. The shards and the registry are essential, while
/// most operations work without the coordinator.
fn worst(groups: &[GroupId]) -> State {
    let only_crossdir = groups.iter().all(|&group| group == GroupId::CROSSDIR);
    if only_crossdir { State::Degraded } else { State::Unavailable }
}

/// Formats a list of groups, as in `shards 0-3, 7, the coordinator`.
fn name_groups(groups: &[GroupId]) -> String {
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

/// Formats numbers as ranges, as in `0-3, 7, 9-11`. A long list is truncated and followed by the total count.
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
