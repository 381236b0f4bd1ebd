//! Tracks the callers that are waiting for a reply from the transaction driver.
//!
//! The I/O layer around the driver (the shell) registers each caller with [`Callers::wait`], and passes the
//! outputs of each driver step to [`Callers::answers`]. When the shell drops its driver, it also
//! [dismisses](Callers::dismiss) the callers. They then retry, and the next driver finds their transactions
//! (XD-2).
//!
//! A caller is whatever value the shell needs to send a reply. The shell owns the clock, and ends each wait
//! after [`WAIT_MAX`].

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::pb::crossdir_reply::Result as Reply;
use eggs_proto::{CrossdirError, ServiceError, TransactionId, pb};

use crate::driver::{Driver, Output};
use crate::machine::Answer;

/// Maximum time that a caller waits. After that it gets [`Awaited::in_progress`] and must retry.
pub const WAIT_MAX: Duration = Duration::from_secs(10);

/// The result that a caller is waiting for. Moves sort first, so that [`Callers::answers`] finds them without
/// scanning the other entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// The result of a move, for a reader that found a name locked by that move.
    Move(TransactionId),
    /// The answer to the caller's own transaction.
    Answer(TransactionId),
}

impl Awaited {
    /// Returns the reply, or `None` if the outcome is not certain yet or the driver does not know the
    /// transaction.
    fn reply(self, driver: &Driver) -> Option<Reply> {
        match self {
            Awaited::Move(transaction) => driver.resolve(transaction).reply().map(Reply::ResolveMove),
            Awaited::Answer(transaction) => driver.reply(transaction).cloned().map(result_of),
        }
    }

    /// Returns the error for a caller that has waited for [`WAIT_MAX`].
    pub fn in_progress(self) -> pb::Error {
        match self {
            Awaited::Move(TransactionId(id)) => CrossdirError::InProgress
                .with(format_args!("transaction {id} is moving the name and is waiting for a shard")),
            Awaited::Answer(TransactionId(id)) => {
                CrossdirError::InProgress.with(format_args!("transaction {id}"))
            }
        }
    }
}

impl Answer {
    /// Returns the reply for a caller whose transaction the driver does not know.
    pub fn reply(self) -> Reply {
        match self {
            Answer::Done(_, reply) => result_of(reply),
            Answer::Stale => Reply::Error(CrossdirError::StaleSession.bare()),
            // The transaction has no recorded result and a new driver is being created, so tell the caller to
            // retry.
            Answer::InProgress(_) | Answer::Unknown => Reply::Error(CrossdirError::InProgress.bare()),
        }
    }
}

fn result_of(reply: pb::CrossdirReply) -> Reply {
    reply.result.unwrap_or_else(|| Reply::Error(CrossdirError::Internal.with("the reply contains no result")))
}

/// Result of registering a caller.
#[derive(Debug, Clone, PartialEq)]
pub enum Wait<C> {
    /// The reply is already available, so the caller does not have to wait.
    Over(C, Reply),
    /// The driver does not know the transaction, or no longer does. [`answer`](crate::answer) looks up the
    /// recorded result.
    Unknown(C),
    /// A later step of the driver answers the caller.
    Begun,
}

/// The callers that wait for one driver.
#[derive(Debug)]
pub struct Callers<C> {
    waiting: BTreeMap<Awaited, Vec<C>>,
}

impl<C> Default for Callers<C> {
    fn default() -> Self {
        Callers { waiting: BTreeMap::new() }
    }
}

impl<C> Callers<C> {
    /// Registers a caller. If the call is a retry, the earlier call keeps waiting and both are answered.
    pub fn wait(&mut self, driver: &Driver, awaited: Awaited, caller: C) -> Wait<C> {
        if let Some(reply) = awaited.reply(driver) {
            return Wait::Over(caller, reply);
        }
        match awaited {
            Awaited::Answer(transaction) if !driver.is_running(transaction) => Wait::Unknown(caller),
            _ => {
                self.waiting.entry(awaited).or_default().push(caller);
                Wait::Begun
            }
        }
    }

    /// Returns the callers that can be answered after a driver step, with their replies. `outputs` are the
    /// outputs of that step.
    pub fn answers(&mut self, driver: &Driver, outputs: &[Output]) -> Vec<(C, Reply)> {
        let mut answers = Vec::new();
        // This driver has been replaced, so answer no caller from its state. Its successor may have decided
        // more transactions by now.
        if outputs.contains(&Output::Replaced) {
            return answers;
        }
        let moves = self.waiting.keys().copied().take_while(|awaited| matches!(awaited, Awaited::Move(_)));
        let answered = outputs.iter().filter_map(|output| match output {
            Output::Answer { transaction, .. } => Some(Awaited::Answer(*transaction)),
            _ => None,
        });
        for awaited in moves.chain(answered).collect::<Vec<_>>() {
            if let Some(reply) = awaited.reply(driver) {
                let callers = self.waiting.remove(&awaited).unwrap_or_default();
                answers.extend(callers.into_iter().map(|caller| (caller, reply.clone())));
            }
        }
        answers
    }

