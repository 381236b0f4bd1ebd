//! The in-memory cache of leaves (the rows of one key range), with one budget for all groups of a store.
//!
//! Eviction uses the CLOCK algorithm: a hand cycles through the leaves of each group, and evicts the leaves
//! that have not been used since the hand last passed them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::leaf::Leaf;

/// Maximum number of cached leaves that CLOCK eviction examines in one group before it moves on to the next
/// group. In a group with few leaves, it examines `1 / SWEEP_SHARE` of them instead.
const SWEEP_MAX: usize = 32;
const SWEEP_SHARE: usize = 16;

pub(super) struct LeafCache {
    budget: usize,
    used: AtomicUsize,
    groups: RwLock<Vec<Arc<Mutex<Leaves>>>>,
    next_group: AtomicUsize,
}

/// The part of the cache that belongs to one group.
pub(super) struct GroupCache {
    all: Arc<LeafCache>,
    leaves: Arc<Mutex<Leaves>>,
}

#[derive(Default)]
struct Leaves {
    by_lower_bound: BTreeMap<Bytes, CachedLeaf>,
    hand: Bytes,
}

struct CachedLeaf {
    leaf: Arc<Leaf>,
    was_used: bool,
}

impl LeafCache {
    pub(super) fn new(budget: usize) -> Arc<LeafCache> {
        let used = AtomicUsize::new(0);
        let next_group = AtomicUsize::new(0);
        Arc::new(LeafCache { budget, used, groups: RwLock::default(), next_group })
    }

    pub(super) fn add_group(self: &Arc<Self>) -> GroupCache {
        let leaves = Arc::default();
        self.groups.write().push(Arc::clone(&leaves));
        GroupCache { all: Arc::clone(self), leaves }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    fn shrink(&self) {
        let groups = self.groups.read();
        while self.used() > self.budget {
            let mut leaves = groups[self.next_group.fetch_add(1, Relaxed) % groups.len()].lock();
            for _ in 0..leaves.by_lower_bound.len().div_ceil(SWEEP_SHARE).min(SWEEP_MAX) {
                self.used.fetch_sub(leaves.move_hand(), Relaxed);
            }
        }
    }
}

impl GroupCache {
    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<Leaf>> {
        let mut leaves = self.leaves.lock();
        let cached = leaves.at_or_before(key).filter(|cached| cached.leaf.layout.bounds.ends_after(key))?;
        cached.was_used = true;
        Some(Arc::clone(&cached.leaf))
    }

    pub(super) fn insert(&self, leaf: &Arc<Leaf>) {
        let cached = CachedLeaf { leaf: Arc::clone(leaf), was_used: false };
        let mut leaves = self.leaves.lock();
        self.all.used.fetch_add(leaf.memory(), Relaxed);
        let replaced = leaves.by_lower_bound.insert(leaf.layout.bounds.lower.clone(), cached);
        self.all.used.fetch_sub(replaced.map_or(0, |cached| cached.leaf.memory()), Relaxed);
        drop(leaves);
        self.all.shrink();
    }

    /// Replaces the leaf that contains `key`, if it is cached. No other thread may change the leaf meanwhile.
    pub(super) fn update(&self, key: &[u8], change: impl FnOnce(&Leaf) -> Leaf) {
        if let Some(leaf) = self.get(key) {
            self.insert(&Arc::new(change(&leaf)));
        }
    }

    /// Evicts the leaves whose bounds change when a leaf boundary is added or removed at `key`.
    pub(super) fn forget_around(&self, key: &[u8]) {
        self.forget(key);
        let mut leaves = self.leaves.lock();
        let bounds = leaves.at_or_before(key).map(|cached| cached.leaf.layout.bounds.clone());
        if let Some(before) = bounds.filter(|bounds| bounds.upper.as_deref() == Some(key)) {
            self.all.used.fetch_sub(leaves.remove(&before.lower), Relaxed);
        }
    }

    /// Evicts the leaf that contains `key`.
    pub(super) fn forget(&self, key: &[u8]) {
        let mut leaves = self.leaves.lock();
        let cached = leaves.at_or_before(key).filter(|cached| cached.leaf.layout.bounds.ends_after(key));
        if let Some(lower) = cached.map(|cached| cached.leaf.layout.bounds.lower.clone()) {
            self.all.used.fetch_sub(leaves.remove(&lower), Relaxed);
        }
    }
}

impl Leaves {
    fn at_or_before(&mut self, key: &[u8]) -> Option<&mut CachedLeaf> {
        let mut before = self.by_lower_bound.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().map(|(_, cached)| cached)
    }

    /// Removes the leaf with this lower bound. Returns the number of bytes freed.
    fn remove(&mut self, lower: &[u8]) -> usize {
        self.by_lower_bound.remove(lower).map_or(0, |cached| cached.leaf.memory())
    }

    /// Advances the CLOCK eviction hand by one cached leaf, and evicts that leaf if it was not used recently.
    /// Returns the number of bytes freed.
    fn move_hand(&mut self) -> usize {
        let later = (Bound::Excluded(&self.hand[..]), Bound::Unbounded);
        let next = self.by_lower_bound.range::<[u8], _>(later).chain(&self.by_lower_bound).next();
        let Some(lower) = next.map(|(lower, _)| lower.clone()) else { return 0 };
        let was_used =
            self.by_lower_bound.get_mut(&lower).is_some_and(|cached| std::mem::take(&mut cached.was_used));
        self.hand = lower.clone();
        if was_used { 0 } else { self.remove(&lower) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::leaf::{Bounds, LeafLayout, PackedRows};
    use super::*;

    fn leaf(number: u32) -> Arc<Leaf> {
        let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        let bounds = Bounds { lower: key(number), upper: Some(key(number + 1)) };
        Arc::new(Leaf { layout: LeafLayout { bounds, ..LeafLayout::default() }, rows: PackedRows::default() })
    }

    #[test]
    fn scan_of_one_group_does_not_evict_hot_leaves_of_another() {
        let budget = 1000 * leaf(0).memory();
        let cache = LeafCache::new(budget);
        let busy = cache.add_group();
        let scanned = cache.add_group();
        (0..100).for_each(|number| busy.insert(&leaf(number)));
        for number in 0..20_000 {
            scanned.insert(&leaf(number));
            assert!(cache.used() <= budget);
            assert!(busy.get(&(number % 100).to_be_bytes()).is_some(), "after {number}");
        }
        assert!(busy.get(&100_u32.to_be_bytes()).is_none());
    }
}
