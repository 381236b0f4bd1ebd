//! Maps each file offset to the location of its most recently written bytes. Writes are appended to chunks,
//! so a location is an offset in a chunk.

use std::collections::BTreeMap;
use std::ops::Range;

/// A range of a file whose bytes begin at the offset `at` of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkExtent<C> {
    pub range: Range<u64>,
    pub chunk: C,
    pub at: u64,
}

impl<C: Clone> ChunkExtent<C> {
    fn cut_to(&self, bounds: &Range<u64>) -> Option<ChunkExtent<C>> {
        let range = self.range.start.max(bounds.start)..self.range.end.min(bounds.end);
        let at = self.at + (range.start - self.range.start);
        (!range.is_empty()).then(|| ChunkExtent { range, chunk: self.chunk.clone(), at })
    }
}

/// Non-overlapping extents, keyed by end offset.
#[derive(Debug)]
pub struct Extents<C>(BTreeMap<u64, ChunkExtent<C>>);

impl<C> Default for Extents<C> {
    fn default() -> Self {
        Extents(BTreeMap::new())
    }
}

impl<C: Clone + PartialEq> Extents<C> {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Inserts `new`, replacing whatever was in its range. The range must not be empty.
    pub fn insert(&mut self, mut new: ChunkExtent<C>) {
        for old in self.overlapping(&new.range).cloned().collect::<Vec<_>>() {
            self.0.remove(&old.range.end);
            let rests = [0..new.range.start, new.range.end..u64::MAX].map(|side| old.cut_to(&side));
            self.0.extend(rests.into_iter().flatten().map(|rest| (rest.range.end, rest)));
        }
        let start = new.range.start;
        if let Some(before) = self.0.get(&start)
            && before.chunk == new.chunk
            && before.at + (start - before.range.start) == new.at
        {
            new.range.start = before.range.start;
            new.at = before.at;
            self.0.remove(&start);
        }
        self.0.insert(new.range.end, new);
    }

    /// Returns the extents that overlap `range`, clipped to it and in order.
    pub fn within(&self, range: &Range<u64>) -> Vec<ChunkExtent<C>> {
        self.overlapping(range).filter_map(|extent| extent.cut_to(range)).collect()
    }

    fn overlapping(&self, range: &Range<u64>) -> impl Iterator<Item = &ChunkExtent<C>> {
        let ending_later = self.0.range(range.start + 1..).map(|(_, extent)| extent);
        ending_later.take_while(|extent| extent.range.start < range.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_returns_the_latest_write_of_every_byte() {
        let ranges = (0..5).flat_map(|start| (start + 1..=5).map(move |end| start..end)).collect::<Vec<_>>();
        for case in 0..ranges.len().pow(4) {
            let [writes @ .., read] =
                [0, 1, 2, 3].map(|n| ranges[case / ranges.len().pow(n) % ranges.len()].clone());
            let mut extents = Extents::default();
            let mut model = BTreeMap::new();
            let mut at = 0;
            for (range, chunk) in writes.into_iter().zip([0, 0, 1]) {
                model.extend(range.clone().zip((at..).map(|at| (chunk, at))));
                extents.insert(ChunkExtent { range: range.clone(), chunk, at });
                at += range.end - range.start;
            }
            model.retain(|offset, _| read.contains(offset));
            let bytes = |ChunkExtent { range, chunk, at }| range.zip((at..).map(move |at| (chunk, at)));
            assert!(extents.within(&read).into_iter().flat_map(bytes).eq(model), "{read:?} of {extents:?}");
        }
    }

    #[test]
    fn sequential_writes_merge_into_one_extent() {
        let mut extents = Extents::default();
        (0..9).for_each(|at| extents.insert(ChunkExtent { range: at + 5..at + 6, chunk: 0, at }));
        assert_eq!(extents.count(), 1);
    }
}
