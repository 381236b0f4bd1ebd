//! Purges a deleted directory entry (dead edge) together with the inode that it owns. That inode is either a
//! file or symlink on another shard, or a removed directory with no remaining entries, current or deleted.
//!
//! # A file or symlink
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. PurgeDeadEdge directory/name → target (the edge must own the target); this is the deciding step | directory's | |
//! | 2. PurgeFile: the file's blocks may now be erased | target's | |
//!
//! Locks: the edge exclusive, the directory shared.
//!
//! After step 1 the file can no longer be found, not even among deleted entries, and cannot be undeleted. The
//! need to run step 2 is recorded. If the directory and the file are on the same shard, that shard purges
//! them without a transaction.
//!
//! # A directory
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. LockDirectory (must be removed and have no entries; it cannot be undeleted from here on) | target's | 3. |
//! | 2. PurgeDeadEdge parent/name → target (the edge must own the target); this is the deciding step | parent's | |
//! | 3. if 2 was refused: UnlockDirectory | target's | |
//! | 3. else: PurgeDirectory | target's | |
//!
//! Locks: the edge exclusive, the parent shared, the target exclusive.
//!
//! The steps mirror the rmdir ([`super::rmdir`]) that removed the directory earlier. The caller is answered
//! after step 3, when the directory is completely gone.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{NextAction, StepOutcome, StepRequest, TransactionSteps, impossible, refused, reply};
use crate::locks::{LockSet, Mode, Resource};

#[derive(Debug)]
pub(super) struct Purge {
    transaction: TransactionId,
    op: pb::PurgeInode,
    state: PurgeState,
}

#[derive(Debug)]
enum PurgeState {
    Locking,
    PurgingEdge,
    Purging,
    Unlocking(pb::CrossdirReply),
}

impl Purge {
    pub(super) fn new(transaction: TransactionId, op: pb::PurgeInode) -> Self {
        let state =
            if InodeId(op.target).is_directory() { PurgeState::Locking } else { PurgeState::PurgingEdge };
        Purge { transaction, op, state }
    }

    fn directory(&self) -> InodeId {
        InodeId(self.op.directory)
    }

    fn target(&self) -> InodeId {
        InodeId(self.op.target)
    }

    fn purge_edge(&self) -> StepRequest {
        let step = pb::PurgeDeadEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            target: self.op.target,
            removal: self.op.removal.clone(),
        };
        StepRequest::Write(self.directory().shard(), Op::PurgeDeadEdge(step))
    }

    fn on_target(&self, op: Op) -> NextAction {
        NextAction::Step(StepRequest::Write(self.target().shard(), op))
    }
}

impl TransactionSteps for Purge {
    fn kind(&self) -> &'static str {
        if self.target().is_directory() { "purge directory" } else { "purge file" }
    }

    fn locks(&self) -> LockSet {
        let locks = LockSet::default().with_name(self.directory(), &self.op.name);
        if self.target().is_directory() {
            locks.with(Resource::Directory(self.target()), Mode::Exclusive)
        } else {
            locks
        }
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        BTreeSet::from([self.directory().shard(), self.target().shard()])
    }

    fn first(&mut self) -> StepRequest {
        if !self.target().is_directory() {
            return self.purge_edge();
        }
        let step = pb::LockDirectory {
            transaction: self.transaction.0,
            directory: self.op.target,
            owner: 0,
            removed: true,
        };
        StepRequest::Write(self.target().shard(), Op::LockDirectory(step))
    }

    fn next(&mut self, outcome: StepOutcome) -> NextAction {
        let transaction = self.transaction.0;
        let directory = self.op.target;
        match (&self.state, outcome) {
            (PurgeState::Locking, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                self.state = PurgeState::PurgingEdge;
                NextAction::Step(self.purge_edge())
            }
            (PurgeState::PurgingEdge, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                self.state = PurgeState::Purging;
                self.on_target(if self.target().is_directory() {
                    Op::PurgeDirectory(pb::PurgeDirectory { transaction, directory })
                } else {
                    Op::PurgeFile(pb::PurgeFile { transaction, file: self.op.target })
                })
            }
            (PurgeState::PurgingEdge, StepOutcome::Refused(error, message))
                if self.target().is_directory() =>
            {
                self.state = PurgeState::Unlocking(refused(error, message));
                self.on_target(Op::UnlockDirectory(pb::UnlockDirectory { transaction, directory }))
            }
            (PurgeState::Locking | PurgeState::PurgingEdge, StepOutcome::Refused(error, message)) => {
                NextAction::Finish(refused(error, message))
            }
            (PurgeState::Purging, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                NextAction::Finish(reply(pb::crossdir_reply::Result::PurgeInode(pb::PurgeInodeReply {})))
            }
            (PurgeState::Unlocking(answer), StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                NextAction::Finish(answer.clone())
            }
            (_, outcome) => NextAction::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            PurgeState::Locking => "locking the directory",
            PurgeState::PurgingEdge => "purging the dead name",
            PurgeState::Purging if self.target().is_directory() => "purging the directory",
            PurgeState::Purging => "purging the file",
            PurgeState::Unlocking(_) => "unlocking the directory",
        }
    }
}
