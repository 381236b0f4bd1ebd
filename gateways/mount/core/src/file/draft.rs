//! Unpublished changes to a file, stored as a patch on the underlying contents rather than as a copy (MT-5).
//!
//! A draft records the written ranges, how much of the underlying contents is kept, and the file size. It can
//! be applied to a different version from the one it was made on ([`Draft::rebase`]): data written at an
//! offset stays at that offset, and appended data follows the end of the new version. A draft only records
//! where bytes are. The I/O shell stores them.

use std::collections::BTreeMap;
use std::ops::Range;

/// Identifies a place where the I/O shell keeps bytes that are not in the base: a staging file or another
/// version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StageId(pub u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The published version of the file, to which the unpublished changes (drafts) apply.
    Base,
    Stage(StageId),
    /// Another version in the cluster: either streamed data that has no name, or the source of a copy.
    Version(StageId),
    /// The stream writer, which sends new contents to the cluster as they are written. Bytes handed to it
    /// cannot be read back.
    Stream,
    /// No storage: these bytes are zeros.
    Zeros,
}

impl Origin {
    /// Returns whether the bytes are stored in the cluster, so that a new version can reference them.
    pub fn is_stored(self) -> bool {
        matches!(self, Origin::Base | Origin::Version(_))
    }
}

/// Location of the first byte of a range. The remaining bytes follow contiguously.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    pub origin: Origin,
    /// Offset within the origin. Always 0 for zeros, so that adjacent zero ranges compare equal.
    pub at: u64,
}

impl Source {
    pub const ZEROS: Source = Source { origin: Origin::Zeros, at: 0 };

    /// Returns the location `bytes` further on.
    #[must_use]
    pub fn after(self, bytes: u64) -> Source {
        match self.origin {
            Origin::Zeros => self,
            _ => Source { at: self.at + bytes, ..self },
        }
    }
}

/// A range of the file and the location of its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub range: Range<u64>,
    pub source: Source,
}

/// The changes made to a file since its last publication started.
#[derive(Debug, Clone)]
pub struct Draft {
    /// Size of the underlying contents.
    below: u64,
    /// Length of the prefix of the underlying contents that is kept, or `u64::MAX` if the size was never set.
    kept: u64,
    size: u64,
    /// Whether the size was set explicitly, so that it does not depend on the underlying contents.
    is_sized: bool,
    /// Whether everything past the end of the underlying contents was appended, and therefore shifts when the
    /// size of those contents changes.
    is_appended: bool,
    /// End offset of the last write. `run` counts the bytes in that write's *run*: a sequence of writes that
    /// each start at or after the end of the previous one.
    written: u64,
    run: u64,
    /// Whether all writes so far were sequential: each started at or after the end of the previous one.
    is_in_order: bool,
    is_changed: bool,
    /// Written ranges, keyed by start offset. Pieces do not overlap, and adjacent pieces with contiguous
    /// sources are merged.
    pieces: BTreeMap<u64, DraftPiece>,
}

#[derive(Debug, Clone, Copy)]
struct DraftPiece {
    end: u64,
    source: Source,
}

impl Draft {
    /// Creates an empty draft on top of `below` bytes of underlying contents.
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

    /// Creates the draft of a newly created file, which needs a version even if nothing is written.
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

    /// Returns whether the draft changes neither contents nor size. Such a draft may still have to be
    /// published as a new version.
    pub fn is_blank(&self) -> bool {
        self.pieces.is_empty() && !self.is_sized
    }

