//! Finds the entry that an inode had before it was moved or undeleted.
//!
//! Usually that is a deleted entry, and one listing finds it. However, a move between shards is acknowledged
//! before its old name is removed, so the file can be deleted and purged while the old name is still among
//! the directory's current entries (the living map). The old name counts as deleted even then.

use eggs_proto::InodeId;
use eggs_proto::pb::{DeadEntry, Entry, List, ListReply};

use super::older_name;

/// State machine that searches for an inode's previous entry. The caller sends each
/// [`request`](Self::request) and passes the reply to [`answer`](Self::answer).
#[derive(Debug)]
pub struct OlderSearch {
    wanted: DeadEntry,
    /// Creation time of the newer entry. The result must be older, or following the chain of names might
    /// never end.
    before: u64,
    step: OlderSearchStep,
    found: Option<Entry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OlderSearchStep {
    Dead,
    Living,
    /// List the deleted entries again, because the old name may have been deleted between the first listing
    /// of deleted entries and the listing of current entries.
    DeadAgain,
    Done,
}

impl OlderSearch {
    /// Starts a search. Returns `None` if `entry` is the first name of its inode.
    pub fn new(entry: &Entry) -> Option<OlderSearch> {
        Some(OlderSearch {
            wanted: older_name(entry)?,
            before: entry.created_at,
            step: OlderSearchStep::Dead,
            found: None,
        })
    }

    pub fn request(&self) -> Option<List> {
        let DeadEntry { directory, name, died_at, .. } = self.wanted.clone();
        let one = List { directory, limit: 1, goes_on: true, ..List::default() };
        match self.step {
            OlderSearchStep::Dead | OlderSearchStep::DeadAgain => {
                Some(List { dead: true, after_name: name, after_died_at: died_at.saturating_sub(1), ..one })
            }
            OlderSearchStep::Living => Some(List { prefix: name, ..one }),
            OlderSearchStep::Done => None,
        }
    }

    /// Handles the reply to the last request. For a directory that was purged, pass an empty reply.
    pub fn answer(&mut self, reply: ListReply) {
        let DeadEntry { name, died_at, target, .. } = &self.wanted;
        let is_it = |entry: &Entry| {
            let has_ended = entry.died_at == *died_at || entry.locked_by != 0;
            has_ended && entry.name == name && entry.target == *target && entry.created_at < self.before
        };
        self.found = reply.entries.into_iter().find(is_it).map(|entry| Entry { died_at: *died_at, ..entry });
        self.step = match (self.step, &self.found) {
            (OlderSearchStep::Dead, None) if reply.may_lack_moves => OlderSearchStep::Living,
            (OlderSearchStep::Living, None) => OlderSearchStep::DeadAgain,
            _ => OlderSearchStep::Done,
        };
    }

    /// Returns the directory and the entry that was found, or `None` if the entry was purged or collected.
    pub fn finish(self) -> Option<(InodeId, Entry)> {
        Some((InodeId(self.wanted.directory), self.found?))
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::OtherName;

    use super::*;

    #[test]
    fn old_name_is_found_regardless_of_when_the_move_completes() {
        let came_from = Some(OtherName { directory: 1, name: "old".into(), died_at: 0 });
        let moved = Entry { target: 7, created_at: 20, came_from, ..Entry::default() };
        let old = Entry { name: "old".into(), target: 7, created_at: 10, ..Entry::default() };
        for (dies_after, requests) in [(0, 1), (1, 3), (2, 2)] {
            let mut search = OlderSearch::new(&moved).unwrap();
            let mut asked = 0;
            while let Some(list) = search.request() {
                let is_dead = asked >= dies_after;
                let entry =
                    Entry { died_at: 20 * u64::from(is_dead), locked_by: (!is_dead).into(), ..old.clone() };
                let entries = Vec::from_iter((list.dead == is_dead).then_some(entry));
                search.answer(ListReply { entries, may_lack_moves: !is_dead, ..ListReply::default() });
                asked += 1;
            }
            assert_eq!((search.finish().unwrap().1.died_at, asked), (20, requests));
        }
    }
}
