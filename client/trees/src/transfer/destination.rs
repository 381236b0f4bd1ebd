//! Finds and creates the destinations of copies in the cluster.

use eggs_client::internal::Internal;
use eggs_client::{
    AttributeChanges, Client, ClientError, Directory, Metadata, MoreAttributes, NewAttributes, Replace,
};
use eggs_proto::{InodeId, Time};

use crate::path::behind_links;
use crate::xattrs::{self, MirroredXattrs, Xattrs};
use crate::{ClusterPath, Result};

pub(crate) const INTO_ITSELF: &str = "cannot copy a directory into itself";

/// Returns the attributes for a new file or directory owned by this process's user.
/// [`Client::own_attributes`] also considers the uid and gid of the cluster's user.
pub fn own_attributes(mode: u32) -> NewAttributes {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    NewAttributes { mode: mode & 0o7777, uid, gid, mtime: None }
}

/// Resolves the destination of a file whose full path was given. Links are followed if the copy may replace
/// files.
pub(crate) async fn named_file(client: &Client, path: &ClusterPath, replace: Replace) -> Result<ClusterPath> {
    match replace {
        Replace::Refuse => Ok(path.clone()),
        Replace::File => behind_links(&client.at(Time::ZERO), path).await,
    }
}

/// Returns the directory `name` in `parent`, creating it if it does not exist.
pub(crate) async fn make_or_find(
    parent: &Directory,
    name: &[u8],
    attributes: NewAttributes,
    more: MoreAttributes,
) -> eggs_client::Result<Directory> {
    match parent.mkdir_with(name, Some(attributes), more).await {
        Err(error) => find_instead(parent, name, error).await,
        made => made,
    }
}

/// Like [`make_or_find`], but also applies the attributes to an existing directory.
pub(crate) async fn make_or_update(
    client: &Client,
    parent: &Directory,
    name: &[u8],
    attributes: NewAttributes,
    more: MoreAttributes,
    mirrored: MirroredXattrs,
) -> eggs_client::Result<Directory> {
    let directory = match parent.mkdir_with(name, Some(attributes), more.clone()).await {
        Err(error) => find_instead(parent, name, error).await?,
        made => return made,
    };
    let found = client.stat_inode(directory.inode()).await?;
    update(client, &found, attributes, &more.xattrs, mirrored).await?;
    Ok(directory)
}

/// Looks up an existing directory after creating it has failed with `error`.
pub(crate) async fn find_instead(
    parent: &Directory,
    name: &[u8],
    error: ClientError,
) -> eggs_client::Result<Directory> {
    // The directory may be the root of an access area (a tree with grants), whose users may open it but not
    // create it.
    if error.is_outside_grants() {
        return parent.directory(name).await.or(Err(error));
    }
    // A link is not followed, because its target is elsewhere.
    if !error.is_exists() || parent.lookup(name).await?.inode.is_symlink() {
        return Err(error);
    }
    parent.directory(name).await
}

/// Gives an existing copy the attributes of its original.
pub(crate) async fn update(
    client: &Client,
    found: &Metadata,
    attributes: NewAttributes,
    xattrs: &Xattrs,
    mirrored: MirroredXattrs,
) -> eggs_client::Result<()> {
    let Some(changes) = xattrs::changes(found, attributes, xattrs, mirrored) else { return Ok(()) };
    client.set_attributes_inode(found.inode, changes).await
}

/// Sets the attributes of a new link, pipe, socket or device that could not be set when it was created.
pub(crate) async fn give_more(
    client: &Client,
    made: InodeId,
    more: MoreAttributes,
) -> eggs_client::Result<()> {
    if more == MoreAttributes::default() {
        return Ok(());
    }
    let changes =
        AttributeChanges { atime: more.atime, set_xattrs: more.xattrs, ..AttributeChanges::default() };
    client.set_attributes_inode(made, changes).await
}

/// Returns whether `directory` is `above` or one of its descendants.
pub(crate) async fn is_below(
    client: &Client,
    directory: InodeId,
    above: InodeId,
) -> eggs_client::Result<bool> {
    Ok(Internal(client).lineage(directory, above).await?.is_within(above) == Some(true))
}
