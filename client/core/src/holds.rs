//! The client side of holds, which are write delegations for directories. Decides which requests are answered
//! from memory, and which changes wait in a queue (ADR 0047).
//!
//! [`Holds`] sits between a client and the shards and uses the shards' messages, so the code above it just
//! sees a faster cluster. Each request has one of three outcomes:
//!
//! - *Answered*: the names of a held directory are cached (`name_cache`, `answer`), or the result of a change
//!   can be predicted (`predict`) and the change is queued.
//! - *Send it*, after the queued changes that it could observe (HO-3). Anything that it may change (`scope`)
//!   is unknown until its result reveals it (`bypass`) or it is looked up again.
//! - *Ask again*, because its directory is about to be held (`choice`).
//!
//! Each shard has one lease and one queue (`holder`). These need requests of their own, which the shell
//! receives as [`Job`]s. If the lease ends or a change is refused, the rest of the queue is applied one
//! change at a time (`replay`), up to the first failure.
//!
//! Changes that are acknowledged before they are durable (`deferral`) can be recorded in a local `journal`,
//! from which the next process replays them after a crash.

mod answer;
mod burial;
mod bypass;
mod choice;
mod deferral;
mod holder;
mod jobs;
mod journal;
mod name_cache;
mod predict;
mod replay;
mod reserved;
mod scope;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::lease::HOLD_PAUSE;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::{crossdir_request, shard_reply, shard_request};
use eggs_proto::{InodeId, ShardId, Time, pb};

use self::bypass::Expectation;
use self::choice::DirectoryActivity;
use self::holder::{HolderPhase, ShardHolder};
pub use self::jobs::{Done, Job, JobId, Patience, Unstored, Work};
use self::journal::Journal;
pub use self::journal::{
    JOURNAL_VERSION, JournalContents, JournalEncoder, JournalNotice, JournalPosition, JournalStatus,
    JournalTask, JournaledWrite,
};
use self::name_cache::CachedName;
use self::scope::WriteScope;
pub use self::scope::changed_by;

// Aliases for the names that were released in 0.3.0.
#[doc(hidden)]
pub use self::{Barrier as Mark, Bypass as Pass, HoldSequence as Ticket};

/// The lifetime of the lease that covers a client's write delegations. Other clients wait this long if that
/// client has died.
pub const LIFETIME: Duration = Duration::from_secs(5);
/// Maximum number of directories that are remembered as busy or contended. Beyond it, most entries are stale,
/// so all are dropped.
const REMEMBERED_MAX: usize = 4096;
/// Maximum number of failed changes that are kept until the I/O layer collects them. Later failures are
/// dropped.
const FAILURES_MAX: usize = 1024;

/// A position in the total order of everything that a client has queued, requested and learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct HoldSequence(u64);

/// Identifies the queued changes that a request must wait for: all changes up to a sequence number, on one
/// shard or on all shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Barrier {
    shard: Option<ShardId>,
    sequence: HoldSequence,
}

/// The current time, both on the client's monotonic clock, which keeps running while the host is suspended,
/// and on the cluster's clock.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    pub steady: Duration,
    pub time: Time,
}

type Place = (InodeId, Bytes);

/// A change that was acknowledged to a program, but that the cluster later refused.
#[derive(Debug, Clone, PartialEq)]
pub struct Failure {
    pub directory: InodeId,
    /// The affected name. Empty for a change of attributes, in which case `directory` is the inode itself.
    pub name: Bytes,
    pub error: pb::Error,
    /// The name of the deleted entry under which the file's contents were preserved, and from which they can
    /// be undeleted.
    pub buried_as: Option<Bytes>,
    /// The directory that has the deleted entry `buried_as`, in which the file's contents were preserved.
    pub buried_in: InodeId,
}

