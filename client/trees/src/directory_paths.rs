//! Resolves directory inodes to paths.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::internal::Internal;
use eggs_client::{AccessKey, Client, Grant, OtherName, Result, ShareLink};
use eggs_proto::InodeId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::error::unless_refused;

/// Maximum number of cached paths.
const FOUND_MAX: usize = 1000;
/// Time limit for checking the directory paths in a list of grants or access keys, so that the list can still
/// be shown while a shard is down.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CHECKS_AT_ONCE: usize = 64;

/// Resolves directory inodes to their current paths, and caches the results.
#[derive(Debug)]
pub struct DirectoryPaths {
    client: Client,
    found: BTreeMap<InodeId, Vec<u8>>,
}

impl DirectoryPaths {
    pub fn new(client: &Client) -> DirectoryPaths {
        DirectoryPaths { client: client.clone(), found: BTreeMap::new() }
    }

    /// Returns the current path of a directory. If the directory is deleted or cannot be found, its inode is
    /// used in place of the path.
    pub async fn directory(&mut self, directory: InodeId) -> Result<Vec<u8>> {
        let path = self.above(directory).await?;
        Ok(if path.is_empty() { b"/".to_vec() } else { path.to_vec() })
    }

    /// Returns the path of a name, using the current path of its directory. If the directory is deleted or
    /// cannot be found, its inode is used in place of its path.
    pub async fn path(&mut self, other: Option<&OtherName>) -> Result<Option<Vec<u8>>> {
        let Some(OtherName { directory, name }) = other else { return Ok(None) };
        Ok(Some([self.above(*directory).await?, &b"/"[..], &name[..]].concat()))
    }

    /// Returns the grants with their current paths, each with a flag that says whether its directory was
    /// found. A grant whose directory was not found keeps its stored path. `Some(false)` means that the
    /// directory is deleted or that this client may not search for it. `None` means that a shard did not
    /// reply within a few seconds.
    pub async fn of_grants(&self, grants: Vec<Grant>) -> Result<Vec<(Grant, Option<bool>)>> {
        self.update(grants, |grant| (grant.directory, &mut grant.path)).await
    }

    /// Like [`of_grants`](Self::of_grants), but for the roots of access keys.
    pub async fn of_keys(&self, keys: Vec<AccessKey>) -> Result<Vec<(AccessKey, Option<bool>)>> {
        self.update(keys, |key| (key.root, &mut key.root_path)).await
    }

    /// Like [`of_grants`](Self::of_grants), but for the directories of share links. The path of a link to a
    /// file ends with the file's name.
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

    /// Updates the stored path of each row, looking up each directory once. `place` returns a row's directory
    /// and stored path.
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

    /// Returns the current path of each directory. A directory is omitted if a shard did not reply in time.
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

    /// Returns the current path of a directory, which is usually `stored`, or `None` if it was not found.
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

    /// Returns the directory's path without a trailing slash. The root's path is empty.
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
