//! Tests samples, events and the audit log (RG-33, RG-34).

use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_HISTORY, NOTHING_AT_RISK};
use eggs_proto::{Message, flags};

use super::*;
use crate::audited;
use crate::machine::tests::apply_bytes;

const HOUR: u64 = 3600;

/// A cluster of three hosts whose heartbeats come every second.
struct RecordedCluster {
    registry: TestRegistry,
    hosts: Vec<&'static str>,
    /// The heartbeat of the disks, which are on host b.
    disks: pb::RegisterBlockServices,
    /// Bytes that the disks write each second.
    rate: u64,
    /// Number of history commands logged.
    logged: usize,
}

impl RecordedCluster {
    fn at_level(level: u32) -> RecordedCluster {
        let mut registry = TestRegistry::three(STALE_AFTER);
        (registry.level, registry.closed_below) = (level, level);
        apply(&mut registry.table, registry.now, Command::RaiseLevel(pb::RaiseLevel { level }));
        let Op::RegisterBlockServices(disks) = disks_of(1, "b:1", (1..=8).map(report).collect()) else {
            panic!()
        };
        let mut watched = RecordedCluster { registry, hosts: vec!["a", "b", "c"], disks, rate: 0, logged: 0 };
        watched.run(20);
        watched.logged = 0;
        watched
    }

    fn new() -> RecordedCluster {
        RecordedCluster::at_level(LEVEL_HISTORY)
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.registry.pass(Duration::from_secs(1));
            self.registry.beat_three(&self.hosts);
            self.disks.traffic.get_or_insert_default().written_bytes += self.rate;
            if self.hosts.contains(&"b") {
                self.registry.ok(&Op::RegisterBlockServices(self.disks.clone()));
            }
            let TestRegistry { table, health, now, .. } = &mut self.registry;
            if let Some(command) = health.record_history(table, Time(*now), Time(*now)).unwrap() {
                self.logged += 1;
                apply(table, *now, command.command.unwrap());
            }
        }
    }

    fn lose_disk(&mut self, is_lost: bool) {
        self.disks.block_services[0].problem = if is_lost { "gone" } else { "" }.to_owned();
    }

    fn samples(&mut self, month: bool) -> Vec<pb::Sample> {
        let Reply::Samples(reply) = self.registry.request(&Op::ReadSamples(pb::ReadSamples { month })) else {
            panic!()
        };
        reply.samples
    }

    /// Returns the event texts, oldest first, without the upgrade event.
    fn events(&mut self) -> Vec<String> {
        let list = Op::ListEvents(pb::ListEvents { before: 0, limit: 500 });
        let Reply::Events(page) = self.registry.request(&list) else { panic!() };
        page.events
            .into_iter()
            .rev()
            .filter(|event| event.kind != "upgraded")
            .map(|event| event.text)
            .collect()
    }

    fn since(&mut self, kind: &str) -> Option<u64> {
        let Reply::Events(list) = self.registry.request(&Op::ListProblems(pb::ListProblems {})) else {
            panic!()
        };
        list.events.iter().find(|problem| problem.kind == kind).map(|problem| problem.at)
    }

    /// Makes a request as ann, and returns the objects in the audit log.
    fn audit(&mut self, op: &Op) -> Vec<String> {
        let TestRegistry { table, health, now, .. } = &mut self.registry;
        if let Step::Log(command) = health.request(table, op, Time(*now)).unwrap() {
            let entry = pb::AuditEntry { user: "ann".into(), object: "a\nb".into(), ..Default::default() };
            let command = audited(table, command, Some(entry)).unwrap();
            apply_bytes(table, *now, &command.encode_to_vec());
        }
        let list = Op::ListAudit(pb::ListAudit { before: 0, limit: 500 });
        let Reply::AuditEntries(page) = self.registry.request(&list) else { panic!() };
        page.entries.into_iter().map(|entry| entry.object).collect()
    }
}

fn written(sample: &pb::Sample) -> u64 {
    sample.traffic.as_ref().unwrap().written_bytes
}

