//! Exhaustively explores a few concurrent transactions on the real cores: every order of all messages, with a
//! driver that can crash at any moment.
//!
//! Each pair of operations on one small tree ([`scenario`]) is run in every possible way ([`state`]),
//! visiting each state only once ([`canon`], [`search`]). [`judge`] checks that:
//! - at every moment a reader finds one name for a moved inode (XD-12),
//! - a reply is true when it is given (XD-9) and does not change (XD-2),
//! - at the end the namespace is consistent (XD-11), and everything is forgotten and retired (XD-4),
//! - messages that arrive after that change nothing (XD-10),
//! - the replies and the tree match some serial order of the calls, in which a call that was answered before
//!   another began comes first.
//!
//! In each state one of these can happen next:
//! - a call begins,
//! - a request is executed,
//! - a reply reaches the driver,
//! - a proposal is applied,
//! - the driver's next timer fires, if it is a short one or no message is in flight,
//! - the driver crashes and another takes over. Replies in flight are lost. Requests arrive late or never,
//!   and all are delivered once more at the end. Proposals are applied before the new driver takes over, or
//!   are ignored afterwards.
//!
//! Messages are not lost in any other case, unless [`Bounds::losses`] allows it, and are duplicated only by
//! retries. With [`Bounds::lives_on`] the replaced driver keeps running: it still receives the shards'
//! replies, but learns nothing from the log.
//!
//! A single-shard operation, such as a rename within a directory, is one step. It can run at any moment at
//! which no lock blocks it ([`local`]). On a tree that is on one shard ([`together`]), most operations are
//! run both ways: by the coordinator, and concurrently by the shard itself.
//!
//! By default this takes seconds and covers all pairs, an eighth of the conflicting pairs with one crash, and
//! a subset of everything else. `EGGS_EXPLORE=crashes` adds a crash to every conflicting pair.
//! `EGGS_EXPLORE=full cargo xtask test explore::` covers all pairs without the reductions of
//! [`Bounds::brief`], triples with a crash, and pairs with two crashes, with a lost message, or with two
//! drivers. That takes many minutes.
//!
//! # Injected bugs that the explorer found
//! To test the explorer, these bugs were added to the cores by hand. It found each of them.
//! - Directory moves: a move that does not wait for clear ones, or does not re-read its ancestors; clear
//!   moves that the next driver does not resume, or that are not recorded; a loop that is reported, or whose
//!   locks are released, before it is recorded; clearances or ends from a replaced driver that are accepted.
//! - Exchanges: one that claims only one of its two targets, reads only one of its two new parents, or does
//!   not lock what it moves; a locked name that is reported as gone, or as unchanged, while the exchange is
//!   being decided; a name that changes at a different time from the other.
//! - Before move clearance was introduced: no check for loops; a file move answered before its link; a
//!   refused move not unlocked; an old name that dies at a different time from the move; a recovered driver
//!   that says "not made"; no locks for mkdir or for moves; the target of rmdir locked shared; rmdir not
//!   undone; no exclusive lock on a directory that is undeleted or purged; a file undeleted into another
//!   directory and answered before its dead edge is freed; the newest transaction resumed first; the floor
//!   not raised; transactions above the floor forgotten immediately.
//!
//! The explorer did not find two further injected bugs, because no driver can cause harm with them: an
//! UnlockEdge that does not forbid a later LockEdge, and cleared moves resumed in the order they began (an
//! older move that is not clear shares no lock with them).

mod canon;
mod judge;
mod local;
mod scenario;
mod search;
mod state;
mod together;

use eggs_proto::{CrossdirError, ServiceError};
use scenario::{Operation, Tree};
use search::Explored;
use state::Bounds;

const UNDISTURBED: Bounds =
    Bounds { crashes: 0, losses: 0, hasty_ms: 0, brief: true, lives_on: false, in_order: false };
/// A duration longer than the timers that batch finished transactions.
const HASTY_MS: u64 = 10;
/// A duration longer than the timers that batch transactions to forget, but shorter than those that retry
/// requests.
const FORGETTING_MS: u64 = 1500;
const CRASH: Bounds = Bounds { crashes: 1, ..UNDISTURBED };

fn full() -> bool {
    std::env::var("EGGS_EXPLORE").is_ok_and(|value| value == "full")
}

