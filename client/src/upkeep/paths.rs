//! The path of a directory that is known by its inode, living or deleted.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use eggs_proto::InodeId;
use eggs_proto::lineage::Lineage;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::Result;
use crate::upkeep::Upkeep;

/// Names are remembered for this long, and no more of them.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);
const REMEMBERED_MAX: usize = 16_384;

/// The directory and the name of the entry that owns a directory.
type Owner = (InodeId, bytes::Bytes);

/// The recent names of deleted directories. Without them, the paths of a tree that is purged would cost the square of its depth.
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
        // A copy, because the name is part of a whole reply.
        names.insert(directory, ((*parent, name.to_vec().into()), Instant::now()));
    }
}

impl Upkeep {
    /// Where a directory is, or where it was when it was deleted. This takes two requests for each level. If the path cannot be followed to
    /// the root, it begins with an inode.
    pub fn path_of(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move { self.path_by(directory, &DeletedNames::default()).await })
    }

    /// The same with the names that earlier calls have found.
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
