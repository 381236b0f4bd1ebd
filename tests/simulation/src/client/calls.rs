//! Sends requests in the same way as the client library: [`ask`], the production retry loop, finds the
//! replica that can answer. Only the transport differs, and [`RoutingTrace`] monitors it.
//!
//! Occasionally a call that was already answered is repeated, and must get the same reply.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::future::poll_fn;
use std::iter;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::reservations::Reservations;
use eggs_janitor_core::Disks;
use eggs_proto::limits::{LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::pb::crossdir_reply::Result as CrossdirAnswer;
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as ShardOp;
use eggs_proto::time::ClientClock;
use eggs_proto::{
    BlockServiceId, CrossdirError, GroupId, Retry, ServiceError, SessionId, ShardError, ShardId, Time, flags,
    pb,
};
use eggs_wire_core::ask::{Link as _, Outcome, Question, Strategy, ask};
use eggs_wire_core::leaders::Target;
use eggs_wire_core::replies;
use eggs_wire_core::retry::Backoff;
use prost::Message;
use rand::Rng;

use super::Task;
use super::port::Port;
use super::probing::Probes;
use super::shared_holds::Reader;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, NodeId, Rpc, SECOND};
use crate::nodes::{decode, encode, node_at, request_header, whole_map};
use crate::violation::{Check, Violation};

/// The time after which a connection that has lost a message is detected and closed.
const CALL_TIMEOUT: u64 = SECOND;
const SHORT_TIMEOUT: u64 = 200 * MILLISECOND;
/// The timeout for coordinator calls, which wait for a whole transaction.
const TRANSACTION_TIMEOUT: u64 = 5 * SECOND;
/// If a replica has not replied after this time, another replica is asked as well.
const ANOTHER_AFTER: Duration = Duration::from_millis(500);
/// A map older than this is refreshed concurrently with the next request.
const MAP_AGE_MAX: u64 = 5 * SECOND;
const RENEW_TIMEOUT: u64 = 3 * SECOND;
/// The pause before retrying a request that was rejected because a disk is full.
const NO_SPACE_PAUSE: u64 = 200 * MILLISECOND;

/// The session and the sequence number of a write.
pub(super) type Ids = (SessionId, u64);
pub(super) const NO_IDS: Ids = (SessionId(0), 0);

/// The client gave up, so the outcome of its request is unknown.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GaveUp;

/// A service's reply, or its reason for rejecting the request.
pub(super) type Answered<T, E> = Result<Result<T, E>, GaveUp>;

/// The resolved state of a name that a transaction has locked.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum LockedNameState {
    There,
    Gone,
    /// The name was exchanged and now leads to another inode.
    Leads(pb::Exchanged),
}

/// The percentage of reads that first go to a random replica, like the reads of a client that was offline for
/// a long time.
const ASTRAY: u32 = 8;
/// The percentage of answered calls that are repeated.
const REPEATED: u32 = 6;
/// The percentage of answered registry writes that are repeated. It is higher because such writes are rare.
const REGISTRY_REPEATED: u32 = 30;

/// The locations of the disks and other data from the last cluster map. The port tracks the locations of the
/// groups.
#[derive(Debug, Default)]
pub(crate) struct KnownMap {
    pub services: BTreeMap<BlockServiceId, (NodeId, u32)>,
    pub disks: Disks,
    /// The complete map, which the janitor needs.
    pub whole: pb::ClusterMapReply,
    /// The minimum time for which dead entries are kept, or `None` if the cluster does not collect history
    /// yet.
    pub grace_ns: Option<u64>,
    /// The cluster's active feature level.
    pub level: u32,
    /// When the map was requested.
    asked_at: u64,
}

/// Tracks the replicas' replies to one request at the network level, to check that leader hints are followed
/// (CL-17).
#[derive(Default)]
struct RoutingTrace {
    asked: BTreeSet<Arc<str>>,
    /// The replica that must be asked next.
    next: Option<Arc<str>>,
}

