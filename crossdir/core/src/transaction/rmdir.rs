//! rmdir: removes an empty directory's name from its parent, and then the directory's own reference to that
//! parent (its owner).
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. LockDirectory (it is empty and owned by the parent; nothing can be put into it from here on) | target's | 3. |
//! | 2. UnlinkEdge parent/name → target (owned); this is the deciding step | parent's | |
//! | 3. if 2 was refused: UnlockDirectory | target's | |
//! | 3. else: RemoveDirectory | target's | |
//!
//! Locks: the directory entry (edge) exclusive, the parent shared, the target exclusive.
//!
//! The directory exists, and is empty, until the time of step 2. After that no path leads to it, so the
//! caller is answered before step 3. A client that found the directory earlier and wants to put something
//! into it is told that the directory is locked. The client tries again, and by then the directory is either
//! removed or unlocked. A refusal is answered after step 3, so that the caller can use the directory at once.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{NextAction, StepOutcome, StepRequest, TransactionSteps, impossible, refused, reply};
use crate::locks::{LockSet, Mode, Resource};

#[derive(Debug)]
pub(super) struct Rmdir {
    transaction: TransactionId,
    op: pb::Rmdir,
    state: RmdirState,
}

#[derive(Debug)]
enum RmdirState {
    Locking,
    Unlinking,
    Removing(pb::CrossdirReply),
    Unlocking(pb::CrossdirReply),
}

impl Rmdir {
    pub(super) fn new(transaction: TransactionId, op: pb::Rmdir) -> Self {
        Rmdir { transaction, op, state: RmdirState::Locking }
    }

    fn parent(&self) -> InodeId {
        InodeId(self.op.parent)
    }

    fn target(&self) -> InodeId {
        InodeId(self.op.target)
    }

    fn unlink(&self) -> StepRequest {
        let step = pb::UnlinkEdge {
            transaction: self.transaction.0,
            directory: self.op.parent,
            name: self.op.name.clone(),
            target: self.op.target,
            owned: true,
            died_at: 0,
            went_to: None,
            by: String::new(),
        };
        StepRequest::Write(self.parent().shard(), Op::UnlinkEdge(step))
    }
}

/// Builds the step that locks a directory whose parent is `owner`, so that the directory stays empty.
pub(super) fn lock_directory(transaction: TransactionId, directory: InodeId, owner: InodeId) -> StepRequest {
    let step = pb::LockDirectory {
        transaction: transaction.0,
        directory: directory.0,
        owner: owner.0,
        removed: false,
    };
    StepRequest::Write(directory.shard(), Op::LockDirectory(step))
}

pub(super) fn unlock_directory(transaction: TransactionId, directory: InodeId) -> StepRequest {
    let step = pb::UnlockDirectory { transaction: transaction.0, directory: directory.0 };
    StepRequest::Write(directory.shard(), Op::UnlockDirectory(step))
}

pub(super) fn remove_directory(transaction: TransactionId, directory: InodeId) -> StepRequest {
    let step = pb::RemoveDirectory { transaction: transaction.0, directory: directory.0 };
    StepRequest::Write(directory.shard(), Op::RemoveDirectory(step))
}

impl TransactionSteps for Rmdir {
    fn kind(&self) -> &'static str {
        "rmdir"
    }

    fn locks(&self) -> LockSet {
        LockSet::default()
            .with_name(self.parent(), &self.op.name)
            .with(Resource::Directory(self.target()), Mode::Exclusive)
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        BTreeSet::from([self.target().shard(), self.parent().shard()])
    }

    fn first(&mut self) -> StepRequest {
        lock_directory(self.transaction, self.target(), self.parent())
    }

    fn next(&mut self, outcome: StepOutcome) -> NextAction {
        match (&self.state, outcome) {
            (RmdirState::Locking, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                self.state = RmdirState::Unlinking;
                NextAction::Step(self.unlink())
            }
            (RmdirState::Locking, StepOutcome::Refused(error, message)) => {
                NextAction::Finish(refused(error, message))
            }
            (RmdirState::Unlinking, StepOutcome::Done { time } | StepOutcome::Linked { time, .. }) => {
                let removed = pb::RmdirReply { died_at: time.0 };
                let answer = reply(pb::crossdir_reply::Result::Rmdir(removed));
                self.state = RmdirState::Removing(answer.clone());
                NextAction::AnswerThen(answer, remove_directory(self.transaction, self.target()))
            }
            (RmdirState::Unlinking, StepOutcome::Refused(error, message)) => {
                self.state = RmdirState::Unlocking(refused(error, message));
                NextAction::Step(unlock_directory(self.transaction, self.target()))
            }
            (
                RmdirState::Unlocking(answer) | RmdirState::Removing(answer),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => NextAction::Finish(answer.clone()),
            (_, outcome) => NextAction::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            RmdirState::Locking => "locking the directory",
            RmdirState::Unlinking => "unlinking the name",
            RmdirState::Removing(_) => "removing the directory",
            RmdirState::Unlocking(_) => "unlocking the directory",
        }
    }
}
