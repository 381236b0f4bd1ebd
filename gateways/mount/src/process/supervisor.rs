//! A small supervisor for the mount process, similar to systemd. The supervisor keeps the kernel connection
//! open, and starts a new mount process if the current one dies or hangs. This module also protects both
//! processes when memory is low.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{
    Pid, Signal, configure_io_flusher_behavior, kill_process, set_parent_process_death_signal,
};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::kernel::FuseConnection;
use crate::process::held::HeldConnection;
use crate::process::manager::{self, ALIVE, KEEP, LET_GO, REPORTS, STOPPING, hung_after};

/// The exit code of a mount process that exited after an unmount or a stop request, and lost data that
/// programs had written. A restarted process could not store that data either.
pub const LOST: u8 = 4;
/// The file that controls how early the OOM killer picks this process. The next constant is the value that a
/// mount process sets.
const OOM_SCORE: &str = "/proc/self/oom_score_adj";
const MOUNT_OOM_SCORE_ADJ: i32 = -500;
/// Maximum number of process starts within [`PERIOD`]. Further starts are delayed.
const STARTS_MAX: usize = 5;
const PERIOD: Duration = Duration::from_secs(60);
/// How often waiting kernel requests are failed while the start of the next mount process is delayed.
const REFUSED_EVERY: Duration = Duration::from_millis(100);
/// The path of this program's executable, which works even if the file was removed or replaced.
const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// Works like [`keep_running`], for a process that calls [`serve`](crate::serve) and does not report to its
/// service manager.
///
/// # Errors
/// The first process cannot be started.
pub async fn supervise(
    command: impl Fn() -> io::Result<std::process::Command>,
    stop: &CancellationToken,
    ready: impl FnOnce(&[u8]) -> io::Result<()>,
) -> io::Result<ExitStatus> {
    keep_running(|_| command(), PERIOD, stop, ready).await
}

/// Runs a mount process until it exits normally or `stop` is cancelled. Restarts the process if it exits in
/// any other way, or is unresponsive for about the `grace` time. `command` receives the path of the program.
/// `ready` receives the output that the first process writes once it has mounted, before it closes its
/// standard output.
///
/// # Errors
/// The first process cannot be started.
pub async fn keep_running(
    command: impl Fn(&Path) -> io::Result<std::process::Command>,
    grace: Duration,
    stop: &CancellationToken,
    ready: impl FnOnce(&[u8]) -> io::Result<()>,
) -> io::Result<ExitStatus> {
    // Look up the path only once, at startup. After an upgrade the kernel would return the name of the
    // deleted file.
    let program = std::env::current_exe()?;
    let held = &HeldConnection::default();
    let supervisor = Supervisor { command, program, is_own_program: true, grace, stop, held };
    let mut first = supervisor.start(Stdio::piped)?;
    let mut said = Vec::new();
    if let Some(mut stdout) = first.child.stdout.take() {
        stop.run_until_cancelled(stdout.read_to_end(&mut said)).await.transpose()?;
    }
    if said.is_empty() {
        // Mounting failed, and the process has reported why.
        return supervisor.watch(&mut first).await;
    }
    ready(&said)?;
    let mut process = first;
    let mut starts = VecDeque::from([Instant::now()]);
    loop {
        let status = supervisor.watch(&mut process).await?;
        if status.success() || status.code() == Some(LOST.into()) || process.is_stopping {
            return Ok(status);
        }
        tracing::error!(%status, "the mount process exited; restarting it");
        match stop.run_until_cancelled(supervisor.replace(&mut starts)).await {
            Some(next) => process = next,
            None => return Ok(status),
        }
    }
}

