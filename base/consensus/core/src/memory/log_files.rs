//! Simulates the numbered files of a log in memory. Writes go to the newest file. The oldest files are
//! purged, after the data that is still needed from them has been moved elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use crate::log_loss::End;
use crate::storage::GroupId;

/// Number of writes per log file. Kept small, so that files are purged even in short simulations.
const WRITES_PER_FILE: u64 = 8;
/// Number of unpurged files that triggers a purge.
const FILES_MAX: u64 = 8;
/// Number of files that a purge keeps.
const FILES_LEFT: u64 = 2;
/// Number of purged files that earlier versions keep for reuse.
const REUSED: u64 = 4;

#[derive(Debug, Clone, Default)]
pub struct MemoryLogFiles {
    /// The groups that each file mentions, by file number.
    files: BTreeMap<u64, BTreeSet<GroupId>>,
    /// The number of the first unpurged file. Files with lower numbers were purged.
    first: u64,
    last_write: u64,
    /// Whether purged files are kept for reuse, as raft-engine does by default and earlier versions did.
    pub recycles: bool,
}

impl MemoryLogFiles {
    /// Records a write that mentions these groups. Returns the number of its file.
    pub(super) fn add(&mut self, groups: impl Iterator<Item = GroupId>) -> u64 {
        self.last_write += 1;
        let number = 1 + self.last_write / WRITES_PER_FILE;
        if !self.files.contains_key(&number) {
            if self.files.keys().next().is_some_and(|oldest| *oldest < self.first) {
                // Recycle the oldest purged file under the new number.
                self.files.pop_first();
            }
            self.purge(number);
        }
        self.files.entry(number).or_default().extend(groups);
        number
    }

    fn purge(&mut self, next: u64) {
        if next - self.first < FILES_MAX {
            return;
        }
        let reused = self.first..self.first + if self.recycles { REUSED } else { 0 };
        let first = next - FILES_LEFT;
        self.files.retain(|number, _| *number >= first || reused.contains(number));
        self.first = first;
    }

    /// Returns whether the data written to file `number` still exists, either in that file or where a purge
    /// moved it.
    pub(super) fn has(&self, number: u64) -> bool {
        number < self.first || self.files.contains_key(&number)
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.files.keys().copied().collect()
    }

    /// Returns the end of the log according to the files that exist.
    pub fn end(&self) -> End {
        let newest = self.files.keys().next_back().copied().unwrap_or(0);
        let sequence = self.last_write.min((newest * WRITES_PER_FILE).saturating_sub(1));
        End { sequence, ..End::default() }
    }

    /// Returns the end of the log as it was actually written.
    pub fn written(&self) -> End {
        End { sequence: self.last_write, ..End::default() }
    }

    /// Removes the `count` oldest files. Returns the groups that they mention.
    pub fn leave_out(&mut self, count: usize) -> BTreeSet<GroupId> {
        (0..count).filter_map(|_| self.files.pop_first()).flat_map(|(_, groups)| groups).collect()
    }

    /// Simulates the loss of the file that is `from_end` places before the newest. Returns false if no file
    /// precedes it, because its loss would look like a purge.
    pub fn lose(&mut self, from_end: usize) -> bool {
        // If the log may have gaps, only the loss of the newest file is certain to be detected.
        let from_end = if self.recycles { 0 } else { from_end };
        let number = self.files.keys().skip(1).rev().nth(from_end).copied();
        number.is_some_and(|number| self.files.remove(&number).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_loss::stale_files;

    #[test]
    fn legacy_gaps_lose_no_data_and_lost_files_are_detected() {
        for recycles in [false, true] {
            let mut files = MemoryLogFiles { recycles, ..MemoryLogFiles::default() };
            let mut gaps = 0;
            for _ in 0..1000 {
                let newest = files.add([GroupId(1)].into_iter());
                let mut opened = files.clone();
                let stale = stale_files(&files.numbers(), recycles).unwrap();
                gaps += usize::from(stale > 0);
                opened.leave_out(stale);
                assert!((1..=newest).all(|number| opened.has(number)));
                assert_eq!(opened.end(), files.written());
                for from_end in 0..3 {
                    let mut files = files.clone();
                    if files.lose(from_end) {
                        let has_gap = stale_files(&files.numbers(), recycles).is_err();
                        assert!(has_gap || files.end().must_reach(files.written()).is_err());
                    }
                }
            }
            assert_eq!(gaps > 0, recycles);
        }
    }
}
