//! A model of how the coordinator keeps directories a tree. Tests search every state that the model can
//! reach.
//!
//! This is not the code that runs. It contains only the rules by which moves, exchanges, removals,
//! undeletions and purges of directories run side by side, for a few directories and transactions, with every
//! order of messages, log entries and losses of the driver. Tests show that the rules keep their promises,
//! and that something goes wrong without any one of them ([`Weakness`]). To change the rules in
//! `crossdir/core`, change them here first.
//!
//! # The rules
//!
//! A move of `t` from `q` to `p`:
//! 0. `Begin` is recorded. Ids follow the order in which transactions are recorded.
//! 1. The move asks for all its base locks at once. Each queue is strictly first come, first served. Both
//!    edges are locked exclusive; `p`, `q` and `t` shared. (An rmdir locks edge and directory exclusive, the
//!    parent shared.) The move releases its locks when it is over.
//! 2. It reads the ancestors of `p`, one owner after the other, up to the root. It stops earlier if it meets
//!    `t`, which would be a loop, or a removed directory. If it meets `t` further up than in `p` itself, it
//!    reads `p` once more: if `p` is removed by now, that is what it has found, and not a loop.
//! 3. Then the driver decides.
//!    - The move waits if one of these ancestors is the target of another move that is clear and unfinished.
//!      It also waits if `t` is among the ancestors that an older waiting move has read, unless it is to be
//!      refused. It keeps its place among the waiting moves until it is clear or refused, and reads again
//!      when another clear or waiting move is over and nothing known blocks it any more.
//!    - If nothing blocks it, but a clear move of one of these ancestors ended since it began to read, it
//!      reads again at once.
//!    - Otherwise what it read is true, and the move is refused (4) or clear (5).
//! 4. A refused move blocks no other move from now on. Its refusal is proposed to the log. The caller is
//!    answered, and the locks are released, only when the log has applied it.
//! 5. A clear move counts as clear from now on, until it is over. Its clearance is proposed to the log, which
//!    ignores it for a finished transaction.
//! 6. When the clearance is applied, the steps follow: LockEdge, LinkEdge (this decides; if refused,
//!    UnlockEdge), SetOwner, the answer to the caller, UnlinkEdge. Then the move is over: its locks are
//!    released, its end is proposed, and the shards forget it when the end is applied. Until then a shard
//!    remembers the outcome of each step (XD-1).
//!
//! A move over an empty directory also locks that one exclusive. It sends LockDirectory for it before
//! LinkEdge, and RemoveDirectory at the end, or UnlockDirectory if LinkEdge is refused. `p` may be `q`; then
//! there is no SetOwner.
//!
//! An exchange of `t` in `q` and `u` in `p` follows these rules as two moves at once. It makes one claim with
//! two targets, and reads the ancestors of `p` and then those of `q` that it has not read yet. Its LinkEdge
//! makes `u`'s name lead to `t`. After two SetOwners, its UnlinkEdge makes the locked name of `t` lead to
//! `u`.
//!
//! An undelete locks both edges and the directory exclusive, both parents shared. It locks the directory on
//! its shard and gives it an owner, then gives it its name, and unlocks it. Where the directory died, the
//! name takes one step; elsewhere the dead edge is locked before LinkEdge and freed after it. A purge locks
//! edge and directory exclusive, the parent shared. It locks the directory on its shard, which needs it to
//! have no entries, living or dead, then deletes the dead edge, and then the directory. Both read no
//! ancestors and claim nothing.
//!
//! A shard may remove an empty directory by itself, at any moment, if the name and all in the directory is
//! free of locks and the directory is owned by the one with the name. The coordinator does not know of it,
//! and its locks do not stop it. But what was removed comes back only by an undelete, which needs the
//! directory exclusively (XD-13). So if LinkEdge finds `p`, then `p` was there all the time since the move
//! has its locks, and so was all above it.
//!
//! A host that becomes leader proposes TakeOver. When that is applied, it reads the rows and makes a driver
//! from them. The log counts TakeOvers, and the driver's number is the count in the rows it read. Clearances
//! and ends carry this number, and the log ignores them if there was another TakeOver since. A driver that
//! learns of another TakeOver is dropped, and a new one is made. The new driver first continues the moves
//! that are cleared and unfinished, from LockEdge on, then the other transactions from rule 1 on; both in the
//! order of their ids. It ignores log entries that it did not propose itself.
//!
//! # What is checked
//!
//! In every state:
//! - No directory is its own ancestor.
//! - A living directory has one visible name (XD-12), and a removed directory contains no name.
//! - Of a directory's names and deaths, one owns it (SH-16). A death is undone at most once. A purged
//!   directory never comes back, nor does anything in it.
//! - No step is refused that cannot be refused.
//! - A refusal is true when the newest driver decides it.
//! - Each caller gets one answer. It is the answer that is recorded, and it is true.
//!
//! At the end, everything is finished and answered, no lock is left, and owners and edges agree. No run
//! returns to an earlier state, so every run ends: nothing waits for ever.
//!
//! # What is left out
//!
//! - Time, and so repetition. A message that is sent twice has the effect of one, as outcomes are remembered.
//!   A lost message is the same as a late one.
//! - Delayed answers. An answer arrives when its step runs, and the driver learns of a log entry when it is
//!   applied. A driver that learns late behaves like one that acts late.
//! - Most of what lost drivers do. Only the messages that a lost driver has sent still arrive. In scenarios
//!   with [`Scenario::lingering`] it continues beside the next driver, and learns what is applied until the
//!   next TakeOver. Messages and proposals that can have no effect any more are dropped at once, to save
//!   states.
//! - The delay before the shards forget. They forget at once, and late steps are refused because of the floor
//!   (XD-10).
//! - mkdir and files. mkdir changes no owner, and files have none. A file is undeleted like a directory,
//!   without the first and the last step, and an exchange of a directory and a file is a move of the
//!   directory.
//! - The limit on the depth of the tree.
//!
//! The search is written out here ([`search()`]), as it takes one page. The library for it would bring a web
//! server that cannot be left out.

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

