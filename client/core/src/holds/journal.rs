//! Records queued changes in a local journal, so that they survive a crash of the client's process (HO-13,
//! ADR 0094).
//!
//! The journal records each change that may be acknowledged early, each write that carries such changes, and
//! each outcome. The shell takes the records as [`JournalTask`]s and writes them to a file, without a sync. It
//! delays an acknowledgement or a write until [`Holds::journal_status`] says that the records before it are in
//! the file.
//!
//! The records are also folded into a summary (`state`), from which the file can be written again at any
//! time. That bounds the file's size, and repairs it after an error. `format` has the file's layout, and
//! `recovery` continues the queues of a dead process.

mod format;
mod recovery;
mod state;

use eggs_proto::pb::journal_record::Body;
use eggs_proto::{SessionId, ShardId, pb};

pub use self::format::{JOURNAL_VERSION, JournalContents, JournalEncoder};
pub use self::recovery::JournalNotice;
pub(super) use self::recovery::RecoveryCheck;
use self::state::JournalState;
use super::Holds;
use super::holder::{HolderQueueItem, ShardHolder};
use super::jobs::{JobPurpose, Work};
use super::replay::ReplayStep;

/// The file is written again once it is longer than this plus twice the size of the unfinished changes.
const SLACK_BYTES: usize = 32 << 20;

/// A position in the sequence of all records of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct JournalPosition(u64);

/// Whether the records up to a [`JournalPosition`] are in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalStatus {
    Written,
    Pending,
    /// The records are not in the file, and the disk is failing, so do not wait for them. Send a write anyway,
    /// but acknowledge a change only once it has left its queue.
    Failed,
}

/// The next change to the journal's file. Report its result with [`Holds::journal_task_done`].
#[derive(Debug)]
pub enum JournalTask {
    Append(Vec<pb::JournalRecord>),
    /// Atomically create or replace the file, so that it has its owner and these records.
    Replace(Vec<pb::JournalRecord>),
    Remove,
}

/// Instructions for sending a write that carries journaled changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournaledWrite {
    /// The write must be sent with this session and sequence number.
    pub session: SessionId,
    pub sequence: u64,
    /// The write must wait while this position is [pending](JournalStatus::Pending).
    pub after: JournalPosition,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// A random number from which the session for each shard is derived.
    entropy: u64,
    /// The highest sequence number that any write has used.
    sequence_max: u64,
    state: JournalState,
    /// The records to append, or `None` if the file must be replaced.
    unwritten: Option<Vec<pb::JournalRecord>>,
    /// The size that the file has once all records are written.
    file_bytes: usize,
    end: JournalPosition,
    written: JournalPosition,
    /// The position that the running task reaches.
    writing: Option<JournalPosition>,
    has_failed: bool,
    notices: Vec<JournalNotice>,
}

impl Journal {
    fn record(&mut self, shard: ShardId, body: Body) {
        if let Body::Write(write) = &body {
            self.sequence_max = self.sequence_max.max(write.sequence);
        }
        let record = pb::JournalRecord { shard: shard.0.into(), body: Some(body) };
        self.end.0 += 1;
        self.file_bytes += format::stored_bytes(&record);
        self.state.apply(record.clone());
        if self.file_bytes > SLACK_BYTES + 2 * self.state.bytes() {
            self.unwritten = None;
        }
        if let Some(unwritten) = &mut self.unwritten {
            unwritten.push(record);
        }
    }

