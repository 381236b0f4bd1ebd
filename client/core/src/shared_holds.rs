//! The reader's side of shared holds (read delegations): a cache of shard metadata that is never stale (ADR
//! 0063).
//!
//! [`SharedHoldCache`] works on the shards' protocol messages, and sits below the exclusive
//! [holds](crate::holds) (write delegations). The I/O layer calls it as follows:
//!
//! - For a read: [`SharedHoldCache::answer`]. If that returns no reply, call [`SharedHoldCache::ask`], send
//!   the request, and call [`SharedHoldCache::learn`]. If `ask` returns nothing, call
//!   [`SharedHoldCache::note_unheld`] instead.
//! - For a write: call [`SharedHoldCache::begin_write`], send the request, and call
//!   [`SharedHoldCache::end_write`].
//! - Before requesting a file's spans in order to read its contents: [`SharedHoldCache::spans`].
//! - For the cache's own background requests: [`SharedHoldCache::jobs`] and [`SharedHoldCache::done`].
//!
//! Coordinator transactions need no call, because their steps recall this client's delegations just as they
//! recall any other client's.
//!
//! Each shard has one lease (`reader`) and the metadata cached under it (`known`). `answer` builds replies
//! from that cache, `learn` fills it, and `changes` prevents caching of replies that a write or a recall has
//! made stale. `spans` keeps the spans of small files, which may be stale. Times come from a clock that keeps
//! running while the host is suspended.

mod answer;
mod changes;
mod known;
mod learn;
mod reader;
mod spans;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::lease::{HOLD_PAUSE, READER_HOLDS_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, pb};

use self::changes::LeaseSequence;
use self::reader::ShardReader;
use self::writes::WriteEffect;

/// Number of reads of a shard within [`BURST`] after which a lease is taken. A lease costs about as much as
/// ten reads.
pub const READS_BEFORE: u32 = 32;
const BURST: Duration = Duration::from_secs(5);
/// A lease is also taken after this many files have been opened in a directory with at least [`READS_BEFORE`]
/// entries that was listed within [`IDLE`]. Such a program is likely to read the other files too.
const OPENS_AFTER_LISTING: u32 = 2;
/// A lease is ended after a period of this length with fewer than [`READS_BEFORE`] reads.
pub const IDLE: Duration = Duration::from_secs(60);
/// Maximum number of shards with a lease at the same time. Each lease costs a request every 1.5 s.
const READERS_MAX: usize = 64;
/// Memory limit of the whole cache, enough for about 400,000 names with their attributes.
const BYTES_MAX: usize = 128 << 20;
/// Maximum number of directories with a read delegation (shared hold) per shard. The rest of the leader's
/// limit is left for directories whose release has not reached the leader yet.
const DIRECTORIES_MAX: usize = READER_HOLDS_MAX / 4 * 3;

/// One client's read delegations (shared holds), and the metadata that is cached under them.
#[derive(Debug)]
pub struct SharedHoldCache {
    /// Human-readable name of the client.
    name: String,
    last_token: u64,
    readers: BTreeMap<ShardId, ShardReader>,
    /// Recent read activity on the shards that have no lease.
    demands: BTreeMap<ShardId, Demand>,
    /// Leases that are no longer used and must be released.
    given_up: Vec<(ShardId, pb::Reader)>,
    /// Number of running jobs that take, renew or end a lease.
    lease_jobs: usize,
    reads_before: u32,
    bytes_max: usize,
    has_new_jobs: bool,
    has_ended: bool,
}

#[derive(Debug, Default)]
struct Demand {
    reads: u32,
    since: Duration,
    /// No lease is requested before this time, because the shard has rejected one.
    paused_until: Duration,
    listed: Option<RecentListing>,
}

/// The last large directory that was listed without a lease.
#[derive(Debug)]
struct RecentListing {
    directory: InodeId,
    at: Duration,
    /// Number of files that have been opened in the directory since.
    opens: u32,
}

