//! Decides which stores should replicate and lead each group. This is a pure function of the rows and the
//! heartbeats.
//!
//! For each kind of store and group, the planner works in this order. First it creates the groups, once there
//! are enough hosts. Then it replaces lost stores, fills groups that have too few voters, and empties drained
//! hosts. Only when none of that work is left, and every group has its wanted members, does it balance the
//! stores' replicas, and then their leaders. Every balancing step reduces the sum of the squared loads, so
//! balancing terminates. A group without a live leader is left alone, because no store could change it
//! (RG-16).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::{GroupId, StoreId, Time, pb};
use pb::StoreKind;

use crate::health::Health;
use crate::machine::same_set;
use crate::schema::{self, groups_of};

/// Maximum number of groups of one kind that change their members concurrently. Each change costs a snapshot.
const CHANGES_AT_ONCE: usize = 64;
/// Maximum number of concurrent load-balancing moves for each store that has too few replicas. These moves
/// are not urgent.
const MOVES_AT_ONCE: usize = 8;
/// A store with this many peers gets no more if there is a choice. Stores that share a group exchange
/// heartbeats, so this keeps the cost of an idle host independent of the cluster's size. When a store fails,
/// its work is still spread over all of its peers.
const PEERS_ENOUGH: usize = 6;
/// Maximum number of concurrent leader transfers, or two per store if that is more. Each transfer briefly
/// interrupts its group.
const TRANSFERS_AT_ONCE: usize = 8;
/// Replicas are rebalanced if the stores' replica counts differ by at least this much.
const UNEVEN_REPLICAS: usize = 2;
/// Leaders are rebalanced if the stores' leader counts differ by at least this much. This is one more than
/// for replicas, so that an admin's choices are not undone immediately.
const UNEVEN_LEADERS: usize = 3;

/// Returns the group changes to log as one `PutGroups`. Usually there are none. Call this again only after
/// the changes have been applied.
///
/// # Errors
/// If the table fails.
pub fn plan<T: Table + ?Sized>(
    view: &T,
    health: &Health,
    now: Time,
) -> Result<Vec<pb::PutGroup>, TableError> {
    let view: &dyn Table = &ByRef(view);
    let Some(meta) = schema::meta(view)? else { return Ok(Vec::new()) };
    let stores = schema::stores(view)?;
    let rows: BTreeMap<GroupId, pb::GroupRow> = schema::groups(view)?.into_iter().collect();
    let replicas = meta.replicas as usize;
    let mut puts = Vec::new();
    for kind in [StoreKind::StoreShuckle, StoreKind::StoreCrossdir, StoreKind::StoreShard] {
        let groups = groups_of(kind).take_while(|group| group.shard().is_none() || group.0 < health.shards);
        let groups =
            groups.filter_map(|group| PlannedGroup::of(health, replicas, group, rows.get(&group), now));
        let mut plan = PlacementPlan::new(groups.collect());
        for (id, row) in stores.iter().filter(|(_, row)| row.kind() == kind) {
            plan.stores.insert(*id, PlannedStore::of(health, *id, row, &stores, now));
        }
        plan.run();
        puts.extend(plan.into_puts());
    }
    Ok(puts)
}

#[derive(Debug)]
struct PlannedStore {
    host: String,
    /// Whether the store has sent a heartbeat recently.
    alive: bool,
    draining: bool,
    /// Whether the store can take new replicas.
    usable: bool,
    /// Whether the store's clock is accurate enough for it to lead.
    on_time: bool,
    /// Whether the store is not expected to come back, so that others should take its place.
    lost: bool,
}

