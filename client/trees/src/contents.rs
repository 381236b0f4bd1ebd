//! Lists the entries that belong in a copy of a directory, for callers that do the copying themselves.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{Entry, View};
use eggs_proto::InodeId;

use crate::error::unless_missing;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::run::OperationRun;
use crate::{About, ClusterPath, Event, Result, TreePath, Trees};

impl Trees {
    /// Reports everything below a directory as [`Event::Matched`], in no particular order. A non-empty
    /// `names` limits the walk to those entries of the directory. Paths are relative to the directory, as if
    /// it were the root, including paths in errors. Links are not followed.
    #[doc(hidden)]
    pub async fn contents(&self, view: &View, directory: InodeId, names: BTreeSet<Bytes>) -> Result {
        let contents = Arc::new(ContentsLister { run: OperationRun::new(self), view: view.clone(), names });
        let top = PagedDirectory::root(directory, TreePath::from(&ClusterPath::root()), ());
        let visited = pages::visit(contents.clone(), view, vec![top], &contents.run).await;
        Ok(contents.run.finish(visited, ())?)
    }
}

struct ContentsLister {
    run: OperationRun,
    view: View,
    names: BTreeSet<Bytes>,
}

impl ContentsLister {
    fn has(&self, node: &PagedDirectory, entry: &Entry) -> bool {
        node.depth > 0 || self.names.is_empty() || self.names.contains(&entry.name)
    }
}

impl PageVisitor for ContentsLister {
    type State = ();
    const NEEDS_EVERY_DIRECTORY: bool = true;
    const LEAVES_OUT_PLACEHOLDERS: bool = true;

    fn below(&self, node: &PagedDirectory, entry: &Entry) -> Option<()> {
        self.has(node, entry).then_some(())
    }

    async fn page(&self, node: &PagedDirectory, entries: Vec<Entry>) -> Result<bool> {
        for entry in entries {
            if !self.has(node, &entry) {
                continue;
            }
            let path = node.path.join(&entry.name);
            // An entry that the caller may not read is an error, so that it is never silently missing from a
            // copy.
            let metadata = match entry.metadata {
                None => unless_missing(self.view.stat_inode(entry.target).await).about(&path)?,
                listed => listed,
            };
            if let Some(metadata) = &metadata {
                self.run.report(Event::Matched { path: &path, metadata })?;
            }
        }
        Ok(false)
    }
}
