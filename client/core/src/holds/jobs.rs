//! Background requests that a holder (the owner of write delegations) sends, and the handling of their
//! replies.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::lease::HOLD_PAUSE;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb};

use super::holder::{ChangeCallerState, HolderPhase, HolderQueueItem, HolderQueueItemKind, ShardHolder};
use super::journal::JournaledWrite;
use super::name_cache::{FILES_KNOWN_FOR, ListingProgress};
use super::{HoldSequence, LIFETIME, SharedState};
use crate::lease::Tenure;

/// How long a change that no request is waiting for stays queued, so that it can be batched with later
/// changes.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// The client ends its write delegation lease on a shard after this long without queueing a change or serving
/// a read from the cache.
const IDLE_FOR: Duration = Duration::from_secs(2);
/// Reads keep the lease alive for at most this long after the last change, because every renewal is written
/// to the shard's log.
const READ_FOR: Duration = Duration::from_secs(20);
/// Maximum number of operations in one write. At most `BATCH_HOLDS` of them may acquire write delegations
/// (holds), because each such operation lists a directory.
const BATCH_OPS: usize = 256;
const BATCH_HOLDS: usize = 8;
/// Maximum size of the file contents in one write, which leaves room in the message for the other fields.
const BATCH_BYTES: usize = 4 << 20;
/// Approximate limit on the bytes of file contents whose blocks are written in one job.
const STORE_BYTES: usize = 8 << 20;
const PAGE_ENTRIES: u32 = 1024;
/// Maximum number of cached names for one shard. Above this limit, the client releases its write delegations
/// on that shard and starts again with an empty cache.
const NAMES_MAX: usize = 1 << 18;
const AWAIT_MS: u32 = 4000;

/// The kind of a background request (job). At most one job of each kind runs at a time for each shard's write
/// delegations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HolderJobKind {
    Lease,
    Recalls,
    Page,
    Store,
    Queue,
}

/// The purpose of a job, with the context that is needed to handle its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum JobPurpose {
    /// Takes or renews the lease. Holds the time at which the request was sent.
    Lease(Duration),
    End,
    Recalls,
    /// Lists one page of a directory. The sequence is the directory's [`super::name_cache::Directory::since`]
    /// at the time of the request.
    Page(InodeId, HoldSequence),
    Store {
        sequences: Vec<HoldSequence>,
        is_late: bool,
    },
    /// Sends the given number of items from the front of the queue.
    Batch(usize),
    /// Replays the first queued change as an ordinary write, without the lease.
    Late,
    /// Preserves the contents of the first queued change, which has failed, as a deleted entry in a directory
    /// on the given shard.
    Burial(ShardId),
    /// Finds out which changes of a queue that was recovered from a journal are already applied.
    Check,
}

impl JobPurpose {
    fn task(&self) -> HolderJobKind {
        match self {
            JobPurpose::Lease(_) | JobPurpose::End => HolderJobKind::Lease,
            JobPurpose::Recalls => HolderJobKind::Recalls,
            JobPurpose::Page(..) => HolderJobKind::Page,
            JobPurpose::Store { .. } => HolderJobKind::Store,
            JobPurpose::Batch(_) | JobPurpose::Late | JobPurpose::Burial(_) | JobPurpose::Check => {
                HolderJobKind::Queue
            }
        }
    }
}

/// Identifies a job. The caller passes it back together with the job's result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobId {
    /// The shard to send the job's request to.
    pub shard: ShardId,
    pub(super) holder_shard: ShardId,
    holder: HoldSequence,
    purpose: JobPurpose,
    journaled: Option<JournaledWrite>,
}

impl JobId {
    /// Returns how to send the job's write, if that write concerns changes in the journal. The reply to such a
    /// write may have any number of results.
    pub fn journaled(&self) -> Option<JournaledWrite> {
        self.journaled
    }
}

#[derive(Debug)]
pub struct Job {
    pub id: JobId,
    pub work: Work,
}

