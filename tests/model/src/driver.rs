//! The driver's behaviour: queueing for base locks, reading ancestors, clearing moves, sending steps and
//! recovering.

use crate::Protocol;
use crate::Weakness::{
    AnswerBeforeRecorded, ClaimOneOfTwo, ClaimWhenRecorded, ClearUnchecked, ClearedKeepTheirPlace,
    DropClaims, ForgetWhatWasOver, IgnoreReplaced, LateView, OneLook, OvertakeWaiting, RefuseUnchecked,
    RefusedKeepNoLocks, ReplaceUnlocked, SetSameOwner, StepBeforeRecorded, UndeleteShares,
    ViewBeforeTakeOver,
};
use crate::scenario::{Directory, Op, ROOT, TRANSACTIONS_MAX, Transaction};
use crate::state::{Driver, Job, Lost, Phase, Proposal, Reply, Set, Stage, State, Step, bit, has};
use crate::violation::Check;

impl Protocol {
    // ---- queues ----

    pub(crate) fn join(&self, state: &mut State, transaction: Transaction, cleared: bool) {
        state.driver.queue.push(transaction as u8);
        state.driver.jobs[transaction].phase = Phase::Queued { cleared };
    }

    /// Returns whether the transaction holds all its locks. Each queue is strictly first come, first served,
    /// so this is true if no earlier transaction conflicts with it.
    fn has_locks(&self, state: &State, transaction: Transaction) -> bool {
        let queue = &state.driver.queue;
        let before = queue.iter().map(|&t| usize::from(t)).take_while(|&t| t != transaction);
        let shares = self.is(UndeleteShares);
        !before.into_iter().any(|other| self.scenario.conflict(other, transaction, shares))
    }

    /// Starts every transaction that has its locks.
    pub(crate) fn start_ready_transactions(&self, state: &mut State) {
        for transaction in state.driver.queue.clone().into_iter().map(usize::from) {
            let Phase::Queued { cleared } = state.driver.jobs[transaction].phase else { continue };
            if !self.has_locks(state, transaction) {
                continue;
            }
            match self.scenario.ops[transaction] {
                Op::Rmdir { .. } => state.send(transaction, Step::RemoveDirectory),
                Op::Undelete { .. } | Op::Purge { .. } => {
                    state.send(transaction, self.first_step_of_undelete_or_purge(transaction));
                }
                Op::Move { .. } | Op::Exchange { .. } if cleared => state.send(transaction, Step::LockEdge),
                Op::Move { .. } | Op::Exchange { .. } => self.restart_read(state, transaction),
            }
        }
    }

    // ---- reading ancestors and clearing moves ----

    fn restart_read(&self, state: &mut State, transaction: Transaction) {
        let mut parents = self.scenario.new_parents(transaction).into_iter();
        let (Some(at), then) = (parents.next(), parents.next()) else { return };
        state.driver.jobs[transaction].phase = Phase::Reading { at, read: 0, changed: 0, then };
    }

    /// Returns the directories that a move claims.
    fn targets(&self, transaction: Transaction) -> Set {
        let mut targets = self.scenario.targets(transaction);
        if self.is(ClaimOneOfTwo) {
            targets.truncate(1);
        }
        targets.into_iter().fold(0, |set, target| set | bit(target))
    }

    /// Reads one more ancestor, or the new parent again.
    pub(crate) fn read(&self, state: &mut State, transaction: Transaction) {
        if let Phase::Looking { from, read, changed } = state.driver.jobs[transaction].phase {
            let is_there = state.owner[usize::from(from)].is_some();
            let refusal = Some(if is_there { Reply::Loop } else { Reply::Missing });
            state.driver.jobs[transaction].phase = Phase::Read { read, changed, refusal };
            return;
        }
        let Phase::Reading { at, read, changed, then } = state.driver.jobs[transaction].phase else { return };
        let is_exchange = matches!(self.scenario.ops[transaction], Op::Exchange { .. });
        let read = read | bit(at);
        let targets = self.scenario.targets(transaction);
        let ended = |read, refusal| Phase::Read { read, changed, refusal };
        state.driver.jobs[transaction].phase = match state.owner[usize::from(at)] {
            None => ended(read, Some(Reply::Missing)),
            Some(owner) if targets.contains(&owner) => match self.began_at(transaction, then) {
                Some(from) if from != at && !self.is(OneLook) => Phase::Looking { from, read, changed },
                _ => ended(read, Some(Reply::Loop)),
            },
            Some(owner) if owner == ROOT || (is_exchange && has(read, owner)) => {
                let read = read | bit(owner);
                match then.filter(|&next| !has(read, next)) {
                    Some(at) => Phase::Reading { at, read, changed, then: None },
                    None => ended(read, None),
                }
            }
            Some(owner) => Phase::Reading { at: owner, read, changed, then },
        };
    }

