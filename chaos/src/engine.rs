//! Decides when a request is answered: immediately, after its latency, at its turn in a replay, or when a
//! lock becomes free.
//!
//! One mutex serializes the requests of all mounts of a backing. A request that has to wait is queued here,
//! and blocks no thread.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_chaos_core::{Asked, Call, FileId, Lock, Op, Reason, Record, Schedule};
use parking_lot::{Condvar, MappedMutexGuard, Mutex, MutexGuard};
use rustix::io::Errno;

use crate::backing::DEAD;
use crate::error::{Error, Result, errno_name};
use crate::filesystem::Filesystem;
use crate::journal::RequestJournal;
use crate::kernel::ChaosReply;
use crate::request::{KernelOperation, KernelReply, KernelRequest, LockCall, MountId};

/// Maximum number of requests in each waiting queue. Beyond this limit, lock requests that would wait fail,
/// and other requests are answered without delay.
const WAITING_REQUESTS_MAX: usize = 4096;
/// How often the callers of waiting requests are checked for signals.
const SIGNALS_EVERY: Duration = Duration::from_millis(50);
/// How often the descriptors that keep removed files open are closed while there are no requests.
const IDLE_EVERY: Duration = Duration::from_secs(1);
const SIGKILL: u64 = 1 << 8;

#[derive(Debug)]
struct WaitingRequest {
    request: KernelRequest<'static>,
    reply: ChaosReply,
    /// The time at which the request's simulated latency has elapsed.
    due: Instant,
    /// Whether the calling process had a pending signal at the last check. A signal interrupts the request
    /// only if two consecutive checks see it, because another thread of that process may handle it.
    was_signalled: bool,
}

impl WaitingRequest {
    fn new(request: KernelRequest<'_>, reply: ChaosReply, latency: Duration) -> WaitingRequest {
        let KernelRequest { caller, file, what, bytes } = request;
        let request = KernelRequest { caller, file, what, bytes: bytes.into_owned().into() };
        WaitingRequest { request, reply, due: Instant::now() + latency, was_signalled: false }
    }
}

#[derive(Debug)]
pub(crate) struct Engine {
    pub filesystem: Filesystem,
    pub journal: RequestJournal,
    /// Describes where the program diverged from the trace that was being replayed.
    pub departure: Option<String>,
    schedule: Option<Schedule>,
    /// The time at which a replay last served a request.
    last_turn: Instant,
    /// A reference point for the simulation's clock: a simulated time, and the real instant that corresponds
    /// to it.
    clock: (Duration, Instant),
    /// Requests that wait for their simulated latency to pass, or for their turn in a replay.
    held: Vec<WaitingRequest>,
    /// Requests that wait for a file lock, oldest first.
    blocked: Vec<WaitingRequest>,
    signals_checked: Instant,
}

/// An engine that is shared between the threads of its mounts and its timer thread.
#[derive(Debug)]
pub(crate) struct SharedEngine {
    /// The engine, or `None` once the server has ended.
    engine: Mutex<Option<Engine>>,
    /// Notifies the timer thread that it may have to wake up earlier.
    changed: Condvar,
}

impl SharedEngine {
    /// Creates an engine. If a schedule is given, requests are served in the schedule's order.
    pub fn new(filesystem: Filesystem, schedule: Option<Schedule>) -> SharedEngine {
        let now = Instant::now();
        let engine = Engine {
            filesystem,
            journal: RequestJournal::default(),
            departure: None,
            schedule,
            last_turn: now,
            clock: (Duration::ZERO, now),
            held: Vec::new(),
            blocked: Vec::new(),
            signals_checked: now,
        };
        SharedEngine { engine: Mutex::new(Some(engine)), changed: Condvar::new() }
    }

