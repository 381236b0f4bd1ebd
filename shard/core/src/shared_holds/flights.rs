//! Tracks a shard's in-flight commands, which are proposed but not yet known to be applied.
//!
//! Cleaning up after a command never depends on the task that waits for it, because that task may be
//! cancelled. A command's entries are cleared when a later command is applied, or when the leader has applied
//! its whole log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_proto::InodeId;

use super::changes::CommandChanges;

/// Maximum number of in-flight commands tracked separately. Beyond this, the oldest ones are merged.
const FLIGHTS_MAX: usize = 4096;
/// Maximum number of possibly changed directories that a command inherits from earlier in-flight commands. If
/// there are more, the command waits until the earlier ones are applied.
const INHERITED_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Flights {
    /// The in-flight commands with their numbers, oldest first.
    flying: VecDeque<(u64, CommandChanges)>,
    /// The latest in-flight command that may change each directory.
    changing: BTreeMap<InodeId, u64>,
    /// The latest in-flight command for each directory in `CommandChanges::searched`.
    searched: BTreeMap<InodeId, u64>,
    /// The latest in-flight command for each file in `CommandChanges::files`.
    files: BTreeMap<InodeId, u64>,
    admitted: u64,
}

impl Flights {
    /// Extends `changes` to account for earlier in-flight commands, which the command's lookups did not see.
    /// If such a command changes a directory where a lookup was made, the inode that was found may be moving
    /// to any of that command's directories, so those are added too. Returns `None` if there are too many.
    pub fn widen(&self, mut changes: CommandChanges) -> Option<CommandChanges> {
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

    /// Registers an in-flight command, and returns its number.
    pub fn begin(&mut self, changes: CommandChanges) -> u64 {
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

    /// Removes the in-flight commands up to `number`.
    pub fn land(&mut self, number: u64) {
        while self.flying.front().is_some_and(|(oldest, _)| *oldest <= number)
            && let Some((_, changes)) = self.flying.pop_front()
        {
            unmark(&mut self.changing, &changes.directories, number);
            unmark(&mut self.searched, &changes.searched, number);
            unmark(&mut self.files, &changes.files, number);
        }
    }

    /// Returns whether an in-flight command may change the directory. A command may also rename a directory
    /// that an earlier one has yet to create. No lookup finds such a directory, so its parent stands in for
    /// it.
    pub fn may_change(&self, directory: InodeId, parent: InodeId) -> bool {
        self.changing.contains_key(&directory) || self.searched.contains_key(&parent)
    }

    /// Returns whether an in-flight command may change the file. Such a command has recalled only the
    /// delegations on the directory that covered the file (its home) when the command was prepared. The file
    /// may have had no such directory, or no hard links, at that time.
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
