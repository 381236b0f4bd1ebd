//! A running mount. Takes the kernel's requests, lets the namespace core decide, and carries out its outputs.
//!
//! The core is stepped under a lock by whichever component has an event: a thread that reads requests, or a
//! task whose call has returned. A dedicated thread would cost each request more than the step itself. Only
//! the step runs under the lock, so threads that read requests never wait (MT-7). Requests about file
//! contents take a different path (`contents`).

mod contents;
pub(crate) mod deadlines;
mod error_log;
pub(crate) mod exported;
mod inherited;
mod reopened;
mod syncing;
mod waiting;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_mount_core::{Call, Event, HandleId, Names, NodeId, Output, Question, Reply, Request, RequestId};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use crate::backend::MountedCluster;
use crate::backend::errors::needs_logging;
use crate::backend::revoked::Protections;
use crate::backend::space::SpaceCache;
use crate::dispatch::error_log::ErrorLog;
use crate::dispatch::syncing::LateErrors;
use crate::dispatch::waiting::PendingKernelRequests;
use crate::eager;
use crate::follow::VersionSwitchLocks;
use crate::kernel::notices::Notices;
use crate::kernel::{RequestReaderGate, Responder};
use crate::options::MoreOptions;
use crate::process::record::MountStatusFile;
use crate::read::ReadFiles;
use crate::write::WritableFiles;

/// Reads get a longer timeout, because contents may have to be reconstructed from the remaining blocks.
const DATA_TIMEOUT_FACTOR: u32 = 2;
/// Deadline for requests about files that are open for writing. It is long because a large file can take long
/// to publish. The file's writer task fails a request by itself after the grace time without progress.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Extra time added to deadlines, so that the client times out first and reports a more specific error.
const DEADLINE_MARGIN: Duration = Duration::from_secs(5);

/// The state of a mount, which lives until the kernel releases the mount.
#[derive(Debug)]
pub(crate) struct RunningMount {
    pub cluster: MountedCluster,
    pub files: ReadFiles,
    pub writable: WritableFiles,
    pub moves: VersionSwitchLocks,
    pub space: SpaceCache,
    pub waiting: Arc<PendingKernelRequests>,
    pub error_log: ErrorLog,
    pub notices: Notices,
    pub gate: RequestReaderGate,
    pub more: MoreOptions,
    pub export: Option<Arc<exported::NfsExport>>,
    late: Mutex<LateErrors>,
    names: Mutex<Names>,
    /// The mount's status file. Set once the mount starts to answer the kernel.
    pub record: OnceLock<MountStatusFile>,
    pub protections: Protections,
    /// Timeout for namespace requests to the cluster.
    grace: Duration,
    started: Instant,
    requests: AtomicU64,
    pub runtime: Handle,
    /// Background tasks.
    tasks: TaskTracker,
}

impl RunningMount {
    pub fn new(
        cluster: MountedCluster,
        names: Names,
        writable: WritableFiles,
        grace: Duration,
        more: MoreOptions,
        export: Option<Arc<exported::NfsExport>>,
    ) -> RunningMount {
        RunningMount {
            cluster,
            files: ReadFiles::default(),
            writable,
            moves: VersionSwitchLocks::default(),
            space: SpaceCache::default(),
            waiting: Arc::default(),
            error_log: ErrorLog::default(),
            notices: Notices::default(),
            gate: RequestReaderGate::default(),
            more,
            export,
            late: Mutex::default(),
            names: Mutex::new(names),
            record: OnceLock::new(),
            protections: Protections::default(),
            grace,
            started: Instant::now(),
            requests: AtomicU64::new(0),
            runtime: Handle::current(),
            tasks: TaskTracker::new(),
        }
    }

