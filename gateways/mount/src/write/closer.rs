//! Determines from /proc the state of a process that is closing a file (MT-11).
//!
//! The closing thread still exists while its close waits for a reply. `statm` is read first, and `stat` only
//! if `statm` shows that the process is exiting. Some kernels make a reader of `stat` wait for a process in
//! `exec`, which in turn waits for our reply to its close. The program, the mount and every `ps` on the host
//! would then hang forever. `cmdline`, `maps` and `exe` are never read. `statm`, `status` and `fdinfo` are
//! safe, because the kernel takes only spinlocks for them, which a close never holds.
//!
//! The calling task reads `statm` itself, which is enough for most closes. Everything else is read on
//! dedicated threads, and a close waits for them for at most a second. If the state cannot be determined, the
//! result is [`Closer::Unknown`]. If the cause is that /proc hides the process, the mount's warnings report
//! it.

use std::io::Read as _;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, io, thread};

use eggs_client::MountWarnings;
use eggs_mount_core::file::handles::{Closer, Look};
use eggs_mount_core::request::Groups;
use parking_lot::Mutex;
use rustix::process::{Pid, test_kill_process};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::timeout;

use crate::backend::revoked::HistoryReader;

const PROC: &str = "/proc";
/// Maximum time that a close waits for /proc. Reading it takes microseconds, but a busy host may need much
/// longer to schedule a thread.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of threads that read /proc. If all of them hang there, further queries go unanswered.
const THREADS_MAX: usize = 16;
/// Maximum number of a process's descriptors to inspect, at about 10 µs each. A process with more is not a
/// shell, so each of its closes publishes the file.
const DESCRIPTORS_MAX: usize = 1024;
/// Size of the buffer for `/proc/PID/statm`, which has seven numbers.
const STATM_BYTES_MAX: usize = 256;

/// A query about the process that is closing a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CloseQuery {
    /// The closing thread, or 0 if it is not visible to this process.
    pub thread: u32,
    /// The thread that opened the file.
    pub opener: u32,
    /// The file's inode number, as programs see it.
    pub file: u64,
    pub look: Look,
}

#[derive(Debug)]
struct ProcQueryJob {
    question: CloseQuery,
    answer: oneshot::Sender<io::Result<Closer>>,
    /// The sender for the thread that runs the job. The thread puts it back on the idle list afterwards.
    again: mpsc::Sender<ProcQueryJob>,
    /// A permit from [`CloserInspector::threads`].
    thread: OwnedSemaphorePermit,
}

/// A pool of threads that read /proc. Idle threads exit when the pool is dropped.
#[derive(Debug)]
pub(crate) struct CloserInspector {
    idle: Arc<Mutex<Vec<mpsc::Sender<ProcQueryJob>>>>,
    /// One permit for each thread that is idle or not yet started.
    threads: Arc<Semaphore>,
    /// Whether /proc uses the same process ids as the kernel's requests. This is false if /proc was mounted
    /// for another pid namespace.
    is_proc_ours: bool,
    warnings: watch::Sender<MountWarnings>,
}

impl CloserInspector {
    pub fn new(warnings: watch::Sender<MountWarnings>) -> CloserInspector {
        let own = fs::read_link(Path::new(PROC).join("self"));
        let is_proc_ours = own.is_ok_and(|own| own == Path::new(&std::process::id().to_string()));
        CloserInspector {
            idle: Arc::default(),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            is_proc_ours,
            warnings,
        }
    }

    pub async fn look(&self, question: CloseQuery) -> Closer {
        if question.look == Look::Process && self.lives(question.thread) {
            return Closer::DONE;
        }
        let seen = if self.is_proc_ours {
            timeout(TIMEOUT, self.ask(question)).await.ok().flatten()
        } else {
            Some(Err(io::Error::other("/proc belongs to another pid namespace")))
        };
        if let Some(Err(error)) = &seen
            && !has_ended(question.thread)
            && self
                .warnings
                .send_if_modified(|warnings| !std::mem::replace(&mut warnings.closers_unknown, true))
        {
            tracing::warn!(%error, "this mount cannot tell which process closes a file, so killed writers may replace older contents");
        }
        seen.and_then(Result::ok).unwrap_or(Closer::Unknown)
    }

