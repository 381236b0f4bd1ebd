//! The order in which the collector visits directories, so that a deleted tree is removed in one round
//! (GC-11).
//!
//! The name of a deleted directory can be removed only when that directory contains no more deleted entries
//! (GC-7). When a visit finds such a name due for removal, the collector therefore visits that directory
//! next, regardless of when its own visit was scheduled. If that visit empties the directory, the collector
//! visits the parent again. Several visits may be in progress at the same time.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::InodeId;

/// Maximum number of remembered directories (JA-5). Others wait for their own visits.
const DIRECTORIES_MAX: usize = 1 << 18;
/// Maximum number of deleted directories that one visit reports.
const FILLED_MAX: usize = 1 << 16;

/// The entries that remain after a visit to a directory.
#[derive(Debug, Default)]
pub struct Left {
    /// Whether the visit removed all deleted entries of the directory.
    pub is_empty: bool,
    filled: BTreeSet<InodeId>,
}

impl Left {
    /// Records that the name of a deleted directory is due for removal, but remains because that directory
    /// still contains deleted entries.
    pub fn filled(&mut self, directory: InodeId) {
        if self.filled.len() < FILLED_MAX {
            self.filled.insert(directory);
        }
    }
}

#[derive(Debug, Default)]
struct DescentNode {
    /// The directory that contains this directory's name, once a visit has reported it.
    parent: Option<InodeId>,
    /// The child directories.
    children: Vec<InodeId>,
    /// Number of child directories that the collector has not finished.
    waits_for: usize,
    /// Whether a child has become empty since the last visit.
    looks_again: bool,
    /// Whether the directory is empty, or `None` until the collector has finished with it.
    done: Option<bool>,
}

/// The directories that the collector visits in one round, and their order.
#[derive(Debug)]
pub struct Descent {
    nodes: BTreeMap<InodeId, DescentNode>,
    /// The directories that are ready to be visited, as a stack, so that one tree is finished before another
    /// is started.
    ready: Vec<InodeId>,
}

impl Descent {
    /// Starts a collection round that visits these directories in the given order.
    pub fn new(directories: impl IntoIterator<Item = InodeId>) -> Descent {
        let mut nodes = BTreeMap::new();
        let is_new = |directory: &InodeId| nodes.insert(*directory, DescentNode::default()).is_none();
        let mut ready: Vec<InodeId> = directories.into_iter().filter(is_new).collect();
        ready.reverse();
        Descent { nodes, ready }
    }

    /// Returns the next directory to visit, or `None` if none is ready. Finishing a visit may make one ready.
    pub fn take(&mut self) -> Option<InodeId> {
        self.ready.pop()
    }

    /// Returns the directories that come next, as far as they are known.
    pub fn upcoming(&self) -> impl Iterator<Item = InodeId> {
        self.ready.iter().rev().copied()
    }

    /// Records a finished visit. If the visit failed, `left` is the default value.
    pub fn looked(&mut self, directory: InodeId, left: Left) {
        let Some(node) = self.nodes.get_mut(&directory) else { return };
        // Remember the children that are still there, so that they are not revisited forever.
        let (mut children, gone): (Vec<_>, Vec<_>) =
            std::mem::take(&mut node.children).into_iter().partition(|child| left.filled.contains(child));
        self.forget(gone);
        let mut waits_for = 0;
        let mut looks_again = false;
        for child in left.filled {
            let has_room = self.nodes.len() < DIRECTORIES_MAX;
            let node = match self.nodes.entry(child) {
                Entry::Occupied(known) if known.get().parent.is_none() => known.into_mut(),
                Entry::Vacant(new) if has_room => {
                    self.ready.push(child);
                    new.insert(DescentNode::default())
                }
                _ => continue,
            };
            node.parent = Some(directory);
            children.push(child);
            waits_for += usize::from(node.done.is_none());
            // The child's visit ran concurrently with this one.
            looks_again |= node.done == Some(true);
        }
        if let Some(node) = self.nodes.get_mut(&directory) {
            *node = DescentNode { parent: node.parent, children, waits_for, looks_again, done: None };
        }
        self.settle(directory, left.is_empty);
    }

    /// Schedules another visit to a directory that has no pending children, or marks it as done. Its parent
    /// may then have no pending children either.
    fn settle(&mut self, mut directory: InodeId, mut is_empty: bool) {
        while let Some(node) = self.nodes.get_mut(&directory).filter(|node| node.waits_for == 0) {
            if node.looks_again {
                return self.ready.push(directory);
            }
            node.done = Some(is_empty);
            let parent = node.parent;
            let children = std::mem::take(&mut node.children);
            self.forget(children);
            let Some((parent, node)) = parent.and_then(|id| Some((id, self.nodes.get_mut(&id)?))) else {
                return;
            };
            node.waits_for -= 1;
            node.looks_again |= is_empty;
            (directory, is_empty) = (parent, false);
        }
    }

