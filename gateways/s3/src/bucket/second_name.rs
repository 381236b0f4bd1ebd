//! The object `a` is stored under an alternative file name (its second name) while a directory is named `a`.
//! Each move between the names is atomic, so only a listing, which reads both names together, can prove that
//! the object does not exist.

use bytes::Bytes;
use eggs_client::{Directory, InodeId, ListOptions, Reached, Replace};
use eggs_s3_core::key;
use futures_util::future::OptionFuture;
use s3s::{S3Error, S3Result, s3_error};

use super::Bucket;
use crate::error::{if_found, unless_race};

/// Number of entries read to cover both possible file names of a key. Only names that no key maps to can sort
/// between the two.
const ENTRIES_READ: u32 = 4;

/// The kind of entry that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameTarget {
    Nothing,
    Object(InodeId),
    Directory,
    Placeholder,
    /// A symbolic link or a special file.
    Other,
}

/// The name that a new version of an object gets, and the walk to that name.
pub(super) struct ObjectDestination {
    pub name: Bytes,
    pub reached: Reached,
    /// The old version, if it has the key's alternative file name. The write must fail if that version has
    /// moved back to the plain name, where it would hide the new version.
    pub moving: Option<InodeId>,
}

impl Bucket {
    /// Chooses the file name for a write. A new version goes where the old one is. A new object gets the
    /// key's plain name, unless a directory has that name.
    pub(super) async fn destination(
        &self,
        directories: &[Bytes],
        name: Bytes,
    ) -> S3Result<ObjectDestination> {
        let reach = async |name: Bytes| self.reach(&[directories, &[name]].concat(), false).await;
        let beside = key::beside(&name);
        let (first, second) =
            tokio::join!(reach(name.clone()), OptionFuture::from(beside.clone().map(reach)));
        let mut chosen = ObjectDestination { name, reached: first?, moving: None };
        let has_second = !chosen.reached.inode.is_file()
            && matches!(&second, Some(Ok(second)) if second.inode.is_file() && second.depth == directories.len());
        if chosen.reached.depth > directories.len() || has_second {
            let too_long = || {
                s3_error!(
                    KeyTooLongError,
                    "a directory has the same name, and the key is too long to be stored alongside it"
                )
            };
            let name = beside.ok_or_else(too_long)?;
            let reached = second.ok_or_else(too_long)??;
            match targets(&reached.directory, &chosen.name).await? {
                _ if reached.depth != directories.len() => {
                    chosen.reached = reach(chosen.name.clone()).await?;
                }
                (NameTarget::Object(_), _) => chosen.reached = reach(chosen.name.clone()).await?,
                (_, NameTarget::Object(old)) => {
                    chosen = ObjectDestination { name, reached, moving: Some(old) }
                }
                _ => chosen = ObjectDestination { name, reached, moving: None },
            }
        }
        let there = chosen.reached.inode;
        if there.is_directory() || there.is_file() { Ok(chosen) } else { Err(in_the_way()) }
    }
}

/// Returns what the plain and the alternative file name of a key referred to at a single instant.
pub(super) async fn targets(directory: &Directory, name: &Bytes) -> S3Result<(NameTarget, NameTarget)> {
    let mut listing =
        directory.list(ListOptions { prefix: name.clone(), page: ENTRIES_READ, ..Default::default() });
    let page = if_found(listing.next_page().await)?.flatten().unwrap_or_default();
    let target = |name: &Bytes| match page.iter().find(|entry| entry.name == *name).map(|entry| entry.target)
    {
        None => NameTarget::Nothing,
        Some(inode) if inode.is_directory() => NameTarget::Directory,
        Some(inode) if listing.is_placeholder(inode) => NameTarget::Placeholder,
        Some(inode) if inode.is_file() => NameTarget::Object(inode),
        Some(_) => NameTarget::Other,
    };
    Ok((target(name), key::beside(name).as_ref().map_or(NameTarget::Nothing, target)))
}

/// Returns the error for a key whose name, or a name along whose path, belongs to an entry that must not be
/// changed (S3-7).
pub(super) fn in_the_way() -> S3Error {
    s3_error!(InvalidArgument, "this key conflicts with a link or another file")
}

/// Moves an object to its alternative file name, so that a directory can have the plain name. Does nothing if
/// another client was faster.
pub(super) async fn step_aside(directory: &Directory, name: &Bytes) -> S3Result<()> {
    let beside = key::beside(name).ok_or_else(in_the_way)?;
    match targets(directory, name).await? {
        (NameTarget::Nothing | NameTarget::Directory, _) => return Ok(()),
        (NameTarget::Object(_), NameTarget::Nothing) => {}
        (NameTarget::Object(_), NameTarget::Object(older)) => {
            unless_race(directory.unlink_expected(&beside, older).await)?;
        }
        // Another client has moved a directory to the alternative name by mistake, and is about to undo that
        // move, as the code below does.
        (NameTarget::Object(_), NameTarget::Directory) => return Ok(()),
        (NameTarget::Placeholder, _) => {
            return Err(s3_error!(
                OperationAborted,
                "a mount is writing a file that conflicts with this key"
            ));
        }
        _ => return Err(in_the_way()),
    }
    // A move is unconditional, and another client may have deleted the file and created the directory. Undo
    // the move in that case.
    if rename(directory, name, &beside).await? && targets(directory, name).await?.1 == NameTarget::Directory {
        rename(directory, &beside, name).await?;
    }
    Ok(())
}

/// Moves an object from its alternative file name back to its plain name, if that is free. If a newer object
/// has the plain name, the older one is deleted, so that it cannot reappear later.
pub async fn settle(directory: &Directory, name: &Bytes) -> S3Result<()> {
    let Some(beside) = key::beside(name) else { return Ok(()) };
    match targets(directory, name).await? {
        (NameTarget::Nothing, NameTarget::Object(_)) => rename(directory, &beside, name).await.map(drop),
        (NameTarget::Object(_), NameTarget::Object(older)) => {
            unless_race(directory.unlink_expected(&beside, older).await).map(drop)
        }
        _ => Ok(()),
    }
}

async fn rename(directory: &Directory, from: &Bytes, to: &Bytes) -> S3Result<bool> {
    unless_race(directory.rename_to(from, directory, to, Replace::Refuse).await.map(drop))
}
