//! Holds the state of the consensus thread while the thread is idle or is waiting for a log write.
//!
//! During that time, a brief read runs directly on the caller's thread. Waking the consensus thread and being
//! woken by it would take several times as long as the read itself. During a slow log write, the stand-in
//! thread borrows the state too.

use parking_lot::Mutex;

use super::EventLoop;
use crate::inbox::Inbox;
use crate::message::InboxRequest;

/// The parked state of the consensus thread. Empty while the thread is awake. Reads change nothing, so the
/// state remains valid even if a read panics.
pub(crate) struct IdleState(Mutex<Option<Box<EventLoop>>>);

impl IdleState {
    pub(crate) fn new() -> Self {
        IdleState(Mutex::new(None))
    }

    /// Parks the event loop's state. The consensus thread calls this before it waits.
    pub(crate) fn leave(&self, event_loop: Box<EventLoop>) {
        *self.0.lock() = Some(event_loop);
    }

    /// Takes the state back when the consensus thread wakes up. Blocks until a running read or interim turn
    /// has finished.
    pub(crate) fn take(&self) -> Option<Box<EventLoop>> {
        self.0.lock().take()
    }

    /// Runs a read on the caller's thread, and returns whether the consensus thread must be woken. Returns
    /// the request as an error if the consensus thread is awake or another caller is reading.
    pub(crate) fn read(&self, request: InboxRequest) -> Result<bool, InboxRequest> {
        match self.0.try_lock().as_deref_mut() {
            Some(Some(event_loop)) if !event_loop.interim.has_failed() => {
                Ok(event_loop.read_while_idle(request))
            }
            _ => Err(request),
        }
    }

    /// The main loop of the stand-in thread. Returns when the inbox is closed.
    pub(crate) fn stand_in(&self, inbox: &Inbox) {
        let mut until = None;
        while inbox.wait_to_stand_in(until) {
            let mut parked = self.0.lock();
            // Take the state out, so that a panic drops it instead of leaving it half changed.
            let mut event_loop = parked.take();
            until = event_loop.as_mut().and_then(|event_loop| event_loop.stand_in());
            *parked = event_loop;
        }
    }

    #[cfg(test)]
    pub(crate) fn log(&self) -> Option<std::sync::Arc<crate::log_files::LogFiles>> {
        self.0.lock().as_ref().map(|event_loop| std::sync::Arc::clone(event_loop.replicas.log()))
    }
}
