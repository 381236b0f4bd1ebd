//! Decides which transactions may run, using strictly first-come, first-served locks on directory entries
//! (edges) and directories.
//!
//! A transaction requests all its locks together when it is begun, and joins the queue of each. It runs when
//! all of them are granted. A queue grants only from its front: an exclusive lock when nothing is held, and
//! consecutive shared locks together. All queues see the transactions in the same order, so a transaction
//! waits only for earlier ones. As a result there is no deadlock, and the earliest unfinished transaction
//! always runs, so there is no starvation (XD-6, XD-7).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use eggs_proto::{InodeId, TransactionId};

/// A resource that can be locked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// A directory. A shared lock means that the directory must continue to exist. An exclusive lock means
    /// that the directory is being removed or restored.
    Directory(InodeId),
    /// A directory entry, identified by its directory and name.
    Edge(InodeId, Bytes),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Shared,
    Exclusive,
}

/// The locks of one transaction. If a resource is requested twice, the stronger mode applies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockSet(BTreeMap<Resource, Mode>);

impl LockSet {
    #[must_use]
    pub fn with(mut self, resource: Resource, mode: Mode) -> LockSet {
        let held = self.0.entry(resource).or_insert(mode);
        *held = mode.max(*held);
        self
    }

    /// Adds the locks needed to change a name: an exclusive lock on the directory entry and a shared lock on
    /// its directory.
    #[must_use]
    pub fn with_name(self, directory: InodeId, name: &Bytes) -> LockSet {
        self.with(Resource::Edge(directory, name.clone()), Mode::Exclusive)
            .with(Resource::Directory(directory), Mode::Shared)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Resource, Mode)> {
        self.0.iter().map(|(resource, &mode)| (resource, mode))
    }

    /// Whether the two transactions must not run at the same time.
    pub fn conflicts(&self, other: &LockSet) -> bool {
        self.0.iter().any(|(resource, &mode)| {
            other.0.get(resource).is_some_and(|&theirs| mode.max(theirs) == Mode::Exclusive)
        })
    }
}

#[derive(Debug, Default)]
struct LockQueue {
    shared: usize,
    exclusive: bool,
    waiting: VecDeque<(TransactionId, Mode)>,
}

impl LockQueue {
    fn grants(&self, mode: Mode) -> bool {
        !self.exclusive && (mode == Mode::Shared || self.shared == 0)
    }

    fn hold(&mut self, mode: Mode) {
        match mode {
            Mode::Shared => self.shared += 1,
            Mode::Exclusive => self.exclusive = true,
        }
    }
}

#[derive(Debug)]
struct TransactionLocks {
    locks: LockSet,
    /// How many of the locks are not granted yet.
    missing: usize,
}

/// A queue for every resource that a transaction holds or waits for.
#[derive(Debug, Default)]
pub struct Locks {
    queues: BTreeMap<Resource, LockQueue>,
    holders: BTreeMap<TransactionId, TransactionLocks>,
}

impl Locks {
    /// Adds the transaction to the lock queues, and returns whether all its locks were granted immediately. A
    /// transaction that is already queued keeps its place.
    pub fn acquire(&mut self, transaction: TransactionId, locks: LockSet) -> bool {
        if let Some(holder) = self.holders.get(&transaction) {
            return holder.missing == 0;
        }
        let mut missing = 0;
        for (resource, mode) in locks.iter() {
            let queue = self.queues.entry(resource.clone()).or_default();
            if queue.waiting.is_empty() && queue.grants(mode) {
                queue.hold(mode);
            } else {
                queue.waiting.push_back((transaction, mode));
                missing += 1;
            }
        }
        self.holders.insert(transaction, TransactionLocks { locks, missing });
        missing == 0
    }

    /// Releases the locks, and returns the transactions that can run now, oldest first.
    ///
    /// Only a transaction that has all its locks can release them. One that still waits keeps its place.
    pub fn release(&mut self, transaction: TransactionId) -> Vec<TransactionId> {
        if !self.holds(transaction) {
            return Vec::new();
        }
        let Some(holder) = self.holders.remove(&transaction) else { return Vec::new() };
        let mut ready = Vec::new();
        for (resource, mode) in holder.locks.iter() {
            let Some(queue) = self.queues.get_mut(resource) else { continue };
            match mode {
                Mode::Shared => queue.shared -= 1,
                Mode::Exclusive => queue.exclusive = false,
            }
            while let Some(&(next, mode)) = queue.waiting.front() {
                if !queue.grants(mode) {
                    break;
                }
                queue.hold(mode);
                queue.waiting.pop_front();
                if let Some(next_holder) = self.holders.get_mut(&next) {
                    next_holder.missing -= 1;
                    if next_holder.missing == 0 {
                        ready.push(next);
                    }
                }
            }
            if queue.shared == 0 && !queue.exclusive && queue.waiting.is_empty() {
                self.queues.remove(resource);
            }
        }
        ready.sort_unstable();
        ready
    }

    /// Whether the transaction has all its locks.
    pub fn holds(&self, transaction: TransactionId) -> bool {
        self.holders.get(&transaction).is_some_and(|holder| holder.missing == 0)
    }

