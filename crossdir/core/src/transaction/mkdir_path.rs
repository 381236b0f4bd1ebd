//! mkdir of several directories, each in the one before (`mkdir -p`). They all become visible at once.
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. CreateDirectories (all of them, on one shard; they are invisible) | chosen | 3. |
//! | 2. LinkEdge parent/first name → the first; this decides, for all | parent's | |
//! | 3. only if 2 was refused: DiscardDirectories | chosen | |
//!
//! Locks: the edge of the first exclusive, the parent shared. If step 2 is refused, the caller is answered before step
//! 3, as for a mkdir ([`super::mkdir`]): the left-over directories have no name.
//!
//! The cost is that of one mkdir, however many directories there are. They share a shard, so that one host can walk the
//! whole path. Directories made in them later are spread over the shards as usual.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{Next, Outcome, Request, Steps, impossible, link_edge, no_parent, refused, reply};
use crate::locks::LockSet;

#[derive(Debug)]
pub(super) struct MkdirPath {
    transaction: TransactionId,
    op: pb::MkdirPath,
    shard: ShardId,
    state: State,
}

#[derive(Debug)]
enum State {
    Creating,
    /// The first directory.
    Linking(InodeId),
    Discarding(pb::CrossdirReply),
}

impl MkdirPath {
    pub(super) fn new(transaction: TransactionId, op: pb::MkdirPath, shard: ShardId) -> Self {
        MkdirPath { transaction, op, shard, state: State::Creating }
    }

    fn parent(&self) -> InodeId {
        InodeId(self.op.parent)
    }

    fn name(&self) -> bytes::Bytes {
        self.op.names.first().cloned().unwrap_or_default()
    }

    /// The names of the directories below the first.
    fn names(&self) -> Vec<bytes::Bytes> {
        self.op.names.iter().skip(1).cloned().collect()
    }

    fn link(&self, first: InodeId) -> Request {
        let name = (self.parent(), &self.name());
        link_edge(self.transaction, name, first, pb::Replace::Refuse, None)
    }

    fn discard(&self, first: InodeId) -> Request {
        let step = pb::DiscardDirectories {
            transaction: self.transaction.0,
            directory: first.0,
            names: self.names(),
        };
        Request::Write(self.shard, Op::DiscardDirectories(step))
    }
}

impl Steps for MkdirPath {
    fn kind(&self) -> &'static str {
        "mkdir path"
    }

    fn locks(&self) -> LockSet {
        LockSet::default().with_name(self.parent(), &self.name())
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        BTreeSet::from([self.shard, self.parent().shard()])
    }

    fn first(&mut self) -> Request {
        let step = pb::CreateDirectories {
            transaction: self.transaction.0,
            owner: self.op.parent,
            names: self.names(),
            on_the_way: self.op.on_the_way,
            attributes: self.op.attributes,
        };
        Request::Write(self.shard, Op::CreateDirectories(step))
    }

    fn next(&mut self, outcome: Outcome) -> Next {
        match (&self.state, outcome) {
            (State::Creating, Outcome::Linked { link, .. }) if InodeId(link.inode).is_directory() => {
                let first = InodeId(link.inode);
                let made = first.0..first.0 + self.op.names.len() as u64;
                if made.contains(&self.op.parent) {
                    let answer = no_parent(self.parent());
                    self.state = State::Discarding(answer.clone());
                    return Next::AnswerThen(answer, self.discard(first));
                }
                self.state = State::Linking(first);
                Next::Step(self.link(first))
            }
            (State::Creating, Outcome::Refused(error, message)) => Next::Finish(refused(error, message)),
            (State::Linking(first), Outcome::Linked { link, .. }) => {
                let inodes = (0..self.op.names.len() as u64).map(|n| first.0 + n).collect();
                let made = pb::MkdirPathReply { inodes, created_at: link.created_at };
                Next::Finish(reply(pb::crossdir_reply::Result::MkdirPath(made)))
            }
            (State::Linking(first), Outcome::Refused(error, message)) => {
                let discard = self.discard(*first);
                let answer = refused(error, message);
                self.state = State::Discarding(answer.clone());
                Next::AnswerThen(answer, discard)
            }
            // Directories that could not be discarded stay invisible.
            (State::Discarding(answer), _) => Next::Finish(answer.clone()),
            (_, outcome) => Next::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            State::Creating => "creating the directories",
            State::Linking(_) => "linking the name",
            State::Discarding(_) => "discarding the directories",
        }
    }
}
