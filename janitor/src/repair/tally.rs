//! Tracks how much of one disk a janitor has repaired, and how much is left.

use std::collections::BTreeMap;

/// The progress of repairing one disk.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskRepairTally {
    pub done: u64,
    pub bytes_done: u64,
    /// Spans that this round has found and not repaired yet.
    pub left: u64,
    pub bytes_left: u64,
    /// The part of `bytes_left` that cannot be moved now, because the spans are lost or there is no free
    /// space.
    pub bytes_stuck: u64,
    pub lost: u64,
    /// Number of unrepaired spans, keyed by how many more blocks they can lose.
    pub redundancies: BTreeMap<i32, u64>,
    /// Number of spans that will be retried. `trouble` is the reason for the last failure.
    pub failed: u64,
    pub trouble: String,
    /// The previous round's total bytes, used until this round has found all spans on the disk. On a large
    /// disk that takes minutes.
    bytes_expected: u64,
    /// Whether any round has searched the whole disk.
    pub was_counted: bool,
}

impl DiskRepairTally {
    /// The tally at the beginning of a new round.
    pub fn for_next_round(&self) -> DiskRepairTally {
        DiskRepairTally {
            done: self.done,
            bytes_done: self.bytes_done,
            bytes_expected: self.bytes_total(),
            was_counted: self.was_counted,
            ..DiskRepairTally::default()
        }
    }

    pub fn bytes_total(&self) -> u64 {
        self.bytes_expected.max(self.bytes_done + self.bytes_left)
    }

    /// Records that the round has found all spans on the disk.
    pub fn end_count(&mut self) {
        self.bytes_expected = 0;
        self.was_counted = true;
    }

    /// Counts a span that was tried and still has this many bytes on the disk.
    pub fn not_done(&mut self, bytes: u64, why: &UnrepairedReason) {
        match why {
            UnrepairedReason::Lost => {
                (self.left, self.lost) = (self.left.saturating_sub(1), self.lost + 1);
                self.bytes_stuck += bytes;
            }
            UnrepairedReason::NoRoom(trouble) => {
                self.bytes_stuck += bytes;
                (self.failed, self.trouble) = (self.failed + 1, trouble.clone());
            }
            UnrepairedReason::Failed(trouble) => {
                (self.failed, self.trouble) = (self.failed + 1, trouble.clone());
            }
        }
    }

    /// Returns whether none of the remaining work can be done now.
    pub fn is_stalled(&self) -> bool {
        self.bytes_stuck > 0 && self.bytes_left <= self.bytes_stuck
    }
}

/// The reason why a span was not repaired.
pub(super) enum UnrepairedReason {
    Lost,
    NoRoom(String),
    Failed(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_is_stalled_when_only_lost_or_unplaceable_spans_remain() {
        let mut tally = DiskRepairTally { left: 4, bytes_left: 400, done: 7, ..DiskRepairTally::default() };
        tally.not_done(100, &UnrepairedReason::Lost);
        tally.not_done(100, &UnrepairedReason::NoRoom("too few disks".to_owned()));
        tally.not_done(100, &UnrepairedReason::Failed("no answer".to_owned()));
        assert!(!tally.is_stalled(), "one can be tried again, one was not tried yet");
        assert_eq!((tally.left, tally.lost, tally.failed, &tally.trouble[..]), (3, 1, 2, "no answer"));
        tally.bytes_left -= 200;
        assert!(tally.is_stalled());
        let next = tally.for_next_round();
        assert_eq!((next.done, next.failed, next.bytes_left), (7, 0, 0));
    }

    #[test]
    fn total_is_kept_while_a_new_round_recounts() {
        let mut first = DiskRepairTally { bytes_done: 100, bytes_left: 900, ..DiskRepairTally::default() };
        assert!(!first.for_next_round().was_counted, "its search was cut short");
        first.end_count();
        let mut second = first.for_next_round().for_next_round();
        second.bytes_left = 200;
        assert_eq!((second.was_counted, second.bytes_total()), (true, 1000));
        second.end_count();
        assert_eq!(second.bytes_total(), 300, "other janitors have done the rest");
    }
}
