//! Moves a group from its current membership to the wanted membership, one change at a time.

use eggs_proto::StoreId;
use eggs_proto::limits::MEMBERS_MAX;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};

use crate::membership::Membership;

/// The members that a group should have, as the registry decided.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The stores that should be voters. Empty if the registry has made no decision, in which case all
    /// members stay.
    pub voters: Vec<StoreId>,
    /// The store that should be the leader whenever it is able to lead.
    pub preferred: Option<StoreId>,
    /// The membership that a leader last reported to the registry. A store that is missing from it, and has
    /// not seen a later membership, has been removed from the group.
    pub known: Membership,
}

/// A single membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    AddLearner(StoreId),
    Promote(StoreId),
    Remove(StoreId),
}

impl MembershipChange {
    /// Converts the change to the form that raft writes to the log.
    pub(crate) fn to_conf(self) -> ConfChangeV2 {
        let (kind, store) = match self {
            MembershipChange::AddLearner(store) => (ConfChangeType::AddLearnerNode, store),
            MembershipChange::Promote(store) => (ConfChangeType::AddNode, store),
            MembershipChange::Remove(store) => (ConfChangeType::RemoveNode, store),
        };
        let mut single = ConfChangeSingle { node_id: store.0, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() }
    }
}

/// The next action that a leader takes to reach the wanted membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderAction {
    Change(MembershipChange),
    Transfer(StoreId),
    /// No action is possible yet, for example because a learner is still catching up.
    Wait,
    /// The group is in the wanted state, or the leader cannot bring it any closer.
    Done,
}

/// The condition of a member, as its leader sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberHealth {
    /// Whether the member has nearly all of the log.
    pub caught_up: bool,
    /// Whether the member can communicate with the leader in both directions and is not about to stop.
    pub alive: bool,
    /// Whether the member's clock is accurate enough for it to lead.
    pub on_time: bool,
    /// Whether the member is a learner that has not replied for a long time although its store is alive. This
    /// happens if the store deleted its replica because of outdated information that the replica had been
    /// removed from the group. Removing the learner and adding it again gives the store a new replica.
    pub lost: bool,
}