    /// Returns whether the closing thread is visible and its process is neither exiting nor in `exec`.
    pub fn lives(&self, thread: u32) -> bool {
        self.is_proc_ours
            && process_state(&Path::new(PROC).join(thread.to_string()))
                .is_ok_and(|state| state == ProcessState::Living)
    }

    /// Returns the uid and groups of a thread that is waiting for a reply. Returns `None` if the thread runs
    /// as root and has root's capabilities.
    pub fn reader(&self, thread: u32) -> Option<HistoryReader> {
        let status = fs::read(format!("{PROC}/{thread}/status")).ok().filter(|_| self.is_proc_ours)?;
        let status = String::from_utf8_lossy(&status);
        let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        let Groups::Only(groups) = groups(&status)? else { return None };
        Some(HistoryReader { uid: ids.split_whitespace().last()?.parse().ok()?, groups })
    }

    /// Returns the groups of a thread that is waiting for a reply. The request itself names at most one of
    /// them.
    pub fn groups(&self, thread: u32) -> Groups {
        let status = fs::read(format!("{PROC}/{thread}/status")).ok().filter(|_| self.is_proc_ours);
        status.and_then(|status| groups(&String::from_utf8_lossy(&status))).unwrap_or(Groups::Unknown)
    }

    /// Works like [`CloserInspector::look`], for a live process whose close has already been answered. If the
    /// process has since exited or started an `exec`, its other descriptors are unknown, so it is assumed to
    /// have another descriptor of the file. If that is wrong, the handle is about to be released anyway.
    pub async fn look_back(&self, question: CloseQuery) -> Closer {
        match timeout(TIMEOUT, self.ask(question)).await {
            Ok(Some(Ok(closer @ Closer::Living { .. }))) => closer,
            _ => Closer::Living { has_another: true, opener_has_it: false },
        }
    }

    async fn ask(&self, question: CloseQuery) -> Option<io::Result<Closer>> {
        let thread = Arc::clone(&self.threads).acquire_owned().await.ok()?;
        let worker = self.worker()?;
        let (answer, answered) = oneshot::channel();
        let job = ProcQueryJob { question, answer, again: worker.clone(), thread };
        worker.send(job).ok()?;
        answered.await.ok()
    }

    fn worker(&self) -> Option<mpsc::Sender<ProcQueryJob>> {
        if let Some(idle) = self.idle.lock().pop() {
            return Some(idle);
        }
        let (sender, jobs) = mpsc::channel::<ProcQueryJob>();
        let idle = Arc::downgrade(&self.idle);
        let work = move || {
            while let Ok(ProcQueryJob { question, answer, again, thread }) = jobs.recv() {
                let closer = see(Path::new(PROC), &question);
                if let Some(idle) = idle.upgrade() {
                    idle.lock().push(again);
                }
                // Release the permit only after this thread is back on the idle list, so that the permit's
                // next holder finds the thread.
                drop(thread);
                // The close may have stopped waiting.
                let _ = answer.send(closer);
            }
        };
        match thread::Builder::new().name("eggs-closer".to_owned()).spawn(work) {
            Ok(_) => Some(sender),
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread to read /proc, so killed writers are not detected");
                None
            }
        }
    }
}

/// Returns whether a thread no longer exists. A program that was killed while waiting has already got its
/// reply, and may be gone.
fn has_ended(thread: u32) -> bool {
    let pid = i32::try_from(thread).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH))
}

/// Inspects the closing process. Fails if /proc hides the process or the required details.
fn see(proc: &Path, question: &CloseQuery) -> io::Result<Closer> {
    let closer = proc.join(question.thread.to_string());
    let state = process_state(&closer)?;
    if state == ProcessState::Exiting {
        return Ok(Closer::Exiting {
            signal: signal(&closer)?,
            opener_has_it: opener_has_it(proc, question),
        });
    }
    let has_another = question.look == Look::Descriptors && has_file(&closer, question.file)?;
    Ok(match state {
        ProcessState::InExec => Closer::InExec { has_another },
        _ => Closer::Living { has_another, opener_has_it: !has_another && opener_has_it(proc, question) },
    })
}

/// Returns whether the file was opened by a different process that is alive and still has it open.
fn opener_has_it(proc: &Path, question: &CloseQuery) -> bool {
    if question.look != Look::Descriptors || question.opener == question.thread {
        return false;
    }
    let opener = proc.join(question.opener.to_string());
    let is_other = || process(&opener) != process(&proc.join(question.thread.to_string()));
    process_state(&opener).is_ok_and(|state| state == ProcessState::Living)
        && is_other()
        && has_file(&opener, question.file).unwrap_or(false)
}

