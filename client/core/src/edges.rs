//! Finds directories whose directory entries are inconsistent with their recorded parents (owners), using
//! little memory.
//!
//! A directory records which directory owns it, and a directory entry (a name) records which directory it
//! points to. In a consistent tree, both sides describe the same edges from parent to child, each exactly
//! once. A cluster may have any number of edges, and `fsck` reads the two sides at different places and
//! times. So [`Edges`] adds the edges reported by directories and subtracts the edges reported by names, in a
//! table whose size does not depend on the number of edges. Matching edges cancel out, and the rest can be
//! read from the table unless there are too many. Records of data that is shared between files on different
//! shards (loans) are compared in the same table, as edges from the source file (lender) to the file that
//! shares its data (borrower).
//!
//! This is an invertible Bloom lookup table (Goodrich and Mitzenmacher 2011). Each edge is in three cells. An
//! edge that is alone in a cell can be read there, and is then removed from the other two cells, which may
//! leave another edge alone.

use eggs_proto::InodeId;

/// Number of cells in each third of the invertible Bloom lookup table. Each parent-child edge is added to one
/// cell in each third.
const THIRD: usize = 1 << 17;
/// Number of parts into which a subset of the parent-child edges (a share) is split if it has too many
/// mismatches to decode.
const SPLIT: u64 = 16;

/// A parent-child relation (edge) on which the child's recorded parent and the parent's directory entries
/// disagree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    pub parent: InodeId,
    pub child: InodeId,
    /// How often the child records this parent, minus the number of the parent's directory entries for the
    /// child. 1 means that the child records the parent, but the parent has no entry for it. A negative value
    /// counts the parent's excess entries for the child.
    pub surplus: i64,
}

impl Difference {
    /// Returns whether this mismatch concerns shared file data (a loan) rather than a directory. `parent` is
    /// then the source file, and `child` is the file that shares its data. A positive surplus means that only
    /// the source file's shard has recorded the sharing.
    pub fn is_loan(&self) -> bool {
        !self.child.is_directory()
    }
}

/// A subset of all parent-child edges, selected by a hash, so that the edges can be compared in several
/// passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    of: u64,
    number: u64,
}

impl Share {
    pub const ALL: Share = Share { of: 1, number: 0 };

    /// Splits this subset of edges into smaller subsets that together contain the same edges.
    pub fn split(self) -> impl Iterator<Item = Share> {
        (0..SPLIT).map(move |n| Share { of: self.of * SPLIT, number: self.number + n * self.of })
    }

    fn has(self, check: u64) -> bool {
        check % self.of == self.number
    }
}

/// One cell of the invertible Bloom lookup table. It contains sums over the parent-child edges that hash to
/// it, each weighted by how often the edge was added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct EdgeSums {
    count: i64,
    parents: i128,
    children: i128,
    checks: u64,
}

impl EdgeSums {
    /// Returns the cell's edge, if the cell contains exactly one distinct edge.
    fn only(&self) -> Option<Difference> {
        if self.count == 0 {
            return None;
        }
        let count = i128::from(self.count);
        let id = |sum: i128| u64::try_from(sum / count).ok().filter(|_| sum % count == 0).map(InodeId);
        let parent = id(self.parents)?;
        let child = id(self.children)?;
        let checks = check(hash(parent, child)).wrapping_mul(self.count as u64);
        (checks == self.checks).then_some(Difference { parent, child, surplus: self.count })
    }
}

/// Finds, within one subset of the parent-child edges (a share), those on which the children's recorded
/// parents and the parents' directory entries disagree.
#[derive(Debug)]
pub struct Edges {
    share: Share,
    cells: Vec<EdgeSums>,
}

impl Edges {
    pub fn new(share: Share) -> Edges {
        Edges { share, cells: vec![EdgeSums::default(); 3 * THIRD] }
    }

    /// Records that the directory `child` stores `parent` as its parent (owner).
    pub fn owned(&mut self, parent: InodeId, child: InodeId) {
        self.add(parent, child, 1);
    }

    /// Records that a directory entry in `parent` points to the directory `child`.
    pub fn named(&mut self, parent: InodeId, child: InodeId) {
        self.add(parent, child, -1);
    }

    /// Records that, according to the shard of the source file `lender`, the file `borrower` shares its data.
    pub fn lent(&mut self, lender: InodeId, borrower: InodeId) {
        self.add(lender, borrower, 1);
    }

