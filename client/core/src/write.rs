//! Writes the blocks of one span: all at once, and a block that fails or whose host is silent is placed again (CL-4, CL-5,
//! CL-20).
//!
//! The driver calls [`WriteSpan::poll`] until it returns nothing, does what each step says, and reports the
//! result.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::{BlockId, BlockServiceId, pb};

use crate::encode::{Encoded, encode};
use crate::layout::Storage;

/// How many times blocks of one span are placed again before the span is given up.
pub const REPLACE_ROUNDS_MAX: u32 = 8;
/// Longest certificate or proof believed.
const MAC_BYTES_MAX: usize = 64;

/// A block that should be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBlock {
    pub index: usize,
    /// Counts the placements of this block. Return it with the outcome.
    pub attempt: u32,
    pub service: BlockServiceId,
    pub block: BlockId,
    pub size: u32,
    pub crc: u32,
    pub certificate: Bytes,
}

impl WriteBlock {
    /// A block at the place that the shard has chosen.
    pub fn placed(placed: &pb::PlacedBlock, attempt: u32) -> WriteBlock {
        WriteBlock {
            index: placed.index as usize,
            attempt,
            service: BlockServiceId(placed.block_service),
            block: BlockId(placed.block),
            size: placed.size,
            crc: placed.crc,
            certificate: placed.certificate.clone(),
        }
    }
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteStep {
    Write(WriteBlock),
    /// Ask the shard to place these blocks elsewhere, and pass its answer to [`WriteSpan::replaced`].
    Replace {
        indexes: Vec<u32>,
        avoid: Vec<u64>,
    },
    /// The same for blocks that are still being written. If the shard has no other place, call [`WriteSpan::not_moved`].
    Move {
        indexes: Vec<u32>,
        avoid: Vec<u64>,
    },
    /// Every block is durable. There is one proof for each, in order.
    Ready(Vec<Bytes>),
    /// The span was given up, for these reasons.
    Failed(String),
}

/// How a span is sent again after its write has failed for want of disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Instead {
    /// Coded in the layout that the shard has named.
    Layout(pb::SpanLayout),
    /// As it is, but avoiding the disks that have failed. The shard then names a layout for the others.
    OtherDisks,
    Bucket,
}

impl Instead {
    /// Codes the span for this, in its own buffer if nothing else uses that any more. This takes computing time.
    pub fn recode(self, encoded: Encoded) -> Result<Encoded, PlacementError> {
        let storage = match self {
            Instead::Layout(layout) => encoded.layout.refitted(encoded.size, layout),
            Instead::OtherDisks => return Ok(encoded),
            Instead::Bucket => Storage::object(encoded.size),
        };
        let Ok(Storage::Blocks { layout, .. }) = storage else {
            return Err(PlacementError(format!("a span cannot be stored as {self:?}")));
        };
        let bytes = encoded.bytes();
        let (_, mut spare) = encoded.into_buffers();
        encode(BytesMut::from(bytes), layout, &mut spare).map_err(|error| PlacementError(error.to_string()))
    }
}

/// The shard's answer does not fit the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("placement of blocks: {0}")]
pub struct PlacementError(pub String);

#[derive(Debug)]
enum Slot {
    /// Waiting to be placed.
    Unplaced,
    Writing(BlockServiceId),
    Written(Bytes),
}

/// Writes the blocks of one span.
#[derive(Debug)]
pub struct WriteSpan {
    size: u32,
    storage_class: u8,
    spills: bool,
    is_fitted: bool,
    is_mirrored: bool,
    /// The shard has placed nothing, and perhaps named another layout.
    left_out: Option<Instead>,
    first_block: BlockId,
    crcs: Vec<u32>,
    slots: Vec<(Slot, u32)>,
    /// The services that were avoided from the beginning, that have failed since, and that are silent now.
    avoided: Vec<u64>,
    failed: BTreeSet<u64>,
    silent: Vec<u64>,
    /// The shard had no other place for the blocks on silent services.
    stays: bool,
    /// The last move was from a host that still works.
    is_leaving_slow: bool,
    rounds: u32,
    replacing: Vec<u32>,
    reasons: Vec<String>,
    steps: VecDeque<WriteStep>,
    over: bool,
}

