//! The problem cards below the summary: the findings of `eggsctl doctor`, with their locations, start times
//! and action buttons.

use std::collections::BTreeMap;

use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, JanitorTask};
use eggs_proto::{BlockServiceId, Time, flags};
use eggs_shuckle_core::findings::{self, Finding, Severity};
use eggs_shuckle_core::repairs::{self, Emptying, emptying};
use eggs_shuckle_core::{Kind, away};
use serde::Serialize;

use super::sentence;
use crate::api::actions::{ClusterAction, Verb};
use crate::text::Instant;

/// Maximum number of locations listed on one card.
const PLACES_MAX: usize = 24;

#[derive(Debug, Serialize)]
pub(super) struct ProblemCard {
    id: String,
    kind: Kind,
    severity: Severity,
    /// A short form of `what`, without the IDs and paths that are listed in `places`.
    title: String,
    what: String,
    #[serde(rename = "where")]
    places: Vec<ProblemLocation>,
    since: Option<Instant>,
    next: Option<String>,
    advice: String,
    command: Option<String>,
    action: Option<ClusterAction>,
    progress: Option<ProblemProgress>,
}

#[derive(Debug, Serialize)]
struct ProblemLocation {
    host: String,
    disk: Option<String>,
    path: Option<String>,
}

#[derive(Debug, Serialize)]
struct ProblemProgress {
    bytes_done: u64,
    bytes_total: u64,
    seconds_left: Option<u64>,
}

/// Builds a card for each finding. `began` is the registry's list of problems, with their start times.
pub(super) fn cards(
    found: Vec<Finding>,
    map: &ClusterMapReply,
    began: &[eggs_client::Problem],
) -> Vec<ProblemCard> {
    let disks = map.block_services.iter().map(|info| (info.id, info)).collect::<BTreeMap<_, _>>();
    let tasks = emptying(map)
        .into_iter()
        .filter_map(|(info, state)| match state {
            Emptying::Going(task) => Some((info.id, task)),
            _ => None,
        })
        .collect::<BTreeMap<_, _>>();
    let mut subjects = BTreeMap::<String, u32>::new();
    let card = |finding: Finding| {
        let disks = finding.disks.iter().filter_map(|id| disks.get(&id.0).copied()).collect::<Vec<_>>();
        let tasks = finding.disks.iter().filter_map(|id| tasks.get(&id.0).copied()).collect::<Vec<_>>();
        let subject = subject(&finding);
        let number = subjects.entry(subject.clone()).and_modify(|number| *number += 1).or_default();
        let times = [since_by_map(&finding, map, &disks, &tasks), since_by_events(&finding, began)];
        ProblemCard {
            id: format!("{subject}-{number}"),
            kind: finding.kind,
            severity: finding.severity,
            places: places(&finding, &disks),
            since: times.into_iter().flatten().min(),
            action: action(&finding, &disks),
            progress: ProblemProgress::of(&tasks),
            next: finding.next.as_deref().map(sentence),
            title: finding.title,
            what: finding.text,
            advice: finding.advice,
            command: finding.command,
        }
    };
    found.into_iter().map(card).collect()
}

/// Returns the stable part of a problem card's ID: the kind of finding, plus the host, disk or export if each
/// gets its own card. This keeps a card's ID the same when other cards disappear.
fn subject(finding: &Finding) -> String {
    let own = match finding.reason_kind {
        Kind::HostDown | Kind::DrainingHost | Kind::DrainedHost => finding.hosts.first().cloned(),
        Kind::DrainingDisk | Kind::DrainedDisk | Kind::RepairingDisk => {
            finding.disks.first().map(ToString::to_string)
        }
        _ => finding.export.map(|id| id.to_string()),
    };
    let kind = finding.kind;
    own.map_or_else(|| format!("{kind:?}"), |own| format!("{kind:?}-{own}"))
}

fn places(finding: &Finding, disks: &[&BlockServiceInfo]) -> Vec<ProblemLocation> {
    if disks.is_empty() {
        let place = |host: &String| ProblemLocation { host: host.clone(), disk: None, path: None };
        return finding.hosts.iter().take(PLACES_MAX).map(place).collect();
    }
    let place = |disk: &&BlockServiceInfo| ProblemLocation {
        host: away::host(disk).to_owned(),
        disk: Some(BlockServiceId(disk.id).to_string()),
        path: Some(disk.path.clone()),
    };
    disks.iter().take(PLACES_MAX).map(place).collect()
}