/// Explores all sets of operations from `sets`, each within its bounds.
fn explore<'a>(tree: &Tree, sets: impl IntoIterator<Item = (Vec<&'a Operation>, Bounds)>) -> Explored {
    let mut all = Explored::default();
    for (operations, bounds) in sets {
        let names: Vec<&str> = operations.iter().map(|operation| operation.name).collect();
        let explored = search::explore(&names, tree.state(&operations, bounds));
        println!(
            "{:>8} states {:>8} transitions: {}",
            explored.states,
            explored.transitions,
            names.join(" | ")
        );
        all.add(&explored);
    }
    println!("{all:?}");
    all
}

fn pairs(operations: &[Operation]) -> impl Iterator<Item = (&Operation, &Operation)> {
    let all = operations.iter().enumerate();
    all.flat_map(|(n, first)| operations[n..].iter().map(move |second| (first, second)))
}

#[test]
#[ignore = "in the full suite"]
fn every_pair_of_operations_is_correct_in_every_interleaving() {
    let all_crash = full() || std::env::var("EGGS_EXPLORE").is_ok_and(|value| value == "crashes");
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let explored = explore(
        &tree,
        pairs(&operations).enumerate().map(|(n, (first, second))| {
            // Operations that do not conflict interact only in the driver.
            let crashes = first.meets(second) && (all_crash || n.is_multiple_of(8));
            let bounds = match (full(), crashes) {
                (true, _) => Bounds { hasty_ms: HASTY_MS, brief: false, ..CRASH },
                // Directory moves already produce enough states without early timers.
                (false, true) => {
                    let late = first.moves_directory() || second.moves_directory();
                    Bounds { hasty_ms: if late { 0 } else { HASTY_MS }, ..CRASH }
                }
                (false, false) => UNDISTURBED,
            };
            (vec![first, second], bounds)
        }),
    );
    // A lower number would mean that the test covers less.
    let states_min = if all_crash { 900_000 } else { 50_000 };
    assert!(explored.states > states_min, "{explored:?}");
    for refusal in
        [CrossdirError::Exists, CrossdirError::NotEmpty, CrossdirError::Loop, CrossdirError::NotFound]
    {
        assert!(explored.codes.contains_key(&refusal.code()), "the operations are too tame: {refusal:?}");
    }
}

#[test]
#[ignore = "in the full suite"]
fn selected_triples_are_correct_in_every_interleaving() {
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let bounds = if full() {
        Bounds { hasty_ms: HASTY_MS, ..CRASH }
    } else {
        Bounds { in_order: true, ..UNDISTURBED }
    };
    let sets = scenario::TRIPLES.iter().map(|names| (scenario::named(&operations, names), bounds));
    let explored = explore(&tree, sets);
    assert!(explored.states > 20_000, "{explored:?}");
}

/// Runs single-shard operations concurrently with each transaction, and with other clients' requests to the
/// coordinator.
#[test]
#[ignore = "in the full suite"]
fn shard_local_operations_interleave_with_every_transaction() {
    let (tree, operations) = together::plant();
    let beside = pairs(&operations)
        .filter(|(first, second)| (first.alone || second.alone) && first.meets(second))
        .map(|(first, second)| {
            let late = first.moves_directory() || second.moves_directory();
            let hasty_ms = if late && !full() { 0 } else { HASTY_MS };
            (vec![first, second], Bounds { hasty_ms, brief: !full(), ..CRASH })
        });
    let explored = explore(&tree, beside);
    assert!(explored.states > 5_000, "{explored:?}");
    for refusal in [CrossdirError::Exists, CrossdirError::NotEmpty, CrossdirError::NotFound] {
        assert!(explored.codes.contains_key(&refusal.code()), "the operations are too tame: {refusal:?}");
    }
    let triples = together::TRIPLES.iter().map(|names| {
        let named = |(n, name): (usize, &&str)| together::named(&operations, name, n > 0);
        let calls: Vec<&Operation> = names.iter().enumerate().map(named).collect();
        (calls, CRASH)
    });
    let explored = explore(&tree, triples);
    assert!(explored.states > 1_000, "{explored:?}");
}

/// Runs a move that replaces an empty directory concurrently with the transactions that conflict with it.
#[test]
#[ignore = "in the full suite"]
fn directory_replacement_interleaves_with_conflicting_transactions() {
    let (tree, operations) = together::plant();
    let bounds = if full() { CRASH } else { UNDISTURBED };
    let sets = ["/c over /a/e", "/a/e over /a/b"].into_iter().flat_map(|name| {
        let over = together::named(&operations, name, false);
        let others = operations.iter().filter(|other| !other.alone && other.meets(over));
        others.map(move |other| (vec![over, other], bounds))
    });
    let explored = explore(&tree, sets);
    for code in [0, CrossdirError::NotEmpty.code(), CrossdirError::Changed.code()] {
        assert!(explored.codes.contains_key(&code), "the operations are too tame: {explored:?}");
    }
}

