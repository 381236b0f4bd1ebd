//! Decides which disks are fuller than the others, and which blocks move where (JA-7).
//!
//! Every janitor computes the same plan from the map, and moves its part of the bytes by choosing among its
//! own files.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::{BlockServiceId, InodeId, ShardId, Time, pb};

use crate::disks::{Disk, Disks, Presence};
use crate::{Share, SpanKey};

/// Rebalancing of a disk starts when it is this much fuller than its class's average, in parts per thousand.
pub const FULLER: u64 = 50;
/// Rebalancing of a disk stops when it is at most this far above the average, in parts per thousand. The gap
/// to `FULLER` prevents oscillation.
pub const RELIEVED: u64 = 10;
/// Maximum number of spans that a janitor moves for one plan, which bounds its memory use.
const SPANS_MAX: usize = 4096;
/// Maximum number of its assigned files that a janitor examines for one rebalancing plan, even if few of them
/// can be moved.
const FILES_MAX: usize = 4 * SPANS_MAX;
/// Minimum time before a disk on which no block could be moved is listed again, unless the target disks or
/// the division of work among janitors change.
const EMPTY_PASS_PAUSE: Duration = Duration::from_secs(3600);

/// A source disk to move blocks from, and the disks that may receive them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub from: BlockServiceId,
    /// The target disks, sorted by id.
    pub to: Vec<BlockServiceId>,
    /// Number of bytes to move. The target disks together have space for this much.
    pub bytes: u64,
}

impl Plan {
    /// Returns the plan's target disks that still accept blocks, or none once the source disk is balanced.
    /// Other janitors move blocks concurrently.
    pub fn takers(&self, disks: &Disks) -> Vec<BlockServiceId> {
        let Some(giver) = disks.get(self.from) else { return Vec::new() };
        let class = classes(disks).remove(&giver.storage_class).unwrap_or_default();
        let mean = mean(&class);
        if fullness(giver) <= mean.saturating_add(RELIEVED) {
            return Vec::new();
        }
        takers(&class, mean).filter(|id| self.to.binary_search(id).is_ok()).collect()
    }
}

/// Returns the disks that take part in rebalancing, by storage class.
fn classes(disks: &Disks) -> BTreeMap<u32, Vec<(BlockServiceId, &Disk)>> {
    let mut classes: BTreeMap<u32, Vec<(BlockServiceId, &Disk)>> = BTreeMap::new();
    for (id, disk) in disks.iter() {
        // A read-only disk's usage is unknown, and blocks moved off it could not be erased there.
        let counts = disk.presence() == Presence::Here && !disk.to_be_emptied() && !disk.read_only;
        if counts && disk.capacity_bytes > 0 {
            classes.entry(disk.storage_class).or_default().push((id, disk));
        }
    }
    classes
}

/// Returns the fullness of a class as a whole.
fn mean(class: &[(BlockServiceId, &Disk)]) -> u64 {
    let filled: u128 = class.iter().map(|(_, disk)| u128::from(disk.filled_bytes())).sum();
    let capacity: u128 = class.iter().map(|(_, disk)| u128::from(disk.capacity_bytes)).sum();
    u64::try_from(filled * 1000 / capacity.max(1)).unwrap_or(u64::MAX)
}

fn takers(class: &[(BlockServiceId, &Disk)], mean: u64) -> impl Iterator<Item = BlockServiceId> {
    class.iter().filter(move |(_, disk)| disk.takes_blocks() && fullness(disk) < mean).map(|(id, _)| *id)
}

/// Returns a plan for the fullest disk that is too full compared with its class. Returns `None` if the disks
/// are balanced, or nothing can move.
pub fn plan(disks: &Disks) -> Option<Plan> {
    let classes = classes(disks);
    let plans = classes.values().filter_map(|class| plan_class(class));
    plans.max_by_key(|(fullness, plan)| (*fullness, std::cmp::Reverse(plan.from))).map(|(_, plan)| plan)
}

