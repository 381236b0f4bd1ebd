//! The whole state of coordinator, shards and messages at one moment, and what can happen next.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use eggs_crossdir_core::{CrossdirMachine, Driver, Effect, Input, Output, Received, finished_not_retired};
use eggs_machine::Outcome;
use eggs_machine::group::Applied;
use eggs_proto::limits::LEVEL;
use eggs_proto::{InodeId, ServiceError, SessionId, ShardError, ShardId, Time, TransactionId, pb};
use eggs_shard_core::ShardMachine;
use pb::crossdir_command::Command;
use pb::crossdir_request::Op;
use prost::Message as _;

use super::canon::{self, Canon};
use super::{judge, local};
use crate::world::code;
use crate::world::tables::{Group, Shards};

pub const MS: u64 = 1_000_000;
/// Times begin here. [`canon`] recognises a time by this range of numbers: inodes are above it, all other
/// numbers below.
pub const BEGINNING: u64 = 1_000_000_000 * MS;

/// Something that can happen next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The call is logged, or its shard executes it.
    Begin(usize),
    /// A message arrives: a shard executes a request, or an answer or an applied proposal reaches the driver.
    Deliver(usize),
    /// A request or reply is lost.
    Lose(usize),
    /// The driver's next timer fires.
    Tick,
    /// The driver crashes. Replies in flight are lost, and requests and proposals arrive late.
    Crash,
    /// Another driver takes over. The log then ignores clearances and ends that the old driver proposed.
    TakeOver,
}

/// Limits on what can happen in one run.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub struct Bounds {
    pub crashes: u32,
    pub losses: u32,
    /// Timers up to this length, in milliseconds, may also fire while messages are in flight. This lets ends
    /// be recorded, and with a higher value lets transactions be forgotten, while others are still running.
    pub hasty_ms: u64,
    /// Whether to reduce the number of states. Retrying a step that a shard remembers has no effect, so such
    /// retries are delivered at only one moment: immediately for the current driver, and at the end, when
    /// everything is forgotten, for a crashed driver ([`State::come_too_late`]). Proposals from a replaced
    /// driver are delivered immediately.
    pub brief: bool,
    /// Whether a replaced driver keeps running alongside the new one, without learning anything more from the
    /// log.
    pub lives_on: bool,
    /// Whether the calls begin in their order.
    pub in_order: bool,
}

/// A call of a client.
#[derive(Debug, Clone)]
pub struct Call {
    pub op: Op,
    pub session: SessionId,
    /// The shard on which a mkdir makes its directory.
    pub shard: ShardId,
    /// Whether the call goes directly to a shard instead of the coordinator, when that shard has all its
    /// directories.
    pub alone: bool,
    pub transaction: Option<TransactionId>,
    pub answer: Option<pb::CrossdirReply>,
    /// The calls that were answered before this one began.
    pub after: Vec<usize>,
}

impl Call {
    fn has_begun(&self) -> bool {
        self.transaction.is_some() || self.answer.is_some()
    }

    /// Returns the shard request, if a single shard handles the call.
    pub fn write(&self) -> Option<(ShardId, pb::WriteOp)> {
        local::write(&self.op, self.alone)
    }
}

#[derive(Debug, Clone)]
enum MessageBody {
    Request(Output),
    Reply(Input),
    Proposal(pb::CrossdirCommand),
}

#[derive(Debug, Clone)]
struct Message {
    what: MessageBody,
    /// Whether the message was sent by or to a replaced driver.
    stale: bool,
    /// The sender's clock. The receiver's clock is at least this late.
    clock: u64,
    text: Rc<str>,
    /// Whether the message is a request that would not change the shard's current state, or the reply to such
    /// a request.
    moot: bool,
}

impl Message {
    /// Returns whether the log must ignore this message because a replaced driver proposed it (XD-8).
    fn must_be_ignored(&self) -> bool {
        let MessageBody::Proposal(command) = &self.what else { return false };
        self.stale && !matches!(command.command, Some(Command::Retire(_)))
    }
}

