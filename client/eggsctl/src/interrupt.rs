//! Signals that end a command.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc;
use std::time::Duration;
use std::{process, thread};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, Outcome};

/// A reader that takes nothing for this long after a signal stands still.
const HELD_UP_AFTER: Duration = Duration::from_millis(500);
const LOOKS: u32 = 10;

/// How many threads write to a [`Held`] now.
static WRITING: AtomicUsize = AtomicUsize::new(0);
static IS_LEFT_TO_COMMAND: AtomicBool = AtomicBool::new(false);

/// From now on signals do not end the command, which listens for them itself.
pub fn leave_to_command() {
    IS_LEFT_TO_COMMAND.store(true, SeqCst);
}

/// Awaits work that cleans up after `stop`. The first signal cancels `stop`, and the command ends with the work. A second signal ends it
/// at once.
pub async fn stopping<T>(stop: &CancellationToken, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let mut signals = Signals::new().map_err(|error| Failure::io("signals", &error))?;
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
    Err(Failure::Ended(128 + number))
}

/// Returns the number of the signal that ends this process.
///
/// A reader that stands still may hold up every thread of the runtime. So signals have a thread of their own, which then ends the process.
/// The cluster gives up unfinished files by itself.
pub fn interrupted() -> impl Future<Output = u8> {
    let (heard, hears) = oneshot::channel();
    let (starting, started) = mpsc::channel();
    // Without this thread there are no handlers, and a signal ends the process at once.
    let _ = thread::Builder::new().name("signals".to_owned()).spawn(move || listen(starting, heard));
    // The command must not begin before the handlers are there.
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
    // This comes before the command is dropped, because its tasks may fail while they end.
    crate::failure::stop_printing();
    let _ = heard.send(number);
    let mut held_up = 0;
    while held_up < LOOKS {
        thread::sleep(HELD_UP_AFTER / LOOKS);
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

/// An output whose reader may stand still. A signal ends the process also then.
#[derive(Debug)]
pub struct Held<W>(pub W);

impl<W: Write> Held<W> {
    fn during<T>(&mut self, write: impl FnOnce(&mut W) -> T) -> T {
        WRITING.fetch_add(1, SeqCst);
        let written = write(&mut self.0);
        WRITING.fetch_sub(1, SeqCst);
        written
    }
}

impl<W: Write> Write for Held<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.during(|output| output.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.during(Write::flush)
    }
}
