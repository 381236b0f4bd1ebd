//! Opens additional connections to a daemon while a single connection would be the bottleneck (ADR 0048).
//!
//! A connection is one task on each side, so it uses one core. Additional connections are only opened at a
//! rate of traffic that a host can sustain for a few clients at a time, and are closed afterwards. Slow links
//! and idle clients therefore have a single connection.

use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_wire::{Calls, Channel};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

const CONNECTIONS_MAX: usize = 4;
/// The period over which load is measured.
const PERIOD: Duration = Duration::from_secs(1);
/// The load that one connection handles per period. This limit and `CALLS_MAX` each correspond to about a
/// third of a core.
const BYTES_MAX: usize = 256 << 20;
const CALLS_MAX: usize = 2000;
const CLOSED_AFTER: Duration = Duration::from_secs(10);

/// A pool of connections to one daemon that grows with the load. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionPool<T>(Arc<Mutex<ConnectionPoolState<T>>>);

#[derive(Debug)]
struct ConnectionPoolState<T> {
    /// The open connections. The first connection is never closed.
    connections: Vec<T>,
    connections_max: usize,
    runtime: Handle,
    turn: usize,
    period_began: Instant,
    load: usize,
    was_busy: bool,
}

impl ConnectionPool<Channel> {
    pub fn for_bytes(&self, bytes: u32) -> Channel {
        self.next(bytes as usize, BYTES_MAX, Channel::another)
    }
}

impl ConnectionPool<Calls> {
    pub fn for_call(&self) -> Calls {
        self.next(1, CALLS_MAX, Calls::another)
    }
}

impl<T: Clone + Send + 'static> ConnectionPool<T> {
    /// Creates a pool with one connection. Additional connections run on `runtime`, and leave half of its
    /// workers for other work.
    pub fn new(first: T, runtime: &Handle) -> ConnectionPool<T> {
        ConnectionPool(Arc::new(Mutex::new(ConnectionPoolState {
            connections: vec![first],
            connections_max: CONNECTIONS_MAX.min(runtime.metrics().num_workers() / 2),
            runtime: runtime.clone(),
            turn: 0,
            period_began: Instant::now(),
            load: 0,
            was_busy: false,
        })))
    }

    fn next(&self, load: usize, load_max: usize, another: fn(&T) -> T) -> T {
        let state = &mut *self.0.lock();
        if state.period_began.elapsed() >= PERIOD {
            (state.period_began, state.load) = (Instant::now(), 0);
        }
        state.load += load;
        state.was_busy |= state.load > load_max;
        if state.connections.len() < state.load.div_ceil(load_max).min(state.connections_max) {
            let _on = state.runtime.enter();
            if state.connections.len() == 1 {
                tokio::spawn(close_when_calm(Arc::downgrade(&self.0)));
            }
            state.connections.push(another(&state.connections[0]));
        }
        state.turn = (state.turn + 1) % state.connections.len();
        state.connections[state.turn].clone()
    }
}

/// Closes the additional connections once the load has dropped. Requests in flight keep their connections
/// until they finish.
async fn close_when_calm<T>(pool: Weak<Mutex<ConnectionPoolState<T>>>) {
    loop {
        sleep(CLOSED_AFTER).await;
        if pool.upgrade().is_none_or(|pool| pool.lock().close_if_calm()) {
            return;
        }
    }
}

impl<T> ConnectionPoolState<T> {
    /// Closes the additional connections if one connection has been enough since the last call, and returns
    /// whether that was the case.
    fn close_if_calm(&mut self) -> bool {
        let is_calm = !std::mem::take(&mut self.was_busy);
        if is_calm {
            self.connections.truncate(1);
        }
        is_calm
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_follow_the_load() {
        let pool = ConnectionPool::new("first", &Handle::current());
        pool.0.lock().connections_max = CONNECTIONS_MAX;
        for (load, on_first) in [(10, 12), (11, 6), (1000, 3), (10, 12)] {
            let period = || {
                pool.0.lock().load = 0;
                let used = pool.next(load, 10, |_| "other");
                pool.0.lock().close_if_calm();
                used
            };
            let used = std::iter::repeat_with(period).take(16).collect::<Vec<_>>();
            assert_eq!(used[4..].iter().filter(|&&name| name == "first").count(), on_first, "at {load}");
        }
    }
}