/// The lifecycle state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProcessState {
    Living,
    Exiting,
    /// `exec` has released the old program and has not loaded the new one yet.
    InExec,
}

fn process_state(process: &Path) -> io::Result<ProcessState> {
    // Use a single read, which needs half the system calls of `read_to_string`. This code runs for every
    // close of a changed file.
    let mut statm = [0; STATM_BYTES_MAX];
    let length = fs::File::open(process.join("statm"))?.read(&mut statm)?;
    let statm = String::from_utf8_lossy(&statm[..length]);
    // Look at the total pages and the code pages. During `exec`, a process has only its arguments and
    // environment.
    let mut pages = statm.split_whitespace();
    Ok(match (pages.next(), pages.nth(2)) {
        (Some("0"), _) => ProcessState::Exiting,
        (_, Some("0")) => ProcessState::InExec,
        _ => ProcessState::Living,
    })
}

/// Returns the signal that killed an exiting process, or 0 if it is exiting by itself. Call this only for a
/// process that is exiting.
fn signal(process: &Path) -> io::Result<u8> {
    // `stat` shows 0 if we may not trace the process. Detect that case through `fdinfo`, which is then
    // refused.
    fs::read_dir(process.join("fdinfo"))?;
    let stat = fs::read(process.join("stat"))?;
    let stat = String::from_utf8_lossy(&stat);
    // The second field is a name in brackets, which may have spaces and brackets itself. The exit code is
    // field 52.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let code: u32 = fields.split_whitespace().nth(52 - 3).and_then(|code| code.parse().ok()).unwrap_or(0);
    Ok((code & 0x7f) as u8)
}

fn groups(status: &str) -> Option<Groups> {
    const CAP_FSETID: u64 = 1 << 4;
    /// Index of the filesystem id, which follows the real, effective and saved ids.
    const FS_ID_INDEX: usize = 3;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::split_whitespace);
    let capabilities = u64::from_str_radix(field("CapEff:")?.next()?, 16).ok()?;
    // Trust the capability only for root, because another user's capabilities may apply only in its own user
    // namespace.
    if capabilities & CAP_FSETID != 0 && field("Uid:")?.nth(FS_ID_INDEX)? == "0" {
        return Some(Groups::All);
    }
    let groups = field("Groups:")?.chain(field("Gid:")?.nth(FS_ID_INDEX));
    Some(Groups::Only(groups.filter_map(|group| group.parse().ok()).collect()))
}

/// Returns the id of the process that a thread belongs to.
fn process(thread: &Path) -> Option<u32> {
    let status = fs::read(thread.join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix("Tgid:"))?.trim().parse().ok()
}

/// Returns whether a process has a writable descriptor for the file with this inode number.
fn has_file(process: &Path, file: u64) -> io::Result<bool> {
    let descriptors: Vec<_> =
        fs::read_dir(process.join("fdinfo"))?.take(DESCRIPTORS_MAX + 1).flatten().collect();
    if descriptors.len() > DESCRIPTORS_MAX {
        return Ok(false);
    }
    for descriptor in descriptors {
        match fs::read_to_string(descriptor.path()) {
            Ok(info) if is_written(&info, file)? => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            // The descriptor is for another file, or was closed in the meantime.
            _ => {}
        }
    }
    Ok(false)
}