/// A driver that can be cloned. A clone is recovered from the same rows and then replays the same inputs.
#[derive(Debug)]
struct CloneableDriver {
    driver: Driver,
    origin: Rc<(Rc<Group<CrossdirMachine>>, Time)>,
    inputs: Vec<Rc<(Input, Time)>>,
}

impl CloneableDriver {
    fn new(from: Rc<Group<CrossdirMachine>>, now: Time) -> (CloneableDriver, Vec<Output>) {
        let (driver, outputs) = Driver::recover(&from.table, now).unwrap();
        (CloneableDriver { driver, origin: Rc::new((from, now)), inputs: Vec::new() }, outputs)
    }

    fn step(&mut self, input: Input, now: Time) -> Vec<Output> {
        let outputs = self.driver.step(input.clone(), now);
        self.inputs.push(Rc::new((input, now)));
        outputs
    }
}

impl Clone for CloneableDriver {
    fn clone(&self) -> CloneableDriver {
        let (from, at) = &*self.origin;
        let (mut driver, _) = Driver::recover(&from.table, *at).unwrap();
        for inputs in &self.inputs {
            driver.step(inputs.0.clone(), inputs.1);
        }
        CloneableDriver { driver, origin: self.origin.clone(), inputs: self.inputs.clone() }
    }
}

#[derive(Debug, Clone)]
struct Replaced {
    driver: CloneableDriver,
    clock: u64,
    canon: Rc<(Canon, u64)>,
}

#[derive(Debug, Clone)]
pub struct State {
    pub coordinator: Rc<Group<CrossdirMachine>>,
    pub shards: Rc<Shards>,
    pub calls: Vec<Call>,
    pub left: Bounds,
    sessions: u64,
    crashed: bool,
    /// Whether the driver is dead and no other has taken over.
    down: bool,
    /// The replaced driver, if it continues.
    replaced: Option<Replaced>,
    driver: CloneableDriver,
    /// The normalised form of the driver at `now`.
    canon: Rc<(Canon, u64)>,
    now: u64,
    /// The clock of the driver's host. It is never behind the clock in any reply that the driver has
    /// received.
    clock: u64,
    messages: Vec<Message>,
    /// All requests that were sent in this run.
    pub sent: Vec<Rc<Output>>,
    coordinator_hash: u64,
    shard_hashes: BTreeMap<u8, u64>,
    /// Injected bug to test the checks: shards do not remember outcomes.
    pub forgetful: bool,
    /// Injected bug to test the checks: every directory appears to be in the root.
    pub blind: bool,
}

impl State {
    pub fn new(shards: impl IntoIterator<Item = ShardId>) -> State {
        let mut coordinator = Group::new(CrossdirMachine);
        coordinator.apply(BEGINNING, 0, 0, Driver::take_over().encode_to_vec());
        let coordinator = Rc::new(coordinator);
        let (driver, _) = CloneableDriver::new(coordinator.clone(), Time(BEGINNING));
        let shards: Shards =
            shards.into_iter().map(|shard| (shard.0, Group::new(ShardMachine { shard }))).collect();
        let mut state = State {
            coordinator,
            shards: Rc::new(shards),
            calls: Vec::new(),
            left: Bounds::default(),
            sessions: 0,
            crashed: false,
            down: false,
            replaced: None,
            canon: Rc::new(Canon::of(&driver.driver, BEGINNING)),
            driver,
            now: BEGINNING,
            clock: BEGINNING,
            messages: Vec::new(),
            sent: Vec::new(),
            coordinator_hash: 0,
            shard_hashes: BTreeMap::new(),
            forgetful: false,
            blind: false,
        };
        state.rehash();
        state
    }

    /// Updates the hashes after a change to the tables from outside.
    pub fn rehash(&mut self) {
        self.coordinator_hash = canon::of_coordinator(&self.coordinator);
        self.shard_hashes = self.shards.iter().map(|(&n, shard)| (n, canon::of_shard(shard))).collect();
    }

    /// Raises all shards to this build's protocol level.
    pub fn raise(&mut self) {
        Rc::make_mut(&mut self.shards).values_mut().for_each(Group::raise);
        self.rehash();
    }

    pub fn driver(&self) -> &Driver {
        &self.driver.driver
    }

    pub fn is_down(&self) -> bool {
        self.down
    }

