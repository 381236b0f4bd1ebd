//! Moves a file, symlink or directory to another directory.
//!
//! # A file or symlink
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. LockEdge old/name → target (checks that it exists, and keeps it) | old directory's | 3. |
//! | 2. LinkEdge new/name → target; this is the deciding step | new directory's | |
//! | 3. if 2 was refused: UnlockEdge old/name | old directory's | |
//! | 3. else: UnlinkEdge old/name (not owned, as the file still exists) | old directory's | |
//!
//! Locks: both edges exclusive, both directories shared.
//!
//! The move takes effect at the time of step 2. Step 3 records that time as the death of the old name, and a
//! reader that finds the old name locked before then asks the coordinator. No reader therefore ever sees the
//! file under both names or under neither, so a successful move can be answered before step 3. A refused move
//! is answered after step 3, so that the caller finds the old name unlocked.
//!
//! # A directory
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. Stat from the new parent up to the root, to check that the moved directory is not an ancestor | each ancestor's | |
//! | 1. if it is: Stat the new parent again. If it is gone, there was no loop | new parent's | |
//! | 2. LockEdge old/name → target | old parent's | 4. |
//! | 3. LinkEdge new/name → target (the name is free); this is the deciding step | new parent's | |
//! | 4. if 3 was refused: UnlockEdge old/name | old parent's | |
//! | 4. else: SetOwner target → new parent | target's | |
//! | 5. UnlinkEdge old/name (not owned) | old parent's | |
//!
//! Locks: both edges exclusive, both parents and the moved directory shared. A shard may still remove any of
//! these directories, but none can reappear before the move ends (XD-13).
//!
//! Between steps 1 and 2 the move is cleared ([`crate::moves`], XD-8), so that it cannot form a loop together
//! with other moves. Only moves need this. A directory's owner changes through SetOwner, which only moves and
//! exchanges use, through its removal, or through its undeletion. If step 3 finds the new parent, that parent
//! existed the whole time, and so did its ancestors, because each contains a directory.
//!
//! If the new parent is gone, one of its ancestors may have been removed too, and then undeleted below the
//! moved directory while the ancestors were being read. This is why step 1 reads the new parent a second
//! time.
//!
//! Step 1 is the only step that no shard remembers, so the clearance is recorded before step 2. After a crash
//! the move does not read the ancestors again, but continues with what it found. If step 1 refuses the move,
//! the caller is answered after the refusal is recorded.
//!
//! The move takes effect at the time of step 3, and is answered before step 5, like a file move.
//!
//! # A directory that replaces an empty one
//!
//! The steps of an rmdir are added around step 3, which replaces exactly that directory. The replaced
//! directory is locked exclusively.
//!
//! | step | shard | undo |
//! |---|---|---|
//! | before 3: LockDirectory (checks that it is empty, and keeps it so); if refused, 4. | replaced directory's | UnlockDirectory, before 4. |
//! | after 5: RemoveDirectory | replaced directory's | |
//!
//! Both names may be in the same directory. SetOwner is then skipped: the owner is correct from step 3 on, so
//! a shard may already have removed the moved directory.

use std::collections::BTreeSet;

use eggs_proto::limits::DEPTH_MAX;
use eggs_proto::{CrossdirError, InodeId, ShardId, Time, TransactionId, pb};
use pb::write_op::Op;

use super::rmdir::{lock_directory, remove_directory, unlock_directory};
use super::{
    MoveProgress, NextAction, StepOutcome, StepRequest, TransactionSteps, impossible, lock_edge, other_name,
    refusal, refused, reply, unlock_edge,
};
use crate::locks::{LockSet, Mode, Resource};
use crate::moves::MoveClaim;

#[derive(Debug)]
pub(super) struct MoveTransaction {
    transaction: TransactionId,
    op: pb::Move,
    state: MoveStep,
}

