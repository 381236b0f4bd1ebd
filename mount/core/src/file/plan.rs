//! How a draft becomes a version: steps for a writer, in the order of the file, each with a bounded number of bytes.
//!
//! What is unchanged is read from the base and written again. When versions can share spans, whole spans of the base will be steps
//! of their own here.

use std::ops::Range;

use super::draft::{Origin, Part, Source};

/// Bytes that are put together in memory at once.
pub const WINDOW_BYTES: u64 = 4 << 20;

/// What a new version is made of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// The writer of the stream has its beginning, and this is the rest.
    Stream(Plan),
    Plan(Plan),
}

impl Contents {
    pub fn is_stream(&self) -> bool {
        matches!(self, Contents::Stream(_))
    }
}

/// A file from some offset on, as parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    parts: Vec<Part>,
}

/// What a writer does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanStep {
    /// Writes zeros up to this offset. There are more of them than fit a window.
    Hole { end: u64 },
    /// Writes these parts, at most [`WINDOW_BYTES`] together.
    Bytes(Vec<Part>),
}

#[doc(hidden)]
pub use PlanStep as Step;

/// Bytes to read in one go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    pub origin: Origin,
    pub range: Range<u64>,
}

impl Plan {
    /// `parts` follow each other.
    pub fn new(parts: Vec<Part>) -> Plan {
        Plan { parts }
    }

    /// Where it ends.
    pub fn size(&self) -> u64 {
        self.parts.last().map_or(0, |part| part.range.end)
    }

    /// Bytes that are read from the base only to be written again.
    pub fn copied(&self) -> u64 {
        let copied = self.parts.iter().filter(|part| part.source.origin == Origin::Base);
        copied.map(|part| part.range.end - part.range.start).sum()
    }

    pub fn steps(&self) -> Steps<'_> {
        Steps { parts: &self.parts, at: self.parts.first().map_or(0, |part| part.range.start) }
    }
}

/// The steps of a [`Plan`].
#[derive(Debug)]
pub struct Steps<'a> {
    /// Those that are not done; the first one may be done in part.
    parts: &'a [Part],
    at: u64,
}

impl Iterator for Steps<'_> {
    type Item = PlanStep;

    fn next(&mut self) -> Option<PlanStep> {
        let (first, rest) = self.parts.split_first()?;
        if is_hole(first, self.at) {
            (self.parts, self.at) = (rest, first.range.end);
            return Some(PlanStep::Hole { end: self.at });
        }
        let end = self.at.saturating_add(WINDOW_BYTES);
        let mut window = Vec::new();
        while let Some((part, rest)) = self.parts.split_first() {
            if self.at == end || is_hole(part, self.at) {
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

fn is_hole(part: &Part, at: u64) -> bool {
    part.source == Source::ZEROS && part.range.end - at > WINDOW_BYTES
}

/// What must be read for parts that are put together in memory. Parts that are near each other at their origin are read together
/// with what is between them.
pub fn fetches(parts: &[Part]) -> Vec<Fetch> {
    let mut fetches: Vec<Fetch> = Vec::new();
    for part in parts.iter().filter(|part| part.source.origin != Origin::Zeros) {
        let (origin, start) = (part.source.origin, part.source.at);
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
    use super::super::draft::StageId;
    use super::*;

    fn part(range: Range<u64>, origin: Origin, at: u64) -> Part {
        Part { range, source: Source { origin, at } }
    }

    #[test]
    fn steps_are_bounded_and_cover_the_file() {
        let stage = Origin::Stage(StageId(1));
        let long = 3 * WINDOW_BYTES;
        let parts = vec![
            part(0..10, stage, 0),
            part(10..WINDOW_BYTES + 5, Origin::Base, 10),
            part(WINDOW_BYTES + 5..long, Origin::Zeros, 0),
            part(long..long + 1, stage, 7),
        ];
        let plan = Plan::new(parts);
        assert_eq!((plan.size(), plan.copied()), (long + 1, WINDOW_BYTES - 5));
        let steps: Vec<PlanStep> = plan.steps().collect();
        let expected = [
            PlanStep::Bytes(vec![part(0..10, stage, 0), part(10..WINDOW_BYTES, Origin::Base, 10)]),
            PlanStep::Bytes(vec![part(WINDOW_BYTES..WINDOW_BYTES + 5, Origin::Base, WINDOW_BYTES)]),
            PlanStep::Hole { end: long },
            PlanStep::Bytes(vec![part(long..long + 1, stage, 7)]),
        ];
        assert_eq!(steps, expected);
        assert_eq!(Plan::new(Vec::new()).steps().count(), 0);
    }

    #[test]
    fn parts_that_are_near_each_other_are_read_together() {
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
