//! Standard error, which messages share with the progress bar.

use std::io::{self, Write as _};

use indicatif::ProgressBar;
use parking_lot::Mutex;

/// The progress bar on the screen: lines on standard error go above it.
static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

pub fn set_bar(bar: ProgressBar) {
    *BAR.lock() = Some(bar);
}

/// Wipes the bar off the screen.
pub fn take_bar() {
    if let Some(bar) = BAR.lock().take() {
        bar.finish_and_clear();
    }
}

/// Prints a line to standard error. A failure cannot be reported anywhere.
pub fn complain(line: &str) {
    let write = || drop(writeln!(io::stderr().lock(), "{line}"));
    match &*BAR.lock() {
        Some(bar) => bar.suspend(write),
        None => write(),
    }
}

/// Prints a warning about what was typed. The command goes on.
pub fn warn(what: &str) {
    complain(&format!("eggsctl: warning: {what}"));
}
