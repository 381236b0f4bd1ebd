//! Runs transactions: takes their locks, sends their steps to the shards, retries steps whose outcome is
//! unknown, and replies to the callers. In batches, it records finished transactions and tells the shards to
//! forget them.
//!
//! The driver keeps its state in memory only, and it is deterministic: `step(input, now) -> outputs`. The I/O
//! layer around the driver (the shell):
//! 1. logs [`Driver::take_over`] when its host becomes leader of the coordinator's group, then creates the
//!    driver with [`Driver::taken_over`], and drops the driver when the host is no longer leader;
//! 2. passes the driver the state machine's effects in the order they were applied (effects older than the
//!    view the driver was created from are harmless), the shards' replies by tag, and [`Input::Tick`] at
//!    [`Driver::next_deadline`];
//! 3. performs the driver's outputs. Any output may be lost, because the driver repeats it after a timeout.

mod clearing;
mod ending;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::{CrossdirError, InodeId, ServiceError, ShardError, ShardId, Time, TransactionId, pb};

use self::ending::{EndedTransaction, Forgetting};
use crate::locks::Locks;
use crate::machine::{self, Effect, Pending};
use crate::moves::MoveScheduler;
use crate::transaction::{
    MoveProgress, NextAction, StepOutcome, StepRequest, TransactionSteps, steps_of, waits,
};

/// Maximum number of transactions that may wait for one lock. Further ones are refused as busy, so that one
/// stuck directory does not fill the coordinator.
pub const QUEUE_MAX: usize = 1024;
/// Maximum number of directory moves that may wait for other moves. All of them are checked whenever a move
/// ends.
pub const WAITING_MOVES_MAX: usize = 128;
/// Maximum total number of unfinished transactions.
pub const RUNNING_MAX: usize = 16_384;
/// Maximum number of finished transactions that the shards still remember. This is enough for a minute of
/// heavy traffic while one stuck transaction prevents newer ones from being forgotten.
pub const ENDED_MAX: usize = 262_144;
/// Maximum number of finished transactions in one log entry.
pub const RECORD_BATCH: usize = 128;
/// How long the first finished transaction of a batch waits for others before the batch is proposed to the
/// log.
pub const RECORD_DELAY: Duration = Duration::from_millis(5);
/// Timeout after which a proposal that has not been applied is proposed again.
pub const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// A step that is not answered after this time is sent again.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial delay before a step is retried. The delay doubles with each attempt.
pub const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Maximum delay before a step is retried.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Result of sending a request to a shard. The accompanying tag identifies the request.
#[derive(Debug, Clone, PartialEq)]
pub enum Received<R> {
    /// The shard's state machine replied. This includes a refusal inside a write result.
    Answer(R),
    /// The shard's host refused the whole request, so the outcome of the step is unknown.
    Refused(pb::Error),
    /// There was no answer: no connection, or the deadline passed.
    Lost(String),
}

impl Received<pb::shard_reply::Result> {
    /// Extracts the result of the single operation that was sent.
    pub fn write(self) -> Received<pb::WriteResult> {
        self.and_then(|answer| match answer {
            pb::shard_reply::Result::Write(mut reply) if reply.results.len() == 1 => reply.results.pop(),
            _ => None,
        })
    }

    pub fn stat(self) -> Received<pb::StatReply> {
        self.and_then(|answer| match answer {
            pb::shard_reply::Result::Stat(reply) => Some(reply),
            _ => None,
        })
    }

