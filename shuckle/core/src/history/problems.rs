//! Turns findings into the problems that events track, with the texts for their begin and end events.
//!
//! Each affected host and disk has its own problem. Every other kind of [`Finding`] has one problem for the
//! whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::names::mount_text;
use eggs_proto::text::count;
use eggs_proto::{flags, pb};
use pb::Severity::{Critical, Info, Warning};

use crate::away::{self, place};
use crate::findings::{self, Finding, Severity, name};
use crate::repairs::{Emptying, emptying};
use crate::{Kind, State};

/// The problem kinds that describe the state of the whole cluster.
const DEGRADED: &str = "degraded";
const UNAVAILABLE: &str = "unavailable";

/// Identifies a problem by its kind, host and disk.
pub(super) type Key = (String, String, u64);
/// The problems, each with the event that began it.
pub(super) type Problems = BTreeMap<Key, pb::ClusterEvent>;

pub(super) fn key(event: &pb::ClusterEvent) -> Key {
    (event.kind.clone(), event.host.clone(), event.disk)
}

/// Returns whether the problem is derived from stored rows, and therefore cannot flap.
pub(super) fn is_certain(problem: &pb::ClusterEvent) -> bool {
    [Kind::DrainingHost, Kind::DrainingDisk, Kind::RepairingDisk].map(name).contains(&problem.kind)
}

#[derive(Default)]
struct ProblemCollector(Problems);

impl ProblemCollector {
    /// Adds a problem. If the key already exists, the first text is kept.
    fn add(&mut self, kind: String, (host, disk): (&str, u64), severity: pb::Severity, text: &str) {
        let host = host.to_owned();
        let text = mount_text(text.as_bytes());
        let event =
            pb::ClusterEvent { kind, host, disk, severity: severity.into(), text, ..Default::default() };
        self.0.entry(key(&event)).or_insert(event);
    }

    fn of_disk(&mut self, kind: Kind, info: &pb::BlockServiceInfo, severity: pb::Severity, what: &str) {
        self.add(name(kind), (away::host(info), info.id), severity, &format!("{} {what}", disk(info)));
    }

    /// Adds problems for missing disks. The disks of an unreachable host share one problem, since there may
    /// be hundreds.
    fn of_missing_disks(&mut self, kind: Kind, disks: &[&pb::BlockServiceInfo]) {
        let mut silent = BTreeMap::<&str, u64>::new();
        for info in disks {
            let why = if info.problem.is_empty() { String::new() } else { format!(": {}", info.problem) };
            if kind == Kind::DisksLost {
                self.of_disk(kind, info, Warning, &format!("is lost{why}"));
            } else if flags::is_bucket(info.flags) {
                self.of_disk(kind, info, Warning, &format!("is down{why}"));
            } else {
                *silent.entry(away::host(info)).or_default() += 1;
            }
        }
        for (host, disks) in silent {
            // Use no text if the host is already reported as down. Findings about hosts are processed before
            // findings about disks.
            let text = if self.0.contains_key(&(name(Kind::HostDown), host.to_owned(), 0)) {
                String::new()
            } else {
                format!("host {host} has {} down", count(disks, "disk", "disks"))
            };
            self.add(name(kind), (host, 0), Warning, &text);
        }
    }

    fn of_leaving_disk(&mut self, kind: Kind, info: &pb::BlockServiceInfo) {
        let (severity, what) = match kind {
            Kind::DrainingDisk => (Info, "is being drained"),
            Kind::RepairingDisk => (Warning, "was removed: its repair begins"),
            _ if flags::readable(info.flags) => (Info, "is drained: it can be removed"),
            _ => (Info, "is repaired: its blocks are on other disks now"),
        };
        self.of_disk(kind, info, severity, what);
    }

    fn of_hosts(&mut self, finding: &Finding, severity: pb::Severity) {
        for host in &finding.hosts {
            self.add(name(finding.reason_kind), (host, 0), severity, &finding.title);
        }
    }

    fn of_cluster(&mut self, finding: &Finding, text: &str) {
        let severity = if finding.severity == Severity::Critical { Critical } else { Warning };
        self.add(name(finding.reason_kind), ("", 0), severity, text);
    }

    fn of_state(&mut self, state: State) {
        if state >= State::Degraded {
            self.add(DEGRADED.to_owned(), ("", 0), Warning, "the cluster is degraded");
        }
        if state == State::Unavailable {
            self.add(UNAVAILABLE.to_owned(), ("", 0), Critical, "the cluster is unavailable");
        }
    }
}

