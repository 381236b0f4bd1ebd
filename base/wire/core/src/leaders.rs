//! Tracks the addresses of each group's replicas and its leader, based on the cluster map and on later
//! replies from the replicas.
//!
//! An address that could not be reached is a *suspect* until it answers a request or a probe. If a leader is
//! a suspect, the other replicas are asked to forward requests to it (CL-18). Probes run alongside the
//! requests, so no request is delayed by checking whether the address has recovered.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::MEMBERS_MAX;
use eggs_proto::pb::shard_request;
use eggs_proto::{GroupId, ShardId, StoreId, pb};

use crate::search::Said;

/// The total number of groups: the shards, the coordinator and the registry.
const GROUPS: usize = GroupId::SHUCKLE.0 as usize + 1;
/// A leader that was learned from a reply takes precedence over the leader in a cluster map that was fetched
/// up to this much later. The map lags because the registry learns of leaders from their heartbeats.
const MAP_BEHIND: Duration = Duration::from_secs(3);
/// The pause before each probe of an address that was unreachable (a suspect). The port of a frozen process
/// still answers probes, so such a process counts as unreachable only for this long.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of registry stores to try when the map does not list the registry group's members, or when
/// those members are unreachable. Every host may have a registry store, but a group has at most five
/// replicas, plus one or two while replicas are being replaced.
const REGISTRIES_MAX: usize = 16;
/// Maximum number of remembered addresses in each of two lists: unreachable addresses (suspects), and
/// replicas that have forwarded a request (relays).
const REMEMBERED_MAX: usize = 4096;

/// Which replicas of a group can answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Only the leader can answer.
    Leader(GroupId),
    /// Any replica can answer, because the request reads the state at a past time. If the replica has not yet
    /// caught up to that time, the leader answers instead.
    Any(GroupId),
}

impl Target {
    /// Returns which replicas can answer an operation on a shard.
    pub fn of(shard: ShardId, op: &shard_request::Op) -> Target {
        match op {
            shard_request::Op::Walk(walk) if walk.at != 0 => Target::Any(shard.into()),
            shard_request::Op::Stat(stat) if stat.at != 0 => Target::Any(shard.into()),
            shard_request::Op::List(list) if list.at != 0 && !list.dead => Target::Any(shard.into()),
            _ => Target::Leader(shard.into()),
        }
    }

    pub fn group(self) -> GroupId {
        match self {
            Target::Leader(group) | Target::Any(group) => group,
        }
    }
}

/// The addresses of a group's leader and members.
#[derive(Debug, Clone, Default)]
struct KnownGroup {
    leader: Option<Arc<str>>,
    /// The addresses of all voting replicas, including the leader.
    members: Vec<Arc<str>>,
}

/// A process's knowledge of the replicas that it sends requests to. All times come from one monotonic clock.
#[derive(Debug, Clone)]
pub struct Leaders {
    /// The registry addresses that were given in the configuration.
    given: Vec<Arc<str>>,
    /// The address of each metadata daemon (store) in the cluster map, by store id.
    stores: BTreeMap<u64, Arc<str>>,
    /// The leader and members of each group according to the map, indexed by group.
    groups: Vec<KnownGroup>,
    /// The live registry stores in the map, whether or not they are members of the registry group.
    registries: Vec<Arc<str>>,
    /// When the cluster map was fetched.
    mapped: Duration,
    /// The leader that a replica last reported and the time of that report, indexed by group.
    learned: Vec<Option<(Arc<str>, Duration)>>,
    /// Addresses that could not be reached, and when each is probed next.
    suspects: BTreeMap<Arc<str>, Duration>,
    /// Addresses that have forwarded a request, and when they last did.
    relays: BTreeMap<Arc<str>, Duration>,
    /// Round-robin counter that spreads historical reads over the replicas.
    turn: usize,
}

