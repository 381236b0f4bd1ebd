//! Tests what is reported about offline disks: their host, their repair, and the space that they use.

use eggs_proto::flags;
use eggs_proto::limits::NOTHING_AT_RISK;

use super::*;

impl TestRegistry {
    /// Creates a registry in which host `eggs1` has disks 1 and 2, with 400 bytes used on each.
    fn with_two_disks(level: u32) -> TestRegistry {
        let mut registry = TestRegistry::new(Duration::ZERO);
        apply(&mut registry.table, 2, Command::RaiseLevel(pb::RaiseLevel { level }));
        registry.second_disk(report(2));
        registry
    }

    fn second_disk(&mut self, second: pb::BlockServiceReport) {
        let Op::RegisterBlockServices(op) = disks("10.0.0.1:1", vec![report(1), second]) else {
            unreachable!()
        };
        self.ok(&Op::RegisterBlockServices(pb::RegisterBlockServices { host: "eggs1".into(), ..op }));
    }

    fn janitor(&mut self, boot: u64, outlooks: Vec<pb::RepairOutlook>, tasks: Vec<pb::JanitorTask>) {
        let host = "j".into();
        let address = format!("j:{boot}");
        self.ok(&Op::RegisterJanitor(pb::RegisterJanitor {
            boot,
            host,
            address,
            outlooks,
            tasks,
            ..Default::default()
        }));
    }

    fn used(&self) -> u64 {
        let total = self.summary().total;
        assert!(total.used_bytes + total.available_bytes <= total.capacity_bytes, "{total:?}");
        total.used_bytes
    }

    fn about_disks(&self) -> String {
        self.texts().into_iter().find(|text| text.contains("/disks/")).unwrap()
    }
}

/// Returns a report for disk 2 from a process that could not open it.
fn uncounted(problem: &str) -> pb::BlockServiceReport {
    let (problem, opening) = (problem.to_owned(), problem.is_empty());
    pb::BlockServiceReport {
        problem,
        opening,
        capacity_bytes: if opening { 1000 } else { 0 },
        available_bytes: 0,
        used_bytes: 0,
        blocks: 0,
        ..report(2)
    }
}

#[test]
fn used_space_survives_offline_disks_and_leader_changes() {
    let ways: [fn(&mut TestRegistry); 3] = [
        |registry| registry.second_disk(uncounted("gone")),
        |registry| registry.second_disk(uncounted("")),
        |registry| registry.pass(STALE_AFTER),
    ];
    for (n, go_away) in ways.into_iter().enumerate() {
        let mut registry = TestRegistry::with_two_disks(LEVEL);
        registry.second_disk(pb::BlockServiceReport { used_bytes: 500, available_bytes: 500, ..report(2) });
        for _ in 0..2 {
            go_away(&mut registry);
            assert_eq!((registry.used(), registry.summary().total.blocks), (900, 8), "way {n}");
            registry.restart(Duration::ZERO);
            assert_eq!(
                (registry.used(), &registry.map().block_services[1].host[..]),
                (900, "eggs1"),
                "way {n}"
            );
        }
    }
}

#[test]
fn small_changes_of_used_space_are_logged_once_a_minute() {
    let mut registry = TestRegistry::with_two_disks(LEVEL);
    let logged = registry.logged;
    for second in 1..=200 {
        registry.pass(Duration::from_secs(1));
        let used_bytes = 400 + second.min(100) / 5;
        registry.second_disk(pb::BlockServiceReport { used_bytes, available_bytes: 0, ..report(2) });
    }
    assert_eq!(registry.logged, logged + 2, "RG-7");
    registry.restart(Duration::ZERO);
    assert_eq!(registry.used(), 820);
}

#[test]
fn rows_keep_the_old_format_below_level_3() {
    let mut registry = TestRegistry::with_two_disks(2);
    registry.second_disk(uncounted("gone"));
    assert_eq!((registry.used(), registry.logged), (800, 1));
    let row = schema::block_service(&registry.table, BlockServiceId(2)).unwrap().unwrap();
    assert_eq!((&row.host[..], row.used_bytes, row.blocks), ("", 0, 0));
}

#[test]
fn rebuilt_blocks_are_not_counted_twice() {
    let mut registry = TestRegistry::with_two_disks(LEVEL);
    registry.second_disk(uncounted("gone"));
    registry.ok(&set_flags(&[2], flags::DECOMMISSIONED));
    assert_eq!(registry.used(), 800);
    let kind = pb::JanitorTaskKind::JanitorTaskRepair.into();
    let task = pb::JanitorTask { kind, about: 2, bytes_done: 100, bytes_total: 300, ..Default::default() };
    registry.janitor(1, Vec::new(), vec![task.clone()]);
    assert_eq!((registry.used(), registry.map().block_services[1].capacity_bytes), (700, 300));
    registry.janitor(1, Vec::new(), vec![pb::JanitorTask { least_redundancy: NOTHING_AT_RISK, ..task }]);
    assert_eq!(registry.used(), 400);
}

#[test]
fn lost_disk_finding_names_its_host_and_repair_start() {
    let mut registry = TestRegistry::with_two_disks(LEVEL);
    registry.second_disk(uncounted("gone"));
    let lost = |rest: &str| format!("1 disk lost: eggs1:/disks/02 (gone){rest}");
    let no_janitor = lost("; repair cannot begin: no janitor is running");
    assert_eq!(registry.about_disks(), no_janitor);
    registry.janitor(1, Vec::new(), Vec::new());
    assert_eq!(registry.about_disks(), lost(""), "as with a janitor of an earlier version");
    let by_people = "; repair will not begin until you run `eggsctl disk remove`";
    for (hold, rest) in [
        (pb::RepairHold::TooMany, format!("{by_people}: too many disks are down")),
        (pb::RepairHold::Manual, format!("{by_people}: automatic removal of disks is turned off")),
        (pb::RepairHold::None, "; repair begins in 14 min".to_owned()),
    ] {
        let outlook = pb::RepairOutlook { block_service: 2, seconds_left: 890, hold: hold.into() };
        registry.janitor(1, vec![outlook], Vec::new());
        // A heartbeat from another janitor, which is not the active one.
        registry.janitor(2, Vec::new(), Vec::new());
        assert_eq!(registry.about_disks(), lost(&rest));
    }
    registry.pass(STALE_AFTER);
    registry.second_disk(uncounted("gone"));
    assert_eq!(registry.about_disks(), no_janitor);
    registry.janitor(2, Vec::new(), Vec::new());
    assert_eq!(registry.about_disks(), lost(""), "the next janitor counts from the beginning");
}