    /// Returns the number of transactions waiting in the longest queue that `locks` would join.
    pub fn longest_queue(&self, locks: &LockSet) -> usize {
        let lengths = locks.iter().filter_map(|(resource, _)| self.queues.get(resource));
        lengths.map(|queue| queue.waiting.len()).max().unwrap_or(0)
    }

    /// Whether no lock is held or waited for.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.holders.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use Mode::{Exclusive, Shared};

    fn directory(n: u64) -> Resource {
        Resource::Directory(InodeId(n))
    }

    fn set(locks: &[(u64, Mode)]) -> LockSet {
        locks.iter().fold(LockSet::default(), |set, &(n, mode)| set.with(directory(n), mode))
    }

    fn t(n: u64) -> TransactionId {
        TransactionId(n)
    }

    #[test]
    fn an_exclusive_lock_is_not_overtaken_by_shared_ones() {
        let mut locks = Locks::default();
        assert!(locks.acquire(t(1), set(&[(7, Shared)])));
        assert!(!locks.acquire(t(2), set(&[(7, Exclusive)])));
        assert!(!locks.acquire(t(3), set(&[(7, Shared)])), "XD-7: 2 came first");
        assert!(!locks.acquire(t(4), set(&[(7, Shared)])));
        assert_eq!(locks.release(t(3)), [], "3 holds nothing to give back");
        assert_eq!(locks.release(t(1)), [t(2)]);
        assert_eq!(locks.release(t(2)), [t(3), t(4)]);
        locks.release(t(3));
        locks.release(t(4));
        assert!(locks.is_empty());
    }

    #[test]
    fn non_conflicting_transactions_run_concurrently() {
        let mut locks = Locks::default();
        assert!(locks.acquire(t(1), set(&[(1, Shared), (2, Exclusive)])));
        assert!(locks.acquire(t(2), set(&[(1, Shared), (3, Exclusive)])));
        assert!(!locks.acquire(t(3), set(&[(3, Shared), (4, Exclusive)])));
        assert!(!locks.acquire(t(4), set(&[(4, Shared)])), "waits for 3, who waits for 2");
        assert!(locks.acquire(t(5), set(&[(5, Exclusive)])));
        assert_eq!(locks.longest_queue(&set(&[(3, Shared)])), 1);
        assert_eq!(locks.release(t(2)), [t(3)]);
        assert_eq!(locks.release(t(3)), [t(4)]);
    }

    #[test]
    fn stronger_lock_mode_wins_for_same_resource() {
        let both = set(&[(1, Shared), (1, Exclusive), (1, Shared)]);
        assert_eq!(both, set(&[(1, Exclusive)]));
        assert!(both.conflicts(&set(&[(1, Shared)])));
        assert!(!set(&[(1, Shared)]).conflicts(&set(&[(1, Shared), (2, Exclusive)])));
    }

    fn sets() -> impl Strategy<Value = Vec<LockSet>> {
        let mode = prop_oneof![Just(Shared), Just(Exclusive)];
        let one = prop::collection::vec((0u64..5, mode), 0..4).prop_map(|locks| set(&locks));
        prop::collection::vec(one, 1..24)
    }

    proptest! {
        /// XD-6 and XD-7 hold in whatever order transactions begin and finish.
        #[test]
        fn conflicting_transactions_run_serially_in_order_and_all_finish(
            sets in sets(), choices in prop::collection::vec(any::<prop::sample::Index>(), 64)
        ) {
            let mut locks = Locks::default();
            let mut running: Vec<TransactionId> = Vec::new();
            let mut started: Vec<TransactionId> = Vec::new();
            let mut coming = sets.iter().enumerate().map(|(n, set)| (t(n as u64), set.clone()));
            let mut choices = choices.into_iter().cycle();
            let mut left = sets.len();
            let set_of = |id: TransactionId| &sets[id.0 as usize];
            let mut arrived = 0;
            while left > 0 {
                let choice = choices.next().unwrap();
                let arrival = if running.is_empty() || choice.index(2) == 0 { coming.next() } else { None };
                let ready = if let Some((id, set)) = arrival {
                    arrived += 1;
                    if locks.acquire(id, set) { vec![id] } else { Vec::new() }
                } else {
                    prop_assert!(!running.is_empty(), "deadlock: nobody runs, {left} are left");
                    let done = running.remove(choice.index(running.len()));
                    left -= 1;
                    locks.release(done)
                };
                for id in ready {
                    for &other in &running {
                        prop_assert!(!set_of(id).conflicts(set_of(other)), "{id} runs beside {other}");
                    }
                    for earlier in 0..id.0 {
                        prop_assert!(
                            started.contains(&t(earlier)) || !set_of(t(earlier)).conflicts(set_of(id)),
                            "{id} overtook {earlier}"
                        );
                    }
                    running.push(id);
                    started.push(id);
                }
                // The earliest unfinished transaction never waits.
                if let Some(first) = (0..arrived).map(t).find(|id| !started.contains(id)) {
                    prop_assert!(!locks.holds(first));
                    prop_assert!(running.iter().any(|id| *id < first), "{first} waits for nobody");
                }
            }
            prop_assert!(locks.is_empty());
        }
    }
}
