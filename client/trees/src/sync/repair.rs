//! Decides which files a sync copies again because their copies in the cluster have lost data.

use std::collections::HashSet;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{DamageSearch, KnownDamage};
use parking_lot::Mutex;

use super::compare::Fingerprints;
use super::copier::Copier;
use super::ends::{SyncItem, SyncItemOrigin, WriteEnd};
use crate::{Error, Event, Hint, Result};

/// Returns the names of the items whose copies at `to` are damaged.
pub(super) async fn damaged_copies(
    copier: &Copier,
    to: &WriteEnd,
    there: &Fingerprints,
    items: &[SyncItem],
) -> Result<HashSet<Bytes>> {
    let WriteEnd::Cluster(_, directory) = to else { return Ok(HashSet::new()) };
    let mut copies = Vec::new();
    for item in items {
        // In a rollback, the source may be the same version, which cannot repair itself.
        let is_source = |copy| {
            copier.transfer.remote.is_none()
                && matches!(&item.source, SyncItemOrigin::Cluster(entry) if entry.target == copy)
        };
        if let Some(copy) = there.version(&item.name, &item.state).filter(|&copy| !is_source(copy)) {
            copies.push((item.name.clone(), copy));
        }
    }
    let run = &copier.transfer.run;
    let damaged = &Mutex::new(HashSet::new());
    let check = |(name, copy): (Bytes, _)| async move {
        if copier.damage.is_damaged(run, copy, &directory.join(&name).to_string()).await? {
            damaged.lock().insert(name);
        }
        Ok(())
    };
    run.each(copies, check).await?;
    Ok(std::mem::take(&mut *damaged.lock()))
}

/// Reports that the damaged copy of `item` will be replaced.
///
/// # Errors
/// Fails if the source has also lost data. Within a cluster, a new copy would share the damaged blocks and
/// appear to succeed.
pub(super) async fn begin(copier: &Copier, to: &WriteEnd, item: &SyncItem) -> Result {
    let WriteEnd::Cluster(_, directory) = to else { return Ok(()) };
    let path = &directory.join(&item.name).to_string();
    if let SyncItemOrigin::Cluster(entry) = &item.source {
        let source = copier.source_client();
        let known = KnownDamage::default();
        match Internal(source).has_lost_data(entry.target, &known, DamageSearch::Thorough).await {
            Ok(false) => {}
            Ok(true) => {
                return Err(
                    Error::refused(path, "both it and its source have lost data").with_hint(Hint::Salvage)
                );
            }
            Err(error) => return Err(Error::of_contents(source, entry.target, path, error).await),
        }
    }
    copier.transfer.run.report(Event::Damaged { path })
}
