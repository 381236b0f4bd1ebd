//! Detects network partitions (cuts): hosts that are running but cannot reach each other (RG-30).
//!
//! There are two signs of a partition. First, a metadata daemon reports the peers in its consensus groups
//! from which it receives nothing. Second, a daemon that cannot reach the registry's leader has its
//! heartbeats forwarded, which is the only sign for a host that has only disks.
//!
//! A host that dies, hangs or starts shows the same signs for a few seconds. A sign therefore only counts
//! once it has lasted for [`CUT_AFTER`] while both hosts kept sending heartbeats. A new leader has not
//! observed any sign for that long, so it can only suspect a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::{BLOCK_SERVICES_MAX, STALE_AFTER};
use eggs_proto::{GroupId, StoreId, Time, pb};
use pb::registry_request::Op;

use crate::health::Health;
use crate::validate;

/// How long the signs of a network partition must last before it is reported. A daemon that is silent for
/// this long counts as offline, so a shorter outage is never mistaken for a partition.
const CUT_AFTER: Duration = STALE_AFTER;
/// Maximum time for which a new leader only suspects a network partition. It first waits for heartbeats, then
/// watches the signs for `CUT_AFTER`.
pub const SUSPECTING_MAX: Duration = STALE_AFTER.saturating_mul(3);
/// Maximum number of network partitions listed in the cluster map.
const CUTS_MAX: usize = 64;
/// Maximum number of network partitions listed individually in a message.
const NAMED_MAX: usize = 4;

/// Consecutive heartbeats, each of which arrived before its daemon was considered offline.
#[derive(Debug, Clone, Copy)]
struct HeartbeatStreak {
    first: Time,
    last: Time,
}

impl HeartbeatStreak {
    /// Extends `before` with a heartbeat at `now`, or starts a new streak.
    fn until(before: Option<HeartbeatStreak>, now: Time) -> HeartbeatStreak {
        let before = before.filter(|before| Health::fresh(before.last, now));
        HeartbeatStreak { first: before.map_or(now, |before| before.first), last: now }
    }

    fn lasts_beside(self, other: HeartbeatStreak, time: Duration) -> bool {
        self.last.min(other.last).since(self.first.max(other.first)) >= time
    }
}

/// Network connectivity, as reported by the heartbeats of a store since it started.
#[derive(Debug, Clone)]
pub(crate) struct StoreConnectivity {
    alive: HeartbeatStreak,
    unheard: BTreeMap<StoreId, HeartbeatStreak>,
}

impl StoreConnectivity {
    pub(crate) fn of(
        op: &pb::RegisterStore,
        before: Option<&StoreConnectivity>,
        now: Time,
    ) -> StoreConnectivity {
        let run =
            |id| HeartbeatStreak::until(before.and_then(|before| before.unheard.get(&id).copied()), now);
        StoreConnectivity {
            alive: HeartbeatStreak::until(before.map(|before| before.alive), now),
            unheard: op.unheard.iter().map(|&id| (StoreId(id), run(StoreId(id)))).collect(),
        }
    }
}

/// The daemons whose heartbeats are being forwarded: host and streak, by address.
#[derive(Debug, Default)]
pub(crate) struct ForwardedHeartbeats(BTreeMap<String, (String, HeartbeatStreak)>);

impl Health {
    /// Records that another replica forwarded a request that was [admitted](crate::admit()).
    pub fn passed_on(&mut self, op: &Op, now: Time) {
        let Some((address, host)) = sender(op) else { return };
        let detours = &mut self.detours.0;
        let before = detours.remove(address).map(|(_, run)| run);
        detours.retain(|_, (_, run)| Self::fresh(run.last, now));
        if detours.len() < BLOCK_SERVICES_MAX && validate::host(host).and(validate::address(address)).is_ok()
        {
            detours.insert(address.clone(), (host.clone(), HeartbeatStreak::until(before, now)));
        }
    }

    /// Records that a heartbeat came directly from its daemon. This resets the daemon's streak of forwarded
    /// heartbeats, because a busy leader misses some heartbeats, which are then forwarded.
    pub fn arrived_directly(&mut self, op: &Op) {
        if let Some((address, _)) = sender(op) {
            self.detours.0.remove(address);
        }
    }

    /// Returns the network partitions for the cluster map, sorted.
    pub(crate) fn cuts(&self, now: Time) -> Vec<pb::Cut> {
        self.signs(CUT_AFTER, now)
    }

    /// Returns whether this leader sees signs of a network partition but is too new to confirm it.
    pub(crate) fn suspects_cut(&self, now: Time) -> bool {
        now.since(self.started_at) < SUSPECTING_MAX
            && !self.signs(Duration::ZERO, now).is_empty()
            && self.cuts(now).is_empty()
    }

    /// Returns the pairs of hosts that have shown signs of a network partition for at least `time`.
    fn signs(&self, time: Duration, now: Time) -> Vec<pb::Cut> {
        let mut cuts: BTreeSet<(&str, &str)> = BTreeSet::new();
        for deaf in self.stores.keys().filter_map(|&id| self.heard(id, now)) {
            for (&id, silence) in &deaf.hearing.unheard {
                let mute = self.heard(id, now).filter(|mute| silence.lasts_beside(mute.hearing.alive, time));
                cuts.extend(mute.map(|mute| (&*mute.host, &*deaf.host)));
            }
        }
        if let Some(leader) = self.leader(GroupId::SHUCKLE, now).and_then(|lead| self.heard(lead.store, now))
        {
            let lasts = |run: &HeartbeatStreak| {
                Self::fresh(run.last, now) && run.lasts_beside(leader.hearing.alive, time)
            };
            let detours = self.detours.0.values().filter(|(_, run)| lasts(run));
            cuts.extend(detours.map(|(host, _)| (&**host, &*leader.host)));
        }
        let cut = |(from, to): (&str, &str)| pb::Cut { from: from.to_owned(), to: to.to_owned() };
        cuts.into_iter().filter(|(from, to)| from != to).take(CUTS_MAX).map(cut).collect()
    }
}

/// Returns the address and host of a heartbeat's sender.
fn sender(op: &Op) -> Option<(&String, &String)> {
    match op {
        Op::RegisterStore(op) => Some((&op.address, &op.host)),
        Op::RegisterBlockServices(op) => Some((&op.address, &op.host)),
        _ => None,
    }
}

/// Describes the network partitions, as in `h1 does not reach h2, h2 does not reach h1`. Returns `None` if
/// the map lists none.
pub fn words(map: &pb::ClusterMapReply) -> Option<String> {
    let named = map.cuts.iter().take(NAMED_MAX).map(|cut| format!("{} does not reach {}", cut.from, cut.to));
    let named = named.collect::<Vec<_>>().join(", ");
    match map.cuts.len() {
        0 => None,
        1..=NAMED_MAX => Some(named),
        _ => Some(format!("{named}, …")),
    }
}