/// A temporary ban on removals and renames after a queued change has failed (HO-7). Programs do not know of
/// the failure yet, and may be about to remove the source from which the lost data was copied.
#[derive(Debug)]
struct Halt {
    error: pb::Error,
    /// The sequence number at which the ban on removals began. Removals that were requested earlier are
    /// rejected, however long they have waited.
    began: HoldSequence,
    until: Duration,
    /// The sequence number at which a program was notified of the failed change. Removals that are requested
    /// later are not rejected.
    acknowledged: Option<HoldSequence>,
}

/// The decision on how to handle a read.
#[derive(Debug)]
pub enum Read {
    Answered(Box<shard_reply::Result>),
    /// Send the request, which may have been modified, once the queued changes up to the barrier have been
    /// applied. Then call [`Holds::on_read_reply`].
    Send(Barrier, HoldSequence),
}

/// The decision on how to handle a change that may be queued.
#[derive(Debug)]
pub enum Change {
    Answered(Box<pb::WriteResult>),
    /// The change is queued. Wait for [`Holds::outcome`], or call [`Holds::abandon`].
    Awaited(HoldSequence),
    /// Submit the change again after one of the background requests (jobs) has finished.
    Later,
    /// The change cannot be queued. Send it directly, using [`Holds::pass`].
    Unforeseen,
}

/// A write that bypasses the queue of delegated changes. Send it once the queued changes up to its barrier
/// have been applied, unless [`Holds::refusal`] rejects it. Then call [`Holds::have_written`], or
/// [`Holds::have_passed`] if the write returned no results.
#[derive(Debug)]
pub struct Bypass {
    pub after: Barrier,
    shard: ShardId,
    names: Vec<Place>,
    asked: HoldSequence,
    removes: bool,
    expectation: Option<Box<Expectation>>,
}

/// Specifies when a queued change may be acknowledged to the program: before it is durable, or only
/// afterwards.
#[expect(
    clippy::large_enum_variant,
    reason = "it is passed once for each change, and a box would cost an allocation"
)]
#[derive(Debug, Clone, PartialEq)]
pub enum Urgency {
    /// The client's configured mode decides whether the change is acknowledged before it is durable.
    Usual,
    /// The change is acknowledged before it is durable, regardless of the client's mode. A `HardLink` is
    /// queued only with this setting, because its predicted result lacks the ids of the links.
    Deferred,
    /// The change is a `PutSmall` whose contents need blocks, which are stored according to these policies.
    WithBlocks(pb::Policies),
}

/// The holds (write delegations) of one client.
#[derive(Debug)]
pub struct Holds {
    /// The human-readable name of the client.
    name: String,
    holders: BTreeMap<ShardId, ShardHolder>,
    shared: SharedState,
}

/// State that is shared by all of a client's per-shard write delegation managers (holders).
#[derive(Debug, Default)]
struct SharedState {
    /// Whether all changes are acknowledged before they are durable.
    defers: bool,
    /// The directories whose policies allow early acknowledgements, each with the time until which that is
    /// known.
    deferring: BTreeMap<InodeId, Duration>,
    /// Whether a directory's policy or a recovered journal may have put acknowledged changes into a queue.
    has_deferred: bool,
    journal: Option<Journal>,
    /// See [`Holds::set_covers_files`].
    covers_files: bool,
    activity: DirectoryActivity,
    token: u64,
    last: HoldSequence,
    /// The directory entries that unqueued writes in flight may change, each with the number of such writes.
    /// An empty name stands for the attributes of its inode.
    passing: BTreeMap<Place, u32>,
    /// Directories that other clients use, each with the time until which this client does not request a
    /// write delegation for it.
    contended: BTreeMap<InodeId, Duration>,
    /// No write delegation is requested before this time. Changes are sent directly meanwhile, so that
    /// programs see errors immediately.
    paused_until: Duration,
    outcomes: BTreeMap<HoldSequence, pb::WriteResult>,
    failures: Vec<Failure>,
    failure_count: u64,
    halt: Option<Halt>,
    /// See [`Holds::set_top`].
    top: Option<InodeId>,
    /// Maps the predicted inode ids that programs have seen to the real ids. The two differ for inodes whose
    /// creation was replayed after the lease had ended.
    renumbered: BTreeMap<u64, u64>,
}

