//! Tests the stored redundancy target, the record of bad blocks, and what heartbeats prove about disks (RG-44
//! to RG-46).

use eggs_proto::flags::{DECOMMISSIONED, NO_WRITE, WRITTEN_OFF};
use eggs_proto::limits::{LEVEL_0_5_0, LEVEL_0_6_0};
use eggs_rules::hardware::{DiskPool, Hardware};

use super::*;
use crate::{Kind, State};

const GIB: u64 = 1 << 30;

fn drive(id: u64) -> pb::BlockServiceReport {
    pb::BlockServiceReport {
        device: id,
        capacity_bytes: 100 * GIB,
        available_bytes: 90 * GIB,
        used_bytes: 10 * GIB,
        ..report(id)
    }
}

fn lost(id: u64) -> pb::BlockServiceReport {
    pb::BlockServiceReport { problem: "its directory is gone".to_owned(), ..drive(id) }
}

fn empty_drives(count: u64) -> Vec<pb::BlockServiceReport> {
    (1..=count).map(|id| pb::BlockServiceReport { blocks: 0, ..drive(id) }).collect()
}

fn flags_of(ids: &[u64], set: u32, clear: u32, is_write_off: bool) -> Op {
    Op::SetFlags(pb::SetFlags { block_services: ids.to_vec(), set, clear, is_write_off })
}

fn bad(block_service: u64, block: u64) -> pb::BadBlock {
    pb::BadBlock { block_service, block, file: 9, kind: pb::BadBlockKind::BadBlockCorrupt.into() }
}

impl TestRegistry {
    fn with_drives(level: u32, count: u64) -> TestRegistry {
        let mut registry = TestRegistry::new(Duration::ZERO);
        registry.raise_to(level);
        registry.ok(&disks_of(1, "b:1", empty_drives(count)));
        registry
    }

    fn raise_to(&mut self, level: u32) {
        apply(&mut self.table, self.now, Command::RaiseLevel(pb::RaiseLevel { level }));
    }

    fn target(&self) -> u32 {
        Hardware::of(&self.map()).goal(DiskPool::Mixed).parity
    }

    fn first_disk(&self) -> pb::BlockServiceInfo {
        self.map().block_services.remove(0)
    }

    fn finding_of(&self, kind: Kind) -> Option<crate::findings::Finding> {
        crate::findings::of(&self.map()).into_iter().find(|finding| finding.kind == kind)
    }