/// Works like [`keep_running`], for processes of `program` that use
/// [`ServiceManager::keeper`](crate::ServiceManager::keeper). When `stop` is cancelled, the process stores
/// what programs have written and leaves the mount in place. The first process takes over the connection in
/// `held`. Returns immediately if that process fails before it has served the mount.
///
/// Child processes are killed when the thread that polled this future exits, so that two processes never
/// serve one connection.
///
/// # Errors
/// The first process cannot be started.
pub async fn keep_mounted(
    command: impl Fn(&Path) -> io::Result<std::process::Command>,
    program: PathBuf,
    grace: Duration,
    held: &HeldConnection,
    stop: &CancellationToken,
) -> io::Result<ExitStatus> {
    let command = |program: &Path| -> io::Result<std::process::Command> {
        let mut command = command(program)?;
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        Ok(command)
    };
    if !held.is_alive() {
        held.let_go();
    }
    let is_own_program = std::env::current_exe().is_ok_and(|own| own == program);
    let supervisor = Supervisor { command, program, is_own_program, grace, stop, held };
    let mut process = supervisor.start(Stdio::inherit)?;
    let mut starts = VecDeque::from([Instant::now()]);
    let mut has_served = false;
    loop {
        let status = supervisor.watch(&mut process).await?;
        has_served |= process.has_reported;
        let was_unmounted = !process.is_stopping && (status.success() || status.code() == Some(LOST.into()));
        if stop.is_cancelled() || was_unmounted || !has_served {
            return Ok(status);
        }
        tracing::error!(%status, "the mount process exited; restarting it");
        match stop.run_until_cancelled(supervisor.replace(&mut starts)).await {
            Some(next) => process = next,
            None => return Ok(status),
        }
    }
}

struct Supervisor<'a, C> {
    command: C,
    program: PathBuf,
    /// Whether the supervisor itself also runs `program`.
    is_own_program: bool,
    grace: Duration,
    stop: &'a CancellationToken,
    held: &'a HeldConnection,
}

/// A mount process.
struct Process {
    child: Child,
    socket: tokio::net::UnixDatagram,
    /// Whether the process has started serving kernel requests.
    has_reported: bool,
    is_stopping: bool,
}

impl<C: Fn(&Path) -> io::Result<std::process::Command>> Supervisor<'_, C> {
    /// Starts the currently installed program, falling back to the supervisor's own executable.
    fn start(&self, stdout: fn() -> Stdio) -> io::Result<Process> {
        let start = |program: &Path| {
            let (socket, theirs) = UnixDatagram::pair()?;
            let copies = self.held.descriptors()?;
            let kept: Vec<_> = copies.iter().map(OwnedFd::as_fd).collect();
            manager::send(socket.as_fd(), KEEP, &kept)?;
            let socket = manager::listen(socket)?;
            let mut command = (self.command)(program)?;
            if program == Path::new(OWN_EXECUTABLE) {
                command.arg0(&self.program);
            }
            command.stdin(OwnedFd::from(theirs)).stdout(stdout());
            Ok(Process {
                child: Command::from(command).spawn()?,
                socket,
                has_reported: false,
                is_stopping: false,
            })
        };
        start(&self.program).or_else(|error: io::Error| {
            if self.is_own_program { start(Path::new(OWN_EXECUTABLE)) } else { Err(error) }
        })
    }

    /// Starts the next process as soon as the restart limit allows. `starts` holds the times of recent
    /// starts.
    async fn replace(&self, starts: &mut VecDeque<Instant>) -> Process {
        loop {
            starts.retain(|start| start.elapsed() < PERIOD);
            if starts.len() < STARTS_MAX {
                starts.push_back(Instant::now());
                match self.start(Stdio::null) {
                    Ok(process) => return process,
                    Err(error) => tracing::error!(%error, "cannot start a mount process"),
                }
            }
            self.held.refuse_unread();
            tokio::time::sleep(REFUSED_EVERY).await;
        }
    }

    /// Waits for a process to exit, and kills it if it hangs.
    async fn watch(&self, process: &mut Process) -> io::Result<ExitStatus> {
        // Count missed reports instead of measuring time, so that a stall of the whole host is not blamed on
        // the process.
        let mut missed = 0;
        let status = loop {
            tokio::select! {
                status = process.child.wait() => break status?,
                Ok(message) = manager::next(&process.socket) => {
                    self.handle_message(process, message);
                    missed = 0;
                }
                () = self.stop.cancelled(), if !process.is_stopping => {
                    process.is_stopping = true;
                    if !process.has_reported || manager::send(process.socket.as_fd(), STOPPING, &[]).is_err() {
                        terminate(&process.child);
                    }
                }
                () = tokio::time::sleep(hung_after(self.grace) / REPORTS) => {
                    missed += 1;
                    if missed == REPORTS && process.has_reported {
                        tracing::error!("the mount process does not respond; killing it");
                        let _ = process.child.start_kill();
                    } else if missed >= REPORTS {
                        // The mount process is slow to start or to die, so fail the requests that are waiting
                        // for it.
                        self.held.refuse_unread();
                    }
                }
            }
        };
        while let Ok(message) = manager::receive(process.socket.as_fd()) {
            self.handle_message(process, message);
        }
        self.held.set_served(false);
        Ok(status)
    }

    fn handle_message(&self, process: &mut Process, (message, descriptors): (String, Vec<OwnedFd>)) {
        match &message[..] {
            KEEP | LET_GO => self.held.set(FuseConnection::of(descriptors)),
            ALIVE => process.has_reported = true,
            STOPPING => process.is_stopping = true,
            _ => {}
        }
        self.held.set_served(process.has_reported && !process.is_stopping);
    }
}

