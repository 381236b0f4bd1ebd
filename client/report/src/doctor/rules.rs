//! Finds problems in the map of a cluster and in the answers of its services, and says what to do about each.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, Policies, StoreInfo, StoreKind};
use eggs_proto::{BlockServiceId, GroupId, flags};
use eggs_shuckle_core::repairs::count;
use eggs_shuckle_core::{Kind, away, cuts, kind_name, repairs, safety, summarize};
use eggs_trees::policy::shortages;

use super::advice::{self, OPEN, close_command};
use super::finding::{Finding, named, note, problem};
use super::probe::Probed;
use super::{draining, upgrade};
use crate::view::is_closed;

/// Beyond this a clock is not synchronised; a host whose clock is off by half a second does not lead.
const CLOCK_OFF_MS: i64 = 100;

/// `shuckle`: the addresses that were asked.
pub fn find(map: &ClusterMapReply, policies: &Policies, probed: &Probed, shuckle: &[String]) -> Vec<Finding> {
    let replaced = advice::replaced_hosts(map);
    let mut found = hosts(map);
    found.extend(clocks(map));
    found.extend(services(map, probed, shuckle));
    found.extend(replaced.iter().map(|host| {
        let what = format!("every disk of {} is lost, though the host answers", host.name);
        problem(Kind::HostReplaced, what, advice::replaced(host))
    }));
    // The advice for such a host covers its disks.
    let said: BTreeSet<u64> = replaced.iter().flat_map(|host| host.disks.iter().map(|disk| disk.0)).collect();
    found.extend(disks(map, &said));
    found.extend(space(map));
    found.extend(settings(map, policies));
    // Problems that the registry knows and that none of the checks has named. What people do on purpose must not hide them.
    if found.iter().all(|finding| finding.is_note) {
        let reasons = summarize(map).reasons.into_iter().filter(|reason| !reason.kind.is_planned());
        found.extend(reasons.map(|reason| {
            let advice = "docs/operating.md explains this message and what to do";
            Finding { about: "health", ..problem(reason.kind, reason.text, advice) }
        }));
    }
    found.extend(draining::find(map));
    found.extend(upgrade::find(map, probed));
    found
}

fn hosts(map: &ClusterMapReply) -> Vec<Finding> {
    let mut found = Vec::new();
    let silent = || map.stores.iter().filter(|store| !store.alive && store.replicas > 0);
    let is_there = |host: &str| map.stores.iter().any(|store| store.alive && store.host == host);
    let without_vote = advice::hosts_without_vote(map);
    let away = silent().map(|store| store.host.as_str()).filter(|host| !is_there(host));
    let (without_vote, away): (Vec<&str>, Vec<&str>) = away.partition(|host| without_vote.contains(host));
    if !away.is_empty() {
        let what = format!("hosts that are down: {}", named(away));
        found.push(problem(Kind::HostDown, what, advice::HOST_DOWN));
    }
    if !without_vote.is_empty() {
        let what = format!("hosts that are down and are no longer voters: {}", named(without_vote));
        found.push(problem(Kind::HostWithoutVote, what, advice::HOST_WITHOUT_VOTE));
    }
    // A service that was given a new data directory is another store, and gets the replicas of the old one.
    let is_replaced = |old: &StoreInfo| {
        map.stores.iter().any(|store| store.alive && store.host == old.host && store.kind == old.kind)
    };
    let ended = silent().filter(|store| is_there(&store.host) && !is_replaced(store));
    let ended: Vec<String> =
        ended.map(|store| format!("eggs-{} on {}", kind_name(store.kind()), store.host)).collect();
    if !ended.is_empty() {
        let what = format!("services that are down: {}", named(ended));
        let advice = "start them; their logs show why they stopped, for example `journalctl -u eggs-shard`";
        found.push(problem(Kind::ServiceDown, what, advice));
    }
    if !map.groups.iter().any(|place| place.group < GroupId::CROSSDIR.0.into()) {
        let shards = map.stores.iter().filter(|store| store.alive && store.kind() == StoreKind::StoreShard);
        let hosts: BTreeSet<&str> = shards.map(|store| store.host.as_str()).collect();
        let (wanted, there) = (map.replicas.max(1), hosts.len());
        let what =
            format!("the shards have no replicas yet: they wait for {wanted} hosts, {there} registered");
        let advice = "start the services of the other hosts; until then nothing can be stored";
        found.push(problem(Kind::NotCreated, what, advice));
    }
    found.extend(cuts::words(map).map(|what| {
        let advice = "these hosts are up: check cables, routes and firewalls between them. Meanwhile other hosts pass \
                      their requests on, so keep those running";
        problem(Kind::NetworkCut, what, advice)
    }));
    let without = map.groups.iter().filter(|group| !group.alive).count();
    if without > 0 {
        let advice = match silent().next() {
            Some(_) => "start the hosts that are down: a group works while more than half of its replicas do",
            None => {
                "all hosts are up: a group elects a leader in seconds if more than half of its replicas reach each other"
            }
        };
        let what =
            format!("no leader: {without} of {} groups; their metadata is unavailable", map.groups.len());
        found.push(problem(Kind::NoLeader, what, advice));
    }
    let stuck = map.slow_transactions.first();
    found.extend(stuck.map(|stuck| {
        let what = format!("a {} is taking too long: {}", stuck.kind, stuck.step);
        let advice = "`eggsctl txn list` shows what it is waiting for, usually a host that is down";
        problem(Kind::SlowTransaction, what, advice)
    }));
    found
}

