//! A small process that looks after the one that has the mount, as systemd would. It keeps the connection
//! with the kernel, and starts another process if that one dies or hangs. Also what keeps both alive when
//! memory is short.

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

use crate::kernel::Connection;
use crate::process::held::HeldConnection;
use crate::process::manager::{self, ALIVE, KEEP, LET_GO, REPORTS, STOPPING, hung_after};

/// The exit code of a mount process that has ended because it was unmounted, or asked to, and has lost
/// something that programs had written. Another one could not store it either.
pub const LOST: u8 = 4;
/// Where a process says how soon the kernel should end it when memory is short, and what a mount process
/// says.
const OOM_SCORE: &str = "/proc/self/oom_score_adj";
const LATE: i32 = -500;
/// So many processes may begin within [`PERIOD`]. The next one waits.
const STARTS_MAX: usize = 5;
const PERIOD: Duration = Duration::from_secs(60);
/// How often requests are refused while no process may begin.
const REFUSED_EVERY: Duration = Duration::from_millis(100);
/// This program, even if its file was removed or replaced.
const RUNNING: &str = "/proc/self/exe";

/// As [`keep_running`], for a process that calls [`serve`](crate::serve), and does not report to its service
/// manager.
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

/// Runs a mount process until it ends by itself or `stop` is cancelled, and begins another one whenever it
/// ends otherwise, or does not answer for about the `grace` time. `command` gets the path of the program.
/// `ready` gets what the first process says once it has mounted; then that closes its standard output.
///
/// # Errors
/// The first process cannot be started.
pub async fn keep_running(
    command: impl Fn(&Path) -> io::Result<std::process::Command>,
    grace: Duration,
    stop: &CancellationToken,
    ready: impl FnOnce(&[u8]) -> io::Result<()>,
) -> io::Result<ExitStatus> {
    // The path is asked for only now. After an upgrade the kernel would name the file that was deleted.
    let program = std::env::current_exe()?;
    let held = &HeldConnection::default();
    let supervisor = Supervisor { command, program, is_own_program: true, grace, stop, held };
    let mut first = supervisor.start(Stdio::piped)?;
    let mut said = Vec::new();
    if let Some(mut stdout) = first.child.stdout.take() {
        stop.run_until_cancelled(stdout.read_to_end(&mut said)).await.transpose()?;
    }
    if said.is_empty() {
        // There is no mount, and it has said why.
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

/// As [`keep_running`], for processes of `program` that use
/// [`ServiceManager::keeper`](crate::ServiceManager::keeper). When `stop` is cancelled, the process stores
/// what programs have written, and leaves the mount in place. The first process takes over what is `held`.
/// Returns at once if that one fails before it has served the mount.
///
/// Processes are killed when the thread that has polled this ends, so that two never serve one connection.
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
    /// This process runs `program`, too.
    is_own_program: bool,
    grace: Duration,
    stop: &'a CancellationToken,
    held: &'a HeldConnection,
}

/// A mount process.
struct Process {
    child: Child,
    socket: tokio::net::UnixDatagram,
    /// It has begun to answer the kernel.
    has_reported: bool,
    is_stopping: bool,
}

impl<C: Fn(&Path) -> io::Result<std::process::Command>> Supervisor<'_, C> {
    /// Runs the program that is installed now, or else the one of this process.
    fn start(&self, stdout: fn() -> Stdio) -> io::Result<Process> {
        let start = |program: &Path| {
            let (socket, theirs) = UnixDatagram::pair()?;
            let copies = self.held.descriptors()?;
            let kept: Vec<_> = copies.iter().map(OwnedFd::as_fd).collect();
            manager::send(socket.as_fd(), KEEP, &kept)?;
            let socket = manager::listen(socket)?;
            let mut command = (self.command)(program)?;
            if program == Path::new(RUNNING) {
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
        start(&self.program).or_else(
            |error: io::Error| if self.is_own_program { start(Path::new(RUNNING)) } else { Err(error) },
        )
    }

    /// Starts the next process as soon as one may begin. `starts`: when the last ones began.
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

    /// Waits for the end of a process, and kills it if it hangs.
    async fn watch(&self, process: &mut Process) -> io::Result<ExitStatus> {
        // Missed reports are counted, not timed: if the whole host stands still, no process is to blame.
        let mut missed = 0;
        let status = loop {
            tokio::select! {
                status = process.child.wait() => break status?,
                Ok(message) = manager::next(&process.socket) => {
                    self.hear(process, message);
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
                        // It takes long to begin or to die.
                        self.held.refuse_unread();
                    }
                }
            }
        };
        while let Ok(message) = manager::receive(process.socket.as_fd()) {
            self.hear(process, message);
        }
        self.held.set_served(false);
        Ok(status)
    }

    fn hear(&self, process: &mut Process, (message, descriptors): (String, Vec<OwnedFd>)) {
        match &message[..] {
            KEEP | LET_GO => self.held.set(Connection::of(descriptors)),
            ALIVE => process.has_reported = true,
            STOPPING => process.is_stopping = true,
            _ => {}
        }
        self.held.set_served(process.has_reported && !process.is_stopping);
    }
}

/// Lets this process go on when memory is short: the kernel ends others first, and does not make it wait
/// until programs' changes are written to its own mount. Must come before there are threads, which inherit
/// that. Only root may, and not in every container.
pub fn stay_alive() {
    /// With less memory than this, transparent huge pages are turned off. Buffers fill them sparsely, which
    /// costs about a third more.
    const HUGE_PAGES_FROM_BYTES: u64 = 2 << 30;
    if eggs_daemon::memory::of_host() < HUGE_PAGES_FROM_BYTES {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    let _ = configure_io_flusher_behavior(true);
    let score = std::fs::read_to_string(OOM_SCORE).ok().and_then(|score| score.trim().parse::<i32>().ok());
    if score.is_some_and(|score| score > LATE) {
        let _ = std::fs::write(OOM_SCORE, LATE.to_string());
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
    async fn a_killed_process_is_replaced_and_one_that_has_ended_is_not() {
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
    fn mount_processes_are_ended_late_if_they_may_say_so() {
        let may = std::fs::write(OOM_SCORE, "-1").is_ok();
        stay_alive();
        let score = std::fs::read_to_string(OOM_SCORE).unwrap();
        assert!(!may || score.trim() == LATE.to_string(), "{score}");
    }

    #[tokio::test]
    async fn a_process_that_does_not_mount_is_not_started_again() {
        let stop = CancellationToken::new();
        let status = supervise(|| shell("exit 3"), &stop, |_| Ok(())).await.unwrap();
        assert_eq!(status.code(), Some(3));
    }
}
