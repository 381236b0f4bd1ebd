//! The rest of a queue whose lease has ended, or of which a change was refused (HO-4).
//!
//! Others may have changed the directories since, so each change is an ordinary write with a condition (HO-8).
//! New inodes get other ids than programs have seen, which the later changes are given.
//!
//! Once a change fails that a program was told of, all after it fail, because any may rely on it (HO-7). The
//! contents of each go to the dead map (`burial`), and its empty placeholder is removed.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::lease::HOLD_PAUSE;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::holder::{Caller, Holder, Item, Phase, Queued};
use super::jobs::{Done, Patience, Purpose, Task, Unstored, Work, is_busy, is_unstored, refusal};
use super::{Failure, Halt, SharedState, burial};

/// What is tried next for a change.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Below level 4 a rename has no condition, so its old name is looked up first.
    Verify,
    Apply,
    /// Another client has made a directory of this name, which takes the place of ours.
    Find(pb::Error),
    /// It has failed, and its contents go to the dead map.
    Bury(pb::Error),
    /// After that, its placeholder is removed.
    Remove(pb::Error),
}

#[derive(Debug, Default)]
pub(super) struct Late {
    /// Inodes that were not made.
    missing: BTreeSet<InodeId>,
    /// A change has failed, and the later ones get this error.
    stopped: Option<pb::Error>,
    /// A burial has failed, so the next ones do not wait for space.
    has_lost_contents: bool,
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
            Op::HardLink(op) => vec![&mut op.file, &mut op.directory, &mut op.new_directory],
            Op::SetAttributes(op) => vec![&mut op.inode],
            Op::HoldFiles(op) => op.files.iter_mut().collect(),
            _ => Vec::new(),
        };
        ids.into_iter().for_each(|id| *id = self.real(*id));
    }
}

pub(super) fn first_step(op: &Op) -> Step {
    if matches!(op, Op::Rename(_)) { Step::Verify } else { Step::Apply }
}

fn makes(op: &Op) -> bool {
    matches!(op, Op::PutSmall(_) | Op::LinkEden(_) | Op::LocalMkdir(_))
}

/// Whether the name leads to something else than the holder has seen.
fn is_taken(error: &pb::Error) -> bool {
    matches!(
        ShardError::from_code(error.code),
        Some(ShardError::Exists | ShardError::Changed | ShardError::IsDirectory)
    )
}

fn is_missing(error: &pb::Error) -> bool {
    error.code == ShardError::NotFound.code()
}

/// The error of the changes after one that has failed. It must not look like a conflict, which callers repeat.
fn after(error: &pb::Error) -> pb::Error {
    let code =
        if error.code == ShardError::NoSpace.code() { ShardError::NoSpace } else { ShardError::Internal };
    pb::Error { message: format!("an earlier change was refused: {}", error.message), ..code.bare() }
}

/// Whether a program was told of a change, and lacks something if that ends with `error`.
fn is_loss(item: &Item, error: &pb::Error, defers: bool) -> bool {
    let is_answered = item.change().is_some_and(|change| change.caller == Caller::Answered);
    is_answered
        && match &item.op {
            // What was to be removed is gone, or something newer has its name.
            Op::Unlink(_) | Op::LocalRmdir(_) => !is_missing(error) && !is_taken(error),
            // Unless changes are deferred, the close of its file waits for the shard.
            Op::PutSmall(op) if op.placeholder => defers && !is_taken(error),
            _ => true,
        }
}

/// Prepares contents for another directory. That may be on another shard, and open to more users.
fn leave_directory(item: &mut Item) {
    item.store_again();
    if let Op::PutSmall(pb::PutSmall { attributes: Some(attributes), .. }) = &mut item.op {
        attributes.mode &= 0o700;
    }
}

impl Holder {
    /// Fails the first items of the queue, as far as they must not be applied.
    pub(super) fn skip_late(&mut self, now: Duration, shared: &mut SharedState) {
        while let Some(error) = self.reason_to_skip() {
            self.give_up(error, shared);
        }
        if let Phase::Late(late) = &mut self.phase
            && self.queue.is_empty()
            && let Some(error) = late.stopped.take()
        {
            shared.paused_until = now + HOLD_PAUSE;
            let began = shared.next_sequence();
            shared.halt = Some(Halt { error, began, until: now + HOLD_PAUSE, acknowledged: None });
        }
    }

