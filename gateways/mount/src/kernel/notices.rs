//! Unsolicited notifications to the kernel. They are sent from two threads that hold no locks (MT-8).
//!
//! No request waits for the thread that sends name notices: the kernel takes a directory's lock for such a
//! notice, and the program that holds this lock may be waiting for a reply from the mount. To drop pages, the
//! kernel only waits until they are read or written back.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use eggs_mount_core::{NodeId, Notice};

use crate::kernel::{Notifier, Session};

/// Maximum number of queued name invalidations. Further ones are dropped, which is safe: each only saves
/// memory, or comes a second before the kernel would revalidate the name by itself.
const NOTICES_MAX: usize = 1024;

type Job = Box<dyn FnOnce(&Notifier) + Send>;

/// A way to invalidate the kernel's cached name or attributes after the cluster has granted a lock.
#[derive(Debug, Clone)]
pub(crate) enum Invalidation {
    /// The kernel looks the name up again at its next use. Requires [`Notices::can_expire_names`].
    Expire { parent: NodeId, name: Bytes },
    /// The kernel drops the name. That detaches the mounts below it, and working directories there lose their
    /// paths.
    Forget { parent: NodeId, name: Bytes },
    /// The kernel keeps the names of the node, and drops its attributes.
    Attributes(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Notices {
    can_expire_names: OnceLock<bool>,
    names: OnceLock<Sender<Job>>,
    waiting: Arc<AtomicUsize>,
    /// Queue of page notices. It has at most one job for each waiting request, and for each publication that
    /// conflicted with another one.
    pages: OnceLock<Sender<Job>>,
    /// The node whose pages are being dropped, or 0.
    dropping: Arc<AtomicU64>,
    /// Ensures that only one caller at a time occupies a blocking thread while waiting for a notice. The
    /// writes that the notice waits for need the other blocking threads.
    awaiting: tokio::sync::Mutex<()>,
}

fn start(name: &str, kernel: Notifier) -> Sender<Job> {
    let (sender, jobs) = channel::<Job>();
    let tell = move || {
        let kernel = ManuallyDrop::new(kernel);
        // SAFETY: the jobs use no other descriptor, close none, and log nothing.
        unsafe { kernel.isolate_thread() };
        jobs.into_iter().for_each(|job| job(&kernel));
    };
    if let Err(error) = std::thread::Builder::new().name(name.to_owned()).spawn(tell) {
        tracing::warn!(%error, "cannot start a thread that invalidates the kernel's cache");
    }
    sender
}

impl Notices {
    /// Starts the notification threads. Notices sent before this call are lost.
    pub fn begin(&self, session: &Session) {
        self.can_expire_names.get_or_init(|| session.connection.offer.can_expire_names());
        self.names.get_or_init(|| start("eggs-notices", session.notifier()));
        self.pages.get_or_init(|| start("eggs-pages", session.notifier()));
    }

    pub fn send(&self, notice: Notice) {
        let (parent, name) = match notice {
            Notice::Reread { node } => return self.send_pages(node, Some(0), None),
            Notice::Forget { parent, name } => (parent, name),
        };
        let has_room = self.waiting.load(Ordering::Relaxed) < NOTICES_MAX;
        let Some(names) = self.names.get().filter(|_| has_room) else { return };
        let waiting = Arc::clone(&self.waiting);
        waiting.fetch_add(1, Ordering::Relaxed);
        let _ = names.send(Box::new(move |kernel| {
            waiting.fetch_sub(1, Ordering::Relaxed);
            // The kernel may have forgotten the name already.
            let _ = kernel.forget(parent, &name);
        }));
    }

    pub fn can_expire_names(&self) -> bool {
        self.can_expire_names.get() == Some(&true)
    }

    /// Sends `invalidations`, and returns once the kernel has processed all of them, or after `patience`.
    pub async fn invalidate(&self, invalidations: Vec<Invalidation>, patience: Duration) {
        let Some(names) = self.names.get().filter(|_| !invalidations.is_empty()) else { return };
        let (done, is_done) = channel::<()>();
        let _ = names.send(Box::new(move |kernel| {
            for invalidation in invalidations {
                // The kernel may have forgotten the name or the node already.
                let _ = match invalidation {
                    Invalidation::Expire { parent, name } => kernel.expire(parent, &name),
                    Invalidation::Forget { parent, name } => kernel.forget(parent, &name),
                    Invalidation::Attributes(node) => kernel.drop_pages(node, None),
                };
            }
            drop(done);
        }));
        let _ = tokio::task::spawn_blocking(move || is_done.recv_timeout(patience)).await;
    }

    /// Returns when the kernel has dropped the attributes of a node, and its pages from an offset on. Dirty
    /// pages are written back first. Reads, writes, truncations and fsync must not wait for this call,
    /// because the kernel may wait for them before it drops the pages.
    pub async fn drop_pages(&self, node: NodeId, from: Option<u64>) {
        let (done, is_done) = channel();
        self.send_pages(node, from, Some(done));
        self.await_end(is_done).await;
    }

    /// Returns once the kernel has processed all earlier page notices, and knows that a file has at least
    /// `size` bytes.
    pub async fn raise_size(&self, node: NodeId, size: u64) {
        let Some(pages) = self.pages.get() else { return };
        let (done, is_done) = channel();
        let _ = pages.send(Box::new(move |kernel| {
            // The kernel may have forgotten the node already.
            let _ = kernel.raise_size(node, size);
            drop(done);
        }));
        self.await_end(is_done).await;
    }

    async fn await_end(&self, is_done: Receiver<()>) {
        let _turn = self.awaiting.lock().await;
        // The notification thread cannot wake a task itself, because that needs one of the runtime's
        // descriptors.
        let _ = tokio::task::spawn_blocking(move || is_done.recv()).await;
    }

    pub fn is_dropping(&self, node: NodeId) -> bool {
        self.dropping.load(Ordering::SeqCst) == node.0
    }

    fn send_pages(&self, node: NodeId, from: Option<u64>, done: Option<Sender<()>>) {
        let Some(pages) = self.pages.get() else { return };
        let dropping = Arc::clone(&self.dropping);
        let _ = pages.send(Box::new(move |kernel| {
            dropping.store(node.0, Ordering::SeqCst);
            // The kernel may have forgotten the node already.
            let _ = kernel.drop_pages(node, from);
            dropping.store(0, Ordering::SeqCst);
            drop(done);
        }));
    }
}