impl WriteSpan {
    /// `blocks` is what the shard was asked to place, and `placed` its answer.
    pub fn new(blocks: &pb::NewBlocks, placed: &[pb::PlacedBlock]) -> Result<WriteSpan, PlacementError> {
        let size = blocks
            .stripes
            .checked_mul(blocks.cell_size)
            .ok_or_else(|| PlacementError("blocks too large".to_owned()))?;
        let mut span = WriteSpan {
            size,
            storage_class: blocks.storage_class as u8,
            spills: blocks.spills,
            is_fitted: blocks.fitting.is_some(),
            is_mirrored: blocks.data == 1,
            left_out: None,
            first_block: BlockId(0),
            crcs: blocks.blocks.iter().map(|block| block.crc).collect(),
            slots: blocks.blocks.iter().map(|_| (Slot::Unplaced, 0)).collect(),
            avoided: blocks.avoid.clone(),
            failed: BTreeSet::new(),
            silent: Vec::new(),
            stays: false,
            is_leaving_slow: false,
            rounds: 0,
            replacing: (0..blocks.blocks.len() as u32).collect(),
            reasons: Vec::new(),
            steps: VecDeque::new(),
            over: false,
        };
        if (span.spills || span.is_fitted) && placed.is_empty() {
            span.left_out = span.spills.then_some(Instead::Bucket);
            span.over = true;
            span.steps.push_back(WriteStep::Failed("the disks have no room".to_owned()));
        } else {
            span.place(placed)?;
        }
        Ok(span)
    }

    /// As [`WriteSpan::new`], also for a fitted span.
    pub fn answered(blocks: &pb::NewBlocks, reply: &pb::EdenReply) -> Result<WriteSpan, PlacementError> {
        let Some(layout) = reply.blocks.first().and_then(|first| first.instead) else {
            return WriteSpan::new(blocks, &reply.blocks);
        };
        Ok(WriteSpan { left_out: Some(Instead::Layout(layout)), ..WriteSpan::new(blocks, &[])? })
    }

    /// What to try after [`WriteStep::Failed`], or after the shard has refused [`WriteStep::Replace`].
    pub fn instead(&self) -> Option<Instead> {
        self.left_out
            .or(self.is_fitted.then_some(Instead::OtherDisks))
            .or(self.spills.then_some(Instead::Bucket))
    }

    /// Whether a disk has refused a block for lack of room.
    pub fn has_met_full_disk(&self) -> bool {
        self.reasons.iter().any(|why| why.contains(&eggs_proto::BlockError::NoSpace.to_string()))
    }

    pub fn is_fitted(&self) -> bool {
        self.is_fitted
    }

    /// What to ask the shard to place then. `encoded` is from [`Instead::recode`].
    pub fn again(&self, encoded: &Encoded, instead: Instead) -> pb::NewBlocks {
        let storage_class = match instead {
            Instead::Layout(layout) => layout.storage_class as u8,
            Instead::OtherDisks => self.storage_class,
            Instead::Bucket => return encoded.new_blocks(CLASS_CLOUD, Vec::new()),
        };
        pb::NewBlocks { spills: self.spills, ..encoded.new_blocks(storage_class, self.shunned()) }
    }

    fn shunned(&self) -> Vec<u64> {
        let all =
            self.avoided.iter().chain(&self.failed).chain(&self.silent).copied().collect::<BTreeSet<_>>();
        all.into_iter().collect()
    }

    /// Whether the span goes to a bucket if this fails.
    pub fn spills(&self) -> bool {
        self.spills
    }

    /// Takes the blocks that should be written now, and leaves other steps.
    pub fn writes(&mut self) -> impl Iterator<Item = WriteBlock> {
        std::iter::from_fn(|| match self.steps.pop_front_if(|step| matches!(step, WriteStep::Write(_)))? {
            WriteStep::Write(block) => Some(block),
            _ => None,
        })
    }

    pub fn storage_class(&self) -> u8 {
        self.storage_class
    }

    /// The id with which the first block was last placed.
    pub fn first_block(&self) -> BlockId {
        self.first_block
    }

