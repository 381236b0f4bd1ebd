//! Visits whole directories in parallel. Each one is entered before its contents and left after them.
//!
//! The newest ones are visited first, so the number of waiting directories is at most about the depth of the tree times
//! its width. A directory in which something was refused is left as *broken*, and so are those above it.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use eggs_client::{ClientError, Entry, FileReader, Listing, View};
use eggs_proto::InodeId;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use crate::run::Run;
use crate::{Error, Result};

/// Directories worked on at the same time.
const DIRECTORIES_AT_ONCE: usize = 16;

/// Opens a file that was listed in `directory`. If that was a placeholder, its inode may be gone by now: then this opens the file that
/// has its name. `None`: no file has it. A link is not followed.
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

/// The work on each directory.
pub(crate) trait Visitor: Send + Sync + 'static {
    type Node: Send + Sync + 'static;

    /// Works on the directory and the files in it.
    fn enter(&self, node: &Self::Node) -> impl Future<Output = Result<Entered<Self::Node>>> + Send;

    /// Everything below is done. `_broken`: something at or below it was refused.
    fn leave(&self, _node: &Self::Node, _broken: bool) -> impl Future<Output = Result> + Send {
        std::future::ready(Ok(()))
    }
}

/// The result of entering a directory.
#[derive(Debug)]
pub(crate) struct Entered<N> {
    pub(crate) children: Vec<N>,
    /// Some file in it was refused (and that has been reported).
    pub(crate) broken: bool,
}

/// The next page of a directory that is visited. The past may lack names whose old versions were collected. That is reported after the
/// last page, and sets `broken`. The rest of the directory, and everything below it, can be read all the same.
pub(crate) async fn next_page(
    listing: &mut Listing,
    path: impl Display,
    run: &Run,
    broken: &mut bool,
) -> Result<Option<Vec<Entry>>> {
    let page = listing.next_page().await.map_err(|error| Error::of(path, error));
    match page {
        Err(error) if is_over(listing, &error) => {
            run.tolerate(error)?;
            *broken = true;
            Ok(None)
        }
        page => page,
    }
}

/// Whether a listing failed only after its last page.
pub(crate) fn is_over(listing: &Listing, error: &Error) -> bool {
    listing.has_ended() && !error.is_final()
}

/// A directory with its visitor. [`visit_all`] knows nothing else of them, so it is compiled once and not for each [`Visitor`].
trait Visit: Send + Sync {
    fn enter(&self) -> BoxFuture<'_, Result<Entered<Box<dyn Visit>>>>;
    fn leave(&self, broken: bool) -> BoxFuture<'_, Result>;
}

struct VisitBy<V: Visitor> {
    visitor: Arc<V>,
    node: V::Node,
}

impl<V: Visitor> VisitBy<V> {
    fn boxed(visitor: &Arc<V>, node: V::Node) -> Box<dyn Visit> {
        Box::new(VisitBy { visitor: visitor.clone(), node })
    }
}

impl<V: Visitor> Visit for VisitBy<V> {
    fn enter(&self) -> BoxFuture<'_, Result<Entered<Box<dyn Visit>>>> {
        Box::pin(async move {
            let Entered { children, broken } = self.visitor.enter(&self.node).await?;
            let children = children.into_iter().map(|node| VisitBy::boxed(&self.visitor, node)).collect();
            Ok(Entered { children, broken })
        })
    }

    fn leave(&self, broken: bool) -> BoxFuture<'_, Result> {
        Box::pin(self.visitor.leave(&self.node, broken))
    }
}

struct Item {
    visit: Box<dyn Visit>,
    parent: Option<Arc<Item>>,
    /// Children that are not yet left.
    pending: AtomicUsize,
    broken: AtomicBool,
}

enum Job {
    Enter(Arc<Item>),
    Leave(Arc<Item>),
}

/// Visits the trees below `roots`. Refusals are reported and the rest is done;
/// the first final error ends it.
pub(crate) async fn visit<V: Visitor>(visitor: Arc<V>, roots: Vec<V::Node>, run: &Run) -> Result {
    let roots = roots.into_iter().map(|node| VisitBy::boxed(&visitor, node)).collect();
    let run = run.clone();
    visit_all(roots, Arc::new(move |error| run.tolerate(error))).await
}

/// As [`Run::tolerate`].
type Tolerate = Arc<dyn Fn(Error) -> Result + Send + Sync>;

async fn visit_all(roots: Vec<Box<dyn Visit>>, tolerate: Tolerate) -> Result {
    let mut waiting: Vec<Job> =
        roots.into_iter().rev().map(|visit| Job::Enter(Arc::new(Item::new(visit, None)))).collect();
    let mut running = JoinSet::new();
    let mut refused = false;
    loop {
        while running.len() < DIRECTORIES_AT_ONCE
            && let Some(job) = waiting.pop()
        {
            running.spawn(work(job, tolerate.clone()));
        }
        let Some(done) = running.join_next().await else { break };
        match done {
            Ok(Ok(Done { jobs, broken })) => {
                refused |= broken;
                waiting.extend(jobs);
            }
            Ok(Err(error)) => return Err(error),
            Err(error) => return Err(Error::of_task(error)),
        }
    }
    if refused { Err(Error::incomplete()) } else { Ok(()) }
}

