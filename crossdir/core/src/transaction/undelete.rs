//! Undeletes a file or symlink under another directory than the one where it died, or a removed directory,
//! which comes back empty, with its dead entries.
//!
//! # A file or symlink
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. LockDeadEdge old/name → target (it died there, and owns it) | old directory's | 3. |
//! | 2. LinkEdge new/name → target (never replaces anything); this decides | new directory's | |
//! | 3. FreeDeadEdge old/name (it no longer owns the target; if 2 was refused, it still does) | old directory's | |
//!
//! Locks: both edges exclusive, both directories shared.
//!
//! From the time of step 2 the file exists again, and the past does not change, so no reader has to ask the
//! coordinator. The caller is answered after step 3, so that it finds the dead edge changed too. Within one
//! directory the shard undeletes alone.
//!
//! # A directory
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. ReviveDirectory (owner: the new parent; locked and invisible) | target's | 4. |
//! | 2. into the directory where it died: UndeleteEdge old/name → new/name; this decides | old parent's | |
//! | 2. else: LockDeadEdge old/name → target (it died there, and owns it) | old parent's | 3. |
//! | 2b. LinkEdge new/name → target (never replaces anything); this decides | new parent's | |
//! | 3. after LockDeadEdge: FreeDeadEdge old/name (it no longer owns the target; if 2b was refused, it still does) | old parent's | |
//! | 4. UnlockDirectory; if it was refused: RemoveDirectory | target's | |
//!
//! Locks: both edges exclusive, both parents shared, the target exclusive.
//!
//! The directory is invisible until its one edge exists, and complete from then on. A client that puts
//! something into it before step 4 waits. The caller is answered after step 4, when the directory is
//! unlocked, or removed as it was before. An undelete makes no loop: a removed directory contains nothing
//! living, so the new parent is not below it.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{Next, Outcome, Request, Steps, impossible, link_edge, other_name, refused, reply};
use crate::locks::{LockSet, Mode, Resource};

#[derive(Debug)]
pub(super) struct Undelete {
    transaction: TransactionId,
    op: pb::UndeleteInode,
    state: State,
}

#[derive(Debug)]
enum State {
    Reviving,
    Undeleting,
    LockingDead,
    Linking,
    /// The answer, and whether the target was undeleted.
    Freeing(pb::CrossdirReply, bool),
    Unlocking(pb::CrossdirReply),
    Removing(pb::CrossdirReply),
}

impl Undelete {
    pub(super) fn new(transaction: TransactionId, op: pb::UndeleteInode) -> Self {
        let state = if InodeId(op.target).is_directory() { State::Reviving } else { State::LockingDead };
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

    fn lock(&self) -> Request {
        let step = pb::LockDeadEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            target: self.op.target,
            areas: Vec::new(),
        };
        Request::Write(self.old_directory().shard(), Op::LockDeadEdge(step))
    }

    fn link(&self) -> Request {
        let name = (self.new_directory(), &self.op.new_name);
        let came_from = other_name(self.op.directory, &self.op.name)
            .map(|name| pb::OtherName { died_at: self.op.died_at, ..name });
        link_edge(self.transaction, name, self.target(), came_from)
    }

    fn free(&self, lives: bool) -> Request {
        let step = pb::FreeDeadEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            lives,
        };
        Request::Write(self.old_directory().shard(), Op::FreeDeadEdge(step))
    }

    /// The single step for an undelete where both edges are in one directory.
    fn undelete(&self) -> Request {
        let step = pb::UndeleteEdge {
            transaction: self.transaction.0,
            directory: self.op.directory,
            name: self.op.name.clone(),
            died_at: self.op.died_at,
            target: self.op.target,
            new_name: self.op.new_name.clone(),
        };
        Request::Write(self.old_directory().shard(), Op::UndeleteEdge(step))
    }

    /// Ends the transaction. A directory is unlocked first if it `lives`, and otherwise removed again.
    fn end(&mut self, answer: pb::CrossdirReply, lives: bool) -> Next {
        if !self.target().is_directory() {
            return Next::Finish(answer);
        }
        let transaction = self.transaction.0;
        let directory = self.op.target;
        let step = if lives {
            self.state = State::Unlocking(answer);
            Op::UnlockDirectory(pb::UnlockDirectory { transaction, directory })
        } else {
            self.state = State::Removing(answer);
            Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory })
        };
        Next::Step(Request::Write(self.target().shard(), step))
    }
}

impl Steps for Undelete {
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

    fn first(&mut self) -> Request {
        if !self.target().is_directory() {
            return self.lock();
        }
        let step = pb::ReviveDirectory {
            transaction: self.transaction.0,
            directory: self.op.target,
            owner: self.op.new_directory,
        };
        Request::Write(self.target().shard(), Op::ReviveDirectory(step))
    }

    fn next(&mut self, outcome: Outcome) -> Next {
        match (&self.state, outcome) {
            (State::Reviving, Outcome::Done { .. } | Outcome::Linked { .. }) => {
                let (state, request) = if self.old_directory() == self.new_directory() {
                    (State::Undeleting, self.undelete())
                } else {
                    (State::LockingDead, self.lock())
                };
                self.state = state;
                Next::Step(request)
            }
            (State::Reviving, Outcome::Refused(error, message)) => Next::Finish(refused(error, message)),
            (State::Undeleting, Outcome::Linked { link, .. }) => self.end(undeleted(link.created_at), true),
            (State::Undeleting | State::LockingDead, Outcome::Refused(error, message)) => {
                self.end(refused(error, message), false)
            }
            (State::LockingDead, Outcome::Done { .. } | Outcome::Linked { .. }) => {
                self.state = State::Linking;
                Next::Step(self.link())
            }
            (State::Linking, Outcome::Linked { link, .. }) => {
                self.state = State::Freeing(undeleted(link.created_at), true);
                Next::Step(self.free(true))
            }
            (State::Linking, Outcome::Refused(error, message)) => {
                self.state = State::Freeing(refused(error, message), false);
                Next::Step(self.free(false))
            }
            (State::Freeing(answer, lives), Outcome::Done { .. } | Outcome::Linked { .. }) => {
                self.end(answer.clone(), *lives)
            }
            (
                State::Unlocking(answer) | State::Removing(answer),
                Outcome::Done { .. } | Outcome::Linked { .. },
            ) => Next::Finish(answer.clone()),
            (_, outcome) => Next::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            State::Reviving => "reviving the directory",
            State::Undeleting => "undeleting the name",
            State::LockingDead => "locking the dead name",
            State::Linking => "linking the new name",
            State::Freeing(..) => "freeing the dead name",
            State::Unlocking(_) => "unlocking the directory",
            State::Removing(_) => "removing the directory again",
        }
    }
}

fn undeleted(created_at: u64) -> pb::CrossdirReply {
    reply(pb::crossdir_reply::Result::UndeleteInode(pb::UndeleteInodeReply { created_at }))
}
