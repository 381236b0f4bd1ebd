//! What was changed in a file and is not published: a patch on what is below it, not a copy (MT-5).
//!
//! A draft has the ranges that were written, how much is kept of what is below, and the size. It can be
//! applied to another version than the one it was made on ([`Draft::rebase`]): what was written at an offset
//! stays there, and what was appended follows the end of that version. A draft says only where bytes are; the
//! shell keeps them.

use std::collections::BTreeMap;
use std::ops::Range;

/// A place in which the shell keeps bytes that the base does not have: a staging file, or another version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StageId(pub u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The version that the drafts change.
    Base,
    Stage(StageId),
    /// Another version in the cluster: what was streamed and has no name, or the source of a copy.
    Version(StageId),
    /// The writer that sends new contents to the cluster while they are written. What it has taken cannot be
    /// read from it.
    Stream,
    /// Nowhere: these bytes are zeros.
    Zeros,
}

impl Origin {
    /// Whether the cluster has the bytes, so that a new version may borrow them.
    pub fn is_stored(self) -> bool {
        matches!(self, Origin::Base | Origin::Version(_))
    }
}

/// Where the first byte of a range is. The others follow it there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    pub origin: Origin,
    /// The offset there; 0 for zeros, so that neighbours are equal.
    pub at: u64,
}

impl Source {
    pub const ZEROS: Source = Source { origin: Origin::Zeros, at: 0 };

    /// Where the byte is that comes `bytes` later.
    #[must_use]
    pub fn after(self, bytes: u64) -> Source {
        match self.origin {
            Origin::Zeros => self,
            _ => Source { at: self.at + bytes, ..self },
        }
    }
}

/// A range of the file, and where its bytes are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub range: Range<u64>,
    pub source: Source,
}

/// Changes since the last publication was begun.
#[derive(Debug, Clone)]
pub struct Draft {
    /// The size of what is below.
    below: u64,
    /// Bytes of what is below that are kept, from the first on; `u64::MAX` if the size was never set.
    kept: u64,
    size: u64,
    /// The size was set, so it does not depend on what is below.
    is_sized: bool,
    /// All that is behind the end of what is below was appended, so it moves with that end.
    is_appended: bool,
    /// Where the last write ended, and the bytes of the *run* that it is part of: writes of which each began
    /// behind the one before.
    written: u64,
    run: u64,
    /// There was only one run.
    is_in_order: bool,
    is_changed: bool,
    /// What was written, by where it begins. Pieces do not overlap, and are one if their sources follow each
    /// other.
    pieces: BTreeMap<u64, Piece>,
}

#[derive(Debug, Clone, Copy)]
struct Piece {
    end: u64,
    source: Source,
}

impl Draft {
    /// A draft that changes nothing of the `below` bytes below it.
    pub fn on(below: u64) -> Draft {
        Draft {
            below,
            kept: u64::MAX,
            size: below,
            is_sized: false,
            is_appended: true,
            written: 0,
            run: 0,
            is_in_order: true,
            is_changed: false,
            pieces: BTreeMap::new(),
        }
    }

    /// The draft of a file that was made just now: it is worth a version even if nothing is written.
    pub fn of_new_file() -> Draft {
        Draft { is_changed: true, ..Draft::on(0) }
    }

