//! Finds the files that exist only in history: deleted files and earlier versions, including those in deleted
//! directories and in the hidden directories (anchors) of hard-linked files.

use std::sync::Arc;

use eggs_client::{Death, Entry, ListOptions, Listing, Metadata};
use eggs_proto::{InodeId, Time};
use futures_util::future::join_all;

use super::{FileToVerify, VerifyTree};
use crate::deleted_path::{self, is_absent};
use crate::error::unless_missing;
use crate::path::{behind_links, find_behind_links};
use crate::walk::{self, Entered, Visitor, with_attributes};
use crate::{About, ClusterPath, Error, Hint, Result, TreePath};

/// Maximum number of versions of a named path that are held in memory.
const VERSIONS_AT_ONCE: usize = 256;

/// A directory whose history is verified. This may be the hidden directory (anchor) of a hard-linked file.
pub(super) struct VerifyHistoryNode {
    inode: InodeId,
    /// The directory's path. For the hidden directory (anchor) of a hard-linked file, this is the first name
    /// under which the file was found.
    path: TreePath,
    /// Whether this directory still exists, so that its current entries may lead to more history.
    lives: bool,
}

impl VerifyTree {
    /// Verifies the earlier versions of `path`, and the history below it.
    pub(super) async fn history(self: &Arc<Self>, path: &ClusterPath) -> Result {
        let roots = self.roots(path).await.map_err(|error| self.refused(&path.into(), error))?;
        walk::visit(self.clone(), roots, &self.run).await
    }

    /// Verifies the files that have had the name of `path`. Returns the directories that the name has pointed
    /// to, including the hidden directories (anchors) of hard-linked files.
    async fn roots(&self, path: &ClusterPath) -> Result<Vec<VerifyHistoryNode>> {
        let view = self.run.client().at(Time::ZERO);
        let mut roots = Entered::new();
        let is_symlink = match view.stat(path.as_bytes()).await {
            Err(error) if is_absent(error.refusal()) => false,
            named => named.about(path)?.inode.is_symlink(),
        };
        // Check the link's own versions first, because the link may be dangling.
        let mut has_versions = is_symlink && self.versions(path, &mut roots).await?;
        let real = match behind_links(&view, path).await {
            // The parent directory may be deleted.
            Err(error) if is_absent(error.refusal()) && !is_symlink => path.clone(),
            real => real?,
        };
        let found = find_behind_links(&view, &real).await?;
        roots.children.extend(found.as_ref().and_then(|found| self.node(found, path.into())));
        has_versions |= !real.is_root() && self.versions(&real, &mut roots).await?;
        if found.is_none() && !has_versions {
            return Err(Error::refused(
                path,
                "no such file or directory, and no entry with that name was deleted",
            ));
        }
        if !self.options.recursive && roots.children.iter().any(|node| !node.inode.is_anchor()) {
            roots.children.retain(|node| node.inode.is_anchor());
            let error =
                Error::refused(path, "was a directory at an earlier time").with_hint(Hint::VerifyRecursively);
            self.run.tolerate(self.refused(&path.into(), error))?;
        }
        Ok(roots.children)
    }

    /// Verifies the former versions of a name. Returns whether anything was deleted or replaced under that
    /// name.
    async fn versions(&self, path: &ClusterPath, entered: &mut Entered<VerifyHistoryNode>) -> Result<bool> {
        let mut deaths = Vec::new();
        let mut has_versions = false;
        for mut listing in deleted_path::list_deaths(self.run.client(), path).await.about(path)? {
            while let Some(death) = listing.next().await.about(path)? {
                has_versions |= death.owned;
                deaths.push((TreePath::from(path), death));
                if deaths.len() == VERSIONS_AT_ONCE {
                    self.deaths(std::mem::take(&mut deaths), entered).await?;
                }
            }
        }
        self.deaths(deaths, entered).await?;
        Ok(has_versions)
    }