impl RoutingTrace {
    /// Records that the request is sent to `address`. Returns a description of the violation if this ignores
    /// a leader hint.
    fn goes_to(&mut self, address: &Arc<str>) -> Option<String> {
        self.asked.insert(Arc::clone(address));
        let hint = self.next.take().filter(|hint| hint != address)?;
        Some(format!("a replica has named {hint} as the leader, and the next request went to {address}"))
    }
}

#[derive(Clone)]
pub(crate) struct Calls {
    pub port: Port,
    pub map: Rc<RefCell<KnownMap>>,
    /// Violations that this client has observed, such as differing replies to a repeated call and misrouted
    /// requests.
    pub complaints: Rc<RefCell<Vec<Violation>>>,
    pub(super) probes: Rc<RefCell<Probes>>,
    pub(super) reservations: Rc<RefCell<Reservations>>,
    /// For each written span: how long its blocks took to write, and whether any were moved away from an
    /// unresponsive host.
    pub waits: Rc<RefCell<Vec<(u64, bool)>>>,
    /// Whether the client has the cluster's secret, as the janitor does.
    pub secret: bool,
    /// Whether the client's files have the `spill` policy. Some of them then also have `block=CLOUD`.
    pub writes_to_bucket: bool,
    /// The client's read delegations. All its requests to shards pass through them.
    pub(super) reader: Option<Rc<Reader>>,
    /// The pass that the client presents, if it is logged in.
    pass: Option<Bytes>,
    /// The registry's reply about the client's purges, which is sent after the pass (`stealing`).
    checked: Option<Bytes>,
    /// The map refresh that runs concurrently with the requests.
    renewing: Rc<RefCell<Option<Task>>>,
}

impl Calls {
    pub fn new(port: Port) -> Calls {
        Calls {
            port,
            map: Rc::default(),
            complaints: Rc::default(),
            probes: Rc::default(),
            reservations: Rc::new(RefCell::new(Reservations::after(0))),
            waits: Rc::default(),
            secret: false,
            writes_to_bucket: false,
            reader: None,
            pass: None,
            checked: None,
            renewing: Rc::default(),
        }
    }

    /// Returns a copy of this client that has the cluster's secret.
    pub fn with_secret(&self) -> Calls {
        Calls { secret: true, ..self.clone() }
    }

    /// Returns a copy of this client that acts as a separate client without read delegations.
    pub fn without_reader(&self) -> Calls {
        Calls { reader: None, ..self.clone() }
    }

    /// Returns a copy of this client that acts as the user of `pass`.
    pub fn with_pass(&self, pass: String) -> Calls {
        Calls { pass: Some(pass.into()), ..self.clone() }
    }

    /// Returns a copy of this client that sends the registry's reply about its purges.
    pub fn with_check(&self, checked: &pb::PurgeCheck) -> Calls {
        Calls { checked: Some(encode(checked)), ..self.clone() }
    }

    /// Builds the header for one attempt.
    fn header(&self, (session, sequence): Ids, pass_on: bool, secret: bool) -> Option<pb::RequestHeader> {
        let header = request_header(&self.port.cluster, self.port.heard(), secret);
        Some(pb::RequestHeader { session: session.0, sequence, pass_on, ..header })
    }

    /// Returns the message parts to send for a request.
    fn parts(&self, request: &impl Message) -> Vec<Bytes> {
        iter::once(encode(request)).chain(self.pass.clone()).chain(self.checked.clone()).collect()
    }

    pub fn pause(&self, backoff: &mut Backoff) -> u64 {
        let entropy = self.port.random(Rng::next_u64);
        u64::try_from(backoff.pause(entropy).as_nanos()).unwrap_or(MILLISECOND)
    }

    /// Returns a deadline for a request. It is usually late enough to outlast any crash, but occasionally
    /// short.
    pub fn patience(&self) -> u64 {
        let patience =
            if self.port.chance(4) { self.port.below(2000) as u64 * MILLISECOND } else { 300 * SECOND };
        self.port.now() + patience
    }

