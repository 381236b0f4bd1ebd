//! A thread pool for a disk that may hang. The runtime's blocking pool is not used, because the runtime would
//! wait for hung threads at shutdown.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum number of queued jobs. Further jobs are dropped.
const WAITING_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

/// A pool of threads that start with the first job, and exit after the pool is dropped.
#[derive(Debug)]
pub(super) struct Threads {
    name: &'static str,
    count: usize,
    jobs: OnceLock<SyncSender<Job>>,
}

impl Threads {
    pub fn new(name: &'static str, count: usize) -> Threads {
        Threads { name, count, jobs: OnceLock::new() }
    }

    /// Queues a job and returns a receiver for its result. The receiver gets an error if the job was dropped.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        let _ = self.jobs.get_or_init(|| self.start()).try_send(Box::new(move || drop(done.send(job()))));
        result
    }

    /// Like [`Threads::run`], but waits for the result, and fails if the job was dropped.
    pub async fn finish<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run(job).await.unwrap_or_else(|_| Err(io::Error::other("its disk cannot keep up")))
    }

    fn start(&self) -> SyncSender<Job> {
        let (sender, jobs) = mpsc::sync_channel(WAITING_MAX);
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..self.count {
            let jobs = Arc::clone(&jobs);
            if let Err(error) =
                std::thread::Builder::new().name(self.name.to_owned()).spawn(move || work(&jobs))
            {
                tracing::warn!(%error, "cannot start a thread for the cache");
            }
        }
        sender
    }
}

fn work(jobs: &Mutex<Receiver<Job>>) {
    loop {
        let Ok(job) = jobs.lock().recv() else { return };
        job();
    }
}
