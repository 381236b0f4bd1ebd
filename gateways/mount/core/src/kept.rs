//! A least-recently-used cache with a memory budget.

use std::collections::BTreeMap;

/// A map that evicts the least recently used values to stay within its budget.
#[derive(Debug)]
pub struct BudgetedLruCache<K, V> {
    values: BTreeMap<K, LruSlot<V>>,
    /// Keys, ordered by last use.
    by_use: BTreeMap<u64, K>,
    uses: u64,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct LruSlot<V> {
    value: V,
    bytes: usize,
    last_use: u64,
}

impl<K: Ord + Clone, V> BudgetedLruCache<K, V> {
    pub fn new(bytes_max: usize) -> BudgetedLruCache<K, V> {
        BudgetedLruCache { values: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0, bytes: 0, bytes_max }
    }

    /// Returns whether `key` is cached. Unlike [`BudgetedLruCache::get`], this does not count as a use.
    pub fn contains(&self, key: &K) -> bool {
        self.values.contains_key(key)
    }

    pub fn get(&mut self, key: &K) -> Option<&mut V> {
        let slot = self.values.get_mut(key)?;
        self.uses += 1;
        self.by_use.remove(&slot.last_use);
        self.by_use.insert(self.uses, key.clone());
        slot.last_use = self.uses;
        Some(&mut slot.value)
    }

    /// Inserts a value that takes `bytes` of memory. A value that exceeds the whole budget is dropped.
    pub fn insert(&mut self, key: K, value: V, bytes: usize) {
        self.remove(&key);
        if bytes > self.bytes_max {
            return;
        }
        while self.bytes + bytes > self.bytes_max
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, key.clone());
        self.values.insert(key, LruSlot { value, bytes, last_use: self.uses });
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let slot = self.values.remove(key)?;
        self.by_use.remove(&slot.last_use);
        self.bytes -= slot.bytes;
        Some(slot.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_values_are_evicted_first() {
        let mut kept = BudgetedLruCache::new(30);
        (1..=3).for_each(|key| kept.insert(key, key * 100, 10));
        assert_eq!(kept.get(&1), Some(&mut 100));
        kept.insert(4, 400, 15);
        assert_eq!([1, 2, 3, 4].map(|key| kept.contains(&key)), [true, false, false, true]);
        kept.insert(4, 401, 31);
        assert_eq!((kept.bytes, kept.by_use.len(), kept.contains(&4)), (10, 1, false));
    }
}
