//! Tasks that run on the thread that wakes them (ADR 0048).
//!
//! A kernel request passes through two or three tasks, and most of them only touch memory. Handing each task
//! to the runtime would cost more than its work, because another thread must wake up. So a thread that is
//! inside [`scope`] runs the tasks that it wakes itself, when the scope ends and it holds no lock. A task
//! that is woken anywhere else is handed to the runtime, which runs it in such a scope.
//!
//! Threads that read requests run these tasks, so none of them may block (MT-7).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;

use async_task::{Runnable, Task};
use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

/// Maximum number of tasks that one scope runs. The runtime gets the rest, so that the thread returns to its
/// own work.
const RUNS_MAX: usize = 32;

thread_local! {
    /// The tasks that were woken in this thread's scope. `None` outside of one.
    static WOKEN: RefCell<Option<VecDeque<(Runnable, Handle)>>> = const { RefCell::new(None) };
}

/// Starts a task. Dropping the returned handle cancels the task, unless the handle is detached. The output is
/// `None` after a panic.
pub(crate) fn spawn<T: Send + 'static>(
    (tasks, runtime): (&TaskTracker, &Handle),
    work: impl Future<Output = T> + Send + 'static,
) -> Task<Option<T>> {
    let mut work = Box::pin(tasks.track_future(work));
    let context = runtime.clone();
    let runtime = runtime.clone();
    // Timers and spawned subtasks belong to the runtime, whichever thread runs the task.
    let within = poll_fn(move |polling| {
        let _entered = context.enter();
        work.as_mut().poll(polling)
    });
    let caught = AssertUnwindSafe(within).catch_unwind().map(Result::ok);
    let (runnable, task) = async_task::spawn(caught, move |runnable| schedule(runnable, &runtime));
    runnable.schedule();
    task
}

fn schedule(runnable: Runnable, runtime: &Handle) {
    let outside = WOKEN.with_borrow_mut(|woken| match woken {
        Some(woken) => {
            woken.push_back((runnable, runtime.clone()));
            None
        }
        None => Some(runnable),
    });
    if let Some(runnable) = outside {
        hand_over(runnable, Handle::try_current().as_ref().unwrap_or(runtime));
    }
}

fn hand_over(runnable: Runnable, runtime: &Handle) {
    runtime.spawn(async move { scope(|| _ = runnable.run()) });
}

/// Does `work`, and then runs the tasks that it has woken, and those that they wake.
pub(crate) fn scope(work: impl FnOnce()) {
    let is_outermost =
        WOKEN.with_borrow_mut(|woken| woken.is_none() && woken.insert(VecDeque::new()).is_empty());
    work();
    if !is_outermost {
        return;
    }
    for _ in 0..RUNS_MAX {
        let Some((runnable, _)) = WOKEN.with_borrow_mut(|woken| woken.as_mut()?.pop_front()) else { break };
        runnable.run();
    }
    WOKEN.take().into_iter().flatten().for_each(|(runnable, runtime)| hand_over(runnable, &runtime));
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn scope_runs_woken_tasks_inline_up_to_a_limit() {
        let tasks = TaskTracker::new();
        let runtime = Handle::current();
        let (first, mut woken) = oneshot::channel();
        let mut chain = Vec::new();
        for _ in 0..2 * RUNS_MAX {
            let (wake, next) = oneshot::channel();
            let before = std::mem::replace(&mut woken, next);
            chain.push(spawn((&tasks, &runtime), async move {
                before.await.unwrap();
                wake.send(()).unwrap();
                thread::current().id()
            }));
        }
        // This one runs after all others have begun to wait.
        tokio::spawn(async {}).await.unwrap();
        let waker = thread::spawn(move || scope(|| first.send(()).unwrap()));
        let waker = (waker.thread().id(), waker.join().unwrap()).0;
        let threads = futures_util::future::join_all(chain).await;
        assert_eq!(threads, [[Some(waker); RUNS_MAX], [Some(thread::current().id()); RUNS_MAX]].concat());
        assert_eq!(spawn((&tasks, &runtime), async { panic!("on purpose") }).await, None::<()>);
    }
}
