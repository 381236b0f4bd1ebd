//! Reads a range of one span. Fetches the cells that are needed, or other cells to reconstruct from if those
//! are unavailable (CL-1, CL-2, CL-3).
//!
//! A whole data or parity block is read the same way when it must be rewritten elsewhere.
//!
//! The driver calls [`ReadSpan::poll`] until it returns `None`, performs each step, and reports the result.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use eggs_proto::{BlockId, BlockServiceId};

use crate::layout::Layout;
use crate::span::{Body, StoredBlock, StoredSpan};

mod assemble;
mod part;
mod salvage;

pub use assemble::take_bytes;
pub use part::{CellPart, Substitutes};
pub use salvage::{DamagedStripe, SalvageGoal};

/// A range of a block that should be fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fetch {
    pub id: u32,
    /// The index of the block in the span.
    pub index: usize,
    pub service: BlockServiceId,
    pub block: BlockId,
    pub offset: u32,
    pub length: u32,
}

/// The kind of damage that a block has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    Missing,
    Corrupt,
}

/// A block that must be repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadBlock {
    pub index: usize,
    pub service: BlockServiceId,
    pub block: BlockId,
    pub damage: Damage,
}

/// Why a fetch failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchFailure {
    /// The block service reported that the block is missing or corrupt, so it needs repair.
    Damaged(Damage),
    /// The block service reported that it cannot serve the block, for example because its disk is lost.
    Refused(String),
    /// There was no reply, or the reply gave no information about the block. The block may be available
    /// later.
    Unreachable(String),
}

/// An action for the driver to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadStep {
    Fetch(Fetch),
    /// Report a bad block to the registry. Returned only once per block.
    Report(BadBlock),
    /// The read is complete. Contains the bytes of the range, in order.
    Done(Vec<Bytes>),
    /// The bytes cannot be read. The string describes what is missing.
    Lost(String),
}

/// The known health of a block service before a request is sent to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Good,
    /// The service has recently kept readers waiting.
    Slow,
    /// The registry reports that the service should not be read from, or has lost contact with it.
    Avoided,
}

impl From<bool> for Standing {
    fn from(readable: bool) -> Standing {
        if readable { Standing::Good } else { Standing::Avoided }
    }
}

/// Preference for fetching from a block. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Good,
    Slow,
    Avoided,
    /// A fetch from the block has been unanswered for a while.
    Late,
    /// The block service has found corruption in the block. The block's other cells may be intact, so they
    /// are fetched one by one if needed.
    Corrupt,
    Failed,
}

#[derive(Debug, Clone)]
enum CellState {
    Unasked,
    Asked,
    Have(Bytes),
    Bad,
}

/// The data that a read should return.
#[derive(Debug, Clone, Copy)]
enum SpanReadGoal {
    /// The bytes of the range.
    Bytes,
    /// The cells of one data or parity block.
    Block(usize),
}

#[derive(Debug)]
struct PendingFetch {
    block: usize,
    stripes: Range<usize>,
}

/// State machine that reads a range of a span.
#[derive(Debug)]
pub struct ReadSpan {
    span: Arc<StoredSpan>,
    target: SpanReadGoal,
    range: Range<usize>,
    /// The stripes that the range overlaps.
    stripes: Range<usize>,
    /// The state of each cell in `stripes`, ordered by stripe and then by block.
    cells: Vec<CellState>,
    ranks: Vec<Rank>,
    why: BTreeMap<usize, String>,
    reported: Vec<bool>,
    pending: BTreeMap<u32, PendingFetch>,
    next_fetch: u32,
    /// Selects which mirror is tried first.
    turn: usize,
    steps: VecDeque<ReadStep>,
    over: bool,
}

impl ReadSpan {
    /// Starts reading `range`, which is relative to the start of the span and is clamped to its end.
    /// `standing` returns the health of a service, or a `bool` that only indicates whether it is readable.
    /// `turn` spreads readers over mirrors.
    pub fn new<S: Into<Standing>>(
        span: Arc<StoredSpan>,
        range: Range<u32>,
        standing: impl Fn(BlockServiceId) -> S,
        turn: usize,
    ) -> ReadSpan {
        let end = range.end.min(span.size) as usize;
        let range = (range.start as usize).min(end)..end;
        let mut read = ReadSpan::idle(span, SpanReadGoal::Bytes, range.clone(), turn);
        let span = read.span.clone();
        match &span.body {
            _ if range.is_empty() => read.finish(Vec::new()),
            Body::Zeros => read.finish(vec![BytesMut::zeroed(range.len()).freeze()]),
            Body::Inline(bytes) if crc32fast::hash(bytes) == span.crc => {
                read.finish(vec![bytes.slice(range)]);
            }
            Body::Inline(_) => read.lose("the inline bytes are corrupt".to_owned()),
            Body::Blocks { layout, blocks } => {
                let stripe = layout.stripe_size();
                let stripes = range.start / stripe..range.end.div_ceil(stripe);
                read.begin(*layout, blocks, stripes, standing);
            }
        }
        read
    }

