//! rmdir: an empty directory loses its name, then its owner.
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. LockDirectory (it is empty and owned by the parent; nothing can be put into it from here on) | target's | 3. |
//! | 2. UnlinkEdge parent/name → target (owned); this decides | parent's | |
//! | 3. if 2 was refused: UnlockDirectory | target's | |
//! | 3. else: RemoveDirectory | target's | |
//!
//! Locks: the edge exclusive, the parent shared, the target exclusive.
//!
//! The directory exists, and is empty, until the time of step 2. After that no path leads to it, so the
//! caller is answered before step 3. A client that found the directory earlier and wants to put something
//! into it is told that it is locked. It tries again, and by then the directory is either removed or
//! unlocked. A refusal is answered after step 3, so that the caller can use the directory at once.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{Next, Outcome, Request, Steps, impossible, refused, reply};
use crate::locks::{LockSet, Mode, Resource};

#[derive(Debug)]
pub(super) struct Rmdir {
    transaction: TransactionId,
    op: pb::Rmdir,
    state: State,
}

#[derive(Debug)]
enum State {
    Locking,
    Unlinking,
    Removing(pb::CrossdirReply),
    Unlocking(pb::CrossdirReply),
}

impl Rmdir {
    pub(super) fn new(transaction: TransactionId, op: pb::Rmdir) -> Self {
        Rmdir { transaction, op, state: State::Locking }
    }

    fn parent(&self) -> InodeId {
        InodeId(self.op.parent)
    }

    fn target(&self) -> InodeId {
        InodeId(self.op.target)
    }

    fn unlink(&self) -> Request {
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
        Request::Write(self.parent().shard(), Op::UnlinkEdge(step))
    }
}

/// Builds the step that locks a directory owned by `owner`, so that it stays empty.
pub(super) fn lock_directory(transaction: TransactionId, directory: InodeId, owner: InodeId) -> Request {
    let step = pb::LockDirectory {
        transaction: transaction.0,
        directory: directory.0,
        owner: owner.0,
        removed: false,
    };
    Request::Write(directory.shard(), Op::LockDirectory(step))
}

pub(super) fn unlock_directory(transaction: TransactionId, directory: InodeId) -> Request {
    let step = pb::UnlockDirectory { transaction: transaction.0, directory: directory.0 };
    Request::Write(directory.shard(), Op::UnlockDirectory(step))
}

pub(super) fn remove_directory(transaction: TransactionId, directory: InodeId) -> Request {
    let step = pb::RemoveDirectory { transaction: transaction.0, directory: directory.0 };
    Request::Write(directory.shard(), Op::RemoveDirectory(step))
}

impl Steps for Rmdir {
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

    fn first(&mut self) -> Request {
        lock_directory(self.transaction, self.target(), self.parent())
    }

    fn next(&mut self, outcome: Outcome) -> Next {
        match (&self.state, outcome) {
            (State::Locking, Outcome::Done { .. } | Outcome::Linked { .. }) => {
                self.state = State::Unlinking;
                Next::Step(self.unlink())
            }
            (State::Locking, Outcome::Refused(error, message)) => Next::Finish(refused(error, message)),
            (State::Unlinking, Outcome::Done { time } | Outcome::Linked { time, .. }) => {
                let removed = pb::RmdirReply { died_at: time.0 };
                let answer = reply(pb::crossdir_reply::Result::Rmdir(removed));
                self.state = State::Removing(answer.clone());
                Next::AnswerThen(answer, remove_directory(self.transaction, self.target()))
            }
            (State::Unlinking, Outcome::Refused(error, message)) => {
                self.state = State::Unlocking(refused(error, message));
                Next::Step(unlock_directory(self.transaction, self.target()))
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
            State::Locking => "locking the directory",
            State::Unlinking => "unlinking the name",
            State::Removing(_) => "removing the directory",
            State::Unlocking(_) => "unlocking the directory",
        }
    }
}
