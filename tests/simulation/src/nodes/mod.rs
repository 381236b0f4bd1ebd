//! The daemons: for each the thin glue that its shell has in async code, once more in plain calls.
//!
//! A request is taken, prepared on the state as it is and proposed; a later turn makes it durable and applies
//! it; the answer is signed and sent. What is in flight when a node crashes is lost with it. What a daemon
//! asks of others goes through [`ask`], as in the daemon itself.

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
use rand::{Rng, RngCore};

use crate::WorkloadKind;
use crate::bug::Bug;
use crate::client::port::Port;
use crate::kernel::{Envelope, Kernel, MICROSECOND, MILLISECOND, NodeId, Rpc, SECOND, Timer, wall};
use crate::release::Release;

/// What every daemon and client knows from its start.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub id: ClusterId,
    pub secret: Bytes,
    /// Where a registry may be, the first founder first.
    pub registries: Vec<NodeId>,
    /// Replicas every group is to have.
    pub replicas: u32,
    /// Metadata shards, 1 to 256.
    pub shards: usize,
    /// Leaders answer reads on a lease.
    pub lease: bool,
    /// How long everything stays after its death, in nanoseconds.
    pub grace: u64,
    /// How long the root directory keeps its past from the beginning; 0: people have to say it first.
    pub keep: u64,
    /// Of a thousand steps of the coordinator, so many are lost on their way, which holds up the transaction.
    pub steps_lost: u32,
    pub bug: Option<Bug>,
    pub workload: WorkloadKind,
    /// The release that founded the cluster. Stores go back to it.
    pub founder: Release,
    /// How many restores there were in this run, the one that has made this cluster included.
    pub restores: u32,
}

impl Cluster {
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        ShardId::all().take(self.shards)
    }

    /// A grace that is short takes clocks that are close together: a new snapshot may lie back almost as far.
    pub fn has_near_clocks(&self) -> bool {
        self.grace < 60 * SECOND
    }

    /// What passes are signed with.
    pub fn pass_key(&self) -> Key {
        pass::key(&<[u8; 32]>::try_from(&self.secret[..]).unwrap_or_default())
    }

    /// Who sends a request: the user whose pass comes with it. Requests without a pass are answered as in an
    /// open cluster.
    pub fn caller(&self, parts: &[Bytes]) -> Caller {
        let pass =
            parts.get(1).and_then(|text| Pass::open(std::str::from_utf8(text).ok()?, &self.pass_key()));
        match pass.filter(|_| self.bug != Some(Bug::IgnoreRoles)) {
            Some(pass) => pass.caller(),
            None => Caller::Anybody,
        }
    }
}

/// Who a node is, in this life.
#[derive(Debug, Clone)]
pub(crate) struct Me {
    pub id: NodeId,
    /// Counts its starts: timers of an earlier life mean nothing.
    pub life: u64,
    /// How far its wall clock is off, in nanoseconds.
    pub skew: i64,
    /// How much faster than others' its clock runs, in millionths.
    pub drift: i64,
    /// The machine it runs on: what fails at once.
    pub machine: usize,
}

impl Me {
    /// Its own clock at an instant of the world's.
    pub fn monotonic(&self, now: u64) -> u64 {
        let drifted = i128::from(now) * i128::from(1_000_000 + self.drift) / 1_000_000;
        u64::try_from(drifted).unwrap_or(0)
    }

    /// Its wall clock: set right again and again, so it does not drift away.
    pub fn wall(&self, kernel: &Kernel) -> Time {
        wall(kernel.now, self.skew)
    }

    pub fn now(&self, kernel: &Kernel) -> Now {
        // No two machines were started at once.
        let since_boot = self.monotonic(kernel.now) + self.machine as u64 * 1000 * SECOND;
        Now { monotonic: Duration::from_nanos(since_boot), wall: self.wall(kernel) }
    }

    /// The host it registers as.
    pub fn host(&self) -> String {
        format!("host{}", self.machine)
    }