/// Returns the problems in the map. `open` contains the problems that are already stored.
pub(super) fn find(map: &pb::ClusterMapReply, open: &Problems) -> Problems {
    let by_id = map.block_services.iter().map(|info| (info.id, info)).collect::<BTreeMap<_, _>>();
    let still_empty = still_empty(map, open);
    let mut found = ProblemCollector::default();
    for finding in findings::of(map) {
        let disks = finding.disks.iter().filter_map(|id| by_id.get(&id.0).copied()).collect::<Vec<_>>();
        match finding.reason_kind {
            Kind::NewLeader | Kind::CheckingShards => continue,
            Kind::HostDown => found.of_hosts(&finding, Warning),
            Kind::DrainingHost | Kind::DrainedHost => found.of_hosts(&finding, Info),
            Kind::DisksLost | Kind::DisksDown => found.of_missing_disks(finding.kind, &disks),
            Kind::DrainingDisk | Kind::RepairingDisk | Kind::DrainedDisk => {
                for info in disks {
                    let kind = if still_empty.contains(&info.id) { Kind::DrainedDisk } else { finding.kind };
                    found.of_leaving_disk(kind, info);
                }
            }
            // The text is empty because the host's event already covers this.
            Kind::UnderReplicated => found.of_cluster(&finding, ""),
            Kind::DirectoryLost => found.of_cluster(&finding, &finding.text),
            Kind::SlowDisk => found.of_cluster(&finding, &finding.title),
            _ if finding.affects_health() => found.of_cluster(&finding, &finding.text),
            _ => {}
        }
        found.of_state(finding.state);
    }
    found.0
}

/// Returns the disks that were already reported as drained, but that a newly started janitor does not yet
/// know to be empty.
fn still_empty(map: &pb::ClusterMapReply, open: &Problems) -> BTreeSet<u64> {
    let waiting = emptying(map).into_iter().filter(|(_, state)| *state == Emptying::Waiting);
    let keys = waiting.map(|(info, _)| (name(Kind::DrainedDisk), away::host(info).to_owned(), info.id));
    keys.filter(|key| open.contains_key(key)).map(|(.., disk)| disk).collect()
}

/// Returns whether the problem is a state of the whole cluster, which is derived from the other problems.
pub(super) fn is_state(event: &pb::ClusterEvent) -> bool {
    [DEGRADED, UNAVAILABLE].contains(&&event.kind[..])
}

/// Returns the text for the end of a problem that is no longer in the map. The text is empty if another event
/// describes what happened.
pub(super) fn ending(problem: &pb::ClusterEvent, map: &pb::ClusterMapReply, present: &Problems) -> String {
    let is = |kinds: &[Kind]| kinds.iter().any(|&kind| name(kind) == problem.kind);
    let pb::ClusterEvent { host, text, .. } = problem;
    let has = |kind| present.contains_key(&(name(kind), host.clone(), problem.disk));
    let text = if text.is_empty() {
        String::new()
    } else if problem.disk != 0 {
        let successors =
            [Kind::DisksLost, Kind::DisksDown, Kind::DrainingDisk, Kind::RepairingDisk, Kind::DrainedDisk];
        let info = map.block_services.iter().find(|info| info.id == problem.disk);
        let info = info.filter(|info| !away::is_away(info) && !successors.into_iter().any(has));
        let what = if is(&[Kind::DisksLost, Kind::DisksDown]) { "is back" } else { "is in use again" };
        info.map(|info| format!("{} {what}", disk(info))).unwrap_or_default()
    } else if is(&[Kind::DisksDown]) {
        let is_back =
            |info: &pb::BlockServiceInfo| away::host(info) == host && info.flags & flags::STALE == 0;
        if map.block_services.iter().any(is_back) {
            format!("the disks of host {host} are back")
        } else {
            String::new()
        }
    } else if !host.is_empty() {
        let stores = map.stores.iter().filter(|info| info.host == *host && info.alive);
        let draining = stores.map(|info| info.draining).collect::<BTreeSet<_>>();
        match (is(&[Kind::HostDown]), draining.is_empty()) {
            (_, true) => format!("host {host} has left the cluster"),
            (true, false) => format!("host {host} is back"),
            (false, false) if draining.contains(&true) => String::new(),
            (false, false) => format!("host {host} is in use again"),
        }
    } else {
        match &problem.kind[..] {
            DEGRADED => "the cluster is healthy again".to_owned(),
            UNAVAILABLE => "the cluster is available again".to_owned(),
            _ => format!("resolved: {text}"),
        }
    };
    mount_text(text.as_bytes())
}

fn disk(info: &pb::BlockServiceInfo) -> String {
    format!("{} {}", if flags::is_bucket(info.flags) { "bucket" } else { "disk" }, place(info))
}
