//! Removes expired manifests from a backup folder, and the files that no remaining manifest references.
//!
//! Files with a higher number than the newest manifest are kept, unless they predate a clear of the place. A
//! janitor that was replaced long ago therefore cannot remove anything that another janitor needs (BK-3).
//!
//! There is one exception, because the numbers start again after a clear. A request to delete a manifest may be
//! delayed until a new manifest has the same number. If the request removes the newest manifest, the next round
//! notices the loss and makes a new backup.

use std::collections::BTreeSet;

use eggs_proto::Time;

use super::BackupWriter;
use crate::error::BackupError;
use crate::files::{self, BackupFileName};
use crate::keep::CutRetention;
use crate::place::{BackupStorage, PlaceListing, delete};
use crate::source::BackupSource;

impl<P: BackupStorage> BackupWriter<P> {
    /// Checks that this writer's newest manifest is still the newest on the disk or bucket, and that none of
    /// the manifest's files is missing.
    ///
    /// # Errors
    /// Fails if the disk or bucket does not respond or has lost files, or if another janitor has written to
    /// it.
    pub async fn check(&self) -> Result<PlaceListing, BackupError> {
        let listing = PlaceListing::read(&self.place).await?;
        let last = self.draft.number - 1;
        let listed = listing.manifests().last().copied().unwrap_or(0);
        // An unknown manifest with a lower number was written after the place had been cleared.
        let is_known = |number: &u64| self.manifests.contains_key(number) || self.damaged.contains(number);
        if listed > last || !listing.manifests().iter().all(is_known) {
            return Err(BackupError::Overtaken);
        }
        if listed < last {
            return Err(BackupError::Damaged(format!("{} is missing", BackupFileName::Manifest(last))));
        }
        // A draft that was started from scratch does not depend on the previous manifest's files.
        let continued = self.manifests.get(&last).filter(|_| self.draft.cut != 0);
        if let Some(name) = continued.and_then(|manifest| listing.first_missing_file(manifest)) {
            return Err(BackupError::Damaged(format!("{name} is missing")));
        }
        Ok(listing)
    }

    /// Deletes the files in `opened` whose numbers are above the last manifest's. `opened` is the listing from
    /// before that manifest was written, so their round began before the place was cleared. Without its files,
    /// that round cannot hide the newer backups if it still writes its manifest.
    pub(super) async fn delete_files_from_before_clear(
        &self,
        opened: &PlaceListing,
    ) -> Result<(), BackupError> {
        let names: Vec<BackupFileName> =
            opened.names().filter(|name| name.number() >= self.draft.number).collect();
        if names.is_empty() {
            return Ok(());
        }
        // A listing is not atomic, so the files could instead belong to the later rounds of another janitor.
        self.check().await?;
        delete(&self.place, names).await
    }

    /// Removes the manifests and files that are no longer needed, unless a trial restore (drill) is using the
    /// backups (`is_held`).
    ///
    /// # Errors
    /// Fails in the same cases as [`BackupWriter::check`].
    pub async fn tidy(&mut self, source: &impl BackupSource, is_held: bool) -> Result<(), BackupError> {
        let listing = self.check().await?;
        let last = self.draft.number - 1;
        if is_held {
            return Ok(());
        }
        let mut retained = self.retained(source);
        // The newer manifests may lack files, so keep the one that a restore would use.
        let restorable = self.backups().rfind(|manifest| listing.first_missing_file(manifest).is_none());
        retained.extend(restorable.map(|manifest| manifest.number));
        let kept = self.manifests.values().filter(|manifest| retained.contains(&manifest.number));
        let needed: BTreeSet<(u64, u64)> =
            kept.flat_map(files::runs).map(|run| (run.number, run.id)).collect();
        let is_needed = |name: &BackupFileName| match *name {
            BackupFileName::Manifest(number) => retained.contains(&number),
            BackupFileName::Part { number, id, .. } => number > last || needed.contains(&(number, id)),
        };
        let unneeded = listing.names().filter(|name| !is_needed(name)).collect();
        delete(&self.place, unneeded).await?;
        self.manifests.retain(|number, _| retained.contains(number));
        Ok(())
    }

    /// Returns the numbers of the manifests that must not be deleted yet.
    pub(super) fn retained(&self, source: &impl BackupSource) -> BTreeSet<u64> {
        let cuts =
            self.manifests.values().map(|manifest| (manifest.number, Time(manifest.cut))).collect::<Vec<_>>();
        let mut retained = self.plan.keep.retained(&cuts, source.now());
        // Keep the last manifest even if it is damaged, because the next manifest's number is derived from
        // it.
        retained.insert(self.draft.number - 1);
        let review = source.review();
        let keeps_all = review.kept_until.is_some() && self.plan.keep != CutRetention::Newest;
        let kept = self.manifests.values().filter(|manifest| keeps_all || review.keeps(manifest));
        retained.extend(kept.map(|manifest| manifest.number));
        retained
    }
}
