//! The problems that a map shows, and the words for their beginnings and ends.
//!
//! Hosts and disks have a problem each. Every other kind of [`Reason`](crate::Reason) has one for the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::names::mount_text;
use eggs_proto::{flags, pb};
use pb::Severity::{Critical, Info, Warning};

use crate::away::{self, place};
use crate::repairs::{Emptying, count, emptying};
use crate::{Kind, State, Summary};

/// The kinds that are states of the whole cluster.
const DEGRADED: &str = "degraded";
const UNAVAILABLE: &str = "unavailable";

/// Kind, host and disk.
pub(super) type Key = (String, String, u64);
/// Each problem with the event of its beginning.
pub(super) type Problems = BTreeMap<Key, pb::ClusterEvent>;

pub(super) fn key(event: &pb::ClusterEvent) -> Key {
    (event.kind.clone(), event.host.clone(), event.disk)
}

/// The name that JSON has for it.
fn name(kind: Kind) -> String {
    let mut name = String::new();
    for letter in format!("{kind:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// Whether it follows from rows, and so cannot flicker.
pub(super) fn is_certain(problem: &pb::ClusterEvent) -> bool {
    [Kind::DrainingHost, Kind::DrainingDisk, Kind::RepairingDisk].map(name).contains(&problem.kind)
}

#[derive(Default)]
struct Found(Problems);

impl Found {
    /// The first text for a key stays.
    fn add(&mut self, kind: String, (host, disk): (&str, u64), severity: pb::Severity, text: &str) {
        let (host, text) = (host.to_owned(), mount_text(text.as_bytes()));
        let event =
            pb::ClusterEvent { kind, host, disk, severity: severity.into(), text, ..Default::default() };
        self.0.entry(key(&event)).or_insert(event);
    }

    fn of_disk(&mut self, kind: Kind, info: &pb::BlockServiceInfo, severity: pb::Severity, what: &str) {
        self.add(name(kind), (away::host(info), info.id), severity, &format!("{} {what}", disk(info)));
    }

    fn of_cluster(&mut self, summary: &Summary) {
        for reason in &summary.reasons {
            let text = match reason.kind {
                Kind::NewLeader => continue,
                Kind::HostDown
                | Kind::DrainingHost
                | Kind::DisksLost
                | Kind::DisksDown
                | Kind::DrainingDisk
                | Kind::RepairingDisk => None,
                // The event about the host says it.
                Kind::UnderReplicated => Some(""),
                _ => Some(&reason.text[..]),
            };
            let is_unavailable = reason.state == State::Unavailable;
            let is_critical = is_unavailable || matches!(reason.kind, Kind::DataLost | Kind::NoRedundancy);
            if let Some(text) = text {
                self.add(name(reason.kind), ("", 0), if is_critical { Critical } else { Warning }, text);
            }
            if is_unavailable {
                self.add(UNAVAILABLE.to_owned(), ("", 0), Critical, "the cluster is unavailable");
            }
            self.add(DEGRADED.to_owned(), ("", 0), Warning, "the cluster is degraded");
        }
    }

    fn of_hosts(&mut self, summary: &Summary) {
        for host in &summary.hosts {
            let mut add = |kind, severity, what: &str| {
                self.add(name(kind), (&host.name, 0), severity, &format!("host {} {what}", host.name));
            };
            if host.stores_alive < host.stores {
                add(Kind::HostDown, Warning, if host.alive { "is partly down" } else { "is down" });
            }
            if host.drain().is_some() {
                add(Kind::DrainingHost, Info, "is being drained");
            } else if host.draining {
                add(Kind::DrainedHost, Info, "is drained: it has no replicas left");
            }
        }
    }

    /// The disks of a host that is silent share one problem, since they may be hundreds.
    fn of_missing_disks(&mut self, map: &pb::ClusterMapReply) {
        let mut silent = BTreeMap::<&str, u64>::new();
        for info in map.block_services.iter().filter(|info| away::is_away(info)) {
            let why = if info.problem.is_empty() { String::new() } else { format!(": {}", info.problem) };
            if info.flags & flags::LOST != 0 {
                self.of_disk(Kind::DisksLost, info, Warning, &format!("is lost{why}"));
            } else if flags::is_bucket(info.flags) {
                self.of_disk(Kind::DisksDown, info, Warning, &format!("is down{why}"));
            } else {
                *silent.entry(away::host(info)).or_default() += 1;
            }
        }
        for (host, disks) in silent {
            let text = match self.0.contains_key(&(name(Kind::HostDown), host.to_owned(), 0)) {
                true => String::new(),
                false => format!("host {host} has {} down", count(disks, "disk", "disks")),
            };
            self.add(name(Kind::DisksDown), (host, 0), Warning, &text);
        }
    }

    fn of_emptied_disks(&mut self, map: &pb::ClusterMapReply, open: &Problems) {
        for (info, state) in emptying(map) {
            // A janitor that has just started does not know yet that the disk is empty.
            let was_empty =
                open.contains_key(&(name(Kind::DrainedDisk), away::host(info).to_owned(), info.id));
            let is_empty = state == Emptying::Empty || state == Emptying::Waiting && was_empty;
            let (kind, severity, what) = match (is_empty, flags::readable(info.flags)) {
                (true, true) => (Kind::DrainedDisk, Info, "is drained: it can be removed"),
                (true, false) => (Kind::DrainedDisk, Info, "is repaired: its blocks are on other disks now"),
                (false, true) => (Kind::DrainingDisk, Info, "is being drained"),
                (false, false) => (Kind::RepairingDisk, Warning, "was given up: its repair begins"),
            };
            self.of_disk(kind, info, severity, what);
        }
    }
}

/// The problems of the map. `open` are those that are stored.
pub(super) fn find(map: &pb::ClusterMapReply, summary: &Summary, open: &Problems) -> Problems {
    let mut found = Found::default();
    found.of_cluster(summary);
    found.of_hosts(summary);
    found.of_missing_disks(map);
    found.of_emptied_disks(map, open);
    found.0
}

/// Whether the problem is a state of the cluster, which follows from the others.
pub(super) fn is_state(event: &pb::ClusterEvent) -> bool {
    [DEGRADED, UNAVAILABLE].contains(&&event.kind[..])
}

/// The words for the end of a problem that the map does not show any more. They are empty if another event says what happened instead.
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
        let draining = BTreeSet::from_iter(stores.map(|info| info.draining));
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
