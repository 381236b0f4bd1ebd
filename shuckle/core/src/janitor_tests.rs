//! Tests that one janitor works, that its heartbeats are shown, and that its jobs are stored.

use std::time::Duration;

use eggs_proto::RegistryError::{Conflict, Malformed, NotFound, UnsupportedVersion};
use eggs_proto::flags::{DECOMMISSIONED, NO_READ};
use eggs_proto::limits::{LEVEL_PAST, NOTHING_AT_RISK, STALE_AFTER};
use eggs_proto::{InodeId, InodeType, ShardId};
use pb::JanitorTaskKind::{JanitorTaskCollect, JanitorTaskRepair, JanitorTaskRestripe, JanitorTaskScrub};
use pb::registry_request::Op;

use super::*;
use crate::findings::{self, Finding};
use crate::health::tests::{TestRegistry, disks, set_flags};
use crate::machine::tests::{apply, report};
use crate::summary::State;

impl TestRegistry {
    fn with_three_disks() -> TestRegistry {
        let mut registry = TestRegistry::new(Duration::ZERO);
        registry.disks(|_| {});
        registry
    }

    fn disks(&mut self, change: impl Fn(&mut pb::BlockServiceReport)) {
        let mut block_services: Vec<_> = (1..=3).map(report).collect();
        block_services.iter_mut().for_each(change);
        self.ok(&disks("b:1", block_services));
    }

    fn report_work(&mut self, boot: u64, tasks: Vec<pb::JanitorTask>, jobs: Vec<pb::JobProgress>) {
        self.ok(&Op::RegisterJanitor(janitor(boot, tasks, jobs)));
    }

    /// Returns the maintenance-related reasons why the cluster is not healthy.
    fn repairs(&self) -> Vec<String> {
        let found = findings::janitor::find(&self.map());
        found.into_iter().filter(Finding::affects_health).map(|finding| finding.text).collect()
    }

    fn job(&mut self, directory: u64) -> pb::Job {
        match self.request(&Op::PutJob(restripe(directory))) {
            Reply::Job(job) => job,
            other => panic!("{other:?}"),
        }
    }

    fn cancel(&mut self, id: u64) -> Reply {
        self.request(&Op::PutJob(pb::PutJob { id, cancel: true, ..Default::default() }))
    }
}

fn janitor(boot: u64, tasks: Vec<pb::JanitorTask>, jobs: Vec<pb::JobProgress>) -> pb::RegisterJanitor {
    pb::RegisterJanitor {
        boot,
        host: "j".into(),
        address: format!("j:{boot}"),
        tasks,
        jobs,
        at_risk: None,
        ..Default::default()
    }
}

fn list(registry: &mut TestRegistry, forget: Vec<pb::BadBlock>) -> Vec<pb::BadBlock> {
    match registry.request(&Op::ListBadBlocks(pb::ListBadBlocks { forget, ..Default::default() })) {
        Reply::ListBadBlocks(reply) => reply.blocks,
        other => panic!("{other:?}"),
    }
}

fn directory(counter: u64) -> u64 {
    InodeId::new(InodeType::Directory, ShardId(1), counter).0
}

fn restripe(counter: u64) -> pb::PutJob {
    let kind = JanitorTaskRestripe.into();
    let path = format!("/{counter}");
    pb::PutJob { id: 0, cancel: false, kind, directory: directory(counter), path }
}

fn repair(about: u64) -> pb::JanitorTask {
    pb::JanitorTask {
        kind: JanitorTaskRepair.into(),
        about,
        spans_done: 12,
        spans_total: 100,
        bytes_done: 372_000_000_000,
        bytes_total: 3_100_000_000_000,
        bytes_per_second: 2_000_000_000,
        ..Default::default()
    }
}

fn progress(id: u64, files_done: u64, done: bool) -> pb::JobProgress {
    pb::JobProgress { id, files_done, done, cursor: "here".into(), ..Default::default() }
}