    /// Starts reading the cells of one data or parity block in `stripes`, either from the block itself or by
    /// reconstructing them from the other blocks. The span must be stored in blocks.
    pub fn block<S: Into<Standing>>(
        span: Arc<StoredSpan>,
        index: usize,
        stripes: Range<usize>,
        standing: impl Fn(BlockServiceId) -> S,
        turn: usize,
    ) -> ReadSpan {
        let mut read = ReadSpan::idle(span, SpanReadGoal::Block(index), 0..0, turn);
        let span = read.span.clone();
        match &span.body {
            Body::Blocks { layout, blocks }
                if index < layout.blocks()
                    && stripes.start < stripes.end
                    && stripes.end <= layout.stripes() =>
            {
                read.begin(*layout, blocks, stripes, standing);
            }
            _ => read.lose("the span has no such block".to_owned()),
        }
        read
    }

    fn idle(span: Arc<StoredSpan>, target: SpanReadGoal, range: Range<usize>, turn: usize) -> ReadSpan {
        ReadSpan {
            span,
            target,
            range,
            stripes: 0..0,
            cells: Vec::new(),
            ranks: Vec::new(),
            why: BTreeMap::new(),
            reported: Vec::new(),
            pending: BTreeMap::new(),
            next_fetch: 0,
            turn,
            steps: VecDeque::new(),
            over: false,
        }
    }

    /// Returns the next action to perform, if one is ready.
    pub fn poll(&mut self) -> Option<ReadStep> {
        self.steps.pop_front()
    }

    /// Returns whether the read is still waiting for `fetch`. Fetches that are outstanding when the read ends
    /// may be dropped.
    pub fn waits_for(&self, fetch: u32) -> bool {
        !self.over && self.pending.contains_key(&fetch)
    }

    /// Reports that `fetch` succeeded, with its bytes in `pieces`.
    pub fn fetched(&mut self, fetch: u32, pieces: Vec<Bytes>) {
        let Some((layout, pending)) = self.take(fetch) else { return };
        let expected = pending.stripes.len() * layout.cell_size();
        if pieces.iter().map(Bytes::len).sum::<usize>() != expected {
            return self.fail(
                pending,
                FetchFailure::Unreachable("the reply has the wrong number of bytes".to_owned()),
            );
        }
        let span = self.span.clone();
        let Body::Blocks { blocks, .. } = &span.body else { return };
        let mut pieces = VecDeque::from(pieces);
        for stripe in pending.stripes.clone() {
            let cell = take_bytes(&mut pieces, layout.cell_size());
            let right = blocks[pending.block].cell_crcs[stripe] == crc32fast::hash(&cell);
            let at = self.at(layout, stripe, pending.block);
            self.cells[at] = if right { CellState::Have(cell) } else { CellState::Bad };
            if !right {
                self.why.insert(pending.block, "corrupt".to_owned());
                self.report(pending.block, Damage::Corrupt);
            }
        }
        if self.ranks[pending.block] == Rank::Late {
            self.ranks[pending.block] = Rank::Good;
        }
        self.advance(layout);
    }

    /// Reports that `fetch` failed.
    pub fn failed(&mut self, fetch: u32, failure: FetchFailure) {
        if let Some((_, pending)) = self.take(fetch) {
            self.fail(pending, failure);
        }
    }

    /// Reports that `fetch` is slow. The read then fetches other blocks too, and uses whichever arrive first.
    pub fn late(&mut self, fetch: u32) {
        let Body::Blocks { layout, .. } = self.span.clone().body else { return };
        if let (false, Some(pending)) = (self.over, self.pending.get(&fetch)) {
            let rank = &mut self.ranks[pending.block];
            *rank = (*rank).max(Rank::Late);
            self.advance(layout);
        }
    }

    fn take(&mut self, fetch: u32) -> Option<(Layout, PendingFetch)> {
        let pending = self.pending.remove(&fetch)?;
        match self.span.body {
            Body::Blocks { layout, .. } if !self.over => Some((layout, pending)),
            _ => None,
        }
    }

