//! Tracks how many more blocks each span can lose, so that faults never destroy more than the erasure code
//! tolerates.
//!
//! The count is taken from the outside, using the contents of the disks and the rows of each shard's leader
//! once it has applied everything that is committed. While a span's block is being replaced, the worse state
//! of the old block and its copy counts, because the span may switch between them unobserved.

use std::collections::BTreeMap;

use eggs_proto::{BlockId, InodeId, pb};
use eggs_shard_core::schema::Key;
use prost::Message;

use crate::nodes::blocks::Disk;
use crate::world::{Node, World};

/// A block service and a block.
type BlockOnDisk = (u64, u64);

/// The losses that each span can still tolerate.
#[derive(Debug, Default)]
pub(crate) struct Redundancy {
    spans: Vec<SpanRedundancy>,
    /// The spans that contain each block, and the block's index in them.
    of_block: BTreeMap<BlockOnDisk, Vec<(usize, usize)>>,
}

#[derive(Debug)]
struct SpanRedundancy {
    /// Number of blocks that the span can still lose. It is negative when a bad copy is counted against a
    /// healthy block, which must then stay healthy.
    left: isize,
    /// Whether each block is bad, by index.
    bad: Vec<bool>,
}

impl Redundancy {
    /// Computes the current redundancy. Returns `None` if the committed state or the contents of a disk are
    /// not known right now.
    pub fn of(world: &World) -> Option<Redundancy> {
        let is_down = |(node, up): (&Node, &bool)| matches!(node, Node::Blocks(_)) && !up;
        if world.nodes.iter().zip(&world.up).any(is_down) || world.disasters.spares_disks() {
            return None;
        }
        let disks: BTreeMap<u64, &Disk> = world.disks().map(|disk| (disk.identity.service.0, disk)).collect();
        let mut redundancy = Redundancy::default();
        for shard in world.cluster.shards() {
            let group = shard.into();
            let (id, status) = world.leading(group)?;
            if status.applied_index < world.kernel.oracle.committed(group) {
                return None;
            }
            let Node::Shards(host) = &world.nodes[id.0] else { return None };
            redundancy.add_shard(&disks, host.store.rows(group));
        }
        Some(redundancy)
    }

    fn add_shard(&mut self, disks: &BTreeMap<u64, &Disk>, rows: Vec<eggs_machine::Row>) {
        let is_right = |block: &pb::Block| {
            disks.get(&block.block_service).is_some_and(|disk| disk.has(BlockId(block.block), block.crc))
        };
        // A block that has not been written yet does not count as lost.
        let may_come = |block: &pb::Block| {
            let disk = disks.get(&block.block_service).filter(|disk| !disk.lost);
            let to_come = |disk: &Disk| {
                let block = BlockId(block.block);
                // A block that was written and then damaged may be missing from the index after its disk
                // restarts.
                !disk.holds(block) && !disk.damaged.contains(&block)
            };
            disk.is_some_and(|disk| to_come(disk) || is_right(block))
        };
        let mut edens = BTreeMap::new();
        let mut spans = BTreeMap::new();
        for (key, value) in rows {
            match Key::parse(&key) {
                Some(Key::Eden(file)) => edens.extend(pb::EdenRow::decode(value).ok().map(|row| (file, row))),
                Some(Key::Span(file, _)) => {
                    let span = pb::Span::decode(value).ok();
                    spans.extend(span.map(|span| ((file, span.offset), span)));
                }
                _ => {}
            }
        }
        let expired = |file: &InodeId| edens.get(file).is_some_and(|row: &pb::EdenRow| row.expired);
        let mut at = BTreeMap::new();
        for ((file, offset), span) in &spans {
            let Some(blocks) = span.blocks.as_ref().filter(|_| !expired(file)) else { continue };
            at.insert((*file, *offset), self.spans.len());
            self.add_span(blocks, is_right);
        }
        for row in edens.values().filter(|row| !row.expired) {
            if let Some(pb::ReservedLayout { data, parity, .. }) = row.reserved {
                // The CRCs of reserved blocks are not known yet.
                let is_well = |block: &pb::Block| {
                    let disk = disks.get(&block.block_service);
                    disk.is_some_and(|disk| !disk.lost && !disk.damaged.contains(&BlockId(block.block)))
                };
                self.add_span(
                    &pb::Blocks { data, parity, blocks: row.garbage.clone(), ..Default::default() },
                    is_well,
                );
            }
            let Some(blocks) = row.pending.as_ref().and_then(|span| span.blocks.as_ref()) else { continue };
            let Some(replacement) = &row.replacement else {
                self.add_span(blocks, may_come);
                continue;
            };
            let Some(&span) = at.get(&(InodeId(replacement.file), replacement.offset)) else { continue };
            for (copy, &index) in blocks.blocks.iter().zip(&replacement.indexes) {
                self.add_block(span, index as usize, copy, may_come(copy));
            }
        }
    }