#[test]
fn first_janitor_stays_chosen_until_its_heartbeats_stop() {
    let mut registry = TestRegistry::with_three_disks();
    assert_eq!(registry.map().janitor, None);
    registry.report_work(7, vec![repair(0)], vec![]);
    registry.report_work(8, vec![], vec![]);
    let info = registry.map().janitor.unwrap();
    assert_eq!((info.boot, info.alive, info.tasks.len()), (7, true, 1), "RG-18: the other stands by");
    registry.pass(STALE_AFTER);
    assert!(!registry.map().janitor.unwrap().alive);
    assert!(
        registry.repairs()[0].starts_with("the janitor (host j) has been unreachable for 5 s"),
        "{:?}",
        registry.repairs()
    );
    registry.report_work(8, vec![], vec![]);
    assert_eq!(registry.map().janitor.unwrap().boot, 8);
    registry.report_work(7, vec![], vec![]);
    assert_eq!(registry.map().janitor.unwrap().boot, 8);
    let another_host =
        pb::RegisterJanitor { host: "k".into(), address: "j:8".into(), ..janitor(9, vec![], vec![]) };
    registry.ok(&Op::RegisterJanitor(another_host));
    assert_eq!(
        registry.map().janitor.unwrap().boot,
        8,
        "RG-18: 127.0.0.1 on another host is a different address"
    );
    let same_place = pb::RegisterJanitor { address: "j:8".into(), ..janitor(9, vec![], vec![]) };
    registry.ok(&Op::RegisterJanitor(same_place));
    assert_eq!(
        registry.map().janitor.unwrap().boot,
        9,
        "a janitor restarted at the same address is accepted immediately"
    );
    assert_eq!(registry.logged, 1, "RG-7");
}

#[test]
fn malformed_janitor_heartbeats_are_refused() {
    let mut registry = TestRegistry::with_three_disks();
    let refused = [
        (janitor(0, vec![], vec![]), "start"),
        (pb::RegisterJanitor { host: " ".into(), ..janitor(1, vec![], vec![]) }, "host name"),
        (janitor(1, vec![pb::JanitorTask::default()], vec![]), "kind of task"),
        (janitor(1, vec![repair(1); validate::TASKS_MAX + 1], vec![]), "tasks"),
        (janitor(1, vec![pb::JanitorTask { state: "x".repeat(600), ..repair(1) }], vec![]), "state"),
        (janitor(1, vec![], vec![progress(1, 0, false); 2]), "progress of job 1"),
    ];
    for (op, words) in refused {
        registry.refused(&Op::RegisterJanitor(op), Malformed, words);
    }
    assert_eq!(registry.map().janitor, None);
}

#[test]
fn jobs_and_progress_are_kept_until_done_or_cancelled() {
    let mut registry = TestRegistry::with_three_disks();
    let job = registry.job(5);
    assert_eq!((job.id, &*job.path, job.directory), (1, "/5", directory(5)));
    assert_eq!(registry.job(5).id, 1, "it is under way already");
    assert_eq!(registry.job(6).id, 2);
    registry.report_work(7, vec![], vec![progress(1, 10, false), progress(99, 1, false)]);
    let logged = registry.logged;
    registry.report_work(7, vec![], vec![progress(1, 10, false)]);
    assert_eq!(registry.logged, logged, "RG-7");
    registry.restart(Duration::ZERO);
    assert_eq!(
        registry.map().jobs[0].progress,
        Some(progress(1, 10, false)),
        "RG-19: it outlives the registry's leader"
    );
    registry.report_work(7, vec![], vec![progress(1, 20, true)]);
    registry.report_work(7, vec![], vec![progress(1, 0, false)]);
    assert_eq!(registry.map().jobs[0].progress, Some(progress(1, 20, true)), "a finished job stays finished");
    assert_eq!(registry.job(5).id, 3, "and can be asked for again");
    assert!(matches!(registry.cancel(2), Reply::Job(job) if job.id == 2));
    registry.report_work(7, vec![], vec![progress(2, 20, false)]);
    assert_eq!(registry.map().jobs.iter().map(|job| job.id).collect::<Vec<_>>(), [1, 3]);
    assert!(matches!(registry.cancel(2), Reply::Error(error) if error.message == "there is no job 2"));
    for counter in 10..40 {
        let id = registry.job(counter).id;
        registry.report_work(7, vec![], vec![progress(id, 1, true)]);
    }
    let jobs = registry.map().jobs;
    assert_eq!(
        (jobs.len(), jobs[0].id),
        (validate::JOBS_DONE_KEPT + 1, 3),
        "the last few finished jobs are kept"
    );
}