    fn fail(&mut self, pending: PendingFetch, failure: FetchFailure) {
        let Body::Blocks { layout, .. } = self.span.body else { return };
        let is_corrupt = failure == FetchFailure::Damaged(Damage::Corrupt);
        let words = match failure {
            FetchFailure::Damaged(damage) => {
                self.report(pending.block, damage);
                if damage == Damage::Missing { "missing".to_owned() } else { "corrupt".to_owned() }
            }
            FetchFailure::Refused(why) | FetchFailure::Unreachable(why) => why,
        };
        self.why.insert(pending.block, words);
        let rank = &mut self.ranks[pending.block];
        *rank = (*rank).max(if is_corrupt { Rank::Corrupt } else { Rank::Failed });
        // A block service rejects a whole fetch because of one corrupt page, and does not report which cell
        // contains it (CL-2).
        let state = if is_corrupt && pending.stripes.len() > 1 { CellState::Unasked } else { CellState::Bad };
        for stripe in pending.stripes {
            let at = self.at(layout, stripe, pending.block);
            self.cells[at] = state.clone();
        }
        self.advance(layout);
    }

    fn report(&mut self, index: usize, damage: Damage) {
        let Body::Blocks { blocks, .. } = &self.span.body else { return };
        if !std::mem::replace(&mut self.reported[index], true) {
            let StoredBlock { service, block, .. } = blocks[index];
            self.steps.push_back(ReadStep::Report(BadBlock { index, service, block, damage }));
        }
    }

    fn finish(&mut self, bytes: Vec<Bytes>) {
        self.over = true;
        self.steps.push_back(ReadStep::Done(bytes));
    }

    fn lose(&mut self, what: String) {
        self.over = true;
        self.steps.push_back(ReadStep::Lost(what));
    }

    fn begin<S: Into<Standing>>(
        &mut self,
        layout: Layout,
        blocks: &[StoredBlock],
        stripes: Range<usize>,
        standing: impl Fn(BlockServiceId) -> S,
    ) {
        self.stripes = stripes;
        let rank = |block: &StoredBlock| match standing(block.service).into() {
            Standing::Good => Rank::Good,
            Standing::Slow => Rank::Slow,
            Standing::Avoided => Rank::Avoided,
        };
        self.ranks = blocks.iter().map(rank).collect();
        self.reported = vec![false; blocks.len()];
        self.cells = vec![CellState::Unasked; self.stripes.len() * blocks.len()];
        self.padding(layout);
        self.advance(layout);
    }

    /// Fills in the cells that consist only of padding. They are known to be zeros (CL-8), so they need not
    /// be fetched.
    fn padding(&mut self, layout: Layout) {
        let cell_size = layout.cell_size();
        let first = (self.span.size as usize).div_ceil(cell_size);
        let last = self.stripes.end * layout.data();
        if layout.is_mirrored() || first >= last {
            return;
        }
        let zeros = BytesMut::zeroed(cell_size).freeze();
        for n in first.max(self.stripes.start * layout.data())..last {
            let at = self.at(layout, n / layout.data(), n % layout.data());
            self.cells[at] = CellState::Have(zeros.clone());
        }
    }

    fn at(&self, layout: Layout, stripe: usize, block: usize) -> usize {
        (stripe - self.stripes.start) * layout.blocks() + block
    }

    /// Returns the indexes of the blocks whose cells are wanted in `stripe`.
    fn columns(&self, layout: Layout, stripe: usize) -> Range<usize> {
        if let SpanReadGoal::Block(index) = self.target {
            return index..index + 1;
        }
        let start = stripe * layout.stripe_size();
        let from = self.range.start.saturating_sub(start);
        let to = (self.range.end - start).min(layout.stripe_size());
        from / layout.cell_size()..to.div_ceil(layout.cell_size())
    }

    /// Requests the missing cells. Ends the read when no cells are missing, or when they can never be
    /// obtained.
    fn advance(&mut self, layout: Layout) {
        let mut asks: Vec<(usize, usize)> = Vec::new();
        let mut complete = true;
        for stripe in self.stripes.clone() {
            match self.plan(layout, stripe) {
                StripePlan::Complete => {}
                StripePlan::Wait => complete = false,
                StripePlan::Ask(blocks) => {
                    complete = false;
                    for &block in &blocks {
                        let at = self.at(layout, stripe, block);
                        self.cells[at] = CellState::Asked;
                    }
                    asks.extend(blocks.into_iter().map(|block| (block, stripe)));
                }
                StripePlan::Lost => return self.lose(self.what_is_missing(layout, stripe)),
            }
        }
        if complete {
            return match self.assemble(layout) {
                Ok(bytes) => self.finish(bytes),
                Err(what) => self.lose(what),
            };
        }
        self.ask(layout, asks);
    }

