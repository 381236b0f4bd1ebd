//! Replays the rest of a queue of delegated changes after its lease has ended or one of its changes was
//! rejected (HO-4).
//!
//! Other clients may have changed the directories in the meantime, so each change is sent as an ordinary
//! write with a precondition (HO-8). New inodes get different ids than programs have seen, and later changes
//! are rewritten to use the real ids.
//!
//! Once a change that was acknowledged to a program fails, all later changes fail too, because any of them
//! may depend on it (HO-7). The file contents of each failed change are preserved as a deleted entry (see
//! `burial`), and the empty placeholder that reserved the file's name is removed.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::lease::HOLD_PAUSE;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::holder::{ChangeCallerState, HolderPhase, HolderQueueItem, QueuedChange, ShardHolder};
use super::jobs::{Done, HolderJobKind, JobPurpose, Patience, Unstored, Work, is_busy, is_unstored, refusal};
use super::journal::{JournalNotice, RecoveryCheck};
use super::{Failure, Halt, SharedState, burial};

/// The next step in replaying a change.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ReplayStep {
    /// Look up the old name of a rename first, because renames have no precondition below feature level 4.
    Verify,
    Apply,
    /// Another client has created a directory with the same name. Look that directory up, and use it instead
    /// of the one that this change would have created.
    Find(pb::Error),
    /// The change has failed. Preserve its file contents as a deleted entry, from which they can be
    /// undeleted.
    Bury(pb::Error),
    /// The change has failed, and the attempt to preserve its contents is finished. Remove the empty
    /// placeholder file that reserved its name.
    Remove(pb::Error),
}

#[derive(Debug, Default)]
pub(super) struct Late {
    /// Predicted inodes that were never created.
    pub missing: BTreeSet<InodeId>,
    /// The error that all later changes get once a change has failed.
    pub stopped: Option<pb::Error>,
    /// Whether an attempt to preserve a failed change's contents as a deleted entry has already failed. If
    /// so, later attempts do not wait for free space.
    pub has_lost_contents: bool,
    /// For a queue that was recovered from a journal, the check that must pass before the replay begins.
    pub check: Option<RecoveryCheck>,
    /// Whether the queue was recovered from a journal and must not be replayed. Its changes may have been
    /// applied long ago, so they are not reported as failures.
    pub is_set_aside: bool,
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

pub(super) fn first_step(op: &Op) -> ReplayStep {
    if matches!(op, Op::Rename(_)) { ReplayStep::Verify } else { ReplayStep::Apply }
}

fn creates_inode(op: &Op) -> bool {
    matches!(op, Op::PutSmall(_) | Op::LinkEden(_) | Op::LocalMkdir(_))
}

/// Returns whether `error` means that the name now points to something other than what this client had
/// cached.
fn is_taken(error: &pb::Error) -> bool {
    matches!(
        ShardError::from_code(error.code),
        Some(ShardError::Exists | ShardError::Changed | ShardError::IsDirectory)
    )
}

fn is_missing(error: &pb::Error) -> bool {
    error.code == ShardError::NotFound.code()
}

/// Returns the error for the changes that follow a failed change. It must not look like a conflict, because
/// callers retry conflicts.
fn follow_up_error(error: &pb::Error) -> pb::Error {
    let code =
        if error.code == ShardError::NoSpace.code() { ShardError::NoSpace } else { ShardError::Internal };
    pb::Error { message: format!("an earlier change was refused: {}", error.message), ..code.bare() }
}

/// Returns whether failing `item` with `error` loses a change that was already acknowledged to a program.
fn is_loss(item: &HolderQueueItem, error: &pb::Error) -> bool {
    let is_deferred = item.change().is_some_and(|change| change.is_deferred);
    let is_answered = item.change().is_some_and(|change| change.caller == ChangeCallerState::Answered);
    is_answered
        && match &item.op {
            // A failed removal is not a loss if its target is already deleted, or if a newer file or
            // directory has the name.
            Op::Unlink(_) | Op::LocalRmdir(_) => !is_missing(error) && !is_taken(error),
            // Unless changes are acknowledged before they are durable (deferred), a failed placeholder is not
            // a loss, because closing its file waits for the shard.
            Op::PutSmall(op) if op.placeholder => is_deferred && !is_taken(error),
            _ => true,
        }
}

/// Prepares the contents of `item` to be preserved in another directory. That directory may be on another
/// shard, so the blocks are written again. It may also be accessible to more users, so the mode is restricted
/// to the owner.
fn leave_directory(item: &mut HolderQueueItem) {
    item.store_again();
    if let Op::PutSmall(pb::PutSmall { attributes: Some(attributes), .. }) = &mut item.op {
        attributes.mode &= 0o700;
    }
}

impl ShardHolder {
    /// During a replay, fails the items at the front of the queue that must be skipped, until an item is
    /// reached that may be applied.
    pub(super) fn skip_late(&mut self, now: Duration, shared: &mut SharedState) {
        while let Some(error) = self.reason_to_skip() {
            self.give_up(error, shared);
        }
        if let HolderPhase::Late(late) = &mut self.phase
            && self.queue.is_empty()
            && !late.is_set_aside
            && let Some(error) = late.stopped.take()
        {
            shared.paused_until = now + HOLD_PAUSE;
            let began = shared.next_sequence();
            shared.halt = Some(Halt { error, began, until: now + HOLD_PAUSE, acknowledged: None });
        }
    }