#[derive(Debug)]
enum MoveStep {
    /// Checking the new parent's ancestors for a loop. Holds the directories that were already read, and the
    /// one that is being read.
    Checking(Vec<InodeId>, InodeId),
    /// Re-reading the new parent. Holds the directories that were read, and the reply to give if the new
    /// parent still exists.
    LookingAgain(Vec<InodeId>, pb::CrossdirReply),
    Locking,
    LockingReplaced,
    Linking,
    /// Updating the moved directory's parent (owner). Holds the time at which the new name appeared.
    SettingOwner(Time),
    /// Removing the old name. Holds the caller's answer, and the time at which the new name appeared.
    Unlinking(pb::CrossdirReply, Time),
    RemovingReplaced(pb::CrossdirReply, Time),
    UnlockingReplaced(pb::CrossdirReply),
    Unlocking(pb::CrossdirReply),
}

impl MoveTransaction {
    pub(super) fn new(transaction: TransactionId, op: pb::Move) -> Self {
        MoveTransaction { transaction, op, state: MoveStep::Locking }
    }

    fn old_directory(&self) -> InodeId {
        InodeId(self.op.old_directory)
    }

    fn new_directory(&self) -> InodeId {
        InodeId(self.op.new_directory)
    }

    fn target(&self) -> InodeId {
        InodeId(self.op.target)
    }

    /// Returns the empty directory that the move replaces, if any.
    fn replaced(&self) -> Option<InodeId> {
        Some(InodeId(self.op.replaced_directory)).filter(|replaced| !replaced.is_null())
    }

    fn lock(&self) -> StepRequest {
        lock_edge(self.transaction, self.old_directory(), &self.op.old_name, self.op.target)
    }

    fn unlock(&mut self, refusal: pb::CrossdirReply) -> NextAction {
        self.state = MoveStep::Unlocking(refusal);
        NextAction::Step(unlock_edge(self.transaction, self.old_directory(), &self.op.old_name))
    }

    fn link(&mut self) -> NextAction {
        let replace = if self.target().is_directory() { pb::Replace::Refuse } else { self.op.replace() };
        let step = pb::LinkEdge {
            transaction: self.transaction.0,
            directory: self.op.new_directory,
            name: self.op.new_name.clone(),
            target: self.op.target,
            replace: replace.into(),
            came_from: other_name(self.op.old_directory, &self.op.old_name),
            replaced_directory: self.op.replaced_directory,
            by: String::new(),
            areas: Vec::new(),
        };
        self.state = MoveStep::Linking;
        NextAction::Step(StepRequest::Write(self.new_directory().shard(), Op::LinkEdge(step)))
    }

    /// Answers the caller, and then removes the old name as of the time at which the new one appeared.
    fn answer_then_unlink(&mut self, answer: pb::CrossdirReply, moved_at: Time) -> NextAction {
        let step = pb::UnlinkEdge {
            transaction: self.transaction.0,
            directory: self.op.old_directory,
            name: self.op.old_name.clone(),
            target: self.op.target,
            owned: false,
            died_at: moved_at.0,
            went_to: other_name(self.op.new_directory, &self.op.new_name),
            by: String::new(),
        };
        self.state = MoveStep::Unlinking(answer.clone(), moved_at);
        NextAction::AnswerThen(answer, StepRequest::Write(self.old_directory().shard(), Op::UnlinkEdge(step)))
    }

    /// Advances the loop check to the parent (owner) of the directory just read, or ends the check.
    fn climb(&mut self, mut read: Vec<InodeId>, at: InodeId, owner: Option<InodeId>) -> NextAction {
        read.push(at);
        let target = self.target();
        let root = InodeId::ROOT;
        match owner {
            None => self.checked(read, Some(refusal(CrossdirError::NotDirectory, at))),
            Some(owner) if owner.is_null() => self.checked(read, Some(refusal(CrossdirError::NotFound, at))),
            Some(owner) if owner == target => self.look_again(read, refusal(CrossdirError::Loop, target)),
            _ if read.len() >= DEPTH_MAX => {
                let refusal = refusal(CrossdirError::TooDeep, self.new_directory());
                self.look_again(read, refusal)
            }
            Some(owner) if owner == root || at == root => {
                if at != root {
                    read.push(root);
                }
                self.checked(read, None)
            }
            Some(owner) => {
                self.state = MoveStep::Checking(read, owner);
                NextAction::Step(StepRequest::Stat(owner))
            }
        }
    }

