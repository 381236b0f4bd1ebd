//! Lists the directories of a tree in parallel, and calls a visitor for each page of entries.
//!
//! Other programs may remove entries during the walk. [`skips_vanished`] decides how to treat a directory
//! that is gone by the time it is visited. Operations that read deleted entries, merge two listings or need
//! an order use [`walk`] directly.

use std::future::ready;
use std::sync::Arc;

use eggs_client::{Entry, View};
use eggs_proto::InodeId;

use crate::missed_moves::{MoveCheck, OnUnexplained};
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor, with_attributes};
use crate::{Error, Result, TreePath, placeholders};

/// A directory, with the visitor's state for it.
pub(crate) struct PagedDirectory<S = ()> {
    pub(crate) inode: InodeId,
    /// The directory's path. Used only for messages and events, because a deep tree may exceed the maximum
    /// path length.
    pub(crate) path: TreePath,
    /// Depth below the root of the walk, which is 0 for a directory that the caller named.
    pub(crate) depth: u32,
    pub(crate) state: S,
}

impl<S> PagedDirectory<S> {
    pub(crate) fn root(inode: InodeId, path: TreePath, state: S) -> PagedDirectory<S> {
        PagedDirectory { inode, path, depth: 0, state }
    }
}

/// A visitor that processes the entries of each directory, page by page.
pub(crate) trait PageVisitor: Send + Sync + 'static {
    type State: Send + Sync + 'static;

    /// Whether the visitor copies or deletes based on the listing, so that a vanished directory must never be
    /// mistaken for an empty one.
    const NEEDS_EVERY_DIRECTORY: bool;

    /// Whether [`placeholders`] (new files that a mount has not published yet) are omitted from the pages and
    /// reported as skipped. Unfinished S3 uploads are then omitted too.
    const LEAVES_OUT_PLACEHOLDERS: bool = false;

    /// Whether the walk fails if it has missed entries because they were moved ([`MoveCheck`]).
    const REPORTS_MISSED_MOVES: bool = false;

    /// Called for each directory before its first page of entries is processed.
    fn enter(&self, _node: &mut PagedDirectory<Self::State>) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Returns the entries of a page that are visited now. The others are dropped or held back.
    fn admit(&self, _node: &mut PagedDirectory<Self::State>, page: Vec<Entry>) -> Result<Vec<Entry>> {
        Ok(page)
    }

    /// Called after the last page. Returns the entries that were held back, which are then visited too.
    fn release(&self, _node: &mut PagedDirectory<Self::State>) -> Result<Vec<Entry>> {
        Ok(Vec::new())
    }

    /// Returns the state for a subdirectory of `node`, or `None` to skip it.
    fn below(&self, node: &PagedDirectory<Self::State>, entry: &Entry) -> Option<Self::State>;

    /// Processes a page of entries, including directories. Returns true if it has reported a refusal.
    ///
    /// An entry lacks its metadata if its inode has vanished, or is outside the user's grants.
    fn page(
        &self,
        node: &PagedDirectory<Self::State>,
        entries: Vec<Entry>,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Runs when everything below the directory is done.
    fn leave(&self, _node: &PagedDirectory<Self::State>) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Called with the error for a directory that cannot be listed. Returns the error to report.
    fn not_listed(&self, _path: &TreePath, error: Error) -> Error {
        error
    }
}

/// Visits the trees below `roots`. Errors are handled as in [`walk::visit`].
pub(crate) async fn visit<V: PageVisitor>(
    visitor: Arc<V>,
    view: &View,
    roots: Vec<PagedDirectory<V::State>>,
    run: &OperationRun,
) -> Result {
    let moves = MoveCheck::new(view).filter(|_| V::REPORTS_MISSED_MOVES);
    let pager = Arc::new(Pager { visitor, view: view.clone(), run: run.clone(), moves });
    walk::visit(pager.clone(), roots, run).await?;
    let Some(moves) = &pager.moves else { return Ok(()) };
    Box::pin(moves.finish(run)).await?.report(run, OnUnexplained::Warn)
}

/// Returns whether a missing directory is skipped, as if it had been removed before the walk. A missing
/// directory is an error instead if the caller named it, if it is missing from history, or if the visitor
/// needs every directory.
fn skips_vanished<V: PageVisitor>(view: &View, node: &PagedDirectory<V::State>) -> bool {
    node.depth > 0 && view.time().is_unset() && !V::NEEDS_EVERY_DIRECTORY
}

struct Pager<V> {
    visitor: Arc<V>,
    view: View,
    run: OperationRun,
    moves: Option<MoveCheck>,
}

impl<V: PageVisitor> Pager<V> {
    fn child(&self, node: &PagedDirectory<V::State>, entry: &Entry) -> Option<PagedDirectory<V::State>> {
        if !entry.target.is_directory() {
            return None;
        }
        let state = self.visitor.below(node, entry)?;
        Some(PagedDirectory {
            inode: entry.target,
            path: node.path.join(&entry.name),
            depth: node.depth + 1,
            state,
        })
    }

    async fn visit_page(
        &self,
        node: &PagedDirectory<V::State>,
        page: Vec<Entry>,
        entered: &mut Entered<PagedDirectory<V::State>>,
    ) -> Result {
        entered.children.extend(page.iter().filter_map(|entry| self.child(node, entry)));
        entered.broken |= self.visitor.page(node, page).await?;
        Ok(())
    }
}

impl<V: PageVisitor> Visitor for Pager<V> {
    type Node = PagedDirectory<V::State>;

    async fn enter(&self, node: &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        self.visitor.enter(node).await?;
        if let Some(moves) = &self.moves {
            moves.note_directory(node.inode, &node.path);
        }
        let may_vanish = skips_vanished::<V>(&self.view, node);
        let mut listing = self.view.list_inode(node.inode, with_attributes());
        loop {
            let mut page = match listing.next_page().await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                Err(error) if may_vanish && error.is_not_found() => return Ok(()),
                Err(error) => {
                    let error = self.visitor.not_listed(&node.path, Error::of(&node.path, error));
                    self.run.listing_failed(&listing, error, &mut entered.broken)?;
                    break;
                }
            };
            if let Some(moves) = &self.moves {
                moves.note_entries(page.iter().map(|entry| entry.target));
            }
            if V::LEAVES_OUT_PLACEHOLDERS {
                page.retain(|entry| !placeholders::is_uploads(&entry.name, entry.target.is_directory()));
                for entry in page.extract_if(.., |entry| listing.is_placeholder(entry.target)) {
                    placeholders::report_left_out(&self.run, node.path.join(&entry.name))?;
                }
            }
            let page = self.visitor.admit(node, page)?;
            self.visit_page(node, page, entered).await?;
        }
        let released = self.visitor.release(node)?;
        if !released.is_empty() {
            Box::pin(self.visit_page(node, released, entered)).await?;
        }
        Ok(())
    }

    async fn leave(&self, node: &Self::Node, _: bool) -> Result {
        self.visitor.leave(node).await
    }
}