impl SharedState {
    fn next_sequence(&mut self) -> HoldSequence {
        self.last.0 += 1;
        self.last
    }

    fn passing_in(&self, directory: InodeId) -> impl Iterator<Item = &Bytes> {
        let from = self.passing.range((directory, Bytes::new())..).map(|(place, _)| place);
        from.take_while(move |(of, _)| *of == directory).map(|(_, name)| name)
    }

    fn mark_contended(&mut self, directory: InodeId, now: Duration) {
        if self.contended.len() >= REMEMBERED_MAX {
            self.contended.clear();
        }
        self.contended.insert(directory, now + HOLD_PAUSE);
        self.activity.disown(directory);
    }

    /// Returns the error for a removal that was requested at sequence `asked`, if removals are banned
    /// (halted) because a queued change has failed.
    fn halted(&self, asked: HoldSequence, now: Duration) -> Option<pb::Error> {
        let halt = self.halt.as_ref().filter(|halt| asked < halt.began || now < halt.until)?;
        halt.acknowledged.is_none_or(|at| asked < at).then(|| halt.error.clone())
    }

    fn fail(&mut self, failure: Failure) {
        self.failure_count += 1;
        if self.failures.len() < FAILURES_MAX {
            self.failures.push(failure);
        }
    }
}

impl Holds {
    /// Creates a client's write delegation state. `token` is a random number that identifies the client's own
    /// requests to the shards. If `defers` is true, changes are acknowledged before they are durable.
    pub fn new(name: String, token: u64, defers: bool) -> Holds {
        let shared = SharedState { defers, token: token.max(1), ..SharedState::default() };
        Holds { name, holders: BTreeMap::new(), shared }
    }

    /// Sets the directory below which the client works. If a queued file cannot be saved because its own
    /// directory is gone, its contents are preserved as a deleted entry in `top`.
    pub fn set_top(&mut self, top: InodeId) {
        self.shared.top = Some(top);
    }

    /// Sets whether shards recall a directory's write delegation before another client changes the attributes
    /// of a file in that directory, as they do from feature level 4 on. Otherwise file attributes are cached
    /// for only a second.
    pub fn set_covers_files(&mut self, covers_files: bool) {
        self.shared.covers_files = covers_files;
    }

    /// Returns the token that this client's lookups, listings and writes present, so that they are not
    /// blocked by the client's own write delegations.
    pub fn token(&self) -> u64 {
        self.shared.token
    }

    /// Decides how to handle a request that is not a write.
    pub fn read(&mut self, shard: ShardId, op: &mut shard_request::Op, now: Duration) -> Read {
        let asked = self.shared.next_sequence();
        let is_behind = self.holders.values().any(ShardHolder::has_changes);
        match op {
            shard_request::Op::Walk(walk) if walk.at == 0 => {
                walk.token = self.shared.token;
                // Drop the request's second lookup while changes are queued. That lookup may be in any
                // directory, so it must be sent separately.
                walk.second = walk.second.take().filter(|_| !is_behind);
                walk.second.iter_mut().for_each(|second| second.token = self.shared.token);
            }
            shard_request::Op::List(list) => {
                list.token = self.shared.token;
                list.ahead = list.ahead.take().filter(|_| !is_behind);
            }
            _ => {}
        }
        let after = match self.holders.get_mut(&shard).map(|holder| holder.read(op, now)) {
            Some(Ok(answer)) => return Read::Answered(Box::new(answer)),
            Some(Err(after)) => after,
            None => HoldSequence::default(),
        };
        if let shard_request::Op::Walk(walk) = op
            && walk.at == 0
            && walk.components.len() > 1
            && is_behind
        {
            walk.components.truncate(1);
            walk.want_attributes = false;
            walk.want_spans = false;
        }
        Read::Send(self.hurry(Some(shard), after), asked)
    }

