//! Tests what the registry knows about disks, and that it refuses copies of them (RG-3).

use eggs_proto::flags;

use super::*;
use crate::summary::State;

fn bad_block(block_service: u64, block: u64) -> pb::BadBlock {
    pb::BadBlock { block_service, block, file: 1, kind: pb::BadBlockKind::BadBlockMissing.into() }
}

#[test]
fn unchanged_heartbeats_are_not_logged() {
    let mut registry = TestRegistry::new(STALE_AFTER);
    registry.whole();
    let logged = registry.logged;
    for _ in 0..10 {
        registry.pass(Duration::from_secs(1));
        registry.beat();
        // The disk gets fuller every second, and is on a shared filesystem.
        let fuller =
            pb::BlockServiceReport { available_bytes: 100, capacity_bytes: 990, blocks: 9, ..report(1) };
        registry.ok(&disks("b:1", vec![fuller]));
        assert_eq!(registry.plan(), 0);
    }
    assert_eq!(registry.logged, logged, "RG-7");
    let info = &registry.map().block_services[0];
    assert_eq!((info.available_bytes, info.blocks, info.capacity_bytes), (100, 9, 990));
    registry.ok(&disks("b:1", vec![pb::BlockServiceReport { path: "/moved".into(), ..report(1) }]));
    assert_eq!(registry.logged, logged + 1);
    let larger = pb::BlockServiceReport { path: "/moved".into(), capacity_bytes: 2000, ..report(1) };
    registry.ok(&disks("b:1", vec![larger]));
    assert_eq!(registry.logged, logged + 2);
    registry.ok(&disks("b:2", vec![pb::BlockServiceReport { path: "/moved".into(), ..report(1) }]));
    assert_eq!(registry.logged, logged + 3);
}

#[test]
fn disk_with_a_problem_or_dropped_by_its_host_is_lost() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    registry.pass(Duration::from_secs(4));
    let dead = pb::BlockServiceReport { problem: "no such directory".into(), ..report(1) };
    let errors = pb::BlockServiceReport { io_errors: 2, ..report(2) };
    let mut all = vec![dead, errors];
    all.extend((3..=7).map(report));
    registry.ok(&disks("b:1", all.clone()));
    registry.pass(Duration::from_secs(2));
    registry.ok(&disks("b:1", all));
    registry.beat();
    let map = registry.map();
    let flags_of: Vec<u32> = map.block_services.iter().map(|info| info.flags).collect();
    assert_eq!(flags_of, [flags::LOST, 0, 0, 0, 0, 0, 0, flags::STALE | flags::LOST]);
    assert_eq!(map.block_services[7].problem, "its host no longer has it");
    let summary = registry.summary();
    let texts: Vec<&str> = summary.reasons.iter().map(|reason| reason.text.as_str()).collect();
    assert_eq!(
        texts,
        [
            "2 disks lost: b:/disks/01 (no such directory), b:/disks/08 (its host no longer has it); \
             repair cannot begin: no janitor is running",
            "1 disk with input/output errors: b:/disks/02"
        ]
    );
    assert_eq!(summary.state, State::Degraded);
}

#[test]
fn opening_disk_is_not_lost_and_takes_no_blocks() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    let opening = pb::BlockServiceReport { opening: true, read_only: true, ..report(1) };
    registry.ok(&disks("b:1", vec![opening, report(2)]));
    let map = registry.map();
    assert_eq!(map.block_services.iter().map(|info| info.flags).collect::<Vec<_>>(), [0, 0]);
    let summary = registry.summary();
    let said = "1 disk read-only: b:/disks/01 (it is being opened)";
    assert!(summary.reasons.iter().any(|reason| reason.text == said), "{:?}", summary.reasons);
    assert_eq!(summary.total.disks_writable, 1);
}