    /// Records that, according to the shard of the file `borrower`, that file shares data of the source file
    /// `lender`.
    pub fn borrowed(&mut self, lender: InodeId, borrower: InodeId) {
        self.add(lender, borrower, -1);
    }

    fn add(&mut self, parent: InodeId, child: InodeId, times: i64) {
        let hash = hash(parent, child);
        let check = check(hash);
        if !self.share.has(check) {
            return;
        }
        for place in places(hash) {
            let cell = &mut self.cells[place];
            cell.count += times;
            cell.parents += i128::from(parent.0) * i128::from(times);
            cell.children += i128::from(child.0) * i128::from(times);
            cell.checks = cell.checks.wrapping_add(check.wrapping_mul(times as u64));
        }
    }

    /// Returns the edges that only one side has reported, or that were reported too often. Returns `None` if
    /// there are too many to decode, in which case the comparison must be repeated on smaller subsets of the
    /// edges (shares).
    pub fn differences(mut self) -> Option<Vec<Difference>> {
        let mut found = Vec::new();
        let mut waiting = (0..self.cells.len()).collect::<Vec<_>>();
        while let Some(place) = waiting.pop() {
            let Some(difference) = self.cells[place].only() else { continue };
            let Difference { parent, child, surplus } = difference;
            self.add(parent, child, -surplus);
            waiting.extend(places(hash(parent, child)));
            found.push(difference);
        }
        self.cells.iter().all(|cell| *cell == EdgeSums::default()).then_some(found)
    }
}

/// Returns the indexes of the three cells of an edge.
fn places(hash: u64) -> [usize; 3] {
    [0_usize, 1, 2].map(|third| third * THIRD + (hash >> (20 * third)) as usize % THIRD)
}

fn hash(parent: InodeId, child: InodeId) -> u64 {
    mix(mix(parent.0) ^ child.0)
}

/// Returns a check value that distinguishes an edge from sums of other edges in the same cells.
fn check(hash: u64) -> u64 {
    mix(hash.wrapping_add(0x9e37_79b9_7f4a_7c15))
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014).
fn mix(n: u64) -> u64 {
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeType, ShardId};

    use super::*;

    fn directory(n: u64) -> InodeId {
        InodeId::new(InodeType::Directory, ShardId(n as u8), n)
    }

    /// Returns the parent of a directory in a tree where each directory has ten children.
    fn parent(n: u64) -> InodeId {
        directory(n / 10)
    }

    #[test]
    fn mismatched_directory_entries_are_found_among_a_million_matching_ones() {
        let mut edges = Edges::new(Share::ALL);
        for n in 1..1_000_000 {
            edges.owned(parent(n), directory(n));
        }
        for n in (1..1_000_000).rev().filter(|&n| n != 77) {
            edges.named(parent(n), directory(n));
        }
        // Add a name in the wrong directory, and two extra names in the right directory.
        edges.named(directory(5), directory(99));
        edges.named(parent(1000), directory(1000));
        edges.named(parent(1000), directory(1000));
        let mut differences = edges.differences().unwrap();
        differences.sort_by_key(|difference| difference.child.counter());
        let expected = [(parent(77), 77, 1), (directory(5), 99, -1), (parent(1000), 1000, -2)];
        let expected =
            expected.map(|(parent, n, surplus)| Difference { parent, child: directory(n), surplus });
        assert_eq!(differences, expected);
    }

    #[test]
    #[ignore = "in the full suite"]
    fn too_many_mismatches_for_one_table_are_found_partition_by_partition() {
        const COUNT: u64 = 400_000;
        let differences = |share| {
            let mut edges = Edges::new(share);
            (1..=COUNT).for_each(|n| edges.owned(parent(n), directory(n)));
            edges.differences()
        };
        assert_eq!(differences(Share::ALL), None);
        let found = Share::ALL.split().flat_map(|share| differences(share).unwrap());
        let mut found: Vec<u64> = found.map(|difference| difference.child.counter()).collect();
        found.sort_unstable();
        assert!(found.into_iter().eq(1..=COUNT));
        // A share can be split again.
        let some = Share::ALL.split().nth(3).unwrap();
        assert!((0..10_000).all(|n| some.has(n) == (some.split().filter(|part| part.has(n)).count() == 1)));
    }
}
