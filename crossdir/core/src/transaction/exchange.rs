//! Exchanges the targets of two names in different directories. The targets may be any mix of files, symlinks
//! and directories.
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. for directories: Stat from each new parent up to the root, to check that neither target is an ancestor | each ancestor's | |
//! | 1. if a target is an ancestor: Stat that new parent again. If it is gone, there was no loop | new parent's | |
//! | 2. LockEdge name → target (checks that the entry exists, and keeps it unchanged) | directory's | 4. |
//! | 3. ExchangeEdge other name: other target → target; this is the deciding step | other directory's | |
//! | 4. if 3 was refused: UnlockEdge name | directory's | |
//! | 4. else, for directories: SetOwners | targets' | |
//! | 5. SettleEdge name: target → other target, with the time of 3 | directory's | |
//!
//! Locks: both directory entries (edges) exclusive, both parents and the exchanged directories shared.
//!
//! The exchange takes effect at the time of step 3. Step 5 records that time for the locked name too, and a
//! reader that finds the name locked before then asks the coordinator. At any time, therefore, each inode has
//! one name and each name points to one inode. A successful exchange is answered before step 5, like a move
//! ([`super::move_inode`]). A refused one is answered after the name is unlocked.
//!
//! Between steps 1 and 2, an exchange of directories waits for permission to proceed (is cleared), like a
//! directory move ([`super::move_inode`]), because it amounts to two simultaneous moves ([`crate::moves`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_proto::limits::DEPTH_MAX;
use eggs_proto::{CrossdirError, InodeId, ShardId, Time, TransactionId, pb};
use pb::write_op::Op;

use super::{
    MoveProgress, NextAction, StepOutcome, StepRequest, TransactionSteps, impossible, lock_edge, other_name,
    refusal, refused, reply, unlock_edge,
};
use crate::locks::{LockSet, Mode, Resource};
use crate::moves::MoveClaim;

#[derive(Debug)]
pub(super) struct ExchangeTransaction {
    transaction: TransactionId,
    op: pb::ExchangeAcross,
    state: ExchangeState,
}

#[derive(Debug)]
enum ExchangeState {
    Checking(AncestorWalk),
    /// Re-reading the new parent. Holds the directories that were read, the new parent, and the reply to give
    /// if it still exists.
    LookingAgain(Vec<InodeId>, InodeId, pb::CrossdirReply),
    Locking,
    Exchanging,
    /// Updating the parents of the exchanged directories. Holds the time of the exchange, and the requests
    /// that are still to be sent.
    SettingOwners(Time, VecDeque<StepRequest>),
    /// Pointing the locked name to its new target. Holds the caller's answer and the time of the exchange.
    Settling(pb::CrossdirReply, Time),
    Unlocking(pb::CrossdirReply),
}

/// The state of a walk from a new parent up to the root, which checks that an exchange creates no directory
/// loop.
#[derive(Debug, Default)]
struct AncestorWalk {
    read: Vec<InodeId>,
    /// The new parent at which the walk started.
    from: InodeId,
    /// The directory that is being read.
    at: InodeId,
    /// The number of levels between the new parent and `at`.
    height: usize,
    /// The exchange's other new parent, if its ancestors are still to be read.
    then: Option<InodeId>,
}

impl ExchangeTransaction {
    pub(super) fn new(transaction: TransactionId, op: pb::ExchangeAcross) -> Self {
        ExchangeTransaction { transaction, op, state: ExchangeState::Locking }
    }

    fn directory(&self) -> InodeId {
        InodeId(self.op.directory)
    }

    fn other_directory(&self) -> InodeId {
        InodeId(self.op.other_directory)
    }

    /// Returns the targets that are directories, each with its new parent.
    fn moved_directories(&self) -> impl Iterator<Item = (InodeId, InodeId)> {
        let both = [
            (InodeId(self.op.target), self.other_directory()),
            (InodeId(self.op.other_target), self.directory()),
        ];
        both.into_iter().filter(|(target, _)| target.is_directory())
    }

    fn claim(&self, ancestors: Vec<InodeId>) -> MoveClaim {
        MoveClaim { targets: self.owned(), ancestors }
    }

