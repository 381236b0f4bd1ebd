//! Finds and makes the places in the cluster that copies go to.

use eggs_client::{Client, Directory, MoreAttributes, NewAttributes, Replace};
use eggs_proto::{InodeId, Time};

use crate::path::behind_links;
use crate::{ClusterPath, Result};

pub(crate) const INTO_ITSELF: &str = "cannot copy a directory into itself";

/// Attributes of a new file or directory of this user.
pub fn own_attributes(mode: u32) -> NewAttributes {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    NewAttributes { mode: mode & 0o7777, uid, gid, mtime: None }
}

/// The destination of a file whose whole path was named. A copy that may replace files follows links.
pub(crate) async fn named_file(client: &Client, path: &ClusterPath, replace: Replace) -> Result<ClusterPath> {
    match replace {
        Replace::Refuse => Ok(path.clone()),
        Replace::File => behind_links(&client.at(Time::ZERO), path).await,
    }
}

/// The directory `name` in `parent`, made when it is not there.
pub(crate) async fn make_or_find(
    parent: &Directory,
    name: &[u8],
    attributes: NewAttributes,
    more: MoreAttributes,
) -> eggs_client::Result<Directory> {
    match parent.mkdir_with(name, Some(attributes), more).await {
        // A link is not followed, because its target is elsewhere.
        Err(error) if error.is_exists() => match parent.lookup(name).await?.inode.is_symlink() {
            true => Err(error),
            false => parent.directory(name).await,
        },
        // It may be an area, which its users cannot make.
        Err(error) if error.is_outside_grants() => parent.directory(name).await.or(Err(error)),
        made => made,
    }
}

/// Whether `directory` is `above`, or somewhere in it.
pub(crate) async fn is_below(
    client: &Client,
    directory: InodeId,
    above: InodeId,
) -> eggs_client::Result<bool> {
    let mut at = Some(directory);
    while let Some(inode) = at.filter(|&inode| inode != above) {
        let parent = client.stat_inode(inode).await?.parent;
        at = parent.filter(|&parent| parent != inode);
    }
    Ok(at.is_some())
}