    /// Sends a request to one replica after another. `kept` is how long the leader may hold the request
    /// before it replies.
    async fn ask<T, F: Future<Output = Outcome<T>>>(
        &self,
        target: Target,
        kept: Duration,
        until: u64,
        attempt: impl Fn(NodeId, bool) -> F,
    ) -> Result<T, GaveUp> {
        let group = target.group();
        // Registry requests do not trigger a refresh, because the map comes from the registry.
        let renew = || {
            if group != GroupId::SHUCKLE {
                self.renew_soon();
            }
        };
        if self.port.now() > self.map.borrow().asked_at + MAP_AGE_MAX {
            renew();
        }
        let trail = &RefCell::new(RoutingTrace::default());
        let attempt = |address: Arc<str>, pass_on| {
            let detour = trail.borrow_mut().goes_to(&address);
            self.complaints.borrow_mut().extend(detour.map(|what| Check::Routing.violated(what)));
            let asked = node_at(&address).map(|node| attempt(node, pass_on));
            async move {
                match asked {
                    Some(asked) => self.watched(group, &address, asked.await, trail),
                    None => Outcome::Gone("not an address".to_owned()),
                }
            }
        };
        let strategy = Strategy::Hedged(ANOTHER_AFTER + kept);
        let question = Question {
            target,
            manner: strategy,
            until: Duration::from_nanos(until),
            renewal: Duration::ZERO,
        };
        let mut asking = pin!(ask(&self.port, question, renew, attempt));
        let answer = poll_fn(|context| {
            let answer = asking.as_mut().poll(context);
            self.go_on_renewing(context);
            answer
        });
        answer.await.map_err(|_| GaveUp)
    }

    /// Sends a request once. `judge` interprets the reply.
    async fn attempt<R: Message + Default, T>(
        &self,
        node: NodeId,
        rpc: Rpc,
        request: Vec<Bytes>,
        timeout: u64,
        judge: fn(R, &mut ClientClock, Duration) -> Option<Outcome<T>>,
    ) -> Outcome<T> {
        let reply = self.port.call(node, rpc, request, timeout).await.and_then(|parts| decode(&parts));
        let outcome = reply.and_then(|reply| self.port.clock(|clock, at| judge(reply, clock, at)));
        outcome.unwrap_or_else(|| Outcome::Gone("no answer".to_owned()))
    }

    /// Records the leader hint in a replica's reply. With [`Bug::LostHint`], the hint is then dropped.
    fn watched<T>(
        &self,
        group: GroupId,
        address: &Arc<str>,
        outcome: Outcome<T>,
        trail: &RefCell<RoutingTrace>,
    ) -> Outcome<T> {
        let (leader, words) = match outcome {
            Outcome::Elsewhere(Some(leader), words) => (leader, words),
            outcome => return outcome,
        };
        let hint = Arc::<str>::from(leader.as_str());
        let is_known = self.port.leaders(|leaders| leaders.names(group, &hint) && leaders.is_trusted(&hint));
        let mut trail = trail.borrow_mut();
        if is_known && hint != *address && !trail.asked.contains(&hint) {
            trail.next = Some(hint);
        }
        let is_lost = self.port.cluster.bug == Some(Bug::LostHint);
        Outcome::Elsewhere((!is_lost).then_some(leader), words)
    }

    /// Starts a background refresh of the map, unless one is already running.
    fn renew_soon(&self) {
        let mut renewing = self.renewing.borrow_mut();
        if renewing.is_none() {
            // Give the refresh its own slot, so that its requests do not touch this refresh.
            let calls = Calls { renewing: Rc::default(), ..self.clone() };
            *renewing = Some(Box::pin(async move {
                calls.refresh().await;
            }));
        }
    }

    fn go_on_renewing(&self, context: &mut Context<'_>) {
        let Some(mut renewing) = self.renewing.take() else { return };
        if renewing.as_mut().poll(context).is_pending() {
            *self.renewing.borrow_mut() = Some(renewing);
        }
    }