    /// Advances the loop check: reads the parent (owner) of the directory just read, then the ancestors of
    /// the other new parent, and then ends the check.
    fn climb(&mut self, mut check: AncestorWalk, owner: Option<InodeId>) -> NextAction {
        let at = check.at;
        let root = InodeId::ROOT;
        check.read.push(at);
        let refuse = |error: CrossdirError, what: InodeId| Some(refusal(error, what));
        let refusal = match owner {
            None => refuse(CrossdirError::NotDirectory, at),
            Some(owner) if owner.is_null() => refuse(CrossdirError::NotFound, at),
            Some(owner) if self.owned().contains(&owner) => refuse(CrossdirError::Loop, owner),
            Some(_) if check.height >= DEPTH_MAX => refuse(CrossdirError::TooDeep, at),
            // The remaining ancestors were read already. If they have changed since, the whole check is
            // repeated.
            Some(owner) if check.read.contains(&owner) => None,
            Some(owner) if owner == root => {
                check.read.push(root);
                None
            }
            Some(owner) => {
                let height = check.height + 1;
                return self.look_at(AncestorWalk { at: owner, height, ..check });
            }
        };
        match (refusal, check.then.take()) {
            (None, Some(next)) if !check.read.contains(&next) => {
                self.look_at(AncestorWalk { from: next, at: next, height: 0, ..check })
            }
            // Re-read the new parent before refusing, as a single directory move does
            // ([`super::move_inode`]).
            (Some(refusal), _) if check.height > 0 && !owner.is_none_or(InodeId::is_null) => {
                self.state = ExchangeState::LookingAgain(check.read, check.from, refusal);
                NextAction::Step(StepRequest::Stat(check.from))
            }
            (refusal, _) => NextAction::Clear(self.claim(check.read), refusal),
        }
    }

    fn look_at(&mut self, check: AncestorWalk) -> NextAction {
        let at = check.at;
        self.state = ExchangeState::Checking(check);
        NextAction::Step(StepRequest::Stat(at))
    }

    fn lock(&self) -> StepRequest {
        lock_edge(self.transaction, self.directory(), &self.op.name, self.op.target)
    }

    fn unlock(&self) -> StepRequest {
        unlock_edge(self.transaction, self.directory(), &self.op.name)
    }

    fn exchange(&self) -> StepRequest {
        let step = pb::ExchangeEdge {
            transaction: self.transaction.0,
            directory: self.op.other_directory,
            name: self.op.other_name.clone(),
            target: self.op.other_target,
            new_target: self.op.target,
            other: other_name(self.op.directory, &self.op.name),
            by: String::new(),
            areas: Vec::new(),
        };
        StepRequest::Write(self.other_directory().shard(), Op::ExchangeEdge(step))
    }

    /// Builds the requests that set the new parents of the exchanged directories. There is one request per
    /// shard, because a shard treats a second step of the same kind as a retry of the first.
    fn set_owners(&self) -> VecDeque<StepRequest> {
        let mut shards: BTreeMap<ShardId, Vec<pb::DirectoryOwner>> = BTreeMap::new();
        for (directory, owner) in self.moved_directories() {
            let owners = shards.entry(directory.shard()).or_default();
            owners.push(pb::DirectoryOwner { directory: directory.0, owner: owner.0 });
        }
        let request = |(shard, owners)| {
            StepRequest::Write(
                shard,
                Op::SetOwners(pb::SetOwners { transaction: self.transaction.0, owners }),
            )
        };
        shards.into_iter().map(request).collect()
    }

    fn settle(&self, exchanged_at: Time) -> StepRequest {
        let step = pb::SettleEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            target: self.op.target,
            new_target: self.op.other_target,
            exchanged_at: exchanged_at.0,
            other: other_name(self.op.other_directory, &self.op.other_name),
            by: String::new(),
        };
        StepRequest::Write(self.directory().shard(), Op::SettleEdge(step))
    }

    /// Sets the new parents (owners) of the remaining exchanged directories. Then answers the caller and
    /// points the locked name to its new target.
    fn go_on(&mut self, at: Time, mut owners: VecDeque<StepRequest>) -> NextAction {
        if let Some(next) = owners.pop_front() {
            self.state = ExchangeState::SettingOwners(at, owners);
            return NextAction::Step(next);
        }
        let exchanged = pb::ExchangeReply { exchanged_at: at.0 };
        self.answer_then_settle(reply(pb::crossdir_reply::Result::Exchange(exchanged)), at)
    }

    fn answer_then_settle(&mut self, answer: pb::CrossdirReply, at: Time) -> NextAction {
        self.state = ExchangeState::Settling(answer.clone(), at);
        NextAction::AnswerThen(answer, self.settle(at))
    }
}

