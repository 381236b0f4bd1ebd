//! Requests as the client library makes them: [`ask`], the loop that ships, finds the replica that can
//! answer. Only the transport is another one, and [`Trail`] watches it.
//!
//! Now and then a call that was answered is made once more: its answer must be the first one.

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
use rand::RngCore;

use super::Task;
use super::port::Port;
use super::probing::Probes;
use super::shared_holds::Reader;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, NodeId, Rpc, SECOND};
use crate::nodes::{decode, encode, node_at, request_header, whole_map};
use crate::violation::{Check, Violation};

/// A connection that loses a message is noticed after a while, and closed.
const CALL_TIMEOUT: u64 = SECOND;
const SHORT_TIMEOUT: u64 = 200 * MILLISECOND;
/// Calls of the coordinator wait for a whole transaction.
const TRANSACTION_TIMEOUT: u64 = 5 * SECOND;
/// While a replica is silent for this long, another one is asked too.
const ANOTHER_AFTER: Duration = Duration::from_millis(500);
/// A map older than this is renewed beside the next request.
const MAP_AGE_MAX: u64 = 5 * SECOND;
const RENEW_TIMEOUT: u64 = 3 * SECOND;
/// Between two tries of what a full disk has refused.
const ROOM_PAUSE: u64 = 200 * MILLISECOND;

/// The session and the sequence number of a write.
pub(super) type Ids = (SessionId, u64);
pub(super) const NO_IDS: Ids = (SessionId(0), 0);

/// The client gave up: nothing is known of what it asked for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GaveUp;

/// What a service has answered, or why it has refused.
pub(super) type Answered<T, E> = Result<Result<T, E>, GaveUp>;

/// What a locked name is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fate {
    There,
    Gone,
    /// To something else, since then.
    Leads(pb::Exchanged),
}

/// In percent: reads that go to any replica first, as those of clients that were away for long do.
const ASTRAY: u32 = 8;
/// In percent: answered calls that are made again.
const REPEATED: u32 = 6;
/// The same for writes of the registry, which are few.
const REGISTRY_REPEATED: u32 = 30;

/// Where the disks are, and what else the registry last told. The port knows where the groups are.
#[derive(Debug, Default)]
pub(crate) struct KnownMap {
    pub services: BTreeMap<BlockServiceId, (NodeId, u32)>,
    pub disks: Disks,
    /// For the janitor.
    pub whole: pb::ClusterMapReply,
    /// How long everything stays after its death, once the past is collected.
    pub grace_ns: Option<u64>,
    /// What the cluster has switched to.
    pub level: u32,
    /// When the map was asked for.
    asked_at: u64,
}

/// What the replicas have said to one request, as the network saw it: hints are followed (CL-17).
#[derive(Default)]
struct Trail {
    asked: BTreeSet<Arc<str>>,
    /// The replica that must be asked next.
    next: Option<Arc<str>>,
}

impl Trail {
    /// A request goes to an address. What is wrong with that.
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
    /// Answers that are not the first ones, and requests that went the wrong way.
    pub complaints: Rc<RefCell<Vec<Violation>>>,
    pub(super) probes: Rc<RefCell<Probes>>,
    pub(super) reservations: Rc<RefCell<Reservations>>,
    /// Of each span that was written: how long its blocks took, and whether some were moved from a silent
    /// host.
    pub waits: Rc<RefCell<Vec<(u64, bool)>>>,
    /// It has the cluster's secret, as the janitor does.
    pub secret: bool,
    /// Its files have the policy `spill`, and some have `block=CLOUD`.
    pub writes_to_bucket: bool,
    /// Its shared holds, through which its requests to shards pass.
    pub(super) reader: Option<Rc<Reader>>,
    /// The pass that it shows, if it has a login.
    pass: Option<Bytes>,
    /// The registry's answer about its purges, which follows the pass (`stealing`).
    checked: Option<Bytes>,
    /// The renewal of the map that runs beside the requests.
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

    /// The same, with the cluster's secret.
    pub fn with_secret(&self) -> Calls {
        Calls { secret: true, ..self.clone() }
    }