    /// Fetches the cluster map. Returns whether a new map was obtained.
    pub async fn refresh(&self) -> bool {
        let asked_at = self.port.now();
        let op = whole_map(false);
        let Ok(RegistryAnswer::Map(map)) = self.registry(op, asked_at + RENEW_TIMEOUT).await else {
            return false;
        };
        let mut known = self.map.borrow_mut();
        if asked_at < known.asked_at {
            // A later request has already returned a map.
            return true;
        }
        let now = Duration::from_nanos(self.port.now());
        // The client library gets only the routes. The rest of the map is for the janitor.
        let routes = eggs_shuckle_core::routes(&map);
        self.port.leaders(|leaders| leaders.follow(&routes, now));
        let service = |info: &pb::BlockServiceInfo| {
            Some((BlockServiceId(info.id), (node_at(&info.address)?, info.flags)))
        };
        *known = KnownMap {
            services: routes.block_services.iter().filter_map(service).collect(),
            disks: Disks::of(&map),
            grace_ns: (map.level >= LEVEL_PAST).then_some(map.grace_ns),
            level: map.level,
            asked_at,
            whole: map,
        };
        true
    }

    /// Retries a registry request until it is answered. Occasionally repeats a write as if its reply had been
    /// lost (RG-31).
    pub async fn registry(&self, op: RegistryOp, until: u64) -> Result<RegistryAnswer, GaveUp> {
        if !eggs_shuckle_core::is_write(&op) {
            return self.registry_in(NO_IDS, &op, until).await;
        }
        let is_remembered = self.registry_remembers();
        let lane = self.port.take_lane();
        let ids = (lane.session, lane.sequence);
        let answer = self.registry_in(ids, &op, until).await?;
        // Skip rejections, which may not have been logged.
        if is_remembered && !matches!(answer, RegistryAnswer::Error(_)) && self.port.chance(REGISTRY_REPEATED)
        {
            // Let other clients write in the meantime.
            self.port.sleep(self.port.below(500) as u64 * MILLISECOND).await;
            if let Ok(again) = self.registry_in(ids, &op, self.port.now() + CALL_TIMEOUT).await
                && again != answer
            {
                let what = format!("{op:?} was answered {answer:?}, and again {again:?}");
                self.complaints.borrow_mut().push(Check::Retries.violated(what));
            }
        }
        self.port.answered(lane);
        Ok(answer)
    }

    /// Whether the registry is known to give a repeated write its first answer.
    pub fn registry_remembers(&self) -> bool {
        self.map.borrow().level >= LEVEL_PLACEHOLDERS
    }

    async fn registry_in(&self, ids: Ids, op: &RegistryOp, until: u64) -> Result<RegistryAnswer, GaveUp> {
        let attempt = |node: NodeId, pass_on| async move {
            let header = self.header(ids, pass_on, op.needs().secret);
            let request = self.parts(&pb::RegistryRequest { header, op: Some(op.clone()) });
            self.attempt(node, Rpc::Registry, request, CALL_TIMEOUT, replies::of_registry).await
        };
        let answer = self.ask(Target::Leader(GroupId::SHUCKLE), Duration::ZERO, until, attempt).await?;
        Ok(answer.unwrap_or_else(RegistryAnswer::Error))
    }

    /// Asks the registry to decommission disks. The next map shows whether the request arrived.
    pub async fn decommission(&self, disks: &[BlockServiceId], is_write_off: bool) {
        let block_services = disks.iter().map(|disk| disk.0).collect();
        let set = eggs_proto::flags::DECOMMISSIONED;
        let op = RegistryOp::SetFlags(pb::SetFlags { block_services, set, clear: 0, is_write_off });
        let _ = self.registry(op, self.port.now() + CALL_TIMEOUT).await;
    }

    /// Returns a new client once the cluster has everything that it needs.
    pub async fn join(port: Port) -> Calls {
        let calls = Calls::new(port);
        loop {
            calls.refresh().await;
            let mut groups = calls.port.cluster.shards().map(GroupId::from).chain([GroupId::CROSSDIR]);
            let is_known = |group| calls.port.leaders(|leaders| !leaders.members(group).is_empty());
            if calls.map.borrow().services.len() >= 6 && groups.all(is_known) {
                return calls;
            }
            calls.port.sleep(100 * MILLISECOND).await;
        }
    }

    pub fn readable(&self, service: BlockServiceId) -> bool {
        self.map.borrow().services.get(&service).is_some_and(|(_, flags)| flags::readable(*flags))
    }