fn plan_class(class: &[(BlockServiceId, &Disk)]) -> Option<(u64, Plan)> {
    let mean = mean(class);
    let (from, disk) =
        class.iter().max_by_key(|(id, disk)| (fullness(disk), std::cmp::Reverse(*id))).copied()?;
    let full = fullness(disk);
    if full < mean.saturating_add(FULLER) {
        return None;
    }
    let to: Vec<BlockServiceId> = takers(class, mean).collect();
    if to.is_empty() {
        return None;
    }
    let above = bytes(disk.capacity_bytes, full - mean.saturating_add(RELIEVED));
    let room = class.iter().filter(|(id, _)| to.contains(id));
    let room = room.map(|(_, disk)| bytes(disk.capacity_bytes, mean - fullness(disk)));
    let room = room.fold(0u64, u64::saturating_add);
    Some((full, Plan { from, to, bytes: above.min(room) }))
}

/// A janitor's position in the index of the files on one disk. Each rebalancing plan continues where the last
/// one stopped, so all plans together list the disk once.
#[derive(Debug, Clone, Default)]
pub struct Cursor {
    shard: u8,
    after: InodeId,
    /// Whether a span was chosen since the cursor was last at the beginning.
    has_chosen: bool,
    /// Whether a shard was skipped since the cursor was last at the beginning.
    has_gap: bool,
    empty_pass: Option<EmptyPass>,
}

/// A pass over the whole disk that found no span to move.
#[derive(Debug, Clone)]
struct EmptyPass {
    at: Time,
    plan: Plan,
    share: Share,
    has_gap: bool,
}

/// Chooses the spans that one janitor moves for one plan.
#[derive(Debug)]
pub struct Choice<'a> {
    plan: &'a Plan,
    share: Share,
    cursor: &'a mut Cursor,
    now: Time,
    files: usize,
    is_at_end: bool,
    pub spans: Vec<SpanKey>,
    /// Number of bytes that moving `spans` takes off the disk.
    pub bytes: u64,
}

impl<'a> Choice<'a> {
    pub fn new(plan: &'a Plan, share: Share, cursor: &'a mut Cursor, now: Time) -> Choice<'a> {
        let is_at_end = cursor.empty_pass.as_ref().is_some_and(|last| {
            // While the disks stay as full as they are, the plan stays the same, and listing again would find
            // nothing.
            let is_idle = last.plan == *plan && !last.has_gap;
            last.plan.to == plan.to
                && last.share == share
                && (is_idle || now.since(last.at) < EMPTY_PASS_PAUSE)
        });
        Choice { plan, share, cursor, now, files: 0, is_at_end, spans: Vec::new(), bytes: 0 }
    }

    /// Returns the shard to list, and the file after which to start. Returns `None` once the selection is
    /// complete.
    pub fn next_page(&mut self) -> Option<(ShardId, InodeId)> {
        while !self.is_made() && !self.share.meets(ShardId(self.cursor.shard)) {
            self.end_of_shard();
        }
        (!self.is_made()).then_some((ShardId(self.cursor.shard), self.cursor.after))
    }

    /// Returns whether the spans of a listed file must be read.
    pub fn reads(&self, file: &pb::ServiceFile) -> bool {
        file.published && self.share.has_some_of(file)
    }

    /// Chooses among the spans of the next file accepted by [`reads`](Choice::reads).
    pub fn offer(&mut self, file: &pb::ServiceFile, spans: &[pb::Span], disks: &Disks) {
        let Plan { from, to, .. } = self.plan;
        for span in spans {
            let Some(blocks) = &span.blocks else { continue };
            let is_there = blocks.blocks.iter().any(|block| block.block_service == from.0);
            let is_own = is_there && self.share.has_span(file, span.offset);
            if is_own && !self.is_made() && can_move(span, disks, *from, to) {
                self.bytes =
                    self.bytes.saturating_add(u64::from(blocks.stripes) * u64::from(blocks.cell_size));
                self.spans.push(SpanKey { file: InodeId(file.file), offset: span.offset });
                self.cursor.has_chosen = true;
            }
        }
        self.files += 1;
        self.cursor.after = InodeId(file.file);
    }

    /// Moves on after all files of a page were offered.
    pub fn end_of_page(&mut self, page: &pb::ListServiceFilesReply) {
        match page.files.last().filter(|_| page.more) {
            Some(last) => self.cursor.after = InodeId(last.file),
            None => self.end_of_shard(),
        }
    }

    /// Skips the rest of a shard that does not reply.
    pub fn skip_shard(&mut self) {
        self.cursor.has_gap = true;
        self.end_of_shard();
    }

    /// Advances the cursor to the next shard. After the last shard, the next rebalancing plan begins with the
    /// first shard.
    fn end_of_shard(&mut self) {
        if let Some(next) = self.cursor.shard.checked_add(1) {
            (self.cursor.shard, self.cursor.after) = (next, InodeId::NULL);
            return;
        }
        let Cursor { has_chosen, has_gap, .. } = *self.cursor;
        let empty_pass = (!has_chosen).then(|| EmptyPass {
            at: self.now,
            plan: self.plan.clone(),
            share: self.share,
            has_gap,
        });
        *self.cursor = Cursor { empty_pass, ..Cursor::default() };
        self.is_at_end = true;
    }

    pub fn is_made(&self) -> bool {
        let is_enough = self.bytes >= self.share.part_of(self.plan.bytes);
        self.is_at_end || is_enough || self.spans.len() >= SPANS_MAX || self.files >= FILES_MAX
    }
}

