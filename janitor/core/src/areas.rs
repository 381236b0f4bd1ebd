//! Marks a tree as an area, or takes the marks off, in waves of requests that can all be sent at once (ADR
//! 0055).
//!
//! A pass goes from the top down. An inode that is moved meanwhile can get from what is still to do into what
//! is done, so passes follow each other until one changes nothing. A janitor that ends leaves nothing but the
//! marks, and the next one begins at the top.

use std::ops::Range;

use eggs_proto::limits::MARK_ITSELF;
use eggs_proto::pb;

/// Steps in one wave.
const WAVE: usize = 64;
/// Passes of one check. Writers may go on publishing files that need a check, but those have marks of their
/// own.
const CHECKS_MAX: u32 = 8;

/// The work on one area.
#[derive(Debug)]
pub struct Marking {
    top: pb::MarkArea,
    /// The last come first, so this grows with the depth of the tree and not with its size.
    steps: Vec<pb::MarkArea>,
    has_changed: bool,
    passes: u32,
}

impl Marking {
    pub fn new(area: &pb::Area) -> Marking {
        let clears = area.state() == pb::AreaState::Clearing;
        let top = pb::MarkArea { inode: area.directory, area: area.number, clears, ..Default::default() };
        Marking { top, steps: Vec::new(), has_changed: true, passes: 0 }
    }

    /// Passes over a tree that is marked, which report what reaches out of it (ADR 0077).
    pub fn checking(area: &pb::Area) -> Marking {
        let top =
            pb::MarkArea { inode: area.directory, area: area.number, checks: true, ..Default::default() };
        Marking { top, ..Marking::new(area) }
    }

    /// The next steps; none at the end. All must be [`Marking::answered`], in order, before the next call.
    pub fn next_wave(&mut self) -> Vec<pb::MarkArea> {
        let may_pass = !self.top.checks || self.passes < CHECKS_MAX;
        if self.steps.is_empty() && may_pass && std::mem::take(&mut self.has_changed) {
            // Files that 0.3.0 has marked are open without a check, so the first pass looks at all.
            self.top.checks_all = self.top.checks && self.passes == 0;
            self.passes += 1;
            self.steps.push(self.top.clone());
        }
        // A directory is cleared only after the steps that were added after it, which are those below it.
        let above =
            self.steps.iter().rev().skip(1).take(WAVE - 1).take_while(|step| step.cursor != MARK_ITSELF);
        self.steps.split_off(self.steps.len().saturating_sub(1 + above.count()))
    }

    /// Without a reply, the step is repeated.
    pub fn answered(&mut self, step: pb::MarkArea, reply: Option<pb::MarkAreaReply>) {
        let Some(reply) = reply else { return self.steps.push(step) };
        self.has_changed |= reply.changed > 0;
        if !reply.cursor.is_empty() {
            self.steps.push(pb::MarkArea { cursor: reply.cursor, ..step });
        }
        self.steps.extend(reply.below.into_iter().map(|inode| pb::MarkArea { inode, ..self.top.clone() }));
    }
}

/// The number of the marking after which an area must be checked now. An area of 0.3.0 has counted no
/// marking.
pub fn marking_to_check(area: &pb::Area) -> Option<u32> {
    Some(area.markings.max(1))
        .filter(|&marking| area.state() == pb::AreaState::Marked && area.checked < marking)
}

/// Whether the ranges together have every byte of a file of this size.
pub fn is_whole(mut ranges: Vec<Range<u64>>, size: u64) -> bool {
    ranges.sort_unstable_by_key(|range| range.start);
    let end = ranges.iter().fold(0, |end, range| if range.start <= end { range.end.max(end) } else { end });
    end >= size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lender_is_whole_if_no_byte_is_left_out() {
        assert!(is_whole(vec![5..9, 0..6, 1..2], 9));
        assert!(!is_whole(vec![0..4, 5..9], 9));
        assert!(!is_whole(vec![0..4, 4..8], 9));
        assert!(!is_whole(vec![1..9, 1..9], 9));
    }
}
