//! Removes files, links and whole directories.

use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{Directory, ListOptions, Refusal};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::error::{unless_missing, unless_refused};
use crate::options::options;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Hint, Operation, Result, TreePath, Trees};

/// Maximum number of names in one request.
const NAMES_AT_ONCE: usize = 256;

options! {
    /// Options of [`Trees::remove`]. All are off by default.
    pub struct RemoveOptions {
        /// Removes a directory with everything in it.
        recursive: bool,
        /// Succeeds if the path does not exist.
        ignore_missing: bool,
    }
}

/// Summary of what [`Trees::remove`] has removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removed {
    /// Number of removed entries other than directories.
    pub files: u64,
    pub directories: u64,
}

impl Trees {
    /// Removes a file, a link or a directory. The entry can be undeleted for as long as its directory's
    /// policies keep it.
    pub fn remove<'a>(&'a self, path: &'a ClusterPath, options: &'a RemoveOptions) -> Operation<'a, Removed> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let mut removed = Removed::default();
            let result = remove(&run, path, options, &mut removed).await;
            run.finish(result, removed)
        })
    }
}

async fn remove(
    run: &OperationRun,
    path: &ClusterPath,
    options: &RemoveOptions,
    removed: &mut Removed,
) -> Result {
    let client = run.client();
    if path.is_root() {
        return Err(Error::refused(path, "the root directory cannot be removed"));
    }
    if path.means_directory() && client.stat(path).await.is_ok_and(|found| !found.is_directory()) {
        return Err(Error::refused(path, "not a directory"));
    }
    let Err(error) = client.unlink(path).await else {
        removed.files += 1;
        return run.report(Event::Removed { path: &path.into() });
    };
    match error.refusal() {
        Some(Refusal::NotFound) if options.ignore_missing => Ok(()),
        Some(Refusal::IsDirectory) if options.recursive => {
            let above = path.parent();
            let parent = client.directory(&above).await.about(&above)?;
            remove_tree(run, parent, path.into(), options.ignore_missing, removed).await
        }
        Some(Refusal::IsDirectory) => {
            Err(Error::refused(path, "is a directory").with_hint(Hint::RemoveRecursively))
        }
        _ => Err(Error::of(path, error)),
    }
}

/// Removes a directory in `parent` with everything in it.
pub(crate) async fn remove_tree(
    run: &OperationRun,
    parent: Directory,
    path: TreePath,
    force: bool,
    removed: &mut Removed,
) -> Result {
    let found = match parent.lookup(path.name().unwrap_or_default()).await {
        Err(error) if error.is_not_found() && force => return Ok(()),
        found => found.about(&path)?,
    };
    // The record that a recursive removal has begun is only a hint for `undelete`, so a refusal, such as for
    // a full disk, can be ignored.
    unless_refused(run.client().begin_removal(&found).await).about(&path)?;
    let node = RemovalDirectory { inode: found.inode, parent, path, named: true, gone: false };
    let visitor = Arc::new(RemoveTree { run: run.clone(), force, done: Mutex::new(*removed) });
    let result = walk::visit(visitor.clone(), vec![node], run).await;
    *removed = *visitor.done.lock();
    result
}

struct RemoveTree {
    run: OperationRun,
    force: bool,
    done: Mutex<Removed>,
}

struct RemovalDirectory {
    inode: InodeId,
    parent: Directory,
    path: TreePath,
    /// Whether the user named this directory, in which case it is an error if it is already gone.
    named: bool,
    /// Whether the directory was removed together with its last batch of files.
    gone: bool,
}

impl Visitor for RemoveTree {
    type Node = RemovalDirectory;

    /// Removes the directory's files and queues its subdirectories.
    async fn enter(&self, node: &mut RemovalDirectory, entered: &mut Entered<RemovalDirectory>) -> Result {
        let directory = unless_missing(node.parent.below(node.inode).await).about(&node.path)?;
        // Another program may have removed the directory already.
        let Some(directory) = directory else { return Ok(()) };
        let mut listing = directory.list(ListOptions::default());
        let mut last: Vec<Bytes> = Vec::new();
        while let Some(page) = listing.next_page().await.about(&node.path)? {
            let (below, files): (Vec<_>, Vec<_>) =
                page.into_iter().partition(|entry| entry.target.is_directory());
            entered.children.extend(below.into_iter().map(|entry| RemovalDirectory {
                inode: entry.target,
                parent: directory.clone(),
                path: node.path.join(&entry.name),
                named: false,
                gone: false,
            }));
            for names in files.chunks(NAMES_AT_ONCE) {
                let names = names.iter().map(|entry| entry.name.clone()).collect();
                let names = std::mem::replace(&mut last, names);
                let removed = directory.unlink_many(names.clone()).await;
                entered.broken |= self.count(node, &names, removed)?;
            }
        }
        let name = node.path.name().filter(|_| entered.children.is_empty() && !entered.broken);
        let (removed, gone) = match name {
            Some(name) => node.parent.remove_below(name, &directory, last.clone()).await,
            None => (directory.unlink_many(last.clone()).await, Ok(())),
        };
        entered.broken |= self.count(node, &last, removed)?;
        // A refused removal is retried when the walk leaves the directory, and reported then.
        node.gone = unless_refused(gone).about(&node.path)?.is_some() && name.is_some();
        if node.gone { self.count_directory(node) } else { Ok(()) }
    }

    async fn leave(&self, node: &RemovalDirectory, broken: bool) -> Result {
        let Some(name) = node.path.name().filter(|_| !broken && !node.gone) else { return Ok(()) };
        match node.parent.rmdir(name).await {
            Ok(_) => self.count_directory(node),
            Err(error) if error.is_not_found() && (self.force || !node.named) => Ok(()),
            Err(error) => Err(Error::of(&node.path, error)),
        }
    }
}

impl RemoveTree {
    fn count_directory(&self, node: &RemovalDirectory) -> Result {
        self.done.lock().directories += 1;
        self.run.report(Event::Removed { path: &node.path })
    }

    /// Counts the files of a directory that were removed. Returns true if some were refused.
    fn count(
        &self,
        node: &RemovalDirectory,
        names: &[Bytes],
        removed: Vec<eggs_client::Result<()>>,
    ) -> Result<bool> {
        let mut refused = false;
        for (name, removed) in names.iter().zip(removed) {
            // Another program may have removed the file already.
            match unless_missing(removed) {
                Ok(None) => {}
                Ok(Some(())) => {
                    self.done.lock().files += 1;
                    self.run.report(Event::Removed { path: &node.path.join(name) })?;
                }
                Err(error) => refused |= self.run.is_refused(Err(Error::of(node.path.join(name), error)))?,
            }
        }
        Ok(refused)
    }
}
