//! A model of how the coordinator keeps the directories a tree. Tests search every state that the model can
//! reach.
//!
//! This is not the production code. The model contains only the rules under which directory moves, exchanges,
//! removals, undeletions and purges run concurrently. It covers a few directories and transactions, with
//! every ordering of messages, log entries and driver losses. Tests show that the rules preserve the
//! invariants, and that an invariant is violated when a required rule is disabled ([`Weakness`]). To change
//! the rules in `crossdir/core`, change them here first.
//!
//! # The rules
//!
//! A move of `t` from `q` to `p` proceeds as follows:
//! 0. `Begin` is recorded. IDs follow the order in which transactions are recorded.
//! 1. The move requests all its base locks together. Each queue is strictly first come, first served. Both
//!    edges are locked exclusively, and `p`, `q` and `t` are locked shared. (An rmdir locks the edge and the
//!    directory exclusively, and the parent shared.) The move releases its locks when it ends.
//! 2. The move reads the ancestors of `p`, one owner at a time, up to the root. It stops early if it finds
//!    `t`, which would be a loop, or a removed directory. If it finds `t` further up than as the owner of
//!    `p`, it reads `p` again. If `p` has been removed by then, the result is a removed directory instead of
//!    a loop.
//! 3. The driver then decides.
//!    - The move waits if one of these ancestors is the target of another cleared, unfinished move. Unless it
//!      is about to be refused, it also waits if `t` is among the ancestors that an older waiting move has
//!      read. The move keeps its place among the waiting moves until it is cleared or refused. It reads the
//!      ancestors again when another cleared or waiting move ends and no known move blocks it any more.
//!    - If the move is not blocked, but a cleared move of one of these ancestors has ended since the read
//!      began, the move reads the ancestors again immediately.
//!    - Otherwise the ancestors that it read are still valid, and the move is refused (4) or cleared (5).
//! 4. A refused move no longer blocks other moves. The refusal is proposed to the log. The caller gets its
//!    reply, and the locks are released, only after the log has applied the refusal.
//! 5. A cleared move counts as cleared from this point until it ends. The clearance is proposed to the log,
//!    which ignores it if the transaction has finished.
//! 6. Once the clearance is applied, the steps run in order: LockEdge, LinkEdge (the deciding step, followed
//!    by UnlockEdge if refused), SetOwner, the reply to the caller, and UnlinkEdge. The move then ends: its
//!    locks are released and its end is proposed. Each shard remembers the outcome of every step until the
//!    end is applied, and then forgets the move (XD-1).
//!
//! A move that replaces an empty directory also locks that directory exclusively. The move sends
//! LockDirectory for it before LinkEdge, and RemoveDirectory at the end, or UnlockDirectory if LinkEdge is
//! refused. `p` may equal `q`, in which case SetOwner is skipped.
//!
//! An exchange of `t` in `q` with `u` in `p` follows these rules as two simultaneous moves. The exchange
//! makes one claim with two targets. It reads the ancestors of `p`, then any ancestors of `q` that it has not
//! read yet. LinkEdge points `u`'s name at `t`. After two SetOwner steps, UnlinkEdge points the locked name
//! of `t` at `u`.
//!
//! An undelete locks both edges and the directory exclusively, and both parents shared. It locks the
//! directory on its shard, gives it an owner, gives it its name, and unlocks it. Restoring the name in the
//! original parent takes one step. In any other parent, the dead edge is locked before LinkEdge and freed
//! afterwards. A purge locks the edge and the directory exclusively, and the parent shared. It locks the
//! directory on its shard, which requires the directory to have no living or dead entries, then deletes the
//! dead edge, and then the directory. Neither operation reads ancestors or makes a claim.
//!
//! A shard may remove an empty directory on its own at any time, provided that neither the name nor anything
//! in the directory is locked, and the directory is owned by the parent that contains the name. The
//! coordinator is not notified, and its locks do not prevent the removal. However, a removed directory can be
//! restored only by an undelete, which needs an exclusive lock on the directory (XD-13). Therefore, if
//! LinkEdge finds `p`, then `p` and all its ancestors have existed continuously since the move acquired its
//! locks.
//!
//! A host that becomes leader proposes TakeOver. Once that is applied, the host reads the rows and builds a
//! driver from them. The log counts TakeOvers, and the driver's number is the count in the rows that it read.
//! Clearances and ends carry this number, and the log ignores them if another TakeOver has happened since. A
//! driver that learns of another TakeOver is dropped, and a new one is created. The new driver first resumes
//! the cleared, unfinished moves from LockEdge, then restarts the other transactions from rule 1. Each group
//! runs in ID order. The driver ignores log entries that it did not propose.
//!
//! # What is checked
//!
//! In every state:
//! - No directory is its own ancestor.
//! - A living directory has exactly one visible name (XD-12), and a removed directory contains no names.
//! - Exactly one of a directory's living and dead edges owns it (SH-16). A deletion is undone at most once. A
//!   purged directory and its contents are never restored.
//! - Steps that must succeed are never refused.
//! - A refusal is correct at the moment the newest driver decides it.
//! - Each caller gets one reply, which matches both the recorded reply and what happened.
//!
//! In every end state, all transactions have finished and been replied to, no locks remain, and owners and
//! edges agree. No run returns to an earlier state, so every run terminates and no transaction waits forever.
//!
//! # What is left out
//!
//! - Time, and therefore retries. Sending a message twice has the same effect as sending it once, because
//!   outcomes are remembered. A lost message is equivalent to a late one.
//! - Delayed replies. A reply arrives as soon as its step runs, and the driver learns of a log entry as soon
//!   as it is applied. A driver that learns late behaves like one that acts late.
//! - Most actions of lost drivers. Only the messages that a lost driver has already sent still arrive. In
//!   scenarios with [`Scenario::lingering`], the lost driver keeps running alongside the next driver, and
//!   sees applied entries until the next TakeOver. Messages and proposals that can no longer have an effect
//!   are dropped immediately, to reduce the number of states.
//! - The delay before the shards forget a transaction. They forget it immediately, and late steps are refused
//!   because of the floor (XD-10).
//! - mkdir and files. mkdir changes no owner, and files have no owner. A file is undeleted like a directory,
//!   but without the first and last steps. An exchange of a directory with a file is a move of the directory.
//! - The limit on the depth of the tree.
//!
//! The search is implemented here ([`search()`]) because it takes only a page of code. The library that
//! offers it would pull in a web server that cannot be disabled.

