//! Determines which directories lead up to the root, by following the owner (parent) that each directory
//! records.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::InodeId;

/// The place at which the chain of a directory's ancestors ends: at the root, or somewhere that prevents
/// reaching the root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Root,
    /// The chain ends at a directory that is deleted or lost.
    Nowhere,
    /// The chain forms a cycle.
    Round,
    /// The chain ends at this directory, whose parent (owner) is not known yet.
    Unknown(InodeId),
}

/// The known owners (parents) of directories.
#[derive(Debug, Default)]
pub struct Ancestry {
    /// Maps each known directory to one of its ancestors, initially its parent (owner). Every lookup
    /// compresses the paths that it follows, so that long chains are rarely walked.
    above: BTreeMap<InodeId, InodeId>,
    /// Directories whose recorded parent (owner) is one of their own descendants.
    round: BTreeSet<InodeId>,
}

impl Ancestry {
    /// Creates an ancestry that knows only the `lost` directories. No directory entry points to those
    /// directories, regardless of which parent they record.
    pub fn new(lost: &BTreeSet<InodeId>) -> Ancestry {
        let above = lost.iter().map(|&directory| (directory, InodeId::NULL)).collect();
        Ancestry { above, round: BTreeSet::new() }
    }

    /// Returns the number of known directories.
    pub fn known(&self) -> usize {
        self.above.len()
    }

    /// Records the parent (`owner`) of a directory. `None` means that the directory no longer exists. Only
    /// the first report for each directory counts.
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

// Alias for the type name of 0.2.0.
#[doc(hidden)]
pub use self::Ancestry as Ways;

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: u64 = 100_000;

    /// Builds a chain in which each directory is owned by the previous one, and the first by `owner`.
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
    fn chain_ends_at_root_or_deleted_directory() {
        let mut ways = chain(Some(InodeId::ROOT), &[]);
        assert!((1..=LENGTH).all(|n| ways.end(InodeId(n)) == End::Root));
        assert_eq!((ways.end(InodeId::ROOT), ways.known() as u64), (End::Root, LENGTH));
        // A later report for a directory that was moved in the meantime is ignored.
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
    fn descendants_of_a_lost_directory_are_lost() {
        let mut ways = chain(Some(InodeId::ROOT), &[LENGTH / 2]);
        let lost = |n| if n < LENGTH / 2 { End::Root } else { End::Nowhere };
        assert!((1..=LENGTH).all(|n| ways.end(InodeId(n)) == lost(n)));
    }
}
