//! Makes complete snapshots durable in a thread of its own, all that wait at once, because an fsync takes
//! long.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use eggs_consensus_core::{GroupId, SnapshotMeta, StorageError};

use super::{Helper, failed, helper, joined, move_into_place, remove_file};
use crate::state_files::sync_directory;

type Sealed = (GroupId, Result<SnapshotMeta, StorageError>);

/// A snapshot that is written but not yet durable.
pub(super) struct Whole {
    pub(super) group: GroupId,
    pub(super) meta: SnapshotMeta,
    pub(super) file: File,
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
}

#[derive(Default)]
pub(super) struct Sealing {
    waiting: Vec<Whole>,
    under_way: Option<(Vec<GroupId>, Helper<Vec<Sealed>>)>,
    done: Vec<Sealed>,
}

impl Sealing {
    pub(super) fn add(&mut self, whole: Whole, directory: &Path) {
        self.waiting.push(whole);
        self.go_on(directory);
    }

    /// How many are not durable yet.
    pub(super) fn count(&self) -> usize {
        self.waiting.len() + self.under_way.as_ref().map_or(0, |(groups, _)| groups.len())
    }

    /// Removes and returns the results since the last call.
    pub(super) fn done(&mut self, directory: &Path) -> Vec<Sealed> {
        self.go_on(directory);
        std::mem::take(&mut self.done)
    }

    /// Makes sure that no snapshot of the group is put in place any more.
    pub(super) fn forget(&mut self, group: GroupId) -> Result<(), StorageError> {
        for whole in self.waiting.extract_if(.., |whole| whole.group == group) {
            remove_file(&whole.from)?;
        }
        if self.under_way.as_ref().is_some_and(|(groups, _)| groups.contains(&group)) {
            self.join();
        }
        self.done.retain(|(of, _)| *of != group);
        Ok(())
    }

    fn go_on(&mut self, directory: &Path) {
        if self.under_way.as_ref().is_some_and(|(_, helper)| !helper.is_finished()) {
            return;
        }
        self.join();
        if self.waiting.is_empty() {
            return;
        }
        let groups: Vec<GroupId> = self.waiting.iter().map(|whole| whole.group).collect();
        let all = std::mem::take(&mut self.waiting);
        match helper(directory, move |directory| Ok(seal(all, directory))) {
            Ok(helper) => self.under_way = Some((groups, helper)),
            Err(error) => self.done.extend(all_failed(groups, &error)),
        }
    }

    pub(super) fn join(&mut self) {
        let Some((groups, helper)) = self.under_way.take() else { return };
        match joined(helper) {
            Ok(sealed) => self.done.extend(sealed),
            Err(error) => self.done.extend(all_failed(groups, &error)),
        }
    }
}

fn all_failed(groups: Vec<GroupId>, error: &StorageError) -> impl Iterator<Item = Sealed> {
    groups.into_iter().map(|group| (group, Err(error.clone())))
}

fn seal(all: Vec<Whole>, directory: &Path) -> Vec<Sealed> {
    let mut sealed: Vec<Sealed> = Vec::new();
    for Whole { group, meta, file, from, to } in all {
        let synced = file.sync_all().map_err(|error| failed(&from, &error));
        let moved = synced.and_then(|()| move_into_place(&meta, &from, &to));
        if moved.is_err() {
            // It takes space, which may be what is missing.
            let _ = fs::remove_file(&from);
        }
        sealed.push((group, moved.map(|()| meta)));
    }
    if let Err(error) = sync_directory(directory) {
        sealed.iter_mut().for_each(|(_, result)| *result = Err(error.clone()));
    }
    sealed
}