    /// The next thing to do, if there is one now.
    pub fn poll(&mut self) -> Option<WriteStep> {
        self.steps.pop_front()
    }

    /// The services that could not be written to. They are worth avoiding in the next span too.
    pub fn avoid(&self) -> impl Iterator<Item = BlockServiceId> {
        self.failed.iter().map(|&id| BlockServiceId(id))
    }

    /// The services whose proofs are missing.
    pub fn awaited(&self) -> impl Iterator<Item = BlockServiceId> {
        self.slots.iter().filter_map(|(slot, _)| match slot {
            Slot::Writing(service) => Some(*service),
            _ => None,
        })
    }

    /// Whether the block still has this place, and no proof.
    pub fn awaits(&self, block: &WriteBlock) -> bool {
        self.current(block.index, block.attempt).is_some()
    }

    /// These services are on silent hosts, so the blocks that wait for them should go elsewhere.
    pub fn silent(&mut self, services: Vec<u64>) {
        self.silent = services;
        if self.over || self.stays || !self.replacing.is_empty() || self.rounds >= REPLACE_ROUNDS_MAX {
            return;
        }
        let indexes = self.indexes(|slot| matches!(slot, Slot::Writing(at) if self.silent.contains(&at.0)));
        if !indexes.is_empty() {
            let avoid = self.begin_round(&indexes);
            self.steps.push_back(WriteStep::Move { indexes, avoid });
        }
    }

    /// These services are on a host that is far behind, so their blocks should go elsewhere (CL-22). Only the blocks of a fitted span
    /// do, because for these the shard refuses places that survive less than the cluster promises.
    pub fn slow(&mut self, services: Vec<u64>) {
        if self.over || !self.is_fitted || self.rounds > 0 {
            return;
        }
        let indexes = self.indexes(|slot| matches!(slot, Slot::Writing(at) if services.contains(&at.0)));
        if !indexes.is_empty() {
            let avoid = [self.begin_round(&indexes), services].concat();
            self.is_leaving_slow = true;
            self.steps.push_back(WriteStep::Move { indexes, avoid });
        }
    }

    /// What to ask the shard to place after it has refused to move blocks off a slow host: the whole span without the disks in `avoid`.
    /// The answer names a narrower layout, and the blocks keep their places until the span is sent in that.
    ///
    /// `None`: the host was silent.
    pub fn around_slow(&self, encoded: &Encoded, avoid: &[u64]) -> Option<pb::NewBlocks> {
        let blocks = || pb::NewBlocks { avoid: avoid.to_vec(), ..self.again(encoded, Instead::OtherDisks) };
        self.is_leaving_slow.then(blocks)
    }

    /// Whether the shard has placed nothing, because the disks that it may use have no room.
    pub fn is_left_to_bucket(&self) -> bool {
        self.left_out == Some(Instead::Bucket)
    }

    /// A slow host is no reason to use the bucket. So if the span has found no room without its disks, it should be offered to them
    /// again. Returns whether that is so.
    pub fn returns_to(&mut self, slow: &[u64]) -> bool {
        let has_avoided = self.avoided.iter().any(|disk| slow.contains(disk));
        let returns = self.is_fitted && self.is_left_to_bucket() && has_avoided;
        if returns {
            self.avoided.retain(|disk| !slow.contains(disk));
            self.left_out = Some(Instead::OtherDisks);
        }
        returns
    }

    /// The shard has refused [`WriteStep::Move`]. The blocks stay where they are, until they are written or fail. A span that can be
    /// narrower does not wait for a silent host, and fails at once.
    pub fn not_moved(&mut self) {
        if self.is_fitted && !self.is_mirrored && !self.is_leaving_slow {
            self.over = true;
            return self.steps.push_back(WriteStep::Failed("a host does not answer".to_owned()));
        }
        self.stays = !self.is_leaving_slow;
        self.replacing.clear();
        self.advance();
    }

    /// The block service says that the block is durable.
    pub fn written(&mut self, index: usize, attempt: u32, proof: Bytes) {
        if proof.is_empty() || proof.len() > MAC_BYTES_MAX {
            return self.failed(index, attempt, "the proof is not valid".to_owned());
        }
        if self.current(index, attempt).is_none() {
            return;
        }
        self.slots[index].0 = Slot::Written(proof);
        self.advance();
    }

