//! Plans how a draft becomes a version: a sequence of steps for a writer, in file order, each with a bounded
//! number of bytes in memory.
//!
//! Holes and data that the cluster already has get separate steps, so that the cost is proportional to the
//! size of the change.

use std::ops::Range;

use super::draft::{Origin, Part};

/// Maximum number of bytes assembled in memory at a time.
pub const WINDOW_BYTES: u64 = 4 << 20;

/// Runs of zeros shorter than a page are written as ordinary data.
const HOLE_BYTES_MIN: u64 = 4096;

/// The contents of a new version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// The stream writer already has the start of the file, and the plan covers the rest.
    Stream(Plan),
    Plan(Plan),
}

impl Contents {
    pub fn is_stream(&self) -> bool {
        matches!(self, Contents::Stream(_))
    }
}

/// A file's contents from some offset to the end, as a list of parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    parts: Vec<Part>,
}

/// The next action for a writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanStep {
    /// Leaves a hole up to this offset.
    Hole { end: u64 },
    /// Shares a range of a version stored in the cluster. The writer copies the range if it cannot reference
    /// it.
    Borrow(Part),
    /// Writes these parts, at most [`WINDOW_BYTES`] together.
    Bytes(Vec<Part>),
}

impl PlanStep {
    /// Returns the file offset at which the next step begins.
    pub fn end(&self) -> u64 {
        match self {
            PlanStep::Hole { end } => *end,
            PlanStep::Borrow(part) => part.range.end,
            PlanStep::Bytes(parts) => parts.last().map_or(0, |part| part.range.end),
        }
    }
}

#[doc(hidden)]
pub use PlanStep as Step;

/// A range of bytes to fetch in a single read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    pub origin: Origin,
    pub range: Range<u64>,
}

impl Plan {
    /// Creates a plan from contiguous `parts`.
    pub fn new(parts: Vec<Part>) -> Plan {
        Plan { parts }
    }

    /// Returns the file offset at which the plan ends.
    pub fn size(&self) -> u64 {
        self.parts.last().map_or(0, |part| part.range.end)
    }

    /// Returns the number of bytes that exist only on this host.
    pub fn staged(&self) -> u64 {
        self.bytes_from(|origin| matches!(origin, Origin::Stage(_)))
    }

    /// Returns how many bytes the plan takes from the base version.
    pub fn unchanged(&self) -> u64 {
        self.bytes_from(|origin| origin == Origin::Base)
    }

    fn bytes_from(&self, is_counted: impl Fn(Origin) -> bool) -> u64 {
        let parts = self.parts.iter().filter(|part| is_counted(part.source.origin));
        parts.map(|part| part.range.end - part.range.start).sum()
    }

    /// Returns the plan's steps. Ranges of stored versions that are shorter than `borrowed_min` are read and
    /// then written together with their neighbours.
    pub fn steps(&self, borrowed_min: u64) -> Steps<'_> {
        Steps { parts: &self.parts, at: self.parts.first().map_or(0, |part| part.range.start), borrowed_min }
    }
}

/// The steps of a [`Plan`].
#[derive(Debug)]
pub struct Steps<'a> {
    /// The remaining parts. The first one may be partly done.
    parts: &'a [Part],
    at: u64,
    borrowed_min: u64,
}

impl Steps<'_> {
    /// Returns a separate step for a part that does not need to be assembled in memory.
    fn own_step(&self, part: &Part) -> Option<PlanStep> {
        let length = part.range.end - part.range.start;
        match part.source.origin {
            Origin::Zeros if length >= HOLE_BYTES_MIN => Some(PlanStep::Hole { end: part.range.end }),
            origin if origin.is_stored() && length >= self.borrowed_min => {
                Some(PlanStep::Borrow(part.clone()))
            }
            _ => None,
        }
    }
}

