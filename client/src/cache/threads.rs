//! Threads for a disk that may hang. They are not the runtime's, which would wait for them when it ends.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Jobs that wait for a thread. Further ones are dropped.
const WAITING_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

/// They start with the first job, and end after this is dropped.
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

    /// The receiver gets an error if the job was dropped.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        let _ = self.jobs.get_or_init(|| self.start()).try_send(Box::new(move || drop(done.send(job()))));
        result
    }

    /// As [`Threads::run`], for a caller that needs the job done.
    pub async fn finish<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run(job).await.unwrap_or_else(|_| Err(io::Error::other("its disk does not keep up")))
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