/// XD-8: if the first move were decided again after the others, it would find a loop, or no loop any more but
/// a half removed directory.
#[test]
#[ignore = "in the full suite"]
fn move_is_not_redecided_after_later_moves_invert_the_tree() {
    let tree = scenario::plant();
    let mut operations = scenario::operations(&tree.places);
    operations.push(scenario::below_itself(&tree.places));
    let bounds = Bounds { in_order: !full(), ..CRASH };
    let sets = scenario::TURNS.iter().map(|names| (scenario::named(&operations, names), bounds));
    let explored = explore(&tree, sets);
    assert!(explored.states > 65_000, "{explored:?}");
}

/// Returns the conflicting pairs. Only a subset is returned unless a full run is requested.
fn conflicts(operations: &[Operation]) -> impl Iterator<Item = Vec<&Operation>> {
    let asked = |names: [&str; 2]| full() || scenario::FEW.contains(&names);
    pairs(operations)
        .filter(move |(first, second)| first.meets(second) && asked([first.name, second.name]))
        .map(|(first, second)| vec![first, second])
}

#[test]
#[ignore = "in the full suite"]
fn conflicting_pairs_survive_two_crashes() {
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let bounds = Bounds { crashes: 2, ..UNDISTURBED };
    let explored = explore(&tree, conflicts(&operations).map(|calls| (calls, bounds)));
    assert!(explored.states > 15_000, "{explored:?}");
}

/// XD-8: a driver that was replaced without knowing it does no harm.
#[test]
#[ignore = "in the full suite"]
fn replaced_coordinator_that_keeps_running_is_harmless() {
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let bounds = Bounds { lives_on: true, in_order: !full(), ..CRASH };
    let sets: Vec<_> = if full() {
        conflicts(&operations).collect()
    } else {
        scenario::LIVING_ON.iter().map(|names| scenario::named(&operations, names)).collect()
    };
    let explored = explore(&tree, sets.into_iter().map(|calls| (calls, bounds)));
    assert!(explored.states > 35_000, "{explored:?}");
}

/// XD-10: the shards forget a transaction while an older one still runs, and no late step of it runs after
/// that.
#[test]
#[ignore = "in the full suite"]
fn transaction_is_safely_forgotten_while_older_one_runs() {
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let bounds = Bounds { hasty_ms: FORGETTING_MS, brief: false, in_order: !full(), ..CRASH };
    let calls = scenario::named(&operations, &["mkdir /a/b/x", "mkdir /c/b"]);
    let explored = explore(&tree, [(calls, bounds)]);
    assert!(explored.states > 40_000, "{explored:?}");
}

#[test]
#[ignore = "in the full suite"]
fn conflicting_pairs_survive_a_lost_message() {
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let bounds = Bounds { losses: 1, crashes: u32::from(full()), ..UNDISTURBED };
    let explored = explore(&tree, conflicts(&operations).map(|calls| (calls, bounds)));
    assert!(explored.states > 4_000, "{explored:?}");
}

/// Checks that the explorer finds a bug: the first run that shows it must panic with `what`.
fn finds(what: &str, names: &[&str], spoil: impl Fn(&mut state::State)) {
    let tree = scenario::plant();
    let operations = scenario::operations(&tree.places);
    let mut state = tree.state(&scenario::named(&operations, names), CRASH);
    spoil(&mut state);
    let run = std::panic::AssertUnwindSafe(|| search::explore(names, state));
    let panic = std::panic::catch_unwind(run).expect_err("nothing was found");
    let said = panic.downcast_ref::<String>().expect("a message");
    assert!(said.contains(what), "{said}");
}

#[test]
#[ignore = "in the full suite"]
fn explorer_detects_shard_that_forgets_replies() {
    finds("answered otherwise before", &["/c/g to /a/g", "mkdir /c/b"], |state| state.forgetful = true);
}

#[test]
#[ignore = "in the full suite"]
fn explorer_detects_directory_loop() {
    finds("is in a loop", &["/a to /c/a", "/c to /a/c"], |state| state.blind = true);
}