    fn forget(&mut self, directories: Vec<InodeId>) {
        for directory in directories {
            self.nodes.remove(&directory);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// A model of deleted directories, each with the names of its subdirectories. The entries of `kept`
    /// directories cannot all be removed.
    struct DeletedTreeModel {
        names: BTreeMap<InodeId, Vec<InodeId>>,
        /// Directories that have dead files.
        files: BTreeSet<InodeId>,
        kept: BTreeSet<InodeId>,
    }

    impl DeletedTreeModel {
        /// Directory n + 1 is in `parents[n]`, and all have files.
        fn new(parents: &[usize], kept: BTreeSet<InodeId>) -> DeletedTreeModel {
            let mut names = BTreeMap::<_, Vec<_>>::new();
            for (child, &parent) in (1..).zip(parents) {
                names.entry(InodeId(parent as u64)).or_default().push(InodeId(child));
            }
            DeletedTreeModel { names, files: (0..=parents.len() as u64).map(InodeId).collect(), kept }
        }

        fn is_empty(&self, directory: InodeId) -> bool {
            !self.files.contains(&directory) && self.names.get(&directory).is_none_or(Vec::is_empty)
        }

        fn look(&mut self, directory: InodeId) -> Left {
            let mut names = self.names.remove(&directory).unwrap_or_default();
            names.retain(|&child| !self.is_empty(child));
            let filled = names.iter().copied().take(FILLED_MAX).collect();
            self.names.insert(directory, names);
            if !self.kept.contains(&directory) {
                self.files.remove(&directory);
            }
            Left { is_empty: self.is_empty(directory), filled }
        }

        /// Runs a round with up to four concurrent visits, where `order` chooses which one finishes next.
        /// Returns the number of visits.
        fn round(&mut self, due: Vec<InodeId>, order: &[Index]) -> usize {
            let mut descent = Descent::new(due);
            let mut under_way = Vec::new();
            for looks in 0.. {
                while under_way.len() < 4
                    && let Some(directory) = descent.take()
                {
                    under_way.push((directory, self.look(directory)));
                }
                if under_way.is_empty() {
                    return looks;
                }
                let ends = order.get(looks).map_or(0, |index| index.index(under_way.len()));
                let (directory, left) = under_way.remove(ends);
                descent.looked(directory, left);
            }
            unreachable!()
        }
    }

    #[test]
    fn deep_and_wide_trees_are_removed_in_one_round() {
        let deep: Vec<usize> = (0..20_000).collect();
        for parents in [deep, vec![0; FILLED_MAX + 10]] {
            let mut trees = DeletedTreeModel::new(&parents, BTreeSet::new());
            assert!(trees.round(vec![InodeId(0)], &[]) <= 2 * parents.len() + 1);
            assert!(trees.is_empty(InodeId(0)));
        }
    }

    /// Visits at different times can see such a cycle, if users undelete and move directories in between.
    #[test]
    fn round_terminates_despite_an_apparent_directory_cycle() {
        let mut trees = DeletedTreeModel::new(&[0, 1], BTreeSet::new());
        trees.names.insert(InodeId(2), vec![InodeId(0)]);
        assert_eq!(trees.round(vec![InodeId(0)], &[]), 3);
    }

    proptest! {
        /// GC-11: whichever directories are due besides the top, no name of an empty directory remains, and
        /// the round finishes quickly.
        #[test]
        fn only_paths_to_kept_entries_remain(
            parents in prop::collection::vec(any::<Index>(), 1..40),
            kept in prop::collection::btree_set(0u64..40, 0..3),
            due in prop::collection::vec(any::<Index>(), 0..30),
            order in prop::collection::vec(any::<Index>(), 80),
        ) {
            let parents: Vec<usize> = (1..).zip(parents).map(|(before, parent)| parent.index(before)).collect();
            let mut trees = DeletedTreeModel::new(&parents, kept.into_iter().map(InodeId).collect());
            let due = due.iter().map(|due| InodeId(due.index(parents.len() + 1) as u64));
            let looks = trees.round(due.chain([InodeId(0)]).collect(), &order);
            prop_assert!(trees.files.is_subset(&trees.kept));
            prop_assert!(trees.names.values().flatten().all(|&child| !trees.is_empty(child)));
            prop_assert!(looks <= 3 * (parents.len() + 1));
        }
    }
}
