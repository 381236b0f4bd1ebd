//! State shared between the threads of a store: group leaders, store addresses, and the clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use eggs_consensus_core::{GroupId, Membership, Role, Wanted};
use eggs_daemon::Secret;
use eggs_proto::limits::STALE_AFTER;
use eggs_proto::{ClusterId, StoreId, pb};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::clock::SharedClock;
use crate::inbox::{Inbox, InboxNotices};
use crate::labels::StoreLabels;

/// Minimum interval at which an unchanged cluster map is passed to the consensus thread again. It is repeated
/// because a replica may have been created since.
const REPEAT_INTERVAL: Duration = Duration::from_secs(20);

/// The cluster that a store belongs to, and the secret with which the cluster's stores authenticate each
/// other.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ClusterCredentials {
    pub(crate) cluster: ClusterId,
    pub(crate) secret: Secret,
}

type CanHostGroup = Box<dyn Fn(GroupId) -> bool + Send>;

pub(crate) struct SharedStoreState {
    pub(crate) name: &'static str,
    pub(crate) store: StoreId,
    /// The labels of the store's metrics.
    pub(crate) labels: StoreLabels,
    pub(crate) clock: SharedClock,
    pub(crate) inbox: Inbox,
    /// Cancelled when the consensus thread has exited or is about to exit.
    pub(crate) stopped: CancellationToken,
    pub(crate) joined: watch::Sender<Option<ClusterCredentials>>,
    /// The address of each store. A subscriber that watches one address is notified of changes to any
    /// address.
    pub(crate) addresses: watch::Sender<Arc<BTreeMap<StoreId, String>>>,
    started: Instant,
    /// When a message was last received from each of the other stores.
    last_message_at: Mutex<BTreeMap<StoreId, Instant>>,
    /// The address that each other store reported in its connection handshake (greeting).
    greeted: Mutex<BTreeMap<StoreId, String>>,
    leaders: RwLock<KnownLeaders>,
    clock_offset: AtomicI64,
    /// Number of groups that are still starting.
    unchecked: AtomicUsize,
    unheard: Mutex<Vec<StoreId>>,
    /// Returns whether this store can host the given group.
    can_host: Mutex<CanHostGroup>,
    followed: Mutex<LastAppliedMap>,
}

#[derive(Default)]
struct KnownLeaders {
    /// The leader of each group on this store, according to the local replica.
    here: BTreeMap<GroupId, Option<StoreId>>,
    /// The leader of every group, according to the cluster map.
    from_map: BTreeMap<GroupId, StoreId>,
}

#[derive(Default)]
struct LastAppliedMap {
    /// The address of each store in the last map.
    addresses: BTreeMap<StoreId, String>,
    groups: BTreeMap<GroupId, (Vec<StoreId>, Wanted)>,
    repeated_at: Option<Instant>,
}

impl SharedStoreState {
    pub(crate) fn new(
        name: &'static str,
        store: StoreId,
        clock: SharedClock,
        can_host: CanHostGroup,
    ) -> Self {
        SharedStoreState {
            name,
            store,
            labels: StoreLabels::new(name, store),
            clock,
            inbox: Inbox::default(),
            stopped: CancellationToken::new(),
            joined: watch::Sender::new(None),
            addresses: watch::Sender::default(),
            started: Instant::now(),
            last_message_at: Mutex::default(),
            greeted: Mutex::default(),
            leaders: RwLock::default(),
            clock_offset: AtomicI64::new(0),
            unchecked: AtomicUsize::new(0),
            unheard: Mutex::default(),
            can_host: Mutex::new(can_host),
            followed: Mutex::default(),
        }
    }

    /// Wakes the consensus thread to check for work.
    pub(crate) fn wake(&self) {
        self.inbox.notify(|notices| notices.work = true);
    }

    pub(crate) fn unchecked(&self) -> usize {
        self.unchecked.load(Ordering::Relaxed)
    }

    /// Sets the number of groups that are still starting, and returns the previous number.
    pub(crate) fn set_unchecked(&self, groups: usize) -> usize {
        self.unchecked.swap(groups, Ordering::Relaxed)
    }

    pub(crate) fn address(&self, store: StoreId) -> Option<String> {
        self.addresses.borrow().get(&store).cloned()
    }

    pub(crate) fn add_addresses(&self, stores: impl IntoIterator<Item = (StoreId, String)>) {
        let changed: Vec<_> = {
            let known = self.addresses.borrow();
            stores.into_iter().filter(|(store, address)| known.get(store) != Some(address)).collect()
        };
        if !changed.is_empty() {
            self.addresses.send_modify(|addresses| Arc::make_mut(addresses).extend(changed));
        }
    }