fn clocks(map: &ClusterMapReply) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut off: BTreeMap<&str, i64> = BTreeMap::new();
    for store in map.stores.iter().filter(|store| store.alive) {
        let ms = store.clock_offset / 1_000_000;
        if ms.abs() >= CLOCK_OFF_MS {
            off.insert(&store.host, ms);
        }
    }
    for (host, ms) in off {
        let what = format!("the clock of {host} is off by {ms:+} ms");
        let advice = "synchronise it, with chrony or systemd-timesyncd; beyond 500 ms the host does not lead";
        found.push(problem(Kind::ClockOff, what, advice));
    }
    let lead = map.stores.iter().map(|store| store.clock_lead / 1_000_000).max().unwrap_or(0);
    if lead >= CLOCK_OFF_MS.unsigned_abs() {
        let what = format!("the cluster's time is {lead} ms ahead of its clocks");
        let advice = "find the host whose clock was ahead. The cluster's time stands still until the other clocks have caught up";
        found.push(problem(Kind::ClockAhead, what, advice));
    }
    found
}

fn services(map: &ClusterMapReply, probed: &Probed, shuckle: &[String]) -> Vec<Finding> {
    let mut found = Vec::new();
    for (address, why) in &probed.silent {
        let what = format!("this machine cannot reach {address}: {why}");
        let advice =
            "open the port in firewalls between clients and hosts, and check --advertise of the service";
        found.push(problem(Kind::NotReached, what, advice));
    }
    let versions: BTreeSet<&str> = probed.versions.values().map(String::as_str).collect();
    if versions.len() > 1 {
        let of = |version: &str| {
            let at =
                probed.versions.iter().filter(|(_, is)| *is == version).map(|(address, _)| address.as_str());
            format!("{version} at {}", named(at))
        };
        let each: Vec<String> = versions.iter().map(|version| of(version)).collect();
        let what = format!("services run several versions: {}", each.join("; "));
        let advice = "finish the upgrade: until then the cluster has only the features of the oldest version";
        found.push(problem(Kind::MixedVersions, what, advice));
    }
    if !is_closed(map) {
        let advice = match upgrade::is_finished(map, probed) {
            true => format!(
                "create a login for each person and program, then close it:\n  \
                   eggsctl user add NAME --role writer --shuckle {}\n  \
                   {}",
                shuckle.join(","),
                close_command(shuckle)
            ),
            false => {
                "it can be closed once all hosts are upgraded and answer: docs/operating.md, \"Upgrade\""
                    .to_owned()
            }
        };
        found.push(note(Kind::Open, OPEN.to_owned(), advice));
    }
    if !map.janitor.as_ref().is_some_and(|janitor| janitor.alive) {
        let what = "none is running: nothing is repaired, checked or erased".to_owned();
        let advice = "start eggs-janitor on a host, or `eggsctl up` without --no-janitor";
        found.push(problem(Kind::NoJanitor, what, advice));
    }
    found
}

