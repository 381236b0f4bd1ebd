//! Decides whether an exported tree is in a state that its bucket should get (TI-4).
//!
//! `rm -r` in a mount removes a tree name by name, and nothing announces that the top will go, too. `undelete` brings the top back first.
//! A round in the middle of either would delete objects of a directory that was only lost. So a round waits while one may be running.
//!
//! A copy of a cluster has the exports of its original, and must leave their buckets alone.

use std::time::Duration;

use eggs_proto::pb::{self, StoreBirthmark};

/// The time over which a tree that has just changed is watched.
pub const WATCHED_FOR: Duration = Duration::from_secs(2);
/// A tree may shrink for days, as a queue does. Its new files wait no longer than this.
pub const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The longest time over which a tree is watched after a deletion.
const WATCHED_FOR_MAX: Duration = Duration::from_secs(60);

/// How long a tree is watched whose last deletion was `since_deletion` ago. A removal pauses while a shard elects a leader, so it
/// gets a quarter of the `interval` between rounds to continue.
pub fn watched_for(interval: Duration, since_deletion: Duration) -> Duration {
    let longest_pause = (interval / 4).clamp(WATCHED_FOR, WATCHED_FOR_MAX);
    if since_deletion < longest_pause { longest_pause } else { WATCHED_FOR }
}

/// The totals of a tree.
#[derive(Debug, Clone, Copy)]
pub struct Entries {
    pub living: u64,
    pub deleted: u64,
}

/// Whether the tree may be half removed or half undeleted, judging by its totals before and after [`watched_for`].
pub fn is_in_transition(before: Entries, after: Entries) -> bool {
    let shrinks = after.living < before.living;
    let comes_back = after.living > before.living && after.deleted < before.deleted;
    shrinks || comes_back
}

/// Whether an export belongs to another copy of the cluster. `ours` are the birthmarks of this registry.
///
/// A copy has the same stores with other birthmarks. New hosts have new stores, so all hosts may be replaced between two rounds.
pub fn is_foreign(export: &pb::Export, ours: &[StoreBirthmark]) -> bool {
    if ours.iter().any(|mark| export.owner.contains(mark)) {
        return false;
    }
    let is_copied = |mark: &StoreBirthmark| export.owner.iter().any(|listed| listed.store == mark.store);
    ours.iter().any(is_copied) || export.outcome() == pb::ExportOutcome::Foreign
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recent_deletion_is_watched_for_a_part_of_the_interval() {
        for (interval, since_deletion, expected) in [(60, 5, 15), (60, 15, 2), (1, 0, 2), (86_400, 5, 60)] {
            let watched = watched_for(Duration::from_secs(interval), Duration::from_secs(since_deletion));
            assert_eq!(watched.as_secs(), expected, "{interval} s, {since_deletion} s");
        }
    }

    #[test]
    fn an_export_follows_replaced_hosts_and_excludes_copies() {
        use pb::ExportOutcome::{Finished, Foreign};
        let mark = |store, birthmark| StoreBirthmark { store, birthmark };
        let owner = vec![mark(1, 10), mark(2, 20)];
        assert!(!is_foreign(&pb::Export::default(), &owner));
        for (case, ours, outcome, expected) in [
            ("one directory was copied", [mark(1, 11), mark(2, 20)], Finished, false),
            ("the other store has reported late", [mark(1, 11), mark(2, 20)], Foreign, false),
            ("new hosts", [mark(3, 30), mark(4, 40)], Finished, false),
            ("a copy", [mark(1, 11), mark(2, 21)], Finished, true),
            ("a copy with new hosts", [mark(3, 30), mark(4, 40)], Foreign, true),
        ] {
            let export = pb::Export { owner: owner.clone(), outcome: outcome.into(), ..Default::default() };
            assert_eq!(is_foreign(&export, &ours), expected, "{case}");
        }
    }

    #[test]
    fn only_removals_and_undeletions_hold_a_round_up() {
        let cases = [
            ("removal", 5, 15, true),
            ("removal without history", 5, 10, true),
            ("undeletion", 15, 5, true),
            ("new files", 15, 10, false),
            ("new versions", 10, 15, false),
            ("garbage collection", 10, 5, false),
        ];
        for (case, living, deleted, waits) in cases {
            let before = Entries { living: 10, deleted: 10 };
            assert_eq!(is_in_transition(before, Entries { living, deleted }), waits, "{case}");
        }
    }
}
