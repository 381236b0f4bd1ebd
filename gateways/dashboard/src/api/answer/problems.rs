//! The cards below the answer: the findings of `eggsctl doctor`, with their places, times and buttons.

use std::collections::BTreeSet;

use eggs_client::Export;
use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, JanitorTask, Policies, StoreInfo};
use eggs_proto::{BlockServiceId, Time, flags};
use eggs_report::{Kind, doctor};
use eggs_shuckle_core::repairs::{self, Emptying, count, emptying};
use eggs_shuckle_core::{away, summarize};
use serde::Serialize;

use super::sentence;
use crate::api::actions::{Action, Verb};
use crate::text::Instant;

/// The places that one card names.
const PLACES_MAX: usize = 24;
/// The doctor names these reasons of the registry only if it has found nothing else.
const ALWAYS_SHOWN: [Kind; 3] = [Kind::RepairingDisk, Kind::RepairStuck, Kind::StoreProblem];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Critical,
    Warning,
    Note,
}

/// The kinds of the doctor, and those that the cluster map does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Topic {
    ExportBehind,
    #[serde(untagged)]
    Cluster(Kind),
}

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    id: String,
    kind: Topic,
    pub severity: Severity,
    /// `what` without the ids and folders that `places` has.
    title: String,
    what: String,
    #[serde(rename = "where")]
    places: Vec<Place>,
    since: Option<Instant>,
    next: Option<String>,
    advice: String,
    command: Option<String>,
    action: Option<Action>,
    progress: Option<Progress>,
}

#[derive(Debug, Serialize)]
struct Place {
    host: String,
    disk: Option<String>,
    path: Option<String>,
}

#[derive(Debug, Serialize)]
struct Progress {
    bytes_done: u64,
    bytes_total: u64,
    seconds_left: Option<u64>,
}

/// The worst first. `address` is that of this registry, for commands.
pub(super) fn of(map: &ClusterMapReply, policies: &Policies, address: &str) -> Vec<Problem> {
    let findings = doctor::findings(map, policies, &[address.to_owned()]).into_iter();
    let mut problems = Vec::from_iter(findings.map(|found| {
        let problem = Problem::new(found.kind, found.what, found.advice);
        Problem { severity: if found.is_note { Severity::Note } else { problem.severity }, ..problem }
    }));
    for reason in summarize(map).reasons.into_iter().filter(|reason| ALWAYS_SHOWN.contains(&reason.kind)) {
        problems.retain(|problem| problem.what != reason.text);
        let advice = match reason.kind {
            Kind::StoreProblem => "read the log of that service",
            _ => "`eggsctl repairs --watch` shows the progress",
        };
        problems.push(Problem::new(reason.kind, reason.text, advice.to_owned()));
    }
    problems.sort_by_key(|problem| problem.severity);
    let mut kinds = Vec::new();
    for problem in &mut problems {
        let Topic::Cluster(kind) = problem.kind else { continue };
        problem.id = format!("{kind:?}-{}", kinds.iter().filter(|earlier| **earlier == kind).count());
        kinds.push(kind);
        problem.add_hosts(kind, map);
        problem.add_disks(kind, map);
    }
    problems
}

impl Problem {
    fn new(kind: Kind, what: String, advice: String) -> Problem {
        use Kind::*;
        let is_critical = matches!(
            kind,
            DataLost | NoRedundancy | NoLeader | QuorumLost | NotCreated | MetadataFull | TooFewDisks
        );
        // The doctor prints this one after the word "janitor".
        let what = if kind == NoJanitor { format!("janitor: {what}") } else { what };
        Problem {
            id: format!("{kind:?}"),
            kind: Topic::Cluster(kind),
            severity: if is_critical { Severity::Critical } else { Severity::Warning },
            title: match kind {
                SingleReplica => {
                    "names and folders have only one copy: losing their disk loses every file".to_owned()
                }
                _ => what.clone(),
            },
            what,
            places: Vec::new(),
            since: None,
            next: next(kind).map(str::to_owned),
            command: command(&advice).map(str::to_owned),
            advice,
            action: None,
            progress: None,
        }
    }

    /// `None`: the janitor's last attempt has not failed.
    pub fn of_export(export: &Export) -> Option<Problem> {
        let title = format!("the export of {} is behind", export.path);
        let advice = format!(
            "check that the janitor reaches {}, and its credentials. `eggsctl export ls` shows all exports",
            export.bucket
        );
        Some(Problem {
            id: format!("Export-{}", export.id),
            kind: Topic::ExportBehind,
            severity: Severity::Warning,
            what: format!("{title}: {}", export.problem.as_ref()?),
            title,
            places: Vec::new(),
            since: None,
            next: Some("The janitor tries again.".to_owned()),
            command: command(&advice).map(str::to_owned),
            advice,
            action: None,
            progress: None,
        })
    }

    pub fn without_registry(why: &str) -> Problem {
        Problem::new(Kind::QuorumLost, why.to_owned(), doctor::QUORUM_ADVICE.to_owned())
    }

