//! Removes what the source does not have, after everything was copied.
//!
//! The names were noted while the source was read, so nothing is removed because the source was removed or renamed
//! later.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;

use super::SyncTree;
use super::ends::To;
use super::state::State;
use crate::failure::Outcome;
use crate::tree::{self, Entered, Visitor};
use eggs_trees::TreePath;

/// What is removed from one directory of the destination.
pub struct Doomed {
    pub to: To,
    /// Below DST.
    pub path: TreePath,
    /// The attributes that the directory gets back afterwards.
    pub state: State,
    pub files: Vec<Bytes>,
    pub directories: Vec<Bytes>,
}

/// Returns true if something was refused.
pub async fn remove(syncer: &Arc<SyncTree>, doomed: Vec<Doomed>) -> Outcome<bool> {
    let mut broken = false;
    for Doomed { to, path, state, files, directories } in doomed {
        let copier = &syncer.copier;
        copier.open_up(&to)?;
        syncer.counts.removed.fetch_add(files.len() as u64, Relaxed);
        broken |= copier.remove_files(&to, files).await?;
        for name in directories {
            // Without --exclude the whole directory can go.
            let whole = syncer.sync.exclude.is_empty() && copier.remove_whole(&to, &name).await?;
            if !whole {
                let (above, path) = (to.clone(), path.join(&name));
                let directory = Node { above, path, name, kept: AtomicBool::new(false) };
                let visitor = Arc::new(RemoveTree(syncer.clone()));
                match tree::visit(visitor, vec![directory], syncer.command).await {
                    Err(failure) if failure.is_final() => return Err(failure),
                    removed => broken |= removed.is_err(),
                }
            }
            syncer.counts.removed.fetch_add(1, Relaxed);
        }
        copier.finish(&to, &state).await?;
    }
    Ok(broken)
}

/// Removes a directory, except excluded entries and the directories that hold them.
struct RemoveTree(Arc<SyncTree>);

struct Node {
    above: To,
    path: TreePath,
    name: Bytes,
    kept: AtomicBool,
}

impl Visitor for RemoveTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let copier = &self.0.copier;
        let mut entered = Entered { children: Vec::new(), broken: false };
        let to = copier.arrive(&node.above.below(&node.name), None).await?;
        let Some(there) = to.as_read() else { return Ok(entered) };
        copier.open_up(&to)?;
        let mut reader = copier.read(&there);
        while let Some(page) = reader.next().await? {
            entered.broken |= page.broken;
            let mut files = Vec::new();
            for item in page.items {
                if self.0.keeps(&to, &node.path, &item) {
                    node.kept.store(true, Relaxed);
                } else if item.state.is_directory() {
                    let (path, kept) = (node.path.join(&item.name), AtomicBool::new(false));
                    entered.children.push(Node { above: to.clone(), path, name: item.name, kept });
                } else {
                    files.push(item.name);
                }
            }
            entered.broken |= copier.remove_files(&to, files).await?;
        }
        Ok(entered)
    }

    async fn leave(&self, node: &Node, broken: bool) -> Outcome {
        // A directory is not empty if something further down was kept.
        if !broken && !node.kept.load(Relaxed) {
            self.0.copier.remove_empty(&node.above, &node.name).await?;
        }
        Ok(())
    }
}