impl PlannedStore {
    fn of(
        health: &Health,
        id: StoreId,
        row: &pb::StoreRow,
        all: &[(StoreId, pb::StoreRow)],
        now: Time,
    ) -> PlannedStore {
        let heard = health.heard(id, now);
        let offset = heard.map_or(0, |heard| heard.clock_offset);
        // A store is replaced if its host has a newer live store of the same kind.
        let replaced = || {
            all.iter().any(|(other, its)| {
                its.kind == row.kind
                    && its.host == row.host
                    && its.registered_at > row.registered_at
                    && health.heard(*other, now).is_some()
            })
        };
        let silent = heard.is_none() && !health.patient(now);
        let on_time = u128::from(offset.unsigned_abs()) <= CLOCK_OFFSET_MAX.as_nanos();
        PlannedStore {
            host: row.host.clone(),
            alive: heard.is_some(),
            draining: row.draining,
            // A wrong clock is a problem for leaders only.
            usable: heard.is_some_and(|heard| heard.problem.is_empty() || !on_time) && !row.draining,
            on_time,
            lost: silent && (health.silent_for(id, now) >= health.replace_after || replaced()),
        }
    }
}

#[derive(Debug)]
struct PlannedGroup {
    id: GroupId,
    /// Whether the group has no wanted members yet.
    new: bool,
    /// The wanted voters. When the registry's own group is created, these are its existing members.
    voters: Vec<StoreId>,
    preferred: StoreId,
    /// The number of voters that the group should have. An admin may have forced a lower number.
    replicas: usize,
    few: bool,
    /// Whether an admin chose the group's leader, which excludes that leader from balancing.
    leader_chosen: bool,
    /// Whether the group has a leader, without which its members cannot be changed.
    led: bool,
    /// Whether the group's current members are its wanted members.
    settled: bool,
    changed: bool,
}

impl PlannedGroup {
    /// Returns `None` for the registry's own group before anything is known about it.
    fn of(
        health: &Health,
        replicas: usize,
        id: GroupId,
        row: Option<&pb::GroupRow>,
        now: Time,
    ) -> Option<PlannedGroup> {
        let row = row.cloned().unwrap_or_default();
        let members = health.membership(id, &row);
        let wanted = row.wanted.as_ref();
        let voters = match (wanted, &members) {
            (Some(wanted), _) => &wanted.voters[..],
            (None, Some(members)) => &members.voters,
            (None, None) if id == GroupId::SHUCKLE => return None,
            (None, None) => &[],
        };
        let settled =
            members.as_ref().is_some_and(|now| now.learners.is_empty() && same_set(&now.voters, voters));
        let few = wanted.is_some_and(|wanted| wanted.few);
        Some(PlannedGroup {
            replicas: if few { voters.len().min(replicas) } else { replicas },
            few,
            leader_chosen: wanted.is_some_and(|wanted| wanted.leader_chosen),
            id,
            new: voters.is_empty(),
            voters: voters.iter().copied().map(StoreId).collect(),
            preferred: StoreId(wanted.map_or(0, |wanted| wanted.preferred)),
            led: health.leader(id, now).is_some(),
            settled,
            changed: false,
        })
    }
}

#[derive(Debug)]
struct PlacementPlan {
    stores: BTreeMap<StoreId, PlannedStore>,
    groups: Vec<PlannedGroup>,
    /// The wanted number of replicas for each store. `leads` has the number of groups that each should lead.
    load: BTreeMap<StoreId, usize>,
    leads: BTreeMap<StoreId, usize>,
    /// For each store, the stores with which it has shared a group in this plan.
    peers: BTreeMap<StoreId, BTreeSet<StoreId>>,
}

impl PlacementPlan {
    fn new(groups: Vec<PlannedGroup>) -> PlacementPlan {
        let mut load = BTreeMap::new();
        let mut leads = BTreeMap::new();
        for group in &groups {
            for &id in &group.voters {
                *load.entry(id).or_default() += 1;
            }
            *leads.entry(group.preferred).or_default() += 1;
        }
        let mut plan = PlacementPlan { stores: BTreeMap::new(), groups, load, leads, peers: BTreeMap::new() };
        (0..plan.groups.len()).for_each(|at| plan.note_peers(at));
        plan
    }

    fn note_peers(&mut self, at: usize) {
        let voters = &self.groups[at].voters;
        for &id in voters {
            self.peers.entry(id).or_default().extend(voters.iter().filter(|&&other| other != id));
        }
    }