    /// Returns the new parent whose ancestors are currently being read. `then` is the other new parent, if it
    /// has not been read yet.
    fn began_at(&self, transaction: Transaction, then: Option<Directory>) -> Option<Directory> {
        let parents = self.scenario.new_parents(transaction);
        if then.is_some() { parents.first().copied() } else { parents.last().copied() }
    }

    /// Clears a move, refuses it, or lets it wait.
    pub(crate) fn decide(&self, state: &mut State, transaction: Transaction) {
        let Phase::Read { read, changed, refusal } = state.driver.jobs[transaction].phase else { return };
        let unchecked = refusal.is_some() && self.is(RefuseUnchecked);
        let behind = refusal.is_none() && self.waits_behind(state, transaction);
        if !unchecked && (behind || self.is_blocked(state, read)) {
            state.driver.jobs[transaction] = Job { phase: Phase::Waiting, waits: Some(read) };
        } else if read & changed != 0 && !unchecked && !self.is(ForgetWhatWasOver) {
            self.restart_read(state, transaction);
        } else if let Some(reply) = refusal {
            self.refuse(state, transaction, reply);
        } else {
            state.driver.jobs[transaction] = Job { phase: Phase::Clearing, waits: None };
            state.propose_own(|driver| Proposal::Cleared { transaction: transaction as u8, driver });
            if self.is(StepBeforeRecorded) {
                state.send(transaction, Step::LockEdge);
            }
        }
    }

    /// Returns whether the move is cleared and unfinished.
    fn is_clear(&self, state: &State, transaction: Transaction) -> bool {
        self.is_move(transaction)
            && match state.driver.jobs[transaction].phase {
                Phase::Clearing => !self.is(ClaimWhenRecorded),
                Phase::Stepping(_) | Phase::Queued { cleared: true } => true,
                _ => false,
            }
    }

    fn is_blocked(&self, state: &State, ancestors: Set) -> bool {
        let changes = |other| self.is_clear(state, other) && ancestors & self.targets(other) != 0;
        !self.is(ClearUnchecked) && (0..state.begun).any(changes)
    }

    fn waits_behind(&self, state: &State, transaction: Transaction) -> bool {
        let targets = self.targets(transaction);
        let relies = |job: &Job| job.waits.is_some_and(|ancestors| ancestors & targets != 0);
        !self.is(OvertakeWaiting) && state.driver.jobs[..transaction].iter().any(relies)
    }

    /// Refuses a move. The refused move stops blocking other moves, but keeps its locks.
    fn refuse(&self, state: &mut State, transaction: Transaction, reply: Reply) {
        self.check_refusal(state, transaction, reply);
        if self.is(AnswerBeforeRecorded) {
            state.answer(transaction, reply);
        }
        self.move_over(state, transaction, Phase::Refusing);
        state.propose_own(|driver| Proposal::Finish { transaction: transaction as u8, reply, driver });
        if self.is(RefusedKeepNoLocks) {
            self.release(state, transaction);
        }
    }

    /// Checks that a refusal is correct at the moment it is decided. Only the newest driver is checked,
    /// because only that driver can get the refusal recorded.
    fn check_refusal(&self, state: &mut State, transaction: Transaction, reply: Reply) {
        let was_true = reply == Reply::Loop && has(state.was_loop, transaction);
        let newest = state.driver.stage == Stage::Made { number: state.number };
        if newest && !was_true && !self.reasons(state, transaction).contains(&reply) {
            state.violate(Check::TrueRefusal);
        }
    }

