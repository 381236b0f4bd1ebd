//! The shell of [`SharedHoldCache`], as in `client/src/connection/`: requests to shards pass through it, and
//! one future runs its jobs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use eggs_client_core::shared_holds::{InFlightWrite, Job, SharedHoldCache, covers};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{ServiceError, ShardError, ShardId, pb};
use eggs_wire_core::ask::Link;

use super::calls::{Answered, Calls, Ids, NO_IDS};
use super::port::Sleep;
use super::workload::Common;
use crate::bug::Bug;
use crate::check::readers::Remembered;
use crate::kernel::{MILLISECOND, SECOND};

/// The number of reads before a lease is taken. It is low because runs are short.
const READS_BEFORE: u32 = 4;
/// A cache size of about three directories. Every fourth reader uses it, and therefore has to evict
/// directories.
const FEW_BYTES: usize = 8 << 10;
const MANY_BYTES: usize = 1 << 20;
const JOB_PATIENCE: u64 = 4 * SECOND;
/// The number of recent reads ([`RECENT_MAX`]) that are kept. One in [`AGAIN_STRIDE`] of them is repeated
/// every [`AGAIN_EVERY`].
const RECENT_MAX: usize = 32;
const AGAIN_STRIDE: usize = 8;
const AGAIN_EVERY: u64 = 40 * MILLISECOND;

pub(crate) struct Reader {
    holds: RefCell<SharedHoldCache>,
    /// A client whose calls bypass the read delegations.
    calls: Calls,
    common: Rc<Common>,
    recent: RefCell<VecDeque<(ShardId, Op)>>,
    /// The write delegation token for each directory.
    tokens: RefCell<BTreeMap<u64, u64>>,
    /// The duration of the last renewal, for [`Bug::ReaderTrustsLonger`].
    lag: Cell<Duration>,
}

/// A guard that ends a write even if its future is dropped.
struct InFlightWriteGuard<'a>(&'a Reader, Option<InFlightWrite>);

impl Drop for InFlightWriteGuard<'_> {
    fn drop(&mut self) {
        if let Some(writing) = self.1.take() {
            self.0.holds.borrow_mut().end_write(writing, None);
        }
    }
}

/// The running jobs, and the timer for the next job.
#[derive(Default)]
struct Jobs<'a> {
    running: Vec<Pin<Box<dyn Future<Output = ()> + 'a>>>,
    timer: Option<(Duration, Sleep)>,
}

impl Reader {
    pub fn new(name: String, calls: &Calls, common: Rc<Common>) -> Reader {
        let bytes_max = if calls.port.chance(25) { FEW_BYTES } else { MANY_BYTES };
        let holds = SharedHoldCache::new(name, calls.port.entropy()).with_limits(READS_BEFORE, bytes_max);
        Reader {
            holds: RefCell::new(holds),
            calls: calls.clone(),
            common,
            recent: RefCell::default(),
            tokens: RefCell::default(),
            lag: Cell::default(),
        }
    }

    fn now(&self) -> Duration {
        Link::now(&self.calls.port)
    }

    fn has(&self, bug: Bug) -> bool {
        self.calls.port.cluster.bug == Some(bug)
    }

    /// Answers a request from memory, or sends it through `calls`.
    pub async fn send(
        &self,
        calls: &Calls,
        (shard, op): (ShardId, Op),
        ids: Ids,
        until: u64,
    ) -> Answered<Reply, ShardError> {
        let Op::Write(mut write) = op else { return self.read(calls, shard, op, until).await };
        let writing = self.holds.borrow_mut().begin_write(shard, &mut write);
        let mut on_its_way = InFlightWriteGuard(self, writing);
        let answer = calls.shard_as_is(shard, (Op::Write(write), None), ids, until).await?;
        if let Ok((Reply::Write(reply), _)) = &answer
            && let Some(writing) = on_its_way.1.take()
        {
            self.holds.borrow_mut().end_write(writing, Some(&reply.results));
        }
        Ok(answer.map(|(reply, _)| reply))
    }

    /// Adds the directory's token to a read and returns the token. A real client has one token for all its
    /// write delegations and sends it with every read. In the simulation, each delegated directory has its
    /// own token.
    fn show_token(&self, op: &mut Op) -> u64 {
        let (Op::Walk(pb::Walk { start: directory, token, .. })
        | Op::List(pb::List { directory, token, .. })) = op
        else {
            return 0;
        };
        let mut tokens = self.tokens.borrow_mut();
        let known = tokens.entry(*directory).or_default();
        *known = (*known).max(*token);
        *token = *known;
        *token
    }