#[test]
fn repeated_collection_request_restarts_the_job() {
    let mut registry = TestRegistry::with_three_disks();
    let job = pb::PutJob { kind: JanitorTaskCollect.into(), ..restripe(5) };
    registry.refused(&Op::PutJob(job), UnsupportedVersion, "until all hosts are upgraded");
    apply(&mut registry.table, registry.now, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_PAST }));
    let mut collect = |counter| {
        let job = pb::PutJob { kind: JanitorTaskCollect.into(), ..restripe(counter) };
        match registry.request(&Op::PutJob(job)) {
            Reply::Job(job) => job.id,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([collect(5), collect(6), collect(5)], [1, 2, 3]);
    assert_eq!(registry.map().jobs.iter().map(|job| job.id).collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn invalid_and_excess_jobs_are_refused() {
    let mut registry = TestRegistry::with_three_disks();
    registry.refused(
        &Op::PutJob(pb::PutJob { kind: JanitorTaskScrub.into(), ..restripe(1) }),
        Malformed,
        "restripe",
    );
    registry.refused(&Op::PutJob(pb::PutJob { directory: 0, ..restripe(1) }), Malformed, "not a directory");
    registry.refused(&Op::PutJob(pb::PutJob { id: 7, ..restripe(1) }), Malformed, "id from the registry");
    registry.refused(&Op::PutJob(pb::PutJob { path: "/a\nb".into(), ..restripe(1) }), Malformed, "control");
    (0..validate::JOBS_MAX as u64).for_each(|counter| drop(registry.job(counter)));
    registry.refused(&Op::PutJob(restripe(9999)), Malformed, "256 jobs are under way");
}

#[test]
fn bad_blocks_are_listed_until_they_are_forgotten() {
    let mut registry = TestRegistry::with_three_disks();
    let bad = |service, block| pb::BadBlock { block_service: service, block, file: 9, kind: 2 };
    registry.ok(&Op::ReportBlocks(pb::ReportBlocks { blocks: vec![bad(2, 5), bad(1, 6), bad(2, 4)] }));
    assert_eq!(list(&mut registry, vec![]), [bad(1, 6), bad(2, 4), bad(2, 5)]);
    assert_eq!(list(&mut registry, vec![bad(1, 6), bad(2, 4), bad(3, 1)]), [bad(2, 5)]);
    assert_eq!(registry.map().block_services[0].reported_blocks, 0);
    assert_eq!(list(&mut registry, vec![bad(2, 5)]), []);
}

#[test]
fn unrepairable_blocks_do_not_hide_other_reports() {
    let mut registry = TestRegistry::with_three_disks();
    let per_service = crate::health::REPORTED_PER_SERVICE_MAX as u64;
    let services = BAD_BLOCKS_PER_REPLY as u64 / per_service + 2;
    registry.ok(&disks("b:1", (1..=services).map(report).collect()));
    for service in 1..=services {
        let bad = |block| pb::BadBlock { block_service: service, block, file: 9, kind: 2 };
        for from in (1..=per_service).step_by(256) {
            registry
                .ok(&Op::ReportBlocks(pb::ReportBlocks { blocks: (from..from + 256).map(bad).collect() }));
        }
    }
    let mut seen = BTreeSet::new();
    for _ in 0..2 {
        let blocks = list(&mut registry, vec![]);
        assert!(blocks.len() <= BAD_BLOCKS_PER_REPLY);
        seen.extend(blocks.iter().map(|bad| (bad.block_service, bad.block)));
    }
    assert_eq!(seen.len() as u64, services * per_service, "none was forgotten, all were listed");
}

#[test]
fn pending_maintenance_is_reported_until_done() {
    let mut registry = TestRegistry::with_three_disks();
    registry.ok(&set_flags(&[1], DECOMMISSIONED));
    assert_eq!(
        registry.repairs(),
        ["disks are waiting to be drained, and no janitor is running (eggs-janitor)"]
    );
    registry.report_work(7, vec![], vec![]);
    assert_eq!(registry.repairs(), ["draining disk b:/disks/01: waiting for the janitor"]);
    registry.report_work(7, vec![repair(1)], vec![]);
    assert_eq!(registry.repairs(), ["draining disk b:/disks/01: 12 % of 2.8 TiB, 22 min left"]);
    let is_planned = |registry: &TestRegistry| {
        findings::janitor::find(&registry.map()).iter().any(|finding| finding.kind.is_planned())
    };
    assert!(is_planned(&registry));
    registry.ok(&set_flags(&[1], NO_READ));
    let lost = pb::JanitorTask { spans_lost: 3, state: "waits".into(), ..repair(1) };
    registry.report_work(
        7,
        vec![lost, pb::JanitorTask { state: "3 disks are away".into(), ..repair(0) }],
        vec![],
    );
    assert_eq!(
        registry.repairs(),
        [
            "3 spans have lost more blocks than their parity: `eggsctl verify -r / --history` names the files",
            "repairing disk b:/disks/01: 12 % of 2.8 TiB, 22 min left; waits",
            "repair: 3 disks are away"
        ]
    );
    assert!(!is_planned(&registry));
    let summary = registry.summary();
    assert!(summary.reasons.iter().any(|reason| reason.state == State::Degraded));
    let done = pb::JanitorTask { least_redundancy: NOTHING_AT_RISK, ..repair(1) };
    let damaged = pb::JanitorTask { spans_lost: 2, ..repair(0) };
    registry.report_work(7, vec![done.clone(), damaged], vec![]);
    assert_eq!(
        registry.repairs(),
        ["2 spans have lost more blocks than their parity: `eggsctl verify -r / --history` names the files"],
        "the lost spans are not on a disk that is being emptied"
    );
    registry.report_work(7, vec![done.clone()], vec![]);
    assert_eq!(registry.repairs(), [""; 0]);
    let collection =
        pb::JanitorTask { kind: JanitorTaskCollect.into(), snapshots_missing: 2, ..Default::default() };
    registry.report_work(7, vec![done, collection], vec![]);
    assert_eq!(
        registry.repairs(),
        [
            "2 snapshots required by policies were not created: there are too many. `eggsctl snapshot ls` lists them"
        ]
    );
}

#[test]
fn collection_is_reported_when_it_falls_behind() {
    let mut registry = TestRegistry::with_three_disks();
    let late = pb::JanitorTask { kind: JanitorTaskCollect.into(), seconds_late: 720, ..Default::default() };
    registry.report_work(7, vec![late.clone()], vec![]);
    let named =
        |registry: &mut TestRegistry| registry.repairs().iter().any(|text| text.contains("is 12 min behind"));
    assert!(!named(&mut registry), "it has just continued after a pause");
    registry.report_work(7, vec![pb::JanitorTask { falls_behind: true, ..late }], vec![]);
    assert!(named(&mut registry));
}

#[test]
fn files_without_redundancy_are_reported_while_disks_are_missing() {
    let mut registry = TestRegistry::with_three_disks();
    let count = |registry: &mut TestRegistry, files: u64, unreadable: u64, tasks: Vec<pb::JanitorTask>| {
        let at_risk = Some(pb::FilesAtRisk { files, unreadable });
        registry.ok(&Op::RegisterJanitor(pb::RegisterJanitor { at_risk, ..janitor(7, tasks, vec![]) }));
    };
    count(&mut registry, 12, 0, vec![]);
    assert_eq!(registry.repairs(), [""; 0], "all disks are back");
    registry.disks(|report| {
        if report.id == 1 {
            report.problem = "gone".into();
        }
    });
    let away = "no redundancy left in 12 files: do not take any more disks offline; bring back the disks that are down";
    assert_eq!(registry.repairs(), [away]);
    registry.ok(&set_flags(&[1], DECOMMISSIONED));
    count(&mut registry, 1, 1, vec![]);
    let text = registry.repairs().remove(0);
    assert!(text.starts_with("1 file cannot be read; no redundancy left in 1 file: "), "{text}");
    assert!(text.contains("eggsctl repairs --watch"), "{text}");
    let empty = pb::JanitorTask { least_redundancy: NOTHING_AT_RISK, ..repair(1) };
    count(&mut registry, 1, 1, vec![empty]);
    assert_eq!(registry.repairs(), [""; 0]);
}

#[test]
fn reported_dead_bytes_and_read_only_state_reach_the_map() {
    let mut registry = TestRegistry::with_three_disks();
    registry.disks(|report| {
        report.read_only = report.id == 2;
        report.dead_bytes = 7 * report.id;
    });
    let map = registry.map();
    let said: Vec<(bool, u64)> =
        map.block_services.iter().map(|info| (info.read_only, info.dead_bytes)).collect();
    assert_eq!(said, [(false, 7), (true, 14), (false, 21)]);
    let summary = crate::summarize(&map);
    assert_eq!(summary.total.disks_writable, 2);
    assert!(summary.reasons.iter().any(|reason| reason.text == "1 disk read-only: b:/disks/02"));
}

#[test]
fn disk_is_forgotten_only_when_decommissioned_gone_and_empty() {
    let forget =
        |ids: &[u64]| Op::ForgetBlockServices(pb::ForgetBlockServices { block_services: ids.to_vec() });
    let empty = |id| vec![pb::JanitorTask { least_redundancy: NOTHING_AT_RISK, ..repair(id) }];
    let lose = |report: &mut pb::BlockServiceReport| {
        if report.id == 1 {
            report.problem = "gone".into();
        }
    };
    let mut registry = TestRegistry::with_three_disks();
    let bad = bad_block(
        BlockServiceId(1),
        5,
        &Reported { file: 9, kind: pb::BadBlockKind::BadBlockMissing, at: Time(1) },
    );
    registry.ok(&Op::ReportBlocks(pb::ReportBlocks { blocks: vec![bad] }));
    registry.refused(&forget(&[]), Malformed, "how many");
    registry.refused(&forget(&[1, 99]), Conflict, "is still in use");
    registry.ok(&set_flags(&[1], DECOMMISSIONED));
    registry.report_work(7, empty(1), vec![]);
    registry.refused(&forget(&[1]), Conflict, "is still up");
    registry.disks(lose);
    registry.report_work(7, vec![repair(1)], vec![]);
    registry.refused(&forget(&[1]), Conflict, "not empty yet");
    registry.report_work(7, empty(1), vec![]);
    registry.pass(STALE_AFTER);
    registry.refused(&forget(&[1]), Conflict, "no janitor");
    registry.report_work(7, empty(1), vec![]);
    registry.refused(&forget(&[1, 99]), NotFound, "");
    assert_eq!(registry.map().block_services.len(), 3, "RG-2");
    registry.ok(&forget(&[1]));
    let ids = |registry: &TestRegistry| -> Vec<u64> {
        registry.map().block_services.iter().map(|info| info.id).collect()
    };
    assert_eq!(ids(&registry), [2, 3]);
    let logged = registry.logged;
    registry.disks(lose);
    assert_eq!((ids(&registry), registry.logged), (vec![2, 3], logged), "RG-20: its host keeps reporting it");
    assert_eq!(registry.health.reported(BlockServiceId(1)).count(), 0);
    // The command is applied after the disk came back: nothing is forgotten.
    let command = Command::ForgetBlockServices(pb::ForgetBlockServices { block_services: vec![2] });
    assert!(matches!(apply(&mut registry.table, 1, command), Reply::Error(_)));
    // The disk works again, and counts as a new one.
    registry.disks(|_| {});
    assert_eq!(ids(&registry), [1, 2, 3]);
}

#[test]
fn byte_counts_are_formatted_with_units() {
    let words = [0, 1023, 1024, 1536, 99 << 10, 31 << 39, u64::MAX].map(crate::repairs::bytes);
    assert_eq!(words, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "99.0 KiB", "15.5 TiB", "16.0 EiB"]);
}
