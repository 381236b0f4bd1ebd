//! Runs a command for as long as a lock or key is held.
//!
//! The command leads its own process group, so that it can be terminated together with everything that it has
//! started. This process forwards signals to that group, and hands it the terminal once it tries to use the
//! terminal.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::pin::pin;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use eggs_client::Guard;
use eggs_trees::ClusterPath;
use futures_util::stream::{self, LocalBoxStream, SelectAll, StreamExt as _};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process_group, set_parent_process_death_signal, waitpid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::signal::unix::{SignalKind, signal};

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};

const PASSED_ON: [Signal; 7] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2, Signal::WINCH];
/// Shell script of the watchdog. It reads a process group id, and kills that group if its input ends without
/// another line, which means that this process was killed.
const WATCHDOG: &str = r#"read group && ! read ended && kill -s KILL -- "-$group""#;
/// Interval for polling whether this job is in the foreground while its command waits for the terminal. No
/// signal reports that a running job has moved to the foreground.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for the release of the lock or key. After that it is left to expire.
const RELEASE_MAX: Duration = Duration::from_secs(10);
/// Exit code that shells use for a program that cannot be executed.
const NOT_RUNNABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Runs the command `words`, then releases the lock or key `guard`. The outcome is the exit code of the
/// command, unless the lock or key was lost.
pub async fn run(context: &CommandContext, path: &ClusterPath, guard: Guard, words: &[OsString]) -> Outcome {
    let failed = |error: &io::Error| CommandFailure::io(words[0].display(), error);
    let mut job =
        LockedProcessGroup::start(words, &guard).map_err(|error| not_started(context, &words[0], &error))?;
    let code = job.supervise(&guard).await.map_err(|error| failed(&error))?;
    drop(job);
    let was_held = guard.is_held();
    let released = tokio::time::timeout(RELEASE_MAX, guard.release()).await;
    let is_lost = match &released {
        Ok(Ok(())) => false,
        Ok(Err(error)) if error.is_lease_lost() => true,
        _ => !was_held,
    };
    let Some(code) = code.filter(|_| !is_lost) else {
        return Err(CommandFailure::refused(path, "the lock was lost while the command ran"));
    };
    if !matches!(released, Ok(Ok(()))) {
        context.out.remark(format_args!("{path}: the lock could not be released, and will expire"));
    }
    if code == 0 { Ok(()) } else { Err(CommandFailure::Ended(code)) }
}

/// Prints why a program could not be started, and returns the exit code that a shell would use.
pub fn not_started(context: &CommandContext, program: &OsStr, error: &io::Error) -> CommandFailure {
    CommandFailure::io(program.display(), error).print(context.out.command);
    CommandFailure::Ended(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE })
}

/// Arranges for the command to be killed when the thread that spawns it exits. That must be the main thread,
/// which lives as long as this process.
pub fn die_with_parent(command: &mut Command) {
    let parent = getpid();
    let ask_for_signal = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    // SAFETY: between fork and exec the closure makes two system calls, and allocates nothing.
    unsafe { command.pre_exec(ask_for_signal) };
}

struct LockedProcessGroup {
    group: Pid,
    watchdog: Child,
    signals: SelectAll<LocalBoxStream<'static, Signal>>,
    terminal: Option<File>,
    wants_terminal: bool,
    /// Whether the command has exited on its own, in which case the processes that it left in the background
    /// are not killed.
    is_done: bool,
}

impl LockedProcessGroup {
    fn start(words: &[OsString], guard: &Guard) -> io::Result<LockedProcessGroup> {
        let mut signals = SelectAll::new();
        // Install no handlers for ignored signals, so that the command inherits what `nohup` has set.
        let passed_on = PASSED_ON.into_iter().filter(|&kind| !is_ignored(kind));
        for kind in passed_on.chain([Signal::CHILD, Signal::TSTP]) {
            let mut heard = signal(SignalKind::from_raw(kind.as_raw()))?;
            signals
                .push(stream::poll_fn(move |task| heard.poll_recv(task)).map(move |()| kind).boxed_local());
        }
        crate::interrupt::leave_to_command();
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", WATCHDOG]).env_clear().current_dir("/").process_group(0);
        let watchdog = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let watchdog = watchdog
            .map_err(|error| io::Error::other(format!("cannot start /bin/sh as its watchdog: {error}")))?;

        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env("EGGS_FENCE", guard.number().to_string()).process_group(0);
        command.envs(guard.slot().map(|slot| ("EGGS_SLOT", slot.to_string())));
        // Kill the command if this process dies in the short window before the watchdog knows the command's
        // process group.
        die_with_parent(&mut command);
        let group = Pid::from_child(&command.spawn()?);
        let terminal = File::open("/dev/tty").ok();
        let mut job =
            LockedProcessGroup { group, watchdog, signals, terminal, wants_terminal: false, is_done: false };
        job.notify_watchdog(group.as_raw_pid())?;
        for kind in [libc::SIGTTIN, libc::SIGTTOU] {
            // SAFETY: no handler is installed. The signals are ignored because renewals must continue while
            // the command has the terminal, and this process must be able to take the terminal back.
            unsafe { libc::signal(kind, libc::SIG_IGN) };
        }
        Ok(job)
    }