impl Leaders {
    /// Creates an instance that knows no leaders yet. `given` lists the configured addresses of the registry.
    /// `turn` is an arbitrary start value for the round-robin counter.
    pub fn new(given: &[String], turn: usize) -> Leaders {
        Leaders {
            given: given.iter().map(|address| address.as_str().into()).collect(),
            stores: BTreeMap::new(),
            groups: Vec::new(),
            registries: Vec::new(),
            mapped: Duration::ZERO,
            learned: vec![None; GROUPS],
            suspects: BTreeMap::new(),
            relays: BTreeMap::new(),
            turn,
        }
    }

    /// Updates the known leaders and members from a cluster map that was just fetched.
    pub fn follow(&mut self, map: &pb::ClusterMapReply, now: Duration) {
        let mut stores = BTreeMap::<u64, Arc<str>>::new();
        self.registries.clear();
        for store in map.stores.iter().filter(|store| !store.address.is_empty()) {
            let address: Arc<str> = store.address.as_str().into();
            let is_registry = store.kind() == pb::StoreKind::StoreShuckle && store.alive;
            if is_registry && self.registries.len() < REGISTRIES_MAX {
                self.registries.push(address.clone());
            }
            stores.insert(store.id, address);
        }
        self.groups = vec![KnownGroup::default(); GROUPS];
        for group in &map.groups {
            if let Some(slot) = self.groups.get_mut(group.group as usize) {
                *slot = place(group, &stores);
            }
        }
        let is_named = |address: &Arc<str>, _: &mut Duration| {
            self.given.contains(address) || stores.values().any(|named| named == address)
        };
        self.suspects.retain(is_named);
        self.relays.retain(is_named);
        self.stores = stores;
        self.mapped = now;
    }

    /// Returns the replicas of a group according to the map.
    pub fn members(&self, group: GroupId) -> &[Arc<str>] {
        self.groups.get(usize::from(group.0)).map_or(&[][..], |place| &place.members)
    }

    /// Returns whether the cluster map or the configuration lists `address` as a replica of `group`.
    pub fn names(&self, group: GroupId, address: &Arc<str>) -> bool {
        let is_registry =
            group == GroupId::SHUCKLE && (self.given.contains(address) || self.registries.contains(address));
        is_registry || self.members(group).contains(address)
    }

    /// Returns the most likely leader, or `None` if no leader is known.
    pub fn leader(&self, group: GroupId) -> Option<&Arc<str>> {
        let at = usize::from(group.0);
        let mapped = self.groups.get(at).and_then(|place| place.leader.as_ref());
        match self.learned.get(at)? {
            Some((_, learned)) if mapped.is_some() && self.mapped > *learned + MAP_BEHIND => mapped,
            Some((address, _)) => Some(address),
            None => mapped,
        }
    }

    /// Returns whether the leader of a group seems unreachable, so that other replicas should forward
    /// requests.
    pub(crate) fn needs_relay(&self, group: GroupId) -> bool {
        !self.suspects.is_empty() && self.leader(group).is_none_or(|leader| !self.is_trusted(leader))
    }

    /// Returns the addresses to try, with the one most likely to answer first, and recently unreachable
    /// addresses (suspects) last.
    pub(crate) fn places(&mut self, target: Target) -> Vec<Arc<str>> {
        let group = target.group();
        let mapped = self.groups.get(usize::from(group.0)).into_iter();
        let mapped = mapped.flat_map(|place| place.leader.iter().chain(&place.members));
        // Only a member of the registry group can be its leader, but the configured addresses are tried too,
        // because the cluster map may be stale. If all members are unreachable, they may have been replaced
        // since the map was fetched, and any registry store can name their replacements.
        let all_unreachable = !self.members(group).iter().any(|member| self.is_trusted(member));
        let others = if all_unreachable { &self.registries[..] } else { &[][..] };
        let registries = self.given.iter().chain(others).filter(|_| group == GroupId::SHUCKLE);
        let mut places: Vec<Arc<str>> = Vec::new();
        for address in self.leader(group).into_iter().chain(mapped).chain(registries) {
            if !places.contains(address) {
                places.push(address.clone());
            }
        }
        if let (Target::Any(_), 2..) = (target, places.len()) {
            self.turn = self.turn.wrapping_add(1);
            let at = self.turn % places.len();
            places[..=at].rotate_right(1);
        }
        if self.needs_relay(group) {
            // A replica on the client's own host cannot reach the leader any better than the client can, so
            // first try the replica that most recently forwarded a request successfully.
            places.sort_by_key(|address| Reverse(self.relays.get(address)));
        }
        places.sort_by_key(|address| !self.is_trusted(address));
        places
    }