    /// A tick when its own clock is there, within a nanosecond.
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

/// A daemon or a client, seen from the world. An error says why its storage failed, which ends a daemon.
pub(crate) trait Process {
    /// Begins to serve; its stores are as the last crash left them.
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String>;
    /// Loses everything that is not durable.
    fn crash(&mut self, kernel: &mut Kernel);
    fn on_request(&mut self, kernel: &mut Kernel, request: Envelope) -> Result<(), String>;
    /// Takes the reply to one of its own requests, or `None` if that has taken too long.
    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String>;
    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String>;
}

/// Address of a node, as the registry keeps it.
pub(crate) fn address(node: NodeId) -> String {
    format!("10.0.0.1:{}", 5000 + node.0)
}

/// The node at an address.
pub(crate) fn node_at(address: &str) -> Option<NodeId> {
    let port: usize = address.rsplit_once(':')?.1.parse().ok()?;
    port.checked_sub(5000).map(NodeId)
}

/// How long one fsync of a log takes.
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

/// A request as one attempt of [`ask`] sends it.
pub(crate) fn wishing<R: Request + Message>(request: &R, pass_on: bool) -> Bytes {
    let mut request = request.clone();
    if let Some(header) = request.header() {
        header.pass_on = pass_on;
    }
    encode(&request)
}

/// One message of one part; `None` for what is none (dropped, as a transport would).
pub(crate) fn decode<M: Message + Default>(parts: &[Bytes]) -> Option<M> {
    M::decode(parts.first()?.clone()).ok()
}

/// The registry's answer about the purges of a request, if it has one (`client/stealing`).
pub(crate) fn purge_check(parts: &[Bytes]) -> Option<pb::PurgeCheck> {
    decode(parts.get(2..)?)
}

/// How long one replica of the registry may take.
const ATTEMPT_TIMEOUT: u64 = SECOND;
/// Longer than a round through all of them.
const ROUND_MAX: Duration = Duration::from_secs(30);

/// A request to other nodes on its way.
pub(crate) type Asking<T> = Pin<Box<dyn Future<Output = T>>>;

/// Lets all of them go on. Returns the results of those that have ended.
pub(crate) fn go_on<T>(asking: &mut Vec<Asking<T>>) -> Vec<T> {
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

/// A daemon's way to the registry, as `eggs-daemon` has it: its reports, and the cluster map.
pub(crate) struct RegistryLine {
    /// For everything that the daemon asks of others.
    pub port: Port,
    asking: Vec<Asking<Option<(Time, RegistryAnswer)>>>,
    /// The last request was answered.
    good: bool,
}

impl RegistryLine {
    pub fn new(me: &Me, cluster: &Cluster) -> RegistryLine {
        RegistryLine { port: daemon_port(me, cluster, 0), asking: Vec::new(), good: false }
    }

    /// Begins a new life.
    pub fn start(&mut self, kernel: &mut Kernel, me: &Me, cluster: &Cluster) {
        let port = daemon_port(me, cluster, kernel.rng.next_u64());
        *self = RegistryLine { port, asking: Vec::new(), good: false };
    }

    /// Reports, and asks for the map, unless the last time is not over yet.
    pub fn ask(
        &mut self,
        kernel: &mut Kernel,
        me: &Me,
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
        me.timer(kernel, 0, Timer::Expired(BEGUN));
    }

    /// Something has come for one of the daemon's requests: a reply, or that it took too long (`None`).
    /// Returns false if nothing waits for it.
    pub fn arrived(&self, tag: u64, parts: Option<Vec<Bytes>>) -> bool {
        tag == BEGUN || self.port.arrived(tag, parts)
    }

    /// Lets the requests go on. Returns the cluster map if it has come.
    pub fn go_on(&mut self, kernel: &mut Kernel, me: &Me) -> Option<(Time, pb::ClusterMapReply)> {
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

    /// How long until the next heartbeat.
    pub fn pause(&self) -> u64 {
        if self.good { SECOND } else { 100 * MILLISECOND }
    }
}

/// The last address of the registry in the settings of every daemon. Its host was removed from the cluster,
/// and belongs to another one now. It is no node of this world: what it says is always the same, and takes no
/// time.
const REMOVED: NodeId = NodeId(60_000);

fn daemon_port(me: &Me, cluster: &Cluster, seed: u64) -> Port {
    let mut settings = cluster.clone();
    settings.registries.push(REMOVED);
    Port::new(me, &settings, seed)
}

/// The tag of a timer that lets new requests begin. No call has it.
pub(crate) const BEGUN: u64 = 0;

/// Asks each replica of the registry at most once. `None`: no answer.
async fn ask_registry(port: &Port, request: pb::RegistryRequest) -> Option<(Time, RegistryAnswer)> {
    let until = Duration::from_nanos(port.now()) + ROUND_MAX;
    let question = Question {
        target: Target::Leader(GroupId::SHUCKLE),
        manner: Strategy::Once,
        until,
        renewal: Duration::ZERO,
    };
    let attempt = |address: Arc<str>, pass_on| {
        let parts = vec![wishing(&request, pass_on)];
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

/// The request for the whole cluster map.
pub(crate) fn whole_map(with_keys: bool) -> pb::registry_request::Op {
    pb::registry_request::Op::Map(pb::ClusterMap { with_keys, ..Default::default() })
}
