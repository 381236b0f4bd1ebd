//! Tracks a fetch in progress: its position in its host's queue, and its progress. [`eggs_client_core::slow_hosts`]
//! evaluates the progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client_core::fetch_queue::Ticket;
use eggs_client_core::read::Fetch;
use eggs_client_core::slow_hosts::{FetchWait, TransferProgress};
use eggs_wire::Traffic;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::connection::map::Map;
use crate::connection::peer::DaemonConnections;
use crate::connection::shared::ClientShared;

#[derive(Debug)]
pub(crate) struct Fetching {
    pub fetch: Fetch,
    pub map: Arc<Map>,
    /// While this flag is set, the fetch is cancelled. The fetch restarts when the flag is cleared.
    pub is_paused: watch::Sender<bool>,
    began: TrafficSnapshot,
    state: Mutex<FetchProgress>,
}

#[derive(Debug, Clone, Copy, Default)]
struct FetchProgress {
    done: u64,
    /// When the fetch was sent. This field and `last_progress` are `None` while the fetch waits in the queue.
    sent_at: Option<Instant>,
    last_progress: Option<TrafficSnapshot>,
    ended: Option<TrafficSnapshot>,
}

/// The traffic counters of the connection to a host at one instant.
#[derive(Debug, Clone, Copy)]
struct TrafficSnapshot {
    at: Instant,
    traffic: Traffic,
    asked_bytes: u64,
}

impl TrafficSnapshot {
    fn now(peer: Option<&DaemonConnections>) -> TrafficSnapshot {
        TrafficSnapshot {
            at: Instant::now(),
            traffic: peer.map(|peer| peer.bulk.traffic()).unwrap_or_default(),
            asked_bytes: peer.map_or(0, |peer| peer.fetch_queue.lock().running_bytes()),
        }
    }
}

/// A guard that removes the fetch from its host's queue on drop.
pub(crate) struct FetchQueueGuard<'a> {
    shared: &'a ClientShared,
    fetching: &'a Fetching,
    ticket: Option<Ticket>,
}

impl Drop for FetchQueueGuard<'_> {
    fn drop(&mut self) {
        let peer = self.fetching.peer();
        let mut state = self.fetching.state.lock();
        state.ended = Some(TrafficSnapshot::now(peer));
        if let Some((peer, ticket)) = peer.zip(self.ticket) {
            peer.fetch_queue.lock().remove(ticket, state.done, self.shared.elapsed());
        }
    }
}

impl Fetching {
    pub fn new(map: Arc<Map>, fetch: Fetch) -> Fetching {
        Fetching {
            fetch,
            began: TrafficSnapshot::now(map.service(fetch.service)),
            map,
            is_paused: watch::Sender::new(false),
            state: Mutex::default(),
        }
    }

    pub fn peer(&self) -> Option<&DaemonConnections> {
        self.map.service(self.fetch.service)
    }

    /// Waits until the fetch may be sent. Fetches from a bucket never wait, because a bucket needs many
    /// concurrent requests.
    pub async fn turn<'a>(&'a self, shared: &'a ClientShared) -> FetchQueueGuard<'a> {
        let Fetch { service, length, .. } = self.fetch;
        let (waker, woken) = oneshot::channel();
        let peer = self.peer().filter(|_| !self.map.is_bucket(service));
        let ticket = peer.map(|peer| peer.fetch_queue.lock().add(service, length.into(), waker));
        let turn = FetchQueueGuard { shared, fetching: self, ticket };
        let _dropped = woken.await;
        *self.state.lock() = FetchProgress { sent_at: Some(Instant::now()), ..FetchProgress::default() };
        self.received(0);
        turn
    }

    pub async fn until_paused_is(&self, wanted: bool) {
        drop(self.is_paused.subscribe().wait_for(|&is_paused| is_paused == wanted).await);
    }

    pub fn received(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.done += bytes as u64;
        state.last_progress = Some(TrafficSnapshot::now(self.peer()));
    }

    /// Returns the time from sending the fetch until its end, or until now if it is still running.
    pub fn took(&self) -> Duration {
        let FetchProgress { sent_at, ended, .. } = *self.state.lock();
        sent_at.map_or(Duration::ZERO, |sent_at| ended.map_or_else(Instant::now, |end| end.at) - sent_at)
    }

    pub fn has_ended(&self) -> bool {
        self.state.lock().ended.is_some()
    }

    pub fn transfer(&self) -> TransferProgress {
        let FetchProgress { done, ended, .. } = *self.state.lock();
        let end = ended.unwrap_or_else(|| TrafficSnapshot::now(self.peer()));
        let host_bytes = end.traffic.received_bytes - self.began.traffic.received_bytes;
        TransferProgress { length: self.fetch.length.into(), done, took: end.at - self.began.at, host_bytes }
    }

    /// Describes the wait since the fetch last made progress. Returns `None` while the fetch is in the queue.
    pub fn wait(&self) -> Option<FetchWait> {
        let since = self.state.lock().last_progress?;
        let now = TrafficSnapshot::now(self.peer());
        Some(FetchWait {
            lasts: now.at - since.at,
            host_bytes: now.traffic.received_bytes - since.traffic.received_bytes,
            host_quiet_for: now.at - now.traffic.received_at.unwrap_or(since.at),
            asked_bytes: now.asked_bytes.max(since.asked_bytes),
        })
    }

    /// Completes once the fetch has been stalled for `patience`.
    pub async fn stalls(&self, patience: Duration) {
        /// Maximum wait without progress, as a multiple of `patience`. A trickle of other replies must not
        /// keep a hung fetch alive.
        const LONGEST_FACTOR: u32 = 6;
        let mut stalled = Duration::ZERO;
        while stalled < patience {
            tokio::time::sleep(patience.saturating_sub(stalled)).await;
            stalled = self
                .wait()
                .map_or(Duration::ZERO, |wait| wait.stalled_for().max(wait.lasts / LONGEST_FACTOR));
        }
    }
}
