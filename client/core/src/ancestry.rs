//! Finds out which directories lead up to the root, by the owner that each of them names.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::InodeId;

/// Where the way up from a directory ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Root,
    /// At a directory that is gone or lost.
    Nowhere,
    /// It leads back to a directory that is on it.
    Round,
    /// At this directory, whose owner is not known yet.
    Unknown(InodeId),
}

/// Owners of directories.
#[derive(Debug, Default)]
pub struct Ancestry {
    /// For each known directory one that is above it: at first its owner. Every look shortens the ways it takes, so that long ones are
    /// walked seldom.
    above: BTreeMap<InodeId, InodeId>,
    /// Directories whose owner is below them.
    round: BTreeSet<InodeId>,
}

impl Ancestry {
    /// Nothing is known but that these directories are lost: no name leads to them, whatever owner they name.
    pub fn new(lost: &BTreeSet<InodeId>) -> Ancestry {
        let above = lost.iter().map(|&directory| (directory, InodeId::NULL)).collect();
        Ancestry { above, round: BTreeSet::new() }
    }

    /// How many directories are known.
    pub fn known(&self) -> usize {
        self.above.len()
    }

    /// `None`: the directory is gone. What was learned of a directory first counts.
    pub fn learn(&mut self, directory: InodeId, owner: Option<InodeId>) {
        if self.end(directory) != End::Unknown(directory) {
            return;
        }
        let owner = owner.unwrap_or(InodeId::NULL);
        if self.top(owner) == directory {
            self.round.insert(directory);
        } else {
            self.above.insert(directory, owner);
        }
    }

    pub fn end(&mut self, directory: InodeId) -> End {
        match self.top(directory) {
            InodeId::ROOT => End::Root,
            InodeId::NULL => End::Nowhere,
            top if self.round.contains(&top) => End::Round,
            top => End::Unknown(top),
        }
    }

    fn top(&mut self, directory: InodeId) -> InodeId {
        let mut at = directory;
        while let Some(&above) = self.above.get(&at) {
            if let Some(&further) = self.above.get(&above) {
                self.above.insert(at, further);
            }
            at = above;
        }
        at
    }
}

// The name of 0.2.0.
#[doc(hidden)]
pub use self::Ancestry as Ways;

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: u64 = 100_000;

    /// Each directory is in the one before it, up to one that is in `owner`.
    fn chain(owner: Option<InodeId>, lost: &[u64]) -> Ancestry {
        let mut ways = Ancestry::new(&lost.iter().copied().map(InodeId).collect());
        for n in (2..=LENGTH).rev() {
            ways.learn(InodeId(n), Some(InodeId(n - 1)));
        }
        assert_eq!(ways.end(InodeId(LENGTH / 3)), End::Unknown(InodeId(1)));
        ways.learn(InodeId(1), owner);
        ways
    }

    #[test]
    fn a_way_ends_at_the_root_or_at_a_directory_that_is_gone() {
        let mut ways = chain(Some(InodeId::ROOT), &[]);
        assert!((1..=LENGTH).all(|n| ways.end(InodeId(n)) == End::Root));
        assert_eq!((ways.end(InodeId::ROOT), ways.known() as u64), (End::Root, LENGTH));
        // It was moved meanwhile.
        ways.learn(InodeId(7), Some(InodeId(LENGTH)));
        assert_eq!(ways.end(InodeId(LENGTH)), End::Root);
        assert_eq!(chain(None, &[]).end(InodeId(LENGTH)), End::Nowhere);
    }

    #[test]
    fn directories_in_a_loop_or_below_it_do_not_lead_to_the_root() {
        let mut ways = chain(Some(InodeId(LENGTH / 2)), &[]);
        assert!((1..=LENGTH).all(|n| ways.end(InodeId(n)) == End::Round));
        ways.learn(InodeId(LENGTH + 1), Some(InodeId(LENGTH + 1)));
        assert_eq!(ways.end(InodeId(LENGTH + 1)), End::Round);
    }

    #[test]
    fn what_is_below_a_lost_directory_is_lost() {
        let mut ways = chain(Some(InodeId::ROOT), &[LENGTH / 2]);
        let lost = |n| if n < LENGTH / 2 { End::Root } else { End::Nowhere };
        assert!((1..=LENGTH).all(|n| ways.end(InodeId(n)) == lost(n)));
    }
}