    pub fn call(&mut self, op: Op, shard: ShardId, alone: bool) {
        self.sessions += 1;
        let session = SessionId(self.sessions);
        let call = Call { op, session, shard, alone, transaction: None, answer: None, after: Vec::new() };
        self.calls.push(call);
    }

    // ---- possible actions ----

    fn all_begun(&self) -> bool {
        self.calls.iter().all(Call::has_begun)
    }

    pub fn is_over(&self) -> bool {
        !self.down && self.all_begun() && self.messages.is_empty() && self.driver().is_idle()
    }

    /// All actions that can happen next and make a difference.
    pub fn actions(&self) -> Vec<Action> {
        if self.down {
            return self.actions_without_driver();
        }
        let mut actions = Vec::new();
        if self.left.brief
            && let Some(n) = self.messages.iter().position(|message| message.moot && !message.stale)
        {
            return vec![Action::Deliver(n)];
        }
        actions.extend(self.beginnings());
        // When all transactions are finished, the shards forget them independently, so one order stands for
        // all.
        let ending = self.all_begun() && self.driver().unfinished() == 0;
        let first = self.messages.iter().filter(|message| !message.stale).map(|message| &message.text).min();
        for (n, message) in self.messages.iter().enumerate() {
            let same = |other: &Message| other.text == message.text && other.stale == message.stale;
            let later = ending && !message.stale && Some(&message.text) != first;
            if later || self.messages[..n].iter().any(same) {
                continue;
            }
            actions.push(Action::Deliver(n));
            if self.left.losses > 0 && !message.stale && !matches!(message.what, MessageBody::Proposal(_)) {
                actions.push(Action::Lose(n));
            }
        }
        if let Some(at) = self.driver().next_deadline()
            && (first.is_none() || at.0 <= self.now + self.left.hasty_ms * MS)
        {
            actions.push(Action::Tick);
        }
        if self.left.crashes > 0 && !self.driver().is_idle() {
            actions.push(Action::Crash);
        }
        actions
    }

    fn beginnings(&self) -> impl Iterator<Item = Action> {
        let can_begin = |n: &usize| {
            let call = &self.calls[*n];
            let before = &self.calls[..*n];
            // The order of two identical calls makes no difference.
            let same = |other: &Call| other.op == call.op && other.alone == call.alone;
            let waits = before.iter().any(|other| !other.has_begun() && (self.left.in_order || same(other)));
            // A call that is blocked by a lock is retried by its client, so it begins later.
            let locked = || call.write().is_some_and(|write| self.try_write(write).is_none());
            !call.has_begun() && !waits && !locked()
        };
        (0..self.calls.len()).filter(can_begin).map(Action::Begin)
    }

    /// While there is no driver, only proposals matter. The next driver is made from the log, so everything
    /// else can just as well happen after it is made or before the old one died.
    fn actions_without_driver(&self) -> Vec<Action> {
        let mut actions = vec![Action::TakeOver];
        for (n, message) in self.messages.iter().enumerate() {
            let same = |other: &Message| other.text == message.text;
            if matches!(message.what, MessageBody::Proposal(_)) && !self.messages[..n].iter().any(same) {
                actions.push(Action::Deliver(n));
            }
        }
        actions
    }

    /// The message or call of an action, as text for the trace.
    pub fn describe(&self, action: Action) -> Rc<str> {
        match action {
            Action::Begin(n) => format!("{:?}", self.calls[n].op).into(),
            Action::Deliver(n) | Action::Lose(n) => self.messages[n].text.clone(),
            Action::Tick | Action::Crash | Action::TakeOver => Rc::default(),
        }
    }

