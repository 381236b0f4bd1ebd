//! Kernel requests that are waiting for an answer. The code that removes a request from here answers it, so
//! each is answered exactly once (MT-9).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eggs_mount_core::{NodeId, RequestId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::kernel::Responder;

/// A request that was not answered yet.
#[derive(Debug)]
pub(crate) struct PendingKernelRequest {
    pub responder: Responder,
    /// Human-readable name of the operation.
    pub what: &'static str,
    pub node: Option<NodeId>,
    until: Instant,
    /// Whether the reply is ready, and only waits for other reads.
    is_delayed: bool,
}

/// All waiting requests, in arrival order.
#[derive(Debug, Default)]
pub(crate) struct PendingKernelRequests {
    waiters: Mutex<BTreeMap<RequestId, PendingKernelRequest>>,
    /// Wakes the deadline task when requests start waiting again.
    pub some: Notify,
}

impl PendingKernelRequests {
    pub fn add(
        &self,
        id: RequestId,
        responder: Responder,
        (what, node): (&'static str, Option<NodeId>),
        patience: Duration,
    ) {
        let waiter = PendingKernelRequest {
            responder,
            what,
            node,
            until: Instant::now() + patience,
            is_delayed: false,
        };
        let mut waiters = self.waiters.lock();
        let was_empty = waiters.is_empty();
        waiters.insert(id, waiter);
        drop(waiters);
        if was_empty {
            self.some.notify_one();
        }
    }

    /// Resets the deadline of a request that now waits for something else.
    pub fn renew(&self, id: RequestId, patience: Duration) {
        if let Some(waiter) = self.waiters.lock().get_mut(&id) {
            waiter.until = Instant::now() + patience;
        }
    }

    pub fn note_delayed(&self, id: RequestId) {
        if let Some(waiter) = self.waiters.lock().get_mut(&id) {
            waiter.is_delayed = true;
        }
    }

    pub fn has_undelayed_read(&self, node: NodeId) -> bool {
        let waiters = self.waiters.lock();
        waiters
            .values()
            .any(|waiter| waiter.node == Some(node) && waiter.what == "read" && !waiter.is_delayed)
    }

    /// Removes a request in order to answer it. Returns `None` if it has already been answered.
    pub fn take(&self, id: RequestId) -> Option<PendingKernelRequest> {
        self.waiters.lock().remove(&id)
    }

    pub fn contains(&self, id: RequestId) -> bool {
        self.waiters.lock().contains_key(&id)
    }

    pub fn len(&self) -> usize {
        self.waiters.lock().len()
    }

    /// Removes and returns the requests whose deadline has passed.
    pub fn overdue(&self, now: Instant) -> Vec<PendingKernelRequest> {
        let mut waiters = self.waiters.lock();
        waiters.extract_if(.., |_, waiter| waiter.until <= now).map(|(_, waiter)| waiter).collect()
    }

    /// Returns the requests that have waited longer than `patience`, and their calling threads.
    pub fn for_long(&self, now: Instant, patience: Duration) -> Vec<(RequestId, u32)> {
        let waiters = self.waiters.lock();
        let long = waiters
            .iter()
            .take_while(|(_, waiter)| now.saturating_duration_since(waiter.responder.received_at) > patience);
        long.filter(|(_, waiter)| waiter.responder.caller != 0)
            .map(|(&id, waiter)| (id, waiter.responder.caller))
            .collect()
    }
}