    /// Answers a read from memory if possible, and passes every such answer to the checker.
    fn remember(&self, shard: ShardId, op: &Op) -> Option<Reply> {
        let now = self.now().saturating_sub(self.lag.get());
        let reply = self.holds.borrow_mut().answer(shard, op, now)?;
        let remembered = Remembered { shard, op: op.clone(), reply: reply.clone() };
        self.common.readers.borrow_mut().unchecked.push(remembered);
        Some(reply)
    }

    /// Repeats recent reads from memory, as other threads do while one thread waits for a shard. Never
    /// returns.
    async fn read_again(&self) {
        let port = &self.calls.port;
        loop {
            port.sleep(AGAIN_EVERY).await;
            let recent = self.recent.borrow();
            for (shard, op) in recent.iter().skip(port.below(AGAIN_STRIDE)).step_by(AGAIN_STRIDE) {
                self.remember(*shard, op);
            }
        }
    }

    async fn read(
        &self,
        calls: &Calls,
        shard: ShardId,
        mut op: Op,
        until: u64,
    ) -> Answered<Reply, ShardError> {
        let token = self.show_token(&mut op);
        if covers(&op) {
            let mut recent = self.recent.borrow_mut();
            recent.push_front((shard, op.clone()));
            recent.truncate(RECENT_MAX);
        }
        if let Some(reply) = self.remember(shard, &op) {
            return Ok(Ok(reply));
        }
        let mut asked = self.holds.borrow_mut().ask(shard, &op);
        let share = asked.as_ref().and_then(|asked| Some(pb::Share { token, ..asked.share.clone()? }));
        let answer = calls.shard_as_is(shard, (op.clone(), share), NO_IDS, until).await?;
        if self.has(Bug::OvertakenReplyKept) {
            // Treat the read as if it had been sent when its reply arrived.
            asked = asked.and_then(|_| self.holds.borrow_mut().ask(shard, &op));
        }
        if let (Some(asked), Ok((reply, shared))) = (asked, &answer) {
            self.holds.borrow_mut().learn(&asked, &op, reply, shared.as_ref(), self.now());
        }
        Ok(answer.map(|(reply, _)| reply))
    }

    async fn perform(&self, job: Job) {
        let port = &self.calls.port;
        let sent = self.now();
        let lane = matches!(job.op, Op::Write(_)).then(|| port.take_lane());
        let ids = lane.as_ref().map_or(NO_IDS, |lane| (lane.session, lane.sequence));
        let mut op = job.op.clone();
        let token = self.show_token(&mut op);
        let request = (op, job.share().map(|share| pb::Share { token, ..share }));
        let answer = self.calls.shard_as_is(job.shard, request, ids, port.now() + JOB_PATIENCE).await;
        if let Some(lane) = lane.filter(|_| answer.is_ok()) {
            port.answered(lane);
        }
        let answer = answer.ok().map(|it| it.unwrap_or_else(|error| (Reply::Error(error.bare()), None)));
        let (reply, shared): (Option<Reply>, Option<Option<pb::Shared>>) = answer.unzip();
        if self.has(Bug::ReaderTrustsLonger) && matches!(reply, Some(Reply::AwaitRecall(_))) {
            self.lag.set(self.now() - sent);
        }
        self.holds.borrow_mut().done(&job, reply.as_ref(), shared.flatten().as_ref(), self.now());
    }

    /// Runs the jobs as far as they can go now.
    fn pump<'a>(&'a self, jobs: &mut Jobs<'a>, context: &mut Context<'_>) {
        let now = self.now();
        loop {
            let due = self.holds.borrow_mut().jobs(now);
            for job in due {
                jobs.running.push(Box::pin(self.perform(job)));
            }
            let count = jobs.running.len();
            jobs.running.retain_mut(|job| job.as_mut().poll(context).is_pending());
            if jobs.running.len() == count {
                break;
            }
        }
        let due_at = self.holds.borrow().due_at();
        if due_at != jobs.timer.as_ref().map(|(at, _)| *at) {
            jobs.timer = due_at.map(|at| (at, Link::sleep(&self.calls.port, at.saturating_sub(now))));
        }
    }

    /// Runs the jobs concurrently with `work`. Afterwards, half of the readers release their leases and the
    /// others simply disappear.
    pub async fn beside(&self, work: impl Future<Output = ()>) {
        let mut jobs = Jobs::default();
        let mut work = pin!(work);
        let mut reading = pin!(self.read_again());
        let working = poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            let _ = reading.as_mut().poll(context);
            self.pump(&mut jobs, context);
            polled
        });
        working.await;
        if self.calls.port.chance(50) {
            return;
        }
        self.holds.borrow_mut().end();
        let ending = poll_fn(|context| {
            self.pump(&mut jobs, context);
            if self.holds.borrow().is_idle() { Poll::Ready(()) } else { Poll::Pending }
        });
        ending.await;
    }
}
