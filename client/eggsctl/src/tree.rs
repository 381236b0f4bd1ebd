//! Visits whole directories in parallel. Each one is entered before its contents and left after them.
//!
//! The newest ones are visited first, so the number of waiting directories is at most about the depth of the tree times
//! its width. A directory in which something was refused is left as *broken*, and so are those above it.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use crate::failure::{Failure, Outcome};

/// Directories worked on at the same time.
const DIRECTORIES_AT_ONCE: usize = 16;

/// The work on each directory.
pub trait Visitor: Send + Sync + 'static {
    type Node: Send + Sync + 'static;

    /// Works on the directory and the files in it.
    fn enter(&self, node: &Self::Node) -> impl Future<Output = Outcome<Entered<Self::Node>>> + Send;

    /// Everything below is done. `broken`: something at or below it was refused.
    fn leave(&self, node: &Self::Node, broken: bool) -> impl Future<Output = Outcome> + Send;
}

/// The result of entering a directory.
#[derive(Debug)]
pub struct Entered<N> {
    pub children: Vec<N>,
    /// Some file in it was refused (and that has been printed).
    pub broken: bool,
}

/// A directory with its visitor. [`visit_all`] knows nothing else of them, so it is compiled once and not for each [`Visitor`].
trait Visit: Send + Sync {
    fn enter(&self) -> BoxFuture<'_, Outcome<Entered<Box<dyn Visit>>>>;
    fn leave(&self, broken: bool) -> BoxFuture<'_, Outcome>;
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
    fn enter(&self) -> BoxFuture<'_, Outcome<Entered<Box<dyn Visit>>>> {
        Box::pin(async move {
            let Entered { children, broken } = self.visitor.enter(&self.node).await?;
            let children = children.into_iter().map(|node| VisitBy::boxed(&self.visitor, node)).collect();
            Ok(Entered { children, broken })
        })
    }

    fn leave(&self, broken: bool) -> BoxFuture<'_, Outcome> {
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

/// Visits the trees below `roots`. Refusals are printed as those of `command` and the rest is done;
/// the first final failure ends it.
pub async fn visit<V: Visitor>(visitor: Arc<V>, roots: Vec<V::Node>, command: &'static str) -> Outcome {
    let roots = roots.into_iter().map(|node| VisitBy::boxed(&visitor, node)).collect();
    visit_all(roots, command).await
}

async fn visit_all(roots: Vec<Box<dyn Visit>>, command: &'static str) -> Outcome {
    let mut waiting: Vec<Job> =
        roots.into_iter().rev().map(|visit| Job::Enter(Arc::new(Item::new(visit, None)))).collect();
    let mut running = JoinSet::new();
    let mut refused = false;
    loop {
        while running.len() < DIRECTORIES_AT_ONCE
            && let Some(job) = waiting.pop()
        {
            running.spawn(work(job, command));
        }
        let Some(done) = running.join_next().await else { break };
        match done {
            Ok(Ok(Done { jobs, broken })) => {
                refused |= broken;
                waiting.extend(jobs);
            }
            Ok(Err(failure)) => return Err(failure),
            Err(error) => return Err(Failure::refused("", format!("a task ended early: {error}"))),
        }
    }
    if refused { Err(Failure::Reported) } else { Ok(()) }
}

struct Done {
    jobs: Vec<Job>,
    broken: bool,
}

async fn work(job: Job, command: &str) -> Outcome<Done> {
    let tolerate = |failure: Failure| {
        if failure.is_final() {
            return Err(failure);
        }
        failure.print(command);
        Ok(())
    };
    match job {
        Job::Enter(item) => {
            let entered = match item.visit.enter().await {
                Ok(entered) => entered,
                Err(failure) => {
                    tolerate(failure)?;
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
            if let Err(failure) = item.visit.leave(broken).await {
                tolerate(failure)?;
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
    use std::sync::Mutex;

    /// Nodes are "depth/width" trees named by their path; what happens is written down.
    #[derive(Default)]
    struct Recorder {
        log: Mutex<Vec<String>>,
        refuse_enter: Option<&'static str>,
        finally_refuse: Option<&'static str>,
    }

    impl Visitor for Recorder {
        type Node = String;

        async fn enter(&self, node: &String) -> Outcome<Entered<String>> {
            if self.refuse_enter == Some(node) {
                return Err(Failure::refused(node, "no"));
            }
            if self.finally_refuse == Some(node) {
                return Err(Failure::Unreachable("gone".into()));
            }
            self.log.lock().unwrap().push(format!("enter {node}"));
            let children = if node.len() < 3 { vec![format!("{node}a"), format!("{node}b")] } else { vec![] };
            Ok(Entered { children, broken: false })
        }

        async fn leave(&self, node: &String, broken: bool) -> Outcome {
            self.log.lock().unwrap().push(format!("leave {node} {broken}"));
            Ok(())
        }
    }

    fn position(log: &[String], line: &str) -> usize {
        log.iter().position(|at| at == line).unwrap_or_else(|| panic!("no '{line}' in {log:?}"))
    }

    #[tokio::test]
    async fn directories_are_left_after_what_is_in_them() {
        let recorder = Arc::new(Recorder::default());
        visit(recorder.clone(), vec!["r".into()], "test").await.unwrap();
        let log = recorder.log.lock().unwrap();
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
        let outcome = visit(recorder.clone(), vec!["r".into()], "test").await;
        assert!(matches!(outcome, Err(Failure::Reported)));
        let log = recorder.log.lock().unwrap();
        for line in ["leave raa false", "leave ra true", "leave rb false", "leave r true"] {
            position(&log, line);
        }
        assert!(!log.iter().any(|line| line.contains("rab")));
    }

    #[tokio::test]
    async fn a_final_failure_ends_it() {
        let recorder = Arc::new(Recorder { finally_refuse: Some("ra"), ..Recorder::default() });
        let outcome = visit(recorder.clone(), vec!["r".into()], "test").await;
        assert!(matches!(outcome, Err(Failure::Unreachable(_))));
        assert!(!recorder.log.lock().unwrap().iter().any(|line| line.starts_with("leave r ")));
    }

    /// A directory in each directory, as deep as it says.
    struct Deep(usize);

    impl Visitor for Deep {
        type Node = usize;

        async fn enter(&self, &depth: &usize) -> Outcome<Entered<usize>> {
            match depth {
                depth if depth == self.0 => Err(Failure::Unreachable("gone".into())),
                depth => Ok(Entered { children: vec![depth + 1], broken: false }),
            }
        }

        async fn leave(&self, _: &usize, _: bool) -> Outcome {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_failure_deep_down_needs_no_stack() {
        let outcome = visit(Arc::new(Deep(200_000)), vec![0], "test").await;
        assert!(matches!(outcome, Err(Failure::Unreachable(_))));
    }
}