/// `said`: disks that other findings cover.
fn disks(map: &ClusterMapReply, said: &BTreeSet<u64>) -> Vec<Finding> {
    let mut found = Vec::new();
    let kept = |disk: &&BlockServiceInfo| disk.flags & flags::DECOMMISSIONED == 0 && !said.contains(&disk.id);
    let name = |disk: &BlockServiceInfo| {
        let why = if disk.problem.is_empty() { String::new() } else { format!(" ({})", disk.problem) };
        format!("{} {}{why}", BlockServiceId(disk.id), away::place(disk))
    };
    let gone = flags::STALE | flags::LOST;
    let is_down = |disk: &BlockServiceInfo| disk.flags & gone != 0 && !flags::is_bucket(disk.flags);
    let down = map.block_services.iter().filter(kept).filter(|disk| is_down(disk));
    let down: Vec<BlockServiceId> = down.map(|disk| BlockServiceId(disk.id)).collect();
    let mut about = |kind, select: &dyn Fn(&BlockServiceInfo) -> bool, what: &str, advice: &str| {
        let disks: Vec<&BlockServiceInfo> =
            map.block_services.iter().filter(kept).filter(|disk| select(disk)).collect();
        if !disks.is_empty() {
            let names: Vec<String> = disks.iter().map(|disk| name(disk)).collect();
            let outlook =
                away::outlook(map, &disks).map(|outlook| format!("; {outlook}")).unwrap_or_default();
            let what = format!("{what}: {}{outlook}", named(names));
            found.push(problem(kind, what, advice));
        }
    };
    let is_lost = map.block_services.iter().filter(kept).any(|disk| disk.flags & flags::LOST != 0);
    let kind = if is_lost { Kind::DisksLost } else { Kind::DisksDown };
    about(kind, &is_down, "down or lost", &advice::disks_down(&down));
    about(
        Kind::DisksDown,
        &|disk| disk.flags & gone != 0 && flags::is_bucket(disk.flags),
        "not reached",
        "check the provider and the credentials, and that a host has the bucket as a --disk. Do not remove it: files may be only there",
    );
    about(
        Kind::DiskErrors,
        &|disk| disk.flags & gone == 0 && disk.io_errors > 0,
        "with input/output errors",
        "replace them soon: `eggsctl disk drain ID --wait` drains a disk that still works",
    );
    about(
        Kind::DisksReadOnly,
        &|disk| disk.flags & gone == 0 && disk.read_only,
        "read-only",
        "check the file system and the log of eggs-blockd on that host",
    );
    found.extend(repairs::lost(map).map(|what| {
        let advice = "bring back the disks that are down. `eggsctl verify -r /` names the damaged files: \
                      restore from a backup those that stay damaged";
        problem(Kind::DataLost, what, advice)
    }));
    found.extend(repairs::at_risk(map).map(|what| {
        let advice = "do not take any more disks offline. Once the missing ones are back or removed, \
                      `eggsctl repairs --watch` shows the progress of the repair";
        problem(Kind::NoRedundancy, what, advice)
    }));
    found.extend(safety::exposed(map).map(|what| {
        let advice = "do not stop any host. A janitor spreads these files first, and `eggsctl status --wait` ends when it is done";
        problem(Kind::Exposed, what, advice)
    }));
    let reported: u64 = map.block_services.iter().map(|disk| disk.reported_blocks).sum();
    if reported > 0 {
        let what = format!("{} found missing or damaged", count(reported, "block was", "blocks were"));
        let advice = "the janitor repairs them: `eggsctl repairs --watch` shows the progress";
        found.push(problem(Kind::BadBlocks, what, advice));
    }
    found
}

fn space(map: &ClusterMapReply) -> Vec<Finding> {
    let mut found = Vec::new();
    let full = map.stores.iter().filter(|store| store.full).map(|store| store.host.as_str());
    let full = named(full);
    if !full.is_empty() {
        let what =
            format!("the disk with the metadata is almost full on {full}: nothing can be added anywhere");
        let advice = "free up space there, or stop the services of that host: the others keep working";
        found.push(problem(Kind::MetadataFull, what, advice));
    }
    let full = summarize(map).reasons.into_iter().filter(|reason| reason.kind == Kind::NearlyFull);
    let advice = "add disks, or remove deleted files for good: `eggsctl purge PATH --older-than 7d`";
    found.extend(full.map(|reason| problem(reason.kind, reason.text, advice)));
    found.extend(repairs::collection_behind(map).map(|behind| {
        let advice = "`eggsctl gc status` shows how much is due, and what the janitor waits for. After a large removal, it \
                      catches up by itself. If what is due keeps growing, programs delete or replace files faster than the \
                      shards can remove them: slow them down, or spread their files over more directories and hosts";
        problem(Kind::CollectionBehind, behind, advice)
    }));
    if map.collection_paused {
        let what = "collection is paused: deleted files keep using space until it is resumed".to_owned();
        let advice = "it was paused with `eggsctl gc pause`; `eggsctl gc run` resumes it";
        found.push(note(Kind::CollectionPaused, what, advice));
    }
    found
}

