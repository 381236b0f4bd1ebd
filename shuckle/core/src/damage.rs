//! The record of blocks that were reported as missing or corrupt (RG-45).
//!
//! From feature level 6 on, each such block has a row, and the row of its disk counts them. Below that level,
//! [`crate::health`] keeps the reports in the leader's memory.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use eggs_machine::table::{prefix_end, scan};
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::{BlockServiceId, Message, Time, pb};
use pb::registry_reply::Result as Reply;

use crate::health::{REPORTED_MAX, REPORTED_PER_SERVICE_MAX};
use crate::janitor::BAD_BLOCKS_PER_REPLY;
use crate::machine::RequestAbort;
use crate::{disk_scrubs, schema, validate};

fn key(block: &pb::BadBlock) -> Vec<u8> {
    [prefix(BlockServiceId(block.block_service)), block.block.to_be_bytes().to_vec()].concat()
}

fn prefix(disk: BlockServiceId) -> Vec<u8> {
    [schema::DAMAGE, &disk.0.to_be_bytes()].concat()
}

fn row(view: &dyn Table, block: &pb::BadBlock) -> Result<Option<pb::DamageRow>, TableError> {
    view.get(&key(block))?.map(|bytes| schema::decode(&bytes, "damage row")).transpose()
}

pub(crate) fn is_recorded(view: &dyn Table, block: &pb::BadBlock) -> Result<bool, TableError> {
    Ok(row(view, block)?.is_some())
}

/// Returns the number of recorded bad blocks for each disk that has any.
pub(crate) fn counts(view: &dyn Table) -> Result<BTreeMap<BlockServiceId, usize>, TableError> {
    let rows = schema::block_services(view)?.into_iter().filter(|(_, row)| row.bad_blocks > 0);
    Ok(rows.map(|(id, row)| (id, row.bad_blocks as usize)).collect())
}

/// Returns the blocks of a report that would change the stored record of bad blocks.
pub(crate) fn news(view: &dyn Table, op: &pb::ReportBlocks) -> Result<pb::ReportBlocks, TableError> {
    let mut disks = DiskRowCache::default();
    let mut blocks = Vec::new();
    for block in &op.blocks {
        // One report beyond the limit is enough to have the disk scrubbed.
        let has_overflowed =
            disks.get(view, block)?.is_none_or(|disk| disk.unlisted_blocks > 0 && is_full(disk));
        if !has_overflowed && !is_recorded(view, block)? {
            blocks.push(*block);
        }
    }
    Ok(pb::ReportBlocks { blocks })
}

