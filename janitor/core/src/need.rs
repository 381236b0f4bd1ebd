//! Determines the repair work that one span needs (JA-1, JA-3).

use std::collections::BTreeSet;

use eggs_proto::{BlockId, BlockServiceId, pb};

use crate::disks::{Disks, Presence};
use crate::queue::Urgency;

/// The repair work for one span.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Need {
    /// Indexes of the blocks to rebuild from the other blocks.
    pub rebuild: Vec<u32>,
    /// Indexes of the blocks to copy.
    pub copy: Vec<u32>,
    /// Indexes of the blocks that are offline and may come back. These blocks are left where they are.
    pub away: Vec<u32>,
    /// The span's parity minus the number of unavailable blocks. A negative value means that the span is
    /// unreadable.
    pub redundancy: i32,
    /// Number of parity blocks, which is how many blocks the span can be read without.
    pub parity: u32,
    /// Size of one block in bytes.
    pub block_bytes: u64,
    /// Whether to drop the span's copy in a bucket, because the copy is bad, or because the bucket is being
    /// emptied and the disks have all blocks. The `cloud` policy then creates a new copy.
    pub drops_copy: bool,
}

impl Need {
    /// Determines what a span needs. `bad` contains blocks that are known to be missing or damaged although
    /// their disk is online.
    pub fn of(span: &pb::Span, disks: &Disks, bad: &BTreeSet<(BlockServiceId, BlockId)>) -> Need {
        let part = |block: &pb::Block| {
            let service = BlockServiceId(block.block_service);
            let id = BlockId(block.block);
            let wanted_away = disks.get(service).is_none_or(crate::Disk::to_be_emptied);
            match disks.presence(service) {
                // A bad block on an offline disk will still be bad when the disk returns, so rebuild it now.
                _ if bad.contains(&(service, id)) => BlockCondition::Lost,
                Presence::Gone => BlockCondition::Lost,
                Presence::Away => BlockCondition::Away,
                Presence::Here if wanted_away => BlockCondition::ToMove,
                Presence::Here => BlockCondition::Good,
            }
        };
        let need = Need::with(span, part);
        let drops_copy = match span.copy_block().map(part) {
            Some(BlockCondition::Lost) => true,
            Some(BlockCondition::ToMove) => need.rebuild.is_empty() && need.away.is_empty(),
            _ => false,
        };
        Need { drops_copy, ..need }
    }

    /// Returns the work needed to move the span's blocks off an online disk.
    pub fn to_leave(span: &pb::Span, disks: &Disks, service: BlockServiceId) -> Need {
        Need::with(span, |block| match disks.presence(BlockServiceId(block.block_service)) {
            Presence::Here if block.block_service == service.0 => BlockCondition::ToMove,
            Presence::Here => BlockCondition::Good,
            Presence::Away | Presence::Gone => BlockCondition::Away,
        })
    }

    fn with(span: &pb::Span, part: impl Fn(&pb::Block) -> BlockCondition) -> Need {
        let Some(blocks) = &span.blocks else { return Need { redundancy: i32::MAX, ..Need::default() } };
        let mut need = Need {
            parity: blocks.parity,
            block_bytes: u64::from(blocks.stripes) * u64::from(blocks.cell_size),
            ..Need::default()
        };
        for (index, block) in (0u32..).zip(&blocks.blocks) {
            match part(block) {
                BlockCondition::Good => {}
                BlockCondition::ToMove => need.copy.push(index),
                BlockCondition::Away => need.away.push(index),
                BlockCondition::Lost => need.rebuild.push(index),
            }
        }
        let missing = i64::try_from(need.rebuild.len() + need.away.len()).unwrap_or(i64::MAX);
        let left = i64::from(blocks.parity).saturating_sub(missing);
        need.redundancy = i32::try_from(left).unwrap_or(if left < 0 { i32::MIN } else { i32::MAX });
        need
    }

    /// Returns whether there is any work to do.
    pub fn any(&self) -> bool {
        !self.rebuild.is_empty() || !self.copy.is_empty() || self.drops_copy
    }

    /// Returns whether more blocks are unavailable than the parity covers, so that nothing can be rebuilt
    /// now.
    pub fn lost(&self) -> bool {
        self.redundancy < 0
    }

    /// Returns the blocks to replace, lost ones first.
    pub fn replace(&self) -> impl Iterator<Item = u32> {
        self.rebuild.iter().chain(&self.copy).copied()
    }

    /// Returns candidate sets of blocks to replace in one step. The caller uses the first set for which there
    /// is space.
    ///
    /// The candidates are all blocks, then only the blocks to rebuild, then each single block, so that a span
    /// without redundancy regains some. `only_copies` means that nothing can be rebuilt.
    pub fn steps(&self, only_copies: bool) -> Vec<Vec<u32>> {
        let rebuild = if only_copies { &[][..] } else { &self.rebuild };
        let all: Vec<u32> = rebuild.iter().chain(&self.copy).copied().collect();
        let ones = all.iter().map(|&index| vec![index]).collect::<Vec<_>>();
        let mut steps = Vec::new();
        for step in [vec![all, rebuild.to_vec()], ones].concat() {
            if !step.is_empty() && !steps.contains(&step) {
                steps.push(step);
            }
        }
        steps
    }

