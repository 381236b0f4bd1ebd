//! Checks that the protocol's invariants hold in every state of every scenario in this file.

use std::time::Instant;

use eggs_crossdir_model::{Protocol, Scenario, Weakness, search};

/// Maximum number of states explored for one scenario. That many states take a few gigabytes.
const STATES_MAX: usize = 20_000_000;
/// Sampling interval. A prime keeps the sample from following the pattern in which scenarios are generated.
const STRIDE: usize = 7;

fn assert_no_violations(what: &str, scenarios: Vec<Scenario>, without: &[Weakness]) {
    let begun = Instant::now();
    let scopes = scenarios.len();
    let mut states = 0;
    for scenario in scenarios {
        let name = scenario.to_string();
        let found = search(&Protocol::new(scenario, without), STATES_MAX);
        if let Some(wrong) = found.counterexample {
            panic!("{name}, without {without:?}: {:?}: {}", wrong.check, wrong.message);
        }
        states += found.states;
    }
    println!(
        "{what}, without {without:?}: {scopes} scopes, {states} states, {:.1} s",
        begun.elapsed().as_secs_f64()
    );
}

/// Returns every [`STRIDE`]th scenario, or all of them with `EGGS_TEST_STRIDE=1`, as in the soak.
fn sample(scenarios: Vec<Scenario>) -> Vec<Scenario> {
    let stride = std::env::var("EGGS_TEST_STRIDE").map_or(STRIDE, |text| text.parse().unwrap());
    scenarios.into_iter().step_by(stride).collect()
}

/// Runs a search that takes minutes, but only with `EGGS_EXPLORE=full`, as in the soak.
fn at_full_size(search: fn()) {
    if std::env::var("EGGS_EXPLORE").is_ok_and(|value| value == "full") {
        search();
    }
}

/// Returns hand-picked scenarios with three transactions, some with removals. These cover cases that two
/// transactions cannot produce.
fn chosen(crashes: u8) -> Vec<Scenario> {
    let tree = |parents: &[u8]| Scenario::new(parents, crashes);
    vec![
        // Each directory is moved under the next. Any two of the moves are possible, but not all three.
        tree(&[0, 0, 0]).moved(1, 0, 2).moved(2, 0, 3).moved(3, 0, 1),
        // The two moves share no lock, but they share ancestors.
        tree(&[0, 0, 1, 2]).moved(1, 0, 4).moved(2, 0, 3),
        // An ancestor is emptied and removed while it is read.
        tree(&[0, 1, 0]).moved(2, 1, 0).rmdir(1, 0).moved(3, 0, 2),
        tree(&[0, 1, 0]).moved(3, 0, 2).moved(2, 1, 0).rmdir(1, 0),
        // Two moves want the same name.
        tree(&[0, 0, 0]).rename(1, (0, 1), (3, 9)).rename(2, (0, 2), (3, 9)),
        // The move would create a loop after the exchange, and vice versa.
        tree(&[0, 0, 1]).exchange((3, 1), (2, 0)).moved(1, 0, 2).rmdir(3, 0),
        // The first move is refused as a loop, unless the second moves the new parent away in time. The first
        // move is then requested again.
        tree(&[0, 1]).moved(1, 0, 2).moved(2, 1, 0).moved(1, 0, 2),
    ]
}

#[test]
fn invariants_hold_for_transaction_pairs_on_four_directories() {
    assert_no_violations("pairs", sample(Scenario::every_pair(3, 1)), &[]);
    at_full_size(search_larger_scopes);
}

#[test]
fn invariants_hold_for_exchange_with_a_concurrent_transaction() {
    assert_no_violations("exchanges", sample(Scenario::every_exchange(3, 2)), &[]);
    assert_no_violations("exchanges on 5 directories", sample(Scenario::every_exchange(4, 1)), &[]);
}

#[test]
fn invariants_hold_for_undelete_and_purge_with_a_concurrent_transaction() {
    assert_no_violations("undelete and purge", sample(Scenario::every_undelete_and_purge(3, 1)), &[]);
    at_full_size(search_undelete_and_purge_in_larger_scopes);
}

#[test]
fn invariants_hold_for_replacement_with_a_concurrent_transaction() {
    assert_no_violations("replacements", sample(Scenario::every_replacement(3, 0)), &[]);
    assert_no_violations(
        "replacements on 3 directories, two drivers",
        with_two_drivers(sample(Scenario::every_replacement(2, 1))),
        &[],
    );
}

/// The shards remove directories on their own while the transactions run.
#[test]
fn invariants_hold_for_transaction_pairs_with_shard_removals() {
    assert_no_violations("removals by shards", sample(Scenario::every_removal(3, 0)), &[]);
    assert_no_violations("removals by shards on 3 directories", sample(Scenario::every_removal(2, 1)), &[]);
    at_full_size(search_shard_removals_in_larger_scopes);
}

/// Returns scenarios in which shards remove directories that transactions are using, and undeletes try to
/// restore those directories elsewhere.
fn chosen_removals(crashes: u8) -> Vec<Scenario> {
    let tree = |parents: &[u8]| Scenario::new(parents, crashes);
    vec![
        // The new parent and its parent are removed. The latter is undeleted under the moved directory, and
        // the new parent is undeleted inside it.
        tree(&[0, 0, 2]).may_go(3, 2).may_go(2, 0).moved(1, 0, 3).undelete(1, 1).undelete(0, 2),
        // Like the previous scenario, but for one of the two new parents of an exchange, after the directory
        // to be exchanged is removed from it.
        tree(&[0, 0, 2, 3]).may_go(4, 3).may_go(3, 2).may_go(2, 0).exchange((1, 0), (4, 3)).undelete(2, 1),
        // The moved directory is removed from its new parent and then undeleted.
        tree(&[0, 0]).may_go(1, 2).may_go(2, 0).moved(1, 0, 2).undelete(0, 0).rmdir(1, 0),
    ]
}

