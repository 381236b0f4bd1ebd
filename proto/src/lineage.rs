//! The ancestors of a directory, and the properties derived from them.
//!
//! A [`Lineage`] names the next directory that it needs, and its caller reads that directory from a shard or
//! from a cache. The caller also chooses which parent counts: the current one, the
//! [last one](pb::DirectoryPlaces::last_parent), or
//! [the parent at an instant](pb::DirectoryPlaces::parent_at).

use std::collections::BTreeSet;

use crate::pb::Policies;
use crate::{InodeId, Time, pb, policy};

#[derive(Debug, Clone)]
pub struct Lineage {
    /// The policies in force according to the directories added so far, without the defaults.
    pub policies: Policies,
    directories: Vec<InodeId>,
    passed: BTreeSet<InodeId>,
    names: Vec<Vec<u8>>,
    next: InodeId,
}

impl Lineage {
    pub fn of(directory: InodeId) -> Lineage {
        Lineage {
            policies: Policies::default(),
            directories: Vec::new(),
            passed: BTreeSet::new(),
            names: Vec::new(),
            next: directory,
        }
    }

    /// The directory to add next, up to and including the root.
    pub fn missing(&self) -> Option<InodeId> {
        // The root is its own parent, and a removed directory has none. Other directories can recur if their
        // ancestors are moved in the meantime.
        Some(self.next).filter(|next| !next.is_null() && !self.passed.contains(next))
    }

    /// Returns the directory to add next, for a query that needs neither the root, nor `top` and its
    /// ancestors.
    pub fn missing_below(&self, top: InodeId) -> Option<InodeId> {
        self.missing().filter(|&next| next != top && next != InodeId::ROOT)
    }

    /// Adds the ancestor that `missing` returned, given its parent, which is null if it has none.
    pub fn add(&mut self, parent: InodeId) {
        self.directories.push(self.next);
        self.passed.insert(self.next);
        self.next = parent;
    }

    /// Adds the ancestor that `missing` returned, together with the policies that are set on it.
    pub fn add_with(&mut self, own: &Policies, parent: InodeId) {
        self.policies = policy::inherit(std::mem::take(&mut self.policies), own);
        self.add(parent);
    }

    /// Adds the ancestor that `missing` returned, together with its name for [`Lineage::path`].
    pub fn add_named(&mut self, name: &[u8], parent: InodeId) {
        self.names.push(name.to_vec());
        self.add(parent);
    }

    /// Returns the directories that were added, the lowest first.
    pub fn directories(&self) -> &[InodeId] {
        &self.directories
    }

    /// The parent of the last directory that was added.
    pub fn end(&self) -> InodeId {
        self.next
    }

    /// Returns whether the lineage reaches the root. It does not if an ancestor was removed, or if moves have
    /// made it look like a loop.
    pub fn reaches_root(&self) -> bool {
        self.reaches(InodeId::ROOT)
    }

    /// Returns whether the directory is `top` or below it. Returns `None` if the lineage breaks off before
    /// that is known, in which case a guard must refuse.
    pub fn is_within(&self, top: InodeId) -> Option<bool> {
        let is_within = self.reaches(top);
        (is_within || self.reaches_root()).then_some(is_within)
    }

    /// The path below [`Lineage::end`], with a slash before each name.
    pub fn path(&self) -> Vec<u8> {
        self.names.iter().rev().flat_map(|name| b"/".iter().chain(name)).copied().collect()
    }

    fn reaches(&self, directory: InodeId) -> bool {
        !directory.is_null() && (self.next == directory || self.passed.contains(&directory))
    }
}

impl pb::DirectoryPlaces {
    /// Returns the directory's parent, or its parent at the time it was removed. Returns null if that is not
    /// known.
    pub fn last_parent(&self) -> InodeId {
        let left = self.was_in.iter().max_by_key(|former| former.until).filter(|_| self.owner == 0);
        InodeId(left.map_or(self.owner, |former| former.directory))
    }

    /// Returns the directory's parent at an instant.
    pub fn parent_at(&self, at: Time) -> InodeId {
        let left = self.was_in.iter().find(|former| former.until > at.0);
        InodeId(left.map_or(self.owner, |former| former.directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{InodeType, ShardId};

    fn directory(number: u64) -> InodeId {
        InodeId::new(InodeType::Directory, ShardId(3), number)
    }

    #[test]
    fn lineage_of_any_depth_reports_whether_it_is_complete() {
        for depth in [2, 20_000] {
            for (case, end) in
                [("living", InodeId::ROOT), ("removed", InodeId::NULL), ("moved into a loop", directory(1))]
            {
                let mut lineage = Lineage::of(directory(1));
                for number in 1..=depth {
                    assert_eq!(lineage.missing_below(InodeId::ROOT), Some(directory(number)));
                    let (name, parent) =
                        if number == depth { (b"t", end) } else { (b"d", directory(number + 1)) };
                    lineage.add_named(name, parent);
                }
                let is_whole = end == InodeId::ROOT;
                assert_eq!(lineage.missing(), is_whole.then_some(InodeId::ROOT), "{case}");
                assert_eq!(lineage.is_within(directory(depth)), Some(true), "{case}");
                for other in [directory(depth + 1), InodeId::NULL] {
                    assert_eq!(lineage.is_within(other), is_whole.then_some(false), "{case}");
                }
                assert_eq!(lineage.path(), format!("/t{}", "/d".repeat(depth as usize - 1)).as_bytes());
            }
        }
    }
}