#[test]
fn opening_disk_still_counts_in_space_totals() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.ok(&disks("b:1", vec![report(1)]));
    let before = registry.summary().total;
    let mut opening = pb::BlockServiceReport { opening: true, read_only: true, ..report(1) };
    (opening.capacity_bytes, opening.available_bytes, opening.used_bytes, opening.blocks) = (0, 0, 0, 0);
    registry.ok(&disks("b:1", vec![opening]));
    assert_eq!(registry.summary().total, crate::Capacity { disks_writable: 0, ..before });
}

#[test]
fn flags_are_set_and_seen_in_the_map() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    let logged = registry.logged;
    let set = set_flags(&[2, 3], flags::DECOMMISSIONED);
    registry.ok(&set);
    registry.ok(&set);
    assert_eq!(registry.logged, logged + 2, "RG-31");
    assert_eq!(registry.map().block_services[1].flags, flags::DECOMMISSIONED);
    assert_eq!(registry.summary().total.disks_writable, 6);
    let unknown = set_flags(&[2, 99], 1);
    assert_eq!(registry.code(&unknown), RegistryError::NotFound.code());
}

#[test]
fn disk_with_a_duplicate_id_is_refused_without_side_effects() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    let other = pb::BlockServiceReport { key: vec![7; 32].into(), problem: "x".into(), ..report(1) };
    assert_eq!(registry.code(&disks("b:2", vec![other])), RegistryError::Conflict.code(), "RG-3");
    assert_eq!(registry.map().block_services[0].flags, 0);
    assert_eq!(registry.map().block_services[0].address, "b:1");
}

#[test]
fn used_disks_of_a_replaced_machine_are_refused() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    let of_host_a = |address: &str, disk: pb::BlockServiceReport| {
        let Op::RegisterBlockServices(op) = disks(address, vec![disk]) else { panic!("another request") };
        Op::RegisterBlockServices(pb::RegisterBlockServices { host: "a".to_owned(), ..op })
    };
    registry.ok(&of_host_a("new:1", report(1)));
    registry.refused(&of_host_a("old:1", report(2)), RegistryError::Conflict, "if this machine was replaced");
    registry.ok(&of_host_a("new:2", report(3)));
    registry.ok(&of_host_a("other:1", pb::BlockServiceReport { blocks: 0, ..report(4) }));
}

/// Asserts that `op` is refused as a copy. Returns the block services blamed, and the address that the
/// registry then has for block service 1.
fn conflict(registry: &mut TestRegistry, op: &Op) -> (Vec<u64>, String) {
    registry.refused(op, RegistryError::Conflict, "two copies of one disk?");
    blamed(registry, op)
}

/// Like `conflict`, but asserts that `op` is told to wait, because the disk may have moved rather than been
/// copied.
fn waits(registry: &mut TestRegistry, op: &Op) -> (Vec<u64>, String) {
    registry.refused(op, RegistryError::MayStillRun, "was seen at");
    blamed(registry, op)
}

fn blamed(registry: &mut TestRegistry, op: &Op) -> (Vec<u64>, String) {
    let Reply::Error(error) = registry.request(op) else { panic!("{op:?} is accepted") };
    (error.block_services, registry.map().block_services[0].address.clone())
}

