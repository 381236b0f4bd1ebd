//! Removes expired manifests from a place, and the files that no remaining manifest references.
//!
//! Files with a higher number than the newest manifest are always kept. A janitor that was replaced long ago
//! therefore cannot remove anything that another janitor needs (BK-3).

use std::collections::BTreeSet;

use eggs_proto::Time;

use super::Writer;
use crate::error::BackupError;
use crate::files::{self, Name};
use crate::keep::Keep;
use crate::place::{Listing, Place, delete};
use crate::source::Source;

impl<P: Place> Writer<P> {
    /// Checks that this writer's newest manifest is still the newest in the place, and that none of its files
    /// is missing.
    ///
    /// # Errors
    /// Fails if the place does not respond or has lost files, or if another janitor has written to it.
    pub async fn check(&self) -> Result<Listing, BackupError> {
        let listing = Listing::read(&self.place).await?;
        let last = self.draft.number - 1;
        let listed = listing.manifests().last().copied().unwrap_or(0);
        if listed > last {
            return Err(BackupError::Overtaken);
        }
        if listed < last {
            return Err(BackupError::Damaged(format!("{} is missing", Name::Manifest(last))));
        }
        // A draft that was started from scratch does not depend on the previous manifest's files.
        let continued = self.manifests.get(&last).filter(|_| self.draft.cut != 0);
        if let Some(name) = continued.and_then(|manifest| listing.lacks(manifest)) {
            return Err(BackupError::Damaged(format!("{name} is missing")));
        }
        Ok(listing)
    }

    /// Removes the manifests and files that are no longer needed, unless a drill holds the backups
    /// (`is_held`).
    ///
    /// # Errors
    /// Fails in the same cases as [`BackupWriter::check`].
    pub async fn tidy(&mut self, source: &impl Source, is_held: bool) -> Result<(), BackupError> {
        let listing = self.check().await?;
        let last = self.draft.number - 1;
        if is_held {
            return Ok(());
        }
        let staying = self.staying(source);
        let kept = self.manifests.values().filter(|manifest| staying.contains(&manifest.number));
        let needed: BTreeSet<(u64, u64)> =
            kept.flat_map(files::runs).map(|run| (run.number, run.id)).collect();
        let is_needed = |name: &Name| match *name {
            Name::Manifest(number) => staying.contains(&number),
            Name::Part { number, id, .. } => number > last || needed.contains(&(number, id)),
        };
        let unneeded = listing.names().filter(|name| !is_needed(name)).collect();
        delete(&self.place, unneeded).await?;
        self.manifests.retain(|number, _| staying.contains(number));
        Ok(())
    }

    /// Returns the numbers of the manifests that the place must currently keep.
    pub(super) fn staying(&self, source: &impl Source) -> BTreeSet<u64> {
        let cuts =
            self.manifests.values().map(|manifest| (manifest.number, Time(manifest.cut))).collect::<Vec<_>>();
        let mut staying = self.plan.keep.staying(&cuts, source.now());
        // Keep the last manifest even if it is damaged, because the next manifest's number is derived from
        // it.
        staying.insert(self.draft.number - 1);
        let review = source.review();
        let keeps_all = review.kept_until.is_some() && self.plan.keep != Keep::Newest;
        let kept = self.manifests.values().filter(|manifest| keeps_all || review.keeps(manifest));
        staying.extend(kept.map(|manifest| manifest.number));
        staying
    }
}