    /// Returns the number of bytes that will be written.
    pub fn bytes(&self) -> u64 {
        self.block_bytes.saturating_mul((self.rebuild.len() + self.copy.len()) as u64)
    }

    /// Returns the urgency of the repair relative to others (JA-2). `no_room` means that an earlier attempt
    /// found no free space.
    pub fn urgency(&self, no_room: bool) -> Urgency {
        let only_to_move = self.rebuild.is_empty();
        Urgency { lost: self.lost(), no_room, redundancy: self.redundancy, only_to_move }
    }
}

enum BlockCondition {
    Good,
    ToMove,
    Away,
    Lost,
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{DECOMMISSIONED, LOST, STALE};
    use proptest::prelude::*;

    use super::*;
    use crate::disks::tests::{disks, span as copies};

    fn span(data: u32, parity: u32) -> pb::Span {
        let span = copies(&(1..=u64::from(data + parity)).collect::<Vec<_>>());
        let blocks = pb::Blocks { data, parity, stripes: 2, cell_size: 4096, ..span.blocks.unwrap() };
        pb::Span { blocks: Some(blocks), ..span }
    }

    #[test]
    fn lost_blocks_are_rebuilt_drained_ones_copied_and_offline_ones_kept() {
        let disks = disks(&[0, DECOMMISSIONED, STALE, DECOMMISSIONED | LOST, 0, 0]);
        let need = Need::of(&span(3, 3), &disks, &BTreeSet::new());
        assert_eq!((&need.rebuild[..], &need.copy[..], &need.away[..]), (&[3][..], &[1][..], &[2][..]));
        assert_eq!((need.redundancy, need.lost(), need.bytes()), (1, false, 2 * 2 * 4096));
        assert_eq!(need.replace().collect::<Vec<_>>(), [3, 1]);
        let bad = BTreeSet::from([(BlockServiceId(1), BlockId(100)), (BlockServiceId(9), BlockId(101))]);
        let need = Need::of(&span(3, 3), &disks, &bad);
        assert_eq!((&need.rebuild[..], need.redundancy), (&[0, 3][..], 0), "a reader has found it damaged");
    }

    #[test]
    fn replacement_falls_back_to_smaller_sets_of_blocks() {
        let need = Need { rebuild: vec![3, 5], copy: vec![0], ..Need::default() };
        assert_eq!(need.steps(false), [vec![3, 5, 0], vec![3, 5], vec![3], vec![5], vec![0]]);
        assert_eq!(need.steps(true), [[0]]);
        let one = Need { rebuild: vec![2], ..Need::default() };
        assert_eq!(one.steps(false), [[2]]);
        assert_eq!(one.steps(true), Vec::<Vec<u32>>::new());
        let copies = Need { copy: vec![1, 2], ..Need::default() };
        assert_eq!(copies.steps(false), [vec![1, 2], vec![1], vec![2]]);
    }

    #[test]
    fn a_span_without_blocks_needs_nothing() {
        let need = Need::of(&pb::Span::default(), &Disks::default(), &BTreeSet::new());
        assert!(!need.any() && !need.lost());
    }

    #[test]
    fn leaving_a_full_disk_copies_only_its_blocks() {
        let need = Need::to_leave(&span(2, 1), &disks(&[0, 0, STALE]), BlockServiceId(2));
        assert_eq!((&need.copy[..], &need.rebuild[..], &need.away[..]), (&[1][..], &[][..], &[2][..]));
        let need = Need::to_leave(&span(2, 1), &disks(&[0, STALE, 0]), BlockServiceId(2));
        assert!(!need.any(), "it cannot be read now");
    }

    proptest! {
        /// JA-1, JA-3: every block is in at most one list, and a span is lost exactly if it misses more
        /// blocks than its parity.
        #[test]
        fn every_block_is_classified_once(data in 1u32..17, parity in 0u32..17, bits in prop::collection::vec(0u32..32, 32)) {
            let span = span(data, parity);
            let disks = disks(&bits);
            let need = Need::of(&span, &disks, &BTreeSet::new());
            let all: Vec<u32> = need.rebuild.iter().chain(&need.copy).chain(&need.away).copied().collect();
            let distinct: BTreeSet<u32> = all.iter().copied().collect();
            prop_assert_eq!(distinct.len(), all.len());
            for index in 0..data + parity {
                let disk = disks.get(BlockServiceId(u64::from(index) + 1)).unwrap();
                prop_assert_eq!(need.replace().any(|i| i == index), disk.to_be_emptied());
            }
            let missing = need.rebuild.len() + need.away.len();
            prop_assert_eq!(need.lost(), missing > parity as usize);
        }
    }
}
