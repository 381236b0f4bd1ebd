//! Decides whether a log has lost something: first by the numbers of its files, then by what they hold.
//!
//! Files are removed from the oldest on, so a gap between them is a loss. But earlier versions kept the oldest
//! files for reuse, and removed those that came after them, so their logs may have gaps. The files before the
//! last gap are *stale*: nothing in them is needed ([`stale_files`]).
//!
//! If such a log has really lost a file, it looks the same. The loss is noticed by what is missing after the
//! gap: the last write ([`End::must_reach`]), a group that a stale file names ([`lost_group`]), the votes of a
//! group, or entries after the snapshot of a group or before its commit index (CO-8).

use crate::storage::StorageError;

/// How far a log goes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct End {
    /// Number of the last write.
    pub sequence: u64,
    /// Number of the newest file of moved entries (0 if there is none), and how much of it is written.
    pub moved: (u64, u64),
}

impl End {
    /// Compares the end of a log with a point that the log had reached.
    ///
    /// # Errors
    /// Damage if the log ends before that.
    pub fn must_reach(self, before: End) -> Result<(), StorageError> {
        if self.sequence < before.sequence {
            return Err(StorageError::damaged(format!(
                "it ends after write {} but write {} was acknowledged: records are damaged or cut off",
                self.sequence, before.sequence
            )));
        }
        if self.moved < before.moved {
            let (file, bytes) = before.moved;
            return Err(StorageError::damaged(format!(
                "file {file:016}.rewrite had {bytes} bytes: records are damaged or cut off"
            )));
        }
        Ok(())
    }
}

/// Returns how many of a log's files are stale: the oldest ones. `numbers` are those of all its files, in
/// order.
///
/// # Errors
/// Damage if a file is missing that was needed.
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

/// Finds a group that stale files name, but that the log does not know without them. A group is removed only
/// by a record that says so, so a file that was needed is lost.
pub fn lost_group<G: PartialEq>(named: impl IntoIterator<Item = G>, known: &[G]) -> Option<G> {
    named.into_iter().find(|group| !known.contains(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_a_loss_unless_the_log_may_have_gaps() {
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