    /// The same, as another client that has no shared holds.
    pub fn without_reader(&self) -> Calls {
        Calls { reader: None, ..self.clone() }
    }

    /// The same, as the user of a pass.
    pub fn with_pass(&self, pass: String) -> Calls {
        Calls { pass: Some(pass.into()), ..self.clone() }
    }

    /// The same, with the registry's answer about its purges.
    pub fn with_check(&self, checked: &pb::PurgeCheck) -> Calls {
        Calls { checked: Some(encode(checked)), ..self.clone() }
    }

    /// The header of one attempt.
    fn header(&self, (session, sequence): Ids, pass_on: bool, secret: bool) -> Option<pb::RequestHeader> {
        let header = request_header(&self.port.cluster, self.port.heard(), secret);
        Some(pb::RequestHeader { session: session.0, sequence, pass_on, ..header })
    }

    /// What is sent for a request.
    fn parts(&self, request: &impl Message) -> Vec<Bytes> {
        iter::once(encode(request)).chain(self.pass.clone()).chain(self.checked.clone()).collect()
    }

    pub fn pause(&self, backoff: &mut Backoff) -> u64 {
        let entropy = self.port.random(RngCore::next_u64);
        u64::try_from(backoff.pause(entropy).as_nanos()).unwrap_or(MILLISECOND)
    }

    /// How long this client will try: mostly long enough for any crash, sometimes not.
    pub fn patience(&self) -> u64 {
        let patience =
            if self.port.chance(4) { self.port.below(2000) as u64 * MILLISECOND } else { 300 * SECOND };
        self.port.now() + patience
    }