    pub fn lock(&self) -> Result<MappedMutexGuard<'_, Engine>> {
        MutexGuard::try_map(self.engine.lock(), Option::as_mut).map_err(|_| Error::ended())
    }

    pub fn submit(&self, request: KernelRequest<'_>, reply: ChaosReply) {
        let Ok(mut engine) = self.lock() else { return reply.fail(Errno::NOTCONN) };
        let kept = engine.held.len() + engine.blocked.len();
        engine.submit(request, reply);
        if engine.held.len() + engine.blocked.len() > kept {
            self.changed.notify_one();
        }
    }

    /// Runs the timer loop, which performs work as it becomes due, until [`SharedEngine::close`] is called.
    pub fn keep_time(&self) {
        let mut engine = self.engine.lock();
        while let Some(pause) = engine.as_mut().map(Engine::tick) {
            self.changed.wait_for(&mut engine, pause);
        }
    }

    /// Removes and returns the engine, which still has the backing directory open. Waiting requests and all
    /// later requests fail.
    pub fn close(&self) -> Option<Engine> {
        let mut engine = self.engine.lock().take()?;
        engine.held.clear();
        engine.blocked.clear();
        while let Some(&mount) = engine.journal.logs.keys().next() {
            engine.unmounted(mount);
        }
        self.changed.notify_one();
        Some(engine)
    }
}

impl Engine {
    /// Returns whether a replay is still waiting for requests from its trace.
    pub fn expects_more(&self) -> bool {
        self.schedule.as_ref().is_some_and(|schedule| !schedule.is_over())
    }

    /// Returns the current time in whole microseconds, the resolution of the trace.
    fn now(&self) -> Duration {
        let running = || self.clock.0 + Duration::from_micros(self.clock.1.elapsed().as_micros() as u64);
        self.schedule.as_ref().map_or_else(running, Schedule::time)
    }

    fn submit(&mut self, request: KernelRequest<'_>, reply: ChaosReply) {
        let has_capacity = self.held.len() < WAITING_REQUESTS_MAX;
        if let Some(schedule) = &self.schedule {
            let asked = self.asked(&request);
            if has_capacity && schedule.expects(&asked) {
                if self.held.is_empty() {
                    self.last_turn = Instant::now();
                }
                self.held.push(WaitingRequest::new(request, reply, Duration::ZERO));
                return self.take_turns();
            }
            // An unexpected `release` request is not a divergence from the trace, because the recorded run
            // may have ended before its last releases arrived.
            if asked.op != Op::Release {
                self.depart(request.caller.mount, &asked);
            }
        }
        let latency = if has_capacity { self.latency(&request) } else { Duration::ZERO };
        match latency {
            Duration::ZERO => self.serve(request, reply),
            latency => self.held.push(WaitingRequest::new(request, reply, latency)),
        }
    }

    fn asked(&self, request: &KernelRequest<'_>) -> Asked {
        asked(&self.filesystem, request, &paths(&self.filesystem, request))
    }

    fn latency(&mut self, request: &KernelRequest<'_>) -> Duration {
        let now = self.now();
        let filesystem = &mut self.filesystem;
        // Releases are never delayed: programs do not wait for them, so a program's next request would
        // overtake the release.
        if request.what.op() == Op::Release || filesystem.world.knobs(request.caller.client).latency.is_zero()
        {
            return Duration::ZERO;
        }
        let paths = paths(filesystem, request);
        filesystem.world.latency(&call(request, &paths.iter().map(PathBuf::as_path).collect::<Vec<_>>(), now))
    }

    /// Serves the queued requests that are next in the replayed trace.
    fn take_turns(&mut self) {
        while let Some(schedule) = &self.schedule {
            let is_next = |kept: &WaitingRequest| schedule.is_next(&self.asked(&kept.request));
            let Some(next) = self.held.iter().position(is_next) else { return };
            let WaitingRequest { request, reply, .. } = self.held.remove(next);
            self.serve(request, reply);
            self.schedule.iter_mut().for_each(Schedule::advance);
            self.last_turn = Instant::now();
        }
    }