/// Returns whether a span's block can move from the disk `from` to one of the disks in `to`. The target must
/// have no block of the span, and the block must not end up sharing its failure domain or drive with more of
/// the span's blocks than now (JA-7).
pub fn can_move(span: &pb::Span, disks: &Disks, from: BlockServiceId, to: &[BlockServiceId]) -> bool {
    let blocks = span.blocks.as_ref().map_or(&[][..], |blocks| &blocks.blocks);
    let domain = |id: BlockServiceId| disks.get(id).map(|disk| &disk.failure_domain);
    let sharing = |id: BlockServiceId| {
        let holders = blocks.iter().map(|block| BlockServiceId(block.block_service));
        holders.filter(|&holder| domain(holder) == domain(id)).count()
    };
    let holds = |id: BlockServiceId| blocks.iter().any(|block| block.block_service == id.0);
    let is_fitted = span.blocks.as_ref().is_some_and(|blocks| blocks.fit() != pb::Fit::Exact);
    let on_drive_max = if is_fitted { 1 } else { disks.on_drive(blocks, from.0) };
    to.iter().any(|&id| {
        !holds(id)
            && disks.on_drive(blocks, id.0) < on_drive_max
            && (domain(id) == domain(from) || sharing(id) < sharing(from))
    })
}

/// Returns how full a disk is, in parts per thousand.
pub fn fullness(disk: &Disk) -> u64 {
    let part = u128::from(disk.filled_bytes()) * 1000 / u128::from(disk.capacity_bytes.max(1));
    u64::try_from(part).unwrap_or(u64::MAX)
}

