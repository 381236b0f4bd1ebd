//! Names that were recently created, removed or renamed through this mount.
//!
//! The cluster's answer about such a name may be stale if it was requested before the change.

use std::collections::{BTreeMap, VecDeque};

use crate::request::NameInDir;

/// Number of recent changes that are remembered. For a request sent before the oldest of them, every name
/// counts as changed.
const CHANGES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct RecentNames {
    /// Each changed name, with the mount's change counter at its latest change.
    names: BTreeMap<NameInDir, u64>,
    order: VecDeque<(u64, NameInDir)>,
    /// The change counter of the latest change that has been dropped from this record.
    forgotten: u64,
}

impl RecentNames {
    pub fn note(&mut self, change: u64, place: NameInDir) {
        self.names.insert(place.clone(), change);
        self.order.push_back((change, place));
        if self.order.len() > CHANGES_MAX
            && let Some((change, place)) = self.order.pop_front()
        {
            self.forgotten = change;
            if self.names.get(&place) == Some(&change) {
                self.names.remove(&place);
            }
        }
    }

    /// Returns whether a name is unchanged since a request was sent, when the change counter was `asked`.
    pub fn is_as_asked(&self, place: &NameInDir, asked: u64) -> bool {
        asked >= self.forgotten && self.names.get(place).is_none_or(|&change| change <= asked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::InodeId;

    #[test]
    fn names_count_as_changed_once_the_record_overflows() {
        let place = |n: u64| NameInDir { directory: InodeId::ROOT, name: n.to_string().into() };
        let mut recent = RecentNames::default();
        recent.note(1, place(1));
        assert!(recent.is_as_asked(&place(1), 1) && !recent.is_as_asked(&place(1), 0));
        assert!(recent.is_as_asked(&place(2), 0));
        (2..=CHANGES_MAX as u64 + 1).for_each(|n| recent.note(n, place(n)));
        assert!(
            recent.is_as_asked(&place(1), 1) && !recent.is_as_asked(&place(0), 0),
            "change 1 is forgotten"
        );
        assert_eq!(recent.names.len(), CHANGES_MAX);
    }
}