    /// A hash that is equal for states that continue in the same way.
    pub fn hash(&self) -> u64 {
        let (canon, driver) = &*self.canon;
        let mut text = String::new();
        let hash_message = |message: &Message| {
            text.clear();
            let replaced = self.replaced.as_ref().filter(|_| message.stale).map(|replaced| &replaced.canon.0);
            replaced.unwrap_or(canon).rewrite(&message.text, &mut text);
            (canon::hash(text.as_bytes()), message.stale)
        };
        let mut messages: Vec<(u64, bool)> = self.messages.iter().map(hash_message).collect();
        messages.sort_unstable();
        let mut hasher = DefaultHasher::new();
        self.replaced.as_ref().map(|replaced| replaced.canon.1).hash(&mut hasher);
        (driver, self.down, messages, self.left, self.coordinator_hash, &self.shard_hashes).hash(&mut hasher);
        for call in &self.calls {
            let answer = call.answer.as_ref().map(code);
            (call.transaction.map(|transaction| transaction.0), answer, &call.after).hash(&mut hasher);
        }
        hasher.finish()
    }

    // ---- performing actions ----

    pub fn act(&mut self, action: Action) {
        match action {
            Action::Begin(n) => self.begin(n),
            Action::Deliver(n) => {
                let message = self.messages.remove(n);
                self.deliver(message);
            }
            Action::Lose(n) => {
                self.left.losses -= 1;
                self.messages.remove(n);
            }
            Action::Tick => {
                let at = self.driver().next_deadline().expect("a timer");
                self.now = self.now.max(at.0);
                self.input(Input::Tick);
            }
            Action::Crash => self.crash(),
            Action::TakeOver => self.take_over(),
        }
    }

    fn begin(&mut self, n: usize) {
        let answered = |n: &usize| self.calls[*n].answer.is_some();
        self.calls[n].after = (0..self.calls.len()).filter(answered).collect();
        let call = &self.calls[n];
        if let Some(write) = call.write() {
            return self.write(n, write);
        }
        let session = call.session;
        let command = eggs_crossdir_core::prepare(
            &self.coordinator.table,
            &call.op,
            session,
            1,
            LEVEL,
            Some(call.shard),
        )
        .unwrap();
        let outcome = self.log(session, command);
        let accepted = pb::TransactionAccepted::decode(outcome.reply).unwrap();
        assert_eq!(accepted.error, None);
        self.calls[n].transaction = Some(TransactionId(accepted.transaction));
        for effect in outcome.effects {
            self.input(Input::Effect(effect));
        }
    }

    /// Returns the shard's state after the write and its reply, or `None` if a lock blocks the write.
    fn try_write(
        &self,
        (shard, op): (ShardId, pb::WriteOp),
    ) -> Option<(Group<ShardMachine>, pb::WriteResult)> {
        let mut group = self.shards[&shard.0].clone();
        let result = group.write(self.now, op, &mut || unreachable!("nothing is left to chance"));
        let locked = ShardError::Locked.code();
        let is_locked =
            matches!(&result.result, Some(pb::write_result::Result::Error(error)) if error.code == locked);
        (!is_locked).then_some((group, result))
    }

    /// Runs a call that a shard handles without the coordinator.
    fn write(&mut self, n: usize, write: (ShardId, pb::WriteOp)) {
        let shard = write.0;
        let (group, result) = self.try_write(write).expect("what is locked has not begun");
        self.shard_hashes.insert(shard.0, canon::of_shard(&group));
        Rc::make_mut(&mut self.shards).insert(shard.0, group);
        self.find_moot(shard);
        let answer = local::answer(&self.calls[n].op, &result);
        judge::local_answer(self, n, &answer);
        self.calls[n].answer = Some(answer);
    }

    /// Logs a command. Session 0 means no session.
    fn log(&mut self, session: SessionId, command: pb::CrossdirCommand) -> Outcome<Effect> {
        let coordinator = Rc::make_mut(&mut self.coordinator);
        let applied = coordinator.apply(self.now, session.0, 1, command.encode_to_vec());
        self.coordinator_hash = canon::of_coordinator(&self.coordinator);
        match applied {
            Applied::Ran(outcome) => outcome,
            other => panic!("a call is begun once: {other:?}"),
        }
    }

