//! Finds the deleted entries that had a path, even if directories above them were deleted too.

use bytes::Bytes;
use eggs_client::{Client, ClientError, Deaths, Refusal};
use eggs_proto::{InodeId, Time};

use crate::ClusterPath;
use crate::error::{unless_missing, unless_refused};

/// Returns whether an error means that a path, or a directory above it, does not exist now.
pub(crate) fn is_absent(refusal: Option<Refusal>) -> bool {
    matches!(refusal, Some(Refusal::NotFound | Refusal::NotDirectory))
}

/// Lists the deletions of the last name of `path`. Returns one listing for the current parent directory, and
/// one for each deleted directory that had the parent's path. Fails if there is no such directory.
pub(crate) async fn list_deaths(client: &Client, path: &ClusterPath) -> Result<Vec<Deaths>, ClientError> {
    let parents = deleted_directories(client, &path.parent()).await?;
    let mut listings = listings_in(client, &parents, path.name().unwrap_or_default());
    match client.list_deaths(path.as_bytes(), Time::ZERO).await {
        Ok(current) => listings.insert(0, current),
        Err(error) if is_absent(error.refusal()) && !listings.is_empty() => {}
        Err(error) => return Err(error),
    }
    Ok(listings)
}

/// Returns the deleted directories that had `path`. Directories that were moved away are not included,
/// because their history has moved with them.
pub(crate) async fn deleted_directories(
    client: &Client,
    path: &ClusterPath,
) -> Result<Vec<InodeId>, ClientError> {
    let mut directories = Vec::new();
    let mut prefix = ClusterPath::root();
    for name in path.components() {
        prefix = prefix.join(name);
        let mut listings = listings_in(client, &std::mem::take(&mut directories), name);
        listings.extend(unless_refused(client.list_deaths(prefix.as_bytes(), Time::ZERO).await)?);
        for mut listing in listings {
            // A deleted directory may be purged while it is listed.
            while let Some(death) = unless_missing(listing.next().await)?.flatten() {
                if death.owned && death.target.is_directory() {
                    directories.push(death.target);
                }
            }
        }
    }
    Ok(directories)
}

fn listings_in(client: &Client, directories: &[InodeId], name: &[u8]) -> Vec<Deaths> {
    let name = Bytes::copy_from_slice(name);
    directories.iter().map(|&directory| client.list_deaths_in(directory, name.clone())).collect()
}
