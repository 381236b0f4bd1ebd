//! Where the state of the consensus thread is while the thread is idle, or waits for the disk of its log.
//!
//! A brief read then runs on the thread that asks for it. To wake the consensus thread, and to be woken by it, would
//! take several times as long as the read.

use parking_lot::Mutex;

use super::EventLoop;
use crate::message::Message;

/// Empty while the thread is awake. A read that panics changes nothing, so the state stays good.
pub(crate) struct IdleState(Mutex<Option<Box<EventLoop>>>);

impl IdleState {
    pub(crate) fn new() -> Self {
        IdleState(Mutex::new(None))
    }

    /// The thread is about to wait.
    pub(crate) fn leave(&self, event_loop: Box<EventLoop>) {
        *self.0.lock() = Some(event_loop);
    }

    /// The thread is awake again. Waits for the read that is running.
    pub(crate) fn take(&self) -> Option<Box<EventLoop>> {
        self.0.lock().take()
    }

    /// Reads without the consensus thread, and returns whether that must be woken. `Err`: the thread is awake, or another caller reads.
    pub(crate) fn read(&self, request: Message) -> Result<bool, Message> {
        match self.0.try_lock().as_deref_mut() {
            Some(Some(event_loop)) => Ok(event_loop.read_while_idle(request)),
            Some(None) | None => Err(request),
        }
    }
}