    fn deliver(&mut self, message: Message) {
        match message.what.clone() {
            MessageBody::Request(Output::SendWrite { shard, op, tag }) => {
                judge::forgetting(&self.coordinator, &op);
                let group =
                    Rc::make_mut(&mut self.shards).get_mut(&shard.0).expect("a shard of the scenario");
                if self.forgetful {
                    forget_everything(group);
                }
                let mut none = || unreachable!("steps leave nothing to chance");
                let result = group.write(message.clock, op, &mut none);
                let clock = group.clock();
                self.shard_hashes.insert(shard.0, canon::of_shard(group));
                self.find_moot(shard);
                let received = Received::Answer(result);
                self.reply(Input::Write { tag, received }, clock, &message);
            }
            MessageBody::Request(Output::SendStat { inode, tag }) => {
                let group = &self.shards[&inode.shard().0];
                let mut received = group.stat(inode, message.clock);
                if let Received::Answer(pb::StatReply { attributes: Some(attributes) }) = &mut received
                    && self.blind
                {
                    attributes.parent = Some(InodeId::ROOT.0);
                }
                let clock = group.clock().max(message.clock);
                self.reply(Input::Stat { tag, received }, clock, &message);
            }
            MessageBody::Request(other) => panic!("{other:?}"),
            MessageBody::Reply(input) if message.stale => self.input_replaced(input, message.clock),
            MessageBody::Reply(input) => {
                self.clock = self.clock.max(message.clock);
                self.input(input);
            }
            MessageBody::Proposal(command) => {
                let before = self.coordinator_hash;
                let counts = self.down || !message.must_be_ignored();
                let outcome = self.log(SessionId(0), command);
                if !counts {
                    assert_eq!(outcome.effects, [], "XD-8: of a driver that has been replaced");
                    assert_eq!(self.coordinator_hash, before, "XD-8: of a driver that has been replaced");
                }
                for effect in outcome.effects {
                    if !self.down {
                        self.input(Input::Effect(effect));
                    }
                }
            }
        }
    }

    /// Sends an answer, unless the driver that asked is dead.
    fn reply(&mut self, input: Input, clock: u64, to: &Message) {
        if !to.stale || self.replaced.is_some() {
            self.post(MessageBody::Reply(input), clock, to.moot, to.stale);
        }
    }

    fn post(&mut self, what: MessageBody, clock: u64, moot: bool, stale: bool) {
        let text = format!("{what:?}").into();
        self.messages.push(Message { what, stale, clock, text, moot });
    }

    /// Marks the requests that would change nothing any more, now that the shard has changed.
    fn find_moot(&mut self, changed: ShardId) {
        for n in 0..self.messages.len() {
            if let MessageBody::Request(request @ Output::SendWrite { shard, .. }) = &self.messages[n].what
                && *shard == changed
            {
                let unheard = !self.messages[n].stale || self.replaced.is_none();
                self.messages[n].moot = unheard && self.is_moot(request);
            }
        }
        self.messages.retain(|message| !(message.stale && message.moot));
    }

    /// Whether the request would change nothing. Before a crash there are no such requests, as nothing is
    /// repeated.
    fn is_moot(&self, request: &Output) -> bool {
        let Output::SendWrite { shard, op, .. } = request else { return false };
        if !self.left.brief || !self.crashed {
            return false;
        }
        let mut group = self.shards[&shard.0].clone();
        group.write(self.clock, op.clone(), &mut || 0);
        canon::of_shard(&group) == self.shard_hashes[&shard.0]
    }

    fn input(&mut self, input: Input) {
        let outputs = self.driver.step(input, Time(self.now));
        self.canon = Rc::new(Canon::of(self.driver(), self.now));
        if let Some(replaced) = &mut self.replaced {
            replaced.canon = Rc::new(Canon::of(&replaced.driver.driver, self.now));
        }
        self.perform(outputs);
    }

    /// Passes an input to the replaced driver. Its timers fire only when it gets an input.
    fn input_replaced(&mut self, input: Input, clock: u64) {
        let Some(replaced) = &mut self.replaced else { return };
        replaced.clock = replaced.clock.max(clock);
        let clock = replaced.clock;
        let outputs = replaced.driver.step(input, Time(self.now));
        replaced.canon = Rc::new(Canon::of(&replaced.driver.driver, self.now));
        for output in outputs {
            match output {
                Output::Answer { transaction, reply } => self.answered(transaction, reply),
                Output::Propose(command) => self.post(MessageBody::Proposal(command), clock, false, true),
                request => {
                    self.sent.push(Rc::new(request.clone()));
                    self.post(MessageBody::Request(request), clock, false, true);
                }
            }
        }
        self.refuse_proposals();
    }