mod check;
mod dead;
mod driver;
mod local;
mod log;
mod scenario;
mod search;
mod shard;
mod state;
mod violation;

pub use scenario::{
    DeathId, Directory, EdgeId, EdgeName, Op, ROOT, Removal, Scenario, TRANSACTIONS_MAX, Transaction,
};
pub use search::{Model, SearchResult, search};
pub use state::{Proposal, Reply, State, Step};
pub use violation::{Check, Violation};

use state::{Driver, Phase, STEPS, Set, Stage, bit, has};

/// A rule to disable, to test whether the rule is needed and whether the checks detect its absence.
///
/// [`OvertakeWaiting`](Weakness::OvertakeWaiting) and the variants after it are harmless, for the reasons
/// given on each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Weakness {
    /// A move is cleared regardless of which other moves are cleared.
    ClearUnchecked,
    /// A move blocks others only once its clearance is recorded.
    ClaimWhenRecorded,
    /// An exchange counts as a move of the first of its two directories only.
    ClaimOneOfTwo,
    /// Moves that ended while the ancestors were read are ignored.
    ForgetWhatWasOver,
    /// A move is refused without checking that the ancestors it read are still valid.
    RefuseUnchecked,
    /// A move sends its first step as soon as its clearance is proposed, without waiting for it to be
    /// recorded.
    StepBeforeRecorded,
    /// A refusal for a loop is sent to the caller before it is recorded.
    AnswerBeforeRecorded,
    /// A new driver makes cleared moves read their ancestors and be cleared again.
    DropClaims,
    /// The log accepts clearances from any driver.
    AnyDriverClears,
    /// The log accepts transaction ends from any driver.
    AnyDriverFinishes,
    /// A driver is built from the rows as they were when the previous driver was lost, instead of as they are
    /// after its own TakeOver.
    ViewBeforeTakeOver,
    /// A driver keeps running after the log applies another TakeOver, which an earlier attempt proposed
    /// before it was lost.
    IgnoreReplaced,
    /// A host whose TakeOver is applied reads its rows only after another driver has been created, and so
    /// gets that driver's number. (The number comes from the rows, not from the host's own TakeOver, so both
    /// drivers could get their decisions recorded.)
    LateView,
    /// An undelete leaves the dead edge as owner.
    DeathStaysOwned,
    /// A directory is purged without first being locked while empty.
    PurgeUnlocked,
    /// An undelete takes only a shared lock on its directory, so it can restore a directory that another
    /// transaction has locked.
    UndeleteShares,
    /// A move that finds its own directory among the ancestors does not read the new parent again.
    OneLook,
    /// A shard removes a directory whose name is locked.
    RemoveLocked,
    /// A shard removes a non-empty directory if all its entries are locked.
    RemoveWithLocked,
    /// A shard removes a directory that is owned by a different parent.
    RemoveNotOwned,
    /// A move replaces a directory that it has not locked on its shard.
    ReplaceUnlocked,
    /// A move within one directory sets the owner, too.
    SetSameOwner,
    /// Moves do not wait behind older waiting moves. The rule exists for fairness among many moves, which a
    /// model with only a few cannot show.
    OvertakeWaiting,
    /// A new driver queues cleared moves in ID order among the other transactions, instead of first. This is
    /// harmless, because an older transaction that conflicts with a cleared move ended before that move was
    /// cleared. The older transaction is therefore cleared itself, an rmdir, or finished, since a refused
    /// move keeps its locks until the refusal is recorded. None of these waits for clearance.
    ClearedKeepTheirPlace,
    /// A refused move releases its locks before the refusal is recorded. This is harmful with
    /// [`ClearedKeepTheirPlace`](Weakness::ClearedKeepTheirPlace), and later transactions could run first
    /// (XD-7).
    RefusedKeepNoLocks,
    /// The log accepts transaction ends from any driver if they result from steps. The shards remember these
    /// steps, so the new driver reaches the same result.
    AnyDriverFinishesSteps,
    /// The log accepts clearances for finished transactions. This is harmless, because a driver that clears
    /// moves knows about every finished move.
    ClearTheFinished,
}

