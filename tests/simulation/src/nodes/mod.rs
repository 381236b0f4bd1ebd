//! The simulated daemons. Each one reimplements the thin async glue of the real daemon's shell in plain
//! calls.
//!
//! A request is accepted, prepared against the current state and proposed. A later turn makes it durable and
//! applies it, and then the reply is signed and sent. Requests in flight are lost when the node crashes.
//! Outgoing requests go through [`ask`], as in the real daemons.

pub(crate) mod blocks;
pub(crate) mod bucket;
pub(crate) mod coordinator;
pub(crate) mod folders;
pub(crate) mod registry;
pub(crate) mod relay;
pub(crate) mod segments;
pub(crate) mod shards;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::Now;
use eggs_proto::access::Caller;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::mac::Key;
use eggs_proto::pass::Pass;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::{ClusterId, GroupId, RegistryError, ServiceError, ShardId, Time, pass, pb};
use eggs_wire_core::ask::{Link as _, Outcome, Question, Strategy, ask};
use eggs_wire_core::leaders::Target;
use eggs_wire_core::relay::Request;
use eggs_wire_core::replies::refused_by_registry;
use prost::Message;
use rand::{Rng, RngExt};

use crate::WorkloadKind;
use crate::bug::Bug;
use crate::client::port::Port;
use crate::kernel::{Envelope, Kernel, MICROSECOND, MILLISECOND, NodeId, Rpc, SECOND, Timer, wall};
use crate::release::Release;

/// Settings that every daemon and client has at startup.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub id: ClusterId,
    pub secret: Bytes,
    /// Nodes that may run a registry, starting with the first founder.
    pub registries: Vec<NodeId>,
    /// Target number of replicas per group.
    pub replicas: u32,
    /// Number of metadata shards, from 1 to 256.
    pub shards: usize,
    /// Whether leaders serve reads on a lease.
    pub lease: bool,
    /// Grace period for which everything is kept after deletion, in nanoseconds.
    pub grace: u64,
    /// Initial history retention of the root directory. If 0, an operator has to set it first.
    pub keep: u64,
    /// Coordinator steps lost in transit, per thousand. A lost step delays its transaction.
    pub steps_lost: u32,
    pub bug: Option<Bug>,
    pub workload: WorkloadKind,
    /// Whether the contents of small files wait in the metadata.
    pub has_waiting: bool,
    /// The release that founded the cluster. Stores roll back to this release.
    pub founder: Release,
    /// Number of restores in this run, including the one that created this cluster.
    pub restores: u32,
}

impl Cluster {
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        ShardId::all().take(self.shards)
    }

    /// Returns whether clocks must stay close together. A short grace period requires this, because a new
    /// snapshot may be dated almost that far back.
    pub fn has_near_clocks(&self) -> bool {
        self.grace < 60 * SECOND
    }

    /// Returns the key that signs passes.
    pub fn pass_key(&self) -> Key {
        pass::key(&<[u8; 32]>::try_from(&self.secret[..]).unwrap_or_default())
    }

    /// Returns the user whose pass accompanies the request. Requests without a pass are handled as in an open
    /// cluster.
    pub fn caller(&self, parts: &[Bytes]) -> Caller {
        let pass =
            parts.get(1).and_then(|text| Pass::open(std::str::from_utf8(text).ok()?, &self.pass_key()));
        match pass.filter(|_| self.bug != Some(Bug::IgnoreRoles)) {
            Some(pass) => pass.caller(),
            None => Caller::Anybody,
        }
    }
}

/// A node's identity and clocks for its current incarnation.
#[derive(Debug, Clone)]
pub(crate) struct NodeContext {
    pub id: NodeId,
    /// Number of times that the node has started. Timers from earlier incarnations are ignored.
    pub life: u64,
    /// Offset of the node's wall clock, in nanoseconds.
    pub skew: i64,
    /// How much faster the node's clock runs than the others, in parts per million.
    pub drift: i64,
    /// The machine that the node runs on. Nodes on one machine fail together.
    pub machine: usize,
}

impl NodeContext {
    /// Converts simulation time to the node's monotonic clock.
    pub fn monotonic(&self, now: u64) -> u64 {
        let drifted = i128::from(now) * i128::from(1_000_000 + self.drift) / 1_000_000;
        u64::try_from(drifted).unwrap_or(0)
    }

    /// Returns the node's wall clock, which is modelled as regularly corrected and so does not drift.
    pub fn wall(&self, kernel: &Kernel) -> Time {
        wall(kernel.now, self.skew)
    }

    pub fn now(&self, kernel: &Kernel) -> Now {
        // Give each machine a different boot time.
        let since_boot = self.monotonic(kernel.now) + self.machine as u64 * 1000 * SECOND;
        Now { monotonic: Duration::from_nanos(since_boot), wall: self.wall(kernel) }
    }

    /// Returns the host name that the node registers under.
    pub fn host(&self) -> String {
        format!("host{}", self.machine)
    }

