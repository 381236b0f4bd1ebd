//! The commands of one shard that are proposed, and not known to be applied.
//!
//! A mark never depends on the task that waits for the command, which may be cancelled. It goes when a later
//! command has landed, or when the leader has applied its whole log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_proto::InodeId;

use super::changes::Changes;

/// Beyond this number the oldest flights are kept as one.
const FLIGHTS_MAX: usize = 4096;
/// Directories that a command takes over from earlier ones. If there are more, it waits for those to land.
const INHERITED_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Flights {
    /// With their numbers, the oldest first.
    flying: VecDeque<(u64, Changes)>,
    /// The latest flight that may change each directory.
    changing: BTreeMap<InodeId, u64>,
    /// The same of `Changes::searched`.
    searched: BTreeMap<InodeId, u64>,
    /// The same of `Changes::files`.
    files: BTreeMap<InodeId, u64>,
    admitted: u64,
}

impl Flights {
    /// A command's look-ups have not seen the flights before it. What they have found may be on its way to
    /// any directory of a flight that changes the place where they have looked, so the command gets those
    /// too. `None`: they are too many.
    pub fn widen(&self, mut changes: Changes) -> Option<Changes> {
        let is_sure =
            !changes.has_homeless && changes.looked_at.iter().all(|id| !self.changing.contains_key(id));
        if is_sure {
            return Some(changes);
        }
        let mut inherited = BTreeSet::new();
        for (_, earlier) in &self.flying {
            if changes.has_homeless || !earlier.directories.is_disjoint(&changes.looked_at) {
                inherited.extend(earlier.directories.iter().copied());
            }
        }
        if inherited.len() > INHERITED_MAX {
            return None;
        }
        changes.directories.append(&mut inherited);
        Some(changes)
    }

    /// Returns the number of the flight.
    pub fn begin(&mut self, changes: Changes) -> u64 {
        self.admitted += 1;
        let number = self.admitted;
        if changes.directories.is_empty() && changes.files.is_empty() {
            return number;
        }
        self.changing.extend(changes.directories.iter().map(|&directory| (directory, number)));
        self.searched.extend(changes.searched.iter().map(|&directory| (directory, number)));
        self.files.extend(changes.files.iter().map(|&file| (file, number)));
        self.flying.push_back((number, changes));
        if self.flying.len() > FLIGHTS_MAX
            && let Some((_, mut oldest)) = self.flying.pop_front()
            && let Some((_, next)) = self.flying.front_mut()
        {
            next.directories.append(&mut oldest.directories);
            next.searched.append(&mut oldest.searched);
            next.files.append(&mut oldest.files);
        }
        number
    }

    /// Ends the flights up to `number`.
    pub fn land(&mut self, number: u64) {
        while self.flying.front().is_some_and(|(oldest, _)| *oldest <= number)
            && let Some((_, changes)) = self.flying.pop_front()
        {
            unmark(&mut self.changing, &changes.directories, number);
            unmark(&mut self.searched, &changes.searched, number);
            unmark(&mut self.files, &changes.files, number);
        }
    }

    /// A flight may also rename a directory that an earlier one had yet to make. No look-up has found that,
    /// so its parent stands for it.
    pub fn may_change(&self, directory: InodeId, parent: InodeId) -> bool {
        self.changing.contains_key(&directory) || self.searched.contains_key(&parent)
    }

    /// A flight has recalled only the home that the file had when it was prepared. The file may have had none
    /// then, or no anchor.
    pub fn may_change_file(&self, file: InodeId) -> bool {
        self.files.contains_key(&file)
    }

    pub fn changing_files(&self) -> BTreeSet<InodeId> {
        self.files.keys().copied().collect()
    }
}

fn unmark(marks: &mut BTreeMap<InodeId, u64>, inodes: &BTreeSet<InodeId>, landed: u64) {
    for inode in inodes {
        if marks.get(inode).is_some_and(|&latest| latest <= landed) {
            marks.remove(inode);
        }
    }
}
