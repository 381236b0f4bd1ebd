//! Tracks recent recalls of read delegations and this client's recent writes. A reply that may predate one of
//! them must not be cached (CL-51).

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::InodeId;

/// Number of changes after which completed changes are forgotten. The replies to reads that are in flight at
/// that point are not cached.
const REMEMBERED_MAX: usize = 8192;

/// A sequence number that orders the reads, writes, and grants and recalls of read delegations under one
/// lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct LeaseSequence(u64);

pub(super) type Place = (InodeId, Bytes);

#[derive(Debug, Default)]
struct ChangeRecord {
    /// Number of writes in flight. `at` is when a write last began or ended.
    writes: u32,
    at: LeaseSequence,
}

/// Recent changes, keyed by name or by inode.
#[derive(Debug)]
pub(super) struct ChangeMap<K>(BTreeMap<K, ChangeRecord>);

impl<K> Default for ChangeMap<K> {
    fn default() -> Self {
        ChangeMap(BTreeMap::new())
    }
}

impl<K: Ord> ChangeMap<K> {
    pub fn begin(&mut self, key: K, at: LeaseSequence) {
        let change = self.0.entry(key).or_default();
        change.writes += 1;
        change.at = at;
    }

    /// Records the completion of the write to `key` that started at `began`. Returns whether no other change
    /// overlapped it.
    pub fn end(&mut self, key: &K, began: LeaseSequence, at: LeaseSequence) -> bool {
        let Some(change) = self.0.get_mut(key) else { return false };
        let was_alone = change.writes == 1 && change.at == began;
        change.writes = change.writes.saturating_sub(1);
        change.at = at;
        was_alone
    }

    pub fn note(&mut self, key: K, at: LeaseSequence) {
        self.0.entry(key).or_default().at = at;
    }

    pub fn is_being_written(&self, key: &K) -> bool {
        self.0.get(key).is_some_and(|change| change.writes > 0)
    }

    /// Returns whether a read that was sent at `asked` has seen all of this client's changes to `key`.
    pub fn is_as_asked(&self, key: &K, asked: LeaseSequence) -> bool {
        self.0.get(key).is_none_or(|change| change.is_before(asked))
    }

    fn forget_ended(&mut self) {
        self.0.retain(|_, change| change.writes > 0);
    }
}

impl ChangeRecord {
    fn is_before(&self, asked: LeaseSequence) -> bool {
        self.writes == 0 && self.at < asked
    }
}

impl ChangeMap<Place> {
    /// Returns the names in `directory` after `after` whose changes a read sent at `asked` may have missed,
    /// in order.
    pub fn since(&self, directory: InodeId, after: &Bytes, asked: LeaseSequence) -> Vec<Bytes> {
        let of_directory =
            self.0.range((directory, after.clone())..).take_while(|((of, _), _)| *of == directory);
        let changed = of_directory.filter(|((_, name), change)| name != after && !change.is_before(asked));
        changed.map(|((_, name), _)| name.clone()).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct SharedHoldChanges {
    last: LeaseSequence,
    /// Changes before this sequence number have been forgotten.
    floor: LeaseSequence,
    count: usize,
    pub names: ChangeMap<Place>,
    pub attributes: ChangeMap<InodeId>,
    pub recalls: ChangeMap<InodeId>,
}

impl SharedHoldChanges {
    pub fn advance(&mut self) -> LeaseSequence {
        self.last.0 += 1;
        self.last
    }

    /// Counts `count` new changes, and returns the sequence number for them.
    pub fn add(&mut self, count: usize) -> LeaseSequence {
        self.count += count;
        if self.count > REMEMBERED_MAX {
            self.forget_ended();
        }
        self.advance()
    }

    pub fn forget_ended(&mut self) {
        self.names.forget_ended();
        self.attributes.forget_ended();
        self.recalls.forget_ended();
        self.count = 0;
        self.floor = self.advance();
    }

    /// Returns whether all changes since `asked` are still remembered.
    pub fn reach_back_to(&self, asked: LeaseSequence) -> bool {
        self.floor < asked
    }
}
