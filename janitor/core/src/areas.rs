//! Marks the inodes of a tree as belonging to an access area, or clears those marks, in waves of requests
//! that can be sent concurrently (ADR 0055).
//!
//! Each traversal (pass) works from the top down. An inode that is moved in the meantime can go from the
//! unvisited part to the visited part, so traversals are repeated until one changes nothing. A janitor that
//! exits leaves no state other than the marks, and the next janitor starts at the top.

use std::ops::Range;

use eggs_proto::limits::MARK_ITSELF;
use eggs_proto::pb;

/// Maximum number of marking requests that are sent concurrently, as one wave.
const WAVE: usize = 64;
/// Maximum number of traversals in one check of an access area. Writers may keep publishing files that need a
/// check, but those files have their own area marks.
const CHECKS_MAX: u32 = 8;

/// The progress of marking, clearing or checking the tree of one access area.
#[derive(Debug)]
pub struct Marking {
    top: pb::MarkArea,
    /// The pending steps, as a stack, so that it grows with the depth of the tree rather than its size.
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

    /// Starts a check of an access area's already marked tree, which reports references that reach outside
    /// the tree (ADR 0077).
    pub fn checking(area: &pb::Area) -> Marking {
        let top =
            pb::MarkArea { inode: area.directory, area: area.number, checks: true, ..Default::default() };
        Marking { top, ..Marking::new(area) }
    }

    /// Returns the next marking requests, or an empty list when the work is done. Each must be passed to
    /// [`Marking::answered`], in order, before the next call.
    pub fn next_wave(&mut self) -> Vec<pb::MarkArea> {
        let may_pass = !self.top.checks || self.passes < CHECKS_MAX;
        if self.steps.is_empty() && may_pass && std::mem::take(&mut self.has_changed) {
            // Files that version 0.3.0 has marked are accessible in the area without having been checked, so
            // the first traversal examines all files.
            self.top.checks_all = self.top.checks && self.passes == 0;
            self.passes += 1;
            self.steps.push(self.top.clone());
        }
        // A directory's area mark is cleared only after the steps for everything below it, which were pushed
        // later.
        let above =
            self.steps.iter().rev().skip(1).take(WAVE - 1).take_while(|step| step.cursor != MARK_ITSELF);
        self.steps.split_off(self.steps.len().saturating_sub(1 + above.count()))
    }

    /// Handles the reply to a step. If there was no reply, the step is repeated.
    pub fn answered(&mut self, step: pb::MarkArea, reply: Option<pb::MarkAreaReply>) {
        let Some(reply) = reply else { return self.steps.push(step) };
        self.has_changed |= reply.changed > 0;
        if !reply.cursor.is_empty() {
            self.steps.push(pb::MarkArea { cursor: reply.cursor, ..step });
        }
        self.steps.extend(reply.below.into_iter().map(|inode| pb::MarkArea { inode, ..self.top.clone() }));
    }
}

/// Returns the sequence number of the marking that must now be checked in an access area, if any. An area
/// from version 0.3.0 has no count of markings.
pub fn marking_to_check(area: &pb::Area) -> Option<u32> {
    Some(area.markings.max(1))
        .filter(|&marking| area.state() == pb::AreaState::Marked && area.checked < marking)
}

/// Returns whether the ranges together cover every byte of a file of this size.
pub fn is_whole(mut ranges: Vec<Range<u64>>, size: u64) -> bool {
    ranges.sort_unstable_by_key(|range| range.start);
    let end = ranges.iter().fold(0, |end, range| if range.start <= end { range.end.max(end) } else { end });
    end >= size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_whole_only_if_they_cover_every_byte() {
        assert!(is_whole(vec![5..9, 0..6, 1..2], 9));
        assert!(!is_whole(vec![0..4, 5..9], 9));
        assert!(!is_whole(vec![0..4, 4..8], 9));
        assert!(!is_whole(vec![1..9, 1..9], 9));
    }
}