fn bytes(capacity: u64, parts: u64) -> u64 {
    u64::try_from(u128::from(capacity) * u128::from(parts) / 1000).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use eggs_proto::flags::{DECOMMISSIONED, LOST, NO_WRITE};
    use proptest::prelude::*;

    use super::*;
    use crate::disks::tests::{disk, numbered, span};

    fn disks(filled: &[(u64, u32)]) -> Disks {
        numbered(filled.iter().map(|&(filled, flags)| {
            let available_bytes = 1_000_000 - filled * 1000;
            Disk { capacity_bytes: 1_000_000, available_bytes, ..disk("a", flags) }
        }))
    }

    #[test]
    fn a_new_disk_takes_from_the_fullest() {
        let plan = plan(&disks(&[(600, 0), (620, 0), (580, 0), (0, 0)])).unwrap();
        assert_eq!((plan.from, &plan.to[..]), (BlockServiceId(2), &[BlockServiceId(4)][..]));
        assert_eq!(plan.bytes, 160_000);
    }

    #[test]
    fn no_plan_if_balanced_or_no_disk_accepts_blocks() {
        assert_eq!(plan(&disks(&[(600, 0), (620, 0), (580, 0)])), None);
        assert_eq!(plan(&disks(&[(600, 0), (600, 0), (0, LOST)])), None);
        assert_eq!(plan(&disks(&[(600, 0), (600, 0), (0, DECOMMISSIONED)])), None);
        assert_eq!(plan(&disks(&[(600, 0), (600, 0), (0, NO_WRITE)])), None, "nobody takes");
        assert_eq!(plan(&Disks::default()), None);
    }

    #[test]
    fn read_only_disk_is_excluded_from_rebalancing_and_the_mean() {
        let read_only = Disk { read_only: true, ..disk("a", 0) };
        let read_only = Disk { capacity_bytes: 1_000_000, available_bytes: 0, ..read_only };
        let with = |filled: &[(u64, u32)]| -> Disks {
            let others = disks(filled);
            let others = others.iter().map(|(id, disk)| (id, disk.clone()));
            others.chain([(BlockServiceId(9), read_only.clone())]).collect()
        };
        assert_eq!(plan(&with(&[(600, 0), (620, 0), (580, 0)])), None);
        let even = disks(&[(600, 0), (620, 0), (580, 0), (0, 0)]);
        assert_eq!(plan(&with(&[(600, 0), (620, 0), (580, 0), (0, 0)])), plan(&even));
    }

    #[test]
    fn moves_never_put_more_blocks_of_a_span_in_one_failure_domain() {
        let disks = numbered(["a", "a", "b", "b", "c"].map(|domain| disk(domain, 0)));
        let can = |holding: &[u64], from: u64, to: &[u64]| {
            let to: Vec<BlockServiceId> = to.iter().copied().map(BlockServiceId).collect();
            can_move(&span(holding), &disks, BlockServiceId(from), &to)
        };
        assert!(!can(&[1, 3], 3, &[2]), "the other block is in that domain");
        assert!(can(&[1, 3], 3, &[2, 5]) && can(&[1, 3], 3, &[4]));
        assert!(can(&[1, 3, 4], 3, &[2]), "it shares one with as many already");
        assert!(!can(&[1, 3], 3, &[1]), "nor two on one disk");
        assert!(!can(&[1, 3], 3, &[]));
    }

    /// Runs the selection as a janitor does, on disk 1 with `files` files in shard 9. Each file has a block
    /// of 100 bytes there, and one on `beside`. Returns the chosen spans and the number of listed files.
    fn choose(mut choice: Choice<'_>, files: u64, beside: u64) -> (Vec<SpanKey>, usize) {
        let blocks = [1, beside].map(|block_service| pb::Block { block_service, ..Default::default() });
        let blocks = pb::Blocks { blocks: blocks.to_vec(), stripes: 1, cell_size: 100, ..Default::default() };
        let spans = [pb::Span { blocks: Some(blocks), ..Default::default() }];
        let all = disks(&[(0, 0); 4]);
        let mut listed = 0;
        'pages: while let Some((shard, after)) = choice.next_page() {
            let counters = (after.counter() + 1..=files).filter(|_| shard.0 == 9).take(100);
            let ids = counters.map(|counter| InodeId::new(eggs_proto::InodeType::File, shard, counter).0);
            let file = |file| pb::ServiceFile { file, blocks: 1, published: true, ..Default::default() };
            let files: Vec<_> = ids.map(file).collect();
            let page = pb::ListServiceFilesReply { more: files.len() == 100, files };
            listed += page.files.len();
            for file in &page.files {
                if choice.reads(file) {
                    choice.offer(file, &spans, &all);
                }
                if choice.is_made() {
                    break 'pages;
                }
            }
            choice.end_of_page(&page);
        }
        (choice.spans, listed)
    }

    fn to_fourth(bytes: u64) -> Plan {
        Plan { from: BlockServiceId(1), to: vec![BlockServiceId(4)], bytes }
    }

    #[test]
    fn janitors_together_move_the_planned_bytes_with_little_listing() {
        let plan = to_fourth(60_000);
        for count in [1, 3, 6] {
            let mut cursors = vec![Cursor::default(); count as usize];
            let mut chosen = BTreeSet::new();
            for plans in 1..=3 {
                for (index, cursor) in (0..).zip(&mut cursors) {
                    let choice = Choice::new(&plan, Share::new(index, count), cursor, Time(1));
                    let (spans, listed) = choose(choice, 100_000, 2);
                    assert!(listed <= 1000, "{listed} files were listed for {} spans", spans.len());
                    chosen.extend(spans);
                }
                assert_eq!(chosen.len(), 600 * plans, "no span twice, and no more than was asked for");
            }
        }
    }

    #[test]
    fn disk_without_movable_spans_is_listed_once_in_batches() {
        let plan = to_fourth(60_000);
        let mut cursor = Cursor::default();
        let files = 40_000;
        let mut listed =
            |plan: &Plan, now| choose(Choice::new(plan, Share::ALL, &mut cursor, now), files, 4).1;
        let plans = [(); 5].map(|()| listed(&plan, Time(1)));
        assert!(plans.iter().all(|&listed| listed < FILES_MAX + 100) && plans[3..] == [0, 0], "{plans:?}");
        assert!(plans.iter().sum::<usize>() >= files as usize);
        let fuller = to_fourth(70_000);
        let later = Time(1).saturating_add(EMPTY_PASS_PAUSE);
        assert_eq!(listed(&plan, later), 0, "the cluster is idle");
        assert_eq!(listed(&fuller, Time(1)), 0, "too soon");
        assert!(listed(&fuller, later) > 0);
        assert!(
            listed(&Plan { to: vec![BlockServiceId(3)], ..plan }, Time(1)) > 0,
            "another disk takes blocks"
        );
    }

    #[test]
    fn a_disk_is_listed_again_if_a_shard_did_not_answer() {
        let plan = to_fourth(60_000);
        let mut cursor = Cursor::default();
        let mut choice = Choice::new(&plan, Share::ALL, &mut cursor, Time(1));
        choice.skip_shard();
        choose(choice, 10, 4);
        let mut listed = |now| choose(Choice::new(&plan, Share::ALL, &mut cursor, now), 10, 4).1;
        assert_eq!([Time(1), Time(1).saturating_add(EMPTY_PASS_PAUSE)].map(&mut listed), [0, 10]);
    }

    #[test]
    fn a_plan_ends_when_other_janitors_have_done_the_rest() {
        let plan = plan(&disks(&[(900, 0), (600, 0), (300, 0), (200, 0)])).unwrap();
        let takers = |filled: [u64; 4]| plan.takers(&disks(&filled.map(|filled| (filled, 0))));
        assert_eq!(takers([900, 600, 300, 200]), plan.to);
        assert_eq!(takers([700, 600, 500, 200]), [BlockServiceId(4)]);
        assert_eq!(takers([510, 600, 450, 440]), []);
    }

    proptest! {
        /// JA-7: executing plans terminates, and no plan makes a target disk fuller than the source.
        #[test]
        fn rebalancing_terminates(mut filled in prop::collection::vec(0u64..=1000, 2..12)) {
            for _ in 0..200 {
                let all: Vec<(u64, u32)> = filled.iter().map(|&filled| (filled, 0)).collect();
                let Some(plan) = plan(&disks(&all)) else { return Ok(()) };
                prop_assert!(plan.bytes > 0);
                let from = plan.from.0 as usize - 1;
                // The emptiest target disk receives the bytes.
                let to = plan.to.iter().map(|id| id.0 as usize - 1).min_by_key(|&at| filled[at]).unwrap();
                let parts = (plan.bytes / 1000).clamp(1, (filled[from] - filled[to]).div_ceil(2));
                filled[from] -= parts;
                filled[to] += parts;
                prop_assert!(filled[to] <= filled[from] + 1);
            }
            prop_assert!(false, "it does not come to rest: {filled:?}");
        }
    }
}