    pub fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock()
    }

    fn step(&self, event: Event) -> Vec<Output> {
        let now = self.started.elapsed();
        let mut names = self.names();
        let outputs = names.step(event, now);
        if let Some(export) = &self.export {
            export.observations.store(names.take_observations());
        }
        outputs
    }

    /// Reports an event to the namespace core, and carries out its outputs.
    pub fn report(self: &Arc<Self>, event: Event) {
        let outputs = self.step(event);
        self.perform(outputs, None);
    }

    /// Returns the human-readable path of a node, relative to the mountpoint.
    pub fn path(&self, node: NodeId) -> String {
        self.names().path(node)
    }

    fn next_request(&self) -> RequestId {
        RequestId(self.requests.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the number of requests received so far.
    pub fn requests_so_far(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Whether no request waits and no file is open.
    pub fn is_unused(&self) -> bool {
        self.waiting.len() == 0 && self.names().open_files().next().is_none()
    }

    /// Handles a namespace request. It is answered either immediately or by a task.
    pub fn ask(self: &Arc<Self>, request: Request, responder: Responder) {
        let id = self.next_request();
        let outputs = self.step(Event::Asked { id, request });
        self.perform(outputs, Some(responder));
    }

    /// Carries out the core's outputs. `asker` is the responder of the request that they are about, if that
    /// request is not waiting yet.
    fn perform(self: &Arc<Self>, outputs: Vec<Output>, mut asker: Option<Responder>) {
        for output in outputs {
            match output {
                Output::Reply { id, reply } => {
                    if let Ok(Reply::Opened(opened) | Reply::Created(_, opened)) = &reply {
                        self.begin_use(opened.handle);
                    }
                    let waiting = || self.waiting.take(id).map(|waiter| waiter.responder);
                    match (asker.take().or_else(waiting), reply) {
                        (Some(responder), reply) => responder.send(reply),
                        // The request has timed out. The kernel never gets this reply, so it will not release
                        // the lookups and handles in it.
                        (None, Ok(reply)) => self.report(Event::Undelivered(reply)),
                        (None, Err(_)) => {}
                    }
                }
                Output::Ask { id, question } => {
                    let patience = self.patience(&question);
                    match asker.take() {
                        Some(asker) => {
                            let (what, about) = question.request.about();
                            self.waiting.add(id, asker, (what, about.map(|(node, _)| node)), patience);
                        }
                        None => self.waiting.renew(id, patience),
                    }
                    self.call(id, question);
                }
                Output::Close(handle) => self.files.close(handle),
                Output::Release { node, handle } => self.release(node, handle),
                Output::Ended { node, first } => self.writable.ended(node, first),
                Output::Follow { node } => self.follow_in_background(node),
                // Drop notices during a handover to the next mount process. A notice could block on a request
                // that only that process will read.
                Output::Notice(_) if self.gate.is_closed() => {}
                Output::Notice(notice) => self.notices.send(notice),
            }
        }
    }

    /// Marks a file as in use by a program (MT-22). A lookup may already have opened it speculatively.
    fn begin_use(&self, handle: HandleId) {
        if let Some(file) = self.files.get(handle) {
            let _runtime = self.runtime.enter();
            file.reader.hold();
        }
    }

    /// Returns how long to wait for the answer to a call.
    fn patience(&self, question: &Question) -> Duration {
        match question.call {
            Call::Write { .. }
            | Call::Truncate { .. }
            | Call::Follow { .. }
            | Call::GiveName { .. }
            | Call::Link { .. }
            | Call::Remove { .. }
            | Call::Rename { .. }
            | Call::SetAttributes { .. }
            | Call::SetXattr { .. }
            | Call::SetAcl { .. }
            | Call::Whiteout { .. }
            | Call::RemoveXattr { .. } => WRITE_TIMEOUT,
            _ => self.grace + DEADLINE_MARGIN,
        }
    }

    fn call(self: &Arc<Self>, id: RequestId, question: Box<Question>) {
        let mount = Arc::clone(self);
        self.spawn(async move {
            let answer = mount.answer(id, &question).await.map_err(|failure| {
                if needs_logging(failure.errno()) {
                    let request = &question.request;
                    mount.error_log.note(request.about().0, &mount.path_of(request), &failure);
                    mount.explain_lack_of_space(failure.errno());
                }
                failure.errno()
            });
            mount.report(Event::Answered { id, question, answer });
        });
    }

    fn path_of(&self, request: &Request) -> String {
        match request.about().1 {
            Some((node, None)) => self.path(node),
            Some((node, Some(name))) => {
                let path = self.path(node);
                format!("{}/{}", path.trim_end_matches('/'), String::from_utf8_lossy(name))
            }
            None => "a directory".to_owned(),
        }
    }

    /// Registers a request as waiting, until it is removed from [`RunningMount::waiting`] or its deadline has
    /// passed.
    pub fn wait(
        &self,
        responder: Responder,
        (what, node): (&'static str, NodeId),
        patience: Duration,
    ) -> RequestId {
        let id = self.next_request();
        self.waiting.add(id, responder, (what, Some(node)), patience);
        id
    }

    pub fn data_patience(&self) -> Duration {
        self.grace * DATA_TIMEOUT_FACTOR + DEADLINE_MARGIN
    }

    /// Runs `work` in the background, in the tracing span of the request that has caused it.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        eager::spawn((&self.tasks, &self.runtime), work.in_current_span()).detach();
    }

    /// Records errors and waiting requests where `eggsctl mounts` reads them. For `end`, see
    /// [`MountStatusFile::note`].
    pub fn note_state(&self, end: &str) {
        self.note_late_failures();
        metrics::gauge!("eggs_mount_waiting_requests").set(self.waiting.len() as f64);
        if let Some(record) = self.record.get() {
            let (errors, last) = self.error_log.so_far();
            record.note(self.waiting.len(), errors, last.as_deref(), end);
        }
    }

    /// Shuts down after the kernel has released the mount. Publishes what programs have written, and waits
    /// for background tasks.
    pub async fn end(self: &Arc<Self>) {
        self.locks().stop();
        self.writable.cut_off().await;
        self.report(Event::Unmounted);
        self.tasks.close();
        self.tasks.wait().await;
        if let Some(export) = &self.export {
            let _all_are_stored = export.observations.find(NodeId::ROOT).await;
        }
        self.writable.shared.end().await;
        self.locks().give_back().await;
        // Ignore an error here, because changes that are still queued afterwards are reported as not stored.
        let _ = self.cluster.client.release_directories().await;
        self.cluster.client.end_shared_holds().await;
        self.cluster.client.close().await;
    }
}
