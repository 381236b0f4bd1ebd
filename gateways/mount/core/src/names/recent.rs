//! The names that were made, removed or renamed through this mount a moment ago.
//!
//! What the cluster said of such a name may be older than the change, if it was asked before.

use std::collections::{BTreeMap, VecDeque};

use crate::request::NameInDir;

/// Of more changes, the last ones are remembered. Every name counts as changed for what was asked before
/// them.
const CHANGES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct RecentNames {
    /// With the number of the change.
    names: BTreeMap<NameInDir, u64>,
    order: VecDeque<(u64, NameInDir)>,
    /// The last change that is not remembered any more.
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

    /// Whether a name was not changed since a question was asked, `asked` changes after the beginning.
    pub fn is_as_asked(&self, place: &NameInDir, asked: u64) -> bool {
        asked >= self.forgotten && self.names.get(place).is_none_or(|&change| change <= asked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::InodeId;

    #[test]
    fn changes_are_known_or_assumed() {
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
