//! The gate, which decides every step by which a janitor gives up blocks or redundancy (JA-20, ADR 0090).
//!
//! The janitor and the simulation both call these functions, and take no such step without their approval.
//! Tiering and collection are different: they follow policies that users have set, and the shards check each
//! step (TI-1, GC-4).

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::{BlockServiceId, Time, backups, pb};
use eggs_rules::doubt::DestructiveWork;
use eggs_rules::hardware::DiskPool;

use crate::disks::{Disk, Disks, Presence};
use crate::lost::{Limits, Verdict, Watch, silent};

/// A disk is written off no sooner than this after a rebuild has become possible, because the drives of an
/// enclosure come back online one after the other.
const LAST_WAIT: Duration = Duration::from_secs(60);

/// Decides which disks are written off now. [`Watch::look`] proposes disks, and a disk is accepted only if a
/// span can then be rebuilt.
pub fn write_offs(
    watch: &mut Watch,
    map: &pb::ClusterMapReply,
    given_up: &BTreeSet<BlockServiceId>,
    limits: &Limits,
    now: Time,
) -> Verdict {
    let disks = Disks::of(map);
    let mut verdict = watch.look(&disks, given_up, limits, now);
    let away = verdict.outlooks.iter().map(|outlook| BlockServiceId(outlook.block_service));
    let classes = away.filter_map(|id| Some(disks.get(id)?.storage_class)).collect::<BTreeSet<_>>();
    let useful = classes
        .into_iter()
        .filter(|&class| can_rebuild_from(class, &disks, given_up, map))
        .collect::<BTreeSet<_>>();
    let helps = |id: &BlockServiceId| disks.get(*id).is_some_and(|disk| useful.contains(&disk.storage_class));
    verdict.give_up.retain(helps);
    for outlook in &mut verdict.outlooks {
        if outlook.hold() == pb::RepairHold::None && !helps(&BlockServiceId(outlook.block_service)) {
            outlook.set_hold(pb::RepairHold::NothingToRebuild);
            watch.leave_time(BlockServiceId(outlook.block_service), LAST_WAIT, limits, now);
        }
    }
    verdict
}

/// Whether some of the spans that may have blocks on disks of this class can be rebuilt on the disks that
/// work.
fn can_rebuild_from(
    class: u32,
    disks: &Disks,
    given_up: &BTreeSet<BlockServiceId>,
    map: &pb::ClusterMapReply,
) -> bool {
    // Below feature level 3, the shards do not count their spans.
    let Some(spans) = &map.spans else { return true };
    let counts = spans.counts.iter().flat_map(|counts| &counts.shapes);
    let mut shapes = counts.filter_map(|count| count.shape.as_ref());
    shapes.any(|shape| shape.pool().has(class) && can_rebuild(shape, disks, given_up))
}

/// Whether a span of this shape with blocks on the missing disks can be rebuilt. `given_up` contains the
/// written-off disks that still have blocks. No span uses the other written-off disks any more.
fn can_rebuild(shape: &pb::Shape, disks: &Disks, given_up: &BTreeSet<BlockServiceId>) -> bool {
    let pool = if shape.is_fitted() { shape.pool() } else { DiskPool::Class(shape.storage_class) };
    // A span with an automatically chosen layout needs a separate drive for each block. Any other span only
    // needs a separate disk.
    let places = |counts: &dyn Fn(BlockServiceId, &Disk) -> bool| {
        let ids = disks
            .iter()
            .filter(|(id, disk)| pool.has(disk.storage_class) && counts(*id, disk))
            .map(|(id, _)| id.0);
        ids.map(|id| if shape.is_fitted() { disks.drive(id) } else { id }).collect::<BTreeSet<_>>().len()
    };
    let missing = places(&|id, disk| silent(disk) || given_up.contains(&id)).min(shape.parity as usize);
    let blocks_left = (shape.data as usize + shape.parity as usize).saturating_sub(missing);
    let has_space = places(&|_, disk| disk.takes_blocks() && disk.available_bytes > 0) > 0;
    let has_spare_place = has_space && places(&|_, disk| disk.takes_blocks()) > blocks_left;
    let has_narrower_layout = || disks.hardware().narrower(shape, shape.nominal_size(), 0).is_some();
    missing > 0 && (has_spare_place || has_narrower_layout())
}

/// Returns whether a span may be rewritten in this layout, and its current blocks erased. The new layout must
/// survive the loss of as many drives as the span was written for, or as many as the cluster's target layout
/// does if that is fewer.
pub fn allows_layout(span: &pb::Span, layout: pb::SpanLayout, disks: &Disks) -> bool {
    disks.shape(span).is_some_and(|shape| {
        let target = disks.hardware().goal(shape.pool()).parity;
        shape.is_fitted() && layout.parity >= shape.spare_drives().min(target)
    })
}

/// The janitor's action for a block that its shard lists as garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposal {
    /// The janitor asks the disk to erase the block.
    Erase,
    /// The disk is gone, so the shard forgets the block. If the disk returns, a scrub erases the block.
    Forget,
    /// The janitor waits, because the disk does not answer.
    Wait,
    /// The janitor waits, because the disk rejects writes.
    WaitForWrites,
}

pub fn disposal(disk: BlockServiceId, disks: &Disks) -> Disposal {
    match disks.presence(disk) {
        Presence::Gone => Disposal::Forget,
        Presence::Away => Disposal::Wait,
        Presence::Here if disks.get(disk).is_some_and(|disk| disk.read_only) => Disposal::WaitForWrites,
        Presence::Here => Disposal::Erase,
    }
}