impl RecentListing {
    /// Records a read, and returns whether the directory's files are now being read.
    fn count(&mut self, op: &Op, now: Duration) -> bool {
        let is_open = matches!(op, Op::Walk(walk) if walk.want_spans && walk.start == self.directory.0);
        self.opens = self.opens.saturating_add(is_open.into());
        self.opens >= OPENS_AFTER_LISTING && now < self.at + IDLE
    }
}

/// A read that is in flight.
#[derive(Debug, Clone)]
pub struct InFlightRead {
    /// The value for `ShardRequest.share`. A client with write delegations (exclusive holds) adds their token
    /// to this value.
    pub share: Option<pb::Share>,
    shard: ShardId,
    token: u64,
    sequence: LeaseSequence,
}

/// A write by this client that is in flight. It must be passed to [`SharedHoldCache::end_write`], whatever
/// its outcome.
#[derive(Debug)]
#[must_use]
pub struct InFlightWrite {
    shard: ShardId,
    token: u64,
    began: LeaseSequence,
    /// For each operation of the write, the names and inodes that it may change.
    touches: Vec<Vec<WriteEffect>>,
}

/// A background request that maintains the read delegations (shared holds). The request bypasses all
/// delegations and queues of this client, so that it never waits for a write.
#[derive(Debug, Clone)]
pub struct Job {
    pub shard: ShardId,
    pub op: Op,
    /// Whether the request releases read delegations. Files that were opened from the cache under those
    /// delegations have no spans yet, so the caller must first report which files it has open on the shard
    /// (GC-12).
    pub gives_up_holds: bool,
    purpose: SharedJobPurpose,
}

#[derive(Debug, Clone)]
enum SharedJobPurpose {
    Take { token: u64 },
    Renew { token: u64, sent: Duration },
    Read(InFlightRead),
    End,
}

impl Job {
    /// Returns the value for `ShardRequest.share`.
    pub fn share(&self) -> Option<pb::Share> {
        match &self.purpose {
            SharedJobPurpose::Read(asked) => asked.share.clone(),
            _ => None,
        }
    }

    fn write(shard: ShardId, op: write_op::Op, purpose: SharedJobPurpose) -> Job {
        let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() };
        Job { shard, op: Op::Write(write), gives_up_holds: matches!(purpose, SharedJobPurpose::End), purpose }
    }
}

/// Returns whether `op` is a kind of read that can be served from the cache under read delegations (shared
/// holds).
pub fn covers(op: &Op) -> bool {
    match op {
        Op::Walk(walk) => walk.at == 0,
        Op::Stat(stat) => stat.at == 0,
        Op::List(list) => list.at == 0 && !list.dead && list.only.is_none(),
        _ => false,
    }
}

impl SharedHoldCache {
    /// Creates an empty cache. `token` must be a secret random number.
    pub fn new(name: String, token: u64) -> SharedHoldCache {
        SharedHoldCache {
            name,
            last_token: token,
            readers: BTreeMap::new(),
            demands: BTreeMap::new(),
            given_up: Vec::new(),
            lease_jobs: 0,
            reads_before: READS_BEFORE,
            bytes_max: BYTES_MAX,
            has_new_jobs: false,
            has_ended: false,
        }
    }

    /// Adjusts the cache's memory limit with `scale`, for hosts with little memory.
    #[must_use]
    pub fn with_memory_scale(self, scale: fn(usize) -> usize) -> SharedHoldCache {
        SharedHoldCache { bytes_max: scale(self.bytes_max), ..self }
    }

    /// Overrides the number of reads before a lease is taken, and the size at which eviction starts. For
    /// tests.
    #[must_use]
    pub fn with_limits(self, reads_before: u32, bytes_max: usize) -> SharedHoldCache {
        SharedHoldCache { reads_before, bytes_max, ..self }
    }

