//! Paths of directories that are known by their inodes alone.
//!
//! An inode does not know its name, so the directory above is searched for it, each once.

use std::collections::BTreeMap;

use eggs_client::{Client, Grant, ListOptions, OtherName, Result};
use eggs_proto::InodeId;

use crate::error::unless_missing;

/// The search gives up after this many names of one directory.
const NAMES_MAX: usize = 100_000;
const DEPTH_MAX: usize = 100;
/// The most paths that are remembered.
const FOUND_MAX: usize = 1000;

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

    /// The path of a directory, where it is now. If the directory is gone or not found, its inode stands for its path.
    pub async fn directory(&mut self, directory: InodeId) -> Result<Vec<u8>> {
        let path = self.above(directory).await?;
        Ok(if path.is_empty() { b"/".to_vec() } else { path.to_vec() })
    }

    /// The path of a name, with its directory where that is now. If the directory is gone or not found, its inode
    /// stands for its path.
    pub async fn path(&mut self, other: Option<&OtherName>) -> Result<Option<Vec<u8>>> {
        let Some(OtherName { directory, name }) = other else { return Ok(None) };
        Ok(Some([self.above(*directory).await?, &b"/"[..], &name[..]].concat()))
    }

    /// Brings a path that a directory had up to date. Returns false, and leaves the path, if the directory is gone or this client may not
    /// search for it.
    pub async fn update(&self, directory: InodeId, path: &mut Vec<u8>) -> Result<bool> {
        let found = match self.client.directory(&*path).await {
            Ok(found) if found.inode() == directory => return Ok(true),
            Err(error) if error.is_unreachable() => return Err(error),
            _ => self.search(directory).await,
        };
        let found = found.or_else(|error| if error.refusal().is_some() { Ok(None) } else { Err(error) })?;
        Ok(found.map(|found| *path = if found.is_empty() { b"/".to_vec() } else { found }).is_some())
    }

    /// The grants with their present paths, each with whether that was found.
    pub async fn of_grants(&self, grants: Vec<Grant>) -> Result<Vec<(Grant, bool)>> {
        let (mut all, mut known) = (Vec::new(), BTreeMap::new());
        for mut grant in grants {
            let (is_found, path) = match known.remove(&grant.directory) {
                Some(known) => known,
                None => (self.update(grant.directory, &mut grant.path).await?, grant.path),
            };
            grant.path = path.clone();
            known.insert(grant.directory, (is_found, path));
            all.push((grant, is_found));
        }
        Ok(all)
    }

    /// The path before the slash of a name. That of the root is empty.
    async fn above(&mut self, directory: InodeId) -> Result<&[u8]> {
        if !self.found.contains_key(&directory) {
            let path = self.search(directory).await?;
            if self.found.len() >= FOUND_MAX {
                self.found.clear();
            }
            self.found.insert(directory, path.unwrap_or_else(|| format!("inode {directory}").into()));
        }
        Ok(self.found.get(&directory).map_or(&[][..], Vec::as_slice))
    }

    /// Returns `None` if the directory is not found. The path of the root is empty.
    async fn search(&self, directory: InodeId) -> Result<Option<Vec<u8>>> {
        let (mut here, mut path) = (directory, Vec::new());
        for _ in 0..DEPTH_MAX {
            if here == InodeId::ROOT {
                return Ok(Some(path));
            }
            let parent = unless_missing(self.client.stat_inode(here).await)?.and_then(|found| found.parent);
            let Some(parent) = parent.filter(|parent| !parent.is_null()) else { break };
            let name = match self.name_in(parent, here).await {
                Err(error) if error.is_outside_grants() => {
                    // The registry knows the path of an area, and the user may walk it.
                    let grant =
                        self.client.own_grants().await?.into_iter().find(|grant| grant.directory == here);
                    let Some(top) = grant.map(|grant| grant.path) else { break };
                    let is_there = self.client.resolve(&top).await.is_ok_and(|found| found == here);
                    return Ok(is_there.then(|| [top, path].concat()));
                }
                name => name?,
            };
            let Some(name) = name else { break };

            path = [&b"/"[..], &name[..], &path[..]].concat();
            here = parent;
        }
        Ok(None)
    }

    async fn name_in(&self, parent: InodeId, directory: InodeId) -> Result<Option<Vec<u8>>> {
        let (mut listing, mut seen) = (self.client.list_inode(parent, ListOptions::default()), 0);
        while seen < NAMES_MAX
            && let Some(page) = listing.next_page().await?
        {
            if let Some(entry) = page.iter().find(|entry| entry.target == directory) {
                return Ok(Some(entry.name.to_vec()));
            }
            seen += page.len();
        }
        Ok(None)
    }
}
