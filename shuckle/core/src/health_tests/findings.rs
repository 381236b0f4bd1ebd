//! Injects each fault into the map of a healthy cluster, and checks the findings.

use std::collections::BTreeSet;

use eggs_proto::flags::{BUCKET, DECOMMISSIONED, LOST, STALE};
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::spread::domain_id;
use pb::JanitorTaskKind::{JanitorTaskCollect, JanitorTaskRepair};

use super::*;
use crate::State::{Degraded, Healthy, Unavailable};
use crate::findings::{self, Finding, KINDS};
use crate::{Kind, State, summarize};

type Map = pb::ClusterMapReply;

const MINUTE: u64 = 60 * SECOND;

/// Returns the map of hosts a, b and c with a janitor. Disks 1 to 8 are on b.
fn healthy() -> Map {
    let janitor = Some(pb::JanitorInfo { alive: true, ..Default::default() });
    Map { janitor, ..TestRegistry::three(Duration::ZERO).map() }
}

fn found(map: &Map, kind: Kind) -> Option<Finding> {
    findings::of(map).into_iter().find(|finding| finding.kind == kind)
}

fn stop(map: &mut Map, host: &str) {
    map.stores.iter_mut().filter(|store| store.host == host).for_each(|store| store.alive = false);
}

fn add_task(map: &mut Map, kind: pb::JanitorTaskKind) -> &mut pb::JanitorTask {
    let tasks = &mut map.janitor.as_mut().unwrap().tasks;
    tasks.push(pb::JanitorTask { kind: kind.into(), ..Default::default() });
    tasks.last_mut().unwrap()
}

fn add_export(map: &mut Map, problem: &str) {
    map.exports_behind.push(pb::Export { path: "/x".into(), problem: problem.into(), ..Default::default() });
}

fn add_export_with(map: &mut Map, outcome: pb::ExportOutcome) {
    add_export(map, "a: left out");
    map.exports_behind.last_mut().unwrap().set_outcome(outcome);
}

fn lost_directories(map: &mut Map) -> &mut pb::LostDirectories {
    map.janitor.as_mut().unwrap().lost_directories.get_or_insert_default()
}

fn add_transaction(map: &mut Map, age_seconds: u64) {
    let started_at = map.now - age_seconds * SECOND;
    map.slow_transactions.push(pb::TransactionInfo { started_at, ..Default::default() });
}

/// Gives each disk a host of its own, and returns the counts of spans.
fn spread_disks(map: &mut Map) -> &mut pb::ClusterSpans {
    for disk in &mut map.block_services {
        disk.host = format!("d{}", disk.id);
        disk.failure_domain = disk.host.clone();
        disk.capacity_bytes = 1 << 40;
        disk.available_bytes = 1 << 40;
    }
    map.spans.insert(pb::ClusterSpans::default())
}

/// Like `spread_disks`, but at feature level 5, which has automatically chosen layouts.
fn fitted(map: &mut Map) -> &mut pb::SpanCounts {
    map.layouts = Some(pb::Layouts::default());
    spread_disks(map).counts.get_or_insert_default()
}

fn leave_room_on_two(map: &mut Map, on_others: u64) {
    fitted(map);
    map.block_services[2..].iter_mut().for_each(|disk| disk.available_bytes = on_others);
}

fn limits(map: &mut Map) -> &mut pb::LimitsReport {
    map.janitor.as_mut().unwrap().limits.get_or_insert_default()
}

fn expose(map: &mut Map) {
    let counts = spread_disks(map).counts.get_or_insert_default();
    let shape = pb::Shape { data: 4, parity: 2, storage_class: 3, in_domains: vec![6], ..Default::default() };
    counts.shapes.push(pb::ShapeCount { shape: Some(shape), spans: 5, files: 5 });
    counts.needed.push(Default::default());
    counts.needed[0].domain = domain_id("d1");
    counts.needed[0].files = 5;
}

/// Gives disks 1 to 3 current backups, from a janitor that has been running for two hours.
fn backups(map: &mut Map) -> &mut pb::BackupReport {
    let now = map.now + 120 * MINUTE;
    let since = map.now;
    let place = |block_service| pb::BackupPlace { block_service, cut: now, since, ..Default::default() };
    map.backup_settings = Some(pb::BackupSettings::default());
    let report = pb::BackupReport { places: (1..=3).map(place).collect(), now, ..Default::default() };
    map.janitor.as_mut().unwrap().backups.insert(report)
}

