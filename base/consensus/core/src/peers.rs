//! Tracks the other metadata daemons (stores): when each last sent a heartbeat, whether it restarted, and its
//! clock offset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::{GroupId, StoreId, pb};

use crate::peer::{Now, PeerBatch, PeerMessage};

/// A peer that was sent nothing for this long gets a heartbeat.
const HEARTBEAT_TICKS: u64 = 3;
/// A peer that has received nothing from this store for this long has missed three heartbeats.
const DEAF_AFTER: Duration = Duration::from_secs(1);
/// Longest round trip that is used to measure the clock offset. Longer ones are too imprecise.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of tracked stores that share no group with this one. Such stores send messages because they
/// are adding this store to a group.
const UNKNOWN_PEERS_MAX: usize = 64;
/// After this many ticks, a new measurement of a peer's clock offset replaces the most precise one so far,
/// even if the new round trip was longer.
const OFFSET_TICKS: u64 = 100;

/// The change in a peer's status that its heartbeat reveals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeartbeatEvent {
    Unchanged,
    /// The peer was silent before, or was not receiving this store's messages.
    Reconnected,
    /// The peer has restarted, so it no longer leads any of the groups it led.
    Restarted,
}

#[derive(Debug, Default)]
struct PeerStoreState {
    boot: u64,
    heard_at: u64,
    silent: bool,
    /// Whether the peer's heartbeats arrive, but report that ours do not reach it.
    deaf: bool,
    /// Whether the peer shares no group with this store. Such a peer is tracked because it has contacted us,
    /// and so needs our heartbeats.
    stranger: bool,
    leaving: bool,
    last_sent_at: u64,
    /// The send time (by the peer's clock) and arrival time (by ours) of the peer's last heartbeat.
    echo: Option<(u64, Duration)>,
    offset: Option<PeerClockOffset>,
}

/// A measurement of how far a peer's wall clock is ahead of ours. The round trip bounds its error.
#[derive(Debug, Clone, Copy)]
struct PeerClockOffset {
    nanos: i64,
    round_trip: Duration,
    at: u64,
}

/// The state of all peers, and the outgoing messages queued for them.
#[derive(Debug, Default)]
pub(crate) struct PeerTracker {
    boot: u64,
    leaving: bool,
    starting: bool,
    lagging: bool,
    peers: BTreeMap<StoreId, PeerStoreState>,
    outbox: BTreeMap<StoreId, Vec<(GroupId, PeerMessage)>>,
}