    /// Serves a read from the cache, as the shard would now (CL-50). A walk may end early, as it does at a
    /// shard boundary, and it returns no spans.
    pub fn answer(&mut self, shard: ShardId, op: &Op, now: Duration) -> Option<Reply> {
        if !covers(op) {
            return None;
        }
        let Some(reader) = self.readers.get_mut(&shard) else {
            self.count_read(shard, op, now);
            return None;
        };
        let answer = reader.answer(op, now);
        self.has_new_jobs |= reader.wants_to_read();
        answer
    }

    /// Returns all spans of a small file whose contents are about to be read, if they are cached. The blocks
    /// may have moved since. After a few misses, the spans of other small files are prefetched.
    pub fn spans(&mut self, file: InodeId, now: Duration) -> Option<Vec<pb::Span>> {
        // Leave a quarter of the memory to new names, because a full cache drops all spans.
        let may_prefetch = self.bytes() < self.bytes_max / 4 * 3;
        let reader = self.readers.get_mut(&file.shard()).filter(|reader| reader.is_trusted(now))?;
        if may_prefetch && reader.known.lacking_spans(file).is_some() {
            reader.known.spans.miss(file);
            self.has_new_jobs |= reader.wants_to_read();
        }
        reader.known.spans.get(file)
    }

    /// Drops the cached spans of a file, because a read did not find the blocks that they name.
    pub fn forget_spans(&mut self, file: InodeId) {
        if let Some(reader) = self.readers.get_mut(&file.shard()) {
            reader.known.spans.remove(file);
        }
    }

    /// Returns whether reads of `directory` are currently cached.
    pub fn holds(&self, directory: InodeId, now: Duration) -> bool {
        let reader = self.readers.get(&directory.shard());
        reader.is_some_and(|it| it.is_trusted(now) && it.known.directories.contains_key(&directory))
    }

    /// Invalidates the cached attributes of `inode`, so that the next read goes to the shard and gets the
    /// fields that no read delegation covers.
    pub fn forget_attributes(&mut self, inode: InodeId) {
        if let Some(reader) = self.readers.get_mut(&inode.shard()) {
            reader.known.forget_attributes(inode);
        }
    }

    /// Records the reply to a read that was sent without a lease.
    pub fn note_unheld(&mut self, shard: ShardId, op: &Op, reply: &Reply, now: Duration) {
        if let (Op::List(list), Reply::List(page)) = (op, reply)
            && page.entries.len() >= READS_BEFORE as usize
        {
            let listing = RecentListing { directory: InodeId(list.directory), at: now, opens: 0 };
            self.demands.entry(shard).or_default().listed = Some(listing);
        }
    }

    fn count_read(&mut self, shard: ShardId, op: &Op, now: Duration) {
        let demand = self.demands.entry(shard).or_default();
        if now > demand.since + BURST {
            demand.reads = 0;
            demand.since = now;
        }
        demand.reads = demand.reads.saturating_add(1);
        let being_read = demand.listed.take_if(|listed| listed.count(op, now));
        let pays = demand.reads >= self.reads_before || being_read.is_some();
        if !pays || now < demand.paused_until || self.has_ended || self.readers.len() >= READERS_MAX {
            return;
        }
        demand.reads = 0;
        self.last_token = self.last_token.wrapping_add(1).max(1);
        let mut reader = ShardReader::new(shard, self.last_token, now);
        reader.being_read = being_read.map(|listed| listed.directory);
        self.readers.insert(shard, reader);
        self.has_new_jobs = true;
    }

    /// Registers a read just before it is sent. Returns `None` if its reply cannot be cached.
    pub fn ask(&mut self, shard: ShardId, op: &Op) -> Option<InFlightRead> {
        self.readers.get_mut(&shard).filter(|_| covers(op))?.ask(op)
    }