    fn reason_to_skip(&self) -> Option<pb::Error> {
        let HolderPhase::Late(late) = &self.phase else { return None };
        let is_waiting = self.running.contains(&HolderJobKind::Queue) || late.check.is_some();
        let first = self.queue.front().filter(|_| !is_waiting)?;
        let Some(change) = first.change().filter(|change| change.caller != ChangeCallerState::Gone) else {
            return Some(ShardError::NotFound.bare());
        };
        if matches!(change.step, ReplayStep::Bury(_) | ReplayStep::Remove(_)) {
            return None;
        }
        let is_void = !creates_inode(&first.op) && late.missing.contains(&change.inode);
        late.stopped.clone().or_else(|| is_void.then(|| ShardError::NotFound.bare()))
    }

    /// Returns the directory that the current step of `item` applies to.
    fn directory_of(&self, item: &HolderQueueItem, shared: &SharedState) -> InodeId {
        let (own, _) = item.place();
        let is_buried = item.change().is_some_and(|change| matches!(change.step, ReplayStep::Bury(_)));
        let directory = if is_buried { self.burials.directory_for(own) } else { own };
        InodeId(shared.real(directory.0))
    }

    /// Returns a job that writes the blocks of the first queued item.
    pub(super) fn store_late(&self, shared: &SharedState) -> Option<(JobPurpose, Work)> {
        let HolderPhase::Late(late) = &self.phase else { return None };
        let item = self.queue.front()?;
        let change = item.change()?;
        let policies = change.unstored.clone()?;
        let Op::PutSmall(file) = &item.op else { return None };
        let files = vec![pb::PutSmall { directory: self.directory_of(item, shared).0, ..file.clone() }];
        let is_last_try =
            change.step == ReplayStep::Apply || policies.span == Some(burial::fallback_layout());
        let waits_for_space = is_last_try && !late.has_lost_contents;
        let unstored = Unstored { files, policies, token: self.token, queue: None, waits_for_space };
        Some((JobPurpose::Store { sequences: vec![item.sequence], is_late: true }, Work::Store(unstored)))
    }