impl Iterator for Steps<'_> {
    type Item = PlanStep;

    fn next(&mut self) -> Option<PlanStep> {
        let (first, rest) = self.parts.split_first()?;
        if let Some(step) = self.own_step(first) {
            (self.parts, self.at) = (rest, first.range.end);
            return Some(step);
        }
        let end = self.at.saturating_add(WINDOW_BYTES);
        let mut window = Vec::new();
        while let Some((part, rest)) = self.parts.split_first() {
            if self.at == end || self.own_step(part).is_some() {
                break;
            }
            let range = self.at..part.range.end.min(end);
            self.at = range.end;
            if range.end == part.range.end {
                self.parts = rest;
            }
            window.push(Part { source: part.source.after(range.start - part.range.start), range });
        }
        Some(PlanStep::Bytes(window))
    }
}

/// Returns the reads needed to assemble `parts` in memory. Parts that are close together in their origin are
/// fetched in one read, including the gap between them.
pub fn fetches(parts: &[Part]) -> Vec<Fetch> {
    let mut fetches: Vec<Fetch> = Vec::new();
    for part in parts.iter().filter(|part| part.source.origin != Origin::Zeros) {
        let origin = part.source.origin;
        let start = part.source.at;
        let end = start + (part.range.end - part.range.start);
        let near = |fetch: &&mut Fetch| {
            fetch.origin == origin && fetch.range.start <= start && end - fetch.range.start <= WINDOW_BYTES
        };
        match fetches.iter_mut().find(near) {
            Some(fetch) => fetch.range.end = fetch.range.end.max(end),
            None => fetches.push(Fetch { origin, range: start..end }),
        }
    }
    fetches
}

#[cfg(test)]
mod tests {
    use super::super::draft::{Source, StageId};
    use super::*;

    fn part(range: Range<u64>, origin: Origin, at: u64) -> Part {
        Part { range, source: Source { origin, at } }
    }

    #[test]
    fn upload_steps_have_a_limited_size_and_cover_the_whole_file() {
        let stage = Origin::Stage(StageId(1));
        let long = 3 * WINDOW_BYTES;
        let parts = vec![
            part(0..10, stage, 0),
            part(10..WINDOW_BYTES + 5, Origin::Base, 10),
            part(WINDOW_BYTES + 5..long, Origin::Zeros, 0),
            part(long..long + 1, stage, 7),
        ];
        let plan = Plan::new(parts);
        assert_eq!((plan.size(), plan.staged()), (long + 1, 11));
        let steps: Vec<PlanStep> = plan.steps(WINDOW_BYTES).collect();
        let expected = [
            PlanStep::Bytes(vec![part(0..10, stage, 0), part(10..WINDOW_BYTES, Origin::Base, 10)]),
            PlanStep::Bytes(vec![part(WINDOW_BYTES..WINDOW_BYTES + 5, Origin::Base, WINDOW_BYTES)]),
            PlanStep::Hole { end: long },
            PlanStep::Bytes(vec![part(long..long + 1, stage, 7)]),
        ];
        assert_eq!(steps, expected);
        assert_eq!(
            plan.steps(1).nth(1),
            Some(PlanStep::Borrow(part(10..WINDOW_BYTES + 5, Origin::Base, 10)))
        );
        assert_eq!(Plan::new(Vec::new()).steps(1).count(), 0);
    }

    #[test]
    fn nearby_parts_are_fetched_in_one_read() {
        let stage = Origin::Stage(StageId(1));
        let parts = [
            part(0..10, Origin::Base, 0),
            part(10..20, stage, 10),
            part(20..30, Origin::Base, 20),
            part(30..40, Origin::Zeros, 0),
            part(40..50, stage, 40 + WINDOW_BYTES),
        ];
        let fetch = |origin, range| Fetch { origin, range };
        let far = 40 + WINDOW_BYTES;
        let expected = [fetch(Origin::Base, 0..30), fetch(stage, 10..20), fetch(stage, far..far + 10)];
        assert_eq!(fetches(&parts), expected);
    }
}
