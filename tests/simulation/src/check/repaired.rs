//! Checks that repair finishes, that every block of every file is then intact on a disk that remains in
//! service, and that the disks hold nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use eggs_proto::{BlockId, flags};

use super::facts::Facts;
use crate::client::janitor::finish;
use crate::kernel::SECOND;
use crate::nodes::blocks::Disk;
use crate::violation::{Check, Violation};
use crate::world::{Node, World};

/// The number of janitor rounds after which no work may remain. This allows some rounds for writing off
/// offline disks, plus one for every few spans of a run.
const ROUNDS_MAX: usize = 80;

/// Adds capacity to the cluster and runs a janitor until no work is left.
pub(crate) fn work_off(world: &mut World) -> Result<(), Violation> {
    // Add disks, because repair cannot write to disks that were written off.
    for host in world.select(|node| matches!(node, Node::Blocks(_))) {
        world.add_disk(host);
    }
    world.run_for(3 * SECOND)?;
    let common = Rc::clone(&world.common);
    let outcome = world.run_task(async move |port| finish(port, common, ROUNDS_MAX).await)?;
    // Followers learn of the last changes slightly later.
    world.quiet()?;
    outcome.map_err(|left| {
        Check::Repair.violated(format!("repair does not come to an end; the last round found {left:?}"))
    })
}

/// Checks the blocks on all disks. The janitor must have finished its work first.
pub(crate) fn check(world: &World, facts: &Facts, wrong: &mut Vec<String>) {
    let given_up: BTreeSet<u64> = world
        .map()
        .iter()
        .flat_map(|map| &map.block_services)
        .filter(|info| info.flags & flags::DECOMMISSIONED != 0)
        .map(|info| info.id)
        .collect();
    let stays = |disk: &&Disk| !disk.lost && !given_up.contains(&disk.identity.service.0);
    let disks: BTreeMap<u64, &Disk> =
        world.disks().filter(stays).map(|disk| (disk.identity.service.0, disk)).collect();
    let of_files = facts.blocks.iter().filter(|(file, _)| facts.is_stored(*file));
    let not_right = of_files.filter(|(_, block)| {
        !disks.get(&block.block_service).is_some_and(|disk| disk.has(BlockId(block.block), block.crc))
    });
    let lines = not_right.map(|(file, block)| {
        let (block, service) = (BlockId(block.block), block.block_service);
        format!("block {block} of file {file} is not on {service:#x}, or not right, or that was given up")
    });
    wrong.extend(lines.take(5));
    // A disk that has returned after a write-off keeps its garbage until its scrub, which the simulated
    // janitor does not run.
    let scrubbed = world
        .map()
        .map(|map| map.block_services)
        .unwrap_or_default()
        .into_iter()
        .filter(|info| info.scrub.is_some());
    let returned = scrubbed.map(|info| info.id).collect::<BTreeSet<_>>();
    for disk in disks.values().filter(|disk| !returned.contains(&disk.identity.service.0)) {
        unknown(disk, facts, wrong);
    }
    for (file, service, block) in world.common.missing.borrow().iter() {
        let disk = world.disks().find(|disk| disk.identity.service == *service);
        if !disk.is_some_and(|disk| disk.damaged.contains(block)) {
            wrong.push(format!("block {block} on {service}, of a span of {file}, was not there"));
        }
    }
}

/// Checks that no block has leaked: the rows must know every block on the disk. The exception is a late write
/// from an abandoned writer that arrived after its block had been erased.
fn unknown(disk: &Disk, facts: &Facts, wrong: &mut Vec<String>) {
    let service = disk.identity.service;
    let of_service = facts.known_blocks.range((service.0, 0)..=(service.0, u64::MAX));
    let known: BTreeSet<BlockId> =
        of_service.map(|&(_, block)| BlockId(block)).chain(disk.erased.iter().copied()).collect();
    let unknown = disk.segments.blocks().filter(|block| !known.contains(block));
    wrong.extend(unknown.take(5).map(|block| format!("{block} on {service} is a block of no file")));
}
