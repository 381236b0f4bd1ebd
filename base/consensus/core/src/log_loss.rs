//! Decides whether a log has lost data, first from its file numbers and then from the files' contents.
//!
//! Files are removed oldest first, so a gap in the numbers means that data was lost. However, earlier
//! versions kept the oldest files for reuse and removed the files after them, so their logs may have harmless
//! gaps. The files before the last gap are *stale*: nothing in them is needed ([`stale_files`]).
//!
//! If such a log has really lost a file, its file numbers look the same. The loss is then detected from what
//! is missing after the gap: the last write ([`End::must_reach`]), a group that a stale file mentions
//! ([`lost_group`]), a group's votes, or entries between a group's snapshot and its commit index (CO-8).

use crate::storage::StorageError;

/// The position at which a log ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct End {
    /// Sequence number of the last write.
    pub sequence: u64,
    /// The number of the newest file to which raft-engine has rewritten old records (0 if no such file
    /// exists), and the length of its written part.
    pub moved: (u64, u64),
}

impl End {
    /// Checks that the log still reaches `before`, a position that it had reached earlier.
    ///
    /// # Errors
    /// Returns a damage error if the log ends before that position.
    pub fn must_reach(self, before: End) -> Result<(), StorageError> {
        if self.sequence < before.sequence {
            return Err(StorageError::damaged(format!(
                "it ends after write {} but write {} was acknowledged: records are damaged or truncated",
                self.sequence, before.sequence
            )));
        }
        if self.moved < before.moved {
            let (file, bytes) = before.moved;
            return Err(StorageError::damaged(format!(
                "file {file:016}.rewrite had {bytes} bytes: records are damaged or truncated"
            )));
        }
        Ok(())
    }
}

/// Returns how many of a log's oldest files are stale, that is, precede the last gap in the file numbers.
/// `numbers` lists the numbers of all the log's files, in order.
///
/// # Errors
/// Returns a damage error if a needed file is missing.
pub fn stale_files(numbers: &[u64], may_have_gaps: bool) -> Result<usize, StorageError> {
    match numbers.windows(2).rposition(|pair| pair[1] != pair[0] + 1) {
        None => Ok(0),
        Some(at) if may_have_gaps => Ok(at + 1),
        Some(at) => Err(StorageError::damaged(format!(
            "the files between {} and {} are missing",
            numbers[at],
            numbers[at + 1]
        ))),
    }
}

/// Finds a group that appears in obsolete (stale) log files but is unknown to the rest of the log. Groups are
/// removed only by an explicit record, so such a group means that a needed file was lost.
pub fn lost_group<G: PartialEq>(named: impl IntoIterator<Item = G>, known: &[G]) -> Option<G> {
    named.into_iter().find(|group| !known.contains(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_counts_as_damage_unless_the_log_may_have_gaps() {
        for (numbers, stale) in [(&[3][..], 0), (&[7, 8, 9][..], 0), (&[1, 2, 5, 6, 9, 10][..], 4)] {
            assert_eq!(stale_files(numbers, true).unwrap(), stale);
            assert_eq!(stale_files(numbers, false).is_err(), stale > 0);
        }
    }

    #[test]
    fn a_log_that_has_become_shorter_is_damaged() {
        let before = End { sequence: 5, moved: (2, 100) };
        for (sequence, moved, is_whole) in
            [(5, (2, 100), true), (6, (3, 0), true), (4, (3, 0), false), (6, (2, 99), false)]
        {
            assert_eq!(End { sequence, moved }.must_reach(before).is_ok(), is_whole);
        }
    }
}
