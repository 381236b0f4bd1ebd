//! Finds under-spread spans, and decides which blocks to move where to improve them (JA-8).
//!
//! A span's blocks should be on different disks in different failure domains. If a cluster has fewer domains
//! than a span has blocks, the blocks should be spread evenly. The distance from that goal is the number of
//! pairs of blocks that share a domain. A move takes a block from a domain with `n` blocks to one with at
//! most `n - 2`, which removes `n - 1` pairs and adds at most `n - 2`. Whichever of the target disks the
//! shard picks, the number of pairs falls, so the process terminates. Nothing moves once no two domains
//! differ by two blocks.
//!
//! Drives with several disks are then evened out in the same way, as long as that creates no pair in a
//! domain.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use eggs_proto::text::thousands;
use eggs_proto::{BlockId, BlockServiceId, pb};

use crate::disks::{Disk, Disks};
use crate::need::Need;
use crate::passes::{has_room, is_movable};
use crate::rebalance::fullness;

/// A disk or failure domain that several blocks of a span share, although they should not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedPart<'a> {
    Disk(BlockServiceId),
    FailureDomain(&'a str),
}

/// Returns why a span is under-spread: a disk, or otherwise a failure domain, that has several of its blocks,
/// together with their indexes. Returns `None` if the span is not under-spread. Unknown disks, for which
/// `domain_of` returns `None`, are not considered to share a domain.
pub fn shared<'a>(
    blocks: &pb::Blocks,
    domain_of: impl Fn(BlockServiceId) -> Option<&'a str>,
) -> Option<(SharedPart<'a>, Vec<usize>)> {
    let mut places: BTreeMap<SharedPart<'a>, Vec<usize>> = BTreeMap::new();
    for (index, block) in blocks.blocks.iter().enumerate() {
        let disk = BlockServiceId(block.block_service);
        let domain = domain_of(disk).map(SharedPart::FailureDomain);
        for place in domain.into_iter().chain([SharedPart::Disk(disk)]) {
            places.entry(place).or_default().push(index);
        }
    }
    // The map is sorted, so disks come before failure domains.
    places.into_iter().find(|(_, there)| there.len() > 1)
}

fn domain_of(disks: &Disks, disk: BlockServiceId) -> Option<&str> {
    disks.get(disk).map(|disk| &disk.failure_domain[..])
}

/// A block to move, and the disks that it may move to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockMove {
    pub need: Need,
    /// The target disks, sorted by id. Never empty.
    pub to: Vec<BlockServiceId>,
}

/// Returns a move that improves the spread of a span. Returns `None` if no move does, if the span needs
/// repair first, or if some of its blocks are unavailable. `bad` contains blocks that are known or reported
/// to be missing or damaged although their disk is online.
pub fn step(span: &pb::Span, disks: &Disks, bad: &BTreeSet<(BlockServiceId, BlockId)>) -> Option<BlockMove> {
    let need = Need::of(span, disks, bad);
    if need.any() || !need.away.is_empty() {
        return None;
    }
    let blocks = &span.blocks.as_ref()?.blocks;
    let shape = disks.shape(span)?;
    if !shape.is_under_spread() || disks.hardware().needs_crowding(&shape) {
        return None;
    }
    let domain = |disk: u64| domain_of(disks, BlockServiceId(disk));
    let mut in_domain = BTreeMap::<&str, usize>::new();
    for block in blocks {
        *in_domain.entry(domain(block.block_service)?).or_default() += 1;
    }
    let in_domain = |disk: u64| domain(disk).and_then(|domain| in_domain.get(domain).copied()).unwrap_or(0);
    let on_drive = |disk: u64| disks.on_drive(blocks, disk);
    let best_move = |crowd: &dyn Fn(u64) -> usize, allows: &dyn Fn(u64, u64) -> bool| {
        let holders = (0u32..).zip(blocks.iter().map(|block| block.block_service));
        // On a tie, pick the last block, so that parity moves rather than data.
        let (index, from) = holders.max_by_key(|&(index, disk)| (crowd(disk), on_drive(disk), index))?;
        let giver = disks.get(BlockServiceId(from))?;
        let takes = |to: u64, disk: &Disk| {
            disk.storage_class == span.storage_class
                && blocks.iter().all(|block| block.block_service != to)
                && (on_drive(to) == 0 || !shape.is_fitted())
                && crowd(to) + 2 <= crowd(from)
                && allows(from, to)
                && fits(disk, giver, need.block_bytes)
        };
        let to = disks.iter().filter(|&(id, disk)| takes(id.0, disk)).map(|(id, _)| id).collect::<Vec<_>>();
        (!to.is_empty()).then(|| BlockMove { need: Need { copy: vec![index], ..need.clone() }, to })
    };
    let makes_no_pair = |from, to| domain(from) == domain(to) || in_domain(to) < in_domain(from);
    best_move(&in_domain, &|_, _| true).or_else(|| best_move(&on_drive, &makes_no_pair))
}

