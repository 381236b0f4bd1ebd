//! Visits a tree sequentially, in name order.
//!
//! This keeps one page in memory for each ancestor of the current entry. Restoring the order after a parallel
//! walk would require holding the whole tree.

use std::sync::Arc;

use eggs_client::{Entry, ListOptions, Listing, View};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::options::options;
use crate::path::behind_links;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Operation, Result, Totals, TreePath, Trees};

options! {
    /// Options of [`Trees::walk`]. All are off by default.
    pub struct WalkOptions {
        /// Reports and counts only directories.
        only_directories: bool,
        /// Fills in [`Entry::metadata`] and [`Totals::bytes`].
        attributes: bool,
        /// Does not enter directories that are this many levels below the path.
        max_depth: Option<u32>,
    }
}

impl Trees {
    /// Reports [`Event::Listing`] for the directory at `path`, and then everything below it as
    /// [`Event::Walked`]: depth first, in the order of names. [`Trees::find`] is faster.
    pub fn walk<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a WalkOptions,
    ) -> Operation<'a, Totals> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let view = view.clone();
            let options = options.clone();
            let tree = Arc::new(OrderedTree {
                run,
                view,
                options,
                totals: Mutex::default(),
                has_more: Mutex::default(),
            });
            let result = async {
                let real = behind_links(&tree.view, path).await?;
                let root = tree.view.directory(&real).await.about(path)?;
                tree.run.report(Event::Listing(&path.into()))?;
                let root = tree.open(root.inode(), path.into(), 1).await?;
                walk::visit(tree.clone(), vec![root], &tree.run).await
            };
            tree.run.finish(result.await, *tree.totals.lock())
        })
    }
}

struct OrderedTree {
    run: OperationRun,
    view: View,
    options: WalkOptions,
    totals: Mutex<Totals>,
    /// The `has_more` flags of the last [`Event::Walked`].
    has_more: Mutex<Vec<bool>>,
}

struct OrderedWalkNode {
    listing: Listing,
    path: TreePath,
    /// The depth of the directory's entries.
    depth: u32,
    /// The next entry, which is read ahead to detect the last one.
    next: Option<Entry>,
}

impl Visitor for OrderedTree {
    type Node = OrderedWalkNode;
    const IN_ORDER: bool = true;

    /// Reports the entries up to the next subdirectory, whose contents must be reported before the remaining
    /// entries.
    async fn enter(&self, node: &mut OrderedWalkNode, entered: &mut Entered<OrderedWalkNode>) -> Result {
        while let Some(entry) = node.next.take() {
            self.read_ahead(node).await?;
            entered.has_more = node.next.is_some();
            let path = node.path.join(&entry.name);
            self.report(node, &path, &entry)?;
            if entry.target.is_directory() && self.options.max_depth.is_none_or(|max| node.depth < max) {
                entered.children.push(self.open(entry.target, path, node.depth + 1).await?);
                break;
            }
        }
        Ok(())
    }
}

impl OrderedTree {
    async fn open(&self, inode: InodeId, path: TreePath, depth: u32) -> Result<OrderedWalkNode> {
        let options = ListOptions { attributes: self.options.attributes, ..ListOptions::default() };
        let mut node =
            OrderedWalkNode { listing: self.view.list_inode(inode, options), path, depth, next: None };
        self.read_ahead(&mut node).await.map(|()| node)
    }

    fn report(&self, node: &OrderedWalkNode, path: &TreePath, entry: &Entry) -> Result {
        self.totals.lock().count(entry.target, entry.metadata.as_ref());
        let has_more = &mut *self.has_more.lock();
        has_more.truncate(node.depth as usize - 1);
        has_more.push(node.next.is_some());
        self.run.report(Event::Walked { path, entry, has_more })
    }

    /// Reads the next entry. A refusal stops only the listing of this directory. Refusals can occur in a
    /// historical view, which may lack names whose old versions have been garbage-collected.
    async fn read_ahead(&self, node: &mut OrderedWalkNode) -> Result {
        while node.next.is_none() {
            match node.listing.next().await {
                Ok(Some(entry)) if self.options.only_directories && !entry.target.is_directory() => {}
                Ok(None) => break,
                Ok(next) => node.next = next,
                Err(error) => return self.run.tolerate(Error::of(&node.path, error)),
            }
        }
        Ok(())
    }
}