    /// Returns the known replicas of a shard.
    pub fn replicas_of(&self, shard: ShardId) -> Vec<NodeId> {
        self.port.leaders(|leaders| {
            let members = leaders.members(shard.into()).iter();
            members.filter_map(|address| node_at(address)).collect()
        })
    }

    /// Sends one request to one replica. Returns `None` if the replica did not reply or is not the leader.
    pub async fn shard_at(&self, node: NodeId, shard: ShardId, op: ShardOp) -> Option<ShardAnswer> {
        let header = Some(request_header(&self.port.cluster, self.port.heard(), false));
        let request = pb::ShardRequest { header, shard: u32::from(shard.0), op: Some(op), share: None };
        let parts = self.port.call(node, Rpc::Shard, self.parts(&request), SHORT_TIMEOUT).await?;
        let reply = decode::<pb::ShardReply>(&parts)?;
        self.port.clock(|clock, at| clock.observe(Time(reply.header.map_or(0, |header| header.time)), at));
        reply.result.filter(|result| !matches!(result, ShardAnswer::Error(_)))
    }

    /// Occasionally gives the client a stale leader for the shard.
    fn pick_stale_leader(&self, shard: ShardId) {
        if !self.port.chance(ASTRAY) {
            return;
        }
        let group = GroupId::from(shard);
        let now = Duration::from_nanos(self.port.now());
        let replicas = self.port.leaders(|leaders| leaders.members(group).to_vec());
        if !replicas.is_empty() {
            let any = &replicas[self.port.below(replicas.len())];
            self.port.leaders(|leaders| leaders.learn(group, any, now));
        }
    }

    /// Sends a request through this client's read delegations if it has any, or else directly to the shard.
    async fn shard(
        &self,
        shard: ShardId,
        op: ShardOp,
        ids: Ids,
        until: u64,
    ) -> Answered<ShardAnswer, ShardError> {
        if let Some(reader) = &self.reader {
            return Box::pin(reader.send(self, (shard, op), ids, until)).await;
        }
        let answer = self.shard_as_is(shard, (op, None), ids, until).await?;
        Ok(answer.map(|(answer, _)| answer))
    }

    /// Retries a shard request until it is answered. Transient errors do not count as answers.
    pub(super) async fn shard_as_is(
        &self,
        shard: ShardId,
        (op, share): (ShardOp, Option<pb::Share>),
        ids: Ids,
        until: u64,
    ) -> Answered<(ShardAnswer, Option<pb::Shared>), ShardError> {
        let judge = |mut reply: pb::ShardReply, clock: &mut ClientClock, at| {
            let shared = reply.shared.take();
            let outcome = replies::of_shard(reply, clock, at)?;
            Some(outcome.map(|answer| answer.map(|answer| (answer, shared))))
        };
        let kept = op.kept_for();
        let timeout = CALL_TIMEOUT + kept.as_nanos() as u64;
        loop {
            let attempt = async |node, pass_on| {
                let header = self.header(ids, pass_on, self.secret);
                let request = pb::ShardRequest {
                    header,
                    shard: u32::from(shard.0),
                    op: Some(op.clone()),
                    share: share.clone(),
                };
                self.attempt(node, Rpc::Shard, self.parts(&request), timeout, judge).await
            };
            let answer = self.ask(Target::of(shard, &op), kept, until, attempt).await?;
            match answer.map_err(|error| ShardError::from_code(error.code).unwrap_or(ShardError::Internal)) {
                Err(ShardError::NoSpace) => self.wait_for_space(self.shard_adds(&op), &op, until).await?,
                answer => return Ok(answer),
            }
        }
    }

    /// Sends a read-only request to a shard.
    pub async fn read(&self, shard: ShardId, op: ShardOp, until: u64) -> Answered<ShardAnswer, ShardError> {
        self.pick_stale_leader(shard);
        self.shard(shard, op, NO_IDS, until).await
    }

    /// Returns whether a shard may reject the request for lack of space.
    fn shard_adds(&self, op: &ShardOp) -> bool {
        let ShardOp::Write(write) = op else { return false };
        !self.secret && write.ops.iter().filter_map(|op| op.op.as_ref()).any(pb::write_op::Op::needs_room)
    }

