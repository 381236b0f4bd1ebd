//! Walks directory trees, in parallel or in order. Each directory is entered before its contents and left
//! after them.
//!
//! The most recently discovered directories are visited first, so the number of queued directories is at most
//! about the depth of the tree times its width. A directory in which something was refused is flagged as
//! *broken* when the walk leaves it, and so are its ancestors.

use std::collections::HashMap;
use std::sync::Arc;

use eggs_client::{ClientError, Entry, FileReader, ListOptions, View};
use eggs_proto::InodeId;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use crate::run::OperationRun;
use crate::{Error, Result};

/// Maximum number of directories processed concurrently.
const DIRECTORIES_AT_ONCE: usize = 16;

/// Opens a file that was listed in `directory`. If the file has since been replaced and purged, opens the
/// file that now has its name. Returns `None` if no file has that name. Links are not followed.
pub(crate) async fn open_listed(
    view: &View,
    directory: InodeId,
    entry: &Entry,
) -> Result<Option<FileReader>, ClientError> {
    let mut file = entry.target;
    loop {
        match view.open_inode(file).await {
            Err(error) if error.is_not_found() && view.time().is_unset() => {}
            opened => return opened.map(Some),
        }
        let names = view.client().names_in(directory, format!("inode {directory}"))?;
        file = match names.lookup(&entry.name).await {
            Ok(found) if found.inode.is_file() && found.inode != file => found.inode,
            Err(error) if !error.is_not_found() => return Err(error),
            _ => return Ok(None),
        };
    }
}

/// Returns options for a listing that fills in [`Entry::metadata`].
pub(crate) fn with_attributes() -> ListOptions {
    ListOptions { attributes: true, ..ListOptions::default() }
}

/// The callbacks that a walk runs for each directory.
pub(crate) trait Visitor: Send + Sync + 'static {
    type Node: Send + Sync + 'static;

    /// Whether to visit one directory at a time, in the caller's task: depth first, in the order of
    /// [`Entered::children`].
    const IN_ORDER: bool = false;

    /// Processes the directory and the files in it. If this fails, `leave` is not called for the directory,
    /// and its children are not visited.
    fn enter(
        &self,
        node: &mut Self::Node,
        entered: &mut Entered<Self::Node>,
    ) -> impl Future<Output = Result> + Send;

    /// Called when everything below the directory is done. `_broken` is true if something at or below it was
    /// refused.
    fn leave(&self, _node: &Self::Node, _broken: bool) -> impl Future<Output = Result> + Send {
        std::future::ready(Ok(()))
    }
}

/// The results of entering a directory.
pub(crate) struct Entered<N> {
    pub(crate) children: Vec<N>,
    /// Whether some file in the directory was refused. The refusal has already been reported.
    pub(crate) broken: bool,
    /// Whether the visitor has more to do in the directory, and enters it again after these children.
    pub(crate) has_more: bool,
}

impl<N> Entered<N> {
    pub(crate) fn new() -> Entered<N> {
        Entered { children: Vec::new(), broken: false, has_more: false }
    }
}

/// A type-erased directory with its visitor. [`visit_all`] uses only this trait, so it is compiled once and
/// not for each [`Visitor`].
trait DirectoryVisit: Send {
    fn enter(&mut self) -> BoxFuture<'_, Result<Entered<Box<dyn DirectoryVisit>>>>;
    fn leave(&self, broken: bool) -> BoxFuture<'_, Result>;
}

struct VisitBy<V: Visitor> {
    visitor: Arc<V>,
    node: V::Node,
}

fn boxed<V: Visitor>(visitor: &Arc<V>, nodes: Vec<V::Node>) -> Vec<Box<dyn DirectoryVisit>> {
    nodes.into_iter().map(|node| Box::new(VisitBy { visitor: visitor.clone(), node }) as _).collect()
}