    fn add_span(&mut self, blocks: &pb::Blocks, is_right: impl Fn(&pb::Block) -> bool) {
        let span = self.spans.len();
        let bad = vec![false; blocks.blocks.len()];
        self.spans.push(SpanRedundancy { left: blocks.parity as isize, bad });
        for (index, block) in blocks.blocks.iter().enumerate() {
            self.add_block(span, index, block, is_right(block));
        }
    }

    fn add_block(&mut self, span: usize, index: usize, block: &pb::Block, is_right: bool) {
        self.of_block.entry((block.block_service, block.block)).or_default().push((span, index));
        if !is_right {
            self.spoil(span, index);
        }
    }

    fn spoil(&mut self, span: usize, index: usize) {
        let span = &mut self.spans[span];
        if let Some(bad) = span.bad.get_mut(index)
            && !std::mem::replace(bad, true)
        {
            span.left -= 1;
        }
    }

    /// Returns whether all of these blocks can be lost together, and if so counts them as lost.
    fn take(&mut self, at: Vec<(usize, usize)>) -> bool {
        let mut needed: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (span, index) in at {
            let indexes = needed.entry(span).or_default();
            if !self.spans[span].bad.get(index).copied().unwrap_or(true) && !indexes.contains(&index) {
                indexes.push(index);
            }
        }
        if needed.iter().any(|(&span, indexes)| indexes.len() as isize > self.spans[span].left) {
            return false;
        }
        for (span, indexes) in needed {
            indexes.into_iter().for_each(|index| self.spoil(span, index));
        }
        true
    }

    /// Returns the blocks of spans that are on a disk, or may be soon.
    pub fn blocks_on(&self, service: u64) -> impl Iterator<Item = BlockId> {
        self.of_block.range((service, 0)..=(service, u64::MAX)).map(|(&(_, block), _)| BlockId(block))
    }

    /// Returns whether every span tolerates the loss of this block, and if so counts it as lost.
    pub fn take_block(&mut self, service: u64, block: BlockId) -> bool {
        let at = self.of_block.get(&(service, block.0)).cloned().unwrap_or_default();
        self.take(at)
    }

    /// Returns whether every span tolerates the loss of all blocks that are on a disk, or may be soon. If so,
    /// counts them as lost.
    pub fn take_disk(&mut self, service: u64) -> bool {
        let blocks = self.of_block.range((service, 0)..=(service, u64::MAX));
        let at = blocks.flat_map(|(_, at)| at).copied().collect();
        self.take(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(service: u64) -> pb::Block {
        pb::Block { block_service: service, block: service + 100, ..pb::Block::default() }
    }

    #[test]
    fn losses_are_limited_to_what_parity_tolerates() {
        let mut redundancy = Redundancy::default();
        let span = |from: u64| pb::Blocks {
            data: 2,
            parity: 1,
            blocks: (from..from + 3).map(block).collect(),
            ..pb::Blocks::default()
        };
        redundancy.add_span(&span(1), |_| true);
        redundancy.add_span(&span(2), |block| block.block_service != 4);
        // A copy of the first span's first block is being written to disk 9.
        redundancy.add_block(0, 0, &block(9), true);
        assert!(!redundancy.take_disk(2), "the second span has lost its parity");
        assert!(redundancy.take_disk(4), "what is on it is lost already");
        assert!(redundancy.take_block(9, BlockId(109)));
        assert!(redundancy.take_disk(1), "it is the same block");
        assert!(!redundancy.take_disk(3));
        assert!(redundancy.take_disk(77), "nothing is on it");
        // A healthy block whose copy is lost must be spared, because the span may have no redundancy left
        // without it.
        let mut redundancy = Redundancy::default();
        redundancy.add_span(&span(1), |block| block.block_service != 2);
        redundancy.add_block(0, 0, &block(9), false);
        assert!(!redundancy.take_block(1, BlockId(101)));
        assert!(!redundancy.take_disk(1));
    }
}