    /// Removes and returns the callers that have given up.
    pub fn give_up(&mut self, awaited: Awaited, has_given_up: impl Fn(&C) -> bool) -> Vec<C> {
        let Some(callers) = self.waiting.get_mut(&awaited) else { return Vec::new() };
        callers.extract_if(.., |caller| has_given_up(caller)).collect()
    }

    /// Removes and returns all callers, because their driver is dropped.
    pub fn dismiss(&mut self) -> Vec<C> {
        std::mem::take(&mut self.waiting).into_values().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use eggs_proto::{InodeId, InodeType, ShardId, Time};

    use super::*;
    use crate::driver::{Input, Received};
    use crate::machine::Effect;

    const NOW: Time = Time(1_000_000);
    const ID: TransactionId = TransactionId(1);
    const OWN: Awaited = Awaited::Answer(ID);
    const MOVE: Awaited = Awaited::Move(ID);

    /// Test fixture with a driver that is moving a file.
    struct Rig {
        driver: Driver,
        callers: Callers<u32>,
        /// The tag of the latest step that was sent.
        tag: u64,
    }

    impl Rig {
        fn new() -> Rig {
            let (driver, _) = Driver::recover(&MemoryTable::default(), NOW).unwrap();
            let mut rig = Rig { driver, callers: Callers::default(), tag: 0 };
            let op = pb::begin_transaction::Op::Move(pb::Move {
                old_directory: InodeId::ROOT.0,
                old_name: "old".into(),
                target: InodeId::new(InodeType::File, ShardId(1), 1).0,
                new_directory: InodeId::new(InodeType::Directory, ShardId(2), 1).0,
                new_name: "new".into(),
                replace: 0,
                replaced_directory: 0,
            });
            let begin = pb::BeginTransaction { op: Some(op), ..Default::default() };
            rig.step(Input::Effect(Effect::Begun { transaction: ID, begin, started_at: NOW }));
            rig
        }

        fn step(&mut self, input: Input) -> Vec<Output> {
            let outputs = self.driver.step(input, NOW);
            for output in &outputs {
                if let Output::SendWrite { tag, .. } = output {
                    self.tag = *tag;
                }
            }
            outputs
        }

        /// Delivers the shard's reply to the latest step.
        fn received(&mut self, result: pb::write_result::Result) -> Vec<Output> {
            let received = Received::Answer(pb::WriteResult { result: Some(result), time: 77 });
            self.step(Input::Write { tag: self.tag, received })
        }

        fn lock(&mut self) {
            let outputs = self.received(pb::write_result::Result::Done(pb::Done {}));
            assert!(self.callers.answers(&self.driver, &outputs).is_empty());
        }

        fn link(&mut self) -> Vec<Output> {
            self.received(pb::write_result::Result::Link(pb::LinkReply::default()))
        }

        fn wait(&mut self, awaited: Awaited, caller: u32) -> Wait<u32> {
            self.callers.wait(&self.driver, awaited, caller)
        }
    }

    #[test]
    fn callers_are_answered_once_the_outcome_is_certain() {
        let mut rig = Rig::new();
        assert!(matches!(rig.wait(MOVE, 1), Wait::Over(1, Reply::ResolveMove(_))), "it cannot be made yet");
        rig.lock();
        for (awaited, caller) in [(OWN, 2), (OWN, 3), (MOVE, 4), (OWN, 5)] {
            assert_eq!(rig.wait(awaited, caller), Wait::Begun);
        }
        assert_eq!(rig.callers.give_up(OWN, |caller| *caller == 3), [3]);
        let outputs = rig.link();
        let answers = rig.callers.answers(&rig.driver, &outputs);
        let answered: Vec<u32> = answers.iter().map(|(caller, _)| *caller).collect();
        assert_eq!(answered, [4, 2, 5]);
        assert!(matches!(answers[0].1, Reply::ResolveMove(_)), "{answers:?}");
        assert_eq!(rig.wait(OWN, 6), Wait::Over(6, answers[1].1.clone()), "a repeated call");
        assert_eq!(rig.wait(Awaited::Answer(TransactionId(2)), 7), Wait::Unknown(7));
        assert!(rig.callers.dismiss().is_empty());
    }

    #[test]
    fn replaced_coordinator_answers_no_callers() {
        let mut rig = Rig::new();
        rig.lock();
        assert_eq!((rig.wait(OWN, 1), rig.wait(MOVE, 2)), (Wait::Begun, Wait::Begun));
        let mut outputs = rig.link();
        outputs.push(Output::Replaced);
        assert!(rig.callers.answers(&rig.driver, &outputs).is_empty());
        assert_eq!(rig.callers.dismiss(), [2, 1]);
    }
}