/// Returns whether `disk` has space for a block. A disk that is down to its reserve keeps the reserve for new
/// blocks, unless the source disk is at least as full. Spreading must be allowed to fill a disk right up to
/// its reserve, or the disk would count as having free space forever.
fn fits(disk: &Disk, from: &Disk, block_bytes: u64) -> bool {
    let is_emptier = disk.takes_blocks() && fullness(disk) <= fullness(from);
    disk.available_bytes >= block_bytes && (has_room(disk) || is_emptier)
}

/// Returns whether the loss of one failure domain would lose the span.
pub fn is_exposed(span: &pb::Span, disks: &Disks) -> bool {
    disks.shape(span).is_some_and(|shape| shape.is_exposed())
}

/// Counts of the spans that have blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub spans: u64,
    /// The numbers of under-spread spans. An `exposed` span would be lost with one failure domain, and a
    /// `crowded` one would not. See [`spread`].
    pub crowded: u64,
    pub exposed: u64,
    /// The spans that can be spread better now, or get a better layout.
    pub movable: u64,
}

impl Tally {
    /// Builds the tally from the shards' counts.
    pub fn of(counts: &pb::SpanCounts, disks: &Disks) -> Tally {
        let mut tally = Tally::default();
        for (shape, spans) in
            counts.shapes.iter().filter_map(|count| Some((count.shape.as_ref()?, count.spans)))
        {
            tally.count(shape, spans, is_movable(shape, disks));
        }
        tally
    }

    /// Counts a span that the janitor has read, after moving its blocks if that was possible.
    pub fn add(&mut self, span: &pb::Span, disks: &Disks) {
        if let Some(shape) = disks.shape(span) {
            self.count(&shape, 1, false);
        }
    }

    fn count(&mut self, shape: &pb::Shape, spans: u64, is_movable: bool) {
        let add = |sum: &mut u64, counts: bool| *sum = sum.saturating_add(if counts { spans } else { 0 });
        add(&mut self.spans, true);
        add(&mut self.crowded, shape.is_under_spread() && !shape.is_exposed());
        add(&mut self.exposed, shape.is_exposed());
        add(&mut self.movable, is_movable);
    }

    pub fn under_spread(&self) -> u64 {
        self.crowded.saturating_add(self.exposed)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [spans, crowded, exposed, movable] =
            [self.spans, self.crowded, self.exposed, self.movable].map(thousands);
        write!(f, "spans: {exposed} exposed and {crowded} crowded of {spans}")?;
        match self.movable {
            0 => Ok(()),
            _ => write!(f, "; {movable} can be spread now"),
        }
    }
}

