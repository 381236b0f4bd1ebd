//! The complete model state: the shards, the messages, the coordinator's log and its driver.

use crate::dead::Death;
use crate::scenario::{
    DEATHS_MAX, DIRECTORIES_MAX, Directory, EDGES_MAX, Op, Scenario, TRANSACTIONS_MAX, Transaction,
};
use crate::violation::Check;

/// A set of directories or transactions: bit n stands for number n.
pub type Set = u16;

pub fn bit(n: impl Into<usize>) -> Set {
    1 << n.into()
}

pub fn has(set: Set, n: impl Into<usize>) -> bool {
    set & bit(n) != 0
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The owner of each directory, or `None` if it is removed.
    pub owner: [Option<Directory>; DIRECTORIES_MAX],
    pub edges: [Edge; EDGES_MAX],
    /// For each directory, the transaction that has locked it to revive, replace or purge it.
    pub locked: [Option<u8>; DIRECTORIES_MAX],
    pub deaths: [Death; DEATHS_MAX],
    /// Directories that are purged.
    pub purged: Set,
    pub steps: [Steps; TRANSACTIONS_MAX],
    pub rows: [Row; TRANSACTIONS_MAX],
    /// The number of transactions that have begun.
    pub begun: usize,
    /// The number of drivers that have taken over, which is also the number of the newest driver.
    pub number: u8,
    /// Proposals that the log has not applied yet, sorted and deduplicated.
    pub proposals: Vec<Proposal>,
    pub driver: Driver,
    pub lost: Option<Box<Lost>>,
    /// Transactions that the shards have forgotten. None of their steps runs any more.
    pub forgotten: Set,
    /// Whether a lost takeover attempt may still read its rows. Used only with
    /// [`LateView`](crate::Weakness::LateView).
    pub dormant: bool,
    pub crashes: u8,
    /// The directories that shards have removed on their own, as indices into [`Scenario::removals`].
    pub removals: Set,
    /// Moves that would have created a loop until a shard removed their new parent. Used only by the checks.
    pub was_loop: Set,
    /// The reply that each caller received. This field and the ones below, including the observed violation,
    /// are used only by the checks.
    pub answered: [Option<Reply>; TRANSACTIONS_MAX],
    pub made: Set,
    /// Dead entries that have been undeleted.
    pub undeleted: Set,
    pub wrong: Option<Check>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Edge {
    pub target: Option<Directory>,
    pub locked_by: Option<u8>,
}

/// A step of a transaction on a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Step {
    LockEdge,
    LinkEdge,
    SetOwner,
    UnlinkEdge,
    UnlockEdge,
    RemoveDirectory,
    RestoreDirectory,
    SetOtherOwner,
    ReviveDirectory,
    LockDeadEdge,
    UndeleteEdge,
    FreeDeadEdge,
    LockDirectory,
    UnlockDirectory,
    PurgeDeadEdge,
    PurgeDirectory,
}

pub const STEPS: [Step; 16] = [
    Step::LockEdge,
    Step::LinkEdge,
    Step::SetOwner,
    Step::UnlinkEdge,
    Step::UnlockEdge,
    Step::RemoveDirectory,
    Step::RestoreDirectory,
    Step::SetOtherOwner,
    Step::ReviveDirectory,
    Step::LockDeadEdge,
    Step::UndeleteEdge,
    Step::FreeDeadEdge,
    Step::LockDirectory,
    Step::UnlockDirectory,
    Step::PurgeDeadEdge,
    Step::PurgeDirectory,
];

/// The steps of one transaction, as sets of [`Step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Steps {
    /// Steps that are in flight to the shards.
    pub sent: Set,
    /// Steps that the shards remember as done.
    pub done: Set,
    pub refused: Set,
}

