//! Writes all blocks of one span concurrently. A block whose write fails, or whose host is unresponsive, is
//! placed again (CL-4, CL-5, CL-20).
//!
//! The driver calls [`WriteSpan::poll`] until it returns `None`, performs each step, and reports the result.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::{BlockId, BlockServiceId, pb};

use crate::encode::{Encoded, encode};
use crate::layout::Storage;

/// Maximum number of times that the shard is asked for other disks for a span's blocks before the write of
/// the span fails.
pub const REPLACE_ROUNDS_MAX: u32 = 8;
/// Maximum accepted length of a block's write certificate, or of a block service's proof of the write.
const MAC_BYTES_MAX: usize = 64;

/// A block that should be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBlock {
    pub index: usize,
    /// Number of times that this block has been assigned to a disk. Pass this number back with the outcome of
    /// the write.
    pub attempt: u32,
    pub service: BlockServiceId,
    pub block: BlockId,
    pub size: u32,
    pub crc: u32,
    pub certificate: Bytes,
}

impl WriteBlock {
    /// Creates the write for a block on the disk that the shard has chosen.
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

/// An action for the driver to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteStep {
    Write(WriteBlock),
    /// Ask the shard to place these blocks elsewhere, and pass its reply to [`WriteSpan::replaced`].
    Replace {
        indexes: Vec<u32>,
        avoid: Vec<u64>,
    },
    /// Like `Replace`, asks the shard for other disks, but for blocks that are still being written. If the
    /// shard has no other disk, call [`WriteSpan::not_moved`].
    Move {
        indexes: Vec<u32>,
        avoid: Vec<u64>,
    },
    /// Every block is durable. Contains the block service's proof of the write for each block, in order.
    Ready(Vec<Bytes>),
    /// Writing the span failed, for the given reasons.
    Failed(String),
}

/// How to retry a span after its write has failed for lack of usable disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Instead {
    /// Re-encode the span in the layout that the shard has proposed.
    Layout(pb::SpanLayout),
    /// Send the span unchanged, but avoid the disks that have failed. The shard then proposes a layout for
    /// the remaining disks.
    OtherDisks,
    Bucket,
}