// Names kept for compatibility with 0.2.0.
#[doc(hidden)]
pub use self::{BlockMove as Step, SharedPart as Place};

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{DECOMMISSIONED, LOST, NO_WRITE, STALE};
    use proptest::prelude::*;

    use super::*;
    use crate::disks::tests::{disk, numbered, span};

    /// Returns disks in the given domains, numbered from 1.
    fn disks(domains: &[(&str, u32)]) -> Disks {
        numbered(domains.iter().map(|(domain, flags)| disk(domain, *flags)))
    }

    fn steps(span: &pb::Span, disks: &Disks) -> Option<(u32, Vec<u64>)> {
        let BlockMove { need, to } = step(span, disks, &BTreeSet::new())?;
        assert_eq!((need.copy.len(), need.rebuild.len()), (1, 0));
        Some((need.copy[0], to.iter().map(|id| id.0).collect()))
    }

    #[test]
    fn blocks_sharing_a_disk_or_domain_are_detected() {
        let disks = disks(&[("a", 0), ("b", 0), ("b", 0)]);
        let shared = |on: &[u64]| shared(span(on).blocks.as_ref().unwrap(), |id| domain_of(&disks, id));
        assert_eq!(shared(&[1, 2]), None);
        assert_eq!(shared(&[1, 9, 8]), None, "where nobody knows");
        assert_eq!(shared(&[1, 2, 3]), Some((SharedPart::FailureDomain("b"), vec![1, 2])));
        assert_eq!(shared(&[3, 1, 2, 1]), Some((SharedPart::Disk(BlockServiceId(1)), vec![1, 3])));
    }

    #[test]
    fn blocks_move_to_unused_domains_and_are_evened_out() {
        let one = [("a", 0); 6];
        let grown = disks(&[&one[..], &[("b", 0), ("b", 0), ("c", 0)]].concat());
        assert_eq!(steps(&span(&[1, 2, 3, 4, 5, 6]), &disks(&one)), None, "a laptop is what it is");
        assert_eq!(steps(&span(&[1, 2, 3, 4, 5, 6]), &grown), Some((5, vec![7, 8, 9])));
        assert_eq!(steps(&span(&[1, 2, 3, 4, 7, 9]), &grown), Some((3, vec![8])));
        assert_eq!(steps(&span(&[1, 2, 3, 7, 8, 9]), &grown), None, "c has no other disk");
        assert_eq!(steps(&span(&[1, 7, 9]), &grown), None);
        assert_eq!(steps(&span(&[7, 1, 1]), &grown), Some((2, vec![9])), "two on a disk");
    }

    #[test]
    fn degraded_spans_and_unsuitable_targets_are_skipped() {
        let at = |flags: u32| disks(&[("a", 0), ("a", flags), ("b", 0)]);
        assert!(steps(&span(&[1, 2]), &at(0)).is_some() && steps(&span(&[1, 2]), &at(NO_WRITE)).is_some());
        for flags in [STALE, LOST, DECOMMISSIONED, DECOMMISSIONED | STALE] {
            assert_eq!(steps(&span(&[1, 2]), &at(flags)), None, "{flags}");
        }
        let bad = BTreeSet::from([(BlockServiceId(2), BlockId(101))]);
        assert_eq!(step(&span(&[1, 2]), &at(0), &bad), None, "somebody has found it damaged");
        assert_eq!(steps(&span(&[1, 9]), &at(0)), None, "its disk is not known");
        let new = |change: &dyn Fn(&mut Disk)| {
            let mut new = disk("b", 0);
            change(&mut new);
            let all = [disk("a", 0), disk("a", 0), new];
            steps(&span(&[1, 2]), &numbered(all))
        };
        assert!(new(&|_| ()).is_some());
        assert_eq!(new(&|disk| disk.flags = NO_WRITE), None);
        assert_eq!(new(&|disk| disk.read_only = true), None);
        assert_eq!(new(&|disk| disk.storage_class = 3), None);
        assert_eq!(new(&|disk| disk.available_bytes = 50), None, "its reserve");
        assert!(new(&|disk| disk.available_bytes = 51).is_some());
        let full = |new: u64| {
            let all = [990, 990, new].map(|filled| Disk { available_bytes: 1000 - filled, ..disk("a", 0) });
            let mut all = all.to_vec();
            all[2].failure_domain = "b".to_owned();
            steps(&span(&[1, 2]), &numbered(all))
        };
        assert!(full(990).is_some() && full(991).is_none(), "no fuller than where it is");
    }

    #[test]
    fn span_is_moved_exactly_when_its_placement_summary_says_it_can_be() {
        let mut span = span(&[1, 2]);
        span.blocks.as_mut().unwrap().cell_size = 10;
        for available_bytes in 40..70 {
            let all = [disk("a", 0), disk("a", 0), Disk { available_bytes, ..disk("b", 0) }];
            let disks = numbered(all);
            let is_movable = is_movable(&shape(&span, &disks), &disks);
            assert_eq!(steps(&span, &disks).is_some(), is_movable, "{available_bytes}");
        }
    }

    #[test]
    fn tally_counts_unevenly_spread_spans_and_those_one_failure_makes_unreadable() {
        let disks = disks(&[("a", 0), ("a", 0), ("b", 0), ("c", STALE)]);
        let mut tally = Tally::default();
        let without_parity = pb::Blocks { data: 2, parity: 0, ..span(&[1, 2]).blocks.unwrap() };
        let without_parity = pb::Span { blocks: Some(without_parity), ..pb::Span::default() };
        for span in [span(&[1, 2]), span(&[1, 3]), span(&[1, 2, 3]), without_parity, pb::Span::default()] {
            tally.add(&span, &disks);
        }
        assert_eq!(tally, Tally { spans: 4, crowded: 2, exposed: 1, movable: 0 });
        let many = Tally { spans: 1_234_567, movable: 1, ..tally };
        assert_eq!(many.to_string(), "spans: 1 exposed and 2 crowded of 1,234,567; 1 can be spread now");
    }

    fn shape(span: &pb::Span, disks: &Disks) -> pb::Shape {
        eggs_proto::spread::shape(span, |disk| domain_of(disks, BlockServiceId(disk))).unwrap().0
    }

    /// Returns the number of block pairs that share a disk, and the number that share a domain.
    fn pairs(span: &pb::Span, disks: &Disks) -> (usize, usize) {
        let blocks = &span.blocks.as_ref().unwrap().blocks;
        let pairs = || {
            let with = |(n, one)| blocks[..n].iter().map(move |other: &pb::Block| (one, other));
            blocks.iter().enumerate().flat_map(with)
        };
        let domain = |block: &pb::Block| domain_of(disks, BlockServiceId(block.block_service)).unwrap();
        let same_disk = pairs().filter(|(a, b)| a.block_service == b.block_service).count();
        (same_disk, pairs().filter(|(a, b)| domain(a) == domain(b)).count())
    }

    proptest! {
        /// JA-9: a shape agrees with the span itself on whether the span can move, and on which failures it
        /// survives.
        #[test]
        fn placement_summary_predicts_movability_and_fault_tolerance(
            domains in prop::collection::vec((0u8..5, prop::bool::weighted(0.1)), 12),
            on in prop::sample::subsequence((1u64..=12).collect::<Vec<_>>(), 1..9),
            parity in 0u32..8,
        ) {
            let names = ["a", "b", "c", "d", "e"];
            let all: Vec<_> = domains.iter().map(|&(n, full)| (names[usize::from(n)], NO_WRITE * u32::from(full))).collect();
            let disks = disks(&all);
            let mut span = span(&on);
            let blocks = span.blocks.as_mut().unwrap();
            blocks.parity = parity.min(blocks.parity);
            blocks.data = on.len() as u32 - blocks.parity;
            let parity = blocks.parity as usize;
            let shape = shape(&span, &disks);
            let is_movable = is_movable(&shape, &disks);
            let moves = step(&span, &disks, &BTreeSet::new()).is_some();
            prop_assert!(is_movable == moves || moves && domains.iter().any(|&(_, full)| full));
            // Each bit of `lost` is a domain.
            let kills = |lost: &u32| on.iter().filter(|&&id| (lost >> domains[id as usize - 1].0) & 1 == 1).count() > parity;
            let fewest = (0u32..32).filter(kills).map(u32::count_ones).min().unwrap();
            prop_assert_eq!((shape.spare_domains() + 1, shape.spare_disks() as usize), (fewest, parity));
        }

        /// JA-8: wherever the shard puts the block, fewer pairs share a domain or a disk, and neither count
        /// rises. At the end, no domain with free space has two blocks fewer than another.
        #[test]
        fn every_move_improves_spread_and_spreading_terminates(
            domains in prop::collection::vec((0u8..6, any::<bool>()), 1..20),
            on in prop::collection::vec(0usize..20, 1..10),
            mut choices: u64,
        ) {
            let names = ["a", "b", "c", "d", "e", "f"];
            let flags = |full: bool| if full { NO_WRITE } else { 0 };
            let all: Vec<_> = domains.iter().map(|&(n, full)| (names[usize::from(n)], flags(full))).collect();
            let disks = disks(&all);
            let count = all.len();
            let mut span = span(&on.iter().map(|n| (n % count) as u64 + 1).collect::<Vec<_>>());
            let mut before = pairs(&span, &disks);
            prop_assert_eq!(shape(&span, &disks).is_under_spread(), before != (0, 0));
            while let Some(BlockMove { need, to }) = step(&span, &disks, &BTreeSet::new()) {
                let to = to[(choices % to.len() as u64) as usize];
                choices = choices.rotate_left(7) ^ 0x9e37;
                span.blocks.as_mut().unwrap().blocks[need.copy[0] as usize].block_service = to.0;
                let now = pairs(&span, &disks);
                prop_assert!(now.0 <= before.0 && now.1 <= before.1 && now != before, "{before:?} {now:?}");
                before = now;
            }
            let holders: Vec<u64> = span.blocks.unwrap().blocks.iter().map(|block| block.block_service).collect();
            let in_domain = |name: &str| holders.iter().filter(|&&id| all[id as usize - 1].0 == name).count();
            let most = names.map(in_domain).into_iter().max().unwrap();
            for (id, (name, flags)) in (1u64..).zip(&all) {
                prop_assert!(*flags != 0 || holders.contains(&id) || in_domain(name) + 2 > most);
            }
        }
    }
}