    pub(super) fn next_late(&self, shared: &SharedState) -> Option<(JobPurpose, Work)> {
        let item = self.queue.front().filter(|item| !is_unstored(item))?;
        let change = item.change()?;
        let mut op = item.op.clone();
        shared.renumber(&mut op);
        let patience =
            if change.caller == ChangeCallerState::Waits { Patience::Usual } else { Patience::Endless };
        let (_, name) = item.place();
        let directory = self.directory_of(item, shared);
        let look_up = |name| {
            let start = directory.0;
            let components = vec![name];
            let token = self.token;
            Work::Read(shard_request::Op::Walk(pb::Walk { start, components, token, ..Default::default() }))
        };
        let work = match (&change.step, op) {
            (ReplayStep::Verify, Op::Rename(op)) => look_up(op.old_name),
            (ReplayStep::Find(_), _) => look_up(name),
            (ReplayStep::Bury(_), op) => {
                let ops = burial::operations(op, change.inode, directory)?;
                return Some((JobPurpose::Burial(directory.shard()), self.write(ops, None, patience)));
            }
            (ReplayStep::Remove(_), _) => {
                let expected = shared.real(change.placeholder?.0);
                let unlink = pb::Unlink { directory: directory.0, name, expected, ..Default::default() };
                self.write(vec![Op::Unlink(unlink)], None, patience)
            }
            (_, op) => Work::Write(self.with_conditions(op, change, shared), patience),
        };
        Some((JobPurpose::Late, work))
    }

    /// Builds the write for replaying a change, with its preconditions. A change whose caller is still
    /// waiting gets no extra preconditions, because it was never acknowledged and so does not count as older
    /// than other clients' changes.
    fn with_conditions(&self, mut op: Op, change: &QueuedChange, shared: &SharedState) -> pb::Write {
        let is_answered = change.caller == ChangeCallerState::Answered;
        if let Op::PutSmall(op) = &mut op
            && op.placeholder
        {
            // Keep the predicted inode id as the file's identity (the id that all its versions share),
            // because the queued versions that replace this placeholder refer to that id.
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
            // A change is only queued if the ACLs that it sets were absent, so require that they still are.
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
        let Some(change) = self.queue.front_mut().and_then(HolderQueueItem::change_mut) else { return };
        match (change.step.clone(), done) {
            (ReplayStep::Verify, Done::Read(reply)) => match *reply {
                shard_reply::Result::Walk(walk)
                    if walk.consumed == 1 && walk.inode == shared.real(change.inode.0) =>
                {
                    change.step = ReplayStep::Apply;
                }
                _ => self.finish_late(Err(ShardError::Changed.with("the file to rename")), shared),
            },
            (ReplayStep::Find(error), Done::Read(reply)) => match *reply {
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
                    (ReplayStep::Remove(error), _) => self.finish_late(Err(error), shared),
                    (_, Some(error)) => self.on_late_refusal(error, shared),
                    (ReplayStep::Bury(error), None) => {
                        let destination = self.queue.front().map(|item| self.directory_of(item, shared));
                        self.end_burial(destination, error, shared);
                    }
                    (_, None) => self.finish_late(Ok(result), shared),
                }
            }
            _ => {}
        }
    }

    /// Handles a rejection while the first queued item is replayed, either of its write or of its blocks.
    /// Tries a fallback, if there is one.
    pub(super) fn on_late_refusal(&mut self, error: pb::Error, shared: &mut SharedState) {
        let Some(item) = self.queue.front_mut() else { return };
        let (directory, _) = item.place();
        let is_mkdir = item.is_promised() && matches!(item.op, Op::LocalMkdir(_));
        let Some(change) = item.change_mut() else { return };
        match change.step.clone() {
            _ if change.may_have_expired && !is_taken(&error) => item.store_again(),
            ReplayStep::Bury(_) if is_missing(&error) && self.burials.go_up(directory, shared.top) => {
                leave_directory(item);
            }
            ReplayStep::Bury(cause) => {
                let last = Some(burial::fallback_layout());
                match change.unstored.as_mut().filter(|policies| policies.span != last) {
                    Some(policies) => policies.span = last,
                    None => self.end_burial(None, cause, shared),
                }
            }
            _ if is_mkdir && is_taken(&error) => change.step = ReplayStep::Find(error),
            _ => self.give_up(error, shared),
        }
    }