impl Instead {
    /// Re-encodes the span for this fallback, reusing its buffer if nothing else refers to it. This is
    /// CPU-intensive.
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

/// Error returned when the shard's reply does not match the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("placement of blocks: {0}")]
pub struct PlacementError(pub String);

#[derive(Debug)]
enum BlockWriteState {
    /// The block is waiting for the shard to assign it to a disk.
    Unplaced,
    Writing(BlockServiceId),
    Written(Bytes),
}

/// State machine that writes the blocks of one span.
#[derive(Debug)]
pub struct WriteSpan {
    size: u32,
    storage_class: u8,
    spills: bool,
    is_fitted: bool,
    is_mirrored: bool,
    /// The fallback to use if the shard assigned no blocks to disks, for example another layout that the
    /// shard proposed.
    left_out: Option<Instead>,
    first_block: BlockId,
    crcs: Vec<u32>,
    slots: Vec<(BlockWriteState, u32)>,
    /// The services that were avoided from the start. `failed` has the services that have failed since, and
    /// `silent` the services that are currently unresponsive.
    avoided: Vec<u64>,
    failed: BTreeSet<u64>,
    silent: Vec<u64>,
    /// Whether the shard had no other disks for the blocks on unresponsive services.
    stays: bool,
    /// Whether blocks were last reassigned in order to leave a host that is slow but still works.
    is_leaving_slow: bool,
    rounds: u32,
    replacing: Vec<u32>,
    reasons: Vec<String>,
    steps: VecDeque<WriteStep>,
    over: bool,
}

impl WriteSpan {
    /// Starts writing a span. `blocks` is the placement request that was sent to the shard, and `placed` is
    /// its reply.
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
            slots: blocks.blocks.iter().map(|_| (BlockWriteState::Unplaced, 0)).collect(),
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
            span.steps.push_back(WriteStep::Failed("the disks have no free space".to_owned()));
        } else {
            span.place(placed)?;
        }
        Ok(span)
    }

    /// Like [`WriteSpan::new`], but also handles a span with an automatically chosen (fitted) layout, for
    /// which the shard may propose another layout.
    pub fn answered(blocks: &pb::NewBlocks, reply: &pb::EdenReply) -> Result<WriteSpan, PlacementError> {
        let Some(layout) = reply.blocks.first().and_then(|first| first.instead) else {
            return WriteSpan::new(blocks, &reply.blocks);
        };
        Ok(WriteSpan { left_out: Some(Instead::Layout(layout)), ..WriteSpan::new(blocks, &[])? })
    }

    /// Returns the fallback to try after [`WriteStep::Failed`], or after the shard has rejected
    /// [`WriteStep::Replace`].
    pub fn instead(&self) -> Option<Instead> {
        self.left_out
            .or(self.is_fitted.then_some(Instead::OtherDisks))
            .or(self.spills.then_some(Instead::Bucket))
    }

    /// Returns whether a disk has rejected a block because it is full.
    pub fn has_met_full_disk(&self) -> bool {
        self.reasons.iter().any(|why| why.contains(&eggs_proto::BlockError::NoSpace.to_string()))
    }

    pub fn is_fitted(&self) -> bool {
        self.is_fitted
    }

    /// Returns the placement request for retrying with the fallback `instead`. `encoded` is the result of
    /// [`Instead::recode`].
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

    /// Returns whether the span falls back to a cloud bucket if this write fails.
    pub fn spills(&self) -> bool {
        self.spills
    }

    /// Removes and returns the blocks that should be written now, leaving other steps queued.
    pub fn writes(&mut self) -> impl Iterator<Item = WriteBlock> {
        std::iter::from_fn(|| match self.steps.pop_front_if(|step| matches!(step, WriteStep::Write(_)))? {
            WriteStep::Write(block) => Some(block),
            _ => None,
        })
    }

    pub fn storage_class(&self) -> u8 {
        self.storage_class
    }

    /// Returns the id that the first block got in its latest placement.
    pub fn first_block(&self) -> BlockId {
        self.first_block
    }

    /// Returns the next action to perform, if one is ready.
    pub fn poll(&mut self) -> Option<WriteStep> {
        self.steps.pop_front()
    }

    /// Returns the services on which writes have failed. The next span should avoid them too.
    pub fn avoid(&self) -> impl Iterator<Item = BlockServiceId> {
        self.failed.iter().map(|&id| BlockServiceId(id))
    }

    /// Returns the block services that have not yet confirmed their block writes with a proof.
    pub fn awaited(&self) -> impl Iterator<Item = BlockServiceId> {
        self.slots.iter().filter_map(|(slot, _)| match slot {
            BlockWriteState::Writing(service) => Some(*service),
            _ => None,
        })
    }

    /// Returns whether this attempt to write `block` is still the current one and has not been confirmed yet.
    pub fn awaits(&self, block: &WriteBlock) -> bool {
        self.current(block.index, block.attempt).is_some()
    }

    /// Reports that `services` are on unresponsive hosts, so that the blocks waiting for them are moved
    /// elsewhere.
    pub fn silent(&mut self, services: Vec<u64>) {
        self.silent = services;
        if self.over || self.stays || !self.replacing.is_empty() || self.rounds >= REPLACE_ROUNDS_MAX {
            return;
        }
        let indexes =
            self.indexes(|slot| matches!(slot, BlockWriteState::Writing(at) if self.silent.contains(&at.0)));
        if !indexes.is_empty() {
            let avoid = self.begin_round(&indexes);
            self.steps.push_back(WriteStep::Move { indexes, avoid });
        }
    }

    /// Reports that `services` are on a host whose transfers are far behind the others, so that their blocks
    /// are moved elsewhere (CL-22). Blocks are only moved if the span has an automatically chosen (fitted)
    /// layout, because for such spans the shard rejects placements that survive fewer failures than the
    /// cluster promises.
    pub fn slow(&mut self, services: Vec<u64>) {
        if self.over || !self.is_fitted || self.rounds > 0 {
            return;
        }
        let indexes =
            self.indexes(|slot| matches!(slot, BlockWriteState::Writing(at) if services.contains(&at.0)));
        if !indexes.is_empty() {
            let avoid = [self.begin_round(&indexes), services].concat();
            self.is_leaving_slow = true;
            self.steps.push_back(WriteStep::Move { indexes, avoid });
        }
    }

    /// Returns the placement request to send after the shard has declined to move blocks off a slow host: the
    /// whole span, without the disks in `avoid`. The reply proposes a narrower layout, and the blocks stay
    /// assigned to their disks until the span is sent in that layout.
    ///
    /// Returns `None` if the host was unresponsive rather than slow.
    pub fn around_slow(&self, encoded: &Encoded, avoid: &[u64]) -> Option<pb::NewBlocks> {
        let blocks = || pb::NewBlocks { avoid: avoid.to_vec(), ..self.again(encoded, Instead::OtherDisks) };
        self.is_leaving_slow.then(blocks)
    }

    /// Returns whether the shard placed no blocks because the disks that it may use are full.
    pub fn is_left_to_bucket(&self) -> bool {
        self.left_out == Some(Instead::Bucket)
    }

    /// Stops avoiding the `slow` disks if the span found no space without them, because a slow host is not a
    /// reason to use the cloud bucket. Returns whether the span should be offered to the disks again.
    pub fn returns_to(&mut self, slow: &[u64]) -> bool {
        let has_avoided = self.avoided.iter().any(|disk| slow.contains(disk));
        let returns = self.is_fitted && self.is_left_to_bucket() && has_avoided;
        if returns {
            self.avoided.retain(|disk| !slow.contains(disk));
            self.left_out = Some(Instead::OtherDisks);
        }
        returns
    }

    /// Reports that the shard has rejected [`WriteStep::Move`]. The blocks stay where they are until they are
    /// written or fail. A span that can use a narrower layout does not wait for an unresponsive host, and
    /// fails immediately.
    pub fn not_moved(&mut self) {
        if self.is_fitted && !self.is_mirrored && !self.is_leaving_slow {
            self.over = true;
            return self.steps.push_back(WriteStep::Failed("a host does not respond".to_owned()));
        }
        self.stays = !self.is_leaving_slow;
        self.replacing.clear();
        self.advance();
    }

    /// Reports that the block service has confirmed that a block is durable.
    pub fn written(&mut self, index: usize, attempt: u32, proof: Bytes) {
        if proof.is_empty() || proof.len() > MAC_BYTES_MAX {
            return self.failed(index, attempt, "the proof is not valid".to_owned());
        }
        if self.current(index, attempt).is_none() {
            return;
        }
        self.slots[index].0 = BlockWriteState::Written(proof);
        self.advance();
    }

    /// Reports that a block could not be written at its current placement.
    pub fn failed(&mut self, index: usize, attempt: u32, why: String) {
        let Some(service) = self.current(index, attempt) else { return };
        self.slots[index].0 = BlockWriteState::Unplaced;
        self.failed.insert(service.0);
        self.reasons.push(format!("block {index} on {service}: {why}"));
        self.advance();
    }

    /// Handles the shard's reply to [`WriteStep::Replace`] or [`WriteStep::Move`].
    pub fn replaced(&mut self, placed: &[pb::PlacedBlock]) -> Result<(), PlacementError> {
        self.place(placed)?;
        self.advance();
        Ok(())
    }

    /// Returns the service that a block is being written to, if `attempt` is its current placement. Late
    /// results for earlier placements must be ignored.
    fn current(&self, index: usize, attempt: u32) -> Option<BlockServiceId> {
        match self.slots.get(index) {
            Some((BlockWriteState::Writing(service), current)) if *current == attempt && !self.over => {
                Some(*service)
            }
            _ => None,
        }
    }

    fn place(&mut self, placed: &[pb::PlacedBlock]) -> Result<(), PlacementError> {
        let mut asked: BTreeSet<u32> = self.replacing.iter().copied().collect();
        for block in placed {
            let wrong = |what: &str| PlacementError(format!("block {}: {what}", block.index));
            if !asked.remove(&block.index) {
                return Err(wrong("not requested, or placed twice"));
            }
            if block.size != self.size || Some(&block.crc) != self.crcs.get(block.index as usize) {
                return Err(wrong("wrong size or CRC"));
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
            *slot = BlockWriteState::Writing(BlockServiceId(block.block_service));
            *attempt += 1;
            let block = WriteBlock { size: self.size, ..WriteBlock::placed(block, *attempt) };
            self.steps.push_back(WriteStep::Write(block));
        }
        Ok(())
    }

    fn indexes(&self, is: impl Fn(&BlockWriteState) -> bool) -> Vec<u32> {
        (0..).zip(&self.slots).filter(|(_, (slot, _))| is(slot)).map(|(index, _)| index).collect()
    }

    /// Records that the shard is being asked for new placements. Returns the services to avoid.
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
        let indexes = self.indexes(|slot| matches!(slot, BlockWriteState::Unplaced));
        if !indexes.is_empty() {
            if self.rounds >= REPLACE_ROUNDS_MAX {
                self.over = true;
                return self.steps.push_back(WriteStep::Failed(self.reasons.join("; ")));
            }
            let avoid = self.begin_round(&indexes);
            return self.steps.push_back(WriteStep::Replace { indexes, avoid });
        }
        let proof = |(slot, _): &(BlockWriteState, u32)| match slot {
            BlockWriteState::Written(proof) => Some(proof.clone()),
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
    fn mismatched_placements_are_rejected() {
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
    fn failing_service_is_replaced_and_its_late_proof_ignored() {
        let mut span = WriteSpan::new(&new_blocks(2), &[placed(0, 1), placed(1, 2)]).unwrap();
        assert_eq!(steps(&mut span).len(), 2);
        span.failed(1, 1, "gone".to_owned());
        assert_eq!(steps(&mut span), [WriteStep::Replace { indexes: vec![1], avoid: vec![2] }]);
        span.written(0, 1, Bytes::from_static(b"p0"));
        span.replaced(&[placed(1, 3)]).unwrap();
        let [WriteStep::Write(write)] = &steps(&mut span)[..] else { panic!() };
        assert_eq!((write.index, write.attempt, write.service), (1, 2, BlockServiceId(3)));
        // CL-4: a proof for the previous placement does not count.
        span.written(1, 1, Bytes::from_static(b"late"));
        assert_eq!(steps(&mut span), []);
        span.written(1, 2, Bytes::from_static(b"p1"));
        let proofs = vec![Bytes::from_static(b"p0"), Bytes::from_static(b"p1")];
        assert_eq!(steps(&mut span), [WriteStep::Ready(proofs)]);
    }

    #[test]
    fn block_on_unresponsive_host_moves_if_possible() {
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
        // CL-4: a proof that arrives while the request to the shard is in flight only counts if the block
        // stays.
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
    fn only_a_slow_host_triggers_a_narrower_placement_request() {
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
    fn slow_host_does_not_cause_spill_to_bucket() {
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
        /// CL-4, CL-5: the write ends in `Ready` with the proofs of the latest placements, or in `Failed`
        /// after the maximum number of rounds.
        #[test]
        fn write_with_random_failures_succeeds_or_gives_up_after_bounded_retries(count in 1..14u32, failing in 0..90u64, seed in any::<u64>()) {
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