    /// Processes the shard's reply to a read, and updates the attributes in that reply to reflect the changes
    /// that are still queued.
    pub fn on_read_reply(
        &mut self,
        op: &shard_request::Op,
        asked: HoldSequence,
        reply: &mut shard_reply::Result,
        now: Duration,
    ) {
        for holder in self.holders.values_mut() {
            holder.on_read_reply(op, asked, reply, now, &self.shared);
        }
    }

    /// The name of [`Holds::on_read_reply`] in 0.3.0.
    #[doc(hidden)]
    pub fn have_read(
        &mut self,
        op: &shard_request::Op,
        asked: HoldSequence,
        reply: &mut shard_reply::Result,
        now: Duration,
    ) {
        self.on_read_reply(op, asked, reply, now);
    }

    /// Queues a change if its result can be predicted. Requests a write delegation (hold) for a directory
    /// that changes often.
    pub fn change(&mut self, shard: ShardId, op: &Op, urgency: Urgency, now: Now) -> Change {
        let is_halted = scope::removes(op) && self.shared.halted(self.shared.last, now.steady).is_some();
        if is_halted {
            return Change::Unforeseen;
        }
        let defers = self.defers_change(op, now.steady);
        if defers
            && let Some(holder) = self.holders.get_mut(&shard)
            && let Some(result) = holder.turn_link_into_move(op, now, &mut self.shared)
        {
            return Change::Answered(Box::new(result));
        }
        if self.follows_other_queues(shard, op) {
            return Change::Unforeseen;
        }
        let mut is_taking = false;
        for directory in
            self.worth_holding(op, defers).into_iter().filter(|directory| directory.shard() == shard)
        {
            // Count the change as directory activity only with the usual urgency. A change that cannot be
            // predicted with another urgency is resubmitted with the usual one, and would otherwise count
            // twice.
            if urgency == Urgency::Usual {
                self.take_if_busy(directory, now.steady);
            }
            is_taking |= self.holders.get(&shard).is_some_and(|holder| holder.is_taking(directory));
        }
        match self.holders.get_mut(&shard) {
            Some(_) if is_taking && defers => Change::Later,
            Some(holder) => holder.change(op, urgency, defers, now, &mut self.shared),
            None => Change::Unforeseen,
        }
    }

    /// Returns whether a change must wait for the queues of other shards. Queues are not ordered relative to
    /// each other, so a change that deletes a file must wait for any file contents in the other queues,
    /// because they may be a copy of the deleted file (HO-7).
    fn follows_other_queues(&mut self, shard: ShardId, op: &Op) -> bool {
        if !self.defers() || !self.holders.iter().any(|(&of, holder)| of != shard && holder.bytes > 0) {
            return false;
        }
        match op {
            Op::Unlink(_) => true,
            Op::Rename(pb::Rename { directory, new_name, .. })
            | Op::LocalMove(pb::LocalMove { new_directory: directory, new_name, .. }) => {
                let holder = self.holders.get_mut(&shard);
                holder.is_none_or(|holder| holder.known.name(*directory, new_name) != CachedName::Absent)
            }
            _ => false,
        }
    }

    /// Removes and returns the result of a queued change that the caller is waiting for. Returns `None` until
    /// the change is durable or rejected.
    pub fn outcome(&mut self, sequence: HoldSequence) -> Option<pb::WriteResult> {
        self.shared.outcomes.remove(&sequence)
    }

    /// Records that the caller of an awaited change has stopped waiting. If the change was not sent yet, it
    /// never will be.
    pub fn abandon(&mut self, shard: ShardId, sequence: HoldSequence) {
        if self.outcome(sequence).is_none()
            && let Some(holder) = self.holders.get_mut(&shard)
        {
            holder.abandon(sequence);
        }
    }

    /// Replaces predicted inode ids in a write with the real ids, for inodes whose creation was replayed
    /// after the lease had ended. Files that were open at that time can then still be saved. Call this before
    /// [`Holds::change`], and again before the write is sent.
    pub fn renumber(&self, ops: &mut [Op]) {
        if !self.shared.renumbered.is_empty() {
            ops.iter_mut().for_each(|op| self.shared.renumber(op));
        }
    }