    /// Caches the reply to a read. `shared` is the `ShardReply.shared` that came with it.
    pub fn learn(
        &mut self,
        asked: &InFlightRead,
        op: &Op,
        reply: &Reply,
        shared: Option<&pb::Shared>,
        now: Duration,
    ) {
        let Some(reader) = self.reader(asked.shard, asked.token) else { return };
        reader.learn(asked, op, reply, shared, now);
        let wants_to_read = reader.wants_to_read();
        let is_crowded = reader.known.directories.len() > DIRECTORIES_MAX;
        self.has_new_jobs |= wants_to_read;
        if is_crowded {
            self.evict(Some(asked.shard));
        }
        // Drop spans before names, because they are of no use without the names.
        if self.bytes() > self.bytes_max {
            self.readers.values_mut().for_each(|reader| reader.known.spans.clear());
        }
        if self.bytes() > self.bytes_max {
            self.evict(None);
        }
    }

    fn reader(&mut self, shard: ShardId, token: u64) -> Option<&mut ShardReader> {
        self.readers.get_mut(&shard).filter(|reader| reader.token == token)
    }

    /// Returns the approximate memory use of the cache.
    pub fn bytes(&self) -> usize {
        self.readers.values().map(|reader| reader.known.bytes()).sum()
    }

    /// Evicts the least recently used directories: an eighth of the directories of `of_shard` if it is given,
    /// or else an eighth of the memory.
    fn evict(&mut self, of_shard: Option<ShardId>) {
        let readers = self.readers.iter().filter(|(shard, _)| of_shard.is_none_or(|meant| meant == **shard));
        let directories = readers.flat_map(|(_, reader)| &reader.known.directories);
        let mut oldest: Vec<_> = directories.map(|(&inode, it)| (it.used_at, inode, it.bytes)).collect();
        oldest.sort_unstable();
        let mut excess = match of_shard {
            Some(_) => oldest.len() / 8,
            None => self.bytes().saturating_sub(self.bytes_max / 8 * 7),
        };
        for (_, directory, bytes) in oldest {
            if excess == 0 {
                return;
            }
            excess = excess.saturating_sub(if of_shard.is_some() { 1 } else { bytes });
            if let Some(reader) = self.readers.get_mut(&directory.shard()) {
                reader.known.release(directory);
            }
        }
    }

    /// Registers a write just before it is sent. If the write's possible effects are known, invalidates the
    /// affected cache entries and adds the lease to the write, so that the write recalls none of this lease's
    /// read delegations. Any other write recalls this client's delegations just as it recalls other clients'.
    pub fn begin_write(&mut self, shard: ShardId, write: &mut pb::Write) -> Option<InFlightWrite> {
        let reader = self.readers.get_mut(&shard)?;
        let lease = reader.lease()?;
        let touches: Option<Vec<_>> = write.ops.iter().map(|op| writes::touches(op.op.as_ref()?)).collect();
        let touches = touches?;
        write.reader = Some(lease);
        if touches.iter().all(Vec::is_empty) {
            return None;
        }
        let began = reader.known.begin_write(&touches);
        Some(InFlightWrite { shard, token: reader.token, began, touches })
    }

    /// Completes a write. `results` has one result per operation, or is `None` if there was no reply. If the
    /// write may still be applied later, the lease is released, because that write would not recall this
    /// client's read delegations (CL-51).
    pub fn end_write(&mut self, writing: InFlightWrite, results: Option<&[pb::WriteResult]>) {
        let InFlightWrite { shard, token, began, touches } = writing;
        let Some(reader) = self.reader(shard, token) else { return };
        // A rejection without a timestamp is not in the shard's log, and does not show whether an earlier
        // attempt was applied.
        let is_logged =
            |all: &&[pb::WriteResult]| all.len() == touches.len() && all.iter().all(|it| it.time != 0);
        match results.filter(is_logged) {
            Some(results) => reader.known.end_write(began, &touches, results),
            None => self.give_up(shard),
        }
    }

    fn give_up(&mut self, shard: ShardId) {
        let lease = self.readers.remove(&shard).and_then(|reader| reader.lease());
        self.given_up.extend(lease.map(|lease| (shard, lease)));
        self.has_new_jobs = true;
    }

