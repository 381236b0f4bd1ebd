//! What waits for the consensus thread. It is bounded, and taken at most once a turn.
//!
//! Messages of peers are kept apart from requests of clients, so that heartbeats do not wait behind requests.
//! Peers are bounded where their streams are read ([`transport`](crate::transport)): a stream with too much
//! waiting here is not read any further.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use eggs_consensus_core::{GroupId, PeerBatch, TICK, Wanted};
use eggs_proto::{StoreId, Time};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::OwnedSemaphorePermit;

use crate::error::ConsensusError;
use crate::message::Message;

/// Requests that wait for the thread; further ones are answered `Busy`.
const REQUESTS_MAX: usize = 4096;

/// A heartbeat may wait for a tick that comes within this time. An idle host lets several ticks pass at once.
const NEAR: Duration = TICK.saturating_mul(3);

/// A batch of messages from another store.
pub(crate) struct Mail {
    pub(crate) from: StoreId,
    pub(crate) batch: PeerBatch,
    pub(crate) bytes: usize,
    /// When it was read.
    pub(crate) came: Instant,
    pub(crate) wall: Time,
    /// Gives its stream room for more once the batch is taken in.
    pub(crate) _room: OwnedSemaphorePermit,
}

#[derive(Default)]
pub(crate) struct Inbox {
    waiting: Mutex<Waiting>,
    wake: Condvar,
}

#[derive(Default)]
struct Waiting {
    closed: bool,
    /// The thread waits to be woken …
    asleep: bool,
    /// … or until this time.
    until: Option<Instant>,
    /// The thread writes the log, and does not need its state.
    is_lending: bool,
    requests: VecDeque<Message>,
    notices: Notices,
}

/// Everything that waits, except requests.
#[derive(Default)]
pub(crate) struct Notices {
    pub(crate) mail: Vec<Mail>,
    /// Stores that something could not be sent to.
    pub(crate) unreachable: BTreeSet<StoreId>,
    pub(crate) found: BTreeMap<GroupId, Vec<StoreId>>,
    pub(crate) want: BTreeMap<GroupId, Wanted>,
    /// A worker, or a read while the thread was idle, has left something to do.
    pub(crate) work: bool,
    pub(crate) hand_over: bool,
    pub(crate) stop: bool,
}

impl Notices {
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
    pub(crate) fn ask(&self, request: Message) -> Result<(), ConsensusError> {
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

    /// Adds what a peer sent. A heartbeat alone waits for the next tick if one is near: the thread need not
    /// know sooner that a peer is there, and an idle thread would be woken mostly for this. Returns false if
    /// the thread has ended.
    pub(crate) fn post(&self, mail: Mail) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return false;
        }
        let can_wait = mail.batch.messages.is_empty();
        waiting.notices.mail.push(mail);
        let soon = || waiting.until.is_some_and(|until| until <= Instant::now() + NEAR);
        if !(can_wait && soon()) {
            self.wake(waiting);
        }
        true
    }

    /// Returns false if the thread has ended.
    pub(crate) fn tell(&self, notices: impl FnOnce(&mut Notices)) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return false;
        }
        notices(&mut waiting.notices);
        self.wake(waiting);
        true
    }

    /// Whether the thread waits, and nothing has come that wakes it.
    #[cfg(test)]
    fn is_asleep(&self) -> bool {
        self.waiting.lock().asleep
    }

    /// Whether the thread can do without its state for now.
    pub(crate) fn is_state_free(&self) -> bool {
        let waiting = self.waiting.lock();
        waiting.asleep || waiting.is_lending
    }

    /// Runs work of the thread that does not need its state.
    pub(crate) fn while_lent(&self, work: impl FnOnce()) {
        self.waiting.lock().is_lending = true;
        work();
        self.waiting.lock().is_lending = false;
    }

    /// Wakes the thread only if it sleeps, because waking is a system call.
    fn wake(&self, mut waiting: MutexGuard<'_, Waiting>) {
        let asleep = std::mem::take(&mut waiting.asleep);
        drop(waiting);
        if asleep {
            self.wake.notify_one();
        }
    }

    /// Waits until something comes, or until `until` (`None`: without limit), and takes the notices. Takes the
    /// requests too if `requests` is empty.
    pub(crate) fn take(&self, requests: &mut VecDeque<Message>, until: Option<Instant>) -> Notices {
        let left = until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
        let mut waiting = self.waiting.lock();
        waiting.until = until;
        let sleeps = |waiting: &mut Waiting| {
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

    /// Accepts nothing more. What waits is dropped, which answers its callers.
    pub(crate) fn close(&self) {
        let mut waiting = self.waiting.lock();
        waiting.closed = true;
        let dropped = (std::mem::take(&mut waiting.requests), std::mem::take(&mut waiting.notices));
        drop(waiting);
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

    fn mail(messages: usize) -> Mail {
        let want = (GroupId(1), PeerMessage::Want { index: 1, term: 1, offset: 0 });
        Mail {
            from: StoreId(1),
            batch: PeerBatch { heartbeat: pb::PeerHeartbeat::default(), messages: vec![want; messages] },
            bytes: 1,
            came: Instant::now(),
            wall: Time(1),
            _room: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
        }
    }

    /// No test waits this out.
    const FAR: Duration = Duration::from_secs(60);

    #[test]
    fn a_heartbeat_waits_for_a_tick_that_is_near_and_nothing_else_waits() {
        let wakes = |wait: Option<Duration>, messages| {
            let inbox = Inbox::default();
            let until = wait.map(|wait| Instant::now() + wait);
            *inbox.waiting.lock() = Waiting { asleep: true, until, ..Waiting::default() };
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
    fn mail_ends_the_sleep_of_the_thread() {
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
