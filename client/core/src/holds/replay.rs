//! The rest of a queue whose lease has ended, or of which a change was refused (HO-4).
//!
//! Others may have changed the directories since, so each change is an ordinary write with a condition. New
//! inodes get other ids than programs have seen, which the later changes are given. Contents whose name is
//! taken go to the dead map. A file that was not stored is never renamed over another one: its empty
//! placeholder is removed.

use std::collections::BTreeSet;

use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::holder::{Caller, Holder, Item, Phase, What};
use super::jobs::{Done, Patience, Purpose, Task, Work, is_busy, is_unstored, refusal};
use super::{Failure, SharedState};

/// What is tried next for a change.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// A rename has no condition, so its old name is looked up first.
    Verify,
    Apply,
    /// Another client has made a directory of this name, which takes the place of ours.
    Find(pb::Error),
    Bury(pb::Error),
    /// The contents were refused, and the placeholder is removed.
    Remove(pb::Error),
}

#[derive(Debug, Default)]
pub(super) struct Late {
    /// Inodes that were not made.
    missing: BTreeSet<InodeId>,
}

impl SharedState {
    pub(super) fn real(&self, predicted: u64) -> u64 {
        self.renumbered.get(&predicted).copied().unwrap_or(predicted)
    }

    pub(super) fn renumber(&self, op: &mut Op) {
        let ids = match op {
            Op::PutSmall(pb::PutSmall { directory, expected, .. })
            | Op::LinkEden(pb::LinkEden { directory, expected, .. })
            | Op::Unlink(pb::Unlink { directory, expected, .. }) => vec![directory, expected],
            Op::StartEden(op) => vec![&mut op.directory],
            Op::LocalMkdir(op) => vec![&mut op.parent],
            Op::LocalRmdir(op) => vec![&mut op.parent, &mut op.target],
            Op::Rename(op) => vec![&mut op.directory],
            Op::LocalMove(op) => vec![&mut op.old_directory, &mut op.new_directory, &mut op.target],
            Op::SetAttributes(op) => vec![&mut op.inode],
            _ => Vec::new(),
        };
        ids.into_iter().for_each(|id| *id = self.real(*id));
    }
}

/// No other file has this name, so the burial unlinks nothing else.
fn buried_name(name: &[u8], inode: InodeId) -> bytes::Bytes {
    let suffix = format!(".{:x}.unfinished", inode.0);
    [&name[..name.len().min(NAME_BYTES_MAX - suffix.len())], suffix.as_bytes()].concat().into()
}

fn makes(op: &Op) -> bool {
    matches!(op, Op::PutSmall(_) | Op::LinkEden(_) | Op::LocalMkdir(_))
}

/// The operations that put the contents of a file into the dead map.
fn burial(mut op: Op, inode: InodeId) -> Option<Vec<Op>> {
    let (Op::PutSmall(pb::PutSmall { directory, name, replace, expected, appends, .. })
    | Op::LinkEden(pb::LinkEden { directory, name, replace, expected, appends, .. })) = &mut op
    else {
        return None;
    };
    *name = buried_name(name, inode);
    *replace = pb::Replace::Refuse.into();
    *expected = 0;
    *appends = false;
    let unlink = Op::Unlink(pb::Unlink { directory: *directory, name: name.clone(), expected: 0 });
    Some(vec![op, unlink])
}

impl Holder {
    /// Drops the first items of the queue, as far as they must not be applied.
    pub(super) fn skip_late(&mut self, shared: &mut SharedState) {
        while let (Phase::Late(late), Some(first)) = (&self.phase, self.queue.front())
            && !self.running.contains(&Task::Queue)
        {
            let is_void = first.change().is_none_or(|change| {
                change.caller == Caller::Gone || (!makes(&first.op) && late.missing.contains(&change.inode))
            });
            if !is_void {
                return;
            }
            self.finish_late(Err(ShardError::NotFound.bare()), shared);
        }
    }

    pub(super) fn next_late(&self, shared: &SharedState) -> Option<(Purpose, Work)> {
        let item = self.queue.front().filter(|item| !is_unstored(item))?;
        let change = item.change()?;
        let mut op = item.op.clone();
        shared.renumber(&mut op);
        if let Op::PutSmall(op) = &mut op
            && op.placeholder
        {
            // Its versions name this identity.
            op.more.get_or_insert_default().identity = change.inode.0;
        }
        let patience = if change.caller == Caller::Waits { Patience::Usual } else { Patience::Endless };
        let (directory, name) = item.place();
        let directory = shared.real(directory.0);
        let look_up = |name| {
            let start = directory;
            let components = vec![name];
            let token = self.token;
            Work::Read(shard_request::Op::Walk(pb::Walk { start, components, token, ..Default::default() }))
        };
        let work = match (&change.step, op) {
            (Step::Verify, Op::Rename(op)) => look_up(op.old_name),
            (Step::Find(_), _) => look_up(name),
            (Step::Bury(_), op) => self.write(burial(op, change.inode)?, None, patience),
            (Step::Remove(_), _) => {
                let expected = shared.real(change.placeholder?.0);
                self.write(vec![Op::Unlink(pb::Unlink { directory, name, expected })], None, patience)
            }
            (_, op) => self.write(vec![op], None, patience),
        };
        Some((Purpose::Late, work))
    }