#[derive(Debug)]
pub enum Work {
    /// Sends a write. Completes with [`Done::Written`].
    Write(pb::Write, Patience),
    /// Sends a read. Completes with [`Done::Read`].
    Read(shard_request::Op),
    /// Writes the blocks of files. Completes with [`Done::Stored`].
    Store(Unstored),
}

/// How long an unanswered write is retried. Retries always use the same session and sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// Retry for a third of [`LIFETIME`].
    Short,
    Usual,
    /// Retry forever, because the write has already been acknowledged to programs.
    Endless,
}

/// Files that need to be created and have their blocks written, without being linked into a directory yet.
#[derive(Debug)]
pub struct Unstored {
    pub files: Vec<pb::PutSmall>,
    pub policies: pb::Policies,
    /// The client's token, which lets the write that creates the files bypass the client's own write
    /// delegations.
    pub token: u64,
    pub queue: Option<pb::Queue>,
    /// Whether to retry for a few seconds when there is no free space, since disks may be restarting.
    pub waits_for_space: bool,
}

#[derive(Debug)]
pub enum Done {
    /// One result for each operation of the write.
    Written(Vec<pb::WriteResult>),
    /// The shard's reply to the read, which may be an error.
    Read(Box<shard_reply::Result>),
    /// For each file, the operation that publishes it, or its error. `Err(None)` means that a later attempt
    /// may succeed.
    Stored(Vec<Result<pb::LinkEden, Option<pb::Error>>>),
    Unanswered,
}

impl Done {
    /// Returns whether the same job may be retried, in which case the I/O layer should wait briefly before it
    /// reports this result.
    pub fn asks_for_a_pause(&self) -> bool {
        match self {
            Done::Written(results) => results.first().is_some_and(is_busy),
            Done::Read(_) => false,
            Done::Stored(stored) => matches!(stored[..], [Err(None)]),
            Done::Unanswered => true,
        }
    }
}

/// Returns whether a write was rejected because another client has a write delegation for the directory, or a
/// transaction has locked the name.
pub(super) fn is_busy(result: &pb::WriteResult) -> bool {
    let code = refusal(result).and_then(|error| ShardError::from_code(error.code));
    matches!(code, Some(ShardError::Busy | ShardError::Locked))
}

pub(super) fn refusal(result: &pb::WriteResult) -> Option<&pb::Error> {
    if let Some(Written::Error(error)) = &result.result { Some(error) } else { None }
}

impl ShardHolder {
    pub(super) fn write(&self, ops: Vec<Op>, queue: Option<pb::Queue>, patience: Patience) -> Work {
        let ops = ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect();
        Work::Write(pb::Write { ops, token: self.token, queue, unchanged: None, reader: None }, patience)
    }

    pub fn jobs(&mut self, name: &str, now: Duration, shared: &mut SharedState) -> Vec<Job> {
        self.tidy(shared.covers_files, now);
        let mut jobs = Vec::new();
        for task in [
            HolderJobKind::Lease,
            HolderJobKind::Store,
            HolderJobKind::Queue,
            HolderJobKind::Recalls,
            HolderJobKind::Page,
        ] {
            let job = match (task, self.lease) {
                _ if self.running.contains(&task) => None,
                (HolderJobKind::Lease, _) => self.keep_lease(name, now),
                (HolderJobKind::Store, _) if self.pending_check().is_some() => None,
                (HolderJobKind::Queue, _) if self.pending_check().is_some() => Some(self.check_job()),
                (HolderJobKind::Store, Some(_)) if matches!(self.phase, HolderPhase::Late(_)) => {
                    self.store_late(shared)
                }
                (HolderJobKind::Store, Some((lease, _))) => self.store(lease, now),
                (HolderJobKind::Queue, Some(_)) if matches!(self.phase, HolderPhase::Late(_)) => {
                    self.next_late(shared)
                }
                (HolderJobKind::Queue, Some((lease, _))) => self.batch(lease, now),
                (HolderJobKind::Recalls, Some((lease, _))) if matches!(self.phase, HolderPhase::Holding) => {
                    let op =
                        pb::AwaitChange { lease, seen: self.seen, wait_ms: AWAIT_MS, ..Default::default() };
                    Some((JobPurpose::Recalls, Work::Read(shard_request::Op::AwaitChange(op))))
                }
                (HolderJobKind::Page, _) => self.page(),
                _ => None,
            };
            if let Some((purpose, work)) = job {
                self.running.insert(task);
                if let JobPurpose::Batch(count) = purpose {
                    self.sent = self.queue.iter().take(count).next_back().map_or(self.sent, |it| it.sequence);
                }
                let shard = if let JobPurpose::Burial(shard) = purpose { shard } else { self.shard };
                let journaled = shared.journal.as_mut().and_then(|it| it.record_job(self, &purpose, &work));
                let id = JobId { shard, holder_shard: self.shard, holder: self.began, purpose, journaled };
                jobs.push(Job { id, work });
            }
        }
        jobs
    }

