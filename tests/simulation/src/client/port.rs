//! Connects a client, or a daemon acting as a client, to the simulation: calls go out, and replies and
//! timeouts come in. It is the link for [`ask`](eggs_wire_core::ask::ask), the production retry loop.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::Time;
use eggs_proto::time::ClientClock;
use eggs_wire_core::ask::Link;
use eggs_wire_core::lanes::{Lane, Lanes};
use eggs_wire_core::leaders::Leaders;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::bug::Bug;
use crate::kernel::{Kernel, NodeId, Rpc, SECOND, Timer, wall};
use crate::nodes::{Cluster, NodeContext, address, node_at};

/// The maximum duration of a sleep.
const SLEEP_MAX: u64 = 1 << 62;
const PROBE_TIMEOUT: u64 = SECOND;

struct Outgoing {
    tag: u64,
    timeout: u64,
    /// The message to send, or `None` if this is only a timer.
    message: Option<(NodeId, Rpc, Vec<Bytes>)>,
}

struct Inner {
    now: u64,
    skew: i64,
    clock: ClientClock,
    rng: ChaCha8Rng,
    outbox: Vec<Outgoing>,
    /// The state of each call: `None` while it is pending, then the reply, or `Some(None)` after a timeout.
    calls: BTreeMap<u64, Option<Option<Vec<Bytes>>>>,
    /// The probes in flight, by tag.
    probes: BTreeMap<u64, Arc<str>>,
    next_tag: u64,
    lanes: Lanes,
    leaders: Leaders,
}

/// A client's connection to the simulation. Clones are cheap and share the same state.
#[derive(Clone)]
pub(crate) struct Port {
    inner: Rc<RefCell<Inner>>,
    pub cluster: Rc<Cluster>,
}

/// A call in flight, or a sleep. It resolves to the reply, or to `None` after a timeout. Dropping it stops
/// waiting for the reply.
pub(crate) struct Call {
    port: Port,
    tag: u64,
}

impl Future for Call {
    type Output = Option<Vec<Bytes>>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        match self.port.take(self.tag) {
            Some(reply) => Poll::Ready(reply),
            None => Poll::Pending,
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.port.forget(&[self.tag]);
    }
}

pub(crate) struct Sleep(Call);

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(context).map(drop)
    }
}

impl Link for Port {
    type Sleep = Sleep;

    fn now(&self) -> Duration {
        Duration::from_nanos(self.inner.borrow().now)
    }

    fn sleep(&self, pause: Duration) -> Sleep {
        let pause = u64::try_from(pause.as_nanos()).unwrap_or(SLEEP_MAX);
        Sleep(Call { port: self.clone(), tag: self.ask(pause.min(SLEEP_MAX), None) })
    }

    fn entropy(&self) -> u64 {
        self.random(Rng::next_u64)
    }

    fn leaders<R>(&self, look: impl FnOnce(&mut Leaders) -> R) -> R {
        look(&mut self.inner.borrow_mut().leaders)
    }

    fn probe(&self, address: Arc<str>) {
        let Some(node) = node_at(&address) else { return };
        let probe = self.call(node, Rpc::Probe, Vec::new(), PROBE_TIMEOUT);
        self.inner.borrow_mut().probes.insert(probe.tag, address);
    }
}

impl Port {
    pub fn new(me: &NodeContext, cluster: &Cluster, seed: u64) -> Port {
        let registries: Vec<String> = cluster.registries.iter().map(|&node| address(node)).collect();
        let inner = Inner {
            now: 0,
            skew: me.skew,
            clock: ClientClock::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            outbox: Vec::new(),
            calls: BTreeMap::new(),
            probes: BTreeMap::new(),
            // Tags are unique across all nodes and restarts.
            next_tag: (me.id.0 as u64) << 48 | me.life << 32 | 1,
            lanes: Lanes::default(),
            leaders: Leaders::new(&registries, seed as usize),
        };
        Port { inner: Rc::new(RefCell::new(inner)), cluster: Rc::new(cluster.clone()) }
    }

    // ---- the simulation's side ----

    pub fn set_now(&self, now: u64) {
        self.inner.borrow_mut().now = now;
    }

    /// Delivers a reply or a timeout. Returns whether a caller is waiting for it.
    pub fn arrived(&self, tag: u64, parts: Option<Vec<Bytes>>) -> bool {
        let mut inner = self.inner.borrow_mut();
        if let Some(address) = inner.probes.remove(&tag).filter(|_| parts.is_some()) {
            inner.leaders.reached(&address);
        }
        match inner.calls.get_mut(&tag) {
            Some(call @ None) => {
                *call = Some(parts);
                true
            }
            _ => false,
        }
    }