    /// Ends the replay, because the program sent a request that differs from the trace. From then on, delays
    /// and failures are determined by the random seed.
    fn depart(&mut self, mount: MountId, asked: &Asked) {
        let Some(schedule) = self.schedule.take() else { return };
        let recorded = schedule.next().map_or_else(|| "has ended".to_owned(), |next| format!("has `{next}`"));
        let number = schedule.taken() + 1;
        let text = format!(
            "request {number} is `{asked}`, but the trace {recorded}; from here on, behaviour is determined by the seed"
        );
        self.journal.log(mount, &text);
        (self.departure, self.clock) = (Some(text), (schedule.time(), Instant::now()));
        for WaitingRequest { request, reply, .. } in std::mem::take(&mut self.held) {
            self.serve(request, reply);
        }
    }

    /// Answers a request now, or queues it until a lock is free.
    fn serve(&mut self, request: KernelRequest<'_>, reply: ChaosReply) {
        let op = request.what.op();
        match self.answer(&request, false) {
            Ok(KernelReply::Waits) if self.blocked.len() >= WAITING_REQUESTS_MAX => reply.fail(Errno::NOLCK),
            Ok(KernelReply::Waits) => self.blocked.push(WaitingRequest::new(request, reply, Duration::ZERO)),
            answer => reply.send(answer),
        }
        // Even a request that waits may have freed a lock, by giving up the lock that it converts.
        if matches!(op, Op::Lock | Op::Unlock | Op::Close | Op::Release) {
            self.wake();
        }
    }

    /// Grants locks that have become free to the requests that wait for them.
    fn wake(&mut self) {
        for kept in std::mem::take(&mut self.blocked) {
            match self.answer(&kept.request, true) {
                Ok(KernelReply::Waits) => self.blocked.push(kept),
                answer => kept.reply.send(answer),
            }
        }
    }

    /// Passes a request to the filesystem, and records the answer. `woken` is true if the request has been
    /// waiting for a lock.
    fn answer(&mut self, request: &KernelRequest<'_>, woken: bool) -> rustix::io::Result<KernelReply> {
        let now = self.now();
        let filesystem = &mut self.filesystem;
        filesystem.expire(now);
        let paths = paths(filesystem, request);
        let borrowed: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
        let call = call(request, &borrowed, now);
        let mut answer =
            if woken { filesystem.perform(&call, request) } else { filesystem.answer(&call, request) };
        if matches!(answer, Ok(KernelReply::Waits))
            && !woken
            && let Some((_, wanted)) = fcntl_lock(request)
        {
            let waiting = Vec::from_iter(self.blocked.iter().filter_map(|kept| fcntl_lock(&kept.request)));
            if filesystem.world.would_deadlock(&call, wanted, &waiting) {
                answer = Err(Errno::DEADLK);
            }
        }
        let outcome = match &answer {
            Ok(KernelReply::Waits) if woken => return answer,
            Ok(KernelReply::Waits) => "waits".to_owned(),
            Ok(_) => "ok".to_owned(),
            Err(errno) => errno_name(*errno),
        };
        let mut reasons = filesystem.world.reasons();
        if reasons.is_empty() && matches!(answer, Err(Errno::STALE)) {
            let text =
                "ESTALE: the backing directory has changed since the kernel looked the path up".to_owned();
            reasons.push(Reason { text, cause: None });
        }
        if matches!(answer, Err(Errno::NOTCONN)) {
            reasons.push(Reason { text: format!("ENOTCONN: {DEAD}"), cause: None });
        }
        let record = Record {
            time_us: now.as_micros() as u64,
            asked: asked(filesystem, request, &paths),
            to: paths.get(1).map(|to| to.to_string_lossy().into_owned()),
            answer: outcome,
            woken,
            reasons,
        };
        self.journal.request(request.caller.mount, record);
        answer
    }