    /// The block could not be written there.
    pub fn failed(&mut self, index: usize, attempt: u32, why: String) {
        let Some(service) = self.current(index, attempt) else { return };
        self.slots[index].0 = Slot::Unplaced;
        self.failed.insert(service.0);
        self.reasons.push(format!("block {index} on {service}: {why}"));
        self.advance();
    }

    /// The shard's answer to [`WriteStep::Replace`] or [`WriteStep::Move`].
    pub fn replaced(&mut self, placed: &[pb::PlacedBlock]) -> Result<(), PlacementError> {
        self.place(placed)?;
        self.advance();
        Ok(())
    }

    /// Late word of a placement that is no more is nothing to act on.
    fn current(&self, index: usize, attempt: u32) -> Option<BlockServiceId> {
        match self.slots.get(index) {
            Some((Slot::Writing(service), current)) if *current == attempt && !self.over => Some(*service),
            _ => None,
        }
    }

    fn place(&mut self, placed: &[pb::PlacedBlock]) -> Result<(), PlacementError> {
        let mut asked: BTreeSet<u32> = self.replacing.iter().copied().collect();
        for block in placed {
            let wrong = |what: &str| PlacementError(format!("block {}: {what}", block.index));
            if !asked.remove(&block.index) {
                return Err(wrong("not asked for, or twice"));
            }
            if block.size != self.size || Some(&block.crc) != self.crcs.get(block.index as usize) {
                return Err(wrong("another size or CRC"));
            }
            if block.block_service == 0 || block.certificate.len() > MAC_BYTES_MAX {
                return Err(wrong("no service or certificate"));
            }
            if block.index == 0 {
                self.first_block = BlockId(block.block);
            }
        }
        if let Some(index) = asked.first() {
            return Err(PlacementError(format!("block {index}: not placed")));
        }
        self.replacing.clear();
        for block in placed {
            let (slot, attempt) = &mut self.slots[block.index as usize];
            *slot = Slot::Writing(BlockServiceId(block.block_service));
            *attempt += 1;
            let block = WriteBlock { size: self.size, ..WriteBlock::placed(block, *attempt) };
            self.steps.push_back(WriteStep::Write(block));
        }
        Ok(())
    }

    fn indexes(&self, is: impl Fn(&Slot) -> bool) -> Vec<u32> {
        (0..).zip(&self.slots).filter(|(_, (slot, _))| is(slot)).map(|(index, _)| index).collect()
    }

    /// Notes that the shard is asked for other places. Returns the services to avoid.
    fn begin_round(&mut self, indexes: &[u32]) -> Vec<u64> {
        self.rounds += 1;
        self.is_leaving_slow = false;
        self.replacing = indexes.to_vec();
        self.shunned()
    }