    fn and_then<R>(self, take: impl FnOnce(pb::shard_reply::Result) -> Option<R>) -> Received<R> {
        match self {
            Received::Answer(answer) => take(answer)
                .map_or_else(|| Received::Lost("unexpected reply type".to_owned()), Received::Answer),
            Received::Refused(error) => Received::Refused(error),
            Received::Lost(why) => Received::Lost(why),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// The coordinator's state machine applied a log entry.
    Effect(Effect),
    /// Answers [`Output::SendWrite`] with the result of its one operation.
    Write { tag: u64, received: Received<pb::WriteResult> },
    /// Answers [`Output::SendStat`]. For a stat, a refusal (`NotFound`) can be a valid outcome.
    Stat { tag: u64, received: Received<pb::StatReply> },
    /// Time has passed.
    Tick,
}

#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most outputs are writes, and each is taken at once")]
pub enum Output {
    /// Send one write operation to a shard. The I/O layer (shell) may combine several operations for one
    /// shard in one request.
    SendWrite {
        shard: ShardId,
        op: pb::WriteOp,
        tag: u64,
    },
    SendStat {
        inode: InodeId,
        tag: u64,
    },
    /// Log this command, without a session.
    Propose(pb::CrossdirCommand),
    /// The answer for the callers that wait for this transaction. Each driver sends it once per transaction.
    Answer {
        transaction: TransactionId,
        reply: pb::CrossdirReply,
    },
    /// Another driver has taken over. Drop this driver, and create a new one if this host is still leader.
    Replaced,
}

/// The current state of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveState {
    /// The transaction no longer has a name locked, or never had one.
    Over,
    NotMade,
    /// The move took effect at this time, for both the old and the new name.
    Made(Time),
    /// The move's outcome is unknown, because the step that decides it has been sent, or may have been sent
    /// by an earlier driver.
    Undecided,
    /// An exchange has taken effect: the name that it locked has pointed to the given inode since the given
    /// time.
    Exchanged(Time, InodeId),
}

impl MoveState {
    /// Converts the move's state to a reply. Returns `None` if the outcome is not certain yet.
    pub fn reply(self) -> Option<pb::ResolveMoveReply> {
        let (outcome, moved_at, target) = match self {
            MoveState::Over => (pb::MoveOutcome::MoveOver, 0, 0),
            MoveState::NotMade => (pb::MoveOutcome::MoveNotMade, 0, 0),
            MoveState::Made(at) => (pb::MoveOutcome::MoveMade, at.0, 0),
            MoveState::Exchanged(at, target) => (pb::MoveOutcome::MoveExchanged, at.0, target.0),
            MoveState::Undecided => return None,
        };
        Some(pb::ResolveMoveReply { outcome: outcome.into(), moved_at, target })
    }
}

/// The in-memory part of the coordinator.
#[derive(Debug)]
pub struct Driver {
    /// The driver's number. Each driver that takes over gets a higher one (XD-8).
    id: u64,
    locks: Locks,
    moves: MoveScheduler,
    /// Directory moves that have passed the loop check, but whose permission to proceed (clearance) has not
    /// been proposed to the log yet.
    to_clear: Vec<TransactionId>,
    /// The unfinished transactions.
    running: BTreeMap<TransactionId, RunningTransaction>,
    newest: TransactionId,
    /// The transaction or shard that each unanswered request belongs to, by tag.
    tags: BTreeMap<u64, RequestOwner>,
    next_tag: u64,
    timers: BTreeSet<(Time, DriverTimer)>,
    /// Transactions whose steps are done and whose completion has not been proposed to the log yet.
    to_finish: VecDeque<TransactionId>,
    finish_at: Option<Time>,
    /// Transactions that are finished, but whose rows have not been deleted (retired) yet.
    ended: BTreeMap<TransactionId, EndedTransaction>,
    forgetting: Forgetting,
    to_retire: VecDeque<TransactionId>,
    retire_at: Option<Time>,
}

#[derive(Debug)]
struct RunningTransaction {
    steps: Box<dyn TransactionSteps + Send>,
    /// The login of the transaction's caller.
    by: String,
    /// The access areas (trees with grants) that contain the transaction's directories.
    areas: Vec<u64>,
    started_at: Time,
    shards: BTreeSet<ShardId>,
    answer: Option<pb::CrossdirReply>,
    /// An answer that the caller gets only after the log has recorded it.
    recorded_answer: Option<pb::CrossdirReply>,
    /// Whether the log has recorded that this directory move may proceed.
    cleared: bool,
    phase: TransactionPhase,
    /// Whether an earlier driver began the transaction, and so may already have sent steps to the shards.
    recovered: bool,
}

#[expect(clippy::large_enum_variant, reason = "there is one for each transaction that is under way")]
#[derive(Debug)]
enum TransactionPhase {
    /// Waiting for the transaction's locks.
    Queued,
    Asking(Asking),
    /// Waiting for conflicting directory moves.
    Blocked,
    /// Waiting for the log to record that the directory move may proceed. `proposed_at` is when that log
    /// entry was proposed.
    Clearing {
        proposed_at: Option<Time>,
    },
    /// All steps are done, and the transaction waits for the log to record its completion. `proposed_at` is
    /// when that log entry was proposed.
    Over {
        proposed_at: Option<Time>,
    },
}

/// A request that was sent, or that waits to be sent again.
#[derive(Debug)]
struct Asking {
    request: StepRequest,
    tag: u64,
    attempts: u32,
    /// Whether the request has been sent, with no failure reported since.
    sent: bool,
    timer: Time,
    /// Why the last attempt failed.
    last_error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestOwner {
    Transaction(TransactionId),
    Forgetting(ShardId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DriverTimer {
    Step(TransactionId),
    ClearProposal(TransactionId),
    Finish,
    FinishProposal(TransactionId),
    Forgettable,
    Forget(ShardId),
    Retire,
    RetireProposal(TransactionId),
}

/// Returns the delay before attempt `attempts + 1`.
fn backoff(attempts: u32) -> Duration {
    BACKOFF_MIN.saturating_mul(1 << attempts.saturating_sub(1).min(16)).min(BACKOFF_MAX)
}

impl Driver {
    /// Returns the command that must be logged, without a session, before a driver is created. Once it is
    /// applied, the log ignores the decisions of all earlier drivers (XD-8). The reply contains the number of
    /// the new driver.
    pub fn take_over() -> pb::CrossdirCommand {
        pb::CrossdirCommand { command: Some(pb::crossdir_command::Command::TakeOver(pb::TakeOver {})) }
    }

    /// Creates the driver with the number that the host received for its [`take_over`](Driver::take_over),
    /// and returns the driver with its first requests. Returns `None` if a later driver has taken over, in
    /// which case the host must take over again.
    ///
    /// # Errors
    /// See [`Driver::recover`].
    pub fn taken_over<T: Table + ?Sized>(
        view: &T,
        number: u64,
        now: Time,
    ) -> Result<Option<(Driver, Vec<Output>)>, TableError> {
        let view: &dyn Table = &ByRef(view);
        if crate::schema::meta(view)?.driver != number {
            return Ok(None);
        }
        Driver::recover(view, now).map(Some)
    }

    /// Creates a driver for the transactions that still have rows in `view`, and returns the driver with its
    /// first requests.
    ///
    /// `now` must be later than the `now` of every earlier driver on this host. Request tags are counted from
    /// `now`, so that a late reply to an earlier driver is not mistaken for a reply to this one.
    ///
    /// # Errors
    /// Fails if the table fails or a row cannot be decoded.
    pub fn recover<T: Table + ?Sized>(view: &T, now: Time) -> Result<(Driver, Vec<Output>), TableError> {
        let view: &dyn Table = &ByRef(view);
        let meta = crate::schema::meta(view)?;
        let mut driver = Driver {
            id: meta.driver,
            locks: Locks::default(),
            moves: MoveScheduler::default(),
            to_clear: Vec::new(),
            running: BTreeMap::new(),
            newest: TransactionId(meta.next_transaction - 1),
            tags: BTreeMap::new(),
            next_tag: now.0,
            timers: BTreeSet::new(),
            to_finish: VecDeque::new(),
            finish_at: None,
            ended: BTreeMap::new(),
            forgetting: Forgetting::default(),
            to_retire: VecDeque::new(),
            retire_at: None,
        };
        let mut out = Vec::new();
        let mut unfinished = machine::unfinished(view)?;
        unfinished.sort_by_key(|pending| (!pending.cleared, pending.transaction));
        for pending in unfinished {
            driver.begin(pending, true, now, &mut out);
        }
        driver.propose_clear(now, &mut out);
        for (transaction, (pending, reply)) in machine::finished_not_retired(view)? {
            let steps = steps_of(transaction, &pending.begin);
            let shards = steps.as_ref().map(|steps| steps.shards()).unwrap_or_default();
            let kind = steps.map_or("unknown", |steps| steps.kind());
            driver.end(transaction, EndedTransaction::new(kind, pending.started_at, shards, reply), now);
        }
        driver.forget_what_is_safe(now, &mut out);
        Ok((driver, out))
    }

    /// Checks whether one more transaction like `begin` may be logged. Call this before logging.
    ///
    /// # Errors
    /// Returns `Busy` if too many transactions are waiting for the same directory, or too many are unfinished
    /// in total.
    pub fn admit(&self, begin: &pb::BeginTransaction) -> Result<(), pb::Error> {
        if self.running.len() >= RUNNING_MAX || self.ended.len() >= ENDED_MAX {
            return Err(CrossdirError::Busy.with("too many directory operations are in progress"));
        }
        let steps = steps_of(TransactionId(0), begin).ok_or_else(|| CrossdirError::Malformed.bare())?;
        let crowded = !steps.owned().is_empty() && self.moves.waiting() >= WAITING_MOVES_MAX;
        if crowded || self.locks.longest_queue(&steps.locks()) >= QUEUE_MAX {
            return Err(CrossdirError::Busy.with("too many operations are waiting for the same directory"));
        }
        Ok(())
    }

    pub fn step(&mut self, input: Input, now: Time) -> Vec<Output> {
        let mut out = Vec::new();
        match input {
            Input::Effect(Effect::Begun { transaction, begin, started_at }) => {
                // Older transactions were already in the view that this driver was created from.
                if transaction > self.newest {
                    self.newest = transaction;
                    let pending = Pending { transaction, begin, started_at, cleared: false };
                    self.begin(pending, false, now, &mut out);
                }
            }
            Input::Effect(Effect::Finished(finished)) => self.finished(&finished, now, &mut out),
            Input::Effect(Effect::Retired(retired)) => self.retired(&retired),
            Input::Effect(Effect::Cleared(cleared)) => self.cleared(&cleared, now, &mut out),
            Input::Effect(Effect::TakenOver(driver)) if driver > self.id => out.push(Output::Replaced),
            Input::Effect(Effect::TakenOver(_)) => {}
            Input::Write { tag, received } => self.on_write(tag, received, now, &mut out),
            Input::Stat { tag, received } => self.on_stat(tag, received, now, &mut out),
            Input::Tick => {}
        }
        self.run_timers(now, &mut out);
        self.propose_clear(now, &mut out);
        out
    }

    pub fn number(&self) -> u64 {
        self.id
    }

    /// Returns when the next [`Input::Tick`] is due.
    pub fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// Returns the reply to a transaction, if it is certain. The driver keeps the reply until the
    /// transaction's row is deleted (retired).
    pub fn reply(&self, transaction: TransactionId) -> Option<&pb::CrossdirReply> {
        match self.running.get(&transaction) {
            Some(running) => running.answer.as_ref(),
            None => self.ended.get(&transaction).map(EndedTransaction::reply),
        }
    }

    /// Whether the transaction is unfinished: its answer is still unknown or unrecorded.
    pub fn is_running(&self, transaction: TransactionId) -> bool {
        self.running.contains_key(&transaction)
    }

    /// Returns the state of a move, for a reader that found a name locked by that move. The result is valid
    /// for any time at which the caller knows that no newer driver existed.
    pub fn resolve(&self, transaction: TransactionId) -> MoveState {
        let Some(running) = self.running.get(&transaction) else { return MoveState::Over };
        let over = matches!(running.phase, TransactionPhase::Over { .. });
        match running.steps.moved() {
            MoveProgress::At(at) => MoveState::Made(at),
            MoveProgress::Exchanged(at, target) => MoveState::Exchanged(at, target),
            MoveProgress::Perhaps => MoveState::Undecided,
            MoveProgress::NotYet | MoveProgress::Never if over => MoveState::Over,
            MoveProgress::NotYet if running.recovered => MoveState::Undecided,
            MoveProgress::NotYet | MoveProgress::Never => MoveState::NotMade,
        }
    }

    /// The number of unfinished transactions.
    pub fn unfinished(&self) -> usize {
        self.running.len()
    }

    /// Whether the driver has no work left, because all transactions are finished and their rows deleted
    /// (retired).
    pub fn is_idle(&self) -> bool {
        self.running.is_empty() && self.ended.is_empty()
    }

    /// Lists at most `limit` transactions, oldest first: first the unfinished ones, then those that the
    /// shards must still forget.
    pub fn list(&self, limit: usize) -> Vec<pb::TransactionInfo> {
        let running = self.running.iter().map(|(&transaction, running)| pb::TransactionInfo {
            transaction: transaction.0,
            kind: running.steps.kind().to_owned(),
            started_at: running.started_at.0,
            step: running.describe(),
            finished: false,
        });
        let ended = self.ended.iter().map(|(&transaction, ended)| ended.info(transaction));
        running.chain(ended).take(limit).collect()
    }

    // ---- beginning and steps ----

    fn begin(&mut self, pending: Pending, recovered: bool, now: Time, out: &mut Vec<Output>) {
        let Pending { transaction, begin, started_at, cleared } = pending;
        let Some(steps) = steps_of(transaction, &begin) else { return };
        let locks = steps.locks();
        let shards = steps.shards();
        let owned = steps.owned();
        let running = RunningTransaction {
            steps,
            by: begin.by,
            areas: begin.areas,
            started_at,
            shards,
            answer: None,
            recorded_answer: None,
            cleared,
            phase: TransactionPhase::Queued,
            // A directory move sends no step to the shards until the log has permitted (cleared) it, so an
            // earlier driver cannot have started one that is not cleared.
            recovered: recovered && (owned.is_empty() || cleared),
        };
        if cleared && !owned.is_empty() {
            self.moves.restore(transaction, owned);
        }
        self.running.insert(transaction, running);
        if self.locks.acquire(transaction, locks) {
            self.start(transaction, now, out);
        }
    }

    fn start(&mut self, transaction: TransactionId, now: Time, out: &mut Vec<Output>) {
        debug_assert!(self.locks.holds(transaction), "XD-6");
        let Some(running) = self.running.get_mut(&transaction) else { return };
        if let Some(request) = running.cleared.then(|| running.steps.clear()).flatten() {
            return self.ask(transaction, request, now, out);
        }
        if !running.steps.owned().is_empty() {
            self.moves.read(transaction);
        }
        let request = running.steps.first();
        self.ask(transaction, request, now, out);
    }

    fn ask(
        &mut self,
        transaction: TransactionId,
        mut request: StepRequest,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        if let Some(running) = self.running.get(&transaction) {
            request.sign(&running.by, &running.areas);
        }
        let tag = self.tag(RequestOwner::Transaction(transaction));
        let timer = now.saturating_add(STEP_TIMEOUT);
        out.push(send(&request, tag));
        self.timers.insert((timer, DriverTimer::Step(transaction)));
        if let Some(running) = self.running.get_mut(&transaction) {
            let last_error = String::new();
            running.phase =
                TransactionPhase::Asking(Asking { request, tag, attempts: 1, sent: true, timer, last_error });
        }
    }

    fn tag(&mut self, asked: RequestOwner) -> u64 {
        let tag = self.next_tag;
        self.next_tag += 1;
        self.tags.insert(tag, asked);
        tag
    }

    fn on_write(&mut self, tag: u64, received: Received<pb::WriteResult>, now: Time, out: &mut Vec<Output>) {
        let Some(&asked) = self.tags.get(&tag) else { return };
        let outcome = match received {
            Received::Answer(result) => write_outcome(result),
            Received::Refused(error) => Err(error.message),
            Received::Lost(last_error) => Err(last_error),
        };
        match asked {
            RequestOwner::Transaction(transaction) => self.on_outcome(transaction, tag, outcome, now, out),
            RequestOwner::Forgetting(shard) => self.on_forgotten(shard, tag, outcome, now, out),
        }
    }

    fn on_stat(&mut self, tag: u64, received: Received<pb::StatReply>, now: Time, out: &mut Vec<Output>) {
        let Some(&RequestOwner::Transaction(transaction)) = self.tags.get(&tag) else { return };
        let outcome = match received {
            Received::Answer(pb::StatReply { attributes: Some(attributes) }) => {
                Ok(StepOutcome::Attributes(Box::new(attributes)))
            }
            Received::Answer(_) => Err("a reply without attributes".to_owned()),
            Received::Refused(error) => match ShardError::from_code(error.code) {
                Some(code @ (ShardError::NotFound | ShardError::NotDirectory)) => {
                    Ok(StepOutcome::Refused(code, error.message))
                }
                _ => Err(error.message),
            },
            Received::Lost(last_error) => Err(last_error),
        };
        self.on_outcome(transaction, tag, outcome, now, out);
    }

    /// Handles the outcome of a transaction's step. An `Err` in `outcome` says why the outcome is unknown.
    fn on_outcome(
        &mut self,
        transaction: TransactionId,
        tag: u64,
        outcome: Result<StepOutcome, String>,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        let Some(running) = self.running.get_mut(&transaction) else { return };
        let TransactionPhase::Asking(asking) = &mut running.phase else { return };
        // A late answer to an earlier step has another tag. All attempts of one step have the same tag.
        if asking.tag != tag {
            return;
        }
        match outcome {
            Ok(outcome) => {
                self.timers.remove(&(asking.timer, DriverTimer::Step(transaction)));
                self.tags.remove(&tag);
                let next = running.steps.next(outcome);
                self.go_on(transaction, next, now, out);
            }
            Err(last_error) if asking.sent => {
                asking.sent = false;
                asking.last_error = last_error;
                self.timers.remove(&(asking.timer, DriverTimer::Step(transaction)));
                asking.timer = now.saturating_add(backoff(asking.attempts));
                self.timers.insert((asking.timer, DriverTimer::Step(transaction)));
            }
            // This is a late failure of an earlier attempt. The next attempt is already scheduled.
            Err(_) => {}
        }
    }

    fn go_on(&mut self, transaction: TransactionId, next: NextAction, now: Time, out: &mut Vec<Output>) {
        match next {
            NextAction::Step(request) => self.ask(transaction, request, now, out),
            NextAction::AnswerThen(reply, request) => {
                self.answer(transaction, reply, out);
                self.ask(transaction, request, now, out);
            }
            NextAction::Finish(reply) => {
                self.answer(transaction, reply, out);
                self.over(transaction, now, out);
            }
            NextAction::Clear(claim, reply) => self.clear(transaction, claim, reply, now, out),
        }
    }

    /// Answers the caller, once (XD-9).
    fn answer(&mut self, transaction: TransactionId, reply: pb::CrossdirReply, out: &mut Vec<Output>) {
        if let Some(running) = self.running.get_mut(&transaction)
            && running.answer.is_none()
        {
            running.answer = Some(reply.clone());
            out.push(Output::Answer { transaction, reply });
        }
    }

    /// Ends a transaction whose steps are all done: queues its completion for recording in the log, and
    /// releases its locks.
    fn over(&mut self, transaction: TransactionId, now: Time, out: &mut Vec<Output>) {
        let Some(running) = self.running.get_mut(&transaction) else { return };
        running.phase = TransactionPhase::Over { proposed_at: None };
        self.to_finish.push_back(transaction);
        self.collect_finish(now, out);
        self.release(transaction, now, out);
    }

    fn release(&mut self, transaction: TransactionId, now: Time, out: &mut Vec<Output>) {
        self.move_over(transaction, now, out);
        for next in self.locks.release(transaction) {
            self.start(next, now, out);
        }
    }

    // ---- timers ----

    fn run_timers(&mut self, now: Time, out: &mut Vec<Output>) {
        while let Some(&(at, timer)) = self.timers.first() {
            if at > now {
                break;
            }
            self.timers.pop_first();
            match timer {
                DriverTimer::Step(transaction) => self.ask_again(transaction, now, out),
                DriverTimer::ClearProposal(transaction) => self.clear_again(transaction, at),
                DriverTimer::Finish => self.flush_finish(now, out),
                DriverTimer::FinishProposal(transaction) => self.finish_again(transaction, at, now, out),
                DriverTimer::Forgettable => self.forget_what_is_safe(now, out),
                DriverTimer::Forget(shard) => self.forget_timer(shard, now, out),
                DriverTimer::Retire => self.flush_retire(now, out),
                DriverTimer::RetireProposal(transaction) => self.retire_again(transaction, at, now, out),
            }
        }
    }

    /// Sends a step again, with the same tag: the shard gives the same answer to every attempt (XD-1).
    fn ask_again(&mut self, transaction: TransactionId, now: Time, out: &mut Vec<Output>) {
        let Some(running) = self.running.get_mut(&transaction) else { return };
        let TransactionPhase::Asking(asking) = &mut running.phase else { return };
        if asking.sent {
            asking.last_error = "no answer".to_owned();
        }
        asking.sent = true;
        asking.attempts = asking.attempts.saturating_add(1);
        asking.timer = now.saturating_add(STEP_TIMEOUT);
        self.timers.insert((asking.timer, DriverTimer::Step(transaction)));
        out.push(send(&asking.request, asking.tag));
    }
}

impl RunningTransaction {
    fn describe(&self) -> String {
        match &self.phase {
            TransactionPhase::Queued => "waiting for another operation on the same directory".to_owned(),
            TransactionPhase::Blocked => "waiting for moves of ancestor or descendant directories".to_owned(),
            TransactionPhase::Clearing { .. } => "recording permission to proceed".to_owned(),
            TransactionPhase::Over { .. } => "recording completion".to_owned(),
            TransactionPhase::Asking(asking) => {
                let shard = match &asking.request {
                    StepRequest::Write(shard, _) => *shard,
                    StepRequest::Stat(inode) => inode.shard(),
                };
                let step = self.steps.step();
                if asking.last_error.is_empty() {
                    format!("{step} (shard {shard})")
                } else {
                    format!("{step} (shard {shard}, attempt {}: {})", asking.attempts, asking.last_error)
                }
            }
        }
    }
}

fn send(request: &StepRequest, tag: u64) -> Output {
    match request {
        StepRequest::Write(shard, op) => {
            Output::SendWrite { shard: *shard, op: pb::WriteOp { op: Some(op.clone()) }, tag }
        }
        StepRequest::Stat(inode) => Output::SendStat { inode: *inode, tag },
    }
}

/// Returns the outcome of a step, or `Err` if the result contains none and the step must be sent again.
fn write_outcome(result: pb::WriteResult) -> Result<StepOutcome, String> {
    use pb::write_result::Result as Wire;
    let time = Time(result.time);
    match result.result {
        Some(Wire::Done(_)) => Ok(StepOutcome::Done { time }),
        Some(Wire::Link(link)) => Ok(StepOutcome::Linked { link, time }),
        Some(Wire::Error(error)) => match ShardError::from_code(error.code) {
            Some(code) if waits(code) => Err(error.message),
            Some(code) => Ok(StepOutcome::Refused(code, error.message)),
            None => Ok(StepOutcome::Refused(
                ShardError::Internal,
                format!("shard error {}: {}", error.code, error.message),
            )),
        },
        Some(
            Wire::Eden(_)
            | Wire::Lend(_)
            | Wire::Totals(_)
            | Wire::MarkArea(_)
            | Wire::HardLink(_)
            | Wire::Numbers(_)
            | Wire::Hold(_)
            | Wire::Lease(_)
            | Wire::Lock(_)
            | Wire::Collect(_)
            | Wire::CollectAttributes(_)
            | Wire::LocalMkdir(_),
        )
        | None => Err("unexpected reply type".to_owned()),
    }
}

fn propose(command: pb::crossdir_command::Command) -> Output {
    Output::Propose(pb::CrossdirCommand { command: Some(command) })
}

#[cfg(test)]
mod tests;