    /// Returns whether an address is presumed reachable, meaning that it is not on the list of unreachable
    /// addresses (suspects).
    pub fn is_trusted(&self, address: &str) -> bool {
        !self.suspects.contains_key(address)
    }

    /// Returns the unreachable addresses (suspects) that are due for a probe, and schedules their next probe.
    pub(crate) fn take_probes(&mut self, now: Duration) -> Vec<Arc<str>> {
        let mut due = Vec::new();
        for (address, at) in self.suspects.iter_mut().filter(|(_, at)| **at <= now) {
            *at = now + PROBE_INTERVAL;
            due.push(Arc::clone(address));
        }
        due
    }

    /// Records that an address is reachable.
    pub fn reached(&mut self, address: &str) {
        self.suspects.remove(address);
    }

    /// Records that an address has answered a request.
    pub(crate) fn answered(&mut self, target: Target, address: &Arc<str>, now: Duration) {
        self.reached(address);
        if let Target::Leader(group) = target
            && self.leader(group) != Some(address)
        {
            self.learn(group, address, now);
        }
    }

    /// Records that `relay` has forwarded a request, and that `leader` has answered it.
    pub(crate) fn passed(&mut self, group: GroupId, relay: &Arc<str>, leader: StoreId, now: Duration) {
        self.reached(relay);
        remember(&mut self.relays, relay, now);
        // If the cluster map lacks the leader's address, record the relay instead, so that the next request
        // asks the relay for that address. By then the leader may be a different replica from the unreachable
        // one.
        let leader = self.stores.get(&leader.0).unwrap_or(relay).clone();
        self.learn(group, &leader, now);
    }

    /// Records the outcome of an attempt that produced no answer.
    pub(crate) fn said(&mut self, group: GroupId, address: &Arc<str>, said: &Said, now: Duration) {
        if *said == Said::Gone {
            return remember(&mut self.suspects, address, now + PROBE_INTERVAL);
        }
        self.reached(address);
        match said {
            // If the reported leader's address is not in the cluster map, do not record it as the leader
            // until it has been tried (CL-11).
            Said::Elsewhere(Some(leader)) if self.names(group, leader) || !self.is_trusted(leader) => {
                self.learn(group, leader, now);
            }
            Said::Elsewhere(_) => self.forget(group, address),
            Said::Later | Said::Overloaded | Said::Gone => {}
        }
    }

    /// Records that the address leads the group, according to a replica.
    pub fn learn(&mut self, group: GroupId, address: &Arc<str>, now: Duration) {
        if let Some(slot) = self.learned.get_mut(usize::from(group.0)) {
            *slot = Some((address.clone(), now));
        }
    }

    /// Records that the address does not lead the group after all.
    fn forget(&mut self, group: GroupId, address: &Arc<str>) {
        if let Some(slot) = self.learned.get_mut(usize::from(group.0))
            && slot.as_ref().is_some_and(|(known, _)| known == address)
        {
            *slot = None;
        }
    }
}

fn remember(addresses: &mut BTreeMap<Arc<str>, Duration>, address: &Arc<str>, at: Duration) {
    if addresses.len() < REMEMBERED_MAX || addresses.contains_key(address) {
        addresses.insert(Arc::clone(address), at);
    }
}