#[test]
fn restarts_and_missed_heartbeats_cause_no_traffic_spikes() {
    let mut watched = RecordedCluster::new();
    watched.rate = 100;
    watched.run(30);
    // The daemon keeps working, but its heartbeats do not arrive.
    watched.hosts = vec!["a", "c"];
    watched.run(30);
    watched.hosts = vec!["a", "b", "c"];
    watched.run(30);
    (watched.disks.boot, watched.disks.traffic) = (2, None);
    watched.run(30);
    let hour = watched.samples(false);
    assert_eq!(hour.iter().map(written).max(), Some(15 * 100));
    assert_eq!(watched.samples(true).iter().map(written).sum::<u64>(), (30 + 29 + 29) * 100);

    watched.registry.restart(STALE_AFTER);
    watched.run(40);
    assert_eq!(watched.samples(false).iter().map(written).max(), Some(15 * 100));
}

#[test]
fn monthly_samples_survive_a_leader_change_and_keep_gaps() {
    let mut watched = RecordedCluster::new();
    (watched.rate, watched.disks.traffic) =
        (100, Some(pb::Traffic { block_latencies: vec![1], ..Default::default() }));
    watched.run(50);
    assert_eq!(watched.logged, 1);
    watched.registry.pass(Duration::from_secs(3 * HOUR));
    watched.registry.restart(STALE_AFTER);
    watched.run(10);
    let month = watched.samples(true);
    assert_eq!(month.iter().map(|sample| sample.start / SECOND / HOUR).collect::<Vec<_>>(), [0, 3]);
    assert_eq!(month.iter().map(|sample| sample.covered_us / 1_000_000).collect::<Vec<_>>(), [60, 9]);
    assert_eq!((written(&month[0]), month[0].usage.unwrap().used_bytes), (41 * 100, 8 * 400));
}

#[test]
fn sample_rows_are_kept_for_one_month() {
    let mut table = RecordedCluster::new().registry.table;
    for hour in (0..800).chain([5000]) {
        let sample = Some(pb::Sample { start: hour * HOUR * SECOND, covered_us: 1, ..Default::default() });
        apply(&mut table, 1, Command::RecordHistory(pb::RecordHistory { sample, events: Vec::new() }));
        if hour >= 799 {
            assert_eq!(schema::samples(&table).unwrap().len(), if hour == 799 { 744 } else { 1 });
        }
    }
}

#[test]
#[ignore = "in the full suite"]
fn an_idle_cluster_logs_a_sample_every_quarter_of_an_hour() {
    let mut watched = RecordedCluster::new();
    watched.run(870);
    assert_eq!(watched.logged, 0);
    watched.run(20);
    assert_eq!((watched.logged, watched.events()), (1, vec![]));
}

#[test]
fn down_host_stays_one_problem_across_leader_changes() {
    let mut watched = RecordedCluster::new();
    watched.hosts = vec!["a", "c"];
    watched.run(12);
    let since = watched.since("host_down").unwrap();
    assert_eq!(watched.since("disks_down"), Some(since));
    watched.registry.restart(STALE_AFTER);
    watched.run(20);
    assert_eq!(watched.since("host_down"), Some(since));
    watched.hosts.push("b");
    watched.run(12);
    let mut events = watched.events();
    // Ignore the events about all disks being down, which occur because host b has all the disks.
    events.retain(|text| !text.contains("all disks are down") && !text.contains("available"));
    assert_eq!(
        events,
        ["host b is down", "the cluster is degraded", "host b is back", "the cluster is healthy again"]
    );
    assert_eq!(watched.since("host_down"), None);
}

#[test]
fn events_track_a_lost_disk_until_it_is_repaired() {
    let mut watched = RecordedCluster::new();
    watched.lose_disk(true);
    watched.run(6);
    watched.registry.ok(&set_flags(&[1], flags::DECOMMISSIONED));
    watched.run(6);
    let kind = pb::JanitorTaskKind::JanitorTaskRepair.into();
    let tasks =
        vec![pb::JanitorTask { kind, about: 1, least_redundancy: NOTHING_AT_RISK, ..Default::default() }];
    let janitor =
        pb::RegisterJanitor { boot: 1, host: "a".into(), address: "a:1".into(), tasks, ..Default::default() };
    watched.registry.request(&Op::RegisterJanitor(janitor));
    watched.run(4);
    // The new leader gets no janitor heartbeat, so it does not learn that the disk is empty.
    watched.registry.restart(STALE_AFTER);
    watched.run(20);
    let mut events = watched.events();
    events.retain(|text| text.starts_with("disk "));
    let expected =
        ["is lost: gone", "was removed: its repair begins", "is repaired: its blocks are on other disks now"];
    assert_eq!(events, expected.map(|what| format!("disk b:/disks/01 {what}")));
}