impl<V: Visitor> DirectoryVisit for VisitBy<V> {
    fn enter(&mut self) -> BoxFuture<'_, Result<Entered<Box<dyn DirectoryVisit>>>> {
        Box::pin(async move {
            let mut entered = Entered::new();
            self.visitor.enter(&mut self.node, &mut entered).await?;
            let Entered { children, broken, has_more } = entered;
            Ok(Entered { children: boxed(&self.visitor, children), broken, has_more })
        })
    }

    fn leave(&self, broken: bool) -> BoxFuture<'_, Result> {
        Box::pin(self.visitor.leave(&self.node, broken))
    }
}

/// A directory that the walk has not left yet.
struct WalkJob {
    visit: Box<dyn DirectoryVisit>,
    /// The key of the parent directory in the map of directories that are waiting for their children.
    parent: Option<u64>,
    is_entered: bool,
    broken: bool,
}

impl WalkJob {
    /// Creates jobs in reverse order, so that the first directory ends up on top of the stack.
    fn stacked(visits: Vec<Box<dyn DirectoryVisit>>, parent: Option<u64>) -> impl Iterator<Item = WalkJob> {
        visits.into_iter().rev().map(move |visit| WalkJob { visit, parent, is_entered: false, broken: false })
    }

    /// Runs the visitor's `enter` callback. If the directory was already entered, runs `leave` instead and
    /// returns `None`.
    async fn step(mut self) -> (WalkJob, Result<Option<Entered<Box<dyn DirectoryVisit>>>>) {
        let result = if self.is_entered {
            self.visit.leave(self.broken).await.map(|()| None)
        } else {
            self.visit.enter().await.map(Some)
        };
        (self, result)
    }
}

/// Visits the trees below `roots`. Refusals are reported and the walk continues. The first error that would
/// affect other paths too (a final error) ends the walk.
pub(crate) async fn visit<V: Visitor>(visitor: Arc<V>, roots: Vec<V::Node>, run: &OperationRun) -> Result {
    visit_all(boxed(&visitor, roots), V::IN_ORDER, &|error| run.tolerate(error)).await
}

/// An error handler that behaves like [`OperationRun::tolerate`].
type Tolerate<'a> = &'a (dyn Fn(Error) -> Result + Sync);

