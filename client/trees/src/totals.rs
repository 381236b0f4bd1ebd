//! Directory sizes. The cluster maintains the current totals, while historical ones are added up from
//! listings.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Census, Client, ClientError, Entry, Usage, View};
use parking_lot::Mutex;

use crate::deleted_path::{deleted_directories, is_absent};
use crate::options::options;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{
    About, ClusterPath, Event, HistorySpace, Operation, Result, Thoroughness, Totals, TreePath, Trees,
};

options! {
    /// Options of [`Trees::totals`].
    pub struct TotalsOptions {
        /// Reports directories down to this many levels below the path. The default is 0, which reports only
        /// the path itself.
        report_depth: u32,
        /// Measures the space that history uses, and includes deleted directories that still contain retained
        /// entries. Ignored for a historical view.
        with_deleted: bool,
        /// Reads every directory even if a shard is slow. By default, the [stored totals](Usage::is_stored)
        /// are returned in that case. Also measures a very large history instead of estimating it.
        exact: bool,
        /// Returns the stored totals without querying all shards first. `exact` overrides this.
        stored: bool,
    }
}

impl TotalsOptions {
    async fn census(&self, client: &Client) -> Result<Census, ClientError> {
        if self.exact {
            return client.census().await;
        }
        client.census_within(if self.stored { Duration::ZERO } else { Census::PATIENCE }).await
    }
}

impl Trees {
    /// Adds up everything below a directory, like `du`. A link at the end of `path` is followed, and a file
    /// counts as itself. For a directory above the user's grants, only the granted parts below it are
    /// counted.
    ///
    /// With [`TotalsOptions::with_deleted`], `path` may name a deleted directory. If several had that path, each
    /// is reported, and the totals of the last one are returned.
    ///
    /// Reports [`Event::Summed`] for each directory after its subdirectories.
    pub fn totals<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a TotalsOptions,
    ) -> Operation<'a, Totals> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let totals = Arc::<Mutex<Totals>>::default();
            let result = async {
                let is_now = view.time().is_unset();
                let found = match stat_behind_links(view, path).await {
                    Err(error) if is_now && options.with_deleted && is_absent(error.refusal()) => {
                        let deleted = deleted_directories(view.client(), path).await.about(path)?;
                        if deleted.is_empty() {
                            return Err(error);
                        }
                        for inode in deleted {
                            let state = Totals { is_deleted: true, ..Totals::default() };
                            let root = PagedDirectory::root(inode, path.into(), state);
                            self.current_totals(view, root, options, &run, &totals).await?;
                        }
                        return Ok(());
                    }
                    found => found?,
                };
                let path = TreePath::from(path);
                if !found.is_directory() {
                    totals.lock().count(found.inode, Some(&found));
                    return run.report(Event::Summed { path: &path, totals: *totals.lock() });
                }
                if is_now {
                    let root = PagedDirectory::root(found.inode, path, Totals::default());
                    return self.current_totals(view, root, options, &run, &totals).await;
                }
                let visitor = SumTree { run: run.clone(), report_depth: options.report_depth };
                let root = PagedDirectory::root(
                    found.inode,
                    path,
                    HistoricalTotals { own: totals.clone(), above: None },
                );
                pages::visit(Arc::new(visitor), view, vec![root], &run).await
            };
            run.finish(result.await, *totals.lock())
        })
    }

    /// Reads the current totals of `root` and its subdirectories from the cluster, and reports each of them.
    /// The parameter `totals` receives the figures of `root` itself.
    async fn current_totals(
        &self,
        view: &View,
        mut root: PagedDirectory<Totals>,
        options: &TotalsOptions,
        run: &OperationRun,
        totals: &Mutex<Totals>,
    ) -> Result {
        let census = options.census(view.client()).await.about(&root.path)?;
        let usage = census.visible_usage(root.inode).await.about(&root.path)?;
        let mut history = HistorySpace::default();
        if options.with_deleted {
            let thoroughness = if options.exact { Thoroughness::Exact } else { Thoroughness::Quick };
            history = self.history_space(&census, root.inode, usage, thoroughness).await?;
        }
        let usage = history.applied_to(root.inode, usage);
        root.state = Totals { is_deleted: root.state.is_deleted, ..Totals::of(usage) };
        *totals.lock() = root.state;
        let visitor = ReadTree { run: run.clone(), census, history, options: options.clone() };
        walk::visit(Arc::new(visitor), vec![root], run).await
    }
}

struct ReadTree {
    run: OperationRun,
    census: Census,
    history: HistorySpace,
    options: TotalsOptions,
}

impl Visitor for ReadTree {
    type Node = PagedDirectory<Totals>;
    const IN_ORDER: bool = true;

    async fn enter(&self, node: &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        let has_past = |usage: Usage| self.options.with_deleted && usage.past_files > 0;
        let usage = node.state.usage.unwrap_or_default();
        if node.depth == self.options.report_depth || (usage.directories == 0 && !has_past(usage)) {
            return Ok(());
        }
        let children = self.census.visible_children(node.inode).await.about(&node.path)?;
        entered.children.extend(
            children.into_iter().filter(|child| !child.is_deleted || has_past(child.usage)).map(|child| {
                let usage = self.history.applied_to(child.inode, child.usage);
                PagedDirectory {
                    path: node.path.join(&child.name),
                    inode: child.inode,
                    depth: node.depth + 1,
                    state: Totals { is_deleted: child.is_deleted, ..Totals::of(usage) },
                }
            }),
        );
        Ok(())
    }

    async fn leave(&self, node: &Self::Node, _: bool) -> Result {
        self.run.report(Event::Summed { path: &node.path, totals: node.state })
    }
}

struct SumTree {
    run: OperationRun,
    report_depth: u32,
}

/// The running totals of a directory and of its parent.
struct HistoricalTotals {
    own: Arc<Mutex<Totals>>,
    above: Option<Arc<Mutex<Totals>>>,
}

impl PageVisitor for SumTree {
    type State = HistoricalTotals;
    const NEEDS_EVERY_DIRECTORY: bool = false;

    fn below(&self, node: &PagedDirectory<HistoricalTotals>, _: &Entry) -> Option<HistoricalTotals> {
        Some(HistoricalTotals { own: Arc::default(), above: Some(node.state.own.clone()) })
    }

    async fn page(&self, node: &PagedDirectory<HistoricalTotals>, entries: Vec<Entry>) -> Result<bool> {
        let files = entries.into_iter().filter(|entry| !entry.target.is_directory());
        for found in files.filter_map(|entry| entry.metadata) {
            node.state.own.lock().count(found.inode, Some(&found));
        }
        Ok(false)
    }

    async fn leave(&self, node: &PagedDirectory<HistoricalTotals>) -> Result {
        let totals = *node.state.own.lock();
        if let Some(above) = &node.state.above {
            above.lock().add_directory(totals);
        }
        if node.depth > self.report_depth {
            return Ok(());
        }
        self.run.report(Event::Summed { path: &node.path, totals })
    }
}