/// Returns when the finding's hosts or disks stopped responding, or when work on them began.
fn since_by_map(
    finding: &Finding,
    map: &ClusterMapReply,
    disks: &[&BlockServiceInfo],
    tasks: &[&JanitorTask],
) -> Option<Instant> {
    let mut times = tasks.iter().map(|task| task.started_at).collect::<Vec<_>>();
    times.extend(disks.iter().filter(|disk| disk.flags & flags::STALE != 0).map(|disk| disk.last_seen));
    if finding.reason_kind == Kind::HostDown {
        let silent = map.stores.iter().filter(|store| !store.alive && store.replicas > 0);
        times.extend(silent.filter(|store| finding.hosts.contains(&store.host)).map(|store| store.last_seen));
    }
    times.into_iter().filter_map(|time| Instant::of(Time(time))).min()
}

fn since_by_events(finding: &Finding, began: &[eggs_client::Problem]) -> Option<Instant> {
    let kind = findings::name(finding.reason_kind);
    let is_same = |problem: &&eggs_client::Problem| {
        problem.kind == kind
            && problem.host.as_ref().is_none_or(|host| finding.hosts.contains(host))
            && problem.disk.is_none_or(|disk| finding.disks.contains(&disk))
    };
    began.iter().filter(is_same).map(|problem| Instant(problem.since)).min()
}

/// Returns the action for a card's button, if it has one.
fn action(finding: &Finding, disks: &[&BlockServiceInfo]) -> Option<ClusterAction> {
    if matches!(finding.kind, Kind::DrainingHost | Kind::DrainedHost) {
        return Some(ClusterAction { action: Verb::UndrainHost, target: finding.hosts.first()?.clone() });
    }
    // Removing several disks together may lose files, so no button is offered for that.
    let [disk] = disks else { return None };
    let action = match finding.kind {
        _ if flags::is_bucket(disk.flags) => return None,
        Kind::DisksLost | Kind::DisksDown => Verb::RemoveDisk,
        _ if !flags::readable(disk.flags) => return None,
        Kind::DiskErrors | Kind::DisksReadOnly | Kind::SlowDisk => Verb::DrainDisk,
        Kind::DrainingDisk | Kind::DrainedDisk => Verb::UndrainDisk,
        _ => return None,
    };
    Some(ClusterAction { action, target: BlockServiceId(disk.id).to_string() })
}

impl ProblemProgress {
    fn of(tasks: &[&JanitorTask]) -> Option<ProblemProgress> {
        let sum = |bytes: fn(&&JanitorTask) -> u64| tasks.iter().map(bytes).fold(0, u64::saturating_add);
        (!tasks.is_empty()).then(|| ProblemProgress {
            bytes_done: sum(|task| task.bytes_done),
            bytes_total: sum(|task| task.bytes_total),
            seconds_left: tasks
                .iter()
                .filter_map(|task| repairs::left(task))
                .max()
                .map(|left| left.as_secs()),
        })
    }
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn card_for_down_disk_has_location_time_and_action() {
        let mut map = map();
        map.block_services[1].id = 1;
        (map.block_services[0].flags, map.block_services[0].last_seen) = (flags::STALE, 7);
        map.block_services[0].host = "a".to_owned();
        map.block_services[0].path = "/disks/0".to_owned();
        let id = BlockServiceId(map.block_services[0].id).to_string();
        let card = |map: &ClusterMapReply| {
            cards(findings::of(map), map, &[]).into_iter().find(|card| card.kind == Kind::DisksDown).unwrap()
        };
        let one = card(&map);
        assert_eq!(one.title, format!("disk a:{} is down", map.block_services[0].path));
        assert_eq!((one.places[0].disk.as_ref(), one.since), (Some(&id), Some(Instant(Time(7)))));
        assert_eq!(one.command, Some(format!("eggsctl disk remove --wait {id}")));
        assert_eq!(one.action, Some(ClusterAction { action: Verb::RemoveDisk, target: id }));
        map.block_services[1].flags = flags::STALE;
        assert_eq!((card(&map).places.len(), card(&map).action), (2, None));
        assert_eq!(card(&map).title, "2 disks are down");
    }

    #[test]
    fn export_card_keeps_its_id_when_another_disappears() {
        let export = |id| eggs_proto::pb::Export {
            id,
            path: "/x".into(),
            problem: "no answer".into(),
            ..Default::default()
        };
        let last = |exports_behind| {
            let map = ClusterMapReply { exports_behind, ..map() };
            let cards = cards(findings::of(&map), &map, &[]);
            serde_json::json!(cards.iter().rfind(|card| card.kind == Kind::ExportBehind))
        };
        let card = last(vec![export(1), export(2)]);
        assert_eq!(
            [&card["kind"], &card["what"]],
            ["export_behind", "the export of /x is behind: no answer"]
        );
        assert_eq!(last(vec![export(2)])["id"], card["id"]);
    }
}
