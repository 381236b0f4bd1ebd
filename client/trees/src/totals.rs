//! The sizes of directories. The cluster knows those of the present, and those of the past are added up from listings.

use std::sync::Arc;

use eggs_client::{Census, Usage, View};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::options::options;
use crate::path::stat_behind_links;
use crate::run::Run;
use crate::walk::{self, Entered, Visitor, with_attributes};
use crate::{About, ClusterPath, Event, Operation, Result, Totals, TreePath, Trees};

options! {
    /// Options of [`Trees::totals`].
    pub struct TotalsOptions {
        /// Also reports the directories that are at most this far below the path. The default is 0: only the path itself.
        report_depth: u32,
        /// Also reports deleted directories in which something is kept. A view of the past ignores this.
        with_deleted: bool,
    }
}

impl Trees {
    /// Adds up what is below a directory, like `du`. A link at the end of `path` is followed, and a file counts as itself.
    ///
    /// Reports [`Event::Summed`] for a directory after those in it.
    pub fn totals<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a TotalsOptions,
    ) -> Operation<'a, Totals> {
        Box::pin(async move {
            let (run, totals) = (Run::new(self), Arc::<Mutex<Totals>>::default());
            let result = async {
                let (found, path) = (stat_behind_links(view, path).await?, TreePath::from(path));
                if !found.is_directory() {
                    totals.lock().count(found.inode, Some(&found));
                    return run.report(Event::Summed { path: &path, totals: *totals.lock() });
                }
                let root = Node { path, inode: found.inode, depth: 0, totals: totals.clone(), above: None };
                if view.time().is_unset() {
                    let census = view.client().census().await.about(&root.path)?;
                    let usage = census.usage(root.inode).await.about(&root.path)?;
                    *totals.lock() = Totals::of(usage);
                    let visitor = ReadTree { run: run.clone(), census, options: options.clone() };
                    return walk::visit(Arc::new(visitor), vec![root], &run).await;
                }
                let visitor =
                    SumTree { run: run.clone(), view: view.clone(), report_depth: options.report_depth };
                walk::visit(Arc::new(visitor), vec![root], &run).await
            };
            run.finish(result.await, *totals.lock())
        })
    }
}

struct ReadTree {
    run: Run,
    census: Census,
    options: TotalsOptions,
}

impl Visitor for ReadTree {
    type Node = Node;
    const IN_ORDER: bool = true;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        let has_past = |usage: Usage| self.options.with_deleted && usage.past_files > 0;
        let usage = node.totals.lock().usage.unwrap_or_default();
        if node.depth == self.options.report_depth || (usage.directories == 0 && !has_past(usage)) {
            return Ok(());
        }
        let children = self.census.children(node.inode).await.about(&node.path)?;
        entered.children.extend(
            children.into_iter().filter(|child| !child.is_deleted || has_past(child.usage)).map(|child| {
                Node {
                    path: node.path.join(&child.name),
                    inode: child.inode,
                    depth: node.depth + 1,
                    totals: Arc::new(
                        Totals { is_deleted: child.is_deleted, ..Totals::of(child.usage) }.into(),
                    ),
                    above: None,
                }
            }),
        );
        Ok(())
    }

    async fn leave(&self, node: &Node, _: bool) -> Result {
        self.run.report(Event::Summed { path: &node.path, totals: *node.totals.lock() })
    }
}

struct SumTree {
    run: Run,
    view: View,
    report_depth: u32,
}

struct Node {
    path: TreePath,
    inode: InodeId,
    depth: u32,
    totals: Arc<Mutex<Totals>>,
    above: Option<Arc<Mutex<Totals>>>,
}

impl Visitor for SumTree {
    type Node = Node;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        let mut listing = self.view.list_inode(node.inode, with_attributes());
        while let Some(page) = self.run.next_page(&mut listing, &node.path, &mut entered.broken).await? {
            for entry in page {
                if entry.target.is_directory() {
                    entered.children.push(Node {
                        path: node.path.join(&entry.name),
                        inode: entry.target,
                        depth: node.depth + 1,
                        totals: Arc::default(),
                        above: Some(node.totals.clone()),
                    });
                } else if let Some(found) = &entry.metadata {
                    node.totals.lock().count(found.inode, Some(found));
                }
            }
        }
        Ok(())
    }

    async fn leave(&self, node: &Node, _: bool) -> Result {
        let totals = *node.totals.lock();
        if let Some(above) = &node.above {
            above.lock().add_directory(totals);
        }
        if node.depth > self.report_depth {
            return Ok(());
        }
        self.run.report(Event::Summed { path: &node.path, totals })
    }
}
