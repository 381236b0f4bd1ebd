//! Undeletes a file or symlink into a different directory from the one it was deleted in, or undeletes a
//! removed directory. A directory is restored empty, with its dead entries.
//!
//! # A file or symlink
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. LockDeadEdge old/name → target (the edge must own the target) | old directory's | 3. |
//! | 2. LinkEdge new/name → target (never replaces anything); this is the deciding step | new directory's | |
//! | 3. FreeDeadEdge old/name (the edge stops owning the target, unless 2 was refused) | old directory's | |
//!
//! Locks: both edges exclusive, both directories shared.
//!
//! The file exists again from the time of step 2, and history does not change, so no reader has to ask the
//! coordinator. The caller is answered after step 3, so that it also sees the change to the dead edge. An
//! undelete within one directory is handled by the shard without a transaction.
//!
//! # A directory
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. ReviveDirectory (owner: the new parent; locked and invisible) | target's | 4. |
//! | 2. into the directory it was deleted in: UndeleteEdge old/name → new/name; this is the deciding step | old parent's | |
//! | 2. else: LockDeadEdge old/name → target (the edge must own the target) | old parent's | 3. |
//! | 2b. LinkEdge new/name → target (never replaces anything); this is the deciding step | new parent's | |
//! | 3. after LockDeadEdge: FreeDeadEdge old/name (the edge stops owning the target, unless 2b was refused) | old parent's | |
//! | 4. UnlockDirectory, or RemoveDirectory if the undelete was refused | target's | |
//!
//! Locks: both edges exclusive, both parents shared, the target exclusive.
//!
//! The directory is invisible until its single edge exists, and complete from then on. A client that adds an
//! entry to it before step 4 has to wait. The caller is answered after step 4, when the directory is either
//! unlocked or removed again. An undelete cannot create a loop: a removed directory has no living entries, so
//! the new parent is not below it.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{
    NextAction, StepOutcome, StepRequest, TransactionSteps, impossible, link_edge, other_name, refused, reply,
};
use crate::locks::{LockSet, Mode, Resource};

#[derive(Debug)]
pub(super) struct Undelete {
    transaction: TransactionId,
    op: pb::UndeleteInode,
    state: UndeleteState,
}

#[derive(Debug)]
enum UndeleteState {
    Reviving,
    Undeleting,
    LockingDead,
    Linking,
    /// Releasing the lock on the deleted entry. Holds the caller's answer, and whether the target was
    /// undeleted.
    Freeing(pb::CrossdirReply, bool),
    Unlocking(pb::CrossdirReply),
    Removing(pb::CrossdirReply),
}

impl Undelete {
    pub(super) fn new(transaction: TransactionId, op: pb::UndeleteInode) -> Self {
        let state = if InodeId(op.target).is_directory() {
            UndeleteState::Reviving
        } else {
            UndeleteState::LockingDead
        };
        Undelete { transaction, op, state }
    }

    fn old_directory(&self) -> InodeId {
        InodeId(self.op.directory)
    }

    fn new_directory(&self) -> InodeId {
        InodeId(self.op.new_directory)
    }

    fn target(&self) -> InodeId {
        InodeId(self.op.target)
    }

    fn lock(&self) -> StepRequest {
        let step = pb::LockDeadEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            target: self.op.target,
            areas: Vec::new(),
        };
        StepRequest::Write(self.old_directory().shard(), Op::LockDeadEdge(step))
    }

    fn link(&self) -> StepRequest {
        let name = (self.new_directory(), &self.op.new_name);
        let came_from = other_name(self.op.directory, &self.op.name)
            .map(|name| pb::OtherName { died_at: self.op.died_at, ..name });
        link_edge(self.transaction, name, self.target(), came_from)
    }

    fn free(&self, lives: bool) -> StepRequest {
        let step = pb::FreeDeadEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            lives,
        };
        StepRequest::Write(self.old_directory().shard(), Op::FreeDeadEdge(step))
    }

    /// Builds the single undelete step that is used when the deleted entry and the new name are in the same
    /// directory.
    fn undelete(&self) -> StepRequest {
        let step = pb::UndeleteEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            target: self.op.target,
            new_name: self.op.new_name.clone(),
        };
        StepRequest::Write(self.old_directory().shard(), Op::UndeleteEdge(step))
    }

    /// Ends the transaction. If the target is a directory, first unlocks it if it was undeleted (`lives`), or
    /// otherwise removes it again.
    fn end(&mut self, answer: pb::CrossdirReply, lives: bool) -> NextAction {
        if !self.target().is_directory() {
            return NextAction::Finish(answer);
        }
        let transaction = self.transaction.0;
        let directory = self.op.target;
        let step = if lives {
            self.state = UndeleteState::Unlocking(answer);
            Op::UnlockDirectory(pb::UnlockDirectory { transaction, directory })
        } else {
            self.state = UndeleteState::Removing(answer);
            Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory })
        };
        NextAction::Step(StepRequest::Write(self.target().shard(), step))
    }
}