    /// Ends the check for a directory loop. `reply` is set if the move is refused.
    fn checked(&self, ancestors: Vec<InodeId>, reply: Option<pb::CrossdirReply>) -> NextAction {
        NextAction::Clear(MoveClaim { targets: vec![self.target()], ancestors }, reply)
    }

    /// Reads the new parent again, unless it was the last directory read.
    fn look_again(&mut self, read: Vec<InodeId>, reply: pb::CrossdirReply) -> NextAction {
        if read.len() == 1 {
            return self.checked(read, Some(reply));
        }
        self.state = MoveStep::LookingAgain(read, reply);
        NextAction::Step(StepRequest::Stat(self.new_directory()))
    }

    fn set_owner(&self) -> StepRequest {
        let step = pb::SetOwner {
            transaction: self.transaction.0,
            directory: self.op.target,
            owner: self.op.new_directory,
        };
        StepRequest::Write(self.target().shard(), Op::SetOwner(step))
    }
}

impl TransactionSteps for MoveTransaction {
    fn kind(&self) -> &'static str {
        if self.target().is_directory() { "move directory" } else { "move file" }
    }

    fn locks(&self) -> LockSet {
        let mut locks = LockSet::default()
            .with_name(self.old_directory(), &self.op.old_name)
            .with_name(self.new_directory(), &self.op.new_name);
        if let Some(replaced) = self.replaced() {
            locks = locks.with(Resource::Directory(replaced), Mode::Exclusive);
        }
        if self.target().is_directory() {
            locks.with(Resource::Directory(self.target()), Mode::Shared)
        } else {
            locks
        }
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        let parents = [self.old_directory(), self.new_directory()].into_iter();
        parents.chain(self.owned()).chain(self.replaced()).map(InodeId::shard).collect()
    }

    fn first(&mut self) -> StepRequest {
        if !self.target().is_directory() {
            return self.lock();
        }
        let at = self.new_directory();
        self.state = MoveStep::Checking(Vec::new(), at);
        StepRequest::Stat(at)
    }

    fn clear(&mut self) -> Option<StepRequest> {
        self.state = MoveStep::Locking;
        self.target().is_directory().then(|| self.lock())
    }

    fn owned(&self) -> Vec<InodeId> {
        if self.target().is_directory() { vec![self.target()] } else { Vec::new() }
    }

    fn next(&mut self, outcome: StepOutcome) -> NextAction {
        let replaced = self.replaced();
        match (&mut self.state, outcome) {
            (MoveStep::Checking(read, at), StepOutcome::Attributes(attributes)) => {
                let read = std::mem::take(read);
                let at = *at;
                self.climb(read, at, attributes.parent.map(InodeId))
            }
            (MoveStep::Checking(read, at), StepOutcome::Refused(error, message)) => {
                let mut ancestors = std::mem::take(read);
                ancestors.push(*at);
                self.checked(ancestors, Some(refused(error, message)))
            }
            (MoveStep::LookingAgain(read, reply), StepOutcome::Attributes(attributes)) => {
                let read = std::mem::take(read);
                let reply = reply.clone();
                let gone = attributes.parent.is_some_and(|owner| InodeId(owner).is_null());
                let not_found = || refusal(CrossdirError::NotFound, self.new_directory());
                self.checked(read, Some(if gone { not_found() } else { reply }))
            }
            (MoveStep::LookingAgain(read, _), StepOutcome::Refused(error, message)) => {
                let read = std::mem::take(read);
                self.checked(read, Some(refused(error, message)))
            }
            (MoveStep::Locking, StepOutcome::Refused(error, message)) => {
                NextAction::Finish(refused(error, message))
            }
            (MoveStep::Locking, StepOutcome::Done { .. } | StepOutcome::Linked { .. }) => {
                let Some(replaced) = replaced else { return self.link() };
                self.state = MoveStep::LockingReplaced;
                NextAction::Step(lock_directory(self.transaction, replaced, self.new_directory()))
            }
            (MoveStep::LockingReplaced, StepOutcome::Done { .. }) => self.link(),
            (MoveStep::LockingReplaced, StepOutcome::Refused(error, message)) => {
                self.unlock(refused(error, message))
            }
            (MoveStep::Linking, StepOutcome::Linked { link, .. }) => {
                if !self.target().is_directory() || self.old_directory() == self.new_directory() {
                    return self.answer_then_unlink(moved(link.replaced), Time(link.created_at));
                }
                self.state = MoveStep::SettingOwner(Time(link.created_at));
                NextAction::Step(self.set_owner())
            }
            (MoveStep::Linking, StepOutcome::Refused(error, message)) => {
                let Some(replaced) = replaced else { return self.unlock(refused(error, message)) };
                self.state = MoveStep::UnlockingReplaced(refused(error, message));
                NextAction::Step(unlock_directory(self.transaction, replaced))
            }
            (MoveStep::UnlockingReplaced(refusal), StepOutcome::Done { .. }) => {
                let refusal = refusal.clone();
                self.unlock(refusal)
            }
            (&mut MoveStep::SettingOwner(moved_at), outcome) => {
                let answer = match outcome {
                    StepOutcome::Done { .. } | StepOutcome::Linked { .. } => {
                        moved(self.op.replaced_directory)
                    }
                    // Setting the directory's parent (owner) failed. Continue, so that the directory is left
                    // with one name and not two. fsck finds the wrong parent.
                    other => impossible(self.transaction, self.step(), &other),
                };
                self.answer_then_unlink(answer, moved_at)
            }
            (
                MoveStep::Unlinking(answer, moved_at),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => {
                let Some(replaced) = replaced else { return NextAction::Finish(answer.clone()) };
                self.state = MoveStep::RemovingReplaced(answer.clone(), *moved_at);
                NextAction::Step(remove_directory(self.transaction, replaced))
            }
            (
                MoveStep::RemovingReplaced(answer, _) | MoveStep::Unlocking(answer),
                StepOutcome::Done { .. } | StepOutcome::Linked { .. },
            ) => NextAction::Finish(answer.clone()),
            (_, outcome) => NextAction::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn moved(&self) -> MoveProgress {
        match self.state {
            MoveStep::Checking(..)
            | MoveStep::LookingAgain(..)
            | MoveStep::Locking
            | MoveStep::LockingReplaced => MoveProgress::NotYet,
            MoveStep::UnlockingReplaced(_) | MoveStep::Unlocking(_) => MoveProgress::Never,
            MoveStep::Linking => MoveProgress::Perhaps,
            MoveStep::SettingOwner(at) | MoveStep::Unlinking(_, at) | MoveStep::RemovingReplaced(_, at) => {
                MoveProgress::At(at)
            }
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            MoveStep::Checking(..) | MoveStep::LookingAgain(..) => "checking for loops",
            MoveStep::Locking => "locking the old name",
            MoveStep::LockingReplaced => "locking the replaced directory",
            MoveStep::Linking => "linking the new name",
            MoveStep::SettingOwner(_) => "setting the owner",
            MoveStep::Unlinking(..) => "unlinking the old name",
            MoveStep::RemovingReplaced(..) => "removing the replaced directory",
            MoveStep::UnlockingReplaced(_) => "unlocking the replaced directory",
            MoveStep::Unlocking(_) => "unlocking the old name",
        }
    }
}

fn moved(replaced: u64) -> pb::CrossdirReply {
    reply(pb::crossdir_reply::Result::Move(pb::MoveReply { replaced }))
}