    /// Counts how many excess peers the stores would get if `id` shared a group with `others`.
    fn surplus_peers<'a>(&self, id: StoreId, others: impl IntoIterator<Item = &'a StoreId>) -> usize {
        let is_surplus = |(of, new): &(StoreId, StoreId)| {
            self.peers.get(of).is_some_and(|peers| peers.len() >= PEERS_ENOUGH && !peers.contains(new))
        };
        others.into_iter().flat_map(|&other| [(id, other), (other, id)]).filter(is_surplus).count()
    }

    fn run(&mut self) {
        self.found();
        self.repair();
        self.name_leaders();
        // Balancing waits until everything else is done.
        let whole = |group: &PlannedGroup| {
            group.voters.iter().all(|id| self.stores.get(id).is_some_and(|store| store.alive))
        };
        let calm = |group: &PlannedGroup| group.led && group.settled && !group.changed && whole(group);
        if !self.groups.iter().all(calm) {
            return;
        }
        self.level_replicas();
        if self.groups.iter().all(|group| !group.changed) {
            self.level_leaders();
        }
    }

    fn into_puts(self) -> impl Iterator<Item = pb::PutGroup> {
        self.groups.into_iter().filter(|group| group.changed).map(|group| {
            let voters: Vec<u64> = group.voters.iter().map(|id| id.0).collect();
            pb::PutGroup {
                group: u32::from(group.id.0),
                founding: if group.new { voters.clone() } else { Vec::new() },
                wanted: Some(pb::WantedReplicas {
                    voters,
                    preferred: group.preferred.0,
                    few: group.few,
                    leader_chosen: group.leader_chosen,
                }),
                membership: None,
            }
        })
    }

    fn host(&self, id: StoreId) -> Option<&str> {
        self.stores.get(&id).map(|store| store.host.as_str())
    }

    fn load(&self, id: StoreId) -> usize {
        self.load.get(&id).copied().unwrap_or_default()
    }

    fn leads(&self, id: StoreId) -> usize {
        self.leads.get(&id).copied().unwrap_or_default()
    }

    fn set_voters(&mut self, at: usize, mut voters: Vec<StoreId>) {
        voters.sort_unstable();
        let group = &mut self.groups[at];
        let before = std::mem::replace(&mut group.voters, voters);
        group.changed = true;
        for &id in &group.voters {
            *self.load.entry(id).or_default() += 1;
        }
        for id in before {
            if let Some(load) = self.load.get_mut(&id) {
                *load = load.saturating_sub(1);
            }
        }
        self.note_peers(at);
    }

    fn set_preferred(&mut self, at: usize, preferred: StoreId) {
        let before = std::mem::replace(&mut self.groups[at].preferred, preferred);
        // The store that an admin chose as leader can no longer lead, so drop that choice.
        self.groups[at].leader_chosen = false;
        self.groups[at].changed = true;
        *self.leads.entry(preferred).or_default() += 1;
        if let Some(leads) = self.leads.get_mut(&before) {
            *leads = leads.saturating_sub(1);
        }
    }

    // ---- required changes ----

    /// Creates all groups of the kind together, once there are enough hosts.
    fn found(&mut self) {
        for at in 0..self.groups.len() {
            if self.groups[at].new {
                let voters = self.fill(&self.groups[at], Vec::new());
                if voters.len() < self.groups[at].replicas {
                    return;
                }
                self.set_voters(at, voters);
            }
        }
    }

    /// Adds the least loaded usable stores on other hosts to `voters`, until the group has enough or there
    /// are no more.
    fn fill(&self, group: &PlannedGroup, mut voters: Vec<StoreId>) -> Vec<StoreId> {
        let mut hosts: BTreeSet<&str> = voters.iter().filter_map(|&id| self.host(id)).collect();
        while voters.len() < group.replicas {
            let usable =
                self.stores.iter().filter(|(_, store)| store.usable && !hosts.contains(store.host.as_str()));
            let best = usable.min_by_key(|&(&id, _)| {
                (self.load(id) + self.surplus_peers(id, &voters), mix(group.id, id), id)
            });
            let Some((&id, store)) = best else { break };
            hosts.insert(&store.host);
            voters.push(id);
        }
        voters
    }

    /// RG-15: replaces lost stores first, then drained ones, in a bounded number of groups at a time.
    fn repair(&mut self) {
        let mut moving = self.groups.iter().filter(|group| group.led && !group.settled).count();
        for urgent in [true, false] {
            for at in 0..self.groups.len() {
                let group = &self.groups[at];
                if group.new || group.changed || !group.led {
                    continue;
                }
                let short = group.voters.len() < group.replicas;
                let lost = |id: &StoreId| self.stores.get(id).is_none_or(|store| store.lost);
                if urgent != (short || group.voters.iter().any(lost)) {
                    continue;
                }
                // A group whose members are already changing is exempt from the limit on concurrent changes,
                // since it only gets different wanted members.
                if group.settled && moving >= CHANGES_AT_ONCE {
                    continue;
                }
                let voters = self.repaired(group);
                if voters.len() == group.voters.len() && voters.iter().all(|id| group.voters.contains(id)) {
                    continue;
                }
                moving += usize::from(group.settled);
                self.set_voters(at, voters);
            }
        }
    }

    /// Returns the voters that the group should have: its healthy stores, plus replacements for the others.
    /// If there are no replacements, the less healthy stores stay, best first.
    fn repaired(&self, group: &PlannedGroup) -> Vec<StoreId> {
        let mut ranked: Vec<(u8, StoreId)> =
            group.voters.iter().map(|&id| (self.stores.get(&id).map_or(9, rank), id)).collect();
        ranked.sort_unstable();
        let mut hosts = BTreeSet::new();
        let mut keep = Vec::new();
        let mut doubtful = Vec::new();
        for (rank, id) in ranked {
            if rank <= RANK_OFFLINE && self.host(id).is_some_and(|host| hosts.insert(host)) {
                keep.push(id);
            } else {
                doubtful.push(id);
            }
        }
        let mut voters = self.fill(group, keep);
        let enough = group.replicas.min(group.voters.len());
        // Prefer a store on a host that has no replica of this group yet.
        for shared in [false, true] {
            for &id in &doubtful {
                let taken = voters.iter().any(|&other| self.host(other) == self.host(id));
                if voters.len() < enough && taken == shared && !voters.contains(&id) {
                    voters.push(id);
                }
            }
        }
        voters
    }

    // ---- leaders ----

    /// Gives every group a preferred leader.
    fn name_leaders(&mut self) {
        for at in 0..self.groups.len() {
            let group = &self.groups[at];
            let new = group.new && group.changed;
            if group.voters.contains(&group.preferred)
                && self.stores.get(&group.preferred).is_some_and(can_lead)
                || !(group.led || new)
            {
                continue;
            }
            let able =
                |id: &&StoreId| self.stores.get(id).is_some_and(|store| can_lead(store) && store.alive);
            let best =
                group.voters.iter().filter(able).min_by_key(|&&id| (self.leads(id), mix(group.id, id)));
            match best.copied() {
                Some(best) => self.set_preferred(at, best),
                None if group.preferred != StoreId(0) && !group.voters.contains(&group.preferred) => {
                    self.set_preferred(at, StoreId(0));
                }
                None => {}
            }
        }
    }

    // ---- balancing ----

    fn usable(&self) -> Vec<StoreId> {
        self.stores.iter().filter(|(_, store)| store.usable).map(|(&id, _)| id).collect()
    }

    fn level_replicas(&mut self) {
        let loads = self.usable().into_iter().map(|id| self.load(id)).collect::<Vec<_>>();
        let mean = loads.iter().sum::<usize>() / loads.len().max(1);
        let takers = loads.iter().filter(|&&load| load < mean).count();
        for _ in 0..CHANGES_AT_ONCE.min(MOVES_AT_ONCE * takers.max(1)) {
            let Some((at, from, to)) = self.uneven() else { return };
            let mut voters = self.groups[at].voters.clone();
            voters.retain(|&id| id != from);
            voters.push(to);
            self.set_voters(at, voters);
            if self.groups[at].preferred == from {
                self.name_leaders();
            }
        }
    }

    /// Finds a replica whose move would even out the load, trying the fullest and the emptiest store first.
    fn uneven(&self) -> Option<(usize, StoreId, StoreId)> {
        let mut stores = self.usable();
        stores.sort_by_key(|&id| (self.load(id), id));
        for &from in stores.iter().rev() {
            for &to in &stores {
                if self.load(from) < self.load(to) + UNEVEN_REPLICAS {
                    break;
                }
                let movable = |group: &PlannedGroup| {
                    let others = || group.voters.iter().filter(|&&id| id != from);
                    let stays = group.changed || (group.leader_chosen && group.preferred == from);
                    !stays
                        && group.voters.contains(&from)
                        && others().all(|&id| id != to && self.host(id) != self.host(to))
                };
                // Prefer groups that `from` does not lead, and high group numbers, because admins experiment
                // with the low ones.
                let found = self.groups.iter().enumerate().filter(|(_, group)| movable(group));
                let surplus = |group: &PlannedGroup| {
                    self.surplus_peers(to, group.voters.iter().filter(|&&id| id != from))
                };
                let best = found.max_by_key(|(at, group)| {
                    (std::cmp::Reverse(surplus(group)), group.preferred != from, *at)
                });
                if let Some((at, _)) = best {
                    return Some((at, from, to));
                }
            }
        }
        None
    }

    fn level_leaders(&mut self) {
        let mut moves = 0;
        while moves < TRANSFERS_AT_ONCE.max(2 * self.stores.len()) {
            let Some(path) = self.leader_path() else { return };
            moves += path.len();
            for (at, to) in path {
                self.set_preferred(at, to);
            }
        }
    }

    /// Returns transfers that move one leadership from a store that leads too many groups to one that leads
    /// fewer. If the two share no group, the transfers go through other stores, along a shortest path.
    fn leader_path(&self) -> Option<Vec<(usize, StoreId)>> {
        let able: BTreeSet<StoreId> =
            self.usable().into_iter().filter(|id| self.stores.get(id).is_some_and(can_lead)).collect();
        let mut by_leads: Vec<StoreId> = able.iter().copied().collect();
        by_leads.sort_by_key(|&id| (std::cmp::Reverse(self.leads(id)), id));
        by_leads.into_iter().find_map(|from| self.leader_path_from(from, &able))
    }

    fn leader_path_from(&self, from: StoreId, able: &BTreeSet<StoreId>) -> Option<Vec<(usize, StoreId)>> {
        let most = self.leads(from);
        let mut came: BTreeMap<StoreId, (StoreId, usize)> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(here) = queue.pop_front() {
            if self.leads(here) + UNEVEN_LEADERS <= most {
                let mut path = Vec::new();
                let mut to = here;
                while let Some(&(before, at)) = came.get(&to) {
                    path.push((at, to));
                    to = before;
                }
                return Some(path);
            }
            for (at, group) in self.groups.iter().enumerate().rev() {
                if group.preferred != here || group.leader_chosen {
                    continue;
                }
                for &to in group.voters.iter().filter(|id| able.contains(id) && **id != from) {
                    if let std::collections::btree_map::Entry::Vacant(entry) = came.entry(to) {
                        entry.insert((here, at));
                        queue.push_back(to);
                    }
                }
            }
        }
        None
    }
}

/// The rank of a store that is briefly offline. Stores up to this rank keep their replicas.
const RANK_OFFLINE: u8 = 1;

/// Ranks how suitable a store is for a replica. 0 is best.
fn rank(store: &PlannedStore) -> u8 {
    match (store.lost, store.draining, store.alive) {
        (false, false, true) => 0,
        (false, false, false) => RANK_OFFLINE,
        (false, true, true) => 2,
        (false, true, false) => 3,
        (true, ..) => 4,
    }
}

fn can_lead(store: &PlannedStore) -> bool {
    store.on_time && !store.lost && !store.draining
}

/// Breaks ties between stores differently for each group, so that the same stores do not always share groups
/// (SplitMix64's finalizer; Steele, Lea, Flood 2014).
fn mix(group: GroupId, store: StoreId) -> u64 {
    let mut z = store.0 ^ (u64::from(group.0) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
#[path = "planner_tests.rs"]
mod tests;
