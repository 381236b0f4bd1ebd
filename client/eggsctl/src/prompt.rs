//! Prompts for user input while a command runs.

use std::io::{self, IsTerminal as _, Read as _};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::failure::{CommandFailure, Outcome};
use crate::output::complain;

/// Maximum size of pasted input, far above any real paste.
const PASTED_BYTES_MAX: u64 = 64 << 10;

/// Set while a thread waits for input. That thread cannot be cancelled, so the process must not wait for it
/// on exit.
static IS_ASKING: AtomicBool = AtomicBool::new(false);

pub fn is_asking() -> bool {
    IS_ASKING.load(Relaxed)
}

/// Asks `question`, and returns whether the answer is an explicit yes.
pub async fn yes(question: &str) -> Outcome<bool> {
    Ok(matches!(line(&format!("{question} [y/N]")).await?.trim(), "y" | "Y" | "yes"))
}

/// Prints the risks of a command, and on a terminal asks whether to continue. A script only gets the
/// warnings, because existing scripts must keep working. `is_accepted` is true if the command has `--yes` or
/// `--json`.
pub async fn accept_risks(risks: &[String], is_accepted: bool) -> Outcome {
    for risk in risks {
        complain(&format!("warning: {risk}"));
    }
    if risks.is_empty() || is_accepted || !is_interactive() || yes("Go on?").await? {
        return Ok(());
    }
    Err(CommandFailure::refused("", "nothing was changed"))
}

/// Whether a person is at a terminal, and can see and answer a question.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Reads pasted input: one line, without echo, on a terminal, or else all of standard input.
pub async fn pasted(question: &str) -> Outcome<String> {
    if io::stdin().is_terminal() {
        let _hidden = EchoOffGuard::begin();
        line(question).await
    } else {
        read(|text| io::stdin().take(PASTED_BYTES_MAX).read_to_string(text)).await
    }
}

/// Disables the terminal's echo until this guard is dropped, which also happens when a signal ends the
/// command.
struct EchoOffGuard(Termios);

impl EchoOffGuard {
    /// Disables echo. Returns `None` if the terminal does not support that.
    fn begin() -> Option<EchoOffGuard> {
        let before = tcgetattr(io::stdin()).ok()?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        // Still echo the newline.
        hidden.local_modes.insert(LocalModes::ECHONL);
        tcsetattr(io::stdin(), OptionalActions::Now, &hidden).ok()?;
        Some(EchoOffGuard(before))
    }
}

impl Drop for EchoOffGuard {
    fn drop(&mut self) {
        // Discard input that was pasted after the line, so that the shell neither runs it nor stores it in
        // its history.
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.0);
    }
}

async fn line(question: &str) -> Outcome<String> {
    eprint!("{question} ");
    read(|text| io::stdin().read_line(text)).await
}

/// Runs the blocking `input` on a separate thread, so that Ctrl-C can end the command meanwhile.
async fn read(input: impl FnOnce(&mut String) -> io::Result<usize> + Send + 'static) -> Outcome<String> {
    let reading = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        IS_ASKING.store(true, Relaxed);
        let read = input(&mut text);
        IS_ASKING.store(false, Relaxed);
        read.map(|_| text)
    });
    let read = reading.await.map_err(io::Error::other).and_then(|read| read);
    read.map_err(|error| CommandFailure::io("standard input", &error))
}
