//! All connections of a port, and which of them end so that the others are served (DA-3).
//!
//! - In a closed cluster, a connection is a stranger's until its other end has shown who it is. Strangers have a share of the port's
//!   connections. When that is full, or the port, the connection ends that has been a stranger's for longest. But each has a moment to show
//!   itself: after a restart thousands of clients may come at once, and must not end each other.
//! - Answers stay in memory until their readers take them. When those of all connections are too much, the connection ends that has most
//!   of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub(super) struct Limits {
    /// With this many connections of strangers, a new one takes the place of another.
    pub strangers: usize,
    /// How long a stranger has at least, to show itself.
    pub patience: Duration,
    /// The most bytes of answers that wait for their readers. Answers about blocks do not count, since those have limits of their own
    /// (BL-9).
    pub unread: usize,
}

impl Limits {
    pub(super) fn new(strangers: usize) -> Limits {
        Limits { strangers, patience: Duration::from_secs(1), unread: 512 << 20 }
    }
}

#[derive(Debug)]
pub(super) struct Connections {
    limits: Limits,
    /// Bytes that wait for their readers.
    unread: AtomicUsize,
    open: Mutex<Open>,
}

/// The open connections, by their numbers: the oldest first.
#[derive(Debug, Default)]
struct Open {
    last: u64,
    all: BTreeMap<u64, Arc<State>>,
    /// Those that may be strangers', and when they came.
    strangers: BTreeMap<u64, Instant>,
}

#[derive(Debug, Default)]
struct State {
    /// Bytes that wait for the reader of this connection.
    unread: AtomicUsize,
    end: CancellationToken,
}

/// A connection that is open.
#[derive(Debug)]
pub struct Guest {
    port: Arc<Connections>,
    number: u64,
    state: Arc<State>,
    is_known: AtomicBool,
}

impl Connections {
    pub(super) fn new(limits: Limits) -> Arc<Connections> {
        Arc::new(Connections { limits, unread: AtomicUsize::new(0), open: Mutex::default() })
    }

    /// Takes in a new connection. An open cluster knows no strangers.
    pub(super) fn enter(self: &Arc<Self>, is_closed: bool) -> Arc<Guest> {
        let state = Arc::<State>::default();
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

    /// Ends the connection that has been a stranger's for longest, if that has had its time.
    pub(super) fn end_stranger(&self) {
        self.open.lock().end_stranger(self.limits.patience);
    }

    fn end_slowest(&self) {
        let open = self.open.lock();
        let slowest = open.all.values().max_by_key(|state| state.unread.load(Ordering::Relaxed));
        // Its memory is free in a moment, and until then no other one has to end.
        if let Some(slowest) = slowest.filter(|state| !state.end.is_cancelled()) {
            let bytes = slowest.unread.load(Ordering::Relaxed);
            tracing::warn!(bytes, "ended the connection with most answers that its reader does not take");
            slowest.end.cancel();
        }
    }
}

impl Open {
    fn end_stranger(&mut self, patience: Duration) {
        let oldest = self.strangers.first_entry().filter(|oldest| oldest.get().elapsed() >= patience);
        let oldest = oldest.map(|oldest| oldest.remove_entry().0);
        if let Some(state) = oldest.and_then(|number| self.all.get(&number)) {
            state.end.cancel();
        }
    }
}

impl Guest {
    /// Call this when the other end has shown that the cluster knows it. From then on, no newcomer takes its place.
    pub fn let_in(&self) {
        if !self.is_known.load(Ordering::Relaxed) {
            self.is_known.store(true, Ordering::Relaxed);
            self.port.open.lock().strangers.remove(&self.number);
        }
    }

    /// Waits until the connection must end.
    pub(super) async fn ended(&self) {
        self.state.end.cancelled().await;
    }

    /// A part of an answer, which counts until it was sent.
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
    fn the_oldest_stranger_makes_room_and_no_one_else() {
        let port = Connections::new(Limits { patience: Duration::ZERO, ..Limits::new(2) });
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
    fn clients_that_come_at_once_do_not_end_each_other() {
        let port = Connections::new(Limits { patience: Duration::from_secs(60), ..Limits::new(2) });
        let crowd = [(); 10].map(|()| port.enter(true));
        port.end_stranger();
        assert!(!crowd.iter().any(|guest| has_ended(guest)));
    }

    #[test]
    fn the_slowest_reader_ends_when_answers_take_too_much() {
        let port = Connections::new(Limits { unread: 1000, ..Limits::new(1) });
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
