//! `.eggs/dead`: deleted entries, shown in the directories where they were.
//!
//! Each directory shows the latest deletion of each name that has not been restored. It also shows the
//! subdirectories that still exist, so that deleted names below them can be reached. A directory that was
//! itself deleted has only deleted names.

use bytes::Bytes;
use eggs_client::{Client, Entry, ListOptions, Listing};
use eggs_mount_core::request::{Listed, NameInDir, Page};
use eggs_mount_core::{Errno, InodeInfo};
use eggs_proto::InodeId;

use crate::backend::errors::MountCallError;
use crate::backend::{found, listed};

/// Looks up a name in the view of deleted entries.
pub(crate) async fn lookup(client: &Client, place: &NameInDir) -> Result<InodeInfo, MountCallError> {
    match client.names_in(place.directory, "")?.lookup(&place.name).await {
        Ok(living) if living.metadata.is_directory() => return Ok(found(living.metadata)),
        Err(error) if !error.is_not_found() => return Err(error.into()),
        _ => {}
    }
    let options = ListOptions { dead: true, prefix: place.name.clone(), ..ListOptions::default() };
    let mut deaths = client.list_inode(place.directory, options);
    let mut last = None;
    while let Some(death) = deaths.next().await?.filter(|death| death.name == place.name) {
        last = Some(death).filter(|death| death.owned).or(last);
    }
    let last = last.ok_or(Errno::NOENT)?;
    Ok(found(client.stat_inode(last.target).await?))
}

/// Lists the names after `after`, with attributes.
pub(crate) async fn list(
    client: &Client,
    directory: InodeId,
    after: &Bytes,
    length: usize,
) -> Result<Page, MountCallError> {
    let page = u32::try_from(length).unwrap_or(0);
    let options =
        |dead| ListOptions { dead, after: after.clone(), attributes: true, page, ..ListOptions::default() };
    let mut living = client.list_inode(directory, options(false));
    let mut dead = LatestDeletions { listing: client.list_inode(directory, options(true)), next: None };
    let mut next_living = next_directory(&mut living).await?;
    let mut next_dead = dead.next().await?;
    let mut entries: Vec<Listed> = Vec::new();
    while entries.len() < length {
        let is_dead = match (&next_living, &next_dead) {
            (None, None) => return Ok(Page { entries, ended: true }),
            (living, dead) => {
                dead.as_ref().is_some_and(|dead| living.as_ref().is_none_or(|living| dead.name < living.name))
            }
        };
        if is_dead {
            entries.extend(next_dead.take().map(listed));
            next_dead = dead.next().await?;
            continue;
        }
        // An existing directory hides a deleted file with the same name.
        if next_dead.as_ref().map(|dead| &dead.name) == next_living.as_ref().map(|living| &living.name) {
            next_dead = dead.next().await?;
        }
        entries.extend(next_living.take().map(listed));
        next_living = next_directory(&mut living).await?;
    }
    Ok(Page { entries, ended: false })
}

async fn next_directory(living: &mut Listing) -> Result<Option<Entry>, MountCallError> {
    loop {
        match living.next().await {
            Ok(Some(entry)) if !entry.target.is_directory() => {}
            Ok(entry) => return Ok(entry),
            // The directory was deleted itself.
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Yields the latest deletion of each name that has not been restored.
struct LatestDeletions {
    listing: Listing,
    /// The first entry of the next name.
    next: Option<Entry>,
}

impl LatestDeletions {
    async fn next(&mut self) -> Result<Option<Entry>, MountCallError> {
        loop {
            let first = match self.next.take() {
                Some(entry) => Some(entry),
                None => self.listing.next().await?,
            };
            let Some(mut last) = first else { return Ok(None) };
            while self.next.is_none() {
                match self.listing.next().await? {
                    Some(entry) if entry.name != last.name => self.next = Some(entry),
                    Some(entry) if entry.owned => last = entry,
                    Some(_) => {}
                    None => break,
                }
            }
            if last.owned {
                return Ok(Some(last));
            }
        }
    }
}
