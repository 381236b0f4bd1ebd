//! Continues the queues in the journal of a dead process, so that each change is applied at most once (HO-14).
//!
//! Each queue is replayed like one whose lease has ended (`replay`). Before that, two *checks* find out how
//! far the dead process got. A check is a write that the shard always refuses, sent in the queue's session:
//!
//! 1. The first check has the sequence number of the last recorded write. If the shard has applied that write,
//!    it repeats the write's reply, which says which changes are done. Otherwise the check takes the write's
//!    place, so that a delayed copy of the write can never be applied.
//! 2. The second check has the next sequence number. If the shard has already applied a write with that or a
//!    later number, the journal has lost its last records, for example in a power cut.
//!
//! If the checks cannot tell which changes are done, the queue is *set aside*: no name changes, and the
//! contents of its files are preserved as deleted entries.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::SESSION_TTL;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb};

use super::state::JournaledQueue;
use super::{Journal, JournalContents};
use crate::holds::holder::{
    ChangeCallerState, HolderPhase, HolderQueueItem, HolderQueueItemKind, QueuedChange, ShardHolder,
};
use crate::holds::jobs::{Done, JobPurpose, Patience, Work, is_busy, refusal};
use crate::holds::replay::{Late, first_step};
use crate::holds::{FAILURES_MAX, HoldSequence, Holds, LIFETIME, Now, SharedState};
use crate::lease::Tenure;

/// A queue with an older change is set aside, because the shard may soon forget the queue's session.
const AGE_MAX: Duration = SESSION_TTL.saturating_sub(Duration::from_hours(4));
/// The reason for setting a queue aside if the shard has applied writes that the journal does not know.
const BEHIND: &str = "the journal lacks its last records, and the cluster has probably applied these changes";

/// The check that a recovered queue must pass next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::holds) enum RecoveryCheck {
    LastWrite,
    NextWrite,
}

/// An event of a recovery that the user should know about.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum JournalNotice {
    /// A queue with this many changes is not replayed.
    SetAside { changes: usize, reason: String },
    /// The contents of a file in a queue that was set aside can be undeleted under this name.
    Preserved { directory: InodeId, name: Bytes },
}

impl Journal {
    pub(in crate::holds) fn notify(&mut self, notice: JournalNotice) {
        if self.notices.len() < FAILURES_MAX {
            self.notices.push(notice);
        }
    }
}

impl Holds {
    /// Continues the unfinished queues of a journal. Requests that could observe their changes wait for them.
    /// If `doubt` gives a reason to distrust the cluster's state, the queues are set aside instead.
    ///
    /// Call this right after [`Holds::start_journal`]. The next [`super::JournalTask`] replaces the old file.
    pub fn recover(&mut self, contents: JournalContents, doubt: Option<&str>, now: Now) {
        let Some(journal) = &mut self.shared.journal else { return };
        journal.state = contents.state.clone();
        journal.request_replacement();
        for (shard, queue) in contents.state.queues {
            let is_old = |change: &pb::JournalChange| now.time.since(Time(change.time)) > AGE_MAX;
            let has_expired = queue.changes.values().any(|(change, _)| is_old(change));
            let mut holder = ShardHolder::recovered(shard, queue, now.steady, &mut self.shared);
            if let Some(reason) = doubt.or(has_expired.then_some("the journal is too old")) {
                holder.set_aside(reason, &mut self.shared);
            }
            self.holders.insert(shard, holder);
        }
    }
}

fn recovered_item(change: pb::JournalChange, now: Duration) -> Option<HolderQueueItem> {
    let op = change.op?.op?;
    let bytes = if let Op::PutSmall(op) = &op { op.bytes.len() } else { 0 };
    let queued = QueuedChange {
        result: pb::WriteResult { result: None, time: change.time },
        inode: InodeId(change.inode),
        caller: ChangeCallerState::Answered,
        is_deferred: true,
        unstored: change.policies.filter(|_| matches!(op, Op::PutSmall(_))),
        stored_from: None,
        may_have_expired: false,
        unchanged: change.unchanged,
        buried_in: None,
        placeholder: (change.placeholder != 0).then_some(InodeId(change.placeholder)),
        bytes,
        step: first_step(&op),
    };
    let what = HolderQueueItemKind::Change(Box::new(queued));
    Some(HolderQueueItem { sequence: HoldSequence(change.number), op, queued_at: now, what })
}