/// Returns the next action for the leader `me`. Members are added before others are removed, and every step
/// leaves the group with a quorum of live, caught-up voters.
pub(crate) fn next_step(
    me: StoreId,
    membership: &Membership,
    wanted: &Wanted,
    member: impl Fn(StoreId) -> MemberHealth,
) -> LeaderAction {
    if wanted.voters.is_empty() {
        return LeaderAction::Done;
    }
    let fit = |store: StoreId| store == me || (member(store).alive && member(store).caught_up);
    let missing = wanted.voters.iter().copied().filter(|store| !membership.voters.contains(store));
    let mut waits = false;
    for store in missing {
        if !membership.learners.contains(&store) {
            if membership.voters.len() + membership.learners.len() >= MEMBERS_MAX {
                waits = true;
                continue;
            }
            return LeaderAction::Change(MembershipChange::AddLearner(store));
        }
        if member(store).lost {
            return LeaderAction::Change(MembershipChange::Remove(store));
        }
        let fit_voters = membership.voters.iter().filter(|&&voter| fit(voter)).count() + 1;
        if fit(store) && fit_voters > membership.voters.len().div_ceil(2) {
            return LeaderAction::Change(MembershipChange::Promote(store));
        }
        waits = true;
    }
    if waits {
        return LeaderAction::Wait;
    }
    let lead = |&store: &StoreId| {
        store != me && membership.voters.contains(&store) && fit(store) && member(store).on_time
    };
    let preferred = wanted.preferred.filter(|store| wanted.voters.contains(store)).filter(lead);
    if !wanted.voters.contains(&me) {
        // A leader does not remove itself from the group, so transfer the leadership first.
        let other = preferred.or_else(|| wanted.voters.iter().copied().find(lead));
        return other.map_or(LeaderAction::Wait, LeaderAction::Transfer);
    }
    // Remove dead or lagging voters first, because they do not help to form a quorum.
    let mut surplus: Vec<StoreId> =
        membership.voters.iter().copied().filter(|store| !wanted.voters.contains(store)).collect();
    surplus.sort_by_key(|&store| fit(store));
    for &store in &surplus {
        let left = membership.voters.iter().filter(|&&voter| voter != store);
        let count = left.clone().count();
        let fit_count = left.filter(|&&voter| fit(voter)).count();
        if fit_count > count / 2 {
            return LeaderAction::Change(MembershipChange::Remove(store));
        }
    }
    if !surplus.is_empty() {
        return LeaderAction::Wait;
    }
    if let Some(&learner) = membership.learners.iter().find(|learner| !wanted.voters.contains(learner)) {
        return LeaderAction::Change(MembershipChange::Remove(learner));
    }
    match preferred {
        Some(store) => LeaderAction::Transfer(store),
        None => LeaderAction::Done,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const ME: StoreId = StoreId(1);
    const LOST: StoreId = StoreId(99);

    fn stores(ids: &[u64]) -> Vec<StoreId> {
        ids.iter().copied().map(StoreId).collect()
    }

    fn membership(voters: &[u64], learners: &[u64]) -> Membership {
        Membership { voters: stores(voters), learners: stores(learners), index: 9 }
    }

    fn step(now: &Membership, wanted: &[u64], preferred: u64, dead: &[u64], behind: &[u64]) -> LeaderAction {
        let preferred = (preferred != 0).then_some(StoreId(preferred));
        let wanted = Wanted { voters: stores(wanted), preferred, known: Membership::default() };
        next_step(ME, now, &wanted, |store| MemberHealth {
            alive: !dead.contains(&store.0),
            caught_up: !behind.contains(&store.0),
            on_time: true,
            lost: store == LOST,
        })
    }

    #[test]
    fn members_are_added_before_others_are_removed() {
        let three = membership(&[1, 2, 3], &[]);
        assert_eq!(
            step(&three, &[1, 2, 4], 0, &[3], &[]),
            LeaderAction::Change(MembershipChange::AddLearner(StoreId(4)))
        );
        let learning = membership(&[1, 2, 3], &[4]);
        assert_eq!(step(&learning, &[1, 2, 4], 0, &[3], &[4]), LeaderAction::Wait);
        assert_eq!(
            step(&learning, &[1, 2, 4], 0, &[3], &[]),
            LeaderAction::Change(MembershipChange::Promote(StoreId(4)))
        );
        let four = membership(&[1, 2, 3, 4], &[]);
        assert_eq!(
            step(&four, &[1, 2, 4], 0, &[3], &[]),
            LeaderAction::Change(MembershipChange::Remove(StoreId(3)))
        );
        assert_eq!(step(&membership(&[1, 2, 4], &[]), &[1, 2, 4], 1, &[], &[]), LeaderAction::Done);
    }

    #[test]
    fn lost_learner_is_removed_and_added_again() {
        let learning = membership(&[1, 2, 3], &[99]);
        assert_eq!(
            step(&learning, &[1, 2, 99], 0, &[], &[99]),
            LeaderAction::Change(MembershipChange::Remove(LOST))
        );
        let three = membership(&[1, 2, 3], &[]);
        assert_eq!(
            step(&three, &[1, 2, 99], 0, &[], &[]),
            LeaderAction::Change(MembershipChange::AddLearner(LOST))
        );
    }

    #[test]
    fn changes_always_keep_a_live_quorum() {
        // Two of three voters are dead. Promoting store 4 would give only two live voters out of four.
        assert_eq!(step(&membership(&[1, 2, 3], &[4]), &[1, 2, 4], 0, &[2, 3], &[]), LeaderAction::Wait);
        // Removing store 2 would leave only store 1 and the dead store 3.
        assert_eq!(step(&membership(&[1, 2, 3], &[]), &[1, 3], 0, &[3], &[]), LeaderAction::Wait);
        // The dead voter is removed first. After that, the live surplus voter can be removed too.
        assert_eq!(
            step(&membership(&[1, 2, 3], &[]), &[1], 0, &[3], &[]),
            LeaderAction::Change(MembershipChange::Remove(StoreId(3)))
        );
        assert_eq!(
            step(&membership(&[1, 2], &[]), &[1], 0, &[], &[]),
            LeaderAction::Change(MembershipChange::Remove(StoreId(2)))
        );
    }

    #[test]
    fn leader_transfers_leadership_before_its_removal() {
        let four = membership(&[1, 2, 3, 4], &[]);
        assert_eq!(step(&four, &[2, 3, 4], 3, &[], &[]), LeaderAction::Transfer(StoreId(3)));
        assert_eq!(step(&four, &[2, 3, 4], 3, &[3], &[]), LeaderAction::Transfer(StoreId(2)));
        let three = membership(&[1, 2, 3], &[]);
        assert_eq!(step(&three, &[1, 2, 3], 2, &[], &[]), LeaderAction::Transfer(StoreId(2)));
        assert_eq!(step(&three, &[1, 2, 3], 2, &[2], &[]), LeaderAction::Done);
        assert_eq!(step(&three, &[1, 2, 3], 2, &[], &[2]), LeaderAction::Done);
        assert_eq!(step(&three, &[], 2, &[], &[]), LeaderAction::Done);
    }

    /// Tries every initial membership, every wanted set of live stores, and every set of dead stores that
    /// leaves a quorum. The steps must reach the wanted set, and each step must keep a live quorum.
    #[test]
    fn membership_always_converges_to_wanted_voters() {
        let sets = |sizes: std::ops::RangeInclusive<usize>| {
            (1u64..64)
                .map(|bits| (1..=6).filter(|n| bits >> (n - 1) & 1 == 1).collect::<BTreeSet<u64>>())
                .filter(move |set| sizes.contains(&set.len()))
        };
        let quorum = |set: &BTreeSet<u64>, dead: &BTreeSet<u64>| set.difference(dead).count() > set.len() / 2;
        for from in sets(1..=4) {
            for to in sets(1..=3) {
                for dead in sets(1..=2).chain([BTreeSet::new()]) {
                    if !quorum(&from, &dead) || to.iter().any(|store| dead.contains(store)) {
                        continue;
                    }
                    assert_converges(&from, &to, &dead);
                }
            }
        }
    }

    fn assert_converges(from: &BTreeSet<u64>, to: &BTreeSet<u64>, dead: &BTreeSet<u64>) {
        let ids = |set: &BTreeSet<u64>| set.iter().copied().map(StoreId).collect::<Vec<_>>();
        let mut now = Membership { voters: ids(from), ..Membership::default() };
        let wanted = Wanted { voters: ids(to), ..Wanted::default() };
        let alive = |store: StoreId| !dead.contains(&store.0);
        let mut leader = now.voters.iter().copied().find(|&store| alive(store)).unwrap();
        for _ in 0..40 {
            let member = |store| MemberHealth {
                alive: alive(store),
                caught_up: alive(store),
                on_time: true,
                lost: false,
            };
            match next_step(leader, &now, &wanted, member) {
                LeaderAction::Done => {
                    assert_eq!((now.voters, now.learners), (wanted.voters, vec![]));
                    return;
                }
                LeaderAction::Wait => panic!("{from:?} to {to:?} without {dead:?} waits at {now:?}"),
                LeaderAction::Transfer(store) => leader = store,
                LeaderAction::Change(MembershipChange::AddLearner(store)) => now.learners.push(store),
                LeaderAction::Change(MembershipChange::Promote(store)) => {
                    now.learners.retain(|&learner| learner != store);
                    now.voters.push(store);
                    now.voters.sort_unstable();
                }
                LeaderAction::Change(MembershipChange::Remove(store)) => {
                    assert_ne!(store, leader);
                    now.voters.retain(|&voter| voter != store);
                    now.learners.retain(|&learner| learner != store);
                }
            }
            let live = now.voters.iter().filter(|&&store| alive(store)).count();
            assert!(live > now.voters.len() / 2, "{now:?} without {dead:?}");
        }
        panic!("{from:?} to {to:?} without {dead:?} does not end");
    }
}
