//! Decides which of the file versions that writers have marked for restriping are restriped (JA-13).
//!
//! A writer marks a version that may keep much more data alive than its own size. Later versions share that
//! version's data, so rewriting the last marked version of a file with plain spans makes the current version
//! independent of all earlier ones.

use std::collections::BTreeSet;

use eggs_proto::InodeId;

/// A file version that its writer has marked for restriping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    pub file: InodeId,
    /// Identifier shared by all versions of a file.
    pub identity: u64,
    /// Whether the version was replaced, deleted or purged.
    pub is_dead: bool,
    /// Whether other files share this version's data.
    pub is_lent: bool,
}

/// Returns the versions that are worth restriping. `marks` must be ordered oldest first.
pub fn worth_restriping(marks: &[Mark]) -> BTreeSet<InodeId> {
    let mut identities = BTreeSet::new();
    let mut worth = BTreeSet::new();
    for mark in marks.iter().rev() {
        let is_last = identities.insert(mark.identity);
        if !mark.is_dead || (is_last && mark.is_lent) {
            worth.insert(mark.file);
        }
    }
    worth
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_version_is_restriped_only_if_it_is_the_last_marked_and_its_data_is_shared() {
        // Identity, dead, lent.
        let marks = [(7, true, true), (8, false, false), (7, true, true), (9, true, true), (9, true, false)];
        let mark =
            |(file, (identity, is_dead, is_lent))| Mark { file: InodeId(file), identity, is_dead, is_lent };
        let marks = (0..).zip(marks).map(mark).collect::<Vec<_>>();
        assert_eq!(worth_restriping(&marks), [1, 2].map(InodeId).into());
    }
}