impl TransactionSteps for Undelete {
    fn kind(&self) -> &'static str {
        if self.target().is_directory() { "undelete directory" } else { "undelete file" }
    }

    fn locks(&self) -> LockSet {
        let locks = LockSet::default()
            .with_name(self.old_directory(), &self.op.name)
            .with_name(self.new_directory(), &self.op.new_name);
        if self.target().is_directory() {
            locks.with(Resource::Directory(self.target()), Mode::Exclusive)
        } else {
            locks
        }
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        let edges = [self.old_directory().shard(), self.new_directory().shard()];
        edges.into_iter().chain(self.target().is_directory().then(|| self.target().shard())).collect()
    }

    fn first(&mut self) -> StepRequest {
        if !self.target().is_directory() {
            return self.lock();
        }
        let step = pb::ReviveDirectory {
            transaction: self.transaction.0,
            directory: self.op.target,
            owner: self.op.new_directory,
        };
        StepRequest::Write(self.target().shard(), Op::ReviveDirectory(step))
    }

    fn next(&mut self, outcome: StepOutcome) -> NextAction {
        match (&self.state, outcome) {
            (UndeleteState::Reviving, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                let (state, request) = if self.old_directory() == self.new_directory() {
                    (UndeleteState::Undeleting, self.undelete())
                } else {
                    (UndeleteState::LockingDead, self.lock())
                };
                self.state = state;
                NextAction::Step(request)
            }
            (UndeleteState::Reviving, StepOutcome::Refused(error, message)) => {
                NextAction::Finish(refused(error, message))
            }
            (UndeleteState::Undeleting, StepOutcome::Linked { link, .. }) => {
                self.end(undeleted(link.created_at), true)
            }
            (
                UndeleteState::Undeleting | UndeleteState::LockingDead,
                StepOutcome::Refused(error, message),
            ) => self.end(refused(error, message), false),
            (UndeleteState::LockingDead, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                self.state = UndeleteState::Linking;
                NextAction::Step(self.link())
            }
            (UndeleteState::Linking, StepOutcome::Linked { link, .. }) => {
                self.state = UndeleteState::Freeing(undeleted(link.created_at), true);
                NextAction::Step(self.free(true))
            }
            (UndeleteState::Linking, StepOutcome::Refused(error, message)) => {
                self.state = UndeleteState::Freeing(refused(error, message), false);
                NextAction::Step(self.free(false))
            }
            (
                UndeleteState::Freeing(answer, lives),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => self.end(answer.clone(), *lives),
            (
                UndeleteState::Unlocking(answer) | UndeleteState::Removing(answer),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => NextAction::Finish(answer.clone()),
            (_, outcome) => NextAction::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            UndeleteState::Reviving => "reviving the directory",
            UndeleteState::Undeleting => "undeleting the name",
            UndeleteState::LockingDead => "locking the dead name",
            UndeleteState::Linking => "linking the new name",
            UndeleteState::Freeing(..) => "freeing the dead name",
            UndeleteState::Unlocking(_) => "unlocking the directory",
            UndeleteState::Removing(_) => "removing the directory again",
        }
    }
}

fn undeleted(created_at: u64) -> pb::CrossdirReply {
    reply(pb::crossdir_reply::Result::UndeleteInode(pb::UndeleteInodeReply { created_at }))
}
