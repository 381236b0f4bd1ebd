//! mkdir: makes a new directory on the shard chosen for it, under a name in its parent.
//!
//! | step | shard | undo |
//! |---|---|---|
//! | 1. CreateDirectory (owned by the parent, but still invisible) | chosen | 3. |
//! | 2. LinkEdge parent/name → directory; this is the deciding step | parent's | |
//! | 3. only if 2 was refused: DiscardDirectory | chosen | |
//!
//! Locks: the directory entry (edge) exclusive, the parent shared. If step 2 is refused, the caller is
//! answered before step 3, because the left-over directory has no name and no client knows its id.
//!
//! A chain of nested directories (`mkdir -p`) takes the same steps with CreateDirectories and
//! DiscardDirectories. Step 2 links the first directory, so they all become visible at once, at the cost of
//! one mkdir. They share a shard, so that one host can walk the whole path. Directories made in them later
//! are spread over the shards as usual.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use eggs_proto::{InodeId, ShardError, ShardId, TransactionId, pb};
use pb::crossdir_reply::Result as Reply;
use pb::write_op::Op;

use super::{NextAction, StepOutcome, StepRequest, TransactionSteps, impossible, link_edge, refused, reply};
use crate::locks::LockSet;

#[derive(Debug)]
pub(super) struct Mkdir {
    transaction: TransactionId,
    new: NewDirectories,
    parent: InodeId,
    /// The name of the first new directory.
    name: Bytes,
    shard: ShardId,
    state: MkdirState,
}

/// The directories to make.
#[derive(Debug)]
pub(super) enum NewDirectories {
    One(pb::Mkdir),
    Path(pb::MkdirPath),
}

#[derive(Debug)]
enum MkdirState {
    Creating,
    Linking(InodeId),
    Discarding(pb::CrossdirReply),
}

impl Mkdir {
    pub(super) fn new(transaction: TransactionId, new: NewDirectories, shard: ShardId) -> Self {
        let (parent, name) = match &new {
            NewDirectories::One(op) => (op.parent, op.name.clone()),
            NewDirectories::Path(op) => (op.parent, op.names.first().cloned().unwrap_or_default()),
        };
        Mkdir { transaction, new, parent: InodeId(parent), name, shard, state: MkdirState::Creating }
    }

    /// Returns the IDs of the new directories, which are consecutive.
    fn inodes(&self, first: InodeId) -> Range<u64> {
        match &self.new {
            NewDirectories::One(_) => first.0..first.0 + 1,
            NewDirectories::Path(op) => first.0..first.0 + op.names.len() as u64,
        }
    }

    fn link(&self, first: InodeId) -> StepRequest {
        link_edge(self.transaction, (self.parent, &self.name), first, None)
    }

    fn discard(&self, first: InodeId) -> StepRequest {
        let transaction = self.transaction.0;
        let directory = first.0;
        let step = match &self.new {
            NewDirectories::One(_) => Op::DiscardDirectory(pb::DiscardDirectory { transaction, directory }),
            NewDirectories::Path(op) => {
                Op::DiscardDirectories(pb::DiscardDirectories { transaction, directory, names: below(op) })
            }
        };
        StepRequest::Write(self.shard, step)
    }
}