    /// Returns when [`ShardHolder::jobs`] next has work to do, unless a job completes first. The time may be in
    /// the past.
    pub fn due_at(&self) -> Option<Duration> {
        let is_free = |task| !self.running.contains(&task);
        let Some((_, tenure)) = self.lease else {
            return is_free(HolderJobKind::Lease).then_some(Duration::ZERO);
        };
        if self.pending_check().is_some() {
            return is_free(HolderJobKind::Queue).then_some(Duration::ZERO);
        }
        let send_at = |item: &HolderQueueItem| {
            if self.is_urgent() { Duration::ZERO } else { item.queued_at + BATCH_DELAY }
        };
        let is_holding = matches!(self.phase, HolderPhase::Holding);
        let ends = !is_holding && self.queue.is_empty();
        let renew_at = if ends { Duration::ZERO } else { tenure.renew_at() };
        let times = [
            self.queue
                .front()
                .filter(|item| is_free(HolderJobKind::Queue) && !is_unstored(item))
                .map(send_at),
            is_free(HolderJobKind::Store).then(|| self.to_store().next().map(send_at)).flatten(),
            (is_free(HolderJobKind::Lease) && (ends || !matches!(self.phase, HolderPhase::Late(_))))
                .then_some(renew_at),
            is_holding.then_some(self.pruned_at + FILES_KNOWN_FOR / 2),
            (is_free(HolderJobKind::Page) && !self.known.wanted_pages.is_empty()).then_some(Duration::ZERO),
        ];
        times.into_iter().flatten().min()
    }

    fn is_urgent(&self) -> bool {
        !self.has_passed(self.awaited) || self.queue.len() >= BATCH_OPS
    }

    fn is_due(&self, item: &HolderQueueItem, now: Duration) -> bool {
        self.is_urgent() || now >= item.queued_at + BATCH_DELAY
    }

    fn tidy(&mut self, covers_files: bool, now: Duration) {
        if now >= self.pruned_at + FILES_KNOWN_FOR / 2 {
            self.pruned_at = now;
            self.known.prune(self.queue.front().map(|item| item.sequence), covers_files, now);
            let names = self.known.count() + self.burials.count();
            let needed_at = self.answered_at.clamp(self.used_at, self.used_at + READ_FOR);
            if (self.queue.is_empty() && now >= needed_at + IDLE_FOR) || names > NAMES_MAX {
                self.retire();
            }
        }
    }

    fn keep_lease(&self, name: &str, now: Duration) -> Option<(JobPurpose, Work)> {
        let (purpose, op) = match (self.lease, &self.phase) {
            (None, _) => {
                let lifetime_ms = LIFETIME.as_millis() as u32;
                let holder = name.to_owned();
                (
                    JobPurpose::Lease(now),
                    Op::TakeLease(pb::TakeLease { lifetime_ms, holder, lingers: false, token: self.token }),
                )
            }
            (Some((lease, _)), HolderPhase::Ending | HolderPhase::Late(_)) if self.queue.is_empty() => {
                (JobPurpose::End, Op::EndLease(pb::EndLease { lease }))
            }
            (Some((lease, tenure)), HolderPhase::Holding | HolderPhase::Ending)
                if now >= tenure.renew_at() =>
            {
                (JobPurpose::Lease(now), Op::RenewLease(pb::RenewLease { lease }))
            }
            _ => return None,
        };
        Some((purpose, self.write(vec![op], None, Patience::Short)))
    }

