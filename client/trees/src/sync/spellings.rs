//! Applies [`LocalNames`] to a sync into a local directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;

use super::compare::SyncEntryState;
use super::ends::{SyncItem, WriteEnd};
use super::visit::{DirectoryComparison, SyncDirectory, SyncTree};
use crate::local::ShortPath;
use crate::local::names::{LocalNames, SourceEntry, StoredEntry, WriteMode};
use crate::{About, Result, SyncChange, xattrs};

impl SourceEntry for SyncItem {
    fn name(&self) -> &Bytes {
        &self.name
    }

    fn is_directory(&self) -> bool {
        self.state.is_directory()
    }
}

impl SyncTree {
    /// Returns `None` for a destination in a cluster, which distinguishes all names.
    pub(super) fn local_names(&self, node: &SyncDirectory) -> Option<LocalNames<SyncItem>> {
        let top = self.local_destination.as_ref()?;
        let directory = match &node.to {
            WriteEnd::Local(path) => path.clone(),
            _ => top.join(OsStr::from_bytes(node.path.to_bytes().get(1..).unwrap_or_default())),
        };
        let mode = if self.options.dry_run { WriteMode::DryRun } else { WriteMode::Replace };
        Some(LocalNames::new(&self.copier.transfer.run, &directory, mode))
    }

    /// Follows the renames that only changed a spelling, and returns the entries that had to wait for that.
    /// Sets `broken` if names of the directory collide.
    pub(super) fn settle_spellings(
        &self,
        node: &SyncDirectory,
        comparison: &mut DirectoryComparison,
        names: LocalNames<SyncItem>,
        broken: &mut bool,
    ) -> Result<Vec<SyncItem>> {
        let is_kept =
            |stored: &StoredEntry| self.keeps(&comparison.to, &node.path, &stored.name, stored.is_directory);
        let settled = names.settle(is_kept)?;
        *broken |= settled.has_refused;
        for stored in settled.skipped {
            comparison.source_names.insert(&stored.name, stored.is_directory);
        }
        let mut items = Vec::new();
        for (item, former) in settled.released {
            if let (Some(former), WriteEnd::Local(path)) = (former, comparison.to.below(&item.name)) {
                // The former spelling remains in a dry run, and on a file system that normalizes names.
                comparison.source_names.insert(&former, item.is_directory());
                let short = ShortPath::to(&path).about(path.display())?;
                let found = short.path().symlink_metadata().about(path.display())?;
                let state = SyncEntryState::local(&found, xattrs::of_local(short.path()).0);
                comparison.there.add(&item.name, &state);
                comparison.there.note_respelled(&item.name);
                // Files and new directories are reported when they are compared.
                if item.is_directory() && state.is_directory() {
                    self.planned(SyncChange::Update, &node.path, &item.name, item.is_directory())?;
                }
            }
            items.push(item);
        }
        Ok(items)
    }
}