    /// Returns whether the draft contains data, rather than only a size change.
    pub fn has_bytes(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Returns the number of separate written ranges (pieces) in the draft.
    pub fn pieces(&self) -> usize {
        self.pieces.len()
    }

    /// Returns whether the draft keeps none of the underlying contents and was written from front to back.
    pub fn is_new_in_order(&self) -> bool {
        self.shown_below() == 0 && self.is_in_order
    }

    /// Returns the number of bytes in the sequence of in-order writes (run) that a write at `start` would
    /// continue.
    pub fn run_before(&self, start: u64) -> u64 {
        if start >= self.written { self.run } else { 0 }
    }

    /// Returns whether the file's first `streamed` bytes were all written in this draft, and were handed to
    /// the stream writer at the same offsets.
    pub fn begins_with_stream(&self, streamed: u64) -> bool {
        let whole = Source { origin: Origin::Stream, at: 0 };
        self.pieces.get(&0).is_some_and(|piece| piece.end == streamed && piece.source == whole)
    }

    /// Returns whether the draft only appends to the end of the file, and so removes nothing from whichever
    /// version it is applied to.
    pub fn only_appends(&self) -> bool {
        let first = self.pieces.first_key_value().map_or(self.below, |(&start, _)| start);
        self.is_appended && !self.is_sized && first >= self.below
    }

    /// Returns whether the underlying contents are an unchanged prefix of the file.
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

    /// Returns the length of the prefix of the underlying contents that the draft has not truncated.
    fn shown_below(&self) -> u64 {
        self.kept.min(self.below)
    }

    /// Records a write. If `appends` is set, the bytes belong at the end of the file, even if the size of the
    /// underlying version changes.
    pub fn write(&mut self, range: Range<u64>, source: Source, appends: bool) {
        if range.start < self.written {
            self.end_run();
        }
        (self.written, self.run) = (range.end, self.run + (range.end - range.start));
        self.change(range, source, appends);
    }

    /// Points a range at zeros or at the bytes of another version.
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

    /// Truncates the file, or extends it with zeros.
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

    /// Records that a range of the file was handed to the stream writer. Holes in the range count as written
    /// from now on, so that they cost no memory. Parts that still come from the underlying version do not
    /// count as written, because they must change when that version is replaced (MT-5).
    pub fn streamed(&mut self, range: Range<u64>) {
        let behind = self.shown_below().clamp(range.start, range.end);
        let written: Vec<Part> = self.pieces_in(range.start..behind).collect();
        for range in written.into_iter().map(|part| part.range).chain(std::iter::once(behind..range.end)) {
            let source = Source { origin: Origin::Stream, at: range.start };
            self.insert(range, source);
        }
    }

    /// Records that the stream writer's bytes are now in `stage`, where they can be read.
    pub fn settle(&mut self, stage: StageId) {
        // Restart the count of sequentially written bytes. Otherwise a program that reads back its writes
        // would cause the whole file to be copied for each write.
        self.end_run();
        for piece in self.pieces.values_mut().filter(|piece| piece.source.origin == Origin::Stream) {
            piece.source.origin = Origin::Version(stage);
        }
    }

    /// Moves the draft onto different underlying contents of `below` bytes. Returns whether any written range
    /// moved to a new offset.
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
        // Data written inside the old contents may now lie past the end of the new contents.
        self.is_appended &= written <= below;
        let end = written.max(below);
        let has_moved = !appended.is_empty();
        self.pieces.extend(appended.into_iter().map(|(start, piece)| {
            (start - before + end, DraftPiece { end: piece.end - before + end, source: piece.source })
        }));
        if !self.is_sized {
            self.size = self.written_end().max(below);
        }
        has_moved
    }

    /// Merges this draft with `newer`, which was made on top of it, into one draft with the same effect.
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

    /// Records that the bytes of `range` come from `source`, replacing whatever was written there.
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
        self.pieces.insert(start, DraftPiece { end, source: first });
    }

    /// Removes the written data in `range`.
    fn cut(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.split(range.start);
        self.split(range.end);
        self.pieces.extract_if(range, |_, _| true).for_each(drop);
    }

    /// Splits the written range (piece) that spans the offset `at`, if any, in two.
    fn split(&mut self, at: u64) {
        let Some((&start, piece)) = self.pieces.range_mut(..at).next_back() else { return };
        if piece.end > at {
            let rest = DraftPiece { end: piece.end, source: piece.source.after(at - start) };
            piece.end = at;
            self.pieces.insert(at, rest);
        }
    }

    /// Returns the written ranges (pieces) that overlap `range`, clipped to it.
    fn pieces_in(&self, range: Range<u64>) -> impl Iterator<Item = Part> {
        let first = self.pieces.range(..=range.start).next_back().map_or(range.start, |(&start, _)| start);
        self.pieces.range(first..range.end).filter_map(move |(&start, piece)| {
            let from = start.max(range.start);
            let to = piece.end.min(range.end);
            (from < to).then(|| Part { range: from..to, source: piece.source.after(from - start) })
        })
    }
}

/// Returns the locations of the bytes in `range`, in order and without gaps, as seen through `drafts` (oldest
/// first). The range must not extend past the end of the file.
pub fn parts(drafts: &[&Draft], range: Range<u64>) -> Vec<Part> {
    let mut parts = Vec::new();
    collect_parts(drafts, range, &mut parts);
    parts
}

fn collect_parts(drafts: &[&Draft], range: Range<u64>, parts: &mut Vec<Part>) {
    if range.is_empty() {
        return;
    }
    let Some((draft, below)) = drafts.split_last() else {
        let source = Source { origin: Origin::Base, at: range.start };
        return add(parts, Part { range, source });
    };
    let mut at = range.start;
    for piece in draft.pieces_in(range.clone()) {
        collect_parts_below(draft, below, at..piece.range.start, parts);
        at = piece.range.end;
        add(parts, piece);
    }
    collect_parts_below(draft, below, at..range.end, parts);
}

/// Collects the parts of a range that the draft has not written: the underlying contents up to where they
/// were truncated, then zeros.
fn collect_parts_below(draft: &Draft, below: &[&Draft], range: Range<u64>, parts: &mut Vec<Part>) {
    let kept = draft.shown_below().clamp(range.start, range.end);
    collect_parts(below, range.start..kept, parts);
    add(parts, Part { range: kept..range.end, source: Source::ZEROS });
}

/// Appends a part, merging it with the previous one if their bytes are contiguous.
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