    /// Replaces predicted inode ids with the real ids in a request that reads the contents of a file that was
    /// opened from the cache. Call this once the queued changes that the read waits for have been applied.
    pub fn renumber_read(&self, op: &mut shard_request::Op) {
        match op {
            shard_request::Op::GetSpans(op) => op.file = self.shared.real(op.file),
            shard_request::Op::OpenMany(op) => {
                op.inodes.iter_mut().for_each(|id| *id = self.shared.real(*id));
            }
            _ => {}
        }
    }

    /// Returns whether an inode's creation was replayed after the lease had ended, so that its real id
    /// differs from the predicted id that programs saw.
    pub fn is_renumbered(&self, inode: InodeId) -> bool {
        self.shared.real(inode.0) != inode.0
    }

    /// Prepares for a write that is not queued.
    pub fn pass(&mut self, shard: ShardId, ops: &[Op], now: Duration) -> Bypass {
        let mut names = Vec::new();
        let mut after = HoldSequence::default();
        let mut waits_for_all = false;
        for op in ops {
            let scope = scope::of(op);
            waits_for_all |= matches!(scope, WriteScope::Handover | WriteScope::Unknown)
                || self.follows_other_queues(shard, op);
            if let Some(holder) = self.holders.get_mut(&shard) {
                after = after.max(holder.make_way(&scope, now, &mut self.shared));
            }
            names.extend(scope.into_names());
        }
        let expectation = match (ops, self.holders.get_mut(&shard)) {
            ([op], Some(holder)) => holder.expect(op, now),
            _ => None,
        };
        for place in &names {
            *self.shared.passing.entry(place.clone()).or_default() += 1;
        }
        self.forget(&names);
        let after = if waits_for_all { self.sync() } else { self.hurry(Some(shard), after) };
        // A request counts as a removal only if all its operations remove names. This exempts the link
        // followed by an unlink with which a writer preserves unfinished contents.
        let removes = ops.iter().all(scope::removes);
        Bypass { after, shard, names, asked: self.shared.last, removes, expectation }
    }

    /// Returns the error for a write that bypasses the queue, if the write removes a name while removals are
    /// banned after a failed change. Call this once the write's barrier has passed.
    pub fn refusal(&self, bypass: &Bypass, now: Duration) -> Option<pb::Error> {
        self.shared.halted(bypass.asked, now).filter(|_| bypass.removes)
    }

    /// Returns the error for a coordinator transaction, if it removes or moves a name while removals are
    /// banned after a failed change. `barrier` comes from [`Holds::transact`].
    pub fn refusal_of_transaction(
        &self,
        op: &crossdir_request::Op,
        barrier: Barrier,
        now: Duration,
    ) -> Option<pb::Error> {
        use crossdir_request::Op::{Exchange, Move, Rmdir};
        self.shared.halted(barrier.sequence, now).filter(|_| matches!(op, Rmdir(_) | Move(_) | Exchange(_)))
    }

    /// Records that a program was notified of all failures so far, so that it may remove and rename again.
    pub fn acknowledge_failures(&mut self) {
        let sequence = self.shared.next_sequence();
        if let Some(halt) = &mut self.shared.halt {
            halt.acknowledged.get_or_insert(sequence);
        }
    }