    /// Passes the queued calls and timers to the simulation.
    pub fn flush(&self, kernel: &mut Kernel, me: &NodeContext) {
        let outbox = std::mem::take(&mut self.inner.borrow_mut().outbox);
        for call in outbox {
            kernel.timer(me.id, me.life, call.timeout, Timer::Expired(call.tag));
            if let Some((to, rpc, parts)) = call.message {
                me.call(kernel, to, call.tag, rpc, parts);
            }
        }
    }

    // ---- the client's side ----

    pub fn now(&self) -> u64 {
        self.inner.borrow().now
    }

    /// Returns this client's estimate of the cluster's time.
    pub fn time(&self) -> Time {
        let inner = self.inner.borrow();
        inner.clock.now(Duration::from_nanos(inner.now)).unwrap_or_else(|| wall(inner.now, inner.skew))
    }

    /// Returns the latest time received from a server. Requests carry this time.
    pub fn heard(&self) -> Time {
        let inner = self.inner.borrow();
        match self.cluster.bug {
            Some(Bug::ClientClocks) => inner.clock.heard().max(wall(inner.now, inner.skew)),
            _ => inner.clock.heard(),
        }
    }

    /// Calls `look` with the client's clock and the current monotonic time.
    pub fn clock<R>(&self, look: impl FnOnce(&mut ClientClock, Duration) -> R) -> R {
        let mut inner = self.inner.borrow_mut();
        let now = Duration::from_nanos(inner.now);
        look(&mut inner.clock, now)
    }

    pub fn random<R>(&self, choose: impl FnOnce(&mut ChaCha8Rng) -> R) -> R {
        choose(&mut self.inner.borrow_mut().rng)
    }

    /// Returns a random number below `end`.
    pub fn below(&self, end: usize) -> usize {
        self.random(|rng| rng.random_range(0..end))
    }

    pub fn chance(&self, percent: u32) -> bool {
        self.random(|rng| rng.random_range(0..100) < percent)
    }

    /// Takes a session slot, which provides the session and sequence number for a new write.
    pub fn take_lane(&self) -> Lane {
        let inner = &mut *self.inner.borrow_mut();
        inner.lanes.take(|| inner.rng.next_u64())
    }

    /// Releases the session slot of a write that was answered.
    pub fn answered(&self, lane: Lane) {
        let lane = match self.cluster.bug {
            Some(Bug::ReusedSequence) => Lane { sequence: lane.sequence - 1, ..lane },
            _ => lane,
        };
        self.inner.borrow_mut().lanes.answered(lane);
    }

    /// Sends a request. Returns the tag under which its reply or timeout is delivered.
    pub fn send(&self, to: NodeId, rpc: Rpc, parts: Vec<Bytes>, timeout: u64) -> u64 {
        self.ask(timeout, Some((to, rpc, parts)))
    }

    /// Starts a timer. Returns the tag under which its timeout is delivered.
    pub fn alarm(&self, after: Duration) -> u64 {
        self.ask(after.as_nanos() as u64, None)
    }

    fn ask(&self, timeout: u64, message: Option<(NodeId, Rpc, Vec<Bytes>)>) -> u64 {
        let mut inner = self.inner.borrow_mut();
        let tag = inner.next_tag;
        inner.next_tag += 1;
        inner.calls.insert(tag, None);
        inner.outbox.push(Outgoing { tag, timeout, message });
        tag
    }

    /// Takes the result of a call, or returns `None` if the call is still pending.
    pub fn take(&self, tag: u64) -> Option<Option<Vec<Bytes>>> {
        let mut inner = self.inner.borrow_mut();
        if matches!(inner.calls.get(&tag), Some(Some(_))) { inner.calls.remove(&tag).flatten() } else { None }
    }

    /// Waits for any of the calls to finish. Returns its tag and its reply, which is `None` after a timeout.
    pub async fn any(&self, tags: &[u64]) -> (u64, Option<Vec<Bytes>>) {
        poll_fn(|_| {
            let come = tags.iter().find_map(|&tag| Some((tag, self.take(tag)?)));
            come.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    pub fn call(&self, to: NodeId, rpc: Rpc, parts: Vec<Bytes>, timeout: u64) -> Call {
        Call { port: self.clone(), tag: self.send(to, rpc, parts, timeout) }
    }

    /// Stops waiting for these calls.
    pub fn forget(&self, tags: &[u64]) {
        let mut inner = self.inner.borrow_mut();
        for tag in tags {
            inner.calls.remove(tag);
        }
    }

    pub async fn sleep(&self, delay: u64) {
        Link::sleep(self, Duration::from_nanos(delay)).await;
    }
}