/// Returns whether blocks that no shard references may be erased now. If a clock jump or a restore is
/// suspected, the shards' metadata may be wrong instead.
pub fn allows_sweep(map: &pb::ClusterMapReply) -> bool {
    !DestructiveWork::Thinning.waits(map)
}

/// Returns whether the scrub of a disk may start erasing the blocks that no shard references. Only a backup
/// made since the metadata last lost changes proves that no other backup refers to those blocks. After a
/// restore over a diverged cluster, a separate sweep erases that cluster's blocks.
pub fn allows_sweep_of_disk(map: &pb::ClusterMapReply) -> bool {
    let mut places = backups::report(map).into_iter().flat_map(|report| &report.places);
    let has_rival_blocks = map.backup_settings.as_ref().is_some_and(|settings| settings.has_rival_blocks);
    allows_sweep(map) && !has_rival_blocks && places.any(|place| place.current_at > map.went_back_at)
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{DECOMMISSIONED, LOST, WRITTEN_OFF};
    use eggs_rules::hardware::Hardware;

    use super::*;

    /// Returns a map of identical drives with these flags, which hold large fitted spans of one layout.
    fn map(flags: &[u32], data: u32, parity: u32) -> pb::ClusterMapReply {
        let disk = |(id, &flags): (u64, &u32)| pb::BlockServiceInfo {
            id,
            flags,
            storage_class: 3,
            failure_domain: id.to_string(),
            capacity_bytes: 1 << 30,
            available_bytes: 1 << 30,
            ..Default::default()
        };
        let block_services = (1..).zip(flags).map(disk).collect::<Vec<_>>();
        let shape =
            pb::Shape { storage_class: 3, data, parity, fit: pb::Fit::AnyClass.into(), ..Default::default() };
        let shapes = vec![pb::ShapeCount { shape: Some(shape), spans: 1, files: 1 }];
        let counts = Some(pb::SpanCounts { shapes, ..Default::default() });
        pb::ClusterMapReply {
            layouts: Some(Hardware::new(&block_services, None).layouts()),
            spans: Some(pb::ClusterSpans { counts, ..Default::default() }),
            block_services,
            ..Default::default()
        }
    }

    #[test]
    fn a_disk_is_written_off_only_if_a_span_can_then_be_rebuilt() {
        for (flags, (data, parity), is_useful) in [
            (&[LOST, 0][..], (1, 1), false),
            (&[LOST, LOST, 0], (2, 1), false),
            (&[LOST, LOST, 0], (1, 1), false),
            (&[LOST, 0, 0], (2, 1), true),
            (&[LOST, 0, 0, 0], (2, 2), true),
            (&[LOST, LOST, 0, 0], (2, 2), false),
            (&[LOST, LOST, 0, 0], (1, 2), true),
            (&[LOST, 0, 0, 0], (1, 2), true),
            (&[LOST, 0, 0], (1, 0), false),
        ] {
            let limits = Limits { after: Some(Duration::ZERO), ..Limits::default() };
            let verdict = write_offs(
                &mut Watch::default(),
                &map(flags, data, parity),
                &BTreeSet::new(),
                &limits,
                Time(1),
            );
            assert_eq!(
                verdict.give_up.contains(&BlockServiceId(1)),
                is_useful,
                "{data}+{parity} on {flags:?}"
            );
            assert_eq!(verdict.outlooks[0].hold() == pb::RepairHold::None, is_useful);
        }
    }

    #[test]
    fn a_written_off_disk_counts_as_missing_until_it_is_empty() {
        let map = map(&[LOST, LOST | DECOMMISSIONED | WRITTEN_OFF, 0, 0], 1, 2);
        let limits = Limits { after: Some(Duration::ZERO), ..Limits::default() };
        let written_off =
            |given_up| write_offs(&mut Watch::default(), &map, &given_up, &limits, Time(1)).give_up;
        assert_eq!(written_off([BlockServiceId(2)].into()), [BlockServiceId(1)]);
        assert_eq!(written_off(BTreeSet::new()), []);
    }

    #[test]
    fn the_second_drive_of_an_enclosure_has_time_to_return() {
        let mut watch = Watch::default();
        let limits = Limits { apart: Duration::MAX, ..Limits::default() };
        let mut written_off = |flags: &[u32], seconds: u64| {
            let now = Time(seconds * 1_000_000_000);
            write_offs(&mut watch, &map(flags, 2, 1), &BTreeSet::new(), &limits, now).give_up.len()
        };
        assert_eq!([1, 5000].map(|seconds| written_off(&[LOST, LOST, 0], seconds)), [0, 0]);
        assert_eq!([5001, 5059, 5060].map(|seconds| written_off(&[LOST, 0, 0], seconds)), [0, 0, 1]);
    }

    #[test]
    fn parity_falls_only_after_an_admin_has_lowered_the_target() {
        let copies = crate::disks::tests::span(&[1, 2]);
        let blocks =
            pb::Blocks { parity: 1, fit: pb::Fit::AnyClass.into(), ..copies.blocks.clone().unwrap() };
        let span = pb::Span { blocks: Some(blocks), storage_class: 3, ..copies };
        let allows = |flags, parity| {
            let layout = pb::SpanLayout { storage_class: 3, data: 1, parity };
            allows_layout(&span, layout, &Disks::of(&map(&[flags, 0], 1, 1)))
        };
        let written_off = LOST | DECOMMISSIONED | WRITTEN_OFF;
        assert!(!allows(LOST, 0) && !allows(written_off, 0) && allows(written_off, 1));
        assert!(allows(LOST | DECOMMISSIONED, 0));
    }
}