    fn reason_to_skip(&self) -> Option<pb::Error> {
        let Phase::Late(late) = &self.phase else { return None };
        let first = self.queue.front().filter(|_| !self.running.contains(&Task::Queue))?;
        let Some(change) = first.change().filter(|change| change.caller != Caller::Gone) else {
            return Some(ShardError::NotFound.bare());
        };
        if matches!(change.step, Step::Bury(_) | Step::Remove(_)) {
            return None;
        }
        let is_void = !makes(&first.op) && late.missing.contains(&change.inode);
        late.stopped.clone().or_else(|| is_void.then(|| ShardError::NotFound.bare()))
    }

    /// Where an item goes now.
    fn directory_of(&self, item: &Item, shared: &SharedState) -> InodeId {
        let (own, _) = item.place();
        let is_buried = item.change().is_some_and(|change| matches!(change.step, Step::Bury(_)));
        let directory = if is_buried { self.burials.directory_for(own) } else { own };
        InodeId(shared.real(directory.0))
    }

    /// The blocks of the first item.
    pub(super) fn store_late(&self, shared: &SharedState) -> Option<(Purpose, Work)> {
        let Phase::Late(late) = &self.phase else { return None };
        let item = self.queue.front()?;
        let change = item.change()?;
        let policies = change.unstored.clone()?;
        let Op::PutSmall(file) = &item.op else { return None };
        let files = vec![pb::PutSmall { directory: self.directory_of(item, shared).0, ..file.clone() }];
        let is_last_try = change.step == Step::Apply || policies.span == Some(burial::last_layout());
        let waits_for_space = is_last_try && !late.has_lost_contents;
        let unstored = Unstored { files, policies, token: self.token, queue: None, waits_for_space };
        Some((Purpose::Store { sequences: vec![item.sequence], is_late: true }, Work::Store(unstored)))
    }

    pub(super) fn next_late(&self, shared: &SharedState) -> Option<(Purpose, Work)> {
        let item = self.queue.front().filter(|item| !is_unstored(item))?;
        let change = item.change()?;
        let mut op = item.op.clone();
        shared.renumber(&mut op);
        let patience = if change.caller == Caller::Waits { Patience::Usual } else { Patience::Endless };
        let (_, name) = item.place();
        let directory = self.directory_of(item, shared);
        let look_up = |name| {
            let start = directory.0;
            let components = vec![name];
            let token = self.token;
            Work::Read(shard_request::Op::Walk(pb::Walk { start, components, token, ..Default::default() }))
        };
        let work = match (&change.step, op) {
            (Step::Verify, Op::Rename(op)) => look_up(op.old_name),
            (Step::Find(_), _) => look_up(name),
            (Step::Bury(_), op) => {
                let ops = burial::operations(op, change.inode, directory)?;
                return Some((Purpose::Burial(directory.shard()), self.write(ops, None, patience)));
            }
            (Step::Remove(_), _) => {
                let expected = shared.real(change.placeholder?.0);
                let unlink = pb::Unlink { directory: directory.0, name, expected, ..Default::default() };
                self.write(vec![Op::Unlink(unlink)], None, patience)
            }
            (_, op) => Work::Write(self.with_conditions(op, change, shared), patience),
        };
        Some((Purpose::Late, work))
    }

    /// A change whose caller still waits is not older than what others have done, so it gets no more conditions.
    fn with_conditions(&self, mut op: Op, change: &Queued, shared: &SharedState) -> pb::Write {
        let is_answered = change.caller == Caller::Answered;
        if let Op::PutSmall(op) = &mut op
            && op.placeholder
        {
            // Its versions name this identity.
            op.more.get_or_insert_default().identity = change.inode.0;
        }
        if let Op::PutSmall(pb::PutSmall { expected: 0, replace, .. })
        | Op::LinkEden(pb::LinkEden { expected: 0, replace, .. }) = &mut op
            && is_answered
        {
            *replace = pb::Replace::Refuse.into();
        }
        if let Op::SetAttributes(op) = &mut op
            && is_answered
        {
            // Only ACLs that were missing are queued.
            op.without_xattrs = op.set_xattrs.iter().map(|xattr| xattr.name.clone()).collect();
        }
        let unchanged = change.unchanged.filter(|_| is_answered).map(|seen| pb::Unchanged {
            moved: shared.real(seen.moved),
            replaced: shared.real(seen.replaced),
            ..seen
        });
        pb::Write {
            ops: vec![pb::WriteOp { op: Some(op) }],
            token: self.token,
            queue: None,
            unchanged,
            reader: None,
        }
    }

