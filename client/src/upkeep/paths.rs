//! The path of a directory that is known by its inode, living or deleted.

use eggs_proto::limits::PATH_BYTES_MAX;
use eggs_proto::{InodeId, pb};
use futures_util::future::BoxFuture;

use crate::error::{Result, if_found};
use crate::upkeep::Upkeep;

impl Upkeep {
    /// Where a directory is, or where it was when it was deleted. This takes two requests for each level. If the path cannot be followed to
    /// the root, it begins with an inode.
    pub fn path_of(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let mut here = directory;
            let mut path = Vec::new();
            while here != InodeId::ROOT && path.len() < PATH_BYTES_MAX {
                let Some((parent, name)) = self.owning_name(here).await? else { break };
                path = [&b"/"[..], &name[..], &path[..]].concat();
                here = parent;
            }
            Ok(match here == InodeId::ROOT {
                true if path.is_empty() => b"/".to_vec(),
                true => path,
                false => [format!("inode {here}").into_bytes(), path].concat(),
            })
        })
    }

    /// The directory and the name of the entry that owns a directory.
    async fn owning_name(&self, directory: InodeId) -> Result<Option<(InodeId, bytes::Bytes)>> {
        let Some(place) = self.places(&[directory]).await?.pop() else { return Ok(None) };
        let last = place.was_in.iter().max_by_key(|was| was.until).map_or(0, |was| was.directory);
        let parent = InodeId(if place.owner == 0 { last } else { place.owner });
        if parent.is_null() {
            return Ok(None);
        }
        let after_inode = directory.0.saturating_sub(1);
        let op = pb::ListChildren { directory: parent.0, after_inode, directories_only: true };
        let children = if_found(self.client.shared.ask_about(parent, op).await)?.unwrap_or_default().children;
        Ok(children.into_iter().find(|child| child.inode == directory.0).map(|child| (parent, child.name)))
    }
}
