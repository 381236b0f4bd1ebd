//! Disables protocol rules and checks that the search finds the resulting violation. If the search finds
//! none, the rule is not needed to keep the directories a tree, and its [`Weakness`] explains why.

use Weakness::{
    AnswerBeforeRecorded, AnyDriverClears, AnyDriverFinishes, AnyDriverFinishesSteps, ClaimOneOfTwo,
    ClaimWhenRecorded, ClearTheFinished, ClearUnchecked, ClearedKeepTheirPlace, DeathStaysOwned, DropClaims,
    ForgetWhatWasOver, IgnoreReplaced, LateView, OneLook, OvertakeWaiting, PurgeUnlocked, RefuseUnchecked,
    RefusedKeepNoLocks, RemoveLocked, RemoveNotOwned, RemoveWithLocked, ReplaceUnlocked, SetSameOwner,
    StepBeforeRecorded, UndeleteShares, ViewBeforeTakeOver,
};
use eggs_crossdir_model::{Check, Protocol, Scenario, Violation, Weakness, search};

/// Maximum number of states explored for one scenario.
const STATES_MAX: usize = 1_000_000;

/// Returns a scenario in which two directories are each moved into the other.
fn swap(crashes: u8) -> Scenario {
    Scenario::new(&[0, 0], crashes).moved(1, 0, 2).moved(2, 0, 1)
}

/// Returns a scenario that moves a directory into its own child while a second move takes that child away.
/// The first move would create a loop before the second move, but not after it.
fn move_into_departing_child(crashes: u8) -> Scenario {
    Scenario::new(&[0, 1], crashes).moved(1, 0, 2).moved(2, 1, 0)
}

fn assert_violation(scenario: Scenario, without: &[Weakness], expected: Check) {
    let found = search(&Protocol::new(scenario, without), STATES_MAX);
    let Violation { check, message } =
        found.counterexample.unwrap_or_else(|| panic!("without {without:?} nothing goes wrong"));
    assert_eq!(check, expected, "without {without:?}: {message}");
    println!("without {without:?}, {} states: {check:?}: {message}", found.states);
}

#[test]
fn weakened_loop_checks_for_moves_allow_directory_loops() {
    assert_violation(swap(0), &[ClearUnchecked], Check::NoLoop);
    assert_violation(swap(0), &[ClaimWhenRecorded], Check::NoLoop);
    assert_violation(swap(0), &[ForgetWhatWasOver], Check::NoLoop);
    assert_violation(swap(1), &[StepBeforeRecorded], Check::NoLoop);
}

#[test]
fn exchange_must_check_both_of_its_moves_for_directory_loops() {
    // The exchange puts a directory under directory 1, while directory 1 is concurrently moved under that
    // directory.
    let exchange = |crashes| Scenario::new(&[0, 0, 1], crashes).exchange((3, 1), (2, 0)).moved(1, 0, 2);
    assert_violation(exchange(0), &[ClaimOneOfTwo], Check::NoLoop);
    assert_violation(exchange(0), &[ClearUnchecked], Check::NoLoop);
    assert_violation(exchange(1), &[DropClaims], Check::NoLoop);
}

#[test]
fn new_coordinator_must_know_which_transactions_passed_the_loop_check() {
    assert_violation(swap(1), &[DropClaims], Check::NoLoop);
    assert_violation(swap(2), &[AnyDriverClears], Check::NoLoop);
    assert_violation(swap(2), &[ViewBeforeTakeOver], Check::NoLoop);
    assert_violation(swap(1).lingering(), &[ViewBeforeTakeOver], Check::Finishes);
    assert_violation(swap(3), &[LateView], Check::NoLoop);
    assert_violation(swap(2), &[IgnoreReplaced], Check::Finishes);
}

#[test]
fn transaction_refusals_must_be_correct_and_durable() {
    assert_violation(move_into_departing_child(0), &[RefuseUnchecked], Check::TrueRefusal);
    assert_violation(move_into_departing_child(1), &[AnswerBeforeRecorded], Check::OneAnswer);
    assert_violation(move_into_departing_child(1), &[AnyDriverFinishes], Check::Finishes);
    // The second move wants the old name of the first one's directory.
    let same_name = Scenario::new(&[0, 1], 1).rename(1, (0, 1), (2, 9)).rename(2, (1, 2), (0, 1));
    assert_violation(same_name, &[RefusedKeepNoLocks, ClearedKeepTheirPlace], Check::Finishes);
}

#[test]
fn deleted_directories_must_have_exactly_one_owner() {
    let dead = |crashes| Scenario::new(&[0, 0], crashes).dead(2);
    for new in [0, 1] {
        let both = [dead(0).undelete(0, new).purge(0), dead(0).undelete(0, new)];
        for scenario in both {
            assert_violation(scenario, &[DeathStaysOwned], Check::OwnedOnce);
        }
    }
    // The purged directory still contains a dead entry.
    let inside = Scenario::new(&[0, 1], 0).dead(1).dead(2).purge(0);
    assert_violation(inside, &[PurgeUnlocked], Check::PurgedIsGone);
}

#[test]
fn shard_removals_must_not_interfere_with_moves() {
    // The new parent (3) and its parent (2) are removed, then undeleted under the directory that is being
    // moved into them.
    let below_itself =
        Scenario::new(&[0, 0, 2], 0).may_go(3, 2).may_go(2, 0).moved(1, 0, 3).undelete(1, 1).undelete(0, 2);
    for weakness in [UndeleteShares, OneLook] {
        assert_violation(below_itself.clone(), &[weakness], Check::TrueRefusal);
    }
    let moved = || Scenario::new(&[0, 0], 0).moved(1, 0, 2);
    assert_violation(moved().may_go(1, 0), &[RemoveLocked], Check::OwnedOnce);
    assert_violation(moved().may_go(1, 2), &[RemoveNotOwned], Check::StepSucceeds);
    let out_of_it = Scenario::new(&[0, 1], 0).moved(2, 1, 0).may_go(1, 0);
    assert_violation(out_of_it, &[RemoveWithLocked], Check::RemovedIsEmpty);
}

#[test]
fn replacement_must_lock_its_target_and_skip_unchanged_owners() {
    assert_violation(
        Scenario::new(&[0, 0, 2], 0).moved_over(1, 2),
        &[ReplaceUnlocked],
        Check::OneVisibleName,
    );
    // Pick a scenario in which a shard may remove the moved directory from its new name.
    let mut all = Scenario::every_replacement(2, 0).into_iter();
    let removed = all.find(|scenario| !scenario.removals.is_empty()).unwrap();
    assert_violation(removed, &[SetSameOwner], Check::StepSucceeds);
}

#[test]
fn optional_rules_are_not_needed_to_preserve_the_tree() {
    let rules: [&[Weakness]; 5] = [
        &[OvertakeWaiting],
        &[ClearedKeepTheirPlace],
        &[RefusedKeepNoLocks],
        &[AnyDriverFinishesSteps],
        &[ClearTheFinished],
    ];
    for without in rules {
        let three = Scenario::new(&[0, 0, 0], 1).moved(1, 0, 2).moved(2, 0, 3).moved(3, 0, 1);
        for scenario in [swap(2), move_into_departing_child(2), three] {
            let found = search(&Protocol::new(scenario, without), STATES_MAX);
            assert_eq!(found.counterexample, None, "without {without:?}");
        }
    }
}
