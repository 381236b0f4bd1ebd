//! A reader's lease on one shard: how it is taken and renewed, and how long it is trusted.

use std::time::Duration;

use eggs_proto::lease::{AWAIT_RECALL_MAX, READER_TRUST};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, ShardId, pb};

use super::known::SharedNameCache;
use super::{IDLE, InFlightRead, Job, SharedJobPurpose};

/// Delay before the next lease renewal if the last one failed, or if the leader had no capacity to hold that
/// request open.
const PAUSE: Duration = Duration::from_millis(250);
/// The leader may only delay its reply to a lease renewal if the client can still trust the lease for this
/// long after the delay.
const TRUST_TO_SPARE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ShardReader {
    shard: ShardId,
    pub token: u64,
    lease: Option<u64>,
    /// When the lease must next be taken or renewed, or `None` while that request is in flight.
    due_at: Option<Duration>,
    trusted_until: Duration,
    /// The session from the last renewal reply, or 0 before the first. `latest_recall` is from the same
    /// reply.
    session: u64,
    latest_recall: u64,
    /// Whether the next lease renewal acknowledges recalls of read delegations.
    was_recalled: bool,
    /// Number of reads since `counted_since`.
    reads: u32,
    counted_since: Duration,
    /// Whether a background read is in flight.
    pub is_reading: bool,
    /// A directory whose files a program is reading. It is prefetched as soon as the lease can be used.
    pub being_read: Option<InodeId>,
    pub known: SharedNameCache,
}

impl ShardReader {
    pub fn new(shard: ShardId, token: u64, now: Duration) -> ShardReader {
        ShardReader {
            shard,
            token,
            lease: None,
            due_at: Some(now),
            trusted_until: Duration::ZERO,
            session: 0,
            latest_recall: 0,
            was_recalled: false,
            reads: 0,
            counted_since: now,
            is_reading: false,
            being_read: None,
            known: SharedNameCache::new(shard),
        }
    }

    pub fn lease(&self) -> Option<pb::Reader> {
        self.lease.map(|lease| pb::Reader { lease, token: self.token })
    }

    pub fn is_trusted(&self, now: Duration) -> bool {
        now < self.trusted_until
    }

    pub fn due_at(&self) -> Option<Duration> {
        self.due_at
    }

    /// Returns whether the last period of [`IDLE`] had fewer than `reads_min` reads. Renewals are frequent
    /// enough that this check needs no timer.
    pub fn is_unused(&mut self, reads_min: u32, now: Duration) -> bool {
        if now < self.counted_since + IDLE {
            return false;
        }
        self.counted_since = now;
        std::mem::take(&mut self.reads) < reads_min
    }

    pub fn answer(&mut self, op: &Op, now: Duration) -> Option<Reply> {
        self.reads = self.reads.saturating_add(1);
        if self.is_trusted(now) { self.known.answer(op, now) } else { None }
    }

    pub fn ask(&mut self, op: &Op) -> Option<InFlightRead> {
        let lease = self.lease().filter(|_| self.session != 0)?;
        let directories = self.known.to_hold(op);
        let share =
            (!directories.is_empty()).then_some(pb::Share { reader: Some(lease), directories, token: 0 });
        Some(InFlightRead {
            share,
            shard: self.shard,
            token: self.token,
            sequence: self.known.changes.advance(),
        })
    }

    pub fn learn(
        &mut self,
        asked: &InFlightRead,
        op: &Op,
        reply: &Reply,
        shared: Option<&pb::Shared>,
        now: Duration,
    ) {
        let granted = shared.filter(|shared| shared.session == self.session);
        let granted = granted.map_or(&[][..], |shared| &shared.directories[..]);
        self.known.learn(asked, granted, op, reply, now);
    }

    pub fn wants_to_read(&self) -> bool {
        !self.is_reading && self.known.has_prefetches()
    }

    /// Returns a background read that lists a directory, requests read delegations on directories, or
    /// fetches spans. Only one such read runs at a time.
    pub fn read_job(&mut self, now: Duration) -> Option<Job> {
        if self.is_reading {
            return None;
        }
        let op = match self.being_read.take_if(|_| self.session != 0) {
            Some(directory) => self.known.prefetch_for_reading(directory),
            None => self.known.next_prefetch(now)?,
        };
        let asked = self.ask(&op)?;
        self.is_reading = true;
        Some(Job { shard: self.shard, op, gives_up_holds: false, purpose: SharedJobPurpose::Read(asked) })
    }

    /// Returns a job that takes or renews the lease, if one is due.
    pub fn lease_job(&mut self, name: &str, now: Duration) -> Option<Job> {
        self.due_at.take_if(|due_at| *due_at <= now)?;
        let token = self.token;
        let Some(lease) = self.lease() else {
            let take = pb::TakeReaderLease { token, holder: name.to_owned() };
            return Some(Job::write(
                self.shard,
                write_op::Op::TakeReaderLease(take),
                SharedJobPurpose::Take { token },
            ));
        };
        let may_wait = self.is_trusted(now + AWAIT_RECALL_MAX + TRUST_TO_SPARE);
        let renewal = pb::AwaitRecall {
            reader: Some(lease),
            session: self.session,
            acknowledged: self.latest_recall,
            wait_ms: if may_wait { AWAIT_RECALL_MAX.as_millis() as u32 } else { 0 },
            unwanted: self.known.take_unwanted(),
        };
        Some(Job {
            shard: self.shard,
            op: Op::AwaitRecall(renewal),
            gives_up_holds: self.was_recalled,
            purpose: SharedJobPurpose::Renew { token, sent: now },
        })
    }

    pub fn taken(&mut self, lease: u64, now: Duration) {
        self.lease = Some(lease);
        self.due_at = Some(now);
    }

    /// Handles the outcome of the renewal that was sent at `sent`. Returns false if the lease has ended.
    pub fn renewed(&mut self, sent: Duration, reply: Option<&Reply>, now: Duration) -> bool {
        let reply = match reply {
            Some(Reply::AwaitRecall(reply)) if reply.session != 0 => reply,
            Some(_) => return false,
            None => {
                self.due_at = Some(now + PAUSE);
                return true;
            }
        };
        let is_new_session = reply.session != self.session;
        if is_new_session {
            self.known.drop_all();
        }
        for &directory in &reply.recalled {
            self.known.recall(InodeId(directory));
        }
        let has_news = is_new_session || !reply.recalled.is_empty();
        self.was_recalled = has_news && self.session != 0;
        self.session = reply.session;
        self.latest_recall = reply.latest;
        self.trusted_until = sent + READER_TRUST;
        self.due_at = Some(if has_news { now } else { now.max(sent + PAUSE) });
        true
    }
}