    fn plan(&self, layout: Layout, stripe: usize) -> StripePlan {
        let base = self.at(layout, stripe, 0);
        let cells = &self.cells[base..base + layout.blocks()];
        let have = |cell: &CellState| matches!(cell, CellState::Have(_));
        let columns = self.columns(layout, stripe);
        if cells[columns.clone()].iter().all(have)
            || cells.iter().filter(|cell| have(cell)).count() >= layout.data()
        {
            return StripePlan::Complete;
        }
        // Whether the cell has arrived, or is in flight from a block that is not late.
        let sure = |n: usize| match cells[n] {
            CellState::Have(_) => true,
            CellState::Asked => self.ranks[n] < Rank::Late,
            _ => false,
        };
        let askable = |n: usize| matches!(cells[n], CellState::Unasked) && self.ranks[n] != Rank::Failed;
        let good = |n: usize| askable(n) && self.ranks[n] == Rank::Good;
        if !layout.is_mirrored() && columns.clone().all(|n| sure(n) || good(n)) {
            let blocks: Vec<usize> = columns.filter(|&n| !sure(n)).collect();
            return if blocks.is_empty() { StripePlan::Wait } else { StripePlan::Ask(blocks) };
        }
        // A cell must be reconstructed. That works from any `data` cells of the stripe, so use those that
        // have arrived or are in flight, plus the best-ranked of the rest.
        let coming = (0..layout.blocks()).filter(|&n| sure(n)).count();
        let mut others: Vec<usize> = (0..layout.blocks()).filter(|&n| askable(n)).collect();
        let turn = |n: usize| if layout.is_mirrored() { (n + self.turn) % layout.blocks() } else { n };
        others.sort_by_key(|&n| (self.ranks[n], turn(n)));
        let needed = layout.data().saturating_sub(coming);
        if needed == 0 {
            return StripePlan::Wait;
        }
        let waiting =
            cells.iter().filter(|cell| matches!(cell, CellState::Asked | CellState::Have(_))).count();
        if waiting + others.len() < layout.data() {
            return StripePlan::Lost;
        }
        others.truncate(needed);
        // If reconstruction would also need slow block services, fetch the wanted cells directly, because
        // that needs fewer cells.
        let worth = |n: usize| askable(n) && self.ranks[n] <= Rank::Slow;
        if !layout.is_mirrored()
            && others.iter().any(|&n| self.ranks[n] > Rank::Good)
            && columns.clone().all(|n| sure(n) || worth(n))
        {
            others = columns.filter(|&n| !sure(n)).collect();
        }
        if others.is_empty() { StripePlan::Wait } else { StripePlan::Ask(others) }
    }

    /// Issues fetches for `asks`, combining adjacent cells of a block into one fetch.
    fn ask(&mut self, layout: Layout, mut asks: Vec<(usize, usize)>) {
        asks.sort_unstable();
        let span = self.span.clone();
        let Body::Blocks { blocks, .. } = &span.body else { return };
        for run in asks.chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1 && self.ranks[a.0] != Rank::Corrupt) {
            let (block, first) = run[0];
            let id = self.next_fetch;
            self.next_fetch += 1;
            self.pending.insert(id, PendingFetch { block, stripes: first..first + run.len() });
            self.steps.push_back(ReadStep::Fetch(Fetch {
                id,
                index: block,
                service: blocks[block].service,
                block: blocks[block].block,
                offset: (first * layout.cell_size()) as u32,
                length: (run.len() * layout.cell_size()) as u32,
            }));
        }
    }

    fn what_is_missing(&self, layout: Layout, stripe: usize) -> String {
        let base = self.at(layout, stripe, 0);
        let Body::Blocks { blocks, .. } = &self.span.body else { return String::new() };
        let bad = (0..layout.blocks())
            .filter(|&n| self.ranks[n] == Rank::Failed || matches!(self.cells[base + n], CellState::Bad));
        let words: Vec<String> = bad
            .map(|n| {
                let why = self.why.get(&n).map_or("failed", String::as_str);
                format!("block {} on {}: {why}", blocks[n].block, blocks[n].service)
            })
            .collect();
        format!("{} of {} blocks are needed; {}", layout.data(), layout.blocks(), words.join("; "))
    }
}

enum StripePlan {
    /// The wanted cells have arrived or can be reconstructed.
    Complete,
    Wait,
    Ask(Vec<usize>),
    Lost,
}

#[cfg(test)]
mod tests;
