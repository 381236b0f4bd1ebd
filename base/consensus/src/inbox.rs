//! The inbox of the consensus thread. The inbox is bounded, and is drained at most once per event loop
//! iteration.
//!
//! Messages from peers are kept separate from client requests, so that heartbeats do not wait behind
//! requests. Peer messages are bounded where their streams are read ([`transport`](crate::transport)): a
//! stream is not read any further while too much of its data is waiting here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use eggs_consensus_core::{GroupId, PeerBatch, TICK, Wanted};
use eggs_proto::{StoreId, Time};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::OwnedSemaphorePermit;

use crate::error::ConsensusError;
use crate::message::InboxRequest;

/// Maximum number of requests that wait for the thread. Further requests get `Busy`.
const REQUESTS_MAX: usize = 4096;

/// A heartbeat does not wake the thread if the next tick is due within this time. An idle host processes
/// several ticks in one wake-up.
const NEAR: Duration = TICK.saturating_mul(3);

/// The stand-in thread takes over once a log write has lasted this long. Requests wait for a faster write,
/// because handling them in one batch afterwards takes less CPU.
const STAND_IN_AFTER: Duration = Duration::from_millis(1);
/// The stand-in thread stops once a log write has lasted this long. A leader with a hung disk can apply no
/// writes, so it must fall silent for another store to be elected. Unit tests block a write for as long as
/// they need.
const STAND_IN_MAX: Duration = Duration::from_secs(if cfg!(test) { 3600 } else { 2 });

/// After a log write that has lasted this long, the next one has no stand-in. A leader whose syncs are all
/// this slow then falls silent for an election timeout, and a store with a better disk replaces it.
const WRITE_TOO_SLOW: Duration = Duration::from_secs(STAND_IN_MAX.as_secs() / 2);

/// A batch of messages from another store.
pub(crate) struct PeerMail {
    pub(crate) from: StoreId,
    pub(crate) batch: PeerBatch,
    pub(crate) bytes: usize,
    /// When the batch was read from its stream.
    pub(crate) received_at: Instant,
    pub(crate) wall: Time,
    /// Released once the batch has been processed, which lets its stream read more.
    pub(crate) _permit: OwnedSemaphorePermit,
}

#[derive(Default)]
pub(crate) struct Inbox {
    waiting: Mutex<InboxState>,
    wake: Condvar,
    wake_stand_in: Condvar,
}

#[derive(Default)]
struct InboxState {
    closed: bool,
    /// Whether the thread is asleep and must be woken for new work.
    asleep: bool,
    /// When the sleeping thread will wake up by itself, if ever.
    until: Option<Instant>,
    /// Whether the consensus thread is writing the log, so that callers may borrow its state to run reads.
    is_lending: bool,
    /// When the running log write began, if the stand-in thread may run interim turns during it.
    write_began: Option<Instant>,
    /// Whether the last log write has lasted longer than [`WRITE_TOO_SLOW`].
    was_write_too_slow: bool,
    /// Whether the stand-in thread has seen the pending input, and will wake up by itself to handle it.
    is_stand_in_due: bool,
    requests: VecDeque<InboxRequest>,
    notices: InboxNotices,
}

impl InboxState {
    fn has_interim_input(&self) -> bool {
        !self.requests.is_empty() || !self.notices.mail.is_empty() || self.notices.work
    }

    /// Returns when the stand-in thread should run its next turn, if at all. `until` is the time of that turn
    /// if no input arrives.
    fn stand_in_at(&self, now: Instant, until: Option<Instant>) -> Option<Instant> {
        let began = self.write_began.filter(|&began| now < began + STAND_IN_MAX)?;
        let wanted = if self.has_interim_input() { now } else { until? };
        Some(wanted.max(began + STAND_IN_AFTER))
    }
}

/// What the stand-in thread may do during a log write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandIn {
    Barred,
    /// The stand-in thread runs if input arrives.
    OnInput,
    /// The stand-in thread has work already.
    Needed,
}

/// Everything in the inbox other than client requests.
#[derive(Default)]
pub(crate) struct InboxNotices {
    pub(crate) mail: Vec<PeerMail>,
    /// Stores to which a message could not be sent.
    pub(crate) unreachable: BTreeSet<StoreId>,
    pub(crate) found: BTreeMap<GroupId, Vec<StoreId>>,
    pub(crate) want: BTreeMap<GroupId, Wanted>,
    /// Whether a worker, or a read that ran while the thread was idle, has left work for the thread.
    pub(crate) work: bool,
    pub(crate) hand_over: bool,
    pub(crate) stop: bool,
}