    /// Releases all leases, and takes no new ones.
    pub fn end(&mut self) {
        self.has_ended = true;
        while let Some(shard) = self.readers.keys().next().copied() {
            self.give_up(shard);
        }
    }

    /// Returns whether no lease is left.
    pub fn is_idle(&self) -> bool {
        self.readers.is_empty() && self.given_up.is_empty() && self.lease_jobs == 0
    }

    /// Returns whether a read, a write or [`SharedHoldCache::end`] has made a job due since the last call to
    /// [`SharedHoldCache::jobs`].
    pub fn has_new_jobs(&self) -> bool {
        self.has_new_jobs
    }

    /// Returns the jobs to start now. Call this if [`SharedHoldCache::has_new_jobs`] is true, after
    /// [`SharedHoldCache::done`], and at [`SharedHoldCache::due_at`].
    pub fn jobs(&mut self, now: Duration) -> Vec<Job> {
        let mut unused = Vec::new();
        for (&shard, reader) in &mut self.readers {
            reader.known.spans.expire(now);
            if reader.is_unused(self.reads_before, now) {
                unused.push(shard);
            }
        }
        for shard in unused {
            self.give_up(shard);
        }
        let end = |(shard, reader)| {
            let op = write_op::Op::EndReaderLease(pb::EndReaderLease { reader: Some(reader) });
            Job::write(shard, op, SharedJobPurpose::End)
        };
        let mut jobs: Vec<Job> = self.given_up.drain(..).map(end).collect();
        for reader in self.readers.values_mut() {
            jobs.extend(reader.lease_job(&self.name, now));
            jobs.extend(reader.read_job(now));
        }
        self.lease_jobs += jobs.iter().filter(|job| matches!(job.op, Op::Write(_))).count();
        self.has_new_jobs = false;
        jobs
    }

    pub fn due_at(&self) -> Option<Duration> {
        self.readers.values().filter_map(ShardReader::due_at).min()
    }

    /// Reports that a job has completed. `reply` is `None` if there was no reply, and a `Reply::Error` if the
    /// request was rejected.
    pub fn done(&mut self, job: &Job, reply: Option<&Reply>, shared: Option<&pb::Shared>, now: Duration) {
        if matches!(job.op, Op::Write(_)) {
            self.lease_jobs = self.lease_jobs.saturating_sub(1);
        }
        match &job.purpose {
            &SharedJobPurpose::Take { token } => self.taken(job.shard, token, reply, now),
            &SharedJobPurpose::Renew { token, sent } => {
                let Some(reader) = self.reader(job.shard, token) else { return };
                if !reader.renewed(sent, reply, now) {
                    self.give_up(job.shard);
                }
            }
            SharedJobPurpose::Read(asked) => {
                if let Some(reader) = self.reader(job.shard, asked.token) {
                    reader.is_reading = false;
                }
                if let Some(reply) = reply {
                    self.learn(asked, &job.op, reply, shared, now);
                }
            }
            // If ending the lease failed, it simply expires.
            SharedJobPurpose::End => {}
        }
    }

    fn taken(&mut self, shard: ShardId, token: u64, reply: Option<&Reply>, now: Duration) {
        let result = match reply {
            Some(Reply::Write(reply)) => reply.results.first().and_then(|first| first.result.as_ref()),
            _ => None,
        };
        let lease = match result {
            Some(write_result::Result::Lease(reply)) => Some(reply.lease),
            _ => None,
        };
        match (self.reader(shard, token), lease) {
            (Some(reader), Some(lease)) => reader.taken(lease, now),
            (Some(_), None) => {
                self.readers.remove(&shard);
                self.demands.entry(shard).or_default().paused_until = now + HOLD_PAUSE;
            }
            (None, Some(lease)) => self.given_up.push((shard, pb::Reader { lease, token })),
            (None, None) => {}
        }
    }
}