impl Steps {
    pub fn known(&self, step: Step) -> bool {
        has(self.done | self.refused, step as usize)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reply {
    Done,
    /// A shard refused a step, and remembers it.
    Refused,
    /// The target is an ancestor of the new parent. The driver finds this by reading, so no shard remembers
    /// it.
    Loop,
    /// An ancestor has been removed. The driver finds this by reading.
    Missing,
}

impl Reply {
    pub fn by_reading(self) -> bool {
        matches!(self, Reply::Loop | Reply::Missing)
    }
}

/// The record of a transaction in the coordinator's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Row {
    pub cleared: bool,
    pub finished: Option<Reply>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Proposal {
    TakeOver { attempt: u8 },
    Cleared { transaction: u8, driver: u8 },
    Finish { transaction: u8, reply: Reply, driver: u8 },
}

/// The coordinator's driver, or an attempt to create one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Driver {
    /// The attempt number of the TakeOver that this driver proposed.
    pub attempt: u8,
    pub stage: Stage,
    /// The transactions that hold or wait for their base locks, in request order.
    pub queue: Vec<u8>,
    pub jobs: [Job; TRANSACTIONS_MAX],
}

/// A replaced driver that keeps running alongside the current one, with the steps that it sent.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Lost {
    pub driver: Driver,
    pub sent: [Set; TRANSACTIONS_MAX],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The driver is waiting for its TakeOver. `view` holds the rows that were read too early under
    /// [`ViewBeforeTakeOver`](crate::Weakness::ViewBeforeTakeOver).
    TakingOver { view: Option<[Row; TRANSACTIONS_MAX]> },
    /// The driver's TakeOver is applied, but the driver has not read its rows yet.
    Viewing { view: Option<[Row; TRANSACTIONS_MAX]> },
    /// The driver is running, with the number that it read from its rows.
    Made { number: u8 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Job {
    pub phase: Phase,
    /// The ancestors of the new parent as last read, if the move had to wait.
    pub waits: Option<Set>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    /// The transaction has not begun, or has finished and been recorded.
    None,
    /// The transaction is waiting for its base locks.
    Queued {
        cleared: bool,
    },
    /// The owner of `at` is read next. `changed` contains the targets of cleared moves that ended during the
    /// read.
    Reading {
        at: Directory,
        read: Set,
        changed: Set,
        /// The other new parent of an exchange, if it has not been read yet.
        then: Option<Directory>,
    },
    /// A loop was found, so the new parent where the read began is read again.
    Looking {
        from: Directory,
        read: Set,
        changed: Set,
    },
    /// The ancestors have been read. `refusal` is the reason to refuse the move if the read did not reach the
    /// root.
    Read {
        read: Set,
        changed: Set,
        refusal: Option<Reply>,
    },
    /// The move is waiting for other moves.
    Waiting,
    /// The move's clearance has been proposed.
    Clearing,
    /// The move's refusal, based on the ancestors it read, has been proposed.
    Refusing,
    Stepping(Step),
    /// The transaction's end has been proposed.
    Over,
}

impl Job {
    pub const NONE: Job = Job { phase: Phase::None, waits: None };
}

impl Driver {
    pub fn new(attempt: u8, stage: Stage) -> Driver {
        Driver { attempt, stage, queue: Vec::new(), jobs: [Job::NONE; TRANSACTIONS_MAX] }
    }
}

impl State {
    pub fn first(scenario: &Scenario) -> State {
        let mut owner = [None; DIRECTORIES_MAX];
        for (directory, &parent) in scenario.parents.iter().enumerate() {
            owner[directory] = Some(parent);
        }
        let mut edges = [Edge::default(); EDGES_MAX];
        for (edge, &target) in scenario.living.iter().enumerate() {
            edges[edge].target = target;
        }
        let mut deaths = [Death::default(); DEATHS_MAX];
        for (death, &directory) in deaths.iter_mut().zip(&scenario.removed) {
            owner[usize::from(directory)] = None;
            *death = Death::Owned(None);
        }
        State {
            owner,
            edges,
            locked: Default::default(),
            deaths,
            purged: 0,
            steps: Default::default(),
            rows: Default::default(),
            begun: 0,
            number: 1,
            proposals: Vec::new(),
            // The first driver is running before any transaction begins.
            driver: Driver::new(1, Stage::Made { number: 1 }),
            lost: None,
            forgotten: 0,
            dormant: false,
            crashes: 0,
            removals: 0,
            was_loop: 0,
            answered: [None; TRANSACTIONS_MAX],
            made: 0,
            undeleted: 0,
            wrong: None,
        }
    }

    pub fn propose(&mut self, proposal: Proposal) {
        if let Err(at) = self.proposals.binary_search(&proposal) {
            self.proposals.insert(at, proposal);
        }
    }

    /// Runs `act` with the replaced driver in the place of the current one.
    pub fn as_lost(&mut self, act: impl FnOnce(&mut State)) {
        let Some(mut lost) = self.lost.take() else { return };
        self.exchange(&mut lost);
        act(self);
        self.exchange(&mut lost);
        self.lost = Some(lost);
    }

    fn exchange(&mut self, lost: &mut Lost) {
        std::mem::swap(&mut self.driver, &mut lost.driver);
        for (steps, sent) in self.steps.iter_mut().zip(&mut lost.sent) {
            std::mem::swap(&mut steps.sent, sent);
        }
    }

    /// Runs `act` for the replaced driver too, if it still sees applied log entries. It sees them until the
    /// log records another driver.
    pub fn tell_lost(&mut self, act: impl FnOnce(&mut State)) {
        let number = self.number;
        if self.lost.as_ref().is_some_and(|lost| lost.driver.stage == Stage::Made { number }) {
            self.as_lost(act);
        }
    }

    /// Makes a proposal with the driver's number.
    pub fn propose_own(&mut self, proposal: impl FnOnce(u8) -> Proposal) {
        if let Stage::Made { number } = self.driver.stage {
            self.propose(proposal(number));
        }
    }

    pub fn send(&mut self, transaction: Transaction, step: Step) {
        self.driver.jobs[transaction].phase = Phase::Stepping(step);
        self.steps[transaction].sent |= bit(step as usize);
    }

    /// Records that the transaction's deciding step is done.
    pub fn make(&mut self, transaction: Transaction) {
        self.made |= bit(transaction);
    }

    /// Returns whether the directory exists and is not locked.
    pub fn can_change(&self, directory: Directory) -> bool {
        self.owner[usize::from(directory)].is_some() && self.locked[usize::from(directory)].is_none()
    }

    pub fn violate(&mut self, check: Check) {
        self.wrong.get_or_insert(check);
    }

    /// Replies to a caller. Repeated replies must be identical (XD-9).
    pub fn answer(&mut self, transaction: Transaction, reply: Reply) {
        match self.answered[transaction] {
            None => self.answered[transaction] = Some(reply),
            Some(told) if told == reply => {}
            Some(_) => self.violate(Check::OneAnswer),
        }
    }

    /// Returns the directory that a reader sees at an edge (XD-12). While a move's target has two names, only
    /// the new one is visible. A name that is being exchanged already shows its future target.
    pub fn seen(&self, scenario: &Scenario, edge: usize) -> Option<Directory> {
        let Edge { target, locked_by } = self.edges[edge];
        let made = |by: &usize| has(self.steps[*by].done, Step::LinkEdge as usize);
        match locked_by.map(usize::from).filter(made).map(|by| scenario.ops[by]) {
            Some(Op::Move { .. }) => None,
            Some(Op::Exchange { other, .. }) => Some(other),
            Some(Op::Rmdir { .. } | Op::Undelete { .. } | Op::Purge { .. }) | None => target,
        }
    }
}
