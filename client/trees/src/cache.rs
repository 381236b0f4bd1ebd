//! Inspects, warms and evicts directory trees in the host's cache.

use std::sync::Arc;

use eggs_client::{Cached, Entry, Metadata, View};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::error::unless_refused;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::transfer::TransferMemoryBudget;
use crate::{About as _, ClusterPath, Error, Event, Operation, Result, TreePath, Trees};

/// Maximum number of bytes of the memory budget that one file reserves.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// The action that [`Trees::cache`] applies to each file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CacheAction {
    Look,
    Warm,
    Drop,
}

/// The result of [`Trees::cache`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheTotals {
    pub files: u64,
    pub bytes: u64,
    /// This field and `cached_bytes` have the same meaning as in [`Cached`]. Both are 0 after
    /// [`CacheAction::Drop`].
    pub cacheable_bytes: u64,
    pub cached_bytes: u64,
    pub freed_bytes: u64,
}

impl Trees {
    /// Applies `action` to a file, or to all files below a directory, in the
    /// [cache of the client](eggs_client::Client::use_cache). Reports [`Event::Cached`] for each file that is
    /// inspected or warmed. A link at the end of one of `paths` is followed. Within a directory, links to
    /// files are followed and each counts as a file. Other links are reported as [`Event::Skipped`].
    pub fn cache<'a>(
        &'a self,
        view: &'a View,
        paths: &'a [ClusterPath],
        action: CacheAction,
    ) -> Operation<'a, CacheTotals> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let view = view.clone();
            let budget = TransferMemoryBudget::new();
            let tree = Arc::new(CacheTree { run, view, action, budget, sum: Mutex::default() });
            let result = tree.paths(paths).await;
            tree.run.finish(result, *tree.sum.lock())
        })
    }
}

struct CacheTree {
    run: OperationRun,
    view: View,
    action: CacheAction,
    budget: TransferMemoryBudget,
    sum: Mutex<CacheTotals>,
}

impl CacheTree {
    async fn paths(self: &Arc<Self>, paths: &[ClusterPath]) -> Result {
        let mut trees = Vec::new();
        let mut files = Vec::new();
        for path in paths {
            match stat_behind_links(&self.view, path).await {
                Ok(found) if found.is_directory() => {
                    trees.push(PagedDirectory::root(found.inode, path.into(), ()));
                }
                Ok(found) => files.push((TreePath::from(path), found.inode)),
                Err(error) => self.run.tolerate(error)?,
            }
        }
        self.run.each(files, |(path, inode)| self.file(path, inode)).await?;
        pages::visit(self.clone(), &self.view, trees, &self.run).await
    }

    /// Processes a directory entry. Links to directories are not followed, because they may form a cycle.
    async fn entry(&self, path: TreePath, inode: InodeId) -> Result {
        if !inode.is_symlink() {
            return self.file(path, inode).await;
        }
        let behind = async { self.view.resolve(self.view.real_path(path.to_bytes()).await?).await };
        match unless_refused(behind.await).about(&path)?.filter(|target| target.is_file()) {
            Some(target) => self.file(path, target).await,
            None => self.run.report(Event::Skipped(&Error::refused(
                path,
                "skipped: the link does not point to a file in the cluster",
            ))),
        }
    }

    async fn file(&self, path: TreePath, inode: InodeId) -> Result {
        let file = match self.view.open_inode(inode).await {
            // The file was removed after it was listed.
            Err(error) if error.is_not_found() => return Ok(()),
            opened => opened.about(&path)?,
        };
        self.run.progress().expect_bytes(file.size());
        let _room = self.budget.reserve(file.size().min(FILE_BYTES_MAX)).await;
        let (cached, freed) = match self.action {
            CacheAction::Look => (file.cached(0..file.size()).await.about(&path)?, 0),
            CacheAction::Warm => (file.warm_cache(0..file.size()).await.about(&path)?, 0),
            CacheAction::Drop => (Cached::default(), file.drop_from_cache().await.about(&path)?),
        };
        self.run.progress().counter(0, 1.0)(file.size());
        self.run.progress().files(1);
        self.sum.lock().add(file.size(), cached, freed);
        match self.action {
            CacheAction::Drop => Ok(()),
            _ => self.run.report(Event::Cached { path: &path, cached }),
        }
    }
}

impl CacheTotals {
    fn add(&mut self, size: u64, cached: Cached, freed: u64) {
        self.files += 1;
        self.bytes += size;
        self.cacheable_bytes += cached.cacheable;
        self.cached_bytes += cached.cached;
        self.freed_bytes += freed;
    }
}

impl PageVisitor for CacheTree {
    type State = ();
    const NEEDS_EVERY_DIRECTORY: bool = false;

    fn below(&self, _: &PagedDirectory, _: &Entry) -> Option<()> {
        Some(())
    }

    async fn page(&self, node: &PagedDirectory, mut entries: Vec<Entry>) -> Result<bool> {
        let is_read = |found: &Metadata| found.is_file() || found.is_symlink();
        entries.retain(|entry| entry.metadata.as_ref().is_some_and(is_read));
        self.run.each(entries, |entry| self.entry(node.path.join(&entry.name), entry.target)).await
    }
}
