//! Tracks the connections of a port, and closes some of them so that the rest can be served (DA-3).
//!
//! - In a closed cluster, a connection counts as a stranger's until its client has authenticated. Strangers
//!   may use only a share of the port's connections. When that share or the whole port is full, the oldest
//!   unauthenticated connection is closed. Each connection first gets a grace period to authenticate, because
//!   thousands of clients may connect together after a restart and must not evict each other.
//! - Responses stay in memory until the client reads them. When the total across all connections exceeds the
//!   limit, the connection with the most unread bytes is closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub(super) struct ConnectionLimits {
    /// Number of unauthenticated connections at which a new connection evicts the oldest of them.
    pub strangers: usize,
    /// Minimum time that a connection gets to authenticate before it can be evicted.
    pub patience: Duration,
    /// Maximum total size of unread responses, in bytes. Responses of block services do not count, since they
    /// have their own limits (BL-9).
    pub unread: usize,
}

impl ConnectionLimits {
    pub(super) fn new(strangers: usize) -> ConnectionLimits {
        ConnectionLimits { strangers, patience: Duration::from_secs(1), unread: 512 << 20 }
    }
}

#[derive(Debug)]
pub(super) struct Connections {
    limits: ConnectionLimits,
    /// Total bytes of unread responses on all connections.
    unread: AtomicUsize,
    open: Mutex<OpenConnections>,
}

/// The open connections, keyed by sequence number, so that the oldest comes first.
#[derive(Debug, Default)]
struct OpenConnections {
    last: u64,
    all: BTreeMap<u64, Arc<TrackedConnection>>,
    /// The connections that have not authenticated yet, with the time at which each was accepted.
    strangers: BTreeMap<u64, Instant>,
}

#[derive(Debug, Default)]
struct TrackedConnection {
    /// Bytes of unread responses on this connection.
    unread: AtomicUsize,
    end: CancellationToken,
}

/// A handle to an open connection, which deregisters the connection when dropped.
#[derive(Debug)]
pub struct Guest {
    port: Arc<Connections>,
    number: u64,
    state: Arc<TrackedConnection>,
    is_known: AtomicBool,
}

impl Connections {
    pub(super) fn new(limits: ConnectionLimits) -> Arc<Connections> {
        Arc::new(Connections { limits, unread: AtomicUsize::new(0), open: Mutex::default() })
    }

    /// Registers a new connection. An older unauthenticated connection may be evicted, but only if the
    /// cluster requires authentication (`is_closed`).
    pub(super) fn enter(self: &Arc<Self>, is_closed: bool) -> Arc<Guest> {
        let state = Arc::<TrackedConnection>::default();
        let mut open = self.open.lock();
        if is_closed && open.strangers.len() >= self.limits.strangers {
            open.end_stranger(self.limits.patience);
        }
        open.last += 1;
        let number = open.last;
        open.all.insert(number, Arc::clone(&state));
        open.strangers.insert(number, Instant::now());
        drop(open);
        Arc::new(Guest { port: Arc::clone(self), number, state, is_known: AtomicBool::new(false) })
    }

    /// Closes the oldest unauthenticated connection, if its grace period has passed.
    pub(super) fn end_stranger(&self) {
        self.open.lock().end_stranger(self.limits.patience);
    }

    fn end_slowest(&self) {
        let open = self.open.lock();
        let slowest = open.all.values().max_by_key(|state| state.unread.load(Ordering::Relaxed));
        // If the connection with the most unread bytes is already closing, its memory will be freed shortly,
        // so no other connection needs to be closed.
        if let Some(slowest) = slowest.filter(|state| !state.end.is_cancelled()) {
            let bytes = slowest.unread.load(Ordering::Relaxed);
            tracing::warn!(bytes, "closed the connection with the most unread replies");
            slowest.end.cancel();
        }
    }
}

impl OpenConnections {
    fn end_stranger(&mut self, patience: Duration) {
        let oldest = self.strangers.first_entry().filter(|oldest| oldest.get().elapsed() >= patience);
        let oldest = oldest.map(|oldest| oldest.remove_entry().0);
        if let Some(state) = oldest.and_then(|number| self.all.get(&number)) {
            state.end.cancel();
        }
    }
}

impl Guest {
    /// Marks the connection as authenticated. From then on, a new connection cannot evict it.
    pub fn let_in(&self) {
        if !self.is_known.load(Ordering::Relaxed) {
            self.is_known.store(true, Ordering::Relaxed);
            self.port.open.lock().strangers.remove(&self.number);
        }
    }

    /// Waits until the connection is told to close.
    pub(super) async fn ended(&self) {
        self.state.end.cancelled().await;
    }

    /// Wraps a chunk of a response so that it counts as unread until it has been sent.
    pub(super) fn unread(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        let length = bytes.len();
        self.state.unread.fetch_add(length, Ordering::Relaxed);
        let all = self.port.unread.fetch_add(length, Ordering::Relaxed).saturating_add(length);
        let unread = Bytes::from_owner(Unread { bytes, guest: Arc::clone(self) });
        if all > self.port.limits.unread {
            self.port.end_slowest();
        }
        unread
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut open = self.port.open.lock();
        open.all.remove(&self.number);
        open.strangers.remove(&self.number);
    }
}

struct Unread {
    bytes: Bytes,
    guest: Arc<Guest>,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.guest.state.unread.fetch_sub(self.bytes.len(), Ordering::Relaxed);
        self.guest.port.unread.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_ended(guest: &Guest) -> bool {
        guest.state.end.is_cancelled()
    }

    #[test]
    fn only_the_oldest_unauthenticated_connection_is_evicted() {
        let port =
            Connections::new(ConnectionLimits { patience: Duration::ZERO, ..ConnectionLimits::new(2) });
        let [first, known, third] = [(); 3].map(|()| port.enter(false));
        assert!(!has_ended(&first), "the cluster is open");
        known.let_in();
        let fourth = port.enter(true);
        assert_eq!(
            [&first, &known, &third, &fourth].map(|guest| has_ended(guest)),
            [true, false, false, false]
        );
        drop(third);
        let fifth = port.enter(true);
        port.end_stranger();
        assert_eq!([&known, &fourth, &fifth].map(|guest| has_ended(guest)), [false, true, false]);
        drop((first, known, fourth, fifth));
        assert!(port.open.lock().all.is_empty() && port.open.lock().strangers.is_empty());
    }

    #[test]
    fn simultaneous_new_clients_do_not_evict_each_other() {
        let port = Connections::new(ConnectionLimits {
            patience: Duration::from_secs(60),
            ..ConnectionLimits::new(2)
        });
        let crowd = [(); 10].map(|()| port.enter(true));
        port.end_stranger();
        assert!(!crowd.iter().any(|guest| has_ended(guest)));
    }

    #[test]
    fn slowest_reader_is_closed_when_unread_limit_is_exceeded() {
        let port = Connections::new(ConnectionLimits { unread: 1000, ..ConnectionLimits::new(1) });
        let [quick, slow, third] = [(); 3].map(|()| port.enter(false));
        for _ in 0..100 {
            assert_eq!(quick.unread(Bytes::from(vec![7; 500])).len(), 500);
        }
        let held = [quick.unread(vec![0; 300].into()), slow.unread(vec![0; 600].into())];
        assert!(!has_ended(&slow));
        let more = [third.unread(vec![0; 200].into()), third.unread(vec![0; 300].into())];
        assert_eq!([&quick, &slow, &third].map(|guest| has_ended(guest)), [false, true, false]);
        drop((held, more));
        assert_eq!(port.unread.load(Ordering::Relaxed), 0);
    }
}