fn is_written(info: &str, file: u64) -> io::Result<bool> {
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let number = field("ino:").ok_or_else(|| io::Error::other("this kernel is older than Linux 5.14"))?;
    // The access mode is in the last two bits of an octal number.
    let flags = field("flags:").and_then(|flags| u32::from_str_radix(flags, 8).ok());
    Ok(number.parse() == Ok(file) && flags.is_some_and(|flags| flags & 0o3 != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIVING: &str = "4201 3531 1691 1 0 2059 0\n";
    const EXITING: &str = "0 0 0 0 0 0 0\n";
    const IN_EXEC: &str = "1 1 0 0 0 1 0\n";
    const IN_EXEC_WITH_LONG_ENVIRONMENT: &str = "3 3 0 0 0 3 0\n";

    /// Adds a process to a fake /proc directory. `files` lists inode numbers and their open flags.
    fn add(proc: &Path, thread: u32, statm: &str, code: u32, files: &[(u64, &str)]) {
        let process = proc.join(thread.to_string());
        fs::create_dir_all(process.join("fdinfo")).unwrap();
        fs::write(process.join("statm"), statm).unwrap();
        fs::write(process.join("status"), format!("Name:\ta) b\nTgid:\t{thread}\nPid:\t{thread}\n")).unwrap();
        let between = "0 ".repeat(48);
        fs::write(process.join("stat"), format!("{thread} (a) b) S {between}{code}\n")).unwrap();
        for (n, (file, flags)) in files.iter().enumerate() {
            let info = format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t29\nino:\t{file}\n");
            fs::write(process.join("fdinfo").join(n.to_string()), info).unwrap();
        }
    }

    #[test]
    fn state_of_the_closing_process_is_read_from_proc() {
        let proc = tempfile::tempdir().unwrap();
        let proc = proc.path();
        add(proc, 10, LIVING, 0, &[(5, "0100000"), (6, "0100001")]);
        add(proc, 11, LIVING, 0, &[(5, "0100002")]);
        add(proc, 12, EXITING, 9, &[]);
        add(proc, 13, EXITING, 0x100, &[]);
        add(proc, 14, IN_EXEC, 0, &[]);
        add(proc, 15, IN_EXEC_WITH_LONG_ENVIRONMENT, 0, &[(5, "0100001")]);
        let see = |thread, opener, file, look| {
            super::see(proc, &CloseQuery { thread, opener, file, look }).unwrap_or(Closer::Unknown)
        };
        let living = |has_another, opener_has_it| Closer::Living { has_another, opener_has_it };
        assert_eq!(see(10, 10, 6, Look::Process), living(false, false));
        assert_eq!(see(10, 10, 6, Look::Descriptors), living(true, false));
        assert_eq!(see(10, 10, 5, Look::Descriptors), living(false, false), "open for reading only");
        assert_eq!(see(10, 11, 5, Look::Descriptors), living(false, true));
        assert_eq!(see(12, 12, 5, Look::Process), Closer::Exiting { signal: 9, opener_has_it: false });
        assert_eq!(see(13, 13, 5, Look::Process), Closer::Exiting { signal: 0, opener_has_it: false });
        assert_eq!(see(13, 11, 5, Look::Descriptors), Closer::Exiting { signal: 0, opener_has_it: true });
        assert_eq!(see(14, 11, 5, Look::Descriptors), Closer::InExec { has_another: false });
        assert_eq!(see(15, 11, 5, Look::Descriptors), Closer::InExec { has_another: true });
        assert_eq!(see(15, 11, 5, Look::Process), Closer::InExec { has_another: false });
        assert_eq!(see(0, 14, 5, Look::Descriptors), Closer::Unknown);
        add(proc, 16, LIVING, 0, &[(6, "0100001"); DESCRIPTORS_MAX + 1]);
        assert_eq!(see(16, 16, 5, Look::Descriptors), Closer::DONE, "its close must wait for the cluster");
        fs::write(proc.join("11/fdinfo/0"), "pos:\t0\nflags:\t0100002\nmnt_id:\t29\n").unwrap();
        assert_eq!(see(11, 11, 5, Look::Descriptors), Closer::Unknown, "before Linux 5.14");
        fs::remove_dir(proc.join("12/fdinfo")).unwrap();
        assert_eq!(see(12, 12, 5, Look::Process), Closer::Unknown, "its exit code may be hidden");
        assert_eq!(see(10, 99, 7, Look::Descriptors), living(false, false), "who opened it is gone");
    }

    #[tokio::test]
    async fn proc_reader_threads_are_reused() {
        let closers = CloserInspector::new(watch::Sender::default());
        let question =
            CloseQuery { thread: std::process::id(), opener: 0, file: u64::MAX, look: Look::Descriptors };
        for _ in 0..50 {
            assert_eq!(closers.look(question).await, Closer::DONE);
            // This query needs no thread.
            let living = CloseQuery { look: Look::Process, ..question };
            assert_eq!(CloserInspector::new(watch::Sender::default()).look(living).await, Closer::DONE);
        }
        assert_eq!(closers.idle.lock().len(), 1);
    }
}