impl TransactionSteps for Mkdir {
    fn kind(&self) -> &'static str {
        match self.new {
            NewDirectories::One(_) => "mkdir",
            NewDirectories::Path(_) => "mkdir path",
        }
    }

    fn locks(&self) -> LockSet {
        LockSet::default().with_name(self.parent, &self.name)
    }

    fn shards(&self) -> BTreeSet<ShardId> {
        BTreeSet::from([self.shard, self.parent.shard()])
    }

    fn first(&mut self) -> StepRequest {
        let transaction = self.transaction.0;
        let owner = self.parent.0;
        let step = match &self.new {
            NewDirectories::One(op) => {
                let attributes = op.attributes;
                let more = op.more.clone();
                Op::CreateDirectory(pb::CreateDirectory {
                    transaction,
                    owner,
                    attributes,
                    more,
                    areas: Vec::new(),
                })
            }
            NewDirectories::Path(op) => Op::CreateDirectories(pb::CreateDirectories {
                transaction,
                owner,
                names: below(op),
                on_the_way: op.on_the_way,
                attributes: op.attributes,
                areas: Vec::new(),
            }),
        };
        StepRequest::Write(self.shard, step)
    }

    fn next(&mut self, outcome: StepOutcome) -> NextAction {
        match (&self.state, outcome) {
            (MkdirState::Creating, StepOutcome::Linked { link, .. })
                if InodeId(link.inode).is_directory() =>
            {
                let directory = InodeId(link.inode);
                if self.inodes(directory).contains(&self.parent.0) {
                    let answer = no_parent(self.parent);
                    self.state = MkdirState::Discarding(answer.clone());
                    return NextAction::AnswerThen(answer, self.discard(directory));
                }
                self.state = MkdirState::Linking(directory);
                NextAction::Step(self.link(directory))
            }
            (MkdirState::Creating, StepOutcome::Refused(error, message)) => {
                NextAction::Finish(refused(error, message))
            }
            (MkdirState::Linking(directory), StepOutcome::Linked { link, .. }) => {
                let inodes = self.inodes(*directory);
                let created_at = link.created_at;
                NextAction::Finish(reply(match self.new {
                    NewDirectories::One(_) => Reply::Mkdir(pb::MkdirReply { inode: directory.0, created_at }),
                    NewDirectories::Path(_) => {
                        Reply::MkdirPath(pb::MkdirPathReply { inodes: inodes.collect(), created_at })
                    }
                }))
            }
            (MkdirState::Linking(directory), StepOutcome::Refused(error, message)) => {
                let discard = self.discard(*directory);
                let answer = refused(error, message);
                self.state = MkdirState::Discarding(answer.clone());
                NextAction::AnswerThen(answer, discard)
            }
            // A directory that could not be discarded stays invisible.
            (MkdirState::Discarding(answer), _) => NextAction::Finish(answer.clone()),
            (_, outcome) => NextAction::Finish(impossible(self.transaction, self.step(), &outcome)),
        }
    }

    fn step(&self) -> &'static str {
        match (&self.state, &self.new) {
            (MkdirState::Creating, NewDirectories::One(_)) => "creating the directory",
            (MkdirState::Creating, NewDirectories::Path(_)) => "creating the directories",
            (MkdirState::Linking(_), _) => "linking the name",
            (MkdirState::Discarding(_), NewDirectories::One(_)) => "discarding the directory",
            (MkdirState::Discarding(_), NewDirectories::Path(_)) => "discarding the directories",
        }
    }
}

/// Returns the reply for when the parent is one of the directories that the first step has just created. Such
/// a parent did not exist when the request was made.
fn no_parent(parent: InodeId) -> pb::CrossdirReply {
    refused(ShardError::NotFound, format!("directory {parent}"))
}

/// Returns the names of the directories below the first.
fn below(op: &pb::MkdirPath) -> Vec<Bytes> {
    op.names.iter().skip(1).cloned().collect()
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeType, Time};

    use super::*;

    /// A client may name a parent ID that comes into existence only with the first step.
    #[test]
    fn a_directory_is_not_its_own_parent() {
        let made = InodeId::new(InodeType::Directory, ShardId(5), 1);
        let op = pb::Mkdir { parent: made.0, name: "n".into(), ..pb::Mkdir::default() };
        let mut mkdir = Mkdir::new(TransactionId(1), NewDirectories::One(op), ShardId(5));
        mkdir.first();
        let link = pb::LinkReply { inode: made.0, ..pb::LinkReply::default() };
        let next = mkdir.next(StepOutcome::Linked { link, time: Time(1) });
        assert_eq!(next, NextAction::AnswerThen(no_parent(made), mkdir.discard(made)));
    }
}
