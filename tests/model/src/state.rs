//! The whole state at one moment: shards, messages, the coordinator's log, its driver.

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
    /// How many transactions are begun.
    pub begun: usize,
    /// How many drivers have taken over. This is the number of the newest one.
    pub number: u8,
    /// Proposals on their way to the log, sorted and without repetitions.
    pub proposals: Vec<Proposal>,
    pub driver: Driver,
    pub lost: Option<Box<Lost>>,
    /// Transactions that the shards have forgotten. None of their steps runs any more.
    pub forgotten: Set,
    /// Whether a lost attempt to take over may still read its rows. Only with
    /// [`LateView`](crate::Weakness::LateView).
    pub dormant: bool,
    pub crashes: u8,
    /// The directories that shards have removed by themselves, as indices in [`Scenario::removals`].
    pub removals: Set,
    /// For the checks only: moves that would have made a loop until a shard removed their new parent.
    pub was_loop: Set,
    /// For the checks only: what callers were told, and faults that were seen.
    pub answered: [Option<Reply>; TRANSACTIONS_MAX],
    pub made: Set,
    /// Deaths that were undone.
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
    /// On their way to the shards.
    pub sent: Set,
    /// Remembered by the shards.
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
    /// Found by reading, which no shard remembers: the target is among the new parent's ancestors.
    Loop,
    /// Found by reading: an ancestor is removed.
    Missing,
}

impl Reply {
    pub fn by_reading(self) -> bool {
        matches!(self, Reply::Loop | Reply::Missing)
    }
}

/// What the coordinator's log records of a transaction.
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

/// The coordinator's driver, or an attempt to make one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Driver {
    /// Which TakeOver this driver proposed.
    pub attempt: u8,
    pub stage: Stage,
    /// The transactions that have their base locks or wait for them, in the order they asked.
    pub queue: Vec<u8>,
    pub jobs: [Job; TRANSACTIONS_MAX],
}

/// A replaced driver that continues beside the current one, with the steps that it sent.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Lost {
    pub driver: Driver,
    pub sent: [Set; TRANSACTIONS_MAX],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stage {
    /// Waits for its TakeOver. `view` contains rows that were read too early, with
    /// [`ViewBeforeTakeOver`](crate::Weakness::ViewBeforeTakeOver).
    TakingOver { view: Option<[Row; TRANSACTIONS_MAX]> },
    /// Its TakeOver is applied, and its rows are still to be read.
    Viewing { view: Option<[Row; TRANSACTIONS_MAX]> },
    /// Running, with the number that it read in its rows.
    Made { number: u8 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Job {
    pub phase: Phase,
    /// For a move that had to wait: the ancestors of the new parent, as it last read them.
    pub waits: Option<Set>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Not begun, or finished and recorded.
    None,
    /// Waits for its base locks.
    Queued {
        cleared: bool,
    },
    /// The owner of `at` is read next. `changed` contains the targets of clear moves that ended meanwhile.
    Reading {
        at: Directory,
        read: Set,
        changed: Set,
        /// For an exchange: the other new parent, if it is still to be read.
        then: Option<Directory>,
    },
    /// A loop was found. The new parent from which the reading began is read again.
    Looking {
        from: Directory,
        read: Set,
        changed: Set,
    },
    /// `refusal` is the reason for a refusal, if the reading did not reach the root.
    Read {
        read: Set,
        changed: Set,
        refusal: Option<Reply>,
    },
    /// Waits for other moves.
    Waiting,
    /// Its clearance is proposed.
    Clearing,
    /// Its refusal, for what it has read, is proposed.
    Refusing,
    Stepping(Step),
    /// Its end is proposed.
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
            // The first driver is made before anything is begun.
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

    /// Runs `act` for the replaced driver too, as long as it learns what the log applies: until the log
    /// records another driver.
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

    /// Notes that the deciding step is done.
    pub fn make(&mut self, transaction: Transaction) {
        self.made |= bit(transaction);
    }

    /// Whether the directory exists and is not locked.
    pub fn can_change(&self, directory: Directory) -> bool {
        self.owner[usize::from(directory)].is_some() && self.locked[usize::from(directory)].is_none()
    }

    pub fn violate(&mut self, check: Check) {
        self.wrong.get_or_insert(check);
    }

    /// Answers a caller. Repeated answers must be the same (XD-9).
    pub fn answer(&mut self, transaction: Transaction, reply: Reply) {
        match self.answered[transaction] {
            None => self.answered[transaction] = Some(reply),
            Some(told) if told == reply => {}
            Some(_) => self.violate(Check::OneAnswer),
        }
    }

    /// The directory that a reader sees at an edge (XD-12). While a move has made two names for its target,
    /// only the new one is visible. A name that is being exchanged already shows what it will lead to.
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
