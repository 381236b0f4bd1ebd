//! A bounded queue of spans that wait for repair, the most urgent first (JA-2, JA-5).

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::{BlockServiceId, InodeId};

use crate::disks::Disks;

/// Capacity of the queue. Spans that do not fit are found again by the next scan of their disks. At 50 bytes
/// per span, this is a few MiB.
pub const QUEUE_MAX: usize = 65_536;

/// A span of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpanKey {
    pub file: InodeId,
    pub offset: u64,
}

/// The urgency of a repair. Smaller values are more urgent. Unreadable spans come last, because nothing can
/// be done for them now and finding that out is slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Urgency {
    /// Whether more blocks are unavailable than the parity covers.
    pub lost: bool,
    /// Whether an earlier attempt found no free space. Such spans must not delay the spans for which there is
    /// space.
    pub no_room: bool,
    /// Number of blocks that the span can lose before it becomes unreadable.
    pub redundancy: i32,
    /// Whether the span has lost nothing, and only has blocks on a disk that is being emptied.
    pub only_to_move: bool,
}

/// A bounded queue that contains each span at most once.
#[derive(Debug)]
pub struct Queue {
    by_urgency: BTreeSet<(Urgency, SpanKey)>,
    urgencies: BTreeMap<SpanKey, Urgency>,
    max: usize,
    dropped: u64,
}

impl Default for Queue {
    fn default() -> Queue {
        Queue::new(QUEUE_MAX)
    }
}

impl Queue {
    /// Creates a queue with a capacity of `max` spans, but at least one.
    pub fn new(max: usize) -> Queue {
        Queue { by_urgency: BTreeSet::new(), urgencies: BTreeMap::new(), max: max.max(1), dropped: 0 }
    }

    /// Adds a span, or updates its urgency. If the queue is full, evicts and returns the least urgent span,
    /// which may be the new one.
    pub fn offer(&mut self, key: SpanKey, urgency: Urgency) -> Option<SpanKey> {
        if let Some(before) = self.urgencies.insert(key, urgency) {
            self.by_urgency.remove(&(before, key));
        }
        self.by_urgency.insert((urgency, key));
        if self.by_urgency.len() <= self.max {
            return None;
        }
        let (_, least) = self.by_urgency.pop_last()?;
        self.urgencies.remove(&least);
        self.dropped += 1;
        Some(least)
    }

    /// Removes and returns the most urgent span.
    pub fn pop(&mut self) -> Option<(SpanKey, Urgency)> {
        let (urgency, key) = self.by_urgency.pop_first()?;
        self.urgencies.remove(&key);
        Some((key, urgency))
    }

    /// Returns the urgency of the most urgent span.
    pub fn first(&self) -> Option<Urgency> {
        self.by_urgency.first().map(|&(urgency, _)| urgency)
    }

    pub fn len(&self) -> usize {
        self.by_urgency.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_urgency.is_empty()
    }

    /// Returns the number of spans evicted since the last call. These spans have to be found again by a scan.
    pub fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }
}

/// Spans for which no disk had free space, remembered while the same disks accept blocks. Spans that do not
/// fit into this set are retried at their normal priority (JA-5).
#[derive(Debug, Clone)]
pub struct NoRoom {
    spans: BTreeSet<SpanKey>,
    takers: BTreeSet<BlockServiceId>,
    max: usize,
}

impl Default for NoRoom {
    fn default() -> NoRoom {
        NoRoom::new(QUEUE_MAX)
    }
}

impl NoRoom {
    /// Creates a set that remembers up to `max` spans.
    pub fn new(max: usize) -> NoRoom {
        NoRoom { spans: BTreeSet::new(), takers: BTreeSet::new(), max }
    }

    /// Clears the set if different disks now accept blocks, because there may be free space again.
    pub fn look(&mut self, disks: &Disks) {
        let takers = disks.iter().filter(|(_, disk)| disk.takes_blocks()).map(|(id, _)| id).collect();
        if self.takers != takers {
            self.takers = takers;
            self.spans.clear();
        }
    }

    /// Records that there was no free space for a span. Returns whether the span was newly added.
    pub fn insert(&mut self, key: SpanKey) -> bool {
        self.spans.len() < self.max && self.spans.insert(key)
    }

    /// Forgets a span for which free space was found.
    pub fn remove(&mut self, key: SpanKey) {
        self.spans.remove(&key);
    }