    /// Fails the first queued item permanently. If the item has file contents that were acknowledged to a
    /// program, they are first preserved as a deleted entry.
    fn give_up(&mut self, error: pb::Error, shared: &mut SharedState) {
        let Some(item) = self.queue.front_mut() else { return };
        let (directory, _) = item.place();
        match item.change_mut() {
            Some(change) if change.bytes > 0 && change.caller == ChangeCallerState::Answered => {
                change.step = ReplayStep::Bury(error);
                if self.burials.directory_for(directory) != directory {
                    leave_directory(item);
                }
            }
            _ => self.finish_late(Err(error), shared),
        }
    }

    fn end_burial(&mut self, destination: Option<InodeId>, error: pb::Error, shared: &mut SharedState) {
        let Some(change) = self.queue.front_mut().and_then(HolderQueueItem::change_mut) else { return };
        let HolderPhase::Late(late) = &mut self.phase else { return };
        late.has_lost_contents |= destination.is_none();
        change.buried_in = destination;
        change.unstored = None;
        let has_placeholder = change.placeholder.is_some_and(|it| !late.missing.contains(&it));
        if has_placeholder && !is_taken(&error) && !late.is_set_aside {
            change.step = ReplayStep::Remove(error);
        } else {
            self.finish_late(Err(error), shared);
        }
    }

    /// Removes the first item from the queue and records its outcome.
    pub(super) fn finish_late(
        &mut self,
        outcome: Result<pb::WriteResult, pb::Error>,
        shared: &mut SharedState,
    ) {
        let Some(item) = self.pop() else { return };
        let Some(change) = item.change() else { return };
        let HolderPhase::Late(late) = &mut self.phase else { return };
        let mut record = pb::JournalOutcome { number: item.sequence.0, ..Default::default() };
        match outcome.as_ref().map(|result| &result.result) {
            Ok(Some(
                Written::Link(pb::LinkReply { inode, .. })
                | Written::LocalMkdir(pb::LocalMkdirReply { inode, .. }),
            )) if creates_inode(&item.op) => {
                shared.renumbered.insert(change.inode.0, *inode);
                record.predicted = change.inode.0;
                record.real = *inode;
            }
            Ok(_) => {}
            Err(_) if late.is_set_aside => {
                record.stopped.clone_from(&late.stopped);
                if let Some((journal, directory)) = shared.journal.as_mut().zip(change.buried_in) {
                    let name = burial::name(&item.place().1, change.inode);
                    journal.notify(JournalNotice::Preserved { directory, name });
                }
            }
            Err(error) => {
                // The failure to create the file has already been reported, so do not report its attribute
                // changes too.
                let is_implied = late.stopped.is_some()
                    && matches!(item.op, Op::SetAttributes(_))
                    && late.missing.contains(&change.inode);
                if creates_inode(&item.op) {
                    late.missing.insert(change.inode);
                    record.predicted = change.inode.0;
                }
                if is_loss(&item, error) && !is_implied {
                    record.stopped = Some(late.stopped.get_or_insert_with(|| follow_up_error(error)).clone());
                    let (directory, name) = item.place();
                    let buried_as = change.buried_in.map(|_| burial::name(&name, change.inode));
                    let buried_in = change.buried_in.unwrap_or(directory);
                    shared.fail(Failure { directory, name, error: error.clone(), buried_as, buried_in });
                }
            }
        }
        if let Some(journal) = &mut shared.journal {
            journal.record_outcome(self.shard, record);
        }
        if change.caller == ChangeCallerState::Waits {
            let refused = |error| pb::WriteResult { result: Some(Written::Error(error)), time: 0 };
            shared.outcomes.insert(item.sequence, outcome.unwrap_or_else(refused));
        }
    }
}