/// The protocol rules together with a scenario to check them on.
#[derive(Debug, Clone)]
pub struct Protocol {
    pub scenario: Scenario,
    pub weaknesses: Vec<Weakness>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The next transaction is recorded.
    Begin,
    /// A move reads one more ancestor.
    Read(Transaction),
    /// A move has read its last ancestor, and the driver decides.
    Decide(Transaction),
    /// A step reaches its shard.
    Deliver(Transaction, Step),
    /// A shard removes a directory on its own. The value is an index into [`Scenario::removals`].
    Remove(usize),
    /// The coordinator's log applies a proposal.
    Apply(Proposal),
    /// The driver, or the attempt to create one, is lost, and a new attempt begins.
    Crash,
    /// The driver is replaced but keeps running, unaware of the replacement.
    Depose,
    /// The replaced driver reads one more ancestor. The `Lost*` variants mirror `Read`, `Decide` and
    /// `Deliver` for that driver.
    LostReads(Transaction),
    LostDecides(Transaction),
    LostDelivers(Transaction, Step),
    /// The new driver reads its rows and starts running.
    View,
    /// A lost attempt to create a driver resumes and replaces the current driver.
    Resume,
}

impl Protocol {
    pub fn new(scenario: Scenario, without: &[Weakness]) -> Protocol {
        Protocol { scenario, weaknesses: without.to_vec() }
    }

    fn is(&self, weakness: Weakness) -> bool {
        self.weaknesses.contains(&weakness)
    }

    fn is_move(&self, transaction: Transaction) -> bool {
        matches!(self.scenario.ops[transaction], Op::Move { .. } | Op::Exchange { .. })
    }

    fn deliver(&self, state: &mut State, transaction: Transaction, step: Step) {
        let Some(done) = shard::run(state, self, transaction, step) else { return };
        state.steps[transaction].sent &= !bit(step as usize);
        if state.driver.jobs[transaction].phase == Phase::Stepping(step) {
            self.go_on(state, transaction, step, done);
        }
    }

    /// Returns the sent steps that a shard would run now. A step that is blocked by another transaction's
    /// lock has to wait.
    fn arriving(&self, state: &State, transaction: Transaction, sent: Set) -> impl Iterator<Item = Step> {
        let runs = move |step: Step| shard::run(&mut state.clone(), self, transaction, step).is_some();
        STEPS.into_iter().filter(move |&step| has(sent, step as usize) && runs(step))
    }