fn place(group: &pb::GroupPlace, stores: &BTreeMap<u64, Arc<str>>) -> KnownGroup {
    let address = |store: &u64| stores.get(store).cloned();
    // Until the leader has reported the group's voters, use the intended members.
    let lists = [&group.voters, &group.founding, &group.wanted];
    let voters = lists.into_iter().find(|list| !list.is_empty());
    let mut members: Vec<Arc<str>> =
        voters.into_iter().flatten().filter_map(address).take(MEMBERS_MAX).collect();
    // The preferred leader is the most likely candidate after the current leader.
    if let Some(at) = address(&group.preferred).and_then(|to_lead| members.iter().position(|m| *m == to_lead))
    {
        members.swap(0, at);
    }
    // If the leader has stopped reporting, it is no more likely to lead than any other member.
    KnownGroup { leader: address(&group.leader).filter(|_| group.alive), members }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn store(id: u64, kind: pb::StoreKind, address: &str, alive: bool) -> pb::StoreInfo {
        let kind = kind as i32;
        let address = address.to_owned();
        pb::StoreInfo { id, kind, address, alive, ..pb::StoreInfo::default() }
    }

    /// Returns the view after a map with these groups was fetched at second 1.
    fn leaders(groups: Vec<pb::GroupPlace>) -> Leaders {
        use pb::StoreKind::{StoreShard, StoreShuckle};
        let stores = vec![
            store(1, StoreShard, "a:1", true),
            store(2, StoreShard, "b:1", true),
            store(3, StoreShard, "c:1", false),
            store(4, StoreShuckle, "a:2", true),
            store(5, StoreShuckle, "b:2", false),
            store(6, StoreShard, "", true),
        ];
        let mut leaders = Leaders::new(&["g:2".to_owned()], 0);
        leaders.follow(&pb::ClusterMapReply { stores, groups, ..pb::ClusterMapReply::default() }, SECOND);
        leaders
    }

    fn places(leaders: &mut Leaders, target: Target) -> Vec<String> {
        leaders.places(target).iter().map(ToString::to_string).collect()
    }

    fn group(leaders: &mut Leaders, group: u16) -> Vec<String> {
        places(leaders, Target::Leader(GroupId(group)))
    }

    #[test]
    fn leader_is_tried_first() {
        let place = pb::GroupPlace {
            group: 7,
            leader: 3,
            alive: true,
            voters: vec![1, 2, 3],
            preferred: 2,
            ..pb::GroupPlace::default()
        };
        let dead = pb::GroupPlace { group: 8, alive: false, ..place.clone() };
        let new = pb::GroupPlace { group: 9, founding: vec![1, 6, 99], ..pb::GroupPlace::default() };
        let nonsense = pb::GroupPlace { group: 70_000, ..place.clone() };
        let mut leaders = leaders(vec![place, dead, new, nonsense]);
        assert_eq!(group(&mut leaders, 7), ["c:1", "b:1", "a:1"]);
        assert_eq!(
            group(&mut leaders, 8),
            ["b:1", "a:1", "c:1"],
            "no leader: first the one that should lead"
        );
        assert_eq!(group(&mut leaders, 9), ["a:1"], "stores without an address are left out");
        assert!(group(&mut leaders, 10).is_empty() && group(&mut leaders, 300).is_empty());
        assert_eq!(group(&mut leaders, GroupId::SHUCKLE.0), ["g:2", "a:2"]);
    }

    #[test]
    fn only_members_of_the_registry_are_asked_once_they_are_known() {
        let stores: Vec<pb::StoreInfo> =
            (1..100).map(|id| store(id, pb::StoreKind::StoreShuckle, &format!("h{id}:1"), true)).collect();
        let mut map = pb::ClusterMapReply { stores, ..pb::ClusterMapReply::default() };
        let mut leaders = Leaders::new(&["g:2".to_owned()], 0);
        leaders.follow(&map, SECOND);
        assert_eq!(group(&mut leaders, GroupId::SHUCKLE.0).len(), 1 + REGISTRIES_MAX);
        let registry = u32::from(GroupId::SHUCKLE.0);
        map.groups =
            vec![pb::GroupPlace { group: registry, voters: vec![50, 60], ..pb::GroupPlace::default() }];
        leaders.follow(&map, SECOND);
        assert_eq!(group(&mut leaders, GroupId::SHUCKLE.0), ["h50:1", "h60:1", "g:2"]);
        leaders.said(GroupId::SHUCKLE, &"h50:1".into(), &Said::Gone, SECOND);
        assert_eq!(group(&mut leaders, GroupId::SHUCKLE.0), ["h60:1", "g:2", "h50:1"]);
        // A client that was idle for a long time may find all the members that it knows unreachable.
        leaders.said(GroupId::SHUCKLE, &"h60:1".into(), &Said::Gone, SECOND);
        assert_eq!(group(&mut leaders, GroupId::SHUCKLE.0).len(), 3 + REGISTRIES_MAX);
    }

    #[test]
    fn reported_leader_overrides_map_until_map_is_much_newer() {
        let place = pb::GroupPlace {
            group: 7,
            leader: 1,
            alive: true,
            voters: vec![1, 2, 3],
            ..pb::GroupPlace::default()
        };
        let seven = GroupId(7);
        let mut leaders = leaders(vec![place]);
        let of = |leaders: &Leaders| leaders.leader(seven).map(ToString::to_string);
        assert_eq!(of(&leaders).as_deref(), Some("a:1"));
        leaders.answered(Target::Any(seven), &"b:1".into(), SECOND);
        assert_eq!(of(&leaders).as_deref(), Some("a:1"), "any replica answers about the past");
        leaders.answered(Target::Leader(seven), &"b:1".into(), SECOND);
        assert_eq!(of(&leaders).as_deref(), Some("b:1"));
        leaders.mapped = SECOND + MAP_BEHIND + SECOND;
        assert_eq!(of(&leaders).as_deref(), Some("a:1"), "the map is much newer");
        leaders.mapped = SECOND;
        leaders.said(seven, &"c:1".into(), &Said::Gone, SECOND);
        assert_eq!(of(&leaders).as_deref(), Some("b:1"));
        leaders.said(seven, &"b:1".into(), &Said::Elsewhere(None), SECOND);
        assert_eq!(of(&leaders).as_deref(), Some("a:1"));
        leaders.said(GroupId(999), &"b:1".into(), &Said::Elsewhere(Some("a:1".into())), SECOND);
    }

    #[test]
    fn an_unreachable_replica_comes_last_until_it_is_reached() {
        let place =
            pb::GroupPlace { group: 7, leader: 1, alive: true, voters: vec![1, 2], ..Default::default() };
        let mut leaders = leaders(vec![place]);
        let seven = GroupId(7);
        leaders.said(seven, &"a:1".into(), &Said::Gone, SECOND);
        assert_eq!(group(&mut leaders, 7), ["b:1", "a:1"]);
        let probes = [2, 3, 4, 5].map(|at| leaders.take_probes(at * SECOND).len());
        assert_eq!(probes, [0, 1, 0, 1]);
        assert!(leaders.needs_relay(seven));
        leaders.reached("a:1");
        assert_eq!(group(&mut leaders, 7), ["a:1", "b:1"]);
        assert!(!leaders.needs_relay(seven));
        // A host that was removed is not probed forever.
        leaders.said(seven, &"a:1".into(), &Said::Gone, SECOND);
        leaders.follow(&pb::ClusterMapReply::default(), SECOND);
        assert!(leaders.take_probes(9 * SECOND).is_empty());
    }

    #[test]
    fn historical_reads_are_spread_over_replicas() {
        let place = pb::GroupPlace { group: 7, voters: vec![1, 2, 3], ..pb::GroupPlace::default() };
        let mut leaders = leaders(vec![place]);
        let mut first: Vec<String> =
            (0..3).map(|_| places(&mut leaders, Target::Any(GroupId(7))).swap_remove(0)).collect();
        first.sort();
        assert_eq!(first, ["a:1", "b:1", "c:1"]);
    }
}
