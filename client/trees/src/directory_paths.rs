//! Paths of directories that are known by their inodes alone.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::internal::Internal;
use eggs_client::{AccessKey, Client, Grant, OtherName, Result, ShareLink};
use eggs_proto::InodeId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::error::unless_refused;

/// The most paths that are remembered.
const FOUND_MAX: usize = 1000;
/// Grants and keys must be listed while a shard is down. So the paths of one list are checked for at most
/// this long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CHECKS_AT_ONCE: usize = 64;

/// Finds the present paths of directories by their inodes, and remembers them.
#[derive(Debug)]
pub struct DirectoryPaths {
    client: Client,
    found: BTreeMap<InodeId, Vec<u8>>,
}

impl DirectoryPaths {
    pub fn new(client: &Client) -> DirectoryPaths {
        DirectoryPaths { client: client.clone(), found: BTreeMap::new() }
    }

    /// The path of a directory, where it is now. If the directory is gone or not found, its inode stands for
    /// its path.
    pub async fn directory(&mut self, directory: InodeId) -> Result<Vec<u8>> {
        let path = self.above(directory).await?;
        Ok(if path.is_empty() { b"/".to_vec() } else { path.to_vec() })
    }

    /// The path of a name, with its directory where that is now. If the directory is gone or not found, its
    /// inode stands for its path.
    pub async fn path(&mut self, other: Option<&OtherName>) -> Result<Option<Vec<u8>>> {
        let Some(OtherName { directory, name }) = other else { return Ok(None) };
        Ok(Some([self.above(*directory).await?, &b"/"[..], &name[..]].concat()))
    }

    /// The grants with their present paths, each with whether its directory was found. Otherwise it keeps its
    /// stored path. `Some(false)`: the directory is gone, or this client may not search for it. `None`: a
    /// shard did not answer within seconds.
    pub async fn of_grants(&self, grants: Vec<Grant>) -> Result<Vec<(Grant, Option<bool>)>> {
        self.update(grants, |grant| (grant.directory, &mut grant.path)).await
    }

    /// As [`of_grants`](Self::of_grants), for the roots of access keys.
    pub async fn of_keys(&self, keys: Vec<AccessKey>) -> Result<Vec<(AccessKey, Option<bool>)>> {
        self.update(keys, |key| (key.root, &mut key.root_path)).await
    }

    /// As [`of_grants`](Self::of_grants), for the directories of share links. The path of a link to a file
    /// ends with its name.
    pub async fn of_share_links(&self, mut links: Vec<ShareLink>) -> Result<Vec<(ShareLink, Option<bool>)>> {
        for link in links.iter_mut().filter(|link| !link.file.is_empty()) {
            let slash = link.path.iter().rposition(|&byte| byte == b'/');
            link.path.truncate(slash.map_or(0, |slash| slash.max(1)));
        }
        let mut links = self.update(links, |link| (link.directory, &mut link.path)).await?;
        for (link, is_found) in links.iter_mut().filter(|(link, _)| !link.file.is_empty()) {
            let directory = self.client.names_in(link.directory, "")?.at(link.at.unwrap_or_default());
            if directory.lookup(&link.file).await.is_err_and(|error| error.is_not_found()) {
                *is_found = Some(false);
            }
            let above = link.path.strip_suffix(b"/").unwrap_or(&link.path);
            link.path = [above, b"/", &link.file].concat();
        }
        Ok(links)
    }

    /// `place` returns the directory of a row, and its stored path. Each directory is looked up once.
    async fn update<T>(
        &self,
        mut rows: Vec<T>,
        place: fn(&mut T) -> (InodeId, &mut Vec<u8>),
    ) -> Result<Vec<(T, Option<bool>)>> {
        let mut stored = BTreeMap::new();
        for row in &mut rows {
            let (directory, path) = place(row);
            stored.insert(directory, path.clone());
        }
        let present = self.check_all(stored).await?;
        let updated = |mut row: T| {
            let (directory, path) = place(&mut row);
            let found = present.get(&directory);
            if let Some(Some(found)) = found {
                path.clone_from(found);
            }
            (row, found.map(Option::is_some))
        };
        Ok(rows.into_iter().map(updated).collect())
    }

    /// The present paths. A directory is left out if a shard did not answer in time.
    async fn check_all(
        &self,
        stored: BTreeMap<InodeId, Vec<u8>>,
    ) -> Result<BTreeMap<InodeId, Option<Vec<u8>>>> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let mut present = BTreeMap::new();
        let mut waiting = stored.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            for (directory, path) in waiting.by_ref().take(CHECKS_AT_ONCE - running.len()) {
                running.push(async move { (directory, self.check(directory, path).await) });
            }
            match timeout_at(deadline, running.next()).await {
                Ok(Some((_, Err(error)))) if error.is_unreachable() => {}
                Ok(Some((directory, found))) => drop(present.insert(directory, found?)),
                Ok(None) | Err(_) => return Ok(present),
            }
        }
    }

    /// The present path of a directory, which is mostly the stored one. `None`: it was not found.
    #[doc(hidden)]
    pub async fn check(&self, directory: InodeId, stored: Vec<u8>) -> Result<Option<Vec<u8>>> {
        let now = self.client.directory(&stored).await.map(|found| found.inode());
        match now {
            Ok(now) if now == directory => Ok(Some(stored)),
            Err(error) if error.is_unreachable() => Err(error),
            _ => {
                let found = unless_refused(Internal(&self.client).path_of(directory).await)?.flatten();
                Ok(found.map(|found| if found.is_empty() { b"/".to_vec() } else { found }))
            }
        }
    }

    /// The path before the slash of a name. That of the root is empty.
    async fn above(&mut self, directory: InodeId) -> Result<&[u8]> {
        if !self.found.contains_key(&directory) {
            let path = Internal(&self.client).path_of(directory).await?;
            if self.found.len() >= FOUND_MAX {
                self.found.clear();
            }
            self.found.insert(directory, path.unwrap_or_else(|| format!("inode {directory}").into()));
        }
        Ok(self.found.get(&directory).map_or(&[][..], Vec::as_slice))
    }
}