    /// Cleans up after a mount has ended: closes its files and releases its locks.
    pub fn unmounted(&mut self, mount: MountId) {
        let now = self.now();
        self.held.retain(|kept| kept.request.caller.mount != mount);
        self.blocked.retain(|kept| kept.request.caller.mount != mount);
        self.filesystem.unmounted(mount, now);
        self.filesystem.world.reasons();
        self.journal.logs.remove(&mount);
        self.wake();
    }

    /// Performs the work that is due, and returns how long to sleep until the next tick.
    fn tick(&mut self) -> Duration {
        if self.signals_checked.elapsed() >= SIGNALS_EVERY {
            self.signals_checked = Instant::now();
            interrupt(&mut self.blocked, u64::MAX);
            interrupt(&mut self.held, SIGKILL);
        }
        let pause = if self.held.is_empty() && self.blocked.is_empty() { IDLE_EVERY } else { SIGNALS_EVERY };
        if let Some(schedule) = &self.schedule {
            if let Some(WaitingRequest { request, .. }) =
                self.held.first().filter(|_| self.last_turn.elapsed() > schedule.patience())
            {
                self.depart(request.caller.mount, &self.asked(request));
            }
            return pause;
        }
        let instant = Instant::now();
        let now = self.now();
        for WaitingRequest { request, reply, .. } in
            self.held.extract_if(.., |kept| kept.due <= instant).collect::<Vec<_>>()
        {
            self.serve(request, reply);
        }
        self.filesystem.expire(now);
        self.held
            .iter()
            .map(|kept| kept.due.saturating_duration_since(Instant::now()))
            .fold(pause, Duration::min)
    }
}

/// Fails the requests whose callers have one of `signals` pending. Without a reply, not even SIGKILL would
/// end a program that waits for a lock.
fn interrupt(all: &mut Vec<WaitingRequest>, signals: u64) {
    let is_interrupted = |kept: &mut WaitingRequest| {
        let is_signalled =
            pending_signals(kept.request.caller.pid).is_some_and(|pending| pending & signals != 0);
        std::mem::replace(&mut kept.was_signalled, is_signalled) && is_signalled
    };
    all.extract_if(.., is_interrupted).for_each(|kept| kept.reply.fail(Errno::INTR));
}

/// Returns the pending, unblocked signals of a process. Reads `/proc/PID/status`, which, unlike `stat` or
/// `cmdline`, can be read while the process waits for a mount.
fn pending_signals(pid: u32) -> Option<u64> {
    let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let mask =
        |name| u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix(name))?.trim(), 16).ok();
    Some((mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")?)
}

/// Returns the path that a request refers to and, for a rename, the new path.
fn paths(filesystem: &Filesystem, request: &KernelRequest<'_>) -> Vec<PathBuf> {
    let mut paths = vec![filesystem.backing.path(request.file)];
    paths[0].extend(request.what.name());
    if let KernelOperation::Rename { to, new_name, .. } = &request.what {
        paths.push(filesystem.backing.path(*to).join(new_name));
    }
    paths
}

/// Returns the file and the lock of a request from fcntl(2). As in Linux, flock(2) is not checked for
/// deadlocks.
fn fcntl_lock(request: &KernelRequest<'_>) -> Option<(FileId, Lock)> {
    match request.what {
        KernelOperation::Lock { lock, call: LockCall::Fcntl, .. } => Some((request.file, lock)),
        _ => None,
    }
}

fn call<'a>(request: &KernelRequest<'_>, paths: &'a [&'a Path], now: Duration) -> Call<'a> {
    Call { client: request.caller.client, op: request.what.op(), file: request.file, paths, now }
}

fn asked(filesystem: &Filesystem, request: &KernelRequest<'_>, paths: &[PathBuf]) -> Asked {
    let path = Some(paths[0].to_string_lossy())
        .filter(|path| !path.is_empty())
        .map_or_else(|| ".".to_owned(), String::from);
    Asked {
        client: filesystem.world.name(request.caller.client).to_owned(),
        op: request.what.op(),
        file: request.file,
        path,
    }
}