    /// Takes the time from the registry's list of problems, unless the map has an earlier one.
    pub fn add_beginning(&mut self, began: &[eggs_client::Problem]) {
        let kind = serde_json::json!(self.kind);
        let times = began.iter().filter(|began| kind == began.kind).map(|began| Instant(began.since));
        self.since = times.chain(self.since).min();
    }

    fn add_hosts(&mut self, kind: Kind, map: &ClusterMapReply) {
        let is_up = |host: &str| map.stores.iter().any(|store| store.alive && store.host == host);
        let is_meant = |store: &&StoreInfo| match kind {
            Kind::HostDown | Kind::HostWithoutVote => {
                store.replicas > 0 && !store.alive && !is_up(&store.host)
            }
            Kind::ServiceDown => store.replicas > 0 && !store.alive && is_up(&store.host),
            Kind::DrainingHost | Kind::DrainedHost => {
                store.draining && self.what.starts_with(&format!("{} ", store.host))
            }
            Kind::MetadataFull => store.full,
            _ => false,
        };
        let stores = Vec::from_iter(map.stores.iter().filter(is_meant));
        let hosts = BTreeSet::from_iter(stores.iter().map(|store| &store.host));
        let place = |host: &&String| Place { host: (*host).clone(), disk: None, path: None };
        self.places.extend(hosts.iter().take(PLACES_MAX).map(place));
        match (kind, &Vec::from_iter(&hosts)[..]) {
            (Kind::HostDown, [host]) => self.title = format!("host {host} is down"),
            (Kind::HostDown, all @ [_, ..]) => self.title = format!("{} hosts are down", all.len()),
            _ => {}
        }
        self.since = stores
            .iter()
            .filter(|store| !store.alive)
            .filter_map(|store| Instant::of(Time(store.last_seen)))
            .min();
        if matches!(kind, Kind::DrainingHost | Kind::DrainedHost) {
            self.action =
                hosts.first().map(|host| Action { action: Verb::UndrainHost, target: (*host).clone() });
        }
    }

    fn add_disks(&mut self, kind: Kind, map: &ClusterMapReply) {
        let emptying = emptying(map);
        let state = |disk: &BlockServiceInfo| {
            emptying.iter().find(|(info, _)| info.id == disk.id).map(|(_, state)| *state)
        };
        let is_meant = |disk: &&BlockServiceInfo| {
            let is_in_use = disk.flags & (flags::STALE | flags::LOST | flags::DECOMMISSIONED) == 0;
            let is_going = || state(disk).is_some_and(|state| state != Emptying::Empty);
            match kind {
                Kind::DisksLost | Kind::DisksDown => {
                    away::is_away(disk)
                        && flags::is_bucket(disk.flags) == self.what.starts_with("not reached")
                }
                Kind::DiskErrors => is_in_use && disk.io_errors > 0,
                Kind::DisksReadOnly => is_in_use && disk.read_only,
                Kind::BadBlocks => disk.reported_blocks > 0,
                // Each of these disks has a card of its own.
                Kind::RepairingDisk => {
                    !flags::readable(disk.flags)
                        && is_going()
                        && self.what.contains(&format!(" {}: ", away::place(disk)))
                }
                Kind::DrainingDisk => flags::readable(disk.flags) && is_going(),
                Kind::DrainedDisk => flags::readable(disk.flags) && state(disk) == Some(Emptying::Empty),
                _ => false,
            }
        };
        let disks = Vec::from_iter(map.block_services.iter().filter(is_meant));
        if let Some(title) = title(kind, &disks) {
            self.title = title;
        }
        let id = |disk: &BlockServiceInfo| BlockServiceId(disk.id).to_string();
        self.places.extend(disks.iter().take(PLACES_MAX).map(|disk| Place {
            host: away::host(disk).to_owned(),
            disk: Some(id(disk)),
            path: Some(disk.path.clone()),
        }));
        let tasks = Vec::from_iter(disks.iter().filter_map(|disk| match state(disk)? {
            Emptying::Going(task) => Some(task),
            _ => None,
        }));
        let silent = disks.iter().filter(|disk| disk.flags & flags::STALE != 0).map(|disk| disk.last_seen);
        let began = silent.chain(tasks.iter().map(|task| task.started_at));
        self.since = self.since.or(began.filter_map(|time| Instant::of(Time(time))).min());
        self.progress = Progress::of(&tasks);
        if let Some(outlook) = away::outlook(map, &disks) {
            self.what = self.what.trim_end_matches(&format!("; {outlook}")).to_owned();
            self.next = Some(sentence(&outlook));
        }
        let verb = match kind {
            Kind::DisksLost | Kind::DisksDown => Verb::RemoveDisk,
            Kind::DiskErrors | Kind::DisksReadOnly => Verb::DrainDisk,
            Kind::DrainingDisk | Kind::DrainedDisk => Verb::UndrainDisk,
            _ => return,
        };
        // Giving up several disks at once may lose files, so that has no button.
        if let [disk] = disks[..]
            && !flags::is_bucket(disk.flags)
        {
            self.action = Some(Action { action: verb, target: id(disk) });
            self.command =
                self.command.take().map(|command| command.replace(" ID", &format!(" {}", id(disk))));
        }
    }
}