    /// Returns the reasons for which a move would be refused if it read the ancestors of all its new parents
    /// now.
    pub(crate) fn reasons(&self, state: &State, transaction: Transaction) -> Vec<Reply> {
        let targets = self.scenario.targets(transaction);
        let above = |mut at| loop {
            match state.owner[usize::from(at)] {
                None => break Some(Reply::Missing),
                Some(owner) if targets.contains(&owner) => break Some(Reply::Loop),
                Some(owner) if owner == at => break None,
                Some(owner) => at = owner,
            }
        };
        self.scenario.new_parents(transaction).into_iter().filter_map(above).collect()
    }

    // ---- steps ----

    /// Handles a shard's reply to the transaction's current step.
    pub(crate) fn go_on(&self, state: &mut State, transaction: Transaction, step: Step, done: bool) {
        match self.scenario.ops[transaction] {
            Op::Undelete { .. } => return self.go_on_undelete(state, transaction, step, done),
            Op::Purge { .. } => return self.go_on_purge(state, transaction, step, done),
            Op::Move { .. } | Op::Rmdir { .. } | Op::Exchange { .. } => {}
        }
        let is_move = self.is_move(transaction);
        let is_exchange = matches!(self.scenario.ops[transaction], Op::Exchange { .. });
        let replaces = self.scenario.replaced(transaction).is_some();
        let stays = matches!(self.scenario.ops[transaction], Op::Move { old, new, .. }
            if self.scenario.parent(old) == self.scenario.parent(new));
        match (step, done) {
            (Step::LockEdge, true) if replaces && !self.is(ReplaceUnlocked) => {
                state.send(transaction, Step::LockDirectory);
            }
            (Step::LinkEdge, false) if replaces => state.send(transaction, Step::UnlockDirectory),
            (Step::UnlinkEdge, true) if replaces => state.send(transaction, Step::RemoveDirectory),
            (Step::RemoveDirectory, true) if replaces => self.ended(state, transaction, Reply::Done),
            (Step::LockEdge | Step::LockDirectory, true) => state.send(transaction, Step::LinkEdge),
            (Step::LinkEdge, true) if !stays || self.is(SetSameOwner) => {
                state.send(transaction, Step::SetOwner);
            }
            (Step::SetOwner, true) if is_exchange => state.send(transaction, Step::SetOtherOwner),
            (Step::LinkEdge | Step::SetOwner | Step::SetOtherOwner, true) => {
                state.answer(transaction, Reply::Done);
                state.send(transaction, Step::UnlinkEdge);
            }
            (Step::LinkEdge | Step::LockDirectory, false) | (Step::UnlockDirectory, true) => {
                state.send(transaction, Step::UnlockEdge);
            }
            (Step::RemoveDirectory, true) => state.send(transaction, Step::UnlinkEdge),
            (Step::UnlinkEdge, true) => self.ended(state, transaction, Reply::Done),
            (Step::UnlinkEdge, false) if !is_move => state.send(transaction, Step::RestoreDirectory),
            (Step::UnlockEdge | Step::RestoreDirectory, true)
            | (Step::LockEdge | Step::RemoveDirectory, false) => {
                self.ended(state, transaction, Reply::Refused);
            }
            _ => state.violate(Check::StepSucceeds),
        }
    }

    pub(crate) fn ended(&self, state: &mut State, transaction: Transaction, reply: Reply) {
        state.answer(transaction, reply);
        state.propose_own(|driver| Proposal::Finish { transaction: transaction as u8, reply, driver });
        self.move_over(state, transaction, Phase::Over);
        self.release(state, transaction);
    }

    /// Stops a move from blocking other moves. Waiting moves that are no longer blocked read their ancestors
    /// again.
    fn move_over(&self, state: &mut State, transaction: Transaction, phase: Phase) {
        let ran = self.is_clear(state, transaction);
        let waited = state.driver.jobs[transaction].waits.is_some();
        state.driver.jobs[transaction] = Job { phase, waits: None };
        if ran {
            for job in &mut state.driver.jobs {
                if let Phase::Reading { changed, .. }
                | Phase::Looking { changed, .. }
                | Phase::Read { changed, .. } = &mut job.phase
                {
                    *changed |= self.targets(transaction);
                }
            }
        }
        if ran || waited {
            let free = |&other: &Transaction| {
                let Job { phase: Phase::Waiting, waits: Some(ancestors) } = state.driver.jobs[other] else {
                    return false;
                };
                !self.is_blocked(state, ancestors) && !self.waits_behind(state, other)
            };
            for other in (0..state.begun).filter(free).collect::<Vec<_>>() {
                self.restart_read(state, other);
            }
        }
    }

