//! Standard error, which messages share with the progress bar.

use std::io::{self, Write as _};

use indicatif::ProgressBar;
use parking_lot::Mutex;

use crate::terminal;

/// The progress bar that is currently shown. Lines on standard error are printed above it.
static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

pub fn set_bar(bar: ProgressBar) {
    *BAR.lock() = Some(bar);
}

/// Removes the progress bar from the screen.
pub fn take_bar() {
    if let Some(bar) = BAR.lock().take() {
        bar.finish_and_clear();
    }
}

/// Prints a line to standard error, wrapped on a terminal. Write errors are ignored, because there is nowhere to report them.
pub fn complain(line: &str) {
    let line = terminal::wrap(line, terminal::width(io::stderr()), 2);
    let write = || drop(writeln!(io::stderr().lock(), "{line}"));
    match &*BAR.lock() {
        Some(bar) => bar.suspend(write),
        None => write(),
    }
}

/// Prints a warning about the command line, without stopping the command.
pub fn warn(what: &str) {
    complain(&format!("eggsctl: warning: {what}"));
}
