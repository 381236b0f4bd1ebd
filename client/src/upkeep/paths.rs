//! Finds the path of a living or deleted directory, given its inode.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use eggs_proto::InodeId;
use eggs_proto::lineage::Lineage;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::Result;
use crate::upkeep::Upkeep;

/// How long the name of a deleted directory is cached. `REMEMBERED_MAX` limits the number of cached names.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);
const REMEMBERED_MAX: usize = 16_384;

/// The directory and the name of the entry that owns a directory.
type Owner = (InodeId, bytes::Bytes);

/// A cache of the last names of deleted directories. Without it, finding the paths in a tree that is being
/// purged would take time quadratic in its depth.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct DeletedNames(Mutex<HashMap<InodeId, (Owner, Instant)>>);

impl DeletedNames {
    fn get(&self, directory: InodeId) -> Option<Owner> {
        let names = self.0.lock();
        names
            .get(&directory)
            .filter(|(_, since)| since.elapsed() < REMEMBERED_FOR)
            .map(|(owner, _)| owner.clone())
    }

    fn insert(&self, directory: InodeId, (parent, name): &Owner) {
        let mut names = self.0.lock();
        if names.len() >= REMEMBERED_MAX {
            names.clear();
        }
        // Copy the name, because it shares its buffer with the whole reply.
        names.insert(directory, ((*parent, name.to_vec().into()), Instant::now()));
    }
}

impl Upkeep {
    /// Returns the path of a directory, or its last path if it was deleted. This takes two requests for each
    /// level. If the path cannot be followed to the root, it begins with an inode number.
    pub fn path_of(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move { self.path_by(directory, &DeletedNames::default()).await })
    }

    /// Like `path_of`, but reuses the names that earlier calls have cached in `deleted`.
    #[doc(hidden)]
    pub fn path_by<'a>(
        &'a self,
        directory: InodeId,
        deleted: &'a DeletedNames,
    ) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            let mut lineage = Lineage::of(directory);
            while let Some(here) = lineage.missing_below(InodeId::ROOT) {
                let Some((parent, name)) = self.owning_name(here, deleted).await? else { break };
                lineage.add_named(&name, parent);
            }
            let path = lineage.path();
            Ok(if !lineage.reaches_root() {
                [format!("inode {}", lineage.end()).into_bytes(), path].concat()
            } else if path.is_empty() {
                b"/".to_vec()
            } else {
                path
            })
        })
    }

    async fn owning_name(&self, directory: InodeId, deleted: &DeletedNames) -> Result<Option<Owner>> {
        if let Some(known) = deleted.get(directory) {
            return Ok(Some(known));
        }
        let Some(place) = self.places(&[directory]).await?.pop() else { return Ok(None) };
        let parent = place.last_parent();
        if parent.is_null() {
            return Ok(None);
        }
        let owner = self.client.child_in(parent, directory).await?.map(|child| (parent, child.name));
        if let Some(owner) = owner.as_ref().filter(|_| place.owner == 0) {
            deleted.insert(directory, owner);
        }
        Ok(owner)
    }
}