    /// Schedules a Raft tick for when the node's own clock reaches `at`, to within a nanosecond.
    pub fn raft_tick(&self, kernel: &mut Kernel, at: Duration) {
        let delay = at.saturating_sub(self.now(kernel).monotonic).as_nanos() as i64;
        let delay = delay - delay * self.drift / 1_000_000;
        self.timer(kernel, delay.unsigned_abs(), Timer::RaftTick(at));
    }

    pub fn timer(&self, kernel: &mut Kernel, delay: u64, timer: Timer) {
        kernel.timer(self.id, self.life, delay, timer);
    }

    pub fn reply(&self, kernel: &mut Kernel, to: NodeId, tag: u64, rpc: Rpc, parts: Vec<Bytes>) {
        kernel.send(Envelope { from: self.id, to, tag, rpc, reply: true, parts });
    }

    pub fn call(&self, kernel: &mut Kernel, to: NodeId, tag: u64, rpc: Rpc, parts: Vec<Bytes>) {
        kernel.send(Envelope { from: self.id, to, tag, rpc, reply: false, parts });
    }
}

/// The interface through which the simulation drives a daemon or client. An error describes a storage
/// failure, which terminates a daemon.
pub(crate) trait Process {
    /// Starts serving, with the stores in the state that the last crash left.
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String>;
    /// Loses everything that is not durable.
    fn crash(&mut self, kernel: &mut Kernel);
    fn on_request(&mut self, kernel: &mut Kernel, request: Envelope) -> Result<(), String>;
    /// Handles the reply to one of the node's own requests. `parts` is `None` if the request timed out.
    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String>;
    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String>;
}

/// Returns a node's address, as stored in the registry.
pub(crate) fn address(node: NodeId) -> String {
    format!("10.0.0.1:{}", 5000 + node.0)
}

/// Returns the node at an address.
pub(crate) fn node_at(address: &str) -> Option<NodeId> {
    let port: usize = address.rsplit_once(':')?.1.parse().ok()?;
    port.checked_sub(5000).map(NodeId)
}

/// Returns a random duration for one fsync of a log.
pub(crate) fn turn_delay(kernel: &mut Kernel, node: NodeId) -> u64 {
    if kernel.slow_disks.get(&node).is_some_and(|until| *until > kernel.now) {
        return kernel.rng.random_range(20 * MILLISECOND..400 * MILLISECOND);
    }
    match kernel.rng.random_range(0..50) {
        0 => kernel.rng.random_range(MILLISECOND..100 * MILLISECOND),
        _ => kernel.rng.random_range(30 * MICROSECOND..2 * MILLISECOND),
    }
}

pub(crate) fn reply_header(time: Time) -> Option<pb::ReplyHeader> {
    Some(pb::ReplyHeader { version: PROTOCOL_VERSION, time: time.0, ..Default::default() })
}

pub(crate) fn request_header(cluster: &Cluster, time: Time, with_secret: bool) -> pb::RequestHeader {
    pb::RequestHeader {
        version: PROTOCOL_VERSION,
        time: time.0,
        cluster_id: Bytes::copy_from_slice(&cluster.id.0),
        session: 0,
        sequence: 0,
        secret: if with_secret { cluster.secret.clone() } else { Bytes::new() },
        ..Default::default()
    }
}

pub(crate) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Encodes a request for one attempt of [`ask`], setting its `pass_on` flag.
pub(crate) fn encode_attempt<R: Request + Message>(request: &R, pass_on: bool) -> Bytes {
    let mut request = request.clone();
    if let Some(header) = request.header() {
        header.pass_on = pass_on;
    }
    encode(&request)
}

/// Decodes the first part as a message. Returns `None` for an invalid message, which is dropped as a real
/// transport would drop it.
pub(crate) fn decode<M: Message + Default>(parts: &[Bytes]) -> Option<M> {
    M::decode(parts.first()?.clone()).ok()
}

/// Returns the registry's purge check attached to a request, if any (see `client/stealing`).
pub(crate) fn purge_check(parts: &[Bytes]) -> Option<pb::PurgeCheck> {
    decode(parts.get(2..)?)
}

/// Timeout for a request to one replica of the registry.
const ATTEMPT_TIMEOUT: u64 = SECOND;
/// A timeout longer than trying every replica once.
const ROUND_MAX: Duration = Duration::from_secs(30);

/// An outgoing request in flight.
pub(crate) type PendingRequest<T> = Pin<Box<dyn Future<Output = T>>>;

/// Polls all pending requests, and returns the results of those that have completed.
pub(crate) fn go_on<T>(asking: &mut Vec<PendingRequest<T>>) -> Vec<T> {
    let mut ended = Vec::new();
    let mut context = Context::from_waker(Waker::noop());
    asking.retain_mut(|one| match one.as_mut().poll(&mut context) {
        Poll::Ready(result) => {
            ended.push(result);
            false
        }
        Poll::Pending => true,
    });
    ended
}