    fn advance(&mut self) {
        if self.over || !self.replacing.is_empty() {
            return;
        }
        let indexes = self.indexes(|slot| matches!(slot, Slot::Unplaced));
        if !indexes.is_empty() {
            if self.rounds >= REPLACE_ROUNDS_MAX {
                self.over = true;
                return self.steps.push_back(WriteStep::Failed(self.reasons.join("; ")));
            }
            let avoid = self.begin_round(&indexes);
            return self.steps.push_back(WriteStep::Replace { indexes, avoid });
        }
        let proof = |(slot, _): &(Slot, u32)| match slot {
            Slot::Written(proof) => Some(proof.clone()),
            _ => None,
        };
        if let Some(proofs) = self.slots.iter().map(proof).collect() {
            self.over = true;
            self.steps.push_back(WriteStep::Ready(proofs));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn new_blocks(count: u32) -> pb::NewBlocks {
        let blocks = (0..count).map(|n| pb::NewBlock { crc: n, cell_crcs: vec![n] }).collect();
        pb::NewBlocks { data: count, stripes: 1, cell_size: 4096, blocks, ..pb::NewBlocks::default() }
    }

    fn placed(index: u32, service: u64) -> pb::PlacedBlock {
        let certificate = Bytes::from_static(b"certificate");
        pb::PlacedBlock {
            index,
            block_service: service,
            block: service,
            certificate,
            size: 4096,
            crc: index,
            is_reserved: false,
            instead: None,
        }
    }

    fn steps(span: &mut WriteSpan) -> Vec<WriteStep> {
        std::iter::from_fn(|| span.poll()).collect()
    }

    #[test]
    fn placements_that_do_not_fit_are_refused() {
        let blocks = new_blocks(2);
        let new = |placed: &[pb::PlacedBlock]| WriteSpan::new(&blocks, placed).map(|_| ());
        assert!(new(&[placed(0, 1), placed(1, 2)]).is_ok());
        assert!(new(&[placed(0, 1)]).is_err());
        assert!(new(&[placed(0, 1), placed(0, 2)]).is_err());
        assert!(new(&[placed(0, 1), placed(2, 2)]).is_err());
        assert!(new(&[placed(0, 1), placed(1, 0)]).is_err());
        assert!(new(&[placed(0, 1), pb::PlacedBlock { size: 1, ..placed(1, 2) }]).is_err());
        assert!(new(&[placed(0, 1), pb::PlacedBlock { crc: 9, ..placed(1, 2) }]).is_err());
    }

    #[test]
    fn a_failing_service_is_replaced_and_its_late_word_ignored() {
        let mut span = WriteSpan::new(&new_blocks(2), &[placed(0, 1), placed(1, 2)]).unwrap();
        assert_eq!(steps(&mut span).len(), 2);
        span.failed(1, 1, "gone".to_owned());
        assert_eq!(steps(&mut span), [WriteStep::Replace { indexes: vec![1], avoid: vec![2] }]);
        span.written(0, 1, Bytes::from_static(b"p0"));
        span.replaced(&[placed(1, 3)]).unwrap();
        let [WriteStep::Write(write)] = &steps(&mut span)[..] else { panic!() };
        assert_eq!((write.index, write.attempt, write.service), (1, 2, BlockServiceId(3)));
        // CL-4: the proof of the placement before does not count.
        span.written(1, 1, Bytes::from_static(b"late"));
        assert_eq!(steps(&mut span), []);
        span.written(1, 2, Bytes::from_static(b"p1"));
        let proofs = vec![Bytes::from_static(b"p0"), Bytes::from_static(b"p1")];
        assert_eq!(steps(&mut span), [WriteStep::Ready(proofs)]);
    }

    #[test]
    fn a_block_on_a_silent_host_moves_or_else_stays() {
        let proofs = |last: &'static str| [WriteStep::Ready(vec!["p0".into(), last.into()])];
        let moving = || {
            let mut span = WriteSpan::new(&new_blocks(2), &[placed(0, 1), placed(1, 2)]).unwrap();
            steps(&mut span);
            span.written(0, 1, "p0".into());
            span.silent(vec![1, 2, 9]);
            span.silent(vec![1, 2, 9]);
            assert_eq!(steps(&mut span), [WriteStep::Move { indexes: vec![1], avoid: vec![1, 2, 9] }]);
            span
        };
        // CL-4: a proof that comes while the shard is asked counts only if the block stays.
        let mut moved = moving();
        let mut stayed = moving();
        for span in [&mut moved, &mut stayed] {
            span.written(1, 1, "late".into());
            assert_eq!(steps(span), []);
        }
        stayed.not_moved();
        assert_eq!(steps(&mut stayed), proofs("late"));
        moved.replaced(&[placed(1, 3)]).unwrap();
        assert!(matches!(steps(&mut moved)[..], [WriteStep::Write(_)]));
        moved.written(1, 2, "p1".into());
        assert_eq!(steps(&mut moved), proofs("p1"));
        assert_eq!(moved.avoid().count(), 0, "the host may be back for the next span");

        let mut waits = moving();
        waits.not_moved();
        waits.silent(vec![2]);
        assert_eq!((steps(&mut waits), waits.awaited().collect()), (vec![], vec![BlockServiceId(2)]));
    }

    #[test]
    fn only_a_slow_host_is_a_reason_for_a_narrower_span() {
        let storage = Storage::object(4096);
        let Ok(Storage::Blocks { layout, .. }) = storage else { panic!("{storage:?}") };
        let encoded = encode(BytesMut::zeroed(4096), layout, &mut Default::default()).unwrap();
        let fitted = pb::NewBlocks { fitting: Some(pb::Fitting::default()), ..new_blocks(2) };
        let writing = || {
            let mut span = WriteSpan::new(&fitted, &[placed(0, 1), placed(1, 2)]).unwrap();
            steps(&mut span);
            span.written(0, 1, "p0".into());
            span
        };
        let mut silent = writing();
        silent.silent(vec![2]);
        assert_eq!(silent.around_slow(&encoded, &[2]), None);

        let mut slow = writing();
        slow.slow(vec![2, 3]);
        assert_eq!(steps(&mut slow), [WriteStep::Move { indexes: vec![1], avoid: vec![2, 3] }]);
        assert_eq!(slow.around_slow(&encoded, &[2, 3]).unwrap().avoid, [2, 3]);
        // The shard has no narrower layout either.
        slow.not_moved();
        slow.written(1, 1, "p1".into());
        assert_eq!(steps(&mut slow), [WriteStep::Ready(vec!["p0".into(), "p1".into()])]);
    }

    #[test]
    fn a_slow_host_is_no_reason_to_use_the_bucket() {
        let fitting = Some(pb::Fitting::default());
        let left_out = |avoid| {
            WriteSpan::new(&pb::NewBlocks { fitting, spills: true, avoid, ..new_blocks(2) }, &[]).unwrap()
        };
        let mut around_slow = left_out(vec![1, 2, 3]);
        assert!(around_slow.returns_to(&[2, 3]));
        assert_eq!((around_slow.instead(), around_slow.shunned()), (Some(Instead::OtherDisks), vec![1]));

        let mut on_all_hosts = left_out(vec![1]);
        assert!(!on_all_hosts.returns_to(&[2, 3]));
        assert_eq!(on_all_hosts.instead(), Some(Instead::Bucket));
    }

    proptest! {
        /// CL-4, CL-5: ends in Ready with the proofs of the last placements, or in Failed after enough rounds.
        #[test]
        fn random_failures(count in 1..14u32, failing in 0..90u64, seed in any::<u64>()) {
            let mut state = seed | 1;
            let mut random = || { state ^= state << 13; state ^= state >> 7; state ^= state << 17; state };
            let first: Vec<_> = (0..count).map(|n| placed(n, u64::from(n) + 1)).collect();
            let mut span = WriteSpan::new(&new_blocks(count), &first).unwrap();
            let mut last: Vec<u64> = vec![0; count as usize];
            let mut next_service = 1000;
            let mut todo: Vec<WriteStep> = Vec::new();
            let mut rounds = 0;
            let end = loop {
                todo.extend(steps(&mut span));
                prop_assert!(!todo.is_empty(), "stuck");
                match todo.swap_remove(random() as usize % todo.len()) {
                    WriteStep::Write(write) => {
                        last[write.index] = write.service.0;
                        if random() % 100 < failing {
                            span.failed(write.index, write.attempt, "failed".to_owned());
                        } else {
                            let proof = Bytes::from(write.service.0.to_string());
                            span.written(write.index, write.attempt, proof.clone());
                            if random() % 4 == 0 {
                                span.written(write.index, write.attempt, proof);
                            }
                        }
                    }
                    WriteStep::Replace { indexes, avoid } => {
                        rounds += 1;
                        prop_assert!(indexes.iter().all(|&n| avoid.contains(&last[n as usize])));
                        let placed: Vec<_> = indexes.iter().map(|&n| { next_service += 1; placed(n, next_service) }).collect();
                        span.replaced(&placed).unwrap();
                    }
                    end => break end,
                }
            };
            prop_assert!(rounds <= REPLACE_ROUNDS_MAX);
            match end {
                WriteStep::Ready(proofs) => {
                    let expected: Vec<Bytes> = last.iter().map(|service| Bytes::from(service.to_string())).collect();
                    prop_assert_eq!(proofs, expected);
                    prop_assert!(todo.is_empty());
                }
                WriteStep::Failed(why) => prop_assert!(rounds == REPLACE_ROUNDS_MAX && !why.is_empty()),
                other => prop_assert!(false, "{other:?}"),
            }
        }
    }
}