    /// Drops messages that can have no effect, because their step has already run and the driver is not
    /// waiting for the reply.
    fn drop_idle_messages(state: &mut State) {
        for transaction in 0..state.begun {
            let at = state.driver.jobs[transaction].phase;
            let forgotten = has(state.forgotten, transaction);
            let steps = &mut state.steps[transaction];
            for step in STEPS {
                if forgotten || (steps.known(step) && at != Phase::Stepping(step)) {
                    steps.sent &= !bit(step as usize);
                }
            }
        }
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn first(&self) -> State {
        State::first(&self.scenario)
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        if state.begun < self.scenario.ops.len() {
            actions.push(Action::Begin);
        }
        for transaction in 0..state.begun {
            match state.driver.jobs[transaction].phase {
                Phase::Reading { .. } | Phase::Looking { .. } => actions.push(Action::Read(transaction)),
                Phase::Read { .. } => actions.push(Action::Decide(transaction)),
                _ => {}
            }
            let arriving = self.arriving(state, transaction, state.steps[transaction].sent);
            actions.extend(arriving.map(|step| Action::Deliver(transaction, step)));
            let Some(lost) = &state.lost else { continue };
            match lost.driver.jobs[transaction].phase {
                Phase::Reading { .. } | Phase::Looking { .. } => {
                    actions.push(Action::LostReads(transaction));
                }
                Phase::Read { .. } => actions.push(Action::LostDecides(transaction)),
                _ => {}
            }
            let arriving = self.arriving(state, transaction, lost.sent[transaction]);
            actions.extend(arriving.map(|step| Action::LostDelivers(transaction, step)));
        }
        let removals = 0..self.scenario.removals.len();
        actions.extend(removals.filter(|&removal| self.may_remove(state, removal)).map(Action::Remove));
        actions.extend(state.proposals.iter().copied().map(Action::Apply));
        if matches!(state.driver.stage, Stage::Viewing { .. }) {
            actions.push(Action::View);
        }
        if state.dormant {
            actions.push(Action::Resume);
        }
        if state.crashes < self.scenario.crashes {
            actions.push(Action::Crash);
            if self.scenario.lingering && matches!(state.driver.stage, Stage::Made { .. }) {
                actions.push(Action::Depose);
            }
        }
        actions
    }

    fn after(&self, state: &State, action: Action) -> State {
        let mut state = state.clone();
        match action {
            Action::Begin => {
                let transaction = state.begun;
                state.begun += 1;
                let begin = |state: &mut State| {
                    self.join(state, transaction, false);
                    self.start_ready_transactions(state);
                };
                // A driver that has not started yet will find the transaction in its rows.
                if matches!(state.driver.stage, Stage::Made { .. }) {
                    begin(&mut state);
                }
                state.tell_lost(begin);
            }
            Action::Read(transaction) => self.read(&mut state, transaction),
            Action::Decide(transaction) => self.decide(&mut state, transaction),
            Action::Deliver(transaction, step) => self.deliver(&mut state, transaction, step),
            Action::Remove(removal) => self.remove(&mut state, removal),
            Action::Apply(proposal) => self.apply(&mut state, proposal),
            Action::Crash => {
                state.crashes += 1;
                self.restart_driver(&mut state);
            }
            Action::Depose => {
                state.crashes += 1;
                self.depose_driver(&mut state);
            }
            Action::LostReads(transaction) => state.as_lost(|state| self.read(state, transaction)),
            Action::LostDecides(transaction) => state.as_lost(|state| self.decide(state, transaction)),
            Action::LostDelivers(transaction, step) => {
                state.as_lost(|state| self.deliver(state, transaction, step));
            }
            Action::View => self.recover(&mut state),
            Action::Resume => {
                state.dormant = false;
                state.driver = Driver::new(state.driver.attempt, Stage::Viewing { view: None });
            }
        }
        self.drop_stale_proposals(&mut state);
        Protocol::drop_idle_messages(&mut state);
        state.as_lost(Protocol::drop_idle_messages);
        state
    }

    fn always(&self, state: &State) -> Result<(), Violation> {
        self.check_always(state)
    }

    fn is_end(&self, actions: &[Action]) -> bool {
        let need_not_happen = |&action: &Action| {
            matches!(action, Action::Crash | Action::Depose | Action::Resume | Action::Remove(_))
        };
        actions.iter().all(need_not_happen)
    }

    fn at_the_end(&self, state: &State) -> Result<(), Violation> {
        self.check_end(state)
    }
}
