//! Finds hosts that run and do not reach each other (RG-30).
//!
//! There are two signs. A store reports the stores of its groups from which nothing arrives. And a daemon
//! that does not reach the leader of the registry has its heartbeats passed on, which is the only sign for a
//! host that has nothing but disks.
//!
//! A host that dies, hangs or starts gives the same signs for some seconds. So a sign counts only when it has
//! lasted for [`CUT_AFTER`], while the heartbeats of both hosts kept coming. A new leader has seen no sign
//! for that long, so it only suspects a cut.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::{BLOCK_SERVICES_MAX, STALE_AFTER};
use eggs_proto::{GroupId, StoreId, Time, pb};
use pb::registry_request::Op;

use crate::health::Health;
use crate::validate;

/// A store that is silent for this long is away, so no shorter silence looks like a cut.
const CUT_AFTER: Duration = STALE_AFTER;
/// The longest time that a new leader suspects a cut: it waits for the first heartbeats, then watches a sign
/// for `CUT_AFTER`.
pub const SUSPECTING_MAX: Duration = STALE_AFTER.saturating_mul(3);
/// Cuts in the map.
const CUTS_MAX: usize = 64;
/// Cuts that are named one by one.
const NAMED_MAX: usize = 4;

/// Heartbeats in a row, each of which came before its daemon counted as away.
#[derive(Debug, Clone, Copy)]
struct Run {
    first: Time,
    last: Time,
}

impl Run {
    /// The run that a heartbeat continues or begins.
    fn until(before: Option<Run>, now: Time) -> Run {
        let before = before.filter(|before| Health::fresh(before.last, now));
        Run { first: before.map_or(now, |before| before.first), last: now }
    }

    fn lasts_beside(self, other: Run, time: Duration) -> bool {
        self.last.min(other.last).since(self.first.max(other.first)) >= time
    }
}

/// What the heartbeats of one start of a store say of the network.
#[derive(Debug, Clone)]
pub(crate) struct Hearing {
    alive: Run,
    unheard: BTreeMap<StoreId, Run>,
}

impl Hearing {
    pub(crate) fn of(op: &pb::RegisterStore, before: Option<&Hearing>, now: Time) -> Hearing {
        let run = |id| Run::until(before.and_then(|before| before.unheard.get(&id).copied()), now);
        Hearing {
            alive: Run::until(before.map(|before| before.alive), now),
            unheard: op.unheard.iter().map(|&id| (StoreId(id), run(StoreId(id)))).collect(),
        }
    }
}

/// The daemons whose heartbeats are passed on: host and run, by address.
#[derive(Debug, Default)]
pub(crate) struct Detours(BTreeMap<String, (String, Run)>);

impl Health {
    /// Takes in that another replica has passed on a request that was [admitted](crate::admit()).
    pub fn passed_on(&mut self, op: &Op, now: Time) {
        let Some((address, host)) = sender(op) else { return };
        let detours = &mut self.detours.0;
        let before = detours.remove(address).map(|(_, run)| run);
        detours.retain(|_, (_, run)| Self::fresh(run.last, now));
        if detours.len() < BLOCK_SERVICES_MAX && validate::host(host).and(validate::address(address)).is_ok()
        {
            detours.insert(address.clone(), (host.clone(), Run::until(before, now)));
        }
    }

    /// Takes in that such a request has come from its daemon itself. A busy leader misses some heartbeats,
    /// which are then passed on.
    pub fn came_directly(&mut self, op: &Op) {
        if let Some((address, _)) = sender(op) {
            self.detours.0.remove(address);
        }
    }

    /// The cuts for the map, in order.
    pub(crate) fn cuts(&self, now: Time) -> Vec<pb::Cut> {
        self.signs(CUT_AFTER, now)
    }

    /// Whether this leader is too new to tell if the signs that it sees are of a cut.
    pub(crate) fn suspects_cut(&self, now: Time) -> bool {
        now.since(self.started_at) < SUSPECTING_MAX
            && !self.signs(Duration::ZERO, now).is_empty()
            && self.cuts(now).is_empty()
    }

    /// The signs that have lasted for `time`.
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
            let lasts =
                |run: &Run| Self::fresh(run.last, now) && run.lasts_beside(leader.hearing.alive, time);
            let detours = self.detours.0.values().filter(|(_, run)| lasts(run));
            cuts.extend(detours.map(|(host, _)| (&**host, &*leader.host)));
        }
        let cut = |(from, to): (&str, &str)| pb::Cut { from: from.to_owned(), to: to.to_owned() };
        cuts.into_iter().filter(|(from, to)| from != to).take(CUTS_MAX).map(cut).collect()
    }
}

/// The address and the host of a heartbeat.
fn sender(op: &Op) -> Option<(&String, &String)> {
    match op {
        Op::RegisterStore(op) => Some((&op.address, &op.host)),
        Op::RegisterBlockServices(op) => Some((&op.address, &op.host)),
        _ => None,
    }
}

/// `h1 does not reach h2, h2 does not reach h1`. `None`: the map has no cuts.
pub fn words(map: &pb::ClusterMapReply) -> Option<String> {
    let named = map.cuts.iter().take(NAMED_MAX).map(|cut| format!("{} does not reach {}", cut.from, cut.to));
    let named = named.collect::<Vec<_>>().join(", ");
    match map.cuts.len() {
        0 => None,
        1..=NAMED_MAX => Some(named),
        _ => Some(format!("{named}, …")),
    }
}
