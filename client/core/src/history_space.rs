//! Decides how much space removing a set of deleted files would free (ADR 0096).
//!
//! A file stores only its own spans, and may borrow the rest of its contents from other files, its lenders. The
//! spans of a lender are freed only once the lender and all of its borrowers have been removed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use eggs_proto::{InodeId, pb};

/// Returns whether a file borrows or lends data. Removing any other file frees exactly its own spans.
pub fn is_shared(file: &pb::FileSharing) -> bool {
    file.borrowers > 0 || !file.lenders.is_empty()
}

/// Deleted files that share data, and the nameless files that they keep alive.
///
/// A label `T` describes the conditions under which a file is removed, for example the directory whose purge
/// would remove it.
#[derive(Debug)]
pub struct SharedHistory<T> {
    files: BTreeMap<u64, SharedFile<T>>,
    /// The lenders that have been seen, each with its number of borrowers when it was looked up.
    seen_lenders: BTreeMap<u64, u64>,
    /// The lenders that the caller has yet to look up.
    unknown_lenders: Vec<u64>,
}

#[derive(Debug)]
struct SharedFile<T> {
    sharing: pb::FileSharing,
    /// `None` for a file that disappears by itself once it has no borrowers.
    label: Option<T>,
}

impl<T> Default for SharedHistory<T> {
    fn default() -> SharedHistory<T> {
        SharedHistory { files: BTreeMap::new(), seen_lenders: BTreeMap::new(), unknown_lenders: Vec::new() }
    }
}

impl<T: Copy> SharedHistory<T> {
    /// Returns the number of files and lenders that are held in memory.
    pub fn weight(&self) -> usize {
        self.files.len() + self.seen_lenders.len()
    }

    /// Adds a file that would be removed. A file without a label disappears by itself, so its space counts only
    /// if labelled files borrow from it.
    pub fn add(&mut self, mut sharing: pb::FileSharing, label: Option<T>) {
        // A purge may have removed some borrowers since the lookup, and those are in `files` too.
        sharing.borrowers = sharing.borrowers.max(self.seen_lenders.get(&sharing.file).copied().unwrap_or(0));
        self.note_lenders(&sharing);
        self.files.insert(sharing.file, SharedFile { sharing, label });
    }

    /// Makes [`SharedHistory::take_unknown_lenders`] return the lenders of a file that is not added yet.
    pub fn note_lenders(&mut self, sharing: &pb::FileSharing) {
        for &lender in &sharing.lenders {
            if let Entry::Vacant(unseen) = self.seen_lenders.entry(lender) {
                unseen.insert(0);
                self.unknown_lenders.push(lender);
            }
        }
    }

    /// Returns the lenders that the caller must look up and pass to [`SharedHistory::add_lenders`].
    pub fn take_unknown_lenders(&mut self) -> Vec<InodeId> {
        let unknown = std::mem::take(&mut self.unknown_lenders).into_iter();
        unknown.filter(|lender| !self.files.contains_key(lender)).map(InodeId).collect()
    }

    /// Adds the nameless files among `lenders`. The others are kept by a name.
    pub fn add_lenders(&mut self, lenders: Vec<pb::FileSharing>) {
        for lender in lenders {
            self.seen_lenders.insert(lender.file, lender.borrowers);
            if lender.nameless && !self.files.contains_key(&lender.file) {
                self.add(lender, None);
            }
        }
    }

    /// Returns all files, each with its label.
    pub fn files(&self) -> impl Iterator<Item = (&pb::FileSharing, Option<T>)> {
        self.files.values().map(|file| (&file.sharing, file.label))
    }

    /// Calls `freed` for each file whose spans would be freed. Its label is the `join` of the labels of the file
    /// and of all files that borrow from it, directly or indirectly, because all of those must be removed.
    pub fn resolve(mut self, mut join: impl FnMut(T, T) -> T, mut freed: impl FnMut(&pb::FileSharing, T)) {
        let unborrowed = self.files.values().filter(|file| file.sharing.borrowers == 0);
        let mut ready: Vec<u64> = unborrowed.map(|file| file.sharing.file).collect();
        while let Some(id) = ready.pop() {
            let Some(SharedFile { sharing, label }) = self.files.remove(&id) else { continue };
            for id in &sharing.lenders {
                let Some(lender) = self.files.get_mut(id) else { continue };
                lender.label = lender.label.into_iter().chain(label).reduce(&mut join);
                lender.sharing.borrowers = lender.sharing.borrowers.saturating_sub(1);
                if lender.sharing.borrowers == 0 {
                    ready.push(*id);
                }
            }
            if let Some(label) = label {
                freed(&sharing, label);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Fate {
        Living,
        DeletedAt(u8),
        Nameless,
    }

    /// Builds files in which file `n` borrows from the earlier files whose bits are set.
    fn sharing(files: &[(Fate, u16)]) -> Vec<pb::FileSharing> {
        let borrows =
            |borrower: usize, lender: usize| lender < borrower && files[borrower].1 >> lender & 1 == 1;
        let file = |n: usize| pb::FileSharing {
            file: n as u64 + 1,
            own_size: 1 << n,
            borrowers: (0..files.len()).filter(|&other| borrows(other, n)).count() as u64,
            lenders: (0..files.len()).filter(|&other| borrows(n, other)).map(|n| n as u64 + 1).collect(),
            nameless: files[n].0 == Fate::Nameless,
        };
        (0..files.len()).map(file).collect()
    }

    /// Returns the bytes that stay stored after the files deleted up to `until` have been removed.
    fn stored(files: &[(Fate, u16)], until: Option<u8>) -> u64 {
        let mut kept = 0;
        for (n, &(fate, lenders)) in files.iter().enumerate().rev() {
            let has_name = match fate {
                Fate::Living => true,
                Fate::DeletedAt(at) => Some(at) > until,
                Fate::Nameless => false,
            };
            if has_name || kept >> n & 1 == 1 {
                kept |= 1 << n | u64::from(lenders) & ((1 << n) - 1);
            }
        }
        kept
    }

    proptest! {
        #[test]
        fn freed_space_matches_what_is_no_longer_reachable(
            files in prop::collection::vec(
                (
                    prop_oneof![Just(Fate::Living), Just(Fate::Nameless), (0..4u8).prop_map(Fate::DeletedAt)],
                    (any::<u16>(), any::<u16>()).prop_map(|(one, other)| one & other),
                ),
                0..12,
            ),
            until in 0..4u8,
        ) {
            // A nameless file exists only while a file with a name needs it.
            let exists = stored(&files, None);
            let files: Vec<_> =
                (0..).zip(files).map(|(n, (fate, lenders))| (fate, lenders * u16::from(exists >> n & 1 == 1))).collect();
            let all = sharing(&files);
            let mut history = SharedHistory::default();
            for (file, (fate, _)) in all.iter().zip(&files) {
                if let Fate::DeletedAt(at) = fate {
                    history.add(file.clone(), Some(*at));
                }
            }
            while let unknown = history.take_unknown_lenders() && !unknown.is_empty() {
                history.add_lenders(unknown.iter().map(|id| all[id.0 as usize - 1].clone()).collect());
            }
            let mut freed = 0;
            history.resolve(u8::max, |file, at| freed += if at <= until { file.own_size } else { 0 });
            prop_assert_eq!(freed, exists - stored(&files, Some(until)));
        }
    }
}