    /// Returns the directory that holds more history of `found`: `found` itself, or the hidden directory
    /// (anchor) of a hard-linked file. An anchor is returned only for the first of the file's names.
    fn node(&self, found: &Metadata, path: TreePath) -> Option<VerifyHistoryNode> {
        if found.is_directory() {
            return Some(VerifyHistoryNode { inode: found.inode, path, lives: true });
        }
        let inode = found.anchor()?;
        self.anchors.lock().insert(inode).then_some(VerifyHistoryNode { inode, path, lives: false })
    }

    /// Verifies the files among deleted entries, and queues the directories and the hidden directories
    /// (anchors) of hard-linked files. Entries that do not own their target are skipped, because the target
    /// was moved elsewhere.
    async fn deaths(
        &self,
        mut deaths: Vec<(TreePath, Death)>,
        entered: &mut Entered<VerifyHistoryNode>,
    ) -> Result {
        deaths.retain(|(_, death)| death.owned);
        for (path, death) in deaths.extract_if(.., |(_, death)| death.target.is_directory()) {
            entered.children.push(VerifyHistoryNode { inode: death.target, path, lives: false });
        }
        deaths.retain(|(_, death)| death.target.is_file());
        let stats = deaths.iter().map(|(_, death)| self.run.client().stat_inode(death.target));
        let stats = join_all(stats).await;
        let mut files = Vec::new();
        for ((path, death), found) in deaths.into_iter().zip(stats) {
            let found = unless_missing(found).about(&path);
            let Some(found) = self.unless_refused(&path, found, entered)? else { continue };
            if death.target.is_link() {
                entered.children.extend(self.node(&found, path.clone()));
            }
            files.push(FileToVerify {
                path,
                inode: found.inode,
                size: found.size,
                died_at: Some(death.died_at),
            });
        }
        entered.broken |= self.files(files).await?;
        Ok(())
    }

    /// Returns the next page, or `None` if the directory is refused or has been purged in the meantime.
    async fn next_page(
        &self,
        node: &VerifyHistoryNode,
        listing: &mut Listing,
        entered: &mut Entered<VerifyHistoryNode>,
    ) -> Result<Option<Vec<Entry>>> {
        let page = unless_missing(listing.next_page().await).about(&node.path);
        Ok(self.unless_refused(&node.path, page, entered)?.flatten())
    }

    /// Reports a refusal and converts it to `None`, so that the walk continues.
    fn unless_refused<T>(
        &self,
        path: &TreePath,
        result: Result<Option<T>>,
        entered: &mut Entered<VerifyHistoryNode>,
    ) -> Result<Option<T>> {
        result.or_else(|error| {
            entered.broken = true;
            self.run.tolerate(self.refused(path, error))?;
            Ok(None)
        })
    }
}

impl Visitor for VerifyTree {
    type Node = VerifyHistoryNode;

    async fn enter(&self, node: &mut VerifyHistoryNode, entered: &mut Entered<VerifyHistoryNode>) -> Result {
        let client = self.run.client();
        if node.lives {
            let mut living = client.list_inode(node.inode, with_attributes());
            while let Some(page) = self.next_page(node, &mut living, entered).await? {
                let below = |entry: &Entry| self.node(entry.metadata.as_ref()?, node.path.join(&entry.name));
                entered.children.extend(page.iter().filter_map(below));
            }
        }
        let is_anchor = node.inode.is_anchor();
        let path = |death: &Death| if is_anchor { node.path.clone() } else { node.path.join(&death.name) };
        let mut dead = client.list_inode(node.inode, ListOptions { dead: true, ..ListOptions::default() });
        while let Some(page) = self.next_page(node, &mut dead, entered).await? {
            // Skip hard links in a hard-linked file's hidden directory (anchor), because they are about to be
            // given a name.
            let entries = page.iter().filter(|entry| !(is_anchor && entry.target.is_link()));
            let deaths = entries.filter_map(|entry| Death::of(node.inode, entry));
            self.deaths(deaths.map(|death| (path(&death), death)).collect(), entered).await?;
        }
        Ok(())
    }
}
