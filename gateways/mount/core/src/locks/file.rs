//! The locks of one kind on one file. Decides which calls are answered and which job runs next.
//!
//! Each step applies its event, releases unused ranges, answers the calls that it can, and starts a job.
//! Ranges are released before calls are answered, so that programs on this host cannot pass a lock among
//! themselves while another host waits.

use std::time::Duration;

use eggs_proto::pb::{self, LockAction, LockKind};

use super::claim::ClusterLockClaim;
use super::holders::LocalLockHolders;
use super::{Action, Blocker, Event, Job, KEPT_FOR, LockCall, Mode, Output, Range};
use crate::{Errno, NodeId, RequestId};

/// Maximum number of ranges that programs on this host may have locked in one file.
const RANGES_MAX: usize = 16_384;
/// Maximum number of ranges that the mount keeps locked in the cluster although no program uses them. The
/// shard can store only a few.
const UNUSED_RANGES_MAX: usize = 16;
/// How long a non-blocking lock call waits for another host to say whether it uses a range. The wait is
/// limited because that host may have crashed.
const TRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed job.
const PAUSE: Duration = Duration::from_secs(1);

type Answer = Result<Option<Blocker>, Errno>;

#[derive(Debug)]
struct PendingLockCall {
    id: RequestId,
    call: LockCall,
    /// When the shard first queued this call's request.
    queued_at: Option<Duration>,
    /// Whether the cluster has granted this call's range. The mount then does not return the range until the
    /// call is answered.
    has_turn: bool,
    /// Whether the calling program has received a signal, which the kernel reports only once.
    is_interrupted: bool,
}

impl PendingLockCall {
    /// Returns the lock request that the cluster must grant before this call can be answered. A test call
    /// also acquires the range, since that is the only way to tell whether a program on another host uses the
    /// range, or that host's mount has merely cached the lock.
    fn request(&self, claim: &ClusterLockClaim) -> Option<(LockAction, Range)> {
        // Never wait for a lock that guards shared memory: the program would mistake what another host left
        // in the file for initialised memory.
        let waits = self.call.action == Action::Wait && self.call.range.mode != Mode::SharedHere;
        Some((if waits { LockAction::Wait } else { LockAction::Try }, claim.lack(self.call.range)?))
    }

    fn refusal(&self, blocker: Blocker) -> Answer {
        match self.call.action {
            Action::Test => Ok(Some(blocker)),
            Action::Wait => Err(Errno::NOLCK),
            Action::Try | Action::Unlock => Err(Errno::AGAIN),
        }
    }
}

/// The remaining cleanup after the lease has ended.
#[derive(Debug, Clone, Copy)]
enum LeaseLossStep {
    Discard {
        was_locked: bool,
    },
    /// Wait for the former lock holders to unlock or close the file. Until then the mount keeps using the
    /// expired lease, so that their writes are fenced.
    Drain,
    Leave,
}

#[derive(Debug, Default)]
pub(super) struct FileLockState {
    kind: LockKind,
    pub holders: LocalLockHolders,
    /// Waiting calls, in arrival order.
    waiters: Vec<PendingLockCall>,
    claim: ClusterLockClaim,
    job: Option<Job>,
    /// The node that shows everything written under earlier locks. A file has several nodes while programs
    /// read older versions.
    fresh: Option<NodeId>,
    /// The number of the cluster's latest lock grant, if the file has not been refreshed since that grant.
    grant: Option<u64>,
    loss: Option<LeaseLossStep>,
    kept_until: Option<Duration>,
    paused_until: Duration,
    wake_at: Option<Duration>,
    /// The time and the outputs of this step.
    now: Duration,
    outputs: Vec<Output>,
}

impl FileLockState {
    pub fn new(kind: LockKind) -> FileLockState {
        FileLockState { kind, ..FileLockState::default() }
    }