fn settings(map: &ClusterMapReply, policies: &Policies) -> Vec<Finding> {
    let mut found: Vec<Finding> = shortages(policies, &map.block_services)
        .into_iter()
        .map(|shortage| match shortage.prevents_writes {
            true => problem(
                Kind::TooFewDisks,
                shortage.to_string(),
                "add disks, or set another span policy: `eggsctl policy set --help`",
            ),
            false => note(
                Kind::TooFewDomains,
                shortage.to_string(),
                "files are as safe as they can be here; more hosts make them safer",
            ),
        })
        .collect();
    let hosts: BTreeSet<&str> = map.stores.iter().map(|store| store.host.as_str()).collect();
    if map.replicas <= 1 {
        let advice = match hosts.len() {
            0 | 1 => {
                "use three hosts for important data (docs/start/three-hosts.md), and keep a backup until then"
            }
            _ => "create a new cluster with --replicas 3, and copy the files into it",
        };
        let what = "there is only one copy: losing its disk loses every file".to_owned();
        found.push(note(Kind::SingleReplica, what, advice));
    }
    found
}

#[cfg(test)]
mod tests {
    use eggs_proto::limits::LEVEL_PAST;
    use eggs_proto::pb::{
        FilesAtRisk, GroupPlace, JanitorInfo, JanitorTask, JanitorTaskKind, TransactionInfo,
    };

    use super::*;

    /// Three hosts, six disks, nothing wrong.
    fn well() -> (ClusterMapReply, Probed) {
        let stores = (1..=3).map(|id| StoreInfo {
            id,
            host: format!("h{id}"),
            address: format!("10.0.0.{id}:5001"),
            alive: true,
            replicas: 1,
            ..StoreInfo::default()
        });
        let disks = (1..=6).map(|id| BlockServiceInfo {
            id,
            storage_class: 3,
            failure_domain: format!("d{id}"),
            address: format!("10.0.0.{id}:5003"),
            path: format!("/disks/{id}"),
            capacity_bytes: 1000,
            available_bytes: 900,
            ..BlockServiceInfo::default()
        });
        let janitor = JanitorInfo { alive: true, ..JanitorInfo::default() };
        let map = ClusterMapReply {
            stores: stores.collect(),
            block_services: disks.collect(),
            groups: vec![GroupPlace { alive: true, leader: 1, ..GroupPlace::default() }],
            janitor: Some(janitor),
            replicas: 3,
            ..ClusterMapReply::default()
        };
        let versions = [("10.0.0.1:5001".to_owned(), "1".to_owned())].into();
        (map, Probed { versions, ..Probed::default() })
    }

    fn problems(map: &ClusterMapReply, probed: &Probed) -> Vec<String> {
        let found = find(map, &eggs_proto::policy::defaults(), probed, &[]).into_iter();
        found
            .filter(|finding| !finding.is_note && finding.about != "health")
            .map(|finding| finding.what)
            .collect()
    }

    #[test]
    fn a_cluster_can_be_closed_only_after_the_upgrade() {
        let (mut map, mut probed) = well();
        let advice = |map: &ClusterMapReply, probed: &Probed| {
            let found = services(map, probed, &["h1:5000".to_owned()]);
            found.into_iter().find(|finding| finding.kind == Kind::Open).unwrap().advice
        };
        map.level = LEVEL_PAST;
        assert!(advice(&map, &probed).contains("eggsctl close --shuckle h1:5000"));
        probed.earlier.insert("10.0.0.2:5001".to_owned());
        assert!(!advice(&map, &probed).contains("eggsctl close"));
        (map.level, probed) = (0, Probed::default());
        assert!(!advice(&map, &probed).contains("eggsctl close"), "a host is away that was not upgraded");
    }

    #[test]
    fn a_forgotten_pause_is_noted() {
        let (mut map, _) = well();
        assert!(space(&map).is_empty());
        map.collection_paused = true;
        let [pause] = &space(&map)[..] else { panic!("{:?}", space(&map)) };
        assert!(pause.is_note && pause.advice.contains("`eggsctl gc run`"), "{}", pause.advice);
    }

    #[test]
    fn a_drain_hides_no_other_problem() {
        let (mut map, probed) = well();
        map.stores[0].draining = true;
        map.stores[1].host = "drain".to_owned();
        map.stores[1].problem = "the disk is slow".to_owned();
        let found = find(&map, &eggs_proto::policy::defaults(), &probed, &[]);
        let said = |words: &str| found.iter().filter(|finding| finding.what.contains(words)).count();
        assert_eq!((said("host drain: the disk is slow"), said("draining host h1")), (1, 0), "{found:?}");
    }