impl TransactionSteps for ExchangeTransaction {
    fn kind(&self) -> &'static str {
        "exchange"
    }

    fn locks(&self) -> LockSet {
        let locks = LockSet::default()
            .with_name(self.directory(), &self.op.name)
            .with_name(self.other_directory(), &self.op.other_name);
        let shared = |locks: LockSet, directory| locks.with(Resource::Directory(directory), Mode::Shared);
        self.owned().into_iter().fold(locks, shared)
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        let edges = [self.directory().shard(), self.other_directory().shard()];
        edges.into_iter().chain(self.owned().into_iter().map(InodeId::shard)).collect()
    }

    fn first(&mut self) -> StepRequest {
        let mut parents = self.moved_directories().map(|(_, parent)| parent);
        let first = parents.next();
        let then = parents.next();
        drop(parents);
        match first {
            Some(at) => {
                self.state =
                    ExchangeState::Checking(AncestorWalk { from: at, at, then, ..AncestorWalk::default() });
                StepRequest::Stat(at)
            }
            None => {
                self.state = ExchangeState::Locking;
                self.lock()
            }
        }
    }

    fn clear(&mut self) -> Option<StepRequest> {
        self.state = ExchangeState::Locking;
        Some(self.lock())
    }

    fn owned(&self) -> Vec<InodeId> {
        self.moved_directories().map(|(directory, _)| directory).collect()
    }

    fn next(&mut self, outcome: StepOutcome) -> NextAction {
        match (&mut self.state, outcome) {
            (ExchangeState::Checking(check), StepOutcome::Attributes(attributes)) => {
                let check = std::mem::take(check);
                self.climb(check, attributes.parent.map(InodeId))
            }
            (ExchangeState::Checking(check), StepOutcome::Refused(error, message)) => {
                let mut check = std::mem::take(check);
                check.read.push(check.at);
                NextAction::Clear(self.claim(check.read), Some(refused(error, message)))
            }
            (ExchangeState::LookingAgain(read, from, reply), StepOutcome::Attributes(attributes)) => {
                let gone = attributes.parent.is_some_and(|owner| InodeId(owner).is_null());
                let reply = if gone { refusal(CrossdirError::NotFound, *from) } else { reply.clone() };
                let read = std::mem::take(read);
                NextAction::Clear(self.claim(read), Some(reply))
            }
            (ExchangeState::LookingAgain(read, ..), StepOutcome::Refused(error, message)) => {
                let read = std::mem::take(read);
                NextAction::Clear(self.claim(read), Some(refused(error, message)))
            }
            (ExchangeState::Locking, StepOutcome::Refused(error, message)) => {
                NextAction::Finish(refused(error, message))
            }
            (ExchangeState::Locking, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                self.state = ExchangeState::Exchanging;
                NextAction::Step(self.exchange())
            }
            (ExchangeState::Exchanging, StepOutcome::Linked { link, .. }) => {
                let owners = self.set_owners();
                self.go_on(Time(link.created_at), owners)
            }
            (ExchangeState::Exchanging, StepOutcome::Refused(error, message)) => {
                self.state = ExchangeState::Unlocking(refused(error, message));
                NextAction::Step(self.unlock())
            }
            (
                ExchangeState::SettingOwners(at, rest),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => {
                let at = *at;
                let rest = std::mem::take(rest);
                self.go_on(at, rest)
            }
            // Setting a directory's parent (owner) failed. Continue anyway, so that each name points to one
            // inode. fsck will find the wrong parent.
            (&mut ExchangeState::SettingOwners(at, _), outcome) => {
                let answer = impossible(self.transaction, self.step(), &outcome);
                self.answer_then_settle(answer, at)
            }
            (
                ExchangeState::Settling(answer, _) | ExchangeState::Unlocking(answer),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => NextAction::Finish(answer.clone()),
            (_, outcome) => NextAction::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn moved(&self) -> MoveProgress {
        match self.state {
            ExchangeState::Checking(_) | ExchangeState::LookingAgain(..) | ExchangeState::Locking => {
                MoveProgress::NotYet
            }
            ExchangeState::Unlocking(_) => MoveProgress::Never,
            ExchangeState::Exchanging => MoveProgress::Perhaps,
            ExchangeState::SettingOwners(at, _) | ExchangeState::Settling(_, at) => {
                MoveProgress::Exchanged(at, InodeId(self.op.other_target))
            }
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            ExchangeState::Checking(_) | ExchangeState::LookingAgain(..) => "checking for loops",
            ExchangeState::Locking => "locking the name",
            ExchangeState::Exchanging => "exchanging the other name",
            ExchangeState::SettingOwners(..) => "setting the owners",
            ExchangeState::Settling(..) => "exchanging the name",
            ExchangeState::Unlocking(_) => "unlocking the name",
        }
    }
}