    fn crash(&mut self) {
        self.left.crashes -= 1;
        if self.left.lives_on {
            let clock = self.clock;
            let canon = self.canon.clone();
            self.messages.retain(|message| !message.stale);
            self.replaced = Some(Replaced { driver: self.driver.clone(), clock, canon });
        } else {
            self.messages.retain(|message| !matches!(message.what, MessageBody::Reply(_)));
        }
        self.crashed = true;
        for message in &mut self.messages {
            message.stale = true;
        }
        for shard in 1..=self.shards.len() {
            self.find_moot(ShardId(shard as u8));
        }
        self.down = true;
    }

    fn take_over(&mut self) {
        self.down = false;
        self.now += MS;
        let outcome = self.log(SessionId(0), Driver::take_over());
        let accepted = pb::TransactionAccepted::decode(outcome.reply).unwrap();
        let (driver, outputs) = CloneableDriver::new(self.coordinator.clone(), Time(self.now));
        assert_eq!(driver.driver.number(), accepted.driver);
        self.driver = driver;
        self.canon = Rc::new(Canon::of(self.driver(), self.now));
        self.clock = self.now;
        // Waiting callers retry.
        for (transaction, (_, reply)) in finished_not_retired(&self.coordinator.table).unwrap() {
            assert_eq!(self.driver().reply(transaction), Some(&reply));
            self.answered(transaction, reply);
        }
        self.perform(outputs);
        self.refuse_proposals();
    }

    fn refuse_proposals(&mut self) {
        if self.left.brief {
            while let Some(n) = self.messages.iter().position(Message::must_be_ignored) {
                let message = self.messages.remove(n);
                self.deliver(message);
            }
        }
    }

    fn perform(&mut self, outputs: Vec<Output>) {
        self.clock = self.clock.max(self.now);
        for output in outputs {
            match output {
                Output::Answer { transaction, reply } => self.answered(transaction, reply),
                Output::Propose(command) => {
                    self.post(MessageBody::Proposal(command), self.clock, false, false);
                }
                request => {
                    let moot = self.is_moot(&request);
                    if !moot {
                        self.sent.push(Rc::new(request.clone()));
                    }
                    self.post(MessageBody::Request(request), self.clock, moot, false);
                }
            }
        }
    }

    /// XD-10: after everything is forgotten, every request arrives once more and must change nothing.
    pub fn come_too_late(&mut self) {
        for request in std::mem::take(&mut self.sent) {
            let Output::SendWrite { shard, op, .. } = &*request else { continue };
            // This request may still raise the floor.
            if matches!(op.op, Some(pb::write_op::Op::ForgetTransactions(_))) {
                continue;
            }
            let group = Rc::make_mut(&mut self.shards).get_mut(&shard.0).expect("a shard of the scenario");
            group.write(self.clock, op.clone(), &mut || 0);
            assert_eq!(canon::of_shard(group), self.shard_hashes[&shard.0], "XD-10: {op:?} at the end");
        }
    }

    /// XD-2, XD-9: a second answer, by another driver, must be the same as the first.
    fn answered(&mut self, transaction: TransactionId, reply: pb::CrossdirReply) {
        let n = self.calls.iter().position(|call| call.transaction == Some(transaction));
        let n = n.expect("a call of the scenario");
        match &self.calls[n].answer {
            Some(first) => {
                assert_eq!(code(first), code(&reply), "{transaction} was answered otherwise before");
                assert!(code(first) != 0 || *first == reply, "{transaction} was answered otherwise before");
            }
            None => {
                judge::answer(self, n, transaction, &reply);
                self.calls[n].answer = Some(reply);
            }
        }
    }
}

fn forget_everything(group: &mut Group<ShardMachine>) {
    use eggs_machine::{Table, Tx, hash::StateHash};
    let mut tx = Tx::new(&group.table, StateHash::default());
    for (key, _) in group.table.page(b"T", b"U", 1000).unwrap() {
        tx.delete(key).unwrap();
    }
    let (batch, _) = tx.finish();
    group.table.apply(batch);
}