#[test]
fn an_export_is_a_problem_only_while_it_fails() {
    use pb::change_export::Change;
    let mut watched = RecordedCluster::at_level(LEVEL_0_4_0);
    let mut change = |change| {
        let op = Op::ChangeExport(pb::ChangeExport { change: Some(change) });
        let Reply::Exports(mut reply) = watched.registry.request(&op) else { panic!("{op:?}") };
        watched.run(10);
        let is_problem = watched.since("export_behind").is_some();
        assert_eq!(watched.registry.texts().len(), usize::from(is_problem));
        (reply.exports.remove(0), is_problem)
    };
    let directory = eggs_proto::InodeId::ROOT.0;
    let new = pb::Export { directory, path: "/".into(), bucket: "s3://b".into(), ..Default::default() };
    let (export, is_problem) = change(Change::Add(new));
    assert!(!is_problem, "its first copy is running");
    let (export, is_problem) = change(Change::Report(pb::Export { problem: "refused".into(), ..export }));
    assert!(is_problem, "it has never worked");
    let failed = export.clone();
    let outcome = pb::ExportOutcome::Finished.into();
    let finished = pb::Export { complete_at: 1, problem: "a: left out".into(), outcome, ..export };
    let (export, is_problem) = change(Change::Report(finished));
    assert!(!is_problem, "it only leaves a name out");
    let of_former_directory = pb::Export { directory: directory + 1, complete_at: 2, ..failed.clone() };
    for late in [failed.clone(), of_former_directory] {
        assert_eq!(change(Change::Report(late)).0, export);
    }
    let (_, is_problem) = change(Change::Report(pb::Export { complete_at: 1, ..failed }));
    assert!(is_problem);
    assert!(watched.events().contains(&"the export of / is behind: refused".to_owned()));
}

#[test]
#[ignore = "in the full suite"]
fn flapping_disk_causes_few_events() {
    let mut watched = RecordedCluster::new();
    for _ in 0..20 {
        for is_lost in [true, false] {
            watched.lose_disk(is_lost);
            watched.run(8);
            assert_eq!(watched.since("disks_lost").is_some(), is_lost);
        }
    }
    watched.run(60);
    let mut events = watched.events();
    events.retain(|text| text.starts_with("disk "));
    assert!(events.len() <= 8, "{events:?}");
    assert_eq!(events.last().unwrap(), "disk b:/disks/01 is back");
}

#[test]
fn only_changes_that_succeed_are_in_the_audit_log() {
    let mut watched = RecordedCluster::new();
    let note = |operation: &str| {
        Op::NoteChange(pb::NoteChange {
            operation: operation.into(),
            object: "/".into(),
            ..Default::default()
        })
    };
    assert_eq!(watched.audit(&note("purge")), ["a b"]);
    assert_eq!(watched.audit(&note("Purge")).len(), 1, "refused before the log");
    assert_eq!(
        watched.audit(&Op::RemoveUser(pb::RemoveUser { name: "bob".into() })).len(),
        1,
        "refused in the log"
    );
    let expected = format!("set NO_WRITE on disk b:/disks/02 ({})", BlockServiceId(2));
    assert_eq!(watched.audit(&set_flags(&[2], flags::NO_WRITE))[0], expected);
}

#[test]
fn nothing_is_stored_before_all_hosts_are_upgraded() {
    let mut watched = RecordedCluster::at_level(LEVEL_HISTORY - 1);
    watched.rate = 100;
    watched.lose_disk(true);
    watched.disks.traffic = Some(pb::Traffic { block_latencies: vec![1], ..Default::default() });
    watched.run(70);
    assert_eq!(watched.logged, 0);
    assert_eq!(watched.audit(&set_flags(&[2], flags::NO_WRITE)), [""; 0]);
    watched.registry.refused(
        &Op::NoteChange(pb::NoteChange::default()),
        RegistryError::UnsupportedVersion,
        "upgraded",
    );
    assert_eq!(watched.registry.table.page(b"V", b"W", 1).unwrap(), []);
    assert!(watched.samples(false).iter().any(|sample| written(sample) > 0), "the hour needs no rows");
}