    /// The groups want the lost hosts back, but these have no vote any more.
    #[test]
    fn hosts_that_recover_gave_up_are_not_to_be_started_as_they_are() {
        let (mut map, probed) = well();
        map.stores[1..].iter_mut().for_each(|store| store.alive = false);
        map.groups[0].wanted = vec![1, 2, 3];
        map.groups[0].voters = vec![1, 2, 3];
        let advice = |map: &ClusterMapReply| {
            let found = hosts(map).into_iter().filter(|finding| finding.what.contains("h3"));
            found.map(|finding| finding.advice).collect::<Vec<_>>()
        };
        assert_eq!(advice(&map), [advice::HOST_DOWN]);
        (map.groups[0].voters, map.groups[0].learners) = (vec![1], vec![2, 3]);
        assert_eq!(advice(&map), [advice::HOST_WITHOUT_VOTE]);
        // A group that moves to the host keeps its voters meanwhile.
        (map.groups[0].voters, map.groups[0].learners) = (vec![1, 2, 4], vec![3]);
        assert_eq!(advice(&map), [advice::HOST_DOWN]);
        // The other one has joined with empty folders.
        map.stores[1].alive = true;
        (map.groups[0].voters, map.groups[0].learners) = (vec![1, 2], vec![3]);
        assert_eq!(advice(&map), [advice::HOST_WITHOUT_VOTE]);
        assert!(problems(&map, &probed).iter().any(|what| what.ends_with("no longer voters: h3")));
    }

    #[test]
    fn every_planted_fault_is_named() {
        let (map, probed) = well();
        assert_eq!(problems(&map, &probed), [""; 0]);
        type Plant = fn(&mut ClusterMapReply, &mut Probed);
        let faults: [(&str, Plant); 21] = [
            ("hosts that are down: h2", |map, _| map.stores[1].alive = false),
            ("services that are down: eggs-shard on h2", |map, _| {
                let kind = StoreKind::StoreShard.into();
                map.stores.push(StoreInfo { kind, alive: false, ..map.stores[1].clone() });
            }),
            ("wait for 3 hosts, 0 registered", |map, _| map.groups.clear()),
            ("no leader", |map, _| map.groups[0].alive = false),
            ("a rmdir is taking too long", |map, _| {
                let slow = TransactionInfo { kind: "rmdir".into(), ..TransactionInfo::default() };
                map.slow_transactions.push(slow);
            }),
            ("clock of h1 is off by +700 ms", |map, _| map.stores[0].clock_offset = 700_000_000),
            ("2000 ms ahead", |map, _| map.stores[0].clock_lead = 2_000_000_000),
            ("cannot reach 10.0.0.3:5003", |_, probed| {
                probed.silent.insert("10.0.0.3:5003".into(), "no answer".into());
            }),
            ("several versions", |_, probed| {
                probed.versions.insert("10.0.0.2:5001".into(), "2".into());
            }),
            ("run an earlier version: h2", |_, probed| {
                probed.earlier.insert("10.0.0.2:5001".into());
            }),
            ("h2 is being drained", |map, _| map.stores[1].draining = true),
            ("nothing is repaired", |map, _| map.janitor = None),
            ("down or lost: 0x0000000000000002 10.0.0.2:/disks/2", |map, _| {
                map.block_services[1].flags = flags::LOST;
            }),
            ("every disk of h2 is lost", |map, _| {
                map.block_services[2].failure_domain = "h2".into();
                map.block_services[1..3].iter_mut().for_each(|disk| disk.flags = flags::LOST);
            }),
            ("no redundancy left in 5 files", |map, _| {
                map.block_services[1].flags = flags::LOST;
                let at_risk = Some(FilesAtRisk { files: 5, unreadable: 0 });
                map.janitor.as_mut().unwrap().at_risk = at_risk;
            }),
            ("3 spans have lost more blocks", |map, _| {
                let kind = JanitorTaskKind::JanitorTaskRepair.into();
                let lost = JanitorTask { kind, spans_lost: 3, ..JanitorTask::default() };
                map.janitor.as_mut().unwrap().tasks.push(lost);
            }),
            ("input/output errors", |map, _| map.block_services[1].io_errors = 1),
            ("read-only", |map, _| map.block_services[1].read_only = true),
            ("3 blocks", |map, _| map.block_services[1].reported_blocks = 3),
            ("almost full on h3", |map, _| map.stores[2].full = true),
            ("FLASH disks are nearly full", |map, _| {
                map.block_services.iter_mut().for_each(|disk| disk.available_bytes = 10);
            }),
        ];
        for (words, plant) in faults {
            let (mut map, mut probed) = well();
            plant(&mut map, &mut probed);
            let found = problems(&map, &probed);
            assert!(found.iter().any(|what| what.contains(words)), "{words}: {found:?}");
        }
    }
}