    fn update_damage(&mut self, forget: Vec<pb::BadBlock>, lost: Vec<pb::BadBlock>) -> Vec<pb::BadBlock> {
        match self.request(&Op::ListBadBlocks(pb::ListBadBlocks { forget, lost })) {
            Reply::ListBadBlocks(reply) => reply.blocks,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn only_a_new_cluster_takes_more_parity_with_more_drives() {
    for (boot, blocks, target) in [(1, 0, 2), (2, 0, 1), (1, 4, 1)] {
        let mut registry = TestRegistry::with_drives(LEVEL_0_6_0, 3);
        let mut drives = empty_drives(4);
        drives[0].blocks = blocks;
        registry.ok(&disks_of(boot, "b:1", drives));
        assert_eq!(registry.target(), target, "start {boot}, {blocks} blocks");
        assert_eq!(registry.finding_of(Kind::ParityOffered).is_some(), target == 1);
        registry.ok(&Op::SetLosses(pb::SetLosses { losses: None }));
        assert_eq!((registry.target(), registry.finding_of(Kind::ParityOffered)), (2, None));
    }
}

#[test]
fn written_off_disk_keeps_the_redundancy_target_and_is_reused_on_return() {
    let mut registry = TestRegistry::with_drives(LEVEL_0_6_0, 2);
    registry.ok(&flags_of(&[1], DECOMMISSIONED, 0, true));
    assert_eq!(registry.first_disk().flags, 0, "it has returned before the janitor's request");
    registry.ok(&disks_of(1, "b:1", vec![lost(1), drive(2)]));
    registry.ok(&flags_of(&[1], DECOMMISSIONED, 0, true));
    assert_eq!((registry.first_disk().flags & WRITTEN_OFF, registry.target()), (WRITTEN_OFF, 1));
    assert_eq!(registry.finding_of(Kind::DiskNeeded).unwrap().state, State::Degraded);

    registry.restart(Duration::ZERO);
    registry.ok(&disks_of(2, "b:1", vec![drive(1), drive(2)]));
    let disk = registry.first_disk();
    assert_eq!((disk.flags, disk.scrub.unwrap().reason()), (0, pb::ScrubReason::Returned));

    // An admin's drain stays in effect when the disk is written off, and when it comes back.
    registry.ok(&flags_of(&[1], DECOMMISSIONED, 0, false));
    registry.ok(&disks_of(2, "b:1", vec![lost(1), drive(2)]));
    registry.ok(&flags_of(&[1], DECOMMISSIONED, 0, true));
    registry.ok(&disks_of(2, "b:1", vec![drive(1), drive(2)]));
    assert_eq!((registry.first_disk().flags, registry.target()), (DECOMMISSIONED, 0));
}

#[test]
fn commands_that_would_stop_all_writes_are_rejected() {
    let mut registry = TestRegistry::with_drives(LEVEL_0_6_0, 2);
    for set in [DECOMMISSIONED, NO_WRITE] {
        registry.refused(&flags_of(&[1, 2], set, 0, false), RegistryError::Conflict, "stop all writes");
    }
    let small =
        pb::BlockServiceReport { capacity_bytes: GIB, available_bytes: GIB, used_bytes: 0, ..drive(3) };
    registry.ok(&disks_of(1, "b:1", vec![drive(1), drive(2), small]));
    registry.refused(
        &Op::SetLosses(pb::SetLosses { losses: Some(2) }),
        RegistryError::Conflict,
        "would not fit",
    );
    // Disks that are dead already can always be removed.
    registry.ok(&disks_of(1, "b:1", (1..=3).map(lost).collect()));
    registry.ok(&flags_of(&[1, 2, 3], DECOMMISSIONED, 0, false));
}

#[test]
fn damage_record_survives_restart_and_overflow_starts_a_scrub() {
    let mut registry = TestRegistry::with_drives(LEVEL_0_6_0, 2);
    let report = Op::ReportBlocks(pb::ReportBlocks { blocks: vec![bad(1, 1)] });
    registry.ok(&report);
    let logged = registry.logged;
    registry.ok(&report);
    assert_eq!(registry.logged, logged, "RG-7");
    registry.update_damage(Vec::new(), vec![bad(1, 1)]);

    registry.restart(Duration::ZERO);
    assert!(registry.finding_of(Kind::DataLost).unwrap().advice.contains("eggsctl purge"));
    assert_eq!(registry.update_damage(Vec::new(), Vec::new()), [bad(1, 1)]);
    assert_eq!(registry.update_damage(vec![bad(1, 1)], Vec::new()), []);
    assert_eq!((registry.finding_of(Kind::DataLost), registry.first_disk().scrub), (None, None));

    let blocks = (1..=REPORTED_PER_SERVICE_MAX as u64 + 1).map(|block| bad(1, block)).collect::<Vec<_>>();
    for blocks in blocks.chunks(100) {
        registry.ok(&Op::ReportBlocks(pb::ReportBlocks { blocks: blocks.to_vec() }));
    }
    for blocks in blocks.chunks(100) {
        registry.update_damage(blocks.to_vec(), Vec::new());
    }
    assert!(registry.first_disk().is_unverified());
}

#[test]
fn older_copy_of_a_disk_is_unverified_until_scrubbed() {
    let mut registry = TestRegistry::with_drives(LEVEL_0_6_0, 1);
    let beat = |registry: &mut TestRegistry, opening, at_opening, value| {
        let counter = Some(pb::DiskCounter { opening, at_opening, value });
        registry.ok(&disks_of(1, "b:1", vec![pb::BlockServiceReport { counter, ..drive(1) }]));
        registry.first_disk().is_unverified()
    };
    assert!(!beat(&mut registry, 1, 0, 20));
    assert!(!beat(&mut registry, 1, 0, 10), "a late heartbeat");
    assert!(!beat(&mut registry, 2, 20, 20), "a restart");
    registry.restart(Duration::ZERO);
    assert!(beat(&mut registry, 3, 10, 30), "an older copy that was written to before its first heartbeat");
    let first = registry.first_disk().scrub.unwrap();

    let scrub = |progress| Op::ScrubDisks(pb::ScrubDisks { block_services: vec![1], progress });
    registry.ok(&scrub(None));
    registry.ok(&scrub(Some(pb::DiskScrub { shards_checked: 256, ..first })));
    assert!(registry.finding_of(Kind::DiskUnverified).is_some(), "an admin has started it again");
    let second = registry.first_disk().scrub.unwrap();
    registry.ok(&scrub(Some(pb::DiskScrub { shards_checked: 256, ..second })));
    assert!(!beat(&mut registry, 3, 10, 30));
    assert!(beat(&mut registry, 4, 20, 20), "the original lacks what was written to the copy");
}

#[test]
fn disks_drained_by_an_older_release_degrade_the_cluster_until_an_admin_decides() {
    for (set, clear, target) in [(0, DECOMMISSIONED, 1), (DECOMMISSIONED, 0, 0)] {
        let mut registry = TestRegistry::with_drives(LEVEL_0_5_0, 3);
        registry.ok(&flags_of(&[1, 2], DECOMMISSIONED, 0, false));
        assert_eq!(registry.finding_of(Kind::DiskNeeded), None);
        registry.raise_to(LEVEL_0_6_0);
        let finding = registry.finding_of(Kind::DiskNeeded).unwrap();
        assert_eq!(finding.state, State::Degraded);
        assert!(finding.text.contains("eggsctl disk drain --undo 0x0000000000000001 0x"), "{}", finding.text);
        registry.ok(&flags_of(&[1, 2], set, clear, false));
        assert_eq!((registry.finding_of(Kind::DiskNeeded), registry.target()), (None, target));
    }
}

#[test]
fn space_that_two_processes_share_is_counted_once() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    let disk = |id, space_pool, parts: u64| pb::BlockServiceReport {
        space_pool,
        capacity_bytes: 1200 / parts,
        available_bytes: 600 / parts,
        ..report(id)
    };
    registry.ok(&disks_of(1, "a:1", vec![disk(1, 7, 2), disk(2, 7, 2), disk(3, 8, 1)]));
    registry.ok(&disks_of(2, "b:1", vec![disk(4, 7, 1)]));
    let total = registry.summary().total;
    assert_eq!((total.capacity_bytes, total.available_bytes), (2400, 1200));
}