/// Returns whether a janitor's request would change the stored record of bad blocks.
pub(crate) fn is_changed_by(view: &dyn Table, op: &pb::ListBadBlocks) -> Result<bool, TableError> {
    for block in &op.forget {
        if is_recorded(view, block)? {
            return Ok(true);
        }
    }
    for block in &op.lost {
        if row(view, block)?.is_some_and(|row| !row.is_lost) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_full(disk: &pb::BlockServiceRow) -> bool {
    disk.bad_blocks as usize >= REPORTED_PER_SERVICE_MAX
}

/// Records bad blocks. Those beyond the limits are only counted.
pub(crate) fn record(tx: &mut Tx<'_>, time: Time, op: &pb::ReportBlocks) -> Result<Reply, RequestAbort> {
    validate::reported_blocks(op)?;
    let mut recorded: usize = counts(tx)?.into_values().sum();
    let mut disks = DiskRowCache::default();
    for block in &op.blocks {
        let Some(disk) = disks.get(tx, block)? else { continue };
        if is_recorded(tx, block)? {
            continue;
        }
        // Every disk may record at least one block, because repairing that block starts the scrub.
        if is_full(disk) || recorded >= REPORTED_MAX && disk.bad_blocks > 0 {
            disk.unlisted_blocks = disk.unlisted_blocks.saturating_add(1);
            continue;
        }
        tx.put(key(block), pb::DamageRow { block: Some(*block), is_lost: false }.encode_to_vec())?;
        disk.bad_blocks += 1;
        recorded += 1;
    }
    disks.store(tx, time)?;
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Forgets the blocks that are repaired or purged, marks the lost ones, and lists what is left.
pub(crate) fn update(tx: &mut Tx<'_>, time: Time, op: &pb::ListBadBlocks) -> Result<Reply, RequestAbort> {
    let mut disks = DiskRowCache::default();
    for block in &op.forget {
        let (Some(disk), Some(damage)) = (disks.get(tx, block)?, row(tx, block)?) else { continue };
        tx.delete(key(block))?;
        disk.bad_blocks = disk.bad_blocks.saturating_sub(1);
        disk.lost_blocks = disk.lost_blocks.saturating_sub(damage.is_lost.into());
    }
    for block in &op.lost {
        let (Some(disk), Some(damage)) = (disks.get(tx, block)?, row(tx, block)?) else { continue };
        disk.lost_blocks += u32::from(!damage.is_lost);
        tx.put(key(block), pb::DamageRow { is_lost: true, ..damage }.encode_to_vec())?;
    }
    disks.store(tx, time)?;
    let (blocks, _) = list(tx, BlockServiceId(0), BAD_BLOCKS_PER_REPLY)?;
    Ok(Reply::ListBadBlocks(pb::ListBadBlocksReply { blocks }))
}

/// Lists up to `limit` damaged blocks. A disk's blocks are never split between two lists. The list starts at
/// the disk `from`, and wraps around after the last disk. If more blocks remain, this also returns the disk
/// at which the next list should start.
pub(crate) fn list(
    view: &dyn Table,
    from: BlockServiceId,
    limit: usize,
) -> Result<(Vec<pb::BadBlock>, Option<BlockServiceId>), TableError> {
    let counts = counts(view)?;
    let mut blocks = Vec::new();
    for (&disk, &count) in counts.range(from..).chain(counts.range(..from)) {
        if blocks.len() + count > limit {
            return Ok((blocks, Some(disk)));
        }
        blocks.extend(of_disk(view, disk)?);
    }
    Ok((blocks, None))
}

fn of_disk(view: &dyn Table, disk: BlockServiceId) -> Result<Vec<pb::BadBlock>, TableError> {
    let mut blocks = Vec::new();
    let prefix = prefix(disk);
    scan(view, &prefix, &prefix_end(&prefix), |_, value| {
        blocks.extend(schema::decode::<pb::DamageRow>(value, "damage row")?.block);
        Ok(true)
    })?;
    Ok(blocks)
}

/// Removes the recorded bad blocks of a disk that is being forgotten.
pub(crate) fn forget_disk(tx: &mut Tx<'_>, disk: BlockServiceId) -> Result<(), TableError> {
    of_disk(tx, disk)?.iter().try_for_each(|block| tx.delete(key(block)))
}

/// The rows of the disks that one request touches.
#[derive(Default)]
struct DiskRowCache(BTreeMap<u64, Option<pb::BlockServiceRow>>);

impl DiskRowCache {
    /// Returns the row of the block's disk, or `None` if the disk was forgotten.
    fn get(
        &mut self,
        view: &dyn Table,
        block: &pb::BadBlock,
    ) -> Result<Option<&mut pb::BlockServiceRow>, TableError> {
        let row = match self.0.entry(block.block_service) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(schema::block_service(view, BlockServiceId(block.block_service))?)
            }
        };
        Ok(row.as_mut())
    }

    /// Writes the rows back. Once a disk's recorded blocks are repaired, starts a scrub to find the blocks
    /// that were only counted.
    fn store(self, tx: &mut Tx<'_>, time: Time) -> Result<(), TableError> {
        for (id, row) in self.0 {
            let Some(mut row) = row else { continue };
            if row.bad_blocks == 0 && std::mem::take(&mut row.unlisted_blocks) > 0 {
                disk_scrubs::start(&mut row, pb::ScrubReason::Damaged, time);
            }
            tx.put(schema::block_service_key(BlockServiceId(id)), row.encode_to_vec())?;
        }
        Ok(())
    }
}