    /// Waits before retrying a request that was rejected because a disk is full. Records a violation unless
    /// the request `adds` data.
    async fn wait_for_space(&self, adds: bool, op: &impl Debug, until: u64) -> Result<(), GaveUp> {
        if !adds {
            self.complaints.borrow_mut().push(
                Check::FullDisk.violated(format!("{op:?} needs no room, and was refused for lack of it")),
            );
        }
        self.port.sleep(NO_SPACE_PAUSE).await;
        if self.port.now() < until { Ok(()) } else { Err(GaveUp) }
    }

    /// Retries a write until each operation has a result. `Locked` and similar errors are retried as new
    /// requests.
    pub async fn write(
        &self,
        shard: ShardId,
        ops: Vec<pb::write_op::Op>,
        until: u64,
    ) -> Result<Vec<pb::WriteResult>, GaveUp> {
        let mut backoff = Backoff::default();
        let ops: Vec<pb::WriteOp> = ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect();
        loop {
            let results = self.write_once(shard, &ops, until).await?;
            // Only whole requests are retried here, and the operations that succeeded in a request stay
            // applied.
            let later =
                |result: &pb::WriteResult| refusal(result).is_some_and(|error| error.retry() != Retry::Never);
            if ops.len() > 1 || !results.iter().any(later) {
                return Ok(results);
            }
            let pause = self.pause(&mut backoff);
            if self.port.now() + pause >= until {
                // The shard did reply, so the write is known not to have happened.
                return Ok(results);
            }
            self.port.sleep(pause).await;
        }
    }

    /// Sends a write with its token and queue. If the whole request is rejected, that error is returned for
    /// each operation.
    pub async fn write_as_is(
        &self,
        shard: ShardId,
        write: pb::Write,
        until: u64,
    ) -> Result<Vec<pb::WriteResult>, GaveUp> {
        let lane = self.port.take_lane();
        let results = self.write_in_session(shard, write, (lane.session, lane.sequence), until).await?;
        self.port.answered(lane);
        Ok(results)
    }

    /// Like [`Calls::write_as_is`], with the caller's session and sequence number.
    pub(super) async fn write_in_session(
        &self,
        shard: ShardId,
        write: pb::Write,
        ids: Ids,
        until: u64,
    ) -> Result<Vec<pb::WriteResult>, GaveUp> {
        let count = write.ops.len();
        let answer = self.shard(shard, ShardOp::Write(write), ids, until).await?;
        let error = match answer {
            Ok(ShardAnswer::Write(reply)) => return Ok(reply.results),
            Ok(_) => ShardError::Internal,
            Err(error) => error,
        };
        Ok(vec![
            pb::WriteResult { result: Some(pb::write_result::Result::Error(error.into())), time: 0 };
            count
        ])
    }

    /// Sends one write and returns its results, even if they are transient errors. If the whole request is
    /// rejected, the results have no time.
    pub async fn write_once(
        &self,
        shard: ShardId,
        ops: &[pb::WriteOp],
        until: u64,
    ) -> Result<Vec<pb::WriteResult>, GaveUp> {
        let write = ShardOp::Write(pb::Write { ops: ops.to_vec(), ..Default::default() });
        let lane = self.port.take_lane();
        let ids = (lane.session, lane.sequence);
        // An abandoned write may still be in flight, so its session and sequence numbers are not reused.
        let answer = self.shard(shard, write, ids, until).await?;
        if let Ok(ShardAnswer::Write(reply)) = &answer {
            self.again(shard, ops, ids, &reply.results).await;
        }
        self.port.answered(lane);
        match answer {
            Ok(ShardAnswer::Write(reply)) => Ok(reply.results),
            Ok(_) => Err(GaveUp),
            Err(error) => {
                let result = Some(pb::write_result::Result::Error(error.bare()));
                Ok(vec![pb::WriteResult { result, time: 0 }; ops.len()])
            }
        }
    }