    fn page(&mut self) -> Option<(JobPurpose, Work)> {
        let inode = self.known.wanted_pages.pop_first()?;
        let directory = self.known.directories.get(&inode)?;
        let ListingProgress::Until(after_name) = &directory.listed else { return None };
        let after_name = after_name.clone();
        let token = self.token;
        let list =
            pb::List { directory: inode.0, after_name, limit: PAGE_ENTRIES, token, ..Default::default() };
        Some((JobPurpose::Page(inode, directory.since), Work::Read(shard_request::Op::List(list))))
    }

    /// Returns the queued items whose contents have yet to be written to blocks. When the queue is replayed
    /// without the lease, only the first item is considered, because a file's directory must exist first.
    fn to_store(&self) -> impl Iterator<Item = &HolderQueueItem> {
        let ahead = if matches!(self.phase, HolderPhase::Late(_)) { 1 } else { 4 * BATCH_OPS };
        self.queue.iter().take(ahead).filter(|item| is_unstored(item))
    }

    /// Returns a job that writes blocks for the next run of queued files that share the same policies.
    fn store(&self, lease: u64, now: Duration) -> Option<(JobPurpose, Work)> {
        let mut unstored = self.to_store().peekable();
        let policies = unstored.peek().filter(|first| self.is_due(first, now))?.change()?.unstored.clone()?;
        let mut sequences = Vec::new();
        let mut files = Vec::new();
        let mut ops = Vec::new();
        let mut bytes = 0;
        for item in unstored.take(BATCH_OPS) {
            let Op::PutSmall(file) = &item.op else { continue };
            let Some(change) = item.change() else { continue };
            if bytes >= STORE_BYTES || change.unstored.as_ref() != Some(&policies) {
                break;
            }
            bytes += change.bytes;
            sequences.push(item.sequence);
            files.push(file.clone());
            ops.push(pb::Queued { lease, shown_at: change.result.time, inode: change.inode.0 });
        }
        let queue = Some(pb::Queue { ops });
        let unstored = Unstored { files, policies, token: self.token, queue, waits_for_space: false };
        Some((JobPurpose::Store { sequences, is_late: false }, Work::Store(unstored)))
    }

    fn batch(&self, lease: u64, now: Duration) -> Option<(JobPurpose, Work)> {
        self.queue.front().filter(|first| !is_unstored(first) && self.is_due(first, now))?;
        let mut ops = Vec::new();
        let mut queued = Vec::new();
        let mut holds = 0;
        let mut bytes = 0;
        let mut patience = Patience::Usual;
        // Delay sending a recent hard link at the end of the queue, because a following unlink may still turn
        // it into a move.
        let link =
            self.unseen_link().filter(|link| self.queue.len() > 1 && now < link.queued_at + BATCH_DELAY);
        let count = BATCH_OPS.min(self.queue.len() - usize::from(link.is_some()));
        for item in self.queue.iter().take(count).take_while(|item| !is_unstored(item)) {
            holds += usize::from(matches!(item.op, Op::TakeHold(_)));
            if let Op::PutSmall(put) = &item.op {
                bytes += put.bytes.len();
            }
            if holds > BATCH_HOLDS || bytes > BATCH_BYTES {
                break;
            }
            let mut op = item.op.clone();
            let makes = matches!(op, Op::PutSmall(_) | Op::LocalMkdir(_));
            if let Op::TakeHold(pb::TakeHold { lease: of, .. })
            | Op::ReleaseHolds(pb::ReleaseHolds { lease: of, .. })
            | Op::ReserveInodes(pb::ReserveInodes { lease: of, .. }) = &mut op
            {
                *of = lease;
            }
            let inode = item.change().filter(|_| makes).map_or(0, |change| change.inode.0);
            ops.push(op);
            queued.push(pb::Queued {
                lease,
                shown_at: item.change().map_or(0, |change| change.result.time),
                inode,
            });
            if item.is_promised() {
                patience = Patience::Endless;
            }
        }
        Some((JobPurpose::Batch(ops.len()), self.write(ops, Some(pb::Queue { ops: queued }), patience)))
    }