async fn visit_all(roots: Vec<Box<dyn DirectoryVisit>>, in_order: bool, tolerate: Tolerate<'_>) -> Result {
    let mut ready: Vec<WalkJob> = WalkJob::stacked(roots, None).collect();
    // The directories that are waiting for their children, each with its number of unfinished children.
    let mut parents = HashMap::<u64, (WalkJob, usize)>::new();
    let mut last_key = 0;
    let mut running = JoinSet::new();
    let mut refused = false;
    loop {
        let (mut job, result) = match ready.pop_if(|_| running.len() < DIRECTORIES_AT_ONCE) {
            Some(job) if in_order => job.step().await,
            Some(job) => {
                running.spawn(job.step());
                continue;
            }
            None => match running.join_next().await {
                Some(done) => done.map_err(Error::of_task)?,
                None => return if refused { Err(Error::incomplete()) } else { Ok(()) },
            },
        };
        job.broken |= result.is_err();
        refused |= job.broken;
        if let Some(entered) = result.or_else(|error| tolerate(error).map(|()| None))? {
            job.broken |= entered.broken;
            job.is_entered = !entered.has_more;
            if entered.children.is_empty() {
                ready.push(job);
            } else {
                last_key += 1;
                parents.insert(last_key, (job, entered.children.len()));
                ready.extend(WalkJob::stacked(entered.children, Some(last_key)));
            }
        } else if let Some(key) = job.parent
            && let Some((parent, pending)) = parents.get_mut(&key)
        {
            parent.broken |= job.broken;
            *pending -= 1;
            if *pending == 0 {
                ready.extend(parents.remove(&key).map(|(parent, _)| parent));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use parking_lot::Mutex;

    async fn visit<V: Visitor>(visitor: Arc<V>, root: V::Node) -> Result<(), ErrorKind> {
        let tolerate = |error: Error| if error.is_final() { Err(error) } else { Ok(()) };
        visit_all(boxed(&visitor, vec![root]), V::IN_ORDER, &tolerate).await.map_err(|error| error.kind())
    }

    /// A visitor over a small binary tree whose nodes are named by their paths. It logs every call.
    #[derive(Default)]
    struct RecordingVisitor {
        log: Mutex<Vec<String>>,
        refuse_enter: Option<&'static str>,
        finally_refuse: Option<&'static str>,
    }

    impl Visitor for RecordingVisitor {
        type Node = String;

        async fn enter(&self, node: &mut String, entered: &mut Entered<String>) -> Result {
            if self.refuse_enter == Some(node) {
                return Err(Error::refused(node, "no"));
            }
            if self.finally_refuse == Some(node) {
                return Err(Error::stopped());
            }
            self.log.lock().push(format!("enter {node}"));
            if node.len() < 3 {
                entered.children = vec![format!("{node}a"), format!("{node}b")];
            }
            Ok(())
        }

        async fn leave(&self, node: &String, broken: bool) -> Result {
            self.log.lock().push(format!("leave {node} {broken}"));
            Ok(())
        }
    }

    fn position(log: &[String], line: &str) -> usize {
        log.iter().position(|at| at == line).unwrap_or_else(|| panic!("no '{line}' in {log:?}"))
    }

    #[tokio::test]
    async fn walk_finishes_a_directory_after_its_children() {
        let recorder = Arc::new(RecordingVisitor::default());
        visit(recorder.clone(), "r".into()).await.unwrap();
        let log = recorder.log.lock();
        assert_eq!(log.len(), 14);
        for node in ["ra", "rb", "raa", "rab", "rba", "rbb"] {
            let parent = &node[..node.len() - 1];
            assert!(position(&log, &format!("enter {parent}")) < position(&log, &format!("enter {node}")));
            assert!(
                position(&log, &format!("leave {node} false"))
                    < position(&log, &format!("leave {parent} false"))
            );
        }
    }

    #[tokio::test]
    async fn unreadable_directory_marks_only_its_ancestors_as_incomplete() {
        let recorder =
            Arc::new(RecordingVisitor { refuse_enter: Some("rab"), ..RecordingVisitor::default() });
        let outcome = visit(recorder.clone(), "r".into()).await;
        assert_eq!(outcome, Err(ErrorKind::Incomplete));
        let log = recorder.log.lock();
        for line in ["leave raa false", "leave ra true", "leave rb false", "leave r true"] {
            position(&log, line);
        }
        assert!(!log.iter().any(|line| line.contains("rab")));
    }

    #[tokio::test]
    async fn final_error_ends_the_walk() {
        let recorder =
            Arc::new(RecordingVisitor { finally_refuse: Some("ra"), ..RecordingVisitor::default() });
        let outcome = visit(recorder.clone(), "r".into()).await;
        assert_eq!(outcome, Err(ErrorKind::Stopped));
        assert!(!recorder.log.lock().iter().any(|line| line.starts_with("leave r ")));
    }

    /// A visitor over a chain of nested directories of the given depth.
    struct Deep(usize);

    impl Visitor for Deep {
        type Node = usize;

        async fn enter(&self, depth: &mut usize, entered: &mut Entered<usize>) -> Result {
            entered.children.push(*depth + 1);
            if *depth == self.0 { Err(Error::stopped()) } else { Ok(()) }
        }
    }

    #[tokio::test]
    async fn error_in_very_deep_tree_does_not_overflow_the_stack() {
        let outcome = visit(Arc::new(Deep(200_000)), 0).await;
        assert_eq!(outcome, Err(ErrorKind::Stopped));
    }
}