    /// Waits for the command and returns its exit code. Returns `None` if the command was signalled to
    /// terminate because its lock or key was about to be lost.
    async fn supervise(&mut self, guard: &Guard) -> io::Result<Option<u8>> {
        let mut warnings =
            pin!(stream::iter([(guard.at_risk(), Signal::TERM), (guard.lost(), Signal::KILL)]).then(
                async |(due, signal)| {
                    due.await;
                    signal
                }
            ));
        let mut is_warned = false;
        loop {
            if let Some(code) = self.poll_exit()? {
                self.is_done = !is_warned && guard.is_held();
                return Ok((!is_warned).then_some(code));
            }
            tokio::select! {
                Some(signal) = warnings.next() => {
                    is_warned = true;
                    self.signal(signal);
                }
                Some(signal) = self.signals.next() => if PASSED_ON.contains(&signal) {
                    self.signal(signal);
                },
                () = tokio::time::sleep(TERMINAL_INTERVAL), if self.wants_terminal => {}
            }
        }
    }

    /// Returns the exit code if the command has exited. Resumes the command if the terminal has stopped it.
    fn poll_exit(&mut self) -> io::Result<Option<u8>> {
        while let Some((_, status)) = waitpid(Some(self.group), WaitOptions::NOHANG | WaitOptions::UNTRACED)?
        {
            if let Some(code) =
                status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal))
            {
                return Ok(Some(code as u8));
            }
            match status.stopping_signal() {
                Some(libc::SIGTTIN | libc::SIGTTOU) => self.wants_terminal = true,
                // A suspended job would lose its lock, so Ctrl-Z does nothing.
                Some(libc::SIGTSTP) => self.signal(Signal::CONT),
                _ => {}
            }
        }
        if self.wants_terminal && own_group().is_some_and(|own| self.pass_terminal(own, self.group)) {
            self.wants_terminal = false;
            self.signal(Signal::CONT);
        }
        Ok(None)
    }

    fn pass_terminal(&self, from: Pid, to: Pid) -> bool {
        self.terminal
            .as_ref()
            .is_some_and(|terminal| tcgetpgrp(terminal) == Ok(from) && tcsetpgrp(terminal, to).is_ok())
    }

    fn signal(&self, signal: Signal) {
        // The process group may have exited already.
        let _ = kill_process_group(self.group, signal);
        if self.wants_terminal {
            // The command is stopped, and would not act on the signal until it is resumed.
            let _ = kill_process_group(self.group, Signal::CONT);
        }
    }

    fn notify_watchdog(&mut self, line: impl std::fmt::Display) -> io::Result<()> {
        self.watchdog.stdin.iter_mut().try_for_each(|input| input.write_all(format!("{line}\n").as_bytes()))
    }
}

impl Drop for LockedProcessGroup {
    fn drop(&mut self) {
        if !self.is_done {
            self.signal(Signal::KILL);
        }
        if let Some(own) = own_group()
            && self.pass_terminal(self.group, own)
        {
            // Resume other programs in the pipeline, which may have been stopped meanwhile for using the
            // terminal.
            let _ = kill_process_group(own, Signal::CONT);
        }
        let _ = self.notify_watchdog("ended");
        let _ = self.watchdog.wait();
    }
}

/// Returns this process's group, or `None` if the group has no id because its leader is outside this pid
/// namespace. The terminal is not handed to the command in that case, since it could not be taken back.
fn own_group() -> Option<Pid> {
    // SAFETY: the call has no arguments and cannot fail. The rustix version is not used because it assumes
    // that the result is never 0.
    Pid::from_raw(unsafe { libc::getpgrp() })
}

fn is_ignored(kind: Signal) -> bool {
    // SAFETY: zeros are a valid `sigaction`, and without a new action the call only writes to it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(kind.as_raw(), std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}
