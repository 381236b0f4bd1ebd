//! Decides whether an exported tree is in a state that should be copied to its bucket (TI-4).
//!
//! `rm -r` in a mount removes a tree name by name, with no sign that the top directory will be removed too.
//! `undelete` restores the top directory first. An export round in the middle of either would delete the
//! bucket's objects for a directory that may only be missing temporarily. A round therefore waits while one
//! of these may be running.
//!
//! A copy of a cluster has the exports of its original, and must leave their buckets alone.
//!
//! Each export has one janitor. An upload cannot be fenced, so handover between janitors is based on time
//! (TI-5).

use std::time::Duration;

use eggs_proto::pb::{self, StoreBirthmark};

use crate::Share;
use crate::share::mix;

/// A janitor stops its export round when the registry has not confirmed for this long that the export is
/// still assigned to it.
pub const TENURE: Duration = Duration::from_secs(10);
/// A janitor waits this long after it is assigned an export. The margin beyond [`TENURE`] is for requests
/// that are still in flight.
pub const HANDOVER: Duration = Duration::from_secs(15);
/// How long a tree that has just changed is watched for further changes before it is exported.
pub const WATCHED_FOR: Duration = Duration::from_secs(2);
/// The longest that an export round is delayed. A tree such as a queue may shrink for days, and its new files
/// must not wait longer than this.
pub const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The longest time over which a tree is watched after a deletion.
const WATCHED_FOR_MAX: Duration = Duration::from_secs(60);

/// Returns whether the export with this `id` is assigned to the janitor with this `boot` id.
///
/// The janitor with the highest hash gets the export, so a janitor that joins or leaves causes only its own
/// exports to be reassigned. This matters because the first copy of an export can take days.
pub fn is_assigned(map: &pb::ClusterMapReply, boot: u64, id: u64) -> bool {
    let members = map.janitor.iter().flat_map(|janitor| &janitor.members);
    let sharing = members.filter(|member| member.upkeep_share.is_some());
    match sharing.max_by_key(|member| mix(mix(id) ^ member.boot)) {
        Some(member) => member.boot == boot,
        None => Share::of_upkeep(map, boot) != Share::NONE,
    }
}

/// Whether the cluster map lists several janitors. A janitor that has never seen such a map does not wait for
/// a [`HANDOVER`].
pub fn has_several_janitors(map: &pb::ClusterMapReply) -> bool {
    map.janitor.as_ref().is_some_and(|janitor| janitor.members.len() > 1)
}

/// Returns how long to watch a tree whose last deletion was `since_deletion` ago. A removal pauses while a
/// shard elects a leader, so it gets a quarter of the `interval` between rounds to continue.
pub fn watched_for(interval: Duration, since_deletion: Duration) -> Duration {
    let longest_pause = (interval / 4).clamp(WATCHED_FOR, WATCHED_FOR_MAX);
    if since_deletion < longest_pause { longest_pause } else { WATCHED_FOR }
}

/// The numbers of existing and deleted entries in a tree.
#[derive(Debug, Clone, Copy)]
pub struct Entries {
    pub living: u64,
    pub deleted: u64,
}

/// Whether the tree may be half removed or half undeleted, judging by its totals before and after
/// [`watched_for`].
pub fn is_in_transition(before: Entries, after: Entries) -> bool {
    let shrinks = after.living < before.living;
    let comes_back = after.living > before.living && after.deleted < before.deleted;
    shrinks || comes_back
}

/// Returns whether an export belongs to another copy of the cluster. `ours` are the fingerprints of the data
/// directories (stores) of this registry's metadata daemons.
///
/// A copy has the same stores with different fingerprints. New hosts have new stores, so all hosts may be
/// replaced between two export rounds.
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

    /// Returns the janitors of sixty exports. Janitor 1 is the chosen one, and the janitors in `sharing`
    /// share the maintenance work.
    fn assigned(sharing: &[u64]) -> Vec<u64> {
        let member = |boot| pb::JanitorMember {
            boot,
            upkeep_share: sharing.contains(&boot).then_some(Share::ALL.into()),
            ..Default::default()
        };
        let members = (1..=3).map(member).collect();
        let janitor = Some(pb::JanitorInfo { boot: 1, alive: true, members, ..Default::default() });
        let map = pb::ClusterMapReply { janitor, ..Default::default() };
        let janitor_of = |id| {
            let boots = (1..=3).filter(|&boot| is_assigned(&map, boot, id)).collect::<Vec<_>>();
            assert_eq!(boots.len(), 1, "TI-5");
            boots[0]
        };
        (100..160).map(janitor_of).collect()
    }

    #[test]
    fn export_has_one_janitor_and_moves_only_when_it_leaves() {
        let before = assigned(&[1, 2, 3]);
        assert!((1..=3).all(|boot| before.contains(&boot)));
        for (before, after) in before.into_iter().zip(assigned(&[1, 2])) {
            assert!(after != 3 && (after == before || before == 3));
        }
        assert_eq!(assigned(&[]), [1; 60], "beside 0.3.0 the chosen janitor has all");
    }

    #[test]
    fn wait_after_a_recent_deletion_is_a_fraction_of_the_export_interval() {
        for (interval, since_deletion, expected) in [(60, 5, 15), (60, 15, 2), (1, 0, 2), (86_400, 5, 60)] {
            let watched = watched_for(Duration::from_secs(interval), Duration::from_secs(since_deletion));
            assert_eq!(watched.as_secs(), expected, "{interval} s, {since_deletion} s");
        }
    }

    #[test]
    fn export_survives_host_replacement_but_not_cluster_copy() {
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
    fn only_removals_and_undeletions_delay_a_round() {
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