#[test]
fn copy_of_a_disk_is_refused_while_the_original_reports() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.ok(&disks_of(1, "a:1", vec![report(1), report(2)]));
    let copy = pb::BlockServiceReport { path: "/copy".into(), ..report(1) };
    let logged = registry.logged;
    // One of the three disks is a copy, and only that one is blamed.
    let host = |boot| disks_of(boot, "b:1", vec![report(3), copy.clone(), report(4)]);
    assert_eq!(waits(&mut registry, &host(2)), (vec![1], "a:1".to_owned()), "RG-3");
    registry.pass(Duration::from_secs(1));
    registry.ok(&disks_of(1, "a:1", vec![report(1)]));
    assert_eq!(conflict(&mut registry, &host(2)), (vec![1], "a:1".to_owned()), "RG-3");
    assert_eq!((registry.logged, registry.map().block_services.len()), (logged, 2), "RG-2");
    // A process that moves to a new address is accepted. A new process at the same address is accepted too,
    // and the previous one is assumed to be gone.
    registry.ok(&disks_of(1, "a:2", vec![report(1)]));
    registry.ok(&disks_of(3, "a:2", vec![report(1)]));
    assert_eq!(conflict(&mut registry, &disks_of(1, "a:2", vec![report(1)])).0, [1], "it is not gone");
    // A process that reports no boot id.
    registry.ok(&disks("a:3", vec![report(1)]));
    registry.ok(&disks_of(4, "a:3", vec![report(1)]));

    // The disk is restarted at another address.
    registry.pass(STALE_AFTER / 2);
    registry.refused(&host(2), RegistryError::Conflict, "two copies");
    registry.pass(STALE_AFTER / 2);
    registry.ok(&host(2));
    assert_eq!(conflict(&mut registry, &disks_of(4, "a:3", vec![report(1)])), (vec![1], "b:1".to_owned()));
}

#[test]
fn disk_can_move_while_its_old_host_reports_it_lost() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    let lost = || pb::BlockServiceReport { problem: "it is gone".into(), ..report(1) };
    registry.ok(&disks_of(1, "a:1", vec![report(1)]));
    registry.ok(&disks_of(1, "a:1", vec![lost()]));
    registry.ok(&disks_of(2, "b:1", vec![report(1)]));
    assert_eq!(conflict(&mut registry, &disks_of(1, "a:1", vec![lost()])), (vec![1], "b:1".to_owned()));
    assert_eq!(registry.map().block_services[0].flags, 0);
}

#[test]
fn restarted_registry_trusts_stored_disk_addresses() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.ok(&disks_of(1, "a:1", vec![report(1)]));
    registry.restart(STALE_AFTER);
    assert_eq!(waits(&mut registry, &disks_of(2, "b:1", vec![report(1)])).0, [1]);
    registry.pass(Duration::from_secs(1));
    registry.ok(&disks_of(1, "a:1", vec![report(1)]));
    assert_eq!(conflict(&mut registry, &disks_of(2, "b:1", vec![report(1)])).0, [1]);
    registry.restart(STALE_AFTER);
    registry.pass(STALE_AFTER);
    registry.ok(&disks_of(2, "b:1", vec![report(1)]));
}

#[test]
fn bad_block_reports_are_deduplicated_and_bounded() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    let reports = Op::ReportBlocks(pb::ReportBlocks { blocks: vec![bad_block(1, 5), bad_block(1, 5)] });
    registry.ok(&reports);
    registry.ok(&reports);
    assert_eq!(registry.map().block_services[0].reported_blocks, 1);
    let texts: Vec<String> = registry.summary().reasons.into_iter().map(|reason| reason.text).collect();
    assert_eq!(texts, ["1 block was reported missing or corrupt, on b:/disks/01"]);
    let many = (1..=4000).map(|block| bad_block(1, block)).collect();
    registry.ok(&Op::ReportBlocks(pb::ReportBlocks { blocks: many }));
    assert_eq!(registry.health.reported(BlockServiceId(1)).count(), REPORTED_PER_SERVICE_MAX);
    assert_eq!(registry.map().block_services[0].reported_blocks, 4000);
    let unknown = Op::ReportBlocks(pb::ReportBlocks { blocks: vec![bad_block(1, 9000), bad_block(77, 1)] });
    assert_eq!(registry.code(&unknown), RegistryError::NotFound.code());
    let nothing = Op::ReportBlocks(pb::ReportBlocks { blocks: vec![bad_block(1, 0)] });
    assert_eq!(registry.code(&nothing), RegistryError::Malformed.code());
    assert_eq!(registry.map().block_services[0].reported_blocks, 4000);
}