/// Keeps this process running when memory is low: the kernel kills other processes first, and does not make
/// this one wait for writeback to its own mount. Call this before spawning threads, so that they inherit the
/// settings. It requires root, and does not work in every container.
pub fn stay_alive() {
    /// Transparent huge pages are disabled on hosts with less memory than this. Buffers fill them sparsely,
    /// which costs about a third more memory.
    const HUGE_PAGES_FROM_BYTES: u64 = 2 << 30;
    if eggs_daemon::memory::of_host() < HUGE_PAGES_FROM_BYTES {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    let _ = configure_io_flusher_behavior(true);
    let score = std::fs::read_to_string(OOM_SCORE).ok().and_then(|score| score.trim().parse::<i32>().ok());
    if score.is_some_and(|score| score > MOUNT_OOM_SCORE_ADJ) {
        let _ = std::fs::write(OOM_SCORE, MOUNT_OOM_SCORE_ADJ.to_string());
    }
}

/// Asks a process to unmount and end.
pub fn terminate(child: &Child) {
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    if let Some(Err(error)) = pid.map(|pid| kill_process(pid, Signal::TERM)) {
        tracing::warn!(%error, "cannot send SIGTERM to the mount process");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> io::Result<std::process::Command> {
        let mut shell = std::process::Command::new("sh");
        shell.arg("-c").arg(script);
        Ok(shell)
    }

    #[tokio::test]
    async fn killed_process_is_restarted_but_exited_process_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("starts").display().to_string();
        for code in [0, i32::from(LOST)] {
            // The first one is killed once it is ready, the second one ends.
            let script = format!(
                "echo x >>{file}; echo ready; exec >&-; [ $(wc -l <{file}) = 2 ] || kill -9 $$; exit {code}"
            );
            let stop = CancellationToken::new();
            let mut said = Vec::new();
            let ready = |bytes: &[u8]| {
                said = bytes.to_vec();
                Ok(())
            };
            let status = supervise(|| shell(&script), &stop, ready).await.unwrap();
            assert!(status.code() == Some(code) && said == b"ready\n");
            assert_eq!(std::fs::read_to_string(&file).unwrap(), "x\nx\n");
            std::fs::remove_file(&file).unwrap();
        }
    }

    #[test]
    fn oom_score_is_lowered_when_permitted() {
        let may = std::fs::write(OOM_SCORE, "-1").is_ok();
        stay_alive();
        let score = std::fs::read_to_string(OOM_SCORE).unwrap();
        assert!(!may || score.trim() == MOUNT_OOM_SCORE_ADJ.to_string(), "{score}");
    }

    #[tokio::test]
    async fn process_that_fails_to_mount_is_not_restarted() {
        let stop = CancellationToken::new();
        let status = supervise(|| shell("exit 3"), &stop, |_| Ok(())).await.unwrap();
        assert_eq!(status.code(), Some(3));
    }
}