/// Returns scenarios with three transactions that involve dead directories.
fn chosen_dead(crashes: u8) -> Vec<Scenario> {
    let tree = |parents: &[u8]| Scenario::new(parents, crashes);
    vec![
        // Three transactions compete for the same dead entry.
        tree(&[0, 0]).dead(2).undelete(0, 0).undelete(0, 1).purge(0),
        tree(&[0, 0]).dead(2).purge(0).undelete(0, 1).rmdir(1, 0),
        // The directory is removed, undeleted and removed again, or is purged before the undelete.
        tree(&[0, 0]).rmdir(2, 0).undelete(0, 1).rmdir(2, 1),
        tree(&[0, 0]).rmdir(2, 0).purge(0).undelete(0, 1),
        // A deleted directory inside a deleted parent is either purged first or undeleted into the restored
        // parent.
        tree(&[0, 1]).dead(1).dead(2).purge(1).purge(0).undelete(1, 0),
        tree(&[0, 1]).dead(1).dead(2).undelete(0, 0).undelete(1, 1).purge(0),
        // The new parent is itself moved, or is moved under the undeleted directory.
        tree(&[0, 0, 0]).dead(3).undelete(0, 1).moved(1, 0, 2).moved(2, 0, 3),
        tree(&[0, 0, 0]).dead(3).undelete(0, 1).moved(1, 0, 3).purge(0),
    ]
}

#[test]
fn invariants_hold_for_three_transactions() {
    assert_no_violations("chosen", chosen(1), &[]);
    assert_no_violations("chosen with the dead", chosen_dead(1), &[]);
    assert_no_violations("chosen with removals by shards", chosen_removals(1), &[]);
    at_full_size(search_larger_scopes_without_optional_rules);
}

/// A driver that does not know it was replaced keeps running alongside the new driver.
#[test]
fn invariants_hold_while_a_replaced_coordinator_keeps_running() {
    assert_no_violations(
        "pairs on 3 directories, two drivers",
        with_two_drivers(Scenario::every_pair(2, 1)),
        &[],
    );
    assert_no_violations("exchanges, two drivers", with_two_drivers(Scenario::every_exchange(3, 1)), &[]);
    at_full_size(two_drivers_on_more_directories);
}

fn with_two_drivers(scenarios: Vec<Scenario>) -> Vec<Scenario> {
    scenarios.into_iter().map(Scenario::lingering).collect()
}

fn search_larger_scopes() {
    assert_no_violations("chosen, 2 crashes", chosen(2), &[]);
    assert_no_violations("pairs, 2 crashes", Scenario::every_pair(3, 2), &[]);
    assert_no_violations("replacements, 2 crashes", Scenario::every_replacement(3, 2), &[]);
    assert_no_violations("pairs on 5 directories", Scenario::every_pair(4, 1), &[]);
    assert_no_violations("three moves", Scenario::every_three_moves(3, 1), &[]);
    assert_no_violations("exchanges on 5 directories, 2 crashes", Scenario::every_exchange(4, 2), &[]);
}

fn two_drivers_on_more_directories() {
    assert_no_violations("pairs, two drivers", with_two_drivers(Scenario::every_pair(3, 1)), &[]);
    assert_no_violations("chosen, two drivers", with_two_drivers(chosen(1)), &[]);
}

fn search_undelete_and_purge_in_larger_scopes() {
    assert_no_violations("chosen with the dead, 2 crashes", chosen_dead(2), &[]);
    assert_no_violations("chosen with the dead, two drivers", with_two_drivers(chosen_dead(1)), &[]);
    assert_no_violations("undelete and purge, 2 crashes", Scenario::every_undelete_and_purge(3, 2), &[]);
    let two = with_two_drivers(Scenario::every_undelete_and_purge(3, 1));
    assert_no_violations("undelete and purge, two drivers", two, &[]);
    assert_no_violations(
        "undelete and purge on 5 directories",
        Scenario::every_undelete_and_purge(4, 1),
        &[],
    );
}

fn search_shard_removals_in_larger_scopes() {
    assert_no_violations("chosen with removals, 2 crashes", chosen_removals(2), &[]);
    assert_no_violations("chosen with removals, two drivers", with_two_drivers(chosen_removals(1)), &[]);
    assert_no_violations("removals by shards, 1 crash", Scenario::every_removal(3, 1), &[]);
    assert_no_violations(
        "removals by shards, two drivers",
        with_two_drivers(Scenario::every_removal(2, 1)),
        &[],
    );
}

/// Searches larger scopes without the rules that [`Weakness`] documents as unneeded.
fn search_larger_scopes_without_optional_rules() {
    for weakness in [Weakness::ClearedKeepTheirPlace, Weakness::AnyDriverFinishesSteps] {
        assert_no_violations("chosen, 2 crashes", chosen(2), &[weakness]);
        assert_no_violations("pairs, 2 crashes", Scenario::every_pair(3, 2), &[weakness]);
        assert_no_violations("three moves", Scenario::every_three_moves(3, 1), &[weakness]);
    }
}