impl InboxNotices {
    pub(crate) fn is_empty(&self) -> bool {
        self.mail.is_empty()
            && self.unreachable.is_empty()
            && self.found.is_empty()
            && self.want.is_empty()
            && !self.work
            && !self.hand_over
            && !self.stop
    }
}

impl Inbox {
    pub(crate) fn push_request(&self, request: InboxRequest) -> Result<(), ConsensusError> {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return Err(ConsensusError::Stopped);
        }
        if waiting.requests.len() >= REQUESTS_MAX {
            return Err(ConsensusError::Busy);
        }
        waiting.requests.push_back(request);
        self.wake(waiting);
        Ok(())
    }

    /// Adds a batch from a peer. A batch with only a heartbeat does not wake the thread if a tick is due
    /// soon: the thread need not learn any sooner that the peer is alive, and heartbeats would otherwise
    /// cause most wake-ups of an idle thread. Returns false if the thread has exited.
    pub(crate) fn post(&self, mail: PeerMail) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return false;
        }
        let can_wait = mail.batch.messages.is_empty();
        waiting.notices.mail.push(mail);
        let soon = || waiting.until.is_some_and(|until| until <= Instant::now() + NEAR);
        if !(can_wait && soon()) || waiting.write_began.is_some() {
            self.wake(waiting);
        }
        true
    }

    /// Updates the pending notices and wakes the thread. Returns false if the thread has exited.
    pub(crate) fn notify(&self, notices: impl FnOnce(&mut InboxNotices)) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return false;
        }
        notices(&mut waiting.notices);
        self.wake(waiting);
        true
    }

    /// Returns whether the thread is waiting and has not been woken yet.
    #[cfg(test)]
    fn is_asleep(&self) -> bool {
        self.waiting.lock().asleep
    }

    /// Returns whether the consensus thread currently does not need its state, so that a caller may borrow
    /// it.
    pub(crate) fn is_state_free(&self) -> bool {
        let waiting = self.waiting.lock();
        waiting.asleep || waiting.is_lending
    }

    /// Runs a log write, which does not need the consensus thread's state. Meanwhile, callers may borrow that
    /// state to run reads, and the stand-in thread to run interim turns.
    pub(crate) fn while_lent(&self, stand_in: StandIn, write: impl FnOnce()) {
        let mut waiting = self.waiting.lock();
        waiting.is_lending = true;
        let began = Instant::now();
        waiting.write_began = (stand_in != StandIn::Barred && !waiting.was_write_too_slow).then_some(began);
        waiting.notices.work |= stand_in == StandIn::Needed;
        self.wake(waiting);
        write();
        let mut waiting = self.waiting.lock();
        waiting.is_lending = false;
        waiting.was_write_too_slow = began.elapsed() > WRITE_TOO_SLOW;
        waiting.write_began = None;
    }

    /// Returns whether a log write is running during which the stand-in thread may work.
    #[cfg(test)]
    pub(crate) fn allows_stand_in(&self) -> bool {
        self.waiting.lock().write_began.is_some()
    }

    /// Keeps the stand-in thread from running again during the current log write.
    pub(crate) fn bar_stand_in(&self) {
        self.waiting.lock().write_began = None;
    }

    /// Blocks the stand-in thread until a slow log write is running, and either input has arrived or `until`
    /// is reached. Returns false if the inbox is closed.
    pub(crate) fn wait_to_stand_in(&self, until: Option<Instant>) -> bool {
        let mut waiting = self.waiting.lock();
        while !waiting.closed {
            let now = Instant::now();
            let at = waiting.stand_in_at(now, until);
            waiting.is_stand_in_due = at.is_some() && waiting.has_interim_input();
            match at {
                Some(at) if at <= now => return true,
                Some(at) => _ = self.wake_stand_in.wait_until(&mut waiting, at),
                None => self.wake_stand_in.wait(&mut waiting),
            }
        }
        false
    }

    /// Like [`Inbox::take`], but does not wait, and leaves the notices that an interim turn cannot handle.
    pub(crate) fn take_interim(&self, requests: &mut VecDeque<InboxRequest>) -> InboxNotices {
        let mut waiting = self.waiting.lock();
        if requests.is_empty() {
            std::mem::swap(requests, &mut waiting.requests);
        }
        waiting.notices.work = false;
        let mail = std::mem::take(&mut waiting.notices.mail);
        let unreachable = std::mem::take(&mut waiting.notices.unreachable);
        InboxNotices { mail, unreachable, ..InboxNotices::default() }
    }

    /// Wakes a thread only if it sleeps, because waking is a system call.
    fn wake(&self, mut waiting: MutexGuard<'_, InboxState>) {
        let asleep = std::mem::take(&mut waiting.asleep);
        let needs_stand_in =
            waiting.write_began.is_some() && waiting.has_interim_input() && !waiting.is_stand_in_due;
        waiting.is_stand_in_due |= needs_stand_in;
        drop(waiting);
        if asleep {
            self.wake.notify_one();
        }
        if needs_stand_in {
            self.wake_stand_in.notify_one();
        }
    }

    /// Waits until something arrives or `until` is reached (indefinitely if `None`), and returns the pending
    /// notices. If `requests` is empty, also moves the pending requests into it.
    pub(crate) fn take(&self, requests: &mut VecDeque<InboxRequest>, until: Option<Instant>) -> InboxNotices {
        let left = until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
        let mut waiting = self.waiting.lock();
        waiting.until = until;
        let sleeps = |waiting: &mut InboxState| {
            waiting.asleep = requests.is_empty() && waiting.requests.is_empty() && waiting.notices.is_empty();
            waiting.asleep
        };
        self.wake.wait_while_for(&mut waiting, sleeps, left);
        waiting.asleep = false;
        if requests.is_empty() {
            std::mem::swap(requests, &mut waiting.requests);
        }
        std::mem::take(&mut waiting.notices)
    }

    /// Closes the inbox. Everything pending is dropped, which gives the waiting callers an error.
    pub(crate) fn close(&self) {
        let mut waiting = self.waiting.lock();
        waiting.closed = true;
        let dropped = (std::mem::take(&mut waiting.requests), std::mem::take(&mut waiting.notices));
        drop(waiting);
        self.wake_stand_in.notify_one();
        drop(dropped);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use eggs_consensus_core::PeerMessage;
    use eggs_proto::pb;
    use tokio::sync::Semaphore;

    use super::*;

    fn mail(messages: usize) -> PeerMail {
        let want = (GroupId(1), PeerMessage::Want { index: 1, term: 1, offset: 0 });
        PeerMail {
            from: StoreId(1),
            batch: PeerBatch { heartbeat: pb::PeerHeartbeat::default(), messages: vec![want; messages] },
            bytes: 1,
            received_at: Instant::now(),
            wall: Time(1),
            _permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
        }
    }

    /// A timeout that no test should reach.
    const FAR: Duration = Duration::from_secs(60);

    #[test]
    fn only_a_heartbeat_shortly_before_a_tick_does_not_wake_the_thread() {
        let wakes = |wait: Option<Duration>, messages| {
            let inbox = Inbox::default();
            let until = wait.map(|wait| Instant::now() + wait);
            *inbox.waiting.lock() = InboxState { asleep: true, until, ..InboxState::default() };
            assert!(inbox.post(mail(messages)));
            assert_eq!(inbox.waiting.lock().notices.mail.len(), 1);
            !inbox.is_asleep()
        };
        assert!(!wakes(Some(TICK), 0));
        for (wait, messages) in [(Some(TICK), 1), (Some(FAR), 0), (Some(FAR), 1), (None, 0), (None, 1)] {
            assert!(wakes(wait, messages), "{wait:?} {messages}");
        }
    }

    #[test]
    fn stand_in_runs_only_during_a_write_that_is_slow_but_not_hung() {
        let began = Instant::now();
        let slow = began + STAND_IN_AFTER;
        let mut state = InboxState { write_began: Some(began), ..InboxState::default() };
        assert_eq!(state.stand_in_at(slow, None), None);
        assert_eq!(state.stand_in_at(slow, Some(slow + TICK)), Some(slow + TICK));
        state.notices.mail.push(mail(0));
        assert_eq!(state.stand_in_at(began, None), Some(slow));
        assert_eq!(state.stand_in_at(slow + TICK, None), Some(slow + TICK));
        assert_eq!(state.stand_in_at(began + STAND_IN_MAX, Some(slow)), None);
        state.write_began = None;
        assert_eq!(state.stand_in_at(slow, Some(slow)), None);
    }

    #[test]
    fn peer_message_wakes_the_thread() {
        let inbox = Inbox::default();
        let until = Instant::now() + FAR;
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| inbox.take(&mut VecDeque::new(), Some(until)).mail.len());
            while !inbox.is_asleep() {
                std::thread::yield_now();
            }
            assert_eq!(inbox.waiting.lock().until, Some(until));
            assert!(inbox.post(mail(1)));
            assert_eq!(thread.join().unwrap(), 1);
        });
        assert!(Instant::now() < until, "it was not woken");
    }
}