    /// Sends a request to one replica after another. It may be `kept` by the leader.
    async fn ask<T, F: Future<Output = Outcome<T>>>(
        &self,
        target: Target,
        kept: Duration,
        until: u64,
        attempt: impl Fn(NodeId, bool) -> F,
    ) -> Result<T, GaveUp> {
        let group = target.group();
        // The registry is where maps come from.
        let renew = || {
            if group != GroupId::SHUCKLE {
                self.renew_soon();
            }
        };
        if self.port.now() > self.map.borrow().asked_at + MAP_AGE_MAX {
            renew();
        }
        let trail = &RefCell::new(Trail::default());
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

    /// Sends a request once. `judge` says what its reply means.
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

    /// Notes where a replica has sent the request. [`Bug::LostHint`]: what it has said gets lost after that.
    fn watched<T>(
        &self,
        group: GroupId,
        address: &Arc<str>,
        outcome: Outcome<T>,
        trail: &RefCell<Trail>,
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

    /// Renews the map beside the requests, unless that is being done.
    fn renew_soon(&self) {
        let mut renewing = self.renewing.borrow_mut();
        if renewing.is_none() {
            // Its own requests renew nothing.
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

    /// Whether there is a new map.
    pub async fn refresh(&self) -> bool {
        let asked_at = self.port.now();
        let op = whole_map(false);
        let Ok(RegistryAnswer::Map(map)) = self.registry(op, asked_at + RENEW_TIMEOUT).await else {
            return false;
        };
        let mut known = self.map.borrow_mut();
        if asked_at < known.asked_at {
            // A later request was faster.
            return true;
        }
        let now = Duration::from_nanos(self.port.now());
        // All that the library has; the rest of the map is for the janitor.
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

    /// Asks the registry until it answers. Now and then a write is sent again, as if its answer had been lost
    /// (RG-31).
    pub async fn registry(&self, op: RegistryOp, until: u64) -> Result<RegistryAnswer, GaveUp> {
        if !eggs_shuckle_core::is_write(&op) {
            return self.registry_in(NO_IDS, &op, until).await;
        }
        let is_remembered = self.registry_remembers();
        let lane = self.port.take_lane();
        let ids = (lane.session, lane.sequence);
        let answer = self.registry_in(ids, &op, until).await?;
        // A refusal may not be in the log.
        if is_remembered && !matches!(answer, RegistryAnswer::Error(_)) && self.port.chance(REGISTRY_REPEATED)
        {
            // Others write meanwhile.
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

    /// Tells the registry; whether it was heard the next map shows.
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

    /// Where a shard is replicated, as far as known.
    pub fn replicas_of(&self, shard: ShardId) -> Vec<NodeId> {
        self.port.leaders(|leaders| {
            let members = leaders.members(shard.into()).iter();
            members.filter_map(|address| node_at(address)).collect()
        })
    }

    /// Asks one replica, once; `None`: it did not answer, or does not lead.
    pub async fn shard_at(&self, node: NodeId, shard: ShardId, op: ShardOp) -> Option<ShardAnswer> {
        let header = Some(request_header(&self.port.cluster, self.port.heard(), false));
        let request = pb::ShardRequest { header, shard: u32::from(shard.0), op: Some(op), share: None };
        let parts = self.port.call(node, Rpc::Shard, self.parts(&request), SHORT_TIMEOUT).await?;
        let reply = decode::<pb::ShardReply>(&parts)?;
        self.port.clock(|clock, at| clock.observe(Time(reply.header.map_or(0, |header| header.time)), at));
        reply.result.filter(|result| !matches!(result, ShardAnswer::Error(_)))
    }

    /// Now and then a client has an old idea of who leads.
    fn go_astray(&self, shard: ShardId) {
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

    /// Asks the shared holds of this client, if it has any, or the shard.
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

    /// Asks a shard until it answers. Errors that say "later" are not answers.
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
                Err(ShardError::NoSpace) => self.wait_for_room(self.shard_adds(&op), &op, until).await?,
                answer => return Ok(answer),
            }
        }
    }

    /// Asks a shard for something that changes nothing.
    pub async fn read(&self, shard: ShardId, op: ShardOp, until: u64) -> Answered<ShardAnswer, ShardError> {
        self.go_astray(shard);
        self.shard(shard, op, NO_IDS, until).await
    }

    /// Whether a shard may refuse the request for lack of room.
    fn shard_adds(&self, op: &ShardOp) -> bool {
        let ShardOp::Write(write) = op else { return false };
        !self.secret && write.ops.iter().filter_map(|op| op.op.as_ref()).any(pb::write_op::Op::needs_room)
    }

    /// Waits before repeating a request that a full disk has refused. Complains unless the request `adds`
    /// something.
    async fn wait_for_room(&self, adds: bool, op: &impl Debug, until: u64) -> Result<(), GaveUp> {
        if !adds {
            self.complaints.borrow_mut().push(
                Check::FullDisk.violated(format!("{op:?} needs no room, and was refused for lack of it")),
            );
        }
        self.port.sleep(ROOM_PAUSE).await;
        if self.port.now() < until { Ok(()) } else { Err(GaveUp) }
    }

    /// Writes until there is an answer for each operation; `Locked` and the like are asked again, anew.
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
            // Only whole requests are repeated here: what was done in one stays done.
            let later =
                |result: &pb::WriteResult| refusal(result).is_some_and(|error| error.retry() != Retry::Never);
            if ops.len() > 1 || !results.iter().any(later) {
                return Ok(results);
            }
            let pause = self.pause(&mut backoff);
            if self.port.now() + pause >= until {
                // It was answered: it did not happen.
                return Ok(results);
            }
            self.port.sleep(pause).await;
        }
    }

    /// A write with its token and queue. A refusal of the whole request is that of each operation.
    pub async fn write_as_is(
        &self,
        shard: ShardId,
        write: pb::Write,
        until: u64,
    ) -> Result<Vec<pb::WriteResult>, GaveUp> {
        let count = write.ops.len();
        let lane = self.port.take_lane();
        let answer = self.shard(shard, ShardOp::Write(write), (lane.session, lane.sequence), until).await?;
        self.port.answered(lane);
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

    /// One write, whatever it is answered. A refusal of the whole request has no time.
    pub async fn write_once(
        &self,
        shard: ShardId,
        ops: &[pb::WriteOp],
        until: u64,
    ) -> Result<Vec<pb::WriteResult>, GaveUp> {
        let write = ShardOp::Write(pb::Write { ops: ops.to_vec(), ..Default::default() });
        let lane = self.port.take_lane();
        let ids = (lane.session, lane.sequence);
        // A write that is given up may still be on its way: its numbers are not used again.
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

    /// Makes an answered call again, now and then: it must get its first answer.
    async fn again(&self, shard: ShardId, ops: &[pb::WriteOp], ids: Ids, first: &[pb::WriteResult]) {
        let eden =
            |result: &pb::WriteResult| matches!(result.result, Some(pb::write_result::Result::Eden(_)));
        // The certificates of placed blocks are signed anew each time.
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

    /// What a move or an exchange had made of the name that it locks by an instant (`None`: by now); `None`:
    /// it is over, look again.
    pub async fn fate(&self, transaction: u64, at: Option<Time>, until: u64) -> Result<Option<Fate>, GaveUp> {
        let op = CrossdirOp::ResolveMove(pb::ResolveMove { transaction });
        match self.crossdir_in(NO_IDS, &op, until).await? {
            Ok(CrossdirAnswer::ResolveMove(reply)) => {
                let by_then = at.is_none_or(|at| reply.moved_at <= at.0);
                let target = reply.target;
                let exchanged_at = reply.moved_at;
                Ok(match reply.outcome() {
                    pb::MoveOutcome::MoveOver => None,
                    pb::MoveOutcome::MoveMade if by_then => Some(Fate::Gone),
                    pb::MoveOutcome::MoveExchanged if by_then => {
                        Some(Fate::Leads(pb::Exchanged { transaction, target, exchanged_at }))
                    }
                    _ => Some(Fate::There),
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

    /// What the coordinator has not finished.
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

    /// What an entry of a listing is, which may be locked by a move; `None`: it is not there.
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
            Some(Fate::There) => return Ok((at == 0 || !entry.placeholder).then_some(entry)),
            Some(Fate::Gone) => return Ok(None),
            Some(Fate::Leads(known)) => known.target,
            None => {
                let components = vec![entry.name.clone()];
                let walk = pb::Walk { start: directory, components, at, ..pb::Walk::default() };
                match self.walk(walk, until).await? {
                    Ok(ShardAnswer::Walk(reply)) => match reply.stopped {
                        None => reply.inode,
                        // It was purged a moment ago: nobody says any more what had the name.
                        Some(error) if error.code == ShardError::Collected.code() => return Err(GaveUp),
                        Some(_) => return Ok(None),
                    },
                    _ => return Ok(None),
                }
            }
        };
        Ok(Some(pb::Entry { target, ..entry }))
    }

    /// Walks, asking what became of the moves it meets.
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
                Some(Fate::Gone) => walk.moved.push(locked_by),
                Some(Fate::There) => walk.not_moved.push(locked_by),
                Some(Fate::Leads(known)) => walk.exchanged.push(known),
                None => self.port.sleep(5 * MILLISECOND).await,
            }
        }
    }

    /// Asks the coordinator until it answers.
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

    /// What the shards say of where new directories go only makes things faster: half of the clients do not
    /// pass it on.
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
                Err(CrossdirError::NoSpace) => self.wait_for_room(adds, op, until).await?,
                answer => return Ok(answer),
            }
        }
    }
}

/// Results without what the leader adds to them.
fn logged(results: &[pb::WriteResult]) -> Vec<pb::WriteResult> {
    let mut results = results.to_vec();
    for result in &mut results {
        if let Some(pb::write_result::Result::LocalMkdir(made)) = &mut result.result {
            made.set_placing(pb::Placing::Unknown);
        }
    }
    results
}

/// Why an operation was refused.
pub(crate) fn refusal(result: &pb::WriteResult) -> Option<ShardError> {
    match &result.result {
        Some(pb::write_result::Result::Error(error)) => {
            Some(ShardError::from_code(error.code).unwrap_or(ShardError::Internal))
        }
        _ => None,
    }
}