impl Progress {
    fn of(tasks: &[&JanitorTask]) -> Option<Progress> {
        let sum = |bytes: fn(&&JanitorTask) -> u64| tasks.iter().map(bytes).fold(0, u64::saturating_add);
        (!tasks.is_empty()).then(|| Progress {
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

/// The title of a card about these disks. `None`: the doctor's words are short enough.
fn title(kind: Kind, disks: &[&BlockServiceInfo]) -> Option<String> {
    let (first, lost) = (disks.first()?, disks.iter().filter(|disk| disk.flags & flags::LOST != 0).count());
    let (is, has) = if disks.len() == 1 { ("is", "has") } else { ("are", "have") };
    let is_bucket = disks.iter().all(|disk| flags::is_bucket(disk.flags));
    let (verb, state) = match kind {
        Kind::DisksLost | Kind::DisksDown if is_bucket => (is, "not reached"),
        Kind::DisksLost | Kind::DisksDown if lost == 0 => (is, "down"),
        Kind::DisksLost | Kind::DisksDown if lost == disks.len() => (is, "lost"),
        Kind::DisksLost | Kind::DisksDown => (is, "down or lost"),
        Kind::DiskErrors => (has, "input/output errors"),
        Kind::DisksReadOnly => (is, "read-only"),
        Kind::RepairingDisk => (is, "being rebuilt on other disks"),
        Kind::DrainingDisk => (is, "being drained"),
        Kind::DrainedDisk => (is, "drained"),
        _ => return None,
    };
    let subject = match (disks.len() as u64, is_bucket) {
        (1, false) => format!("a disk of {}", away::host(first)),
        (number, false) => count(number, "disk", "disks"),
        (1, true) => "a bucket".to_owned(),
        (number, true) => count(number, "bucket", "buckets"),
    };
    Some(match disks {
        [disk] if away::is_away(disk) && !disk.problem.is_empty() => {
            format!("{subject} {verb} {state}: {}", disk.problem)
        }
        _ => format!("{subject} {verb} {state}"),
    })
}

/// What the cluster does by itself.
fn next(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::HostDown | Kind::ServiceDown => {
            "It catches up by itself when it is back. If it stays away, its replicas move to a host that has none of them."
        }
        Kind::NoLeader | Kind::QuorumLost => {
            "Requests are answered again once more than half of the replicas are back."
        }
        Kind::RepairingDisk | Kind::BadBlocks => "Janitors rebuild the missing blocks from the others.",
        Kind::NoRedundancy => "Janitors repair these files first, once the missing disks are removed.",
        Kind::DrainingDisk => "Janitors move its blocks to other disks.",
        Kind::DrainingHost => "Its replicas move to other hosts.",
        Kind::Exposed => "Janitors spread these files over more hosts.",
        Kind::NearlyFull => "Writes fail when the disks are full.",
        _ => return None,
    })
}

/// The first command of an advice: an indented line, or else one in backticks.
fn command(advice: &str) -> Option<&str> {
    let indented = advice.lines().find(|line| line.starts_with(' ')).map(str::trim);
    indented.or_else(|| advice.split('`').skip(1).step_by(2).find(|quoted| quoted.starts_with("eggsctl ")))
}

#[cfg(test)]
mod tests {
    use eggs_proto::policy::defaults;
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn a_silent_disk_has_a_place_a_time_and_a_button() {
        let mut map = map();
        map.block_services[1].id = 1;
        (map.block_services[0].flags, map.block_services[0].last_seen) = (flags::STALE, 7);
        map.block_services[0].host = "a".to_owned();
        let id = BlockServiceId(map.block_services[0].id).to_string();
        let card = |map: &ClusterMapReply| {
            of(map, &defaults(), "")
                .into_iter()
                .find(|card| card.kind == Topic::Cluster(Kind::DisksDown))
                .unwrap()
        };
        let one = card(&map);
        assert_eq!(one.title, "a disk of a is down");
        assert_eq!((one.places[0].disk.as_ref(), one.since), (Some(&id), Some(Instant(Time(7)))));
        assert_eq!(one.command, Some(format!("eggsctl disk remove --wait {id}")));
        assert_eq!(one.action, Some(Action { action: Verb::RemoveDisk, target: id }));
        map.block_services[1].flags = flags::STALE;
        assert_eq!((card(&map).places.len(), card(&map).action), (2, None));
        assert_eq!(card(&map).title, "2 disks are down");
    }

    #[test]
    fn an_export_has_a_card_only_while_it_fails() {
        let card = |problem: &str| {
            let export =
                eggs_proto::pb::Export { path: "/x".into(), problem: problem.into(), ..Default::default() };
            serde_json::json!(Problem::of_export(&export.into()))
        };
        assert!(card("").is_null());
        let card = card("no answer");
        assert_eq!(
            [&card["kind"], &card["what"]],
            ["export_behind", "the export of /x is behind: no answer"]
        );
    }
}