    /// Records that a message was just received from `store`.
    pub(crate) fn record_message_from(&self, store: StoreId) {
        self.last_message_at.lock().insert(store, Instant::now());
    }

    pub(crate) fn unheard(&self) -> MutexGuard<'_, Vec<StoreId>> {
        self.unheard.lock()
    }

    /// Returns the known address of `store` if it differs from `address` and the store was last seen there
    /// less than [`STALE_AFTER`] ago. In that case, the process at `address` may be running on a copy of the
    /// store's data directory. For a store that has not been seen since startup, the time counts from
    /// startup.
    pub(crate) fn elsewhere(&self, store: StoreId, address: &str) -> Option<String> {
        let known = self.address(store).filter(|known| known != address)?;
        let last_message_at = self.last_message_at.lock().get(&store).copied().unwrap_or(self.started);
        (last_message_at.elapsed() < STALE_AFTER).then_some(known)
    }

    /// Records the address that a peer reported in its connection handshake (greeting). Only registry
    /// replicas use that address, because they must find each other before a cluster map exists. All other
    /// stores send to the address in the map, so a process running on a copy of a store's data directory gets
    /// no replies unless the registry has accepted it.
    pub(crate) fn greeted_from(&self, store: StoreId, address: &str) {
        if self.can_host.lock()(GroupId::SHUCKLE) {
            self.greeted.lock().insert(store, address.to_owned());
            self.add_addresses([(store, address.to_owned())]);
        }
    }

    /// Records the addresses at which stores were discovered. The address in a store's own connection
    /// handshake (greeting) takes precedence over a discovered address, which may belong to a copy of its
    /// data directory. A discovered address that matches the handshake is accepted, even if a cluster map has
    /// since listed an older address.
    pub(crate) fn found_at(&self, found: Vec<(StoreId, String)>) {
        let credible: Vec<_> = {
            let greeted = self.greeted.lock();
            let fits =
                |(store, address): &(StoreId, String)| greeted.get(store).is_none_or(|said| said == address);
            found.into_iter().filter(fits).collect()
        };
        self.add_addresses(credible);
    }

    // ---- leaders ----

    /// Returns the group's leader according to the local replica, or else according to the cluster map.
    pub(crate) fn leader(&self, group: GroupId) -> Option<StoreId> {
        let leaders = self.leaders.read();
        if let Some(&Some(leader)) = leaders.here.get(&group) {
            return Some(leader);
        }
        // If the map lists this store as the leader, the map is out of date.
        leaders.from_map.get(&group).copied().filter(|&leader| leader != self.store)
    }

    pub(crate) fn hears_leader(&self, group: GroupId) -> bool {
        self.leaders.read().here.get(&group).is_some_and(Option::is_some)
    }

    pub(crate) fn leader_address(&self, group: GroupId) -> Option<String> {
        self.leader(group).filter(|&leader| leader != self.store).and_then(|leader| self.address(leader))
    }

    /// Returns the id and address of the other store that the local replica follows. The cluster map is used
    /// only if there is no local replica.
    pub(crate) fn followed(&self, group: GroupId) -> Option<(StoreId, String)> {
        let leader = {
            let leaders = self.leaders.read();
            leaders.here.get(&group).copied().unwrap_or_else(|| leaders.from_map.get(&group).copied())
        };
        leader.filter(|&leader| leader != self.store).and_then(|leader| Some((leader, self.address(leader)?)))
    }

    pub(crate) fn set_role(&self, group: GroupId, role: Role) {
        let mut leaders = self.leaders.write();
        match role {
            Role::Leader { .. } => leaders.here.insert(group, Some(self.store)),
            Role::Follower { leader } => leaders.here.insert(group, leader),
            Role::Removed => leaders.here.remove(&group),
        };
    }

    // ---- the map ----

    /// Applies a cluster map. Only changes to groups that this store can host are passed to the consensus
    /// thread.
    pub(crate) fn follow(&self, map: &pb::ClusterMapReply) {
        self.add_addresses(self.moved(&map.stores));
        let known =
            map.groups.iter().filter_map(|place| Some((GroupId(place.group.try_into().ok()?), place)));
        {
            let mut leaders = self.leaders.write();
            for (id, place) in known.clone() {
                match place.leader {
                    0 => leaders.from_map.remove(&id),
                    leader => leaders.from_map.insert(id, StoreId(leader)),
                };
            }
        }
        let mut followed = self.followed.lock();
        let repeat = followed.repeated_at.is_none_or(|at| at.elapsed() >= REPEAT_INTERVAL);
        if repeat {
            followed.repeated_at = Some(Instant::now());
        }
        let mut found = BTreeMap::new();
        let mut want = BTreeMap::new();
        for (id, place) in known {
            let said = membership_of(place);
            if (!repeat && followed.groups.get(&id) == Some(&said)) || !self.can_host.lock()(id) {
                continue;
            }
            if said.0.contains(&self.store) {
                found.insert(id, said.0.clone());
            }
            if !said.1.voters.is_empty() {
                want.insert(id, said.1.clone());
            }
            followed.groups.insert(id, said);
        }
        drop(followed);
        if !found.is_empty() || !want.is_empty() {
            self.inbox.notify(|notices: &mut InboxNotices| {
                notices.found.extend(found);
                notices.want.extend(want);
            });
        }
    }

    /// Returns the stores whose address in this cluster map differs from their address in the previous map.
    ///
    /// Unchanged addresses are ignored, because they may be out of date: a store that has moved announces its
    /// new address in its connection handshakes before the registry learns of it. Also, if the registry has
    /// had no contact with a store yet, that store's address in the first map is older than the address that
    /// was discovered locally.
    fn moved(&self, stores: &[pb::StoreInfo]) -> Vec<(StoreId, String)> {
        let known = Arc::clone(&self.addresses.borrow());
        let mut followed = self.followed.lock();
        let mut moved = Vec::new();
        for store in stores.iter().filter(|store| store.id != self.store.0) {
            let id = StoreId(store.id);
            if followed.addresses.get(&id) == Some(&store.address) {
                continue;
            }
            let is_first = followed.addresses.insert(id, store.address.clone()).is_none();
            if !is_first || store.last_seen != 0 || !known.contains_key(&id) {
                moved.push((id, store.address.clone()));
            }
        }
        moved
    }

    // ---- clocks ----

    pub(crate) fn clock_offset(&self) -> i64 {
        self.clock_offset.load(Ordering::Relaxed)
    }

    pub(crate) fn set_clock_offset(&self, nanos: i64) {
        self.clock_offset.store(nanos, Ordering::Relaxed);
    }
}