/// A rule that is switched off, to see whether it is needed and whether the checks notice.
///
/// The variants from [`OvertakeWaiting`](Weakness::OvertakeWaiting) on do no harm, for the reasons given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Weakness {
    /// A move is cleared whatever other moves are clear.
    ClearUnchecked,
    /// A move blocks others only once its clearance is recorded.
    ClaimWhenRecorded,
    /// An exchange counts as a move of the first of its two directories only.
    ClaimOneOfTwo,
    /// Moves that ended while the ancestors were read are ignored.
    ForgetWhatWasOver,
    /// A refusal does not check whether what was read still holds.
    RefuseUnchecked,
    /// A move sends its first step when its clearance is proposed, not recorded.
    StepBeforeRecorded,
    /// A refusal for a loop is answered before it is recorded.
    AnswerBeforeRecorded,
    /// A new driver lets cleared moves read and be cleared again.
    DropClaims,
    /// The log accepts clearances from any driver.
    AnyDriverClears,
    /// The log accepts ends from any driver.
    AnyDriverFinishes,
    /// A driver is made from the rows as they were when the last driver was lost, not as they are after its
    /// own TakeOver.
    ViewBeforeTakeOver,
    /// A driver continues when another TakeOver is applied, which an earlier attempt proposed before it was
    /// lost.
    IgnoreReplaced,
    /// A host whose TakeOver is applied reads its rows only after another driver has been made, and so gets
    /// that driver's number. (The number is the one in the rows, not that of its own TakeOver. So both
    /// drivers could have their decisions recorded.)
    LateView,
    /// An undelete leaves the dead edge as owner.
    DeathStaysOwned,
    /// A directory is purged without having been locked while it had no entries.
    PurgeUnlocked,
    /// An undelete locks its directory shared, so it can bring back what another transaction holds.
    UndeleteShares,
    /// A move that meets its own directory does not read the new parent again.
    OneLook,
    /// A shard removes a directory whose name is locked.
    RemoveLocked,
    /// A shard removes a directory with entries, if they are locked.
    RemoveWithLocked,
    /// A shard removes a directory that another one owns.
    RemoveNotOwned,
    /// A move replaces a directory that it has not locked on its shard.
    ReplaceUnlocked,
    /// A move within one directory sets the owner, too.
    SetSameOwner,
    /// Moves do not wait behind older waiting moves. This rule is for fairness among many moves, which a few
    /// cannot show.
    OvertakeWaiting,
    /// A new driver queues cleared moves by id, among the others. This does no harm: an older transaction
    /// that conflicts with a cleared move was over before that move was cleared. So it is cleared itself, or
    /// an rmdir, or finished, as a refused move keeps its locks until the refusal is recorded. None of these
    /// waits to be cleared.
    ClearedKeepTheirPlace,
    /// A refused move releases its locks before the refusal is recorded. This is harmful with
    /// [`ClearedKeepTheirPlace`](Weakness::ClearedKeepTheirPlace), and later transactions could run first
    /// (XD-7).
    RefusedKeepNoLocks,
    /// The log accepts ends from any driver if they follow from steps. The shards remember these steps, so
    /// the new driver comes to the same end.
    AnyDriverFinishesSteps,
    /// The log clears finished transactions. This does no harm: a driver that clears moves knows of every
    /// finished one.
    ClearTheFinished,
}

/// The rules, and a scenario to try them on.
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
    /// A shard removes a directory by itself: an index in [`Scenario::removals`].
    Remove(usize),
    /// The coordinator's log applies a proposal.
    Apply(Proposal),
    /// The driver, or the attempt to make one, is lost, and another attempt begins.
    Crash,
    /// The driver is replaced without knowing it, and continues.
    Depose,
    /// The same actions of the driver that was replaced.
    LostReads(Transaction),
    LostDecides(Transaction),
    LostDelivers(Transaction, Step),
    /// The new driver reads its rows and is made.
    View,
    /// A lost attempt to make a driver continues after all, and takes the place of the current driver.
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

    /// The sent steps that a shard would run now. A step that meets another transaction's lock has to wait.
    fn arriving(&self, state: &State, transaction: Transaction, sent: Set) -> impl Iterator<Item = Step> {
        let runs = move |step: Step| shard::run(&mut state.clone(), self, transaction, step).is_some();
        STEPS.into_iter().filter(move |&step| has(sent, step as usize) && runs(step))
    }

    /// Drops messages that can have no effect: their step is done, and the driver does not wait for the
    /// answer.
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
                    self.start_what_can(state);
                };
                // A driver that is not made yet will find the transaction in its rows.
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
                self.make_anew(&mut state);
            }
            Action::Depose => {
                state.crashes += 1;
                self.leave_behind(&mut state);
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
        self.drop_what_cannot_count(&mut state);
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