struct Done {
    jobs: Vec<Job>,
    broken: bool,
}

async fn work(job: Job, tolerate: Tolerate) -> Result<Done> {
    match job {
        Job::Enter(item) => {
            let entered = match item.visit.enter().await {
                Ok(entered) => entered,
                Err(error) => {
                    tolerate(error)?;
                    // It was not entered, so it is not left either. Only the directories above learn of it.
                    return Ok(Done { jobs: item.over(true), broken: true });
                }
            };
            if entered.broken {
                item.broken.store(true, Ordering::Relaxed);
            }
            let jobs = if entered.children.is_empty() {
                vec![Job::Leave(item)]
            } else {
                item.pending.store(entered.children.len(), Ordering::Release);
                let children = entered.children.into_iter().rev();
                children.map(|visit| Job::Enter(Arc::new(Item::new(visit, Some(item.clone()))))).collect()
            };
            Ok(Done { jobs, broken: entered.broken })
        }
        Job::Leave(item) => {
            let mut broken = item.broken.load(Ordering::Acquire);
            if let Err(error) = item.visit.leave(broken).await {
                tolerate(error)?;
                broken = true;
            }
            Ok(Done { jobs: item.over(broken), broken })
        }
    }
}

impl Item {
    fn new(visit: Box<dyn Visit>, parent: Option<Arc<Item>>) -> Item {
        Item { visit, parent, pending: AtomicUsize::new(0), broken: AtomicBool::new(false) }
    }

    /// Reports to the directory above. The last of its children to do so causes it to be left.
    fn over(&self, broken: bool) -> Vec<Job> {
        let Some(parent) = &self.parent else { return Vec::new() };
        if broken {
            parent.broken.store(true, Ordering::Release);
        }
        if parent.pending.fetch_sub(1, Ordering::AcqRel) == 1 {
            vec![Job::Leave(parent.clone())]
        } else {
            Vec::new()
        }
    }
}

impl Drop for Item {
    /// Drops the directories above in a loop. If each one dropped the next, the stack would be as deep as the tree.
    fn drop(&mut self) {
        let mut above = self.parent.take();
        while let Some(item) = above {
            above = Arc::into_inner(item).and_then(|mut item| item.parent.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use parking_lot::Mutex;

    async fn visit<V: Visitor>(visitor: Arc<V>, root: V::Node) -> Result<(), ErrorKind> {
        let tolerate = Arc::new(|error: Error| if error.is_final() { Err(error) } else { Ok(()) });
        visit_all(vec![VisitBy::boxed(&visitor, root)], tolerate).await.map_err(|error| error.kind())
    }

    /// Nodes are "depth/width" trees named by their path; what happens is written down.
    #[derive(Default)]
    struct Recorder {
        log: Mutex<Vec<String>>,
        refuse_enter: Option<&'static str>,
        finally_refuse: Option<&'static str>,
    }

    impl Visitor for Recorder {
        type Node = String;

        async fn enter(&self, node: &String) -> Result<Entered<String>> {
            if self.refuse_enter == Some(node) {
                return Err(Error::refused(node, "no"));
            }
            if self.finally_refuse == Some(node) {
                return Err(Error::stopped());
            }
            self.log.lock().push(format!("enter {node}"));
            let children = if node.len() < 3 { vec![format!("{node}a"), format!("{node}b")] } else { vec![] };
            Ok(Entered { children, broken: false })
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
    async fn directories_are_left_after_what_is_in_them() {
        let recorder = Arc::new(Recorder::default());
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
    async fn a_refusal_breaks_those_above_and_nobody_else() {
        let recorder = Arc::new(Recorder { refuse_enter: Some("rab"), ..Recorder::default() });
        let outcome = visit(recorder.clone(), "r".into()).await;
        assert_eq!(outcome, Err(ErrorKind::Incomplete));
        let log = recorder.log.lock();
        for line in ["leave raa false", "leave ra true", "leave rb false", "leave r true"] {
            position(&log, line);
        }
        assert!(!log.iter().any(|line| line.contains("rab")));
    }

    #[tokio::test]
    async fn a_final_failure_ends_it() {
        let recorder = Arc::new(Recorder { finally_refuse: Some("ra"), ..Recorder::default() });
        let outcome = visit(recorder.clone(), "r".into()).await;
        assert_eq!(outcome, Err(ErrorKind::Stopped));
        assert!(!recorder.log.lock().iter().any(|line| line.starts_with("leave r ")));
    }

    /// A directory in each directory, as deep as it says.
    struct Deep(usize);

    impl Visitor for Deep {
        type Node = usize;

        async fn enter(&self, &depth: &usize) -> Result<Entered<usize>> {
            match depth {
                depth if depth == self.0 => Err(Error::stopped()),
                depth => Ok(Entered { children: vec![depth + 1], broken: false }),
            }
        }
    }

    #[tokio::test]
    async fn a_failure_deep_down_needs_no_stack() {
        let outcome = visit(Arc::new(Deep(200_000)), 0).await;
        assert_eq!(outcome, Err(ErrorKind::Stopped));
    }
}
