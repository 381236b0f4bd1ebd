//! mkdir: makes a new directory on the shard chosen for it, under a name in its parent.
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. CreateDirectory (owner: the parent; it is invisible) | chosen | 3. |
//! | 2. LinkEdge parent/name → directory; this decides | parent's | |
//! | 3. only if 2 was refused: DiscardDirectory | chosen | |
//!
//! Locks: the edge exclusive, the parent shared. If step 2 is refused, the caller is answered before step 3: the
//! left-over directory has no name, and no client knows its id.

use std::collections::BTreeSet;

use eggs_proto::{InodeId, ShardId, TransactionId, pb};
use pb::write_op::Op;

use super::{Next, Outcome, Request, Steps, impossible, link_edge, no_parent, refused, reply};
use crate::locks::LockSet;

#[derive(Debug)]
pub(super) struct Mkdir {
    transaction: TransactionId,
    op: pb::Mkdir,
    shard: ShardId,
    state: State,
}

#[derive(Debug)]
enum State {
    Creating,
    Linking(InodeId),
    Discarding(pb::CrossdirReply),
}

impl Mkdir {
    pub(super) fn new(transaction: TransactionId, op: pb::Mkdir, shard: ShardId) -> Self {
        Mkdir { transaction, op, shard, state: State::Creating }
    }

    fn parent(&self) -> InodeId {
        InodeId(self.op.parent)
    }

    fn link(&self, directory: InodeId) -> Request {
        let name = (self.parent(), &self.op.name);
        link_edge(self.transaction, name, directory, pb::Replace::Refuse, None)
    }

    fn discard(&self, directory: InodeId) -> Request {
        let step = pb::DiscardDirectory { transaction: self.transaction.0, directory: directory.0 };
        Request::Write(self.shard, Op::DiscardDirectory(step))
    }
}

impl Steps for Mkdir {
    fn kind(&self) -> &'static str {
        "mkdir"
    }

    fn locks(&self) -> LockSet {
        LockSet::default().with_name(self.parent(), &self.op.name)
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        BTreeSet::from([self.shard, self.parent().shard()])
    }

    fn first(&mut self) -> Request {
        let step = pb::CreateDirectory {
            transaction: self.transaction.0,
            owner: self.op.parent,
            attributes: self.op.attributes,
            more: self.op.more.clone(),
        };
        Request::Write(self.shard, Op::CreateDirectory(step))
    }

    fn next(&mut self, outcome: Outcome) -> Next {
        match (&self.state, outcome) {
            (State::Creating, Outcome::Linked { link, .. }) if InodeId(link.inode).is_directory() => {
                let directory = InodeId(link.inode);
                if directory == self.parent() {
                    let answer = no_parent(directory);
                    self.state = State::Discarding(answer.clone());
                    return Next::AnswerThen(answer, self.discard(directory));
                }
                self.state = State::Linking(directory);
                Next::Step(self.link(directory))
            }
            (State::Creating, Outcome::Refused(error, message)) => Next::Finish(refused(error, message)),
            (State::Linking(directory), Outcome::Linked { link, .. }) => {
                let made = pb::MkdirReply { inode: directory.0, created_at: link.created_at };
                Next::Finish(reply(pb::crossdir_reply::Result::Mkdir(made)))
            }
            (State::Linking(directory), Outcome::Refused(error, message)) => {
                let discard = self.discard(*directory);
                let answer = refused(error, message);
                self.state = State::Discarding(answer.clone());
                Next::AnswerThen(answer, discard)
            }
            // A directory that could not be discarded stays invisible.
            (State::Discarding(answer), _) => Next::Finish(answer.clone()),
            (_, outcome) => Next::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match self.state {
            State::Creating => "creating the directory",
            State::Linking(_) => "linking the name",
            State::Discarding(_) => "discarding the directory",
        }
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeType, Time};

    use super::*;

    /// A client may name a parent that will be there only after the first step.
    #[test]
    fn a_directory_is_not_its_own_parent() {
        let made = InodeId::new(InodeType::Directory, ShardId(5), 1);
        let op = pb::Mkdir { parent: made.0, name: "n".into(), ..pb::Mkdir::default() };
        let mut mkdir = Mkdir::new(TransactionId(1), op, ShardId(5));
        mkdir.first();
        let link = pb::LinkReply { inode: made.0, ..pb::LinkReply::default() };
        let next = mkdir.next(Outcome::Linked { link, time: Time(1) });
        assert_eq!(next, Next::AnswerThen(no_parent(made), mkdir.discard(made)));
    }
}