impl PeerTracker {
    pub(crate) fn new(boot: u64) -> Self {
        PeerTracker { boot: boot | 1, ..PeerTracker::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    pub(crate) fn has_outgoing(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Replaces the set of peers with `stores`.
    pub(crate) fn set(&mut self, stores: &BTreeSet<StoreId>, tick: u64) {
        self.peers.retain(|store, peer| peer.stranger || stores.contains(store));
        for &store in stores {
            // Give a new peer time to send a heartbeat before it counts as silent.
            let peer = self
                .peers
                .entry(store)
                .or_insert_with(|| PeerStoreState { heard_at: tick, ..PeerStoreState::default() });
            peer.stranger = false;
        }
    }

    pub(crate) fn post(&mut self, to: StoreId, group: GroupId, message: PeerMessage) {
        self.outbox.entry(to).or_default().push((group, message));
    }

    /// Processes a received heartbeat.
    pub(crate) fn heard(
        &mut self,
        from: StoreId,
        heartbeat: &pb::PeerHeartbeat,
        tick: u64,
        now: Now,
    ) -> HeartbeatEvent {
        if !self.peers.contains_key(&from) {
            let strangers = self.peers.values().filter(|peer| peer.stranger).count();
            if strangers >= UNKNOWN_PEERS_MAX {
                return HeartbeatEvent::Unchanged;
            }
            self.peers.insert(from, PeerStoreState { stranger: true, ..PeerStoreState::default() });
        }
        let Some(peer) = self.peers.get_mut(&from) else { return HeartbeatEvent::Unchanged };
        let restarted = peer.boot != 0 && peer.boot != heartbeat.boot;
        let deaf = heartbeat.echo_sent_at == 0 || heartbeat.echo_age > nanos(DEAF_AFTER);
        let back = std::mem::take(&mut peer.silent) || (peer.deaf && !deaf);
        peer.deaf = deaf;
        peer.boot = heartbeat.boot;
        peer.leaving = heartbeat.leaving;
        peer.heard_at = tick;
        peer.echo = Some((heartbeat.sent_at, now.monotonic));
        if heartbeat.echo_sent_at != 0 {
            peer.measure(heartbeat, tick, now);
        }
        match (restarted, back) {
            (true, _) => HeartbeatEvent::Restarted,
            (false, true) => HeartbeatEvent::Reconnected,
            (false, false) => HeartbeatEvent::Unchanged,
        }
    }

    /// Returns the peers that have now been silent for `ticks`, each only once.
    pub(crate) fn newly_silent(&mut self, tick: u64, ticks: u64) -> Vec<StoreId> {
        self.peers.retain(|_, peer| !peer.stranger || tick.saturating_sub(peer.heard_at) < ticks);
        let fallen = |(&store, peer): (&StoreId, &mut PeerStoreState)| {
            let fallen = !peer.silent && tick.saturating_sub(peer.heard_at) >= ticks;
            peer.silent |= fallen;
            fallen.then_some(store)
        };
        self.peers.iter_mut().filter_map(fallen).collect()
    }

    pub(crate) fn is_silent(&self, store: StoreId) -> bool {
        self.peers.get(&store).is_some_and(|peer| peer.silent)
    }

    pub(crate) fn silent(&self) -> impl Iterator<Item = StoreId> {
        self.peers.iter().filter(|(_, peer)| peer.silent).map(|(&store, _)| store)
    }

    /// Returns whether a store is fit to take over a group: messages pass in both directions, and it is not
    /// starting, lagging or about to stop. A leader accepts no writes during a leadership transfer, so it
    /// must not attempt one with a store that does not receive its messages.
    pub(crate) fn is_available(&self, store: StoreId) -> bool {
        self.peers.get(&store).is_none_or(|peer| !peer.silent && !peer.deaf && !peer.leaving)
    }

    /// Makes all future heartbeats announce that this store is about to stop.
    pub(crate) fn leave(&mut self) {
        self.leaving = true;
    }

    /// Sets whether groups are still starting. Until they have started, heartbeats carry the `leaving` flag,
    /// so that no store transfers leadership to this one.
    pub(crate) fn set_starting(&mut self, starting: bool) {
        self.starting = starting;
    }

    /// Sets whether many log entries are still unapplied. While that is so, heartbeats carry the `leaving`
    /// flag, so that no store transfers leadership to this one.
    pub(crate) fn set_lagging(&mut self, lagging: bool) {
        self.lagging = lagging;
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns how far our wall clock is ahead of the median of all clocks, in nanoseconds, or 0 if there are
    /// too few measurements.
    pub(crate) fn own_offset(&self) -> i64 {
        let mut offsets: Vec<i64> = self
            .peers
            .values()
            .filter(|peer| !peer.silent)
            .filter_map(|peer| Some(peer.offset?.nanos))
            .collect();
        offsets.push(0);
        offsets.sort_unstable();
        let low = offsets[(offsets.len() - 1) / 2];
        let high = offsets[offsets.len() / 2];
        // An even number of clocks has two middle offsets. Either could be wrong, so use the one that is
        // closer to zero.
        let median = if low.unsigned_abs() <= high.unsigned_abs() { low } else { high };
        median.saturating_neg()
    }

    /// Returns whether our clock is accurate enough for this store to lead.
    pub(crate) fn clock_is_good(&self) -> bool {
        u128::from(self.own_offset().unsigned_abs()) <= CLOCK_OFFSET_MAX.as_nanos()
    }

    /// Returns whether the clock of `store` is accurate enough for it to lead.
    pub(crate) fn may_lead(&self, store: StoreId) -> bool {
        let ahead_of_us =
            self.peers.get(&store).and_then(|peer| peer.offset).map_or(0, |offset| offset.nanos);
        let ahead = ahead_of_us.saturating_add(self.own_offset());
        u128::from(ahead.unsigned_abs()) <= CLOCK_OFFSET_MAX.as_nanos()
    }

    /// Returns the number of ticks until the next heartbeat must be sent.
    pub(crate) fn heartbeat_in(&self, tick: u64) -> u64 {
        let due = self.peers.values().map(|peer| (peer.last_sent_at + HEARTBEAT_TICKS).saturating_sub(tick));
        due.min().unwrap_or(HEARTBEAT_TICKS)
    }

    /// Makes the next heartbeats due one tick sooner.
    pub(crate) fn hasten_heartbeats(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.last_sent_at = peer.last_sent_at.saturating_sub(1));
    }

    /// Sends the queued messages, and sends heartbeats to peers that were sent nothing for a while.
    pub(crate) fn flush(&mut self, tick: u64, now: Now, send: &mut dyn FnMut(StoreId, PeerBatch)) {
        let is_unfit = self.leaving || self.starting || self.lagging;
        for (store, messages) in std::mem::take(&mut self.outbox) {
            let heartbeat = match self.peers.get_mut(&store) {
                Some(peer) => peer.heartbeat((self.boot, is_unfit), tick, now),
                None => PeerStoreState::default().heartbeat((self.boot, is_unfit), tick, now),
            };
            send(store, PeerBatch { heartbeat, messages });
        }
        // When a heartbeat to one peer is due, also send one to every peer that was sent nothing in this
        // tick, so that all later heartbeats are due at the same time.
        let is_due = self.heartbeat_in(tick) == 0;
        for (&store, peer) in &mut self.peers {
            if is_due && peer.last_sent_at < tick {
                let heartbeat = peer.heartbeat((self.boot, is_unfit), tick, now);
                send(store, PeerBatch { heartbeat, messages: Vec::new() });
            }
        }
    }
}

impl PeerStoreState {
    fn heartbeat(&mut self, (boot, leaving): (u64, bool), tick: u64, now: Now) -> pb::PeerHeartbeat {
        self.last_sent_at = tick;
        let (echo_sent_at, echo_age) = match self.echo {
            Some((sent_at, received_at)) => (sent_at, nanos(now.monotonic.saturating_sub(received_at))),
            None => (0, 0),
        };
        let sent_at = nanos(now.monotonic).max(1);
        pb::PeerHeartbeat { boot, sent_at, wall: now.wall.0, echo_sent_at, echo_age, leaving }
    }

    /// Measures the clock offset as NTP does, taking half of the round trip as the one-way delay. Keeps the
    /// recent measurement with the shortest round trip.
    fn measure(&mut self, heartbeat: &pb::PeerHeartbeat, tick: u64, now: Now) {
        let since = nanos(now.monotonic).checked_sub(heartbeat.echo_sent_at);
        let Some(round_trip) = since.and_then(|since| since.checked_sub(heartbeat.echo_age)) else { return };
        let round_trip = Duration::from_nanos(round_trip);
        let better = self
            .offset
            .is_none_or(|best| round_trip <= best.round_trip || tick.saturating_sub(best.at) >= OFFSET_TICKS);
        if round_trip <= ROUND_TRIP_MAX && better {
            let theirs = i128::from(heartbeat.wall) + i128::from(nanos(round_trip) / 2);
            let ahead = theirs - i128::from(now.wall.0);
            let nanos = i64::try_from(ahead).unwrap_or(if ahead > 0 { i64::MAX } else { i64::MIN });
            self.offset = Some(PeerClockOffset { nanos, round_trip, at: tick });
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