    pub fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.waiters.is_empty() && self.claim.is_empty() && self.job.is_none()
    }

    pub fn is_claimed(&self) -> bool {
        self.claim.has_ranges()
    }

    pub fn doubt(&mut self) {
        self.fresh = None;
    }

    /// Returns the waiting calls.
    pub fn calls(&self) -> impl Iterator<Item = &LockCall> {
        self.waiters.iter().map(|waiter| &waiter.call)
    }

    pub fn step(&mut self, event: Event, now: Duration, is_trusted: bool) -> Vec<Output> {
        self.now = now;
        self.apply(event);
        self.shrink();
        // Downgrading a lock to shared may unblock earlier calls.
        while self.answer(|file, waiter| file.decide(waiter, is_trusted)) {
            self.shrink();
        }
        if self.job.is_none() && now >= self.paused_until {
            self.begin_job();
        }
        self.set_alarm();
        std::mem::take(&mut self.outputs)
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Asked(id, call) => self.ask(id, call),
            Event::Interrupted(id) => {
                self.waiters.iter_mut().for_each(|waiter| waiter.is_interrupted |= waiter.id == id);
            }
            Event::Killed(id) => {
                self.answer(|_, waiter| (waiter.id == id).then_some(Err(Errno::INTR)));
            }
            Event::Flushed(owner) => self.close(|call| call.owner == owner),
            Event::Released(handle) => self.close(|call| call.handle == handle),
            Event::Done(result) => self.end_job(&result),
            Event::Called => self.claim.called(),
            Event::Wanted(range) => drop(self.claim.wanted.insert(range)),
            Event::Tried(range) => drop(self.claim.tried.insert(range)),
            Event::LeaseEnded => {
                let discard = LeaseLossStep::Discard { was_locked: self.holders.count() > 0 };
                self.loss.get_or_insert(if self.claim.has_ranges() { discard } else { LeaseLossStep::Leave });
                self.waiters.iter_mut().for_each(|waiter| waiter.has_turn = false);
                self.paused_until = self.now;
            }
            Event::Woken => drop(self.wake_at.take_if(|at| *at <= self.now)),
        }
    }

    fn ask(&mut self, id: RequestId, call: LockCall) {
        let call = self.holders.note(call);
        // flock(2) releases a shared lock before it takes an exclusive one.
        if call.action == Action::Unlock || (self.kind == LockKind::Flock && !self.holders.has(&call)) {
            self.holders.unlock(&call);
            self.unlocked(call.node);
        }
        match call.action {
            Action::Unlock => self.outputs.push(Output::Reply(id, Ok(None))),
            Action::Try | Action::Wait if self.holders.count() >= RANGES_MAX => {
                self.outputs.push(Output::Reply(id, Err(Errno::NOLCK)));
            }
            _ => self.waiters.push(PendingLockCall {
                id,
                call,
                queued_at: None,
                has_turn: false,
                is_interrupted: false,
            }),
        }
    }

    fn close(&mut self, is_closed: impl Fn(&LockCall) -> bool) {
        self.holders.close(is_closed).into_iter().for_each(|node| self.unlocked(node));
    }

    /// Records an unlock through `node`. Other nodes become stale, because they do not show what was written
    /// through it.
    fn unlocked(&mut self, node: NodeId) {
        self.fresh.take_if(|fresh| *fresh != node);
        self.keep();
    }

    fn keep(&mut self) {
        self.kept_until = Some(self.now + KEPT_FOR);
    }

    /// Releases the ranges that no program uses, once they have expired, are wanted by another host, or are
    /// too many.
    fn shrink(&mut self) {
        let is_over = self.kept_until.take_if(|until| *until <= self.now).is_some();
        if is_over
            || self.claim.is_in_demand()
            || self.claim.usable.len() > self.holders.count() + UNUSED_RANGES_MAX
        {
            let granted = self.waiters.iter().filter(|waiter| waiter.has_turn);
            self.claim.shrink(self.holders.ranges().chain(granted.map(|waiter| waiter.call.range)));
        }
        // Do not forget other hosts' lock requests while a range is being acquired: such a request may arrive
        // before the grant that it conflicts with.
        if !matches!(self.job, Some(Job::Take(..))) {
            self.claim.forget_met_demands();
        }
    }

    /// Answers the calls for which `decide` has an answer. Returns whether there were any.
    fn answer(
        &mut self,
        mut decide: impl FnMut(&mut FileLockState, &mut PendingLockCall) -> Option<Answer>,
    ) -> bool {
        let before = self.waiters.len();
        for mut waiter in std::mem::take(&mut self.waiters) {
            match decide(self, &mut waiter) {
                Some(answer) => {
                    self.outputs.push(Output::Reply(waiter.id, answer));
                    self.keep();
                }
                None => self.waiters.push(waiter),
            }
        }
        self.waiters.len() < before
    }

    fn decide(&mut self, waiter: &mut PendingLockCall, is_trusted: bool) -> Option<Answer> {
        let call = waiter.call;
        if waiter.is_interrupted && self.waits_for_holder(waiter) {
            return Some(Err(Errno::INTR));
        }
        if let Some((_, blocker)) = self.holders.blockers(&call).next() {
            waiter.has_turn = false;
            return (call.action != Action::Wait).then(|| waiter.refusal(blocker));
        }
        if self.loss.is_some() {
            return (self.holders.count() > 0).then_some(Err(Errno::IO));
        }
        if !is_trusted || self.claim.lack(call.range).is_some() {
            return None;
        }
        if call.action != Action::Test {
            if self.fresh != Some(call.node) || matches!(self.job, Some(Job::Refresh { .. })) {
                return None;
            }
            self.holders.lock(&call);
        }
        Some(Ok(None))
    }

    /// Returns whether a call is blocked by another program or host, rather than just waiting for the
    /// cluster's reply.
    fn waits_for_holder(&self, waiter: &PendingLockCall) -> bool {
        let is_queued = |request @ (action, range)| {
            let is_being_sent = self.job == Some(Job::Take(action, range));
            waiter.queued_at.is_some() || (self.claim.due_at(request) > self.now && !is_being_sent)
        };
        waiter.call.action == Action::Wait
            && (!self.is_free(waiter) || waiter.request(&self.claim).is_some_and(is_queued))
    }

    /// Returns whether no program on this host holds a conflicting lock.
    fn is_free(&self, waiter: &PendingLockCall) -> bool {
        self.holders.blockers(&waiter.call).next().is_none()
    }

    fn begin_job(&mut self) {
        self.job = match self.loss {
            Some(LeaseLossStep::Discard { was_locked }) => Some(Job::Discard { was_locked }),
            // Discard again, because the former lock holders may have opened and written related files, such
            // as a journal, in the meantime.
            Some(LeaseLossStep::Drain) => {
                (self.holders.count() == 0).then_some(Job::Discard { was_locked: false })
            }
            Some(LeaseLossStep::Leave) => Some(Job::LeaveLease),
            None => self.claim.give_back().or_else(|| self.job_for_waiters()).or_else(|| self.claim.deny()),
        };
        let Some(job) = self.job else { return };
        if let Job::Refresh { node, .. } = job {
            // Mark the node as up to date now, so that an unlock through another node can clear the mark
            // before the job ends.
            self.fresh = Some(node);
        }
        self.claim.begin(job, self.now);
        self.outputs.push(Output::Run(job));
    }

    fn job_for_waiters(&self) -> Option<Job> {
        let free = || self.waiters.iter().filter(|waiter| self.is_free(waiter));
        let needed = free().filter_map(|waiter| waiter.request(&self.claim)).collect();
        let job = |waiter: &PendingLockCall| match waiter.request(&self.claim) {
            Some((action, range)) => {
                (self.claim.due_at((action, range)) <= self.now).then_some(Job::Take(action, range))
            }
            None if self.fresh == Some(waiter.call.node) => Some(Job::Confirm),
            None => Some(Job::Refresh { node: waiter.call.node, grant: self.grant }),
        };
        self.claim.cancel(&needed).or_else(|| free().find_map(job))
    }

    fn end_job(&mut self, result: &Result<pb::LockReply, Errno>) {
        let Some(job) = self.job.take() else { return };
        match (job, result) {
            (Job::Discard { was_locked: true }, Ok(_)) => self.loss = Some(LeaseLossStep::Drain),
            (Job::Discard { was_locked: false }, Ok(_)) => self.loss = Some(LeaseLossStep::Leave),
            (Job::Discard { .. }, Err(errno)) => self.fail(*errno),
            (Job::LeaveLease, _) => (self.loss, self.claim) = (None, ClusterLockClaim::default()),
            _ if self.loss.is_some() => {}
            (Job::Take(action, range), Ok(reply)) => self.have_asked((action, range), reply),
            (Job::Refresh { .. }, Ok(_)) => self.grant = None,
            (_, Ok(reply)) => self.claim.end(job, Some(reply)),
            (_, Err(errno)) => {
                self.claim.end(job, None);
                self.fail(*errno);
            }
        }
    }

    fn fail(&mut self, errno: Errno) {
        (self.fresh, self.paused_until) = (None, self.now + PAUSE);
        self.answer(|file, waiter| file.is_free(waiter).then_some(Err(errno)));
    }

    fn have_asked(&mut self, (action, range): (LockAction, Range), reply: &pb::LockReply) {
        self.claim.end(Job::Take(action, range), Some(reply));
        if reply.number != 0 {
            (self.fresh, self.grant) = (None, Some(reply.number));
            for waiter in &mut self.waiters {
                waiter.has_turn = self.claim.lack(waiter.call.range).is_none();
            }
            return self.keep();
        }
        let theirs = reply.blocker.as_ref().and_then(|blocker| blocker.range);
        let blocker = Blocker { range: theirs.map_or(range, Range::from), pid: 0 };
        self.answer(|file, waiter| {
            waiter.request(&file.claim).filter(|request| *request == (action, range))?;
            let is_late = file.now >= *waiter.queued_at.get_or_insert(file.now) + TRY_TIMEOUT;
            (!reply.queued || (action == LockAction::Try && is_late)).then(|| waiter.refusal(blocker))
        });
    }

    fn set_alarm(&mut self) {
        let times = [self.kept_until, Some(self.paused_until), self.claim.next_due()];
        let Some(next) = times.into_iter().flatten().filter(|at| *at > self.now).min() else { return };
        if !self.is_idle() && self.wake_at.is_none_or(|at| next < at) {
            self.wake_at = Some(next);
            self.outputs.push(Output::Wake(next));
        }
    }
}