    /// Occasionally repeats an answered call and checks that it gets the same reply.
    async fn again(&self, shard: ShardId, ops: &[pb::WriteOp], ids: Ids, first: &[pb::WriteResult]) {
        let eden =
            |result: &pb::WriteResult| matches!(result.result, Some(pb::write_result::Result::Eden(_)));
        // Skip replies that place blocks, because their certificates are signed again each time.
        if !self.port.chance(REPEATED) || first.iter().any(eden) {
            return;
        }
        let write = ShardOp::Write(pb::Write { ops: ops.to_vec(), ..Default::default() });
        let until = self.port.now() + 20 * SECOND;
        match self.shard_as_is(shard, (write, None), ids, until).await {
            Ok(Ok((ShardAnswer::Write(reply), _))) if logged(&reply.results) == logged(first) => {}
            Err(GaveUp) => {}
            other => {
                let what = format!("{ops:?} of shard {shard} was answered {first:?}, and again {other:?}");
                self.complaints.borrow_mut().push(Check::Retries.violated(what));
            }
        }
    }

    /// Returns the state of a name locked by a move or an exchange, as of `at` (or now, if `at` is `None`).
    /// Returns `None` if the transaction has finished, in which case the caller should read the name again.
    pub async fn fate(
        &self,
        transaction: u64,
        at: Option<Time>,
        until: u64,
    ) -> Result<Option<LockedNameState>, GaveUp> {
        let op = CrossdirOp::ResolveMove(pb::ResolveMove { transaction });
        match self.crossdir_in(NO_IDS, &op, until).await? {
            Ok(CrossdirAnswer::ResolveMove(reply)) => {
                let by_then = at.is_none_or(|at| reply.moved_at <= at.0);
                let target = reply.target;
                let exchanged_at = reply.moved_at;
                Ok(match reply.outcome() {
                    pb::MoveOutcome::MoveOver => None,
                    pb::MoveOutcome::MoveMade if by_then => Some(LockedNameState::Gone),
                    pb::MoveOutcome::MoveExchanged if by_then => {
                        Some(LockedNameState::Leads(pb::Exchanged { transaction, target, exchanged_at }))
                    }
                    _ => Some(LockedNameState::There),
                })
            }
            other => {
                self.complaints
                    .borrow_mut()
                    .push(Check::Answers.violated(format!("a move was resolved with {other:?}")));
                Err(GaveUp)
            }
        }
    }

    /// Returns the coordinator's unfinished transactions.
    pub async fn transactions(&self, until: u64) -> Result<Vec<pb::TransactionInfo>, GaveUp> {
        let op = CrossdirOp::ListTransactions(pb::ListTransactions {});
        match self.crossdir_in(NO_IDS, &op, until).await? {
            Ok(CrossdirAnswer::ListTransactions(reply)) => Ok(reply.transactions),
            _ => Err(GaveUp),
        }
    }

    pub async fn read_transaction_log(
        &self,
        op: pb::ReadLog,
        until: u64,
    ) -> Answered<CrossdirAnswer, CrossdirError> {
        self.crossdir_in(NO_IDS, &CrossdirOp::ReadLog(op), until).await
    }

    /// Resolves a listing entry that may be locked by a move. Returns `None` if the entry does not exist.
    pub async fn settled(
        &self,
        entry: pb::Entry,
        directory: u64,
        at: u64,
        until: u64,
    ) -> Result<Option<pb::Entry>, GaveUp> {
        if entry.locked_by == 0 || self.port.cluster.bug == Some(Bug::UnresolvedMoves) {
            return Ok(Some(entry));
        }
        let instant = (at != 0).then_some(Time(at));
        let target = match self.fate(entry.locked_by, instant, until).await? {
            Some(LockedNameState::There) => return Ok((at == 0 || !entry.placeholder).then_some(entry)),
            Some(LockedNameState::Gone) => return Ok(None),
            Some(LockedNameState::Leads(known)) => known.target,
            None => {
                let components = vec![entry.name.clone()];
                let walk = pb::Walk { start: directory, components, at, ..pb::Walk::default() };
                match self.walk(walk, until).await? {
                    Ok(ShardAnswer::Walk(reply)) => match reply.stopped {
                        None => reply.inode,
                        // The entry has just been purged, so its former target can no longer be determined.
                        Some(error) if error.code == ShardError::Collected.code() => return Err(GaveUp),
                        Some(_) => return Ok(None),
                    },
                    _ => return Ok(None),
                }
            }
        };
        Ok(Some(pb::Entry { target, ..entry }))
    }