    pub fn touch(&mut self) {
        self.is_changed = true;
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Whether it changes no byte and not the size, although it may be worth a version.
    pub fn is_blank(&self) -> bool {
        self.pieces.is_empty() && !self.is_sized
    }

    /// Whether there are bytes in it, and not only another size.
    pub fn has_bytes(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// How many pieces it remembers.
    pub fn pieces(&self) -> usize {
        self.pieces.len()
    }

    /// Whether it has nothing of what is below, and was written from front to back.
    pub fn is_new_in_order(&self) -> bool {
        self.shown_below() == 0 && self.is_in_order
    }

    /// The bytes of the run that a write at `start` would continue.
    pub fn run_before(&self, start: u64) -> u64 {
        if start >= self.written { self.run } else { 0 }
    }

    /// Whether the first `streamed` bytes were all written, and are where the writer of the stream has them.
    pub fn begins_with_stream(&self, streamed: u64) -> bool {
        let whole = Source { origin: Origin::Stream, at: 0 };
        self.pieces.get(&0).is_some_and(|piece| piece.end == streamed && piece.source == whole)
    }

    /// Whether it adds to the end of the file, wherever that is, and takes nothing away from any version.
    pub fn only_appends(&self) -> bool {
        let first = self.pieces.first_key_value().map_or(self.below, |(&start, _)| start);
        self.is_appended && !self.is_sized && first >= self.below
    }

    /// Whether the file begins with all of what is below.
    pub fn only_grows(&self) -> bool {
        self.kept >= self.below && self.pieces.range(..self.below).next().is_none()
    }

    pub fn uses_stream(&self) -> bool {
        self.pieces.values().any(|piece| piece.source.origin == Origin::Stream)
    }

    pub fn stages(&self) -> impl Iterator<Item = StageId> {
        self.pieces.values().filter_map(|piece| match piece.source.origin {
            Origin::Stage(stage) | Origin::Version(stage) => Some(stage),
            _ => None,
        })
    }

    /// Bytes of what is below that can be seen through it.
    fn shown_below(&self) -> u64 {
        self.kept.min(self.below)
    }

    /// `appends`: the bytes go to the end of the file, wherever that is.
    pub fn write(&mut self, range: Range<u64>, source: Source, appends: bool) {
        if range.start < self.written {
            self.end_run();
        }
        (self.written, self.run) = (range.end, self.run + (range.end - range.start));
        self.change(range, source, appends);
    }

    /// Gives a range zeros, or the bytes of another version.
    pub fn refer(&mut self, range: Range<u64>, source: Source) {
        self.change(range, source, false);
    }

    fn end_run(&mut self) {
        (self.run, self.is_in_order) = (0, false);
    }

    fn change(&mut self, range: Range<u64>, source: Source, appends: bool) {
        self.is_changed = true;
        self.is_appended &= appends || range.end <= self.below;
        self.size = self.size.max(range.end);
        self.insert(range, source);
    }

    /// Cuts the file, or makes it longer by zeros.
    pub fn resize(&mut self, size: u64) {
        self.is_changed = true;
        if size == 0 {
            (self.written, self.run, self.is_in_order) = (0, 0, true);
        }
        self.is_sized = true;
        self.is_appended = false;
        self.kept = self.kept.min(size);
        self.size = size;
        self.cut(size..u64::MAX);
    }

    /// The writer of the stream has taken a range of the file. Holes in it count as written from now on, so
    /// that they cost no memory. What shows of the version below does not: it must follow that version
    /// (MT-5).
    pub fn streamed(&mut self, range: Range<u64>) {
        let behind = self.shown_below().clamp(range.start, range.end);
        let written: Vec<Part> = self.pieces_in(range.start..behind).collect();
        for range in written.into_iter().map(|part| part.range).chain(std::iter::once(behind..range.end)) {
            let source = Source { origin: Origin::Stream, at: range.start };
            self.insert(range, source);
        }
    }

    /// What the writer of the stream had is in a stage now, where it can be read.
    pub fn settle(&mut self, stage: StageId) {
        // Otherwise a program that reads what it writes would have all of the file copied for each write.
        self.end_run();
        for piece in self.pieces.values_mut().filter(|piece| piece.source.origin == Origin::Stream) {
            piece.source.origin = Origin::Version(stage);
        }
    }

    /// Applies the draft to something else that has `below` bytes. Returns whether pieces have moved.
    pub fn rebase(&mut self, below: u64) -> bool {
        let before = std::mem::replace(&mut self.below, below);
        if before == below {
            return false;
        }
        let appended = if self.is_appended {
            self.split(before);
            self.pieces.split_off(&before)
        } else {
            BTreeMap::new()
        };
        let written = self.written_end();
        // What was written inside may be behind the end now.
        self.is_appended &= written <= below;
        let end = written.max(below);
        let has_moved = !appended.is_empty();
        self.pieces.extend(appended.into_iter().map(|(start, piece)| {
            (start - before + end, Piece { end: piece.end - before + end, source: piece.source })
        }));
        if !self.is_sized {
            self.size = self.written_end().max(below);
        }
        has_moved
    }

    /// One draft that does what this one and then `newer` does, which was made on top of it.
    #[must_use]
    pub fn then(mut self, newer: Draft) -> Draft {
        self.cut(newer.kept..u64::MAX);
        for (start, piece) in newer.pieces {
            self.insert(start..piece.end, piece.source);
        }
        self.kept = self.kept.min(newer.kept);
        self.size = newer.size;
        self.is_sized |= newer.is_sized;
        self.is_appended &= newer.is_appended;
        self.is_in_order &= newer.is_in_order;
        (self.written, self.run) = (self.written.max(newer.written), self.run + newer.run);
        self.is_changed |= newer.is_changed;
        self
    }

    fn written_end(&self) -> u64 {
        self.pieces.last_key_value().map_or(0, |(_, piece)| piece.end)
    }

    /// Puts a piece into the place of what is in `range`.
    fn insert(&mut self, range: Range<u64>, source: Source) {
        if range.is_empty() {
            return;
        }
        self.cut(range.clone());
        let mut start = range.start;
        let mut end = range.end;
        let mut first = source;
        if let Some((&before, piece)) = self.pieces.range(..range.start).next_back()
            && piece.end == range.start
            && piece.source.after(range.start - before) == source
        {
            (start, first) = (before, piece.source);
        }
        if let Some(&piece) = self.pieces.get(&range.end)
            && piece.source == source.after(range.end - range.start)
        {
            end = piece.end;
            self.pieces.remove(&range.end);
        }
        self.pieces.insert(start, Piece { end, source: first });
    }

    /// Forgets what was written in `range`.
    fn cut(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.split(range.start);
        self.split(range.end);
        self.pieces.extract_if(range, |_, _| true).for_each(drop);
    }

    /// Makes two pieces of one that goes across `at`.
    fn split(&mut self, at: u64) {
        let Some((&start, piece)) = self.pieces.range_mut(..at).next_back() else { return };
        if piece.end > at {
            let rest = Piece { end: piece.end, source: piece.source.after(at - start) };
            piece.end = at;
            self.pieces.insert(at, rest);
        }
    }

    /// The parts of pieces that are in `range`.
    fn pieces_in(&self, range: Range<u64>) -> impl Iterator<Item = Part> {
        let first = self.pieces.range(..=range.start).next_back().map_or(range.start, |(&start, _)| start);
        self.pieces.range(first..range.end).filter_map(move |(&start, piece)| {
            let from = start.max(range.start);
            let to = piece.end.min(range.end);
            (from < to).then(|| Part { range: from..to, source: piece.source.after(from - start) })
        })
    }
}

/// Where the bytes of a range are, in order and without gaps, seen through drafts of which the newest is the
/// last. The range ends with the file at the latest.
pub fn parts(drafts: &[&Draft], range: Range<u64>) -> Vec<Part> {
    let mut parts = Vec::new();
    look(drafts, range, &mut parts);
    parts
}

fn look(drafts: &[&Draft], range: Range<u64>, parts: &mut Vec<Part>) {
    if range.is_empty() {
        return;
    }
    let Some((draft, below)) = drafts.split_last() else {
        let source = Source { origin: Origin::Base, at: range.start };
        return add(parts, Part { range, source });
    };
    let mut at = range.start;
    for piece in draft.pieces_in(range.clone()) {
        look_below(draft, below, at..piece.range.start, parts);
        at = piece.range.end;
        add(parts, piece);
    }
    look_below(draft, below, at..range.end, parts);
}

/// What a draft shows where nothing was written: what is below, as far as it is kept, and then zeros.
fn look_below(draft: &Draft, below: &[&Draft], range: Range<u64>, parts: &mut Vec<Part>) {
    let kept = draft.shown_below().clamp(range.start, range.end);
    look(below, range.start..kept, parts);
    add(parts, Part { range: kept..range.end, source: Source::ZEROS });
}

/// Neighbours whose bytes follow each other become one part.
fn add(parts: &mut Vec<Part>, part: Part) {
    if part.range.is_empty() {
        return;
    }
    match parts.last_mut() {
        Some(last) if last.source.after(last.range.end - last.range.start) == part.source => {
            last.range.end = part.range.end;
        }
        _ => parts.push(part),
    }
}