    pub fn contains(&self, key: SpanKey) -> bool {
        self.spans.contains(&key)
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{LOST, NO_WRITE};
    use proptest::prelude::*;

    use super::*;
    use crate::disks::Disk;
    use crate::disks::tests::{disk, numbered};

    fn key(file: u64) -> SpanKey {
        SpanKey { file: InodeId(file), offset: 0 }
    }

    fn urgency(redundancy: i32, only_to_move: bool) -> Urgency {
        Urgency { lost: redundancy < 0, no_room: false, redundancy, only_to_move }
    }

    #[test]
    fn least_redundancy_first_and_lost_blocks_before_moves() {
        let mut queue = Queue::default();
        queue.offer(key(1), urgency(1, false));
        queue.offer(key(2), urgency(1, true));
        queue.offer(key(3), urgency(0, true));
        queue.offer(key(4), urgency(2, false));
        queue.offer(key(5), urgency(0, false));
        queue.offer(key(6), urgency(-1, false));
        assert_eq!(queue.first(), Some(urgency(0, false)));
        let order: Vec<u64> = std::iter::from_fn(|| queue.pop()).map(|(key, _)| key.file.0).collect();
        assert_eq!(order, [5, 3, 1, 2, 4, 6], "what cannot be read comes last");
    }

    #[test]
    fn updating_urgency_does_not_duplicate_a_span() {
        let mut queue = Queue::default();
        queue.offer(key(1), urgency(2, false));
        queue.offer(key(1), urgency(0, false));
        assert_eq!((queue.len(), queue.pop(), queue.pop()), (1, Some((key(1), urgency(0, false))), None));
    }

    #[test]
    fn spans_without_free_space_are_deprioritized() {
        let mut queue = Queue::default();
        queue.offer(key(1), Urgency { no_room: true, ..urgency(0, false) });
        queue.offer(key(2), urgency(3, true));
        queue.offer(key(3), urgency(-1, false));
        queue.offer(key(4), Urgency { no_room: true, ..urgency(1, false) });
        let order: Vec<u64> = std::iter::from_fn(|| queue.pop()).map(|(key, _)| key.file.0).collect();
        assert_eq!(order, [2, 1, 4, 3]);
    }

    #[test]
    fn spans_that_found_no_space_are_retried_when_writable_disks_change() {
        let mut no_room = NoRoom::new(2);
        let disk = |flags| disk("a", flags);
        no_room.look(&numbered([disk(0), disk(NO_WRITE)]));
        assert_eq!([1, 1, 2, 3].map(|file| no_room.insert(key(file))), [true, false, true, false]);
        assert_eq!([1, 2, 3].map(|file| no_room.contains(key(file))), [true, true, false], "bounded");
        let fuller = Disk { available_bytes: 1, ..disk(0) };
        no_room.look(&numbered([fuller, disk(LOST)]));
        assert!(no_room.contains(key(1)), "the same one takes blocks");
        no_room.remove(key(1));
        assert!(!no_room.contains(key(1)) && no_room.contains(key(2)));
        no_room.look(&numbered([disk(0), disk(0)]));
        assert!(!no_room.contains(key(2)));
        assert!(no_room.insert(key(2)));
        no_room.look(&numbered([disk(0), Disk { read_only: true, ..disk(0) }]));
        assert!(!no_room.contains(key(2)), "who left may be back in another place");
    }

    proptest! {
        /// JA-2, JA-5: the queue keeps the most urgent of the offered spans in order, and counts the evicted
        /// ones.
        #[test]
        fn full_queue_keeps_the_most_urgent_spans(offers in prop::collection::vec((-2i32..4, any::<bool>()), 0..200), max in 1usize..50) {
            let mut queue = Queue::new(max);
            let mut all = Vec::new();
            let mut waiting = BTreeSet::new();
            for (file, (redundancy, only_to_move)) in (0u64..).zip(offers) {
                let left = queue.offer(key(file), urgency(redundancy, only_to_move));
                all.push((urgency(redundancy, only_to_move), key(file)));
                waiting.insert(key(file));
                prop_assert!(left.is_none_or(|left| waiting.remove(&left)));
                prop_assert_eq!(waiting.len(), queue.len(), "who left is told");
                prop_assert!(queue.len() <= max);
            }
            all.sort();
            let dropped = all.len().saturating_sub(max) as u64;
            all.truncate(max);
            prop_assert_eq!(queue.take_dropped(), dropped);
            let popped: Vec<_> = std::iter::from_fn(|| queue.pop()).map(|(key, urgency)| (urgency, key)).collect();
            prop_assert_eq!(popped, all);
        }
    }
}
