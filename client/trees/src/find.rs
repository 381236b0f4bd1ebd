//! Finds entries in a directory and below it.

use std::sync::Arc;

use eggs_client::{Entry, Metadata, View};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::{ClusterPath, Event, FindOptions, Operation, Result, Totals, TreePath, Trees, trash};

impl Trees {
    /// Reports each entry at or below `path` that meets all conditions as [`Event::Matched`], and returns the
    /// totals of the matches.
    ///
    /// This lists many directories concurrently, so it is the fastest way to visit a tree, but the order is
    /// unspecified. [`Trees::walk`] keeps the order of names. A link at the end of `path` is followed.
    pub fn find<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a FindOptions,
    ) -> Operation<'a, Totals> {
        Box::pin(async move {
            if options.deleted {
                let run = OperationRun::new(self);
                let mut matched = Totals::default();
                let result = trash::find(&run, path, options, &mut matched).await;
                return run.finish(result, matched);
            }
            let finder = Arc::new(FindTree {
                run: OperationRun::new(self),
                options: options.clone(),
                matched: Mutex::default(),
            });
            let result = async {
                let found = stat_behind_links(view, path).await?;
                let root = PagedDirectory::root(found.inode, path.into(), ());
                if finder.options.matches(path.name().unwrap_or(b"/"), &found) {
                    finder.report(&root.path, &found)?;
                }
                let roots = finder.enters(found.inode, 0).then_some(root);
                pages::visit(finder.clone(), view, roots.into_iter().collect(), &finder.run).await
            };
            finder.run.finish(result.await, *finder.matched.lock())
        })
    }
}

struct FindTree {
    run: OperationRun,
    options: FindOptions,
    matched: Mutex<Totals>,
}

impl FindTree {
    fn enters(&self, inode: InodeId, depth: u32) -> bool {
        inode.is_directory() && self.options.max_depth.is_none_or(|max| depth < max)
    }

    fn report(&self, path: &TreePath, metadata: &Metadata) -> Result {
        self.matched.lock().count(metadata.inode, Some(metadata));
        self.run.report(Event::Matched { path, metadata })
    }
}

impl PageVisitor for FindTree {
    type State = ();
    const NEEDS_EVERY_DIRECTORY: bool = false;

    fn below(&self, node: &PagedDirectory, entry: &Entry) -> Option<()> {
        self.enters(entry.target, node.depth + 1).then_some(())
    }

    async fn page(&self, node: &PagedDirectory, entries: Vec<Entry>) -> Result<bool> {
        for entry in entries {
            if let Some(found) = entry.metadata.filter(|found| self.options.matches(&entry.name, found)) {
                self.report(&node.path.join(&entry.name), &found)?;
            }
        }
        Ok(false)
    }
}