/// Makes disk 4 the backup bucket. `cut` and `contents` are the ages, in minutes, of its newest metadata
/// backup and of its copy of the file contents.
fn backup_bucket(map: &mut Map, cut: u64, contents: Option<u64>, problem: &str) {
    let report = backups(map);
    let ago = |minutes: u64| report.now - minutes * MINUTE;
    let cut = ago(cut);
    let complete_at = contents.map_or(0, ago);
    let place =
        pb::BackupPlace { block_service: 4, cut, complete_at, problem: problem.into(), ..Default::default() };
    report.places.push(place);
    (map.block_services[3].flags, map.block_services[3].path) = (BUCKET, "s3://b".into());
    map.backup_settings.as_mut().unwrap().bucket =
        Some(pb::BackupBucket { block_service: 4, ..Default::default() });
}

fn late_disk(map: &mut Map, problem: &str) {
    let place = &mut backups(map).places[0];
    place.cut -= 5 * MINUTE;
    place.problem = problem.into();
}

/// The kind, state and text fragment that a fault must produce, and a function that injects the fault.
type Fault = (Kind, State, &'static str, fn(&mut Map));

const FAULTS: &[Fault] = &[
    (Kind::HostDown, Degraded, "host c unreachable", |map| stop(map, "c")),
    (Kind::UnderReplicated, Degraded, "without host c", |map| stop(map, "c")),
    (Kind::HostWithoutVote, Degraded, "host c unreachable", |map| {
        stop(map, "c");
        map.groups[0].voters = vec![11, 12];
    }),
    // A group that is moving to another host keeps its voters in the meantime.
    (Kind::HostDown, Degraded, "host c unreachable", |map| {
        stop(map, "c");
        map.groups[0].voters = vec![11, 12, 14];
        map.groups[0].learners = vec![13];
    }),
    (Kind::ServiceDown, Degraded, ": shard", |map| map.stores[0].alive = false),
    (Kind::StoreProblem, Degraded, "shard on host a: slow", |map| map.stores[0].problem = "slow".into()),
    (Kind::DrainingHost, Degraded, "draining host a: 258 replicas", |map| map.stores[0].draining = true),
    (Kind::DrainedHost, Healthy, "d was drained", |map| {
        map.stores.push(pb::StoreInfo {
            host: "d".into(),
            alive: true,
            draining: true,
            ..Default::default()
        });
    }),
    (Kind::ClockOff, Healthy, "+200 ms", |map| map.stores[0].clock_offset = 200_000_000),
    (Kind::ClockOff, Degraded, "+700 ms: the host cannot be a leader", |map| {
        map.stores[0].clock_offset = 700_000_000;
    }),
    (Kind::ClockAhead, Healthy, "0.2 s ahead", |map| map.stores[0].clock_lead = SECOND / 5),
    (Kind::ClockAhead, Degraded, "60.0 s ahead", |map| map.stores[0].clock_lead = 60 * SECOND),
    (Kind::NetworkCut, Degraded, "a does not reach b", |map| {
        map.cuts.push(pb::Cut { from: "a".into(), to: "b".into() });
    }),
    (Kind::LocalAddress, Degraded, "127.0.0.1:1", |map| map.stores[0].address = "127.0.0.1:1".into()),
    (Kind::NotCreated, Unavailable, "shards are waiting for 3 hosts", |map| map.groups.clear()),
    (Kind::NoLeader, Unavailable, "no live leader: shard 0", |map| {
        map.groups[0].alive = false;
        map.groups[0].last_seen = 0;
    }),
    (Kind::NoLeader, Unavailable, "quorum lost", |map| {
        stop(map, "b");
        stop(map, "c");
    }),
    (Kind::NewLeader, Degraded, "new leader", |map| map.suspects_cut = true),
    (Kind::SingleReplica, Healthy, "only one copy", |map| map.replicas = 1),
    (Kind::SingleReplica, Healthy, "until you run `eggsctl restore`", |map| {
        map.replicas = 1;
        backups(map);
        map.block_services[0].device = 7;
    }),
    (Kind::SlowTransaction, Healthy, "for 10 s", |map| add_transaction(map, 10)),
    (Kind::SlowTransaction, Degraded, "for 31 s", |map| add_transaction(map, 31)),
    (Kind::NoDisks, Degraded, "no disk has registered", |map| map.block_services.clear()),
    (Kind::DisksLost, Degraded, "lost: b:/disks/01", |map| map.block_services[0].flags = LOST),
    (Kind::DisksDown, Degraded, "down: b:/disks/01", |map| map.block_services[0].flags = STALE),
    (Kind::HostReplaced, Healthy, "every disk of b is lost", |map| {
        map.block_services.iter_mut().for_each(|disk| disk.flags = LOST);
    }),
    (Kind::DiskErrors, Degraded, "input/output errors", |map| map.block_services[0].io_errors = 1),
    (Kind::DisksReadOnly, Degraded, "read-only", |map| map.block_services[0].read_only = true),
    (Kind::ErasedBlocksKept, Healthy, "keeping erased blocks", |map| {
        map.block_services[0].set_erased_blocks(pb::ErasedBlocks::Kept);
    }),
    (Kind::ErasedBlocksKept, Healthy, "may keep erased blocks", |map| {
        map.block_services[0].set_erased_blocks(pb::ErasedBlocks::PerhapsKept);
    }),
    (Kind::BadBlocks, Degraded, "3 blocks", |map| map.block_services[0].reported_blocks = 3),
    (Kind::DrainingDisk, Degraded, "waiting for", |map| map.block_services[0].flags = DECOMMISSIONED),
    (Kind::RepairingDisk, Degraded, "waiting for", |map| map.block_services[0].flags = DECOMMISSIONED | LOST),
    (Kind::DrainedDisk, Healthy, "drained", |map| {
        map.block_services[0].flags = DECOMMISSIONED;
        let task = add_task(map, JanitorTaskRepair);
        task.about = 1;
        task.least_redundancy = NOTHING_AT_RISK;
    }),
    (Kind::RepairStuck, Degraded, "repair: waits", |map| {
        add_task(map, JanitorTaskRepair).state = "waits".into();
    }),
    (Kind::DataLost, Degraded, "3 spans have lost", |map| add_task(map, JanitorTaskRepair).spans_lost = 3),
    (Kind::NoRedundancy, Degraded, "no redundancy left in 5 files", |map| {
        map.block_services[0].flags = LOST;
        map.janitor.as_mut().unwrap().at_risk = Some(pb::FilesAtRisk { files: 5, unreadable: 0 });
    }),
    (Kind::Exposed, Degraded, "5 files would be lost with d1", expose),
    (Kind::SpreadUnknown, Degraded, "2 shards have not", |map| spread_disks(map).shards_unknown = 2),
    (Kind::NearlyFull, Degraded, "FLASH disks are nearly full", |map| {
        map.block_services.iter_mut().for_each(|disk| disk.available_bytes = 10);
    }),
    (Kind::MetadataFull, Healthy, "almost full on a", |map| map.stores[0].full = true),
    (Kind::CollectionBehind, Degraded, "behind", |map| add_task(map, JanitorTaskCollect).falls_behind = true),
    (Kind::CollectionPaused, Healthy, "paused", |map| map.collection_paused = true),
    (Kind::SnapshotsMissing, Degraded, "2 snapshots", |map| {
        add_task(map, JanitorTaskCollect).snapshots_missing = 2;
    }),
    (Kind::NoJanitor, Healthy, "no janitor is running", |map| map.janitor = None),
    (Kind::NoJanitor, Degraded, "unreachable", |map| map.janitor.as_mut().unwrap().alive = false),
    (Kind::ExportBehind, Degraded, "/x is behind: refused", |map| add_export(map, "refused")),
    (Kind::ExportBehind, Healthy, "its first copy has not finished", |map| add_export(map, "")),
    (Kind::ExportBehind, Healthy, "behind: a: left out", |map| {
        add_export_with(map, pb::ExportOutcome::Finished);
    }),
    (Kind::DirectoryLost, Degraded, "/x was removed", |map| {
        add_export_with(map, pb::ExportOutcome::NoDirectory);
    }),
    (Kind::DirectoryLost, Healthy, "grants refer to removed directories: /g", |map| {
        lost_directories(map).of_grants = pb::CountedPaths::of(["/g"]);
    }),
    (Kind::DirectoryLost, Healthy, "/k and 2 more", |map| {
        lost_directories(map).of_access_keys = pb::CountedPaths::of(["/k"; 12]);
    }),
    (Kind::DirectoryLost, Healthy, "h:/m", |map| map.lost_mounts = pb::CountedPaths::of(["h:/m"])),
    (Kind::FillingUp, Healthy, "the disks will be full in 5 days; history uses 9 TiB", |map| {
        let [cause, advice, command] =
            ["history uses 9 TiB", "run `eggsctl purge /a`", "eggsctl purge /a"].map(String::from);
        limits(map).full_in_seconds = Some(5 * 24 * 3600);
        limits(map).space_advice = Some(pb::SpaceAdvice { cause, advice, command });
    }),
    (Kind::QuotaNearlyFull, Healthy, "1 quota is nearly full: /q", |map| {
        limits(map).nearly_full = pb::CountedPaths::of(["/q"]);
    }),
    (Kind::WithoutParity, Healthy, "(5 spans): the `span` policy specifies this in /p", |map| {
        let shape = Some(pb::Shape { data: 1, storage_class: 3, ..Default::default() });
        spread_disks(map).counts.get_or_insert_default().shapes.push(pb::ShapeCount {
            shape,
            spans: 5,
            files: 0,
        });
        limits(map).without_parity = pb::CountedPaths::of(["/p"]);
    }),
    (Kind::BackupLate, Healthy, "the backup on b:/disks/01 is overdue", |map| late_disk(map, "")),
    (Kind::BackupLate, Degraded, "is overdue: full", |map| late_disk(map, "full")),
    (Kind::BackupLate, Degraded, "no disk has received a backup", |map| backups(map).stalled_ns = 5 * MINUTE),
    (Kind::BackupOverdue, Degraded, "no disk has received a backup", |map| {
        backups(map).stalled_ns = 60 * MINUTE;
    }),
    (Kind::BackupPlaces, Healthy, "2 disks, although 3 could", |map| {
        backups(map).places.pop();
        map.block_services.iter_mut().for_each(|disk| disk.registered_at = 1);
    }),
    (Kind::BackupLate, Degraded, "s3://b has received no backup for 60 min", |map| {
        backup_bucket(map, 60, Some(61), "");
    }),
    (Kind::BackupLate, Degraded, "for 30 min: denied", |map| backup_bucket(map, 30, Some(31), "denied")),
    (Kind::BackupIncomplete, Healthy, "has not finished", |map| backup_bucket(map, 1, None, "")),
    (Kind::BackupIncomplete, Degraded, "all files yet: denied", |map| backup_bucket(map, 1, None, "denied")),
    (Kind::BackupIncomplete, Degraded, "is missing file contents", |map| {
        backup_bucket(map, 1, Some(60), "denied");
    }),
    (Kind::DrillFailed, Degraded, "from b:/disks/01, has failed: damaged", |map| {
        let drill = pb::BackupDrill { block_service: 1, problem: "damaged".into(), ..Default::default() };
        map.backup_settings.get_or_insert_default().drill = Some(drill);
    }),
    (Kind::ClockLeap, Degraded, "jumped 2 days ahead", |map| {
        map.doubts.get_or_insert_default().leap_seconds = 172_800;
    }),
    (Kind::ClockLeap, Degraded, "jumped 2 hours back", |map| map.stores[0].clock_leap_seconds = -7200),
    (Kind::ClockAhead, Degraded, "--trust-clock", |map| {
        map.doubts.get_or_insert_default().lead_seconds = 7200;
    }),
    (Kind::ClockSettling, Healthy, "down for 2 hours", |map| {
        map.doubts.get_or_insert_default().gap_seconds = 7200;
    }),
    (Kind::Copy, Healthy, "`eggsctl gc run`", |map| map.doubts.get_or_insert_default().is_copy = true),
    (Kind::NewerBackup, Degraded, "`eggsctl restore`", |map| {
        map.backup_settings.get_or_insert_default().newer = Some(pb::NewerBackup::default());
    }),
    (Kind::FollowerStopped, Healthy, "/copy", |map| {
        let janitor = map.janitor.get_or_insert(pb::JanitorInfo { alive: true, ..Default::default() });
        janitor.lost_directories.get_or_insert_default().of_followers =
            pb::CountedPaths::of([b"/copy".to_vec()]);
    }),
    (Kind::Restored, Healthy, "until you run `eggsctl gc run`", |map| {
        map.backup_settings.get_or_insert_default().unreviewed = Some(Default::default());
    }),
    (Kind::CheckingShards, Degraded, "host a is checking its shards after startup: 9 of 256 left", |map| {
        map.stores[0].unchecked = 9;
    }),
    (Kind::HotShard, Healthy, "shard 7 is hot: it gets 100 %", |map| {
        map.groups[7].requests_per_second = 1000;
    }),
    (Kind::HotShard, Healthy, "shard 7 is oversized: it has 256 times", |map| map.groups[7].weight = 1 << 20),
    (Kind::BlockLimit, Degraded, "b:/disks/01 has 950 of 1,000", |map| {
        (map.block_services[0].blocks, map.block_services[0].blocks_max) = (950, 1000);
    }),
    (Kind::Full, Degraded, "the cluster is full", |map| leave_room_on_two(map, 0)),
    (Kind::NearlyFull, Degraded, " GiB more can be stored", |map| leave_room_on_two(map, 1 << 30)),
    (Kind::Full, Degraded, "require 14 disks", |map| {
        let span =
            Some(pb::SpanPolicy { rules: vec![pb::SpanRule { max_size: 1 << 20, data: 10, parity: 4 }] });
        fitted(map).root_policies = Some(Box::new(pb::Policies { span, ..Default::default() }));
    }),
    (
        Kind::LowParity,
        Degraded,
        "5 spans have too little redundancy to survive the loss of 2 drives",
        |map| {
            let shape = pb::Shape {
                data: 2,
                parity: 1,
                storage_class: 3,
                fit: pb::Fit::AnyClass.into(),
                ..Default::default()
            };
            fitted(map).shapes.push(pb::ShapeCount { shape: Some(shape), spans: 5, files: 5 });
        },
    ),
    (Kind::LayoutTooWide, Healthy, "4+2 would be lost if one host failed", |map| {
        fitted(map);
        expose(map);
        map.block_services[..5].iter_mut().for_each(|disk| disk.failure_domain = "d1".to_owned());
    }),
    (Kind::TooFewDrives, Healthy, "one copy", |map| {
        fitted(map);
        map.block_services.truncate(1);
    }),
    (Kind::TooFewDrives, Degraded, "survive the loss of 1, not 2", |map| {
        fitted(map);
        map.block_services.truncate(2);
        map.layouts.get_or_insert_default().losses = Some(2);
    }),
    (Kind::ParityOffered, Healthy, "the loss of 2 drives: the free space would fall", |map| {
        fitted(map);
        map.layouts.get_or_insert_default().targets =
            vec![pb::PoolTarget { losses: 1, ..Default::default() }];
    }),
    (Kind::DiskNeeded, Degraded, "cannot survive the loss of 1 drive without d1:/disks/01", |map| {
        fitted(map);
        map.block_services.truncate(2);
        map.block_services[0].flags =
            LOST | eggs_proto::flags::DECOMMISSIONED | eggs_proto::flags::WRITTEN_OFF;
    }),
    (Kind::DiskUnverified, Degraded, "may lack blocks: b:/disks/01", |map| {
        let reason = pb::ScrubReason::WentBack.into();
        map.block_services[0].scrub = Some(pb::DiskScrub { reason, ..Default::default() });
    }),
    (Kind::DisksReadOnly, Degraded, "after a failed write: b:/disks/01 (cannot write)", |map| {
        let disk = &mut map.block_services[0];
        (disk.read_only, disk.io_errors, disk.write_error) = (true, 1, "cannot write".to_owned());
    }),
    (Kind::DiskErrors, Healthy, "working again after failed writes", |map| {
        (map.block_services[0].io_errors, map.block_services[0].io_errors_overcome) = (2, 2);
    }),
    (Kind::SlowDisk, Healthy, "1 disk slow, taking up to 80 ms per write: b:/disks/01", |map| {
        // The second disk shares its device with a fast disk, and the fourth is alone in its class.
        let disks = [(80, 1, 3), (90, 2, 3), (9, 2, 3), (99, 3, 2), (10, 4, 3), (40, 5, 3), (8, 6, 3)];
        for (disk, (millis, device, class)) in map.block_services.iter_mut().zip(disks) {
            (disk.write_micros, disk.device, disk.storage_class) = (millis * 1000, device, class);
        }
        crate::drives::mark_slow(&mut map.block_services);
    }),
];

fn assert_found(mut map: Map, &(kind, state, text, plant): &Fault) {
    plant(&mut map);
    let finding = found(&map, kind).unwrap_or_else(|| panic!("no {kind:?} in {:?}", findings::of(&map)));
    assert_eq!(finding.state, state, "{finding:?}");
    assert!(finding.text.contains(text), "{text}: {finding:?}");
    let is_in_status = summarize(&map).reasons.iter().any(|reason| reason.text == finding.text);
    assert_eq!(is_in_status, state != Healthy, "{finding:?}");
    if let Some(command) = &finding.command {
        assert!(finding.text.contains(command) || finding.advice.contains(command), "{finding:?}");
    }
}

#[test]
fn every_injected_fault_is_found() {
    let map = healthy();
    assert_eq!(findings::of(&map), []);
    for fault in FAULTS {
        assert_found(map.clone(), fault);
    }
    assert_eq!(FAULTS.iter().map(|fault| &fault.0).collect::<BTreeSet<_>>(), BTreeSet::from_iter(KINDS));
}

#[test]
fn lost_disk_hides_only_findings_about_unknown_state() {
    let mut map = healthy();
    map.block_services[7].flags = LOST;
    for fault in FAULTS.iter().filter(|fault| !matches!(fault.0, Kind::NewLeader | Kind::SpreadUnknown)) {
        assert_found(map.clone(), fault);
    }
}

#[test]
fn failing_export_hides_no_other_finding() {
    let mut map = healthy();
    add_export(&mut map, "refused");
    for fault in FAULTS.iter().filter(|fault| fault.0 != Kind::ExportBehind) {
        assert_found(map.clone(), fault);
    }
}

#[test]
fn current_backups_raise_no_finding() {
    let mut map = healthy();
    backup_bucket(&mut map, 11, Some(12), "");
    let line = |map: &Map| crate::backups::BackupSummary::of(map).unwrap().line();
    assert_eq!(
        (findings::of(&map), line(&map)),
        (vec![], "on 3 disks, 0 s old; in s3://b, 12 min old".to_owned())
    );
    // An idle cluster makes no new backups, so an old backup can still be current.
    backup_bucket(&mut map, 90, Some(100), "");
    let report = map.janitor.as_mut().unwrap().backups.as_mut().unwrap();
    report.places[3].current_at = report.now;
    // A disk that has just been chosen as a backup location has no backup yet.
    report.places[0] = pb::BackupPlace { block_service: 1, since: report.now - MINUTE, ..Default::default() };
    assert_eq!(
        (findings::of(&map), line(&map)),
        (vec![], "on 2 disks, 0 s old; in s3://b, 0 s old".to_owned())
    );
}

#[test]
fn status_reports_the_same_problem_kinds_as_earlier_releases() {
    let mut map = healthy();
    map.stores[..2].iter_mut().for_each(|store| store.alive = false);
    let kinds = summarize(&map).reasons.iter().map(|reason| reason.kind).collect::<Vec<_>>();
    assert_eq!(kinds, [Kind::QuorumLost, Kind::HostDown, Kind::HostDown]);
}

#[test]
fn advice_for_a_missing_disk_depends_on_the_cause() {
    let advice = |flags, address: &str| {
        let mut map = healthy();
        map.block_services[0].flags = flags;
        map.block_services[0].address = address.into();
        let finding = findings::of(&map).remove(0);
        assert_eq!(finding.disks, [BlockServiceId(1)]);
        finding.advice
    };
    let id = BlockServiceId(1);
    let lost = advice(LOST, "b:1");
    assert!(lost.contains(&format!("\n  eggsctl disk replace {id}\n")), "{lost}");
    assert!(lost.ends_with(&format!("disk remove --wait {id}\n  eggsctl disk forget {id}")), "{lost}");
    assert!(!advice(LOST, "127.0.0.1:1").contains("disk replace"), "no services are installed");
    assert!(!advice(STALE, "b:1").contains("disk replace"), "its host is down");
    assert!(
        !advice(STALE | BUCKET, "b:1").contains("disk remove"),
        "it may hold the only copy of some files"
    );
    assert!(!lost.contains("start eggs-blockd"), "a running service finds the disk by itself");
    let mut of_up = healthy();
    (of_up.block_services[0].flags, of_up.block_services[0].is_of_up) = (LOST, true);
    let of_up = findings::of(&of_up).remove(0).advice;
    assert!(of_up.contains("another `--disk`") && !of_up.contains("disk replace"), "{of_up}");
    assert!(!lost.contains("eggsctl up"), "{lost}");
}

#[test]
fn advice_to_restart_eggsctl_up_is_given_only_for_a_local_diskless_cluster() {
    for (address, is_up) in [("127.0.0.1:1", true), ("b:1", false)] {
        let mut map = healthy();
        map.stores.iter_mut().for_each(|store| store.address = address.into());
        map.block_services.clear();
        let advice = found(&map, Kind::NoDisks).unwrap().advice;
        assert_eq!(advice.contains("restart `eggsctl up`"), is_up, "{advice}");
    }
}

#[test]
fn a_host_counts_as_replaced_only_if_all_of_its_own_disks_are_lost() {
    let mut map = healthy();
    map.block_services.truncate(3);
    map.block_services.iter_mut().for_each(|disk| disk.flags = LOST);
    let ids = [1, 2, 3].map(|id| BlockServiceId(id).to_string()).join(" ");
    let command = |kind| found(&map, kind).unwrap().command.unwrap();
    assert_eq!(
        command(Kind::HostReplaced),
        format!("for id in {ids}; do eggsctl disk replace --yes $id; done")
    );
    assert_eq!(command(Kind::DisksLost), format!("eggsctl disk remove --yes --wait {ids}"));
    for flags in [0, STALE] {
        let mut map = map.clone();
        map.block_services[0].flags = flags;
        assert_eq!(found(&map, Kind::HostReplaced), None);
    }
    for shared in ["127.0.0.1:1", "10.0.0.1:1"] {
        map.stores.iter_mut().for_each(|store| store.address = shared.into());
        map.block_services.iter_mut().for_each(|disk| disk.address = shared.into());
        assert_eq!(found(&map, Kind::HostReplaced), None, "all hosts are on one machine");
    }
}

#[test]
fn shards_that_are_being_checked_raise_no_alarm() {
    let mut map = Map { spans: Some(pb::ClusterSpans::default()), ..healthy() };
    let spare_hosts = |map: &Map| crate::safety::Safety::of(map).spare.unwrap().metadata_hosts;
    assert_eq!(spare_hosts(&map), 1);
    map.stores[0].unchecked = 9;
    assert_eq!(spare_hosts(&map), 0);
    map.groups[7].alive = false;
    map.groups[7].last_seen = 0;
    assert!(found(&map, Kind::NoLeader).is_some(), "the other two could elect one");
    map.stores[1].unchecked = 9;
    assert_eq!(found(&map, Kind::NoLeader), None);
    assert_eq!(summarize(&map).state, Degraded);
}

#[test]
fn even_or_small_load_raises_no_finding() {
    let mut map = healthy();
    (map.groups[7].requests_per_second, map.groups[7].weight) = (999, 400_000);
    (map.block_services[0].blocks, map.block_services[0].blocks_max) = (900, 1000);
    assert_eq!(findings::of(&map), []);
    for place in &mut map.groups {
        (place.requests_per_second, place.weight) = (50_000, 1 << 30);
    }
    assert_eq!(findings::of(&map), []);
}

#[test]
fn shard_is_reported_as_hot_after_two_busy_minutes() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let mut beat = Beat::new(11, StoreShard, "a").led(&(0..256).collect::<Vec<_>>(), 1, &[11, 12, 13]);
    beat.0.led[7].busiest_directory = 0x2a;
    let mut after_a_minute = |requests: u64| {
        registry.pass(Duration::from_secs(60));
        beat.0.led[7].requests += requests;
        registry.ok(&beat.clone().op());
        assert_eq!(registry.logged, 0);
        found(&registry.map(), Kind::HotShard).map(|finding| finding.text)
    };
    assert_eq!(after_a_minute(6_000_000), None, "one burst");
    let text = "shard 7 is hot: it gets 100 % of all requests, 2,000 a second, mostly for directory 0x000000000000002a";
    assert_eq!(after_a_minute(120_000).as_deref(), Some(text));
    assert_eq!(after_a_minute(0), None);
}
