//! What people type while a command runs.

use std::io::{self, IsTerminal as _, Read as _};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::failure::{Failure, Outcome};
use crate::output::complain;

/// More than anybody pastes.
const PASTED_BYTES_MAX: u64 = 64 << 10;

/// Set while a thread waits for an answer. Nothing ends it, so the process must not wait for it.
static IS_ASKING: AtomicBool = AtomicBool::new(false);

pub fn is_asking() -> bool {
    IS_ASKING.load(Relaxed)
}

/// Whether the answer to a question is a clear yes.
pub async fn yes(question: &str) -> Outcome<bool> {
    Ok(matches!(line(&format!("{question} [y/N]")).await?.trim(), "y" | "Y" | "yes"))
}

/// Shows the risks of a command, and asks at a terminal whether to go on. A script only gets the warnings, because released scripts must
/// keep working. `is_accepted`: the command has `--yes` or `--json`.
pub async fn accept_risks(risks: &[String], is_accepted: bool) -> Outcome {
    for risk in risks {
        complain(&format!("warning: {risk}"));
    }
    if risks.is_empty() || is_accepted || !is_interactive() || yes("Go on?").await? {
        return Ok(());
    }
    Err(Failure::refused("", "nothing was changed"))
}

/// Whether a person is at a terminal, and can see and answer a question.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// What was pasted: a line at a terminal, which does not show it, else all of standard input.
pub async fn pasted(question: &str) -> Outcome<String> {
    if io::stdin().is_terminal() {
        let _hidden = Hidden::begin();
        line(question).await
    } else {
        read(|text| io::stdin().take(PASTED_BYTES_MAX).read_to_string(text)).await
    }
}

/// Keeps the terminal from showing what is typed until this is dropped, which also happens when a signal ends the command.
struct Hidden(Termios);

impl Hidden {
    /// `None`: the terminal cannot do it.
    fn begin() -> Option<Hidden> {
        let before = tcgetattr(io::stdin()).ok()?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        // The end of the line is shown.
        hidden.local_modes.insert(LocalModes::ECHONL);
        tcsetattr(io::stdin(), OptionalActions::Now, &hidden).ok()?;
        Some(Hidden(before))
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        // What was pasted beyond the line is dropped, so that the shell neither runs nor remembers it.
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.0);
    }
}

async fn line(question: &str) -> Outcome<String> {
    eprint!("{question} ");
    read(|text| io::stdin().read_line(text)).await
}

/// Reads in a thread of its own, so that Ctrl-C ends the command meanwhile.
async fn read(input: impl FnOnce(&mut String) -> io::Result<usize> + Send + 'static) -> Outcome<String> {
    let reading = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        IS_ASKING.store(true, Relaxed);
        let read = input(&mut text);
        IS_ASKING.store(false, Relaxed);
        read.map(|_| text)
    });
    let read = reading.await.map_err(io::Error::other).and_then(|read| read);
    read.map_err(|error| Failure::io("standard input", &error))
}