    pub fn done(&mut self, id: JobId, done: Done, now: Duration, shared: &mut SharedState) {
        if id.holder != self.began {
            return;
        }
        self.running.remove(&id.purpose.task());
        match (id.purpose, done) {
            (JobPurpose::End, _) => self.phase = HolderPhase::Over,
            (JobPurpose::Lease(sent), done) => self.on_lease_reply(sent, &done, now, shared),
            (JobPurpose::Recalls, Done::Read(reply)) => self.on_recalls_reply(*reply, now, shared),
            (JobPurpose::Page(inode, since), Done::Read(reply)) => {
                let directory =
                    self.known.directories.get_mut(&inode).filter(|directory| directory.since == since);
                if let (Some(directory), shard_reply::Result::List(page)) = (directory, *reply) {
                    directory.add_page(&page.entries, page.more);
                }
            }
            (JobPurpose::Page(..), _) => {}
            (JobPurpose::Store { sequences, is_late }, Done::Stored(stored)) => {
                self.on_store_reply((&sequences, is_late), stored, now, shared);
            }
            (JobPurpose::Batch(count), Done::Written(results)) if results.len() == count => {
                self.on_queue_reply(results, now, shared);
            }
            (JobPurpose::Late | JobPurpose::Burial(_), done) => self.on_replay_reply(done, shared),
            (JobPurpose::Check, done) => self.on_check_reply(done, shared),
            // Release the write delegations if their recalls cannot be received, because other clients would
            // otherwise wait forever.
            (JobPurpose::Recalls, _) => self.retire(),
            (JobPurpose::Store { .. } | JobPurpose::Batch(_), _) => self.go_late(),
        }
        self.skip_late(now, shared);
    }

    fn on_lease_reply(&mut self, sent: Duration, done: &Done, now: Duration, shared: &mut SharedState) {
        let result = if let Done::Written(results) = done { results.first() } else { None };
        match (result.and_then(|result| result.result.as_ref()), &mut self.lease) {
            (Some(Written::Lease(reply)), Some((_, tenure))) => tenure.renewed(sent, Time(reply.ends_at)),
            (Some(Written::Lease(reply)), None) => {
                self.lease = Some((reply.lease, Tenure::new(LIFETIME, sent, Time(reply.ends_at))));
            }
            // The lease was never granted, so nothing has been predicted yet.
            (_, None) => (self.phase, shared.paused_until) = (HolderPhase::Over, now + HOLD_PAUSE),
            // The shard refused the renewal because the release of a recalled write delegation is overdue.
            // The lease continues if that release is sent in time (HO-6).
            _ if result.is_some_and(is_busy) => {}
            (Some(_), Some(_)) => self.go_late(),
            (None, Some(_)) => {}
        }
    }

    fn on_recalls_reply(&mut self, reply: shard_reply::Result, now: Duration, shared: &mut SharedState) {
        let shard_reply::Result::AwaitChange(reply) = reply else { return self.retire() };
        if std::mem::replace(&mut self.seen, reply.version) == reply.version {
            return;
        }
        for directory in reply.recalled.into_iter().map(InodeId) {
            shared.mark_contended(directory, now);
            self.release(directory, now, shared);
        }
    }