    pub(super) fn on_replay_reply(&mut self, done: Done, shared: &mut SharedState) {
        let Some(Item { op, what: What::Change(change), .. }) = self.queue.front_mut() else { return };
        match (change.step.clone(), done) {
            (Step::Verify, Done::Read(reply)) => match *reply {
                shard_reply::Result::Walk(walk)
                    if walk.consumed == 1 && walk.inode == shared.real(change.inode.0) =>
                {
                    change.step = Step::Apply;
                }
                _ => self.finish_late(Err(ShardError::Changed.with("the file to rename")), shared),
            },
            (Step::Find(error), Done::Read(reply)) => match *reply {
                shard_reply::Result::Walk(walk)
                    if walk.consumed == 1
                        && InodeId(walk.inode).is_directory()
                        && InodeId(walk.inode).shard() == self.shard =>
                {
                    let made = pb::LocalMkdirReply { inode: walk.inode, ..Default::default() };
                    self.finish_late(
                        Ok(pb::WriteResult { result: Some(Written::LocalMkdir(made)), time: 0 }),
                        shared,
                    );
                }
                _ => self.finish_late(Err(error), shared),
            },
            (step, Done::Written(mut results)) if !results.is_empty() => {
                let result = results.swap_remove(0);
                let code = refusal(&result).and_then(|error| ShardError::from_code(error.code));
                let is_taken =
                    matches!(code, Some(ShardError::Exists | ShardError::Changed | ShardError::IsDirectory));
                let has_contents = change.bytes > 0 && change.caller == Caller::Answered;
                match (step, refusal(&result).cloned()) {
                    _ if is_busy(&result) => {}
                    (Step::Remove(error), _) => self.finish_late(Err(error), shared),
                    // Its blocks may have expired while this client was cut off.
                    (_, Some(_)) if !is_taken && let Some((put, policies)) = change.stored_from.take() => {
                        *op = Op::PutSmall(put);
                        change.unstored = Some(policies);
                        change.step = Step::Apply;
                    }
                    (Step::Bury(error), refused) => {
                        change.step = if refused.is_none() { Step::Bury(error.clone()) } else { Step::Apply };
                        self.finish_late(Err(error), shared);
                    }
                    (_, None) => self.finish_late(Ok(result), shared),
                    (_, Some(error)) if is_taken && has_contents => change.step = Step::Bury(error),
                    (_, Some(error))
                        if is_taken
                            && change.caller == Caller::Answered
                            && matches!(op, Op::LocalMkdir(_)) =>
                    {
                        change.step = Step::Find(error);
                    }
                    (_, Some(error)) => self.give_up(error, shared),
                }
            }
            _ => {}
        }
    }

    /// The first item of the queue is refused for good.
    pub(super) fn give_up(&mut self, error: pb::Error, shared: &mut SharedState) {
        match self.queue.front_mut().map(|item| &mut item.what) {
            Some(What::Change(change))
                if change.placeholder.is_some() && change.caller == Caller::Answered =>
            {
                change.step = Step::Remove(error);
                change.unstored = None;
            }
            _ => self.finish_late(Err(error), shared),
        }
    }

    /// The first item of the queue was applied, or never will be.
    pub(super) fn finish_late(
        &mut self,
        outcome: Result<pb::WriteResult, pb::Error>,
        shared: &mut SharedState,
    ) {
        let Some(item) = self.pop() else { return };
        let Some(change) = item.change() else { return };
        let Phase::Late(late) = &mut self.phase else { return };
        match outcome.as_ref().map(|result| &result.result) {
            Ok(Some(
                Written::Link(pb::LinkReply { inode, .. })
                | Written::LocalMkdir(pb::LocalMkdirReply { inode, .. }),
            )) if makes(&item.op) => {
                shared.renumbered.insert(change.inode.0, *inode);
            }
            Ok(_) => {}
            Err(error) => {
                late.missing.extend(makes(&item.op).then_some(change.inode));
                // What was to be removed is gone, or another file has its name.
                let is_moot = matches!(item.op, Op::Unlink(_))
                    && [ShardError::NotFound, ShardError::Changed]
                        .map(ServiceError::code)
                        .contains(&error.code);
                if item.is_promised() && !is_moot {
                    let (directory, name) = item.place();
                    let buried_as =
                        matches!(change.step, Step::Bury(_)).then(|| buried_name(&name, change.inode));
                    shared.fail(Failure { directory, name, error: error.clone(), buried_as });
                }
            }
        }
        if change.caller == Caller::Waits {
            let refused = |error| pb::WriteResult { result: Some(Written::Error(error)), time: 0 };
            shared.outcomes.insert(item.sequence, outcome.unwrap_or_else(refused));
        }
    }
}