impl ShardHolder {
    /// Creates a holder that replays `queue`. It uses the dead process's token, so it need not wait for that
    /// process's holds to expire. It ends their lease when it is done.
    fn recovered(
        shard: ShardId,
        queue: JournaledQueue,
        now: Duration,
        shared: &mut SharedState,
    ) -> ShardHolder {
        let mut holder = ShardHolder::without_lease(shard, now, shared);
        holder.token = queue.last_write.token;
        holder.lease = Some((queue.last_write.lease, Tenure::new(LIFETIME, now, Time::ZERO)));
        let mut late = Late { check: Some(RecoveryCheck::LastWrite), ..Late::default() };
        for pb::JournalOutcome { predicted, real, stopped, .. } in queue.outcomes {
            late.stopped = late.stopped.or(stopped);
            match (predicted, real) {
                (0, _) => {}
                (_, 0) => _ = late.missing.insert(InodeId(predicted)),
                _ => _ = shared.renumbered.insert(predicted, real),
            }
        }
        holder.phase = HolderPhase::Late(late);
        for item in queue.changes.into_values().filter_map(|(change, _)| recovered_item(change, now)) {
            shared.last = shared.last.max(item.sequence);
            holder.push_change(item);
        }
        holder.hurry(shared.last);
        shared.has_deferred = true;
        holder
    }

    pub(in crate::holds) fn pending_check(&self) -> Option<RecoveryCheck> {
        if let HolderPhase::Late(late) = &self.phase { late.check } else { None }
    }

    pub(in crate::holds) fn check_job(&self) -> (JobPurpose, Work) {
        // No lease has the id 0, so every version of the shard refuses this operation.
        let op = Op::RenewLease(pb::RenewLease { lease: 0 });
        (JobPurpose::Check, self.write(vec![op], None, Patience::Endless))
    }

    pub(in crate::holds) fn on_check_reply(&mut self, done: Done, shared: &mut SharedState) {
        let Done::Written(results) = done else { return };
        let last_write = shared.journal.as_ref().and_then(|journal| journal.state.last_write(self.shard));
        let Some(changes) = last_write.map(|write| write.changes.clone()) else { return };
        let Some(first) = results.first() else { return };
        // Only a result that the shard has logged has a time.
        let is_logged = first.time != 0;
        match refusal(first) {
            Some(_) if !is_logged && is_busy(first) => return,
            Some(error) if error.code == ShardError::StaleSession.code() => {
                return self.set_aside(BEHIND, shared);
            }
            Some(error) if !is_logged => return self.set_aside(&error.message, shared),
            None if changes.is_empty() => return self.set_aside(BEHIND, shared),
            _ => {}
        }
        for (number, result) in changes.into_iter().zip(results) {
            let is_next = self.queue.front().is_some_and(|item| item.sequence.0 == number);
            if is_next && refusal(&result).is_none() {
                self.finish_late(Ok(result), shared);
            }
        }
        let HolderPhase::Late(late) = &mut self.phase else { return };
        let needs_second = late.check == Some(RecoveryCheck::LastWrite) && !self.queue.is_empty();
        late.check = needs_second.then_some(RecoveryCheck::NextWrite);
        if needs_second && let Some(journal) = &mut shared.journal {
            journal.record_write(self.shard, Vec::new());
        }
    }

    fn set_aside(&mut self, reason: &str, shared: &mut SharedState) {
        let HolderPhase::Late(late) = &mut self.phase else { return };
        late.check = None;
        late.is_set_aside = true;
        late.stopped = Some(ShardError::Internal.with(reason));
        if let Some(journal) = &mut shared.journal {
            journal.notify(JournalNotice::SetAside { changes: self.queue.len(), reason: reason.to_owned() });
        }
    }
}
