//! Recent recalls and writes of this client. A reply may be older than these, and then must not be kept (CL-51).

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::InodeId;

/// After this many changes, those that have ended are forgotten, and the reads that are on their way teach nothing.
const REMEMBERED_MAX: usize = 8192;

/// A place in the order of the reads, grants, recalls and writes under one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Sequence(u64);

pub(super) type Place = (InodeId, Bytes);

#[derive(Debug, Default)]
struct Change {
    /// Writes on their way, and when one began or ended last.
    writes: u32,
    at: Sequence,
}

/// The changes of names, or those of attributes.
#[derive(Debug)]
pub(super) struct Changed<K>(BTreeMap<K, Change>);

impl<K> Default for Changed<K> {
    fn default() -> Self {
        Changed(BTreeMap::new())
    }
}

impl<K: Ord> Changed<K> {
    pub fn begin(&mut self, key: K, at: Sequence) {
        let change = self.0.entry(key).or_default();
        change.writes += 1;
        change.at = at;
    }

    /// Returns whether the write that `began` then was the only one in its time.
    pub fn end(&mut self, key: &K, began: Sequence, at: Sequence) -> bool {
        let Some(change) = self.0.get_mut(key) else { return false };
        let was_alone = change.writes == 1 && change.at == began;
        change.writes = change.writes.saturating_sub(1);
        change.at = at;
        was_alone
    }

    pub fn note(&mut self, key: K, at: Sequence) {
        self.0.entry(key).or_default().at = at;
    }

    pub fn is_being_written(&self, key: &K) -> bool {
        self.0.get(key).is_some_and(|change| change.writes > 0)
    }

    /// Whether a read that was `asked` then has seen all changes of this client.
    pub fn is_as_asked(&self, key: &K, asked: Sequence) -> bool {
        self.0.get(key).is_none_or(|change| change.is_before(asked))
    }

    fn forget_ended(&mut self) {
        self.0.retain(|_, change| change.writes > 0);
    }
}

impl Change {
    fn is_before(&self, asked: Sequence) -> bool {
        self.writes == 0 && self.at < asked
    }
}

impl Changed<Place> {
    /// The names of a directory behind `after` whose changes a read that was `asked` then may lack, in order.
    pub fn since(&self, directory: InodeId, after: &Bytes, asked: Sequence) -> Vec<Bytes> {
        let of_directory =
            self.0.range((directory, after.clone())..).take_while(|((of, _), _)| *of == directory);
        let changed = of_directory.filter(|((_, name), change)| name != after && !change.is_before(asked));
        changed.map(|((_, name), _)| name.clone()).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Changes {
    last: Sequence,
    /// Of what came before this, nothing is remembered.
    floor: Sequence,
    count: usize,
    pub names: Changed<Place>,
    pub attributes: Changed<InodeId>,
    pub recalls: Changed<InodeId>,
}

impl Changes {
    pub fn advance(&mut self) -> Sequence {
        self.last.0 += 1;
        self.last
    }

    /// The place of `count` new changes.
    pub fn add(&mut self, count: usize) -> Sequence {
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

    /// Whether all changes since then are remembered.
    pub fn reach_back_to(&self, asked: Sequence) -> bool {
        self.floor < asked
    }
}