    /// Returns the total size of the unfinished changes.
    pub fn bytes(&self) -> usize {
        self.state.bytes()
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub fn contains(&self, shard: ShardId, item: &HolderQueueItem) -> bool {
        self.state.contains(shard, item.sequence.0)
    }

    /// Records a change in the queue of `holder`, or the new form of a change that is already recorded.
    pub fn record_change(&mut self, holder: &ShardHolder, item: &HolderQueueItem) {
        let Some(change) = item.change() else { return };
        if self.state.last_write(holder.shard).is_none() {
            let session = self.entropy.wrapping_add(holder.shard.0.into()).max(1);
            let lease = holder.lease.map_or(0, |(lease, _)| lease);
            let sequence = self.sequence_max.saturating_add(1);
            let start =
                pb::JournalWrite { session, sequence, token: holder.token, lease, changes: Vec::new() };
            self.record(holder.shard, Body::Write(start));
        }
        let change = pb::JournalChange {
            number: item.sequence.0,
            op: Some(pb::WriteOp { op: Some(item.op.clone()) }),
            inode: change.inode.0,
            time: change.result.time,
            unchanged: change.unchanged,
            placeholder: change.placeholder.map_or(0, |inode| inode.0),
            policies: change.unstored.clone(),
        };
        self.record(holder.shard, Body::Change(change));
    }

    /// Records that a change has left its queue, if the change is in the journal.
    pub fn record_outcome(&mut self, shard: ShardId, outcome: pb::JournalOutcome) {
        if self.state.contains(shard, outcome.number) {
            self.record(shard, Body::Outcome(outcome));
        }
    }

    /// Records the next write of a shard's session. See [`pb::JournalWrite::changes`].
    fn record_write(&mut self, shard: ShardId, changes: Vec<u64>) {
        let Some(last) = self.state.last_write(shard) else { return };
        let next = pb::JournalWrite { sequence: last.sequence.saturating_add(1), changes, ..*last };
        self.record(shard, Body::Write(next));
    }

    /// Records a job of `holder` if its write applies journaled changes, and returns how to send that write.
    pub fn record_job(
        &mut self,
        holder: &ShardHolder,
        purpose: &JobPurpose,
        work: &Work,
    ) -> Option<JournaledWrite> {
        let step = holder.queue.front().and_then(HolderQueueItem::change).map(|change| &change.step);
        let count = match (purpose, work) {
            (JobPurpose::Check, _) => return self.last_write(holder.shard),
            (JobPurpose::Batch(count), _) => *count,
            (JobPurpose::Late, Work::Write(..)) if step == Some(&ReplayStep::Apply) => 1,
            _ => return None,
        };
        let number = |item| if self.contains(holder.shard, item) { item.sequence.0 } else { 0 };
        let changes: Vec<u64> = holder.queue.iter().take(count).map(number).collect();
        if changes.iter().all(|&number| number == 0) {
            return None;
        }
        self.record_write(holder.shard, changes);
        self.last_write(holder.shard)
    }

    fn last_write(&self, shard: ShardId) -> Option<JournaledWrite> {
        let write = self.state.last_write(shard)?;
        Some(JournaledWrite { session: SessionId(write.session), sequence: write.sequence, after: self.end })
    }

    /// Removes the file if no change is unfinished, so that an idle client keeps no contents on its disk.
    pub fn remove_if_empty(&mut self) {
        if self.file_bytes > 0 && self.state.is_empty() {
            self.request_replacement();
        }
    }

    fn request_replacement(&mut self) {
        self.unwritten = None;
        self.end.0 += 1;
    }

    fn has_task(&self) -> bool {
        self.writing.is_none() && self.written < self.end
    }

    fn take_task(&mut self) -> Option<JournalTask> {
        if !self.has_task() {
            return None;
        }
        self.writing = Some(self.end);
        if let Some(unwritten) = &mut self.unwritten {
            return Some(JournalTask::Append(std::mem::take(unwritten)));
        }
        let records = self.state.to_records();
        self.file_bytes = records.iter().map(format::stored_bytes).sum();
        if records.is_empty() {
            return Some(JournalTask::Remove);
        }
        self.unwritten = Some(Vec::new());
        Some(JournalTask::Replace(records))
    }
}

/// # The journal
impl Holds {
    /// Starts to record the changes that are acknowledged before they are durable. `entropy` is a random
    /// number. Call this before the first change.
    pub fn start_journal(&mut self, entropy: u64) {
        self.shared.journal = Some(Journal { entropy, ..Journal::default() });
    }

    /// Returns the position after the latest record. A change that [`Holds::change`] has just answered must
    /// not be acknowledged while this position is [pending](JournalStatus::Pending).
    pub fn journal_end(&self) -> JournalPosition {
        self.shared.journal.as_ref().map(|journal| journal.end).unwrap_or_default()
    }

    pub fn journal_status(&self, position: JournalPosition) -> JournalStatus {
        match self.shared.journal.as_ref().filter(|journal| journal.written < position) {
            None => JournalStatus::Written,
            Some(journal) if journal.has_failed => JournalStatus::Failed,
            Some(_) => JournalStatus::Pending,
        }
    }

    pub fn has_journal_task(&self) -> bool {
        self.shared.journal.as_ref().is_some_and(Journal::has_task)
    }

    /// Returns the next change to the journal's file. Only one task runs at a time.
    pub fn take_journal_task(&mut self) -> Option<JournalTask> {
        self.shared.journal.as_mut()?.take_task()
    }

    /// Finishes the running task. After a failure, changes wait for the cluster until a task succeeds.
    pub fn journal_task_done(&mut self, has_succeeded: bool) {
        let Some(journal) = &mut self.shared.journal else { return };
        let Some(position) = journal.writing.take() else { return };
        journal.has_failed = !has_succeeded;
        if has_succeeded {
            journal.written = position;
        } else {
            journal.unwritten = None;
        }
    }

    /// Records that the journal's disk is too slow. Changes wait for the cluster until a task succeeds.
    pub fn journal_timed_out(&mut self) {
        if let Some(journal) = self.shared.journal.as_mut().filter(|journal| journal.written < journal.end) {
            journal.has_failed = true;
            // Records must not pile up in memory while the disk hangs.
            journal.unwritten = None;
        }
    }

    pub fn take_journal_notices(&mut self) -> Vec<JournalNotice> {
        self.shared.journal.as_mut().map(|journal| std::mem::take(&mut journal.notices)).unwrap_or_default()
    }
}