    fn on_store_reply(
        &mut self,
        (sequences, is_late): (&[HoldSequence], bool),
        stored: Vec<Result<pb::LinkEden, Option<pb::Error>>>,
        now: Duration,
        shared: &mut SharedState,
    ) {
        for (sequence, stored) in sequences.iter().zip(stored) {
            let Ok(at) = self.queue.binary_search_by_key(sequence, |item| item.sequence) else { continue };
            match (stored, &mut self.queue[at]) {
                (Ok(link), HolderQueueItem { op, what: HolderQueueItemKind::Change(change), .. }) => {
                    let Op::PutSmall(put) = op else { continue };
                    let directory = put.directory;
                    let expected = put.expected;
                    let appends = put.appends;
                    let policies = change.unstored.take();
                    change.may_have_expired = !is_late;
                    change.stored_from = policies.map(|policies| (std::mem::take(put), policies));
                    *op = Op::LinkEden(pb::LinkEden { directory, expected, appends, ..link });
                }
                (Err(Some(error)), _) if is_late => self.on_late_refusal(error, shared),
                _ => {
                    shared.paused_until = now + HOLD_PAUSE;
                    self.go_late();
                }
            }
        }
    }

    /// Handles the results of a batch. The shard stops at the first rejected operation (HO-2), so the later
    /// items stay in the queue.
    fn on_queue_reply(&mut self, results: Vec<pb::WriteResult>, now: Duration, shared: &mut SharedState) {
        for result in results {
            if self.drop_outdated(&result, shared) {
                return;
            }
            let is_refused = refusal(&result).is_some();
            if is_refused && self.queue.front().is_some_and(|item| item.change().is_some()) {
                shared.paused_until = now + HOLD_PAUSE;
                return self.go_late();
            }
            let Some(HolderQueueItem { sequence, op, what, .. }) = self.pop() else { return };
            match (what, op, result.result) {
                (HolderQueueItemKind::Change(change), _, written) => {
                    if let Some(Written::LocalMkdir(made)) = written {
                        self.placing = made.placing();
                    }
                    if let Some(journal) = &mut shared.journal {
                        let outcome = pb::JournalOutcome { number: sequence.0, ..Default::default() };
                        journal.record_outcome(self.shard, outcome);
                    }
                    if change.caller == ChangeCallerState::Waits {
                        shared.outcomes.insert(sequence, change.result);
                    }
                }
                (
                    HolderQueueItemKind::Reserves(kind),
                    Op::ReserveInodes(op),
                    Some(Written::Numbers(reply)),
                ) => {
                    let ids = self.ids.entry(kind as usize).or_default();
                    ids.ranges.push_back(reply.first..reply.first.saturating_add(op.count.into()));
                    ids.is_asking = false;
                }
                (_, Op::TakeHold(op), written) => {
                    self.on_hold_reply((InodeId(op.directory), sequence), written, now, shared);
                }
                _ if is_refused => self.go_late(),
                _ => {}
            }
            if is_refused {
                return;
            }
        }
    }

    fn on_hold_reply(
        &mut self,
        (inode, asked): (InodeId, HoldSequence),
        written: Option<Written>,
        now: Duration,
        shared: &mut SharedState,
    ) {
        let Some(directory) =
            self.known.directories.get_mut(&inode).filter(|directory| directory.since == asked)
        else {
            return;
        };
        let Some(Written::Hold(mut reply)) = written else {
            shared.mark_contended(inode, now);
            return self.drop_directory(inode);
        };
        if let Some(parent) = reply.attributes.as_ref().and_then(|it| it.parent) {
            self.burials.learn_parent(inode, InodeId(parent));
        }
        directory.listed = ListingProgress::Until(Bytes::new());
        directory.add_page(&reply.entries, reply.more);
        directory.areas = reply.attributes.as_ref().map(|it| it.areas.clone()).unwrap_or_default();
        directory.policies = reply.attributes.as_ref().and_then(|it| it.policies.clone()).unwrap_or_default();
        self.known.merge(&mut reply.attributes, asked, shared);
        self.known.directories.entry(inode).and_modify(|directory| directory.since = shared.next_sequence());
    }
}

pub(super) fn is_unstored(item: &HolderQueueItem) -> bool {
    item.change().is_some_and(|change| change.unstored.is_some())
}