    /// Releases the locks of a transaction.
    fn release(&self, state: &mut State, transaction: Transaction) {
        state.driver.queue.retain(|&t| usize::from(t) != transaction);
        self.start_ready_transactions(state);
    }

    // ---- applied log entries ----

    pub(crate) fn on_cleared(&self, state: &mut State, transaction: Transaction) {
        if state.driver.jobs[transaction].phase == Phase::Clearing {
            state.send(transaction, Step::LockEdge);
        }
    }

    /// Handles a transaction's end becoming durable. A refusal that was based on reading ancestors is sent to
    /// the caller now, and the shards forget the transaction.
    pub(crate) fn on_finished(&self, state: &mut State, transaction: Transaction, reply: Reply) {
        let phase = state.driver.jobs[transaction].phase;
        // The end was proposed by another driver.
        if !matches!(phase, Phase::Over | Phase::Refusing) {
            return;
        }
        state.answer(transaction, reply);
        state.driver.jobs[transaction] = Job::NONE;
        self.forget(state, transaction);
        self.release(state, transaction);
    }

    /// Makes the shards forget the transaction immediately, which is the worst case. A late step is either
    /// refused for being below the floor, or cannot arrive that late (XD-10).
    fn forget(&self, state: &mut State, transaction: Transaction) {
        state.steps[transaction] = Default::default();
        state.forgotten |= bit(transaction);
    }

    /// Handles a takeover by another driver after this driver read its view.
    pub(crate) fn on_replaced(&self, state: &mut State) {
        if !self.is(IgnoreReplaced) {
            self.restart_driver(state);
        }
    }

    // ---- recovery ----

    /// Lets another host take over while the old driver keeps running, unaware that it was replaced.
    pub(crate) fn depose_driver(&self, state: &mut State) {
        let earlier = state.lost.take().map_or([0; TRANSACTIONS_MAX], |lost| lost.sent);
        let mut sent = [0; TRANSACTIONS_MAX];
        for ((sent, earlier), steps) in sent.iter_mut().zip(earlier).zip(&mut state.steps) {
            *sent = earlier | std::mem::take(&mut steps.sent);
        }
        state.lost = Some(Box::new(Lost { driver: state.driver.clone(), sent }));
        self.restart_driver(state);
    }

    /// Discards the current driver, or the attempt to create one, and begins a new attempt.
    pub(crate) fn restart_driver(&self, state: &mut State) {
        if self.is(LateView) && matches!(state.driver.stage, Stage::Viewing { .. }) {
            state.dormant = true;
        }
        let attempt = state.driver.attempt + 1;
        let view = self.is(ViewBeforeTakeOver).then_some(state.rows);
        state.driver = Driver::new(attempt, Stage::TakingOver { view });
        state.propose(Proposal::TakeOver { attempt });
    }

    /// Rebuilds the driver from its rows, queueing cleared moves first (XD-5).
    pub(crate) fn recover(&self, state: &mut State) {
        let Stage::Viewing { view } = state.driver.stage else { return };
        state.driver.stage = Stage::Made { number: state.number };
        let rows = view.unwrap_or(state.rows);
        let cleared = |t: Transaction| rows[t].cleared && !self.is(DropClaims);
        let mut order: Vec<Transaction> = (0..state.begun).filter(|&t| rows[t].finished.is_none()).collect();
        if !self.is(ClearedKeepTheirPlace) {
            order.sort_by_key(|&t| !cleared(t));
        }
        for transaction in order {
            self.join(state, transaction, cleared(transaction));
        }
        for (transaction, row) in rows.iter().enumerate() {
            // The caller retries its request and gets the recorded reply.
            if let Some(reply) = row.finished {
                state.answer(transaction, reply);
                self.forget(state, transaction);
            }
        }
        self.start_ready_transactions(state);
    }
}
