//! The way of a client, or of a daemon as a client of others, into the world: calls go out, replies and
//! timeouts come in. It is the link of [`ask`](eggs_wire_core::ask::ask), the loop that ships.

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
use rand::{Rng, RngCore, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::bug::Bug;
use crate::kernel::{Kernel, NodeId, Rpc, SECOND, Timer, wall};
use crate::nodes::{Cluster, NodeContext, address, node_at};

/// Nothing sleeps for longer.
const SLEEP_MAX: u64 = 1 << 62;
const PROBE_TIMEOUT: u64 = SECOND;

struct Outgoing {
    tag: u64,
    timeout: u64,
    /// `None`: only the timeout is wanted.
    message: Option<(NodeId, Rpc, Vec<Bytes>)>,
}

struct Inner {
    now: u64,
    skew: i64,
    clock: ClientClock,
    rng: ChaCha8Rng,
    outbox: Vec<Outgoing>,
    /// `None`: asked, nothing came yet; then the reply, or that it took too long.
    calls: BTreeMap<u64, Option<Option<Vec<Bytes>>>>,
    /// Probes on their way, by tag.
    probes: BTreeMap<u64, Arc<str>>,
    next_tag: u64,
    lanes: Lanes,
    leaders: Leaders,
}

/// Cheap to clone; all clones are one.
#[derive(Clone)]
pub(crate) struct Port {
    inner: Rc<RefCell<Inner>>,
    pub cluster: Rc<Cluster>,
}

/// A call on its way, or a sleep. It gives the reply, or `None` if that takes too long. When it is dropped,
/// nothing waits for the reply any more.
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
        self.random(RngCore::next_u64)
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
            // No two lives of any node use the same.
            next_tag: (me.id.0 as u64) << 48 | me.life << 32 | 1,
            lanes: Lanes::default(),
            leaders: Leaders::new(&registries, seed as usize),
        };
        Port { inner: Rc::new(RefCell::new(inner)), cluster: Rc::new(cluster.clone()) }
    }

    // ---- the world's side ----

    pub fn set_now(&self, now: u64) {
        self.inner.borrow_mut().now = now;
    }

    /// Whether anybody waits for it.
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

    /// Hands the network what was asked for.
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

    /// The cluster's time, as far as this client can tell.
    pub fn time(&self) -> Time {
        let inner = self.inner.borrow();
        inner.clock.now(Duration::from_nanos(inner.now)).unwrap_or_else(|| wall(inner.now, inner.skew))
    }

    /// The latest time it has heard from servers: what requests carry.
    pub fn heard(&self) -> Time {
        let inner = self.inner.borrow();
        match self.cluster.bug {
            Some(Bug::ClientClocks) => inner.clock.heard().max(wall(inner.now, inner.skew)),
            _ => inner.clock.heard(),
        }
    }

    /// Lends the client's clock, with the time by its even one.
    pub fn clock<R>(&self, look: impl FnOnce(&mut ClientClock, Duration) -> R) -> R {
        let mut inner = self.inner.borrow_mut();
        let now = Duration::from_nanos(inner.now);
        look(&mut inner.clock, now)
    }

    pub fn random<R>(&self, choose: impl FnOnce(&mut ChaCha8Rng) -> R) -> R {
        choose(&mut self.inner.borrow_mut().rng)
    }

    /// A number below `end`.
    pub fn below(&self, end: usize) -> usize {
        self.random(|rng| rng.random_range(0..end))
    }

    pub fn chance(&self, percent: u32) -> bool {
        self.random(|rng| rng.random_range(0..100) < percent)
    }

    /// The numbers of a new write.
    pub fn take_lane(&self) -> Lane {
        let inner = &mut *self.inner.borrow_mut();
        inner.lanes.take(|| inner.rng.next_u64())
    }

    /// The write with these numbers was answered.
    pub fn answered(&self, lane: Lane) {
        let lane = match self.cluster.bug {
            Some(Bug::ReusedSequence) => Lane { sequence: lane.sequence - 1, ..lane },
            _ => lane,
        };
        self.inner.borrow_mut().lanes.answered(lane);
    }

    /// Sends a request; its reply, or a timeout, comes under the tag returned.
    pub fn send(&self, to: NodeId, rpc: Rpc, parts: Vec<Bytes>, timeout: u64) -> u64 {
        self.ask(timeout, Some((to, rpc, parts)))
    }

    /// A timeout comes under the tag returned.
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

    /// What has come of a call; `None`: nothing yet.
    pub fn take(&self, tag: u64) -> Option<Option<Vec<Bytes>>> {
        let mut inner = self.inner.borrow_mut();
        if matches!(inner.calls.get(&tag), Some(Some(_))) { inner.calls.remove(&tag).flatten() } else { None }
    }

    /// The reply to one of the calls, whichever came; `None` for one that took too long.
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

    /// Nobody waits for these any more.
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