    /// Walks a path, asking the coordinator for the outcome of each move that it encounters.
    pub async fn walk(&self, mut walk: pb::Walk, until: u64) -> Answered<ShardAnswer, ShardError> {
        let at = (walk.at != 0).then_some(Time(walk.at));
        loop {
            let shard = eggs_proto::InodeId(walk.start).shard();
            let answer = self.read(shard, ShardOp::Walk(walk.clone()), until).await?;
            let Ok(ShardAnswer::Walk(pb::WalkReply { locked_by, .. })) = answer else { return Ok(answer) };
            if locked_by == 0 || self.port.cluster.bug == Some(Bug::UnresolvedMoves) {
                return Ok(answer);
            }
            match self.fate(locked_by, at, until).await? {
                Some(LockedNameState::Gone) => walk.moved.push(locked_by),
                Some(LockedNameState::There) => walk.not_moved.push(locked_by),
                Some(LockedNameState::Leads(known)) => walk.exchanged.push(known),
                None => self.port.sleep(5 * MILLISECOND).await,
            }
        }
    }

    /// Retries a coordinator request until it is answered.
    pub async fn crossdir(&self, op: CrossdirOp, until: u64) -> Answered<CrossdirAnswer, CrossdirError> {
        let lane = self.port.take_lane();
        let ids = (lane.session, lane.sequence);
        let answer = self.crossdir_in(ids, &op, until).await?;
        if self.port.chance(REPEATED) {
            let until = self.port.now() + 20 * SECOND;
            if let Ok(again) = self.crossdir_in(ids, &op, until).await
                && again != answer
            {
                let what = format!("{op:?} was answered {answer:?}, and again {again:?}");
                self.complaints.borrow_mut().push(Check::Retries.violated(what));
            }
        }
        self.port.answered(lane);
        Ok(answer)
    }

    /// Returns the placement hint for new directories. The shards' hint is only an optimisation, so it is
    /// omitted half of the time.
    fn placing(&self) -> pb::Placing {
        if self.port.chance(50) { pb::Placing::Spreads } else { pb::Placing::Unknown }
    }

    async fn crossdir_in(
        &self,
        ids: Ids,
        op: &CrossdirOp,
        until: u64,
    ) -> Answered<CrossdirAnswer, CrossdirError> {
        let adds =
            matches!(op, CrossdirOp::Mkdir(_) | CrossdirOp::MkdirPath(_) | CrossdirOp::UndeleteInode(_));
        let known =
            |error: pb::Error| CrossdirError::from_code(error.code).unwrap_or(CrossdirError::Internal);
        loop {
            let attempt = |node: NodeId, pass_on| async move {
                let header = self.header(ids, pass_on, matches!(op, CrossdirOp::ReadLog(_)));
                let placing = self.placing().into();
                let request = self.parts(&pb::CrossdirRequest { header, op: Some(op.clone()), placing });
                self.attempt(node, Rpc::Crossdir, request, TRANSACTION_TIMEOUT, replies::of_crossdir).await
            };
            match self
                .ask(Target::Leader(GroupId::CROSSDIR), Duration::ZERO, until, attempt)
                .await?
                .map_err(known)
            {
                Err(CrossdirError::NoSpace) => self.wait_for_space(adds, op, until).await?,
                answer => return Ok(answer),
            }
        }
    }
}

/// Returns the results without the fields that the leader adds.
fn logged(results: &[pb::WriteResult]) -> Vec<pb::WriteResult> {
    let mut results = results.to_vec();
    for result in &mut results {
        if let Some(pb::write_result::Result::LocalMkdir(made)) = &mut result.result {
            made.set_placing(pb::Placing::Unknown);
        }
    }
    results
}

/// Returns the error with which an operation was rejected, if any.
pub(crate) fn refusal(result: &pb::WriteResult) -> Option<ShardError> {
    match &result.result {
        Some(pb::write_result::Result::Error(error)) => {
            Some(ShardError::from_code(error.code).unwrap_or(ShardError::Internal))
        }
        _ => None,
    }
}
