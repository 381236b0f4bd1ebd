//! Handles the signals that terminate a command.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc;
use std::time::Duration;
use std::{process, thread};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::failure::{CommandFailure, Outcome};

/// If a write stays blocked this long after a signal, the reader of the output is considered stalled and the
/// process exits.
const STALLED_AFTER: Duration = Duration::from_millis(500);
const STALL_CHECKS: u32 = 10;

/// Number of threads that are currently writing to a [`InterruptibleWriter`].
static WRITING: AtomicUsize = AtomicUsize::new(0);
static IS_LEFT_TO_COMMAND: AtomicBool = AtomicBool::new(false);

/// Stops signals from terminating the command, which handles them itself from now on.
pub fn leave_to_command() {
    IS_LEFT_TO_COMMAND.store(true, SeqCst);
}

/// Awaits `work`, which cleans up when `stop` is cancelled. The first signal cancels `stop`, and the command
/// exits when `work` finishes. A second signal ends the command immediately.
pub async fn stopping<T>(stop: &CancellationToken, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let mut signals = Signals::new().map_err(|error| CommandFailure::io("signals", &error))?;
    leave_to_command();
    let mut work = std::pin::pin!(work);
    let number = tokio::select! {
        outcome = &mut work => return outcome,
        number = signals.next() => number,
    };
    stop.cancel();
    tokio::select! {
        _ = work => {}
        _ = signals.next() => {}
    }
    Err(CommandFailure::Ended(128 + number))
}

/// Waits for a signal that terminates this process, and returns its number.
///
/// A stalled reader of the output may block every thread of the runtime. Signals are therefore handled on a
/// dedicated thread, which exits the process in that case. The cluster discards unfinished files by itself.
pub fn interrupted() -> impl Future<Output = u8> {
    let (heard, hears) = oneshot::channel();
    let (starting, started) = mpsc::channel();
    // If the thread cannot be spawned, no handlers are installed, and a signal terminates the process
    // immediately.
    let _ = thread::Builder::new().name("signals".to_owned()).spawn(move || listen(starting, heard));
    // The command must not start before the handlers are installed.
    let _ = started.recv();
    async move {
        match hears.await {
            Ok(number) => number,
            Err(_) => std::future::pending().await,
        }
    }
}

fn listen(starting: mpsc::Sender<()>, heard: oneshot::Sender<u8>) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let Ok(number) = runtime.block_on(next_signal(starting)) else { return };
    if IS_LEFT_TO_COMMAND.load(SeqCst) {
        return;
    }
    // Stop printing before the command is dropped, because its tasks may fail while they are cancelled.
    crate::failure::stop_printing();
    let _ = heard.send(number);
    let mut held_up = 0;
    while held_up < STALL_CHECKS {
        thread::sleep(STALLED_AFTER / STALL_CHECKS);
        held_up = if WRITING.load(SeqCst) > 0 { held_up + 1 } else { 0 };
    }
    process::exit(128 + i32::from(number));
}

async fn next_signal(starting: mpsc::Sender<()>) -> io::Result<u8> {
    let mut signals = Signals::new()?;
    drop(starting);
    Ok(signals.next().await)
}

/// Handlers of the signals that end a command.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn new() -> io::Result<Signals> {
        Ok(Signals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    async fn next(&mut self) -> u8 {
        const SIGINT: u8 = 2;
        const SIGTERM: u8 = 15;
        tokio::select! {
            _ = self.interrupt.recv() => SIGINT,
            _ = self.terminate.recv() => SIGTERM,
        }
    }
}

/// Wraps an output whose reader may stall, so that a signal terminates the process even while a write is
/// blocked.
#[derive(Debug)]
pub struct InterruptibleWriter<W>(pub W);

impl<W: Write> InterruptibleWriter<W> {
    fn during<T>(&mut self, write: impl FnOnce(&mut W) -> T) -> T {
        WRITING.fetch_add(1, SeqCst);
        let written = write(&mut self.0);
        WRITING.fetch_sub(1, SeqCst);
        written
    }
}

impl<W: Write> Write for InterruptibleWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.during(|output| output.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.during(Write::flush)
    }
}
