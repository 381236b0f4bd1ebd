//! Finds the files that only history has: deleted ones and earlier versions, also in deleted directories and in anchors.

use std::sync::Arc;

use eggs_client::{Death, Entry, ListOptions, Listing, Metadata};
use eggs_proto::{InodeId, Time};

use super::{File, VerifyTree, is_directory};
use crate::error::unless_missing;
use crate::walk::{self, Entered, Visitor, with_attributes};
use crate::{About, ClusterPath, Error, Result, TreePath};

/// The most versions of a named path that are in memory.
const VERSIONS_AT_ONCE: usize = 256;

/// A directory, or the anchor of a file with hard links.
pub(super) struct Node {
    inode: InodeId,
    /// Of an anchor: the name by which it was found.
    path: TreePath,
    /// Whether it is a directory that exists, so that living entries lead to more history.
    lives: bool,
}

impl Node {
    /// Where the history of something that exists is kept, besides in the directory of its name.
    fn of(found: &Metadata, path: TreePath) -> Option<Node> {
        let inode = if found.is_directory() { found.inode } else { found.anchor()? };
        Some(Node { inode, path, lives: found.is_directory() })
    }
}

impl VerifyTree {
    /// Verifies the history of `path`, where `found` is now. Returns whether it has had earlier versions.
    pub(super) async fn history(
        self: &Arc<Self>,
        path: &ClusterPath,
        found: Option<&Metadata>,
    ) -> Result<bool> {
        let mut entered = Entered::new();
        entered.children.extend(found.and_then(|found| Node::of(found, path.into())));
        let has_versions = !path.is_root() && self.versions(path, &mut entered).await?;
        if !self.options.recursive && entered.children.iter().any(|node| !node.inode.is_anchor()) {
            return Err(self.refused(&path.into(), is_directory(path)));
        }
        walk::visit(self.clone(), entered.children, &self.run).await?;
        Ok(has_versions)
    }

    async fn versions(&self, path: &ClusterPath, entered: &mut Entered<Node>) -> Result<bool> {
        let refused = |error| self.refused(&path.into(), Error::of(path, error));
        let mut listing =
            self.run.client().list_deaths(path.as_bytes(), Time::ZERO).await.map_err(refused)?;
        let (mut deaths, mut has_versions) = (Vec::new(), false);
        while let Some(death) = listing.next().await.map_err(refused)? {
            has_versions = true;
            deaths.push((TreePath::from(path), death));
            if deaths.len() == VERSIONS_AT_ONCE {
                self.deaths(std::mem::take(&mut deaths), entered).await?;
            }
        }
        self.deaths(deaths, entered).await?;
        Ok(has_versions)
    }

    /// Verifies the files among dead entries, and notes their directories and anchors. An entry that owns nothing was moved elsewhere.
    async fn deaths(&self, deaths: Vec<(TreePath, Death)>, entered: &mut Entered<Node>) -> Result {
        let mut files = Vec::new();
        for (path, Death { target, died_at, .. }) in deaths.into_iter().filter(|(_, death)| death.owned) {
            if target.is_directory() {
                entered.children.push(Node { inode: target, path, lives: false });
            } else if target.is_file() {
                let found = unless_missing(self.run.client().stat_inode(target).await).about(&path)?;
                let Some(found) = found else { continue };
                entered.children.extend(Node::of(&found, path.clone()).filter(|_| target.is_link()));
                files.push(File { path, inode: found.inode, size: found.size, died_at: Some(died_at) });
            }
        }
        entered.broken |= self.files(files).await?;
        Ok(())
    }

    /// The next page of a directory. One that was purged meanwhile has no more.
    async fn next_page(&self, node: &Node, listing: &mut Listing) -> Result<Option<Vec<Entry>>> {
        let page = unless_missing(listing.next_page().await).about(&node.path);
        page.map(Option::flatten).map_err(|error| self.refused(&node.path, error))
    }
}

impl Visitor for VerifyTree {
    type Node = Node;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        let client = self.run.client();
        if node.lives {
            let mut living = client.list_inode(node.inode, with_attributes());
            while let Some(page) = self.next_page(node, &mut living).await? {
                let below = |entry: &Entry| Node::of(entry.metadata.as_ref()?, node.path.join(&entry.name));
                entered.children.extend(page.iter().filter_map(below));
            }
        }
        let is_anchor = node.inode.is_anchor();
        let path = |death: &Death| if is_anchor { node.path.clone() } else { node.path.join(&death.name) };
        let mut dead = client.list_inode(node.inode, ListOptions { dead: true, ..ListOptions::default() });
        while let Some(page) = self.next_page(node, &mut dead).await? {
            // A link in an anchor is on its way to a name.
            let entries = page.iter().filter(|entry| !(is_anchor && entry.target.is_link()));
            let deaths = entries.filter_map(|entry| Death::of(node.inode, entry));
            self.deaths(deaths.map(|death| (path(&death), death)).collect(), entered).await?;
        }
        Ok(())
    }
}
