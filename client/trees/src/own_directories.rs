//! The directories granted to a user, with their usage and remaining quota.

use std::cmp::Reverse;
use std::time::Duration;

use eggs_client::{Census, Grant, Headroom, Usage, UserRole};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::timeout;

use crate::{About, DirectoryPaths, Result, Trees};

/// Time limit for counting a directory's usage, because a user's directories must also be listed while a
/// shard is down. The limit leaves enough time to fall back to the stored totals.
const COUNT_TIMEOUT: Duration = Duration::from_secs(6);

/// A directory that is granted to the user, or to a group of the user.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct OwnDirectory {
    /// The grant with the highest role on this directory.
    pub grant: Grant,
    /// Whether the directory was found at the grant's path, as in [`DirectoryPaths::of_grants`].
    pub is_found: Option<bool>,
    /// The directory's usage. `None` if the directory is deleted, if its tree is not yet marked as an access
    /// area, or if a shard did not reply within a few seconds.
    pub usage: Option<Usage>,
    /// The limit of the tightest quota at or above the directory, in bytes. `None` if there is no quota or it
    /// is unknown.
    pub quota_bytes: Option<u64>,
    /// The bytes remaining under the tightest quota at or above the directory.
    pub quota_bytes_left: Option<u64>,
}

impl Trees {
    /// Returns the directories granted to this client's user, sorted by path.
    pub fn own_directories(&self) -> BoxFuture<'_, Result<Vec<OwnDirectory>>> {
        Box::pin(async move {
            let client = &self.client;
            let mut grants = client.own_grants().await.about("")?;
            grants.sort_by_key(|grant| (grant.directory, Reverse(rank(grant.role))));
            grants.dedup_by_key(|grant| grant.directory);
            let mut grants = DirectoryPaths::new(client).of_grants(grants).await.about("")?;
            grants.sort_by(|(one, _), (other, _)| one.path.cmp(&other.path));
            if grants.is_empty() {
                return Ok(Vec::new());
            }
            let census = client.census_within(Census::PATIENCE).await.about("")?;
            let counts = grants.into_iter().map(|(grant, is_found)| count(self, &census, grant, is_found));
            Ok(join_all(counts.collect::<Vec<_>>()).await)
        })
    }
}

fn rank(role: UserRole) -> Option<usize> {
    [UserRole::Reader, UserRole::Writer, UserRole::Admin].into_iter().position(|known| known == role)
}

async fn count(trees: &Trees, census: &Census, grant: Grant, is_found: Option<bool>) -> OwnDirectory {
    let client = trees.client();
    let headroom = async { Some(client.directory_inode(grant.directory).await.ok()?.headroom().await) };
    let (usage, headroom) =
        tokio::join!(timeout(COUNT_TIMEOUT, census.usage(grant.directory)), timeout(COUNT_TIMEOUT, headroom));
    let Headroom { bytes, .. } = headroom.ok().flatten().unwrap_or_default();
    let (quota_bytes, quota_bytes_left) = bytes.unzip();
    let usage = match usage {
        Ok(Ok(usage)) => Some(trees.measured(census, grant.directory, usage).await.unwrap_or(usage)),
        _ => None,
    };
    OwnDirectory { grant, is_found, usage, quota_bytes, quota_bytes_left }
}