    /// Finishes a write that bypassed the queue. If `is_answered` is false, the write may still take effect.
    /// In that case all write delegations (holds) are released, and the client's token changes so that the
    /// delayed write cannot bypass later delegations.
    pub fn have_passed(&mut self, Bypass { names, .. }: Bypass, is_answered: bool) {
        self.forget(&names);
        if !is_answered && !names.is_empty() {
            self.end();
            self.shared.token = self.shared.token.checked_add(1).unwrap_or(1);
        }
        for place in names {
            match self.shared.passing.get_mut(&place) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.shared.passing.remove(&place),
            }
        }
    }

    fn forget(&mut self, names: &[Place]) {
        let sequence = self.shared.next_sequence();
        for place in names {
            if let Some(holder) = self.holders.get_mut(&place.0.shard()) {
                holder.forget(place, sequence);
            }
        }
    }

    /// Releases the write delegations on the directories that a transaction changes. Send the transaction to
    /// the coordinator once the queued changes up to the returned barrier have been applied.
    pub fn transact(&mut self, op: &crossdir_request::Op, now: Duration) -> Barrier {
        for directory in scope::of_transaction(op) {
            if let Some(holder) = self.holders.get_mut(&directory.shard()).filter(|it| it.has(directory)) {
                holder.release(directory, now, &mut self.shared);
            }
        }
        self.sync()
    }

    /// Returns a barrier for everything that was queued so far (HO-5).
    pub fn sync(&mut self) -> Barrier {
        self.hurry(None, self.shared.last)
    }

    /// Returns a barrier for everything that was queued so far for one shard.
    pub fn sync_shard(&mut self, shard: ShardId) -> Barrier {
        self.hurry(Some(shard), self.shared.last)
    }

    fn hurry(&mut self, shard: Option<ShardId>, sequence: HoldSequence) -> Barrier {
        let selected = self.holders.iter_mut().filter(|(of, _)| shard.is_none_or(|shard| shard == **of));
        selected.for_each(|(_, holder)| holder.hurry(sequence));
        Barrier { shard, sequence }
    }

    /// Returns whether everything up to the barrier has left the queues.
    pub fn has_passed(&self, Barrier { shard, sequence }: Barrier) -> bool {
        let mut selected = self.holders.iter().filter(|(of, _)| shard.is_none_or(|shard| shard == **of));
        selected.all(|(_, holder)| holder.has_passed(sequence))
    }

    /// Starts to shut down all write delegations: sends the queued changes, and then ends the leases.
    pub fn end(&mut self) {
        self.holders.values_mut().for_each(ShardHolder::retire);
    }

    /// Returns whether the client has no write delegation lease left on any shard.
    pub fn is_idle(&self) -> bool {
        self.holders.is_empty()
    }

    pub fn take_failures(&mut self) -> Vec<Failure> {
        std::mem::take(&mut self.shared.failures)
    }

    /// Returns the total number of failures so far, including the ones that were already taken.
    pub fn failure_count(&self) -> u64 {
        self.shared.failure_count
    }

    /// Returns the names whose changes were acknowledged but are still queued.
    pub fn unsent(&self) -> Vec<(InodeId, Bytes)> {
        self.holders.values().flat_map(ShardHolder::unsent).collect()
    }

    /// Returns the background requests (jobs) to start now. Call this after every other call that may have
    /// created jobs, and at the time that [`Holds::due_at`] returns.
    pub fn jobs(&mut self, now: Duration) -> Vec<Job> {
        self.holders.values_mut().for_each(|holder| holder.skip_late(now, &mut self.shared));
        if let Some(journal) = &mut self.shared.journal
            && !self.holders.values().any(|holder| matches!(holder.phase, HolderPhase::Holding))
        {
            journal.remove_if_empty();
        }
        self.holders.values_mut().flat_map(|holder| holder.jobs(&self.name, now, &mut self.shared)).collect()
    }

    pub fn due_at(&self) -> Option<Duration> {
        self.holders.values().filter_map(ShardHolder::due_at).min()
    }

    pub fn done(&mut self, id: JobId, done: Done, now: Duration) {
        let shard = id.holder_shard;
        let Some(holder) = self.holders.get_mut(&shard) else { return };
        holder.done(id, done, now, &mut self.shared);
        if holder.is_over() {
            self.holders.remove(&shard);
        }
        if self.holders.is_empty() && self.shared.renumbered.len() > REMEMBERED_MAX {
            self.shared.renumbered.clear();
        }
    }
}