/// A daemon's connection to the registry, as in `eggs-daemon`. It sends the daemon's reports and fetches the
/// cluster map.
pub(crate) struct RegistryConnection {
    /// The port for all of the daemon's outgoing requests.
    pub port: Port,
    asking: Vec<PendingRequest<Option<(Time, RegistryAnswer)>>>,
    /// Whether the last request was answered.
    good: bool,
}

impl RegistryConnection {
    pub fn new(me: &NodeContext, cluster: &Cluster) -> RegistryConnection {
        RegistryConnection { port: daemon_port(me, cluster, 0), asking: Vec::new(), good: false }
    }

    /// Resets the connection when the node starts.
    pub fn start(&mut self, kernel: &mut Kernel, me: &NodeContext, cluster: &Cluster) {
        let port = daemon_port(me, cluster, kernel.rng.next_u64());
        *self = RegistryConnection { port, asking: Vec::new(), good: false };
    }

    /// Sends the reports and requests the map, unless earlier requests are still pending.
    pub fn ask(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        cluster: &Cluster,
        time: Time,
        ops: Vec<pb::registry_request::Op>,
    ) {
        if !self.asking.is_empty() {
            return;
        }
        for op in ops {
            let port = self.port.clone();
            let header = Some(request_header(cluster, time, true));
            let request = pb::RegistryRequest { header, op: Some(op) };
            self.asking.push(Box::pin(async move { ask_registry(&port, request).await }));
        }
        me.timer(kernel, 0, Timer::Expired(START_REQUESTS_TAG));
    }

    /// Delivers a reply, or a timeout (`None`), to one of the daemon's requests. Returns false if no request
    /// is waiting for it.
    pub fn arrived(&self, tag: u64, parts: Option<Vec<Bytes>>) -> bool {
        tag == START_REQUESTS_TAG || self.port.arrived(tag, parts)
    }

    /// Polls the pending requests. Returns the cluster map if it has arrived.
    pub fn go_on(&mut self, kernel: &mut Kernel, me: &NodeContext) -> Option<(Time, pb::ClusterMapReply)> {
        self.port.set_now(kernel.now);
        let mut map = None;
        for answer in go_on(&mut self.asking) {
            self.good = answer.is_some();
            if let Some((time, RegistryAnswer::Map(answer))) = answer {
                let now = Duration::from_nanos(kernel.now);
                self.port.leaders(|leaders| leaders.follow(&answer, now));
                map = Some((time, answer));
            }
        }
        self.port.flush(kernel, me);
        map
    }

    /// Returns the delay until the next heartbeat.
    pub fn pause(&self) -> u64 {
        if self.good { SECOND } else { 100 * MILLISECOND }
    }
}

/// The last registry address in every daemon's settings. Its host was removed from this cluster and now
/// belongs to another. It is not a simulated node: it always gives the same reply, instantly.
const REMOVED: NodeId = NodeId(60_000);

fn daemon_port(me: &NodeContext, cluster: &Cluster, seed: u64) -> Port {
    let mut settings = cluster.clone();
    settings.registries.push(REMOVED);
    Port::new(me, &settings, seed)
}

/// Tag of the timer that starts new requests. No call uses this tag.
pub(crate) const START_REQUESTS_TAG: u64 = 0;

/// Tries each replica of the registry at most once. Returns `None` if none of them answers.
async fn ask_registry(port: &Port, request: pb::RegistryRequest) -> Option<(Time, RegistryAnswer)> {
    let until = Duration::from_nanos(port.now()) + ROUND_MAX;
    let question = Question {
        target: Target::Leader(GroupId::SHUCKLE),
        manner: Strategy::Once,
        until,
        renewal: Duration::ZERO,
    };
    let attempt = |address: Arc<str>, pass_on| {
        let parts = vec![encode_attempt(&request, pass_on)];
        let node = node_at(&address);
        let asked = node.filter(|&node| node != REMOVED);
        let asked = asked.map(|node| port.call(node, Rpc::Registry, parts, ATTEMPT_TIMEOUT));
        async move {
            if node == Some(REMOVED) {
                return refused(Time::ZERO, RegistryError::WrongCluster.bare());
            }
            let parts = match asked {
                Some(asked) => asked.await,
                None => None,
            };
            let Some(reply) = parts.and_then(|parts| decode::<pb::RegistryReply>(&parts)) else {
                return Outcome::Gone("no answer".to_owned());
            };
            let time = Time(reply.header.map_or(0, |header| header.time));
            match reply.result {
                Some(RegistryAnswer::Error(error)) => refused(time, error).by(reply.header),
                Some(answer) => Outcome::Done((time, answer)).by(reply.header),
                None => Outcome::Gone("an empty answer".to_owned()),
            }
        }
    };
    ask(port, question, || {}, attempt).await.ok()
}

fn refused(time: Time, error: pb::Error) -> Outcome<(Time, RegistryAnswer)> {
    refused_by_registry(error).map(|error| (time, RegistryAnswer::Error(error)))
}

/// Returns a request for the whole cluster map.
pub(crate) fn whole_map(with_keys: bool) -> pb::registry_request::Op {
    pb::registry_request::Op::Map(pb::ClusterMap { with_keys, ..Default::default() })
}