/// Returns a group's initial voters and its wanted membership, according to the map.
fn membership_of(place: &pb::GroupPlace) -> (Vec<StoreId>, Wanted) {
    let stores = |ids: &[u64]| ids.iter().copied().map(StoreId).collect();
    let known = Membership {
        voters: stores(&place.voters),
        learners: stores(&place.learners),
        index: place.conf_index,
    };
    let preferred = (place.preferred != 0).then_some(StoreId(place.preferred));
    (stores(&place.founding), Wanted { voters: stores(&place.wanted), preferred, known })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_announced_by_a_peer_takes_precedence_over_a_discovered_one() {
        let shared = SharedStoreState::new(
            "test",
            StoreId(1),
            SharedClock::open("absent".as_ref()),
            Box::new(|_| true),
        );
        let found = |address: &str| {
            shared.found_at(vec![(StoreId(2), address.to_owned())]);
            shared.address(StoreId(2)).unwrap()
        };
        // A store may send messages before it knows its own address.
        shared.record_message_from(StoreId(2));
        assert_eq!(found("found:1"), "found:1");
        shared.greeted_from(StoreId(2), "said:1");
        assert_eq!(found("copy:1"), "said:1");
        shared.add_addresses([(StoreId(2), "old:1".to_owned())]);
        assert_eq!(found("copy:1"), "old:1");
        assert_eq!(found("said:1"), "said:1");
    }

    #[test]
    fn map_updates_only_addresses_that_changed_since_the_last_map() {
        let shared = SharedStoreState::new(
            "test",
            StoreId(1),
            SharedClock::open("absent".as_ref()),
            Box::new(|_| true),
        );
        let map = |address: &str, last_seen| {
            let store =
                |id| pb::StoreInfo { id, address: address.to_owned(), last_seen, ..Default::default() };
            pb::ClusterMapReply { stores: vec![store(1), store(2)], ..Default::default() }
        };
        let own = (StoreId(1), "own:1".to_owned());
        shared.add_addresses([own.clone(), (StoreId(2), "found:1".to_owned())]);
        let at = |shared: &SharedStoreState| shared.address(StoreId(2)).unwrap();
        shared.follow(&map("old:1", 0));
        assert_eq!(at(&shared), "found:1", "the registry has not heard it");
        shared.follow(&map("old:1", 5));
        assert_eq!(at(&shared), "found:1", "nothing new");
        shared.follow(&map("new:1", 6));
        assert_eq!(at(&shared), "new:1");
        shared.add_addresses([(StoreId(2), "greeted:1".to_owned())]);
        shared.follow(&map("new:1", 7));
        assert_eq!(at(&shared), "greeted:1");
        assert_eq!(shared.address(own.0), Some(own.1), "a store knows best where it is itself");
    }
}