    pub(super) fn on_replay_reply(&mut self, done: Done, shared: &mut SharedState) {
        let Some(change) = self.queue.front_mut().and_then(Item::change_mut) else { return };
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
                match (step, refusal(&result).cloned()) {
                    _ if is_busy(&result) => {}
                    (Step::Remove(error), _) => self.finish_late(Err(error), shared),
                    (_, Some(error)) => self.on_late_refusal(error, shared),
                    (Step::Bury(error), None) => {
                        let destination = self.queue.front().map(|item| self.directory_of(item, shared));
                        self.end_burial(destination, error, shared);
                    }
                    (_, None) => self.finish_late(Ok(result), shared),
                }
            }
            _ => {}
        }
    }

    /// The write or the blocks of the first item were refused. Tries another way, if there is one.
    pub(super) fn on_late_refusal(&mut self, error: pb::Error, shared: &mut SharedState) {
        let Some(item) = self.queue.front_mut() else { return };
        let (directory, _) = item.place();
        let is_mkdir = item.is_promised() && matches!(item.op, Op::LocalMkdir(_));
        let Some(change) = item.change_mut() else { return };
        match change.step.clone() {
            _ if change.may_have_expired && !is_taken(&error) => item.store_again(),
            Step::Bury(_) if is_missing(&error) && self.burials.go_up(directory, shared.top) => {
                leave_directory(item);
            }
            Step::Bury(cause) => {
                let last = Some(burial::last_layout());
                match change.unstored.as_mut().filter(|policies| policies.span != last) {
                    Some(policies) => policies.span = last,
                    None => self.end_burial(None, cause, shared),
                }
            }
            _ if is_mkdir && is_taken(&error) => change.step = Step::Find(error),
            _ => self.give_up(error, shared),
        }
    }

    /// The first item of the queue will never be applied.
    fn give_up(&mut self, error: pb::Error, shared: &mut SharedState) {
        let Some(item) = self.queue.front_mut() else { return };
        let (directory, _) = item.place();
        match item.change_mut() {
            Some(change) if change.bytes > 0 && change.caller == Caller::Answered => {
                change.step = Step::Bury(error);
                if self.burials.directory_for(directory) != directory {
                    leave_directory(item);
                }
            }
            _ => self.finish_late(Err(error), shared),
        }
    }

    fn end_burial(&mut self, destination: Option<InodeId>, error: pb::Error, shared: &mut SharedState) {
        let Some(change) = self.queue.front_mut().and_then(Item::change_mut) else { return };
        let Phase::Late(late) = &mut self.phase else { return };
        late.has_lost_contents |= destination.is_none();
        change.buried_in = destination;
        change.unstored = None;
        if !is_taken(&error) && change.placeholder.is_some_and(|it| !late.missing.contains(&it)) {
            change.step = Step::Remove(error);
        } else {
            self.finish_late(Err(error), shared);
        }
    }

    /// The first item leaves the queue.
    fn finish_late(&mut self, outcome: Result<pb::WriteResult, pb::Error>, shared: &mut SharedState) {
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
                // The failure of the file itself was reported.
                let is_implied = late.stopped.is_some()
                    && matches!(item.op, Op::SetAttributes(_))
                    && late.missing.contains(&change.inode);
                late.missing.extend(makes(&item.op).then_some(change.inode));
                if is_loss(&item, error, shared.defers) && !is_implied {
                    late.stopped.get_or_insert_with(|| after(error));
                    let (directory, name) = item.place();
                    let buried_as = change.buried_in.map(|_| burial::name(&name, change.inode));
                    let buried_in = change.buried_in.unwrap_or(directory);
                    shared.fail(Failure { directory, name, error: error.clone(), buried_as, buried_in });
                }
            }
        }
        if change.caller == Caller::Waits {
            let refused = |error| pb::WriteResult { result: Some(Written::Error(error)), time: 0 };
            shared.outcomes.insert(item.sequence, outcome.unwrap_or_else(refused));
        }
    }
}
