//! Removes the manifests that a place no longer keeps, and the files that none of the others names.
//!
//! Files with a later number than the newest manifest always stay. So a janitor that was relieved long ago removes nothing that another
//! one needs (BK-3).

use std::collections::BTreeSet;

use eggs_proto::Time;

use super::Writer;
use crate::error::BackupError;
use crate::files::{self, Name};
use crate::keep::Keep;
use crate::place::{Listing, Place, delete};
use crate::source::Source;

impl<P: Place> Writer<P> {
    /// Checks that the place still has this writer's newest manifest, whole and with no later one.
    ///
    /// # Errors
    /// If the place does not answer, has lost files, or another janitor has written there.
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
        // A draft that was begun afresh continues no manifest.
        let continued = self.manifests.get(&last).filter(|_| self.draft.cut != 0);
        if let Some(name) = continued.and_then(|manifest| listing.lacks(manifest)) {
            return Err(BackupError::Damaged(format!("{name} is missing")));
        }
        Ok(listing)
    }

    /// Removes what is not needed, unless a drill holds it.
    ///
    /// # Errors
    /// As [`Writer::check`].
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

    /// The numbers of the manifests that the place keeps now.
    pub(super) fn staying(&self, source: &impl Source) -> BTreeSet<u64> {
        let cuts =
            self.manifests.values().map(|manifest| (manifest.number, Time(manifest.cut))).collect::<Vec<_>>();
        let mut staying = self.plan.keep.staying(&cuts, source.now());
        // Even if it is damaged: the next manifest takes its number from it.
        staying.insert(self.draft.number - 1);
        let review = source.review();
        let keeps_all = review.kept_until.is_some() && self.plan.keep != Keep::Newest;
        let kept = self.manifests.values().filter(|manifest| keeps_all || review.keeps(manifest));
        staying.extend(kept.map(|manifest| manifest.number));
        staying
    }
}
