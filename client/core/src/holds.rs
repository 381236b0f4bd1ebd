//! The holder's side of holds: which requests are answered from memory, and which changes wait in a queue
//! (ADR 0047).
//!
//! [`Holds`] stands between a client and the shards, and speaks their messages. So the code above it only
//! sees a faster cluster. For each request it says one of three things:
//!
//! - *Answered*: the names of a held directory are known (`name_cache`, `answer`), or the result of a change
//!   can be predicted (`predict`) and the change is queued.
//! - *Send it*, after the queued changes that it could see (HO-3). What it may change is unknown (`scope`)
//!   until its result says more (`bypass`), or it is looked up again.
//! - *Ask again*, because its directory is about to be held (`choice`).
//!
//! Each shard has one lease and one queue (`holder`). They need requests of their own, which the shell gets
//! as [`Job`]s. If the lease ends or a change is refused, the rest of the queue is applied one by one
//! (`replay`), up to the first that fails.

mod answer;
mod burial;
mod bypass;
mod choice;
mod holder;
mod jobs;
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
use self::choice::Activity;
use self::holder::Holder;
pub use self::jobs::{Done, Job, JobId, Patience, Unstored, Work};
use self::name_cache::CachedName;
use self::scope::WriteScope;
pub use self::scope::changed_by;

// The names of 0.3.0.
#[doc(hidden)]
pub use self::{Barrier as Mark, Bypass as Pass, Sequence as Ticket};

/// How long others wait for a holder that has died.
pub const LIFETIME: Duration = Duration::from_secs(5);
/// Directories that are remembered as busy or as contended. When there are more, most are old, and all are
/// forgotten.
const REMEMBERED_MAX: usize = 4096;
/// Failures that are kept until the shell takes them. Later ones are left out.
const FAILURES_MAX: usize = 1024;

/// A place in the order of all that a client has queued, asked and learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Sequence(u64);

/// What was queued up to a sequence, for one shard or for all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Barrier {
    shard: Option<ShardId>,
    sequence: Sequence,
}

/// The client's steady clock, which goes on while the host sleeps, and the cluster's time.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    pub steady: Duration,
    pub time: Time,
}

type Place = (InodeId, Bytes);

/// A change that a program was told of, and that the cluster has refused.
#[derive(Debug, Clone, PartialEq)]
pub struct Failure {
    pub directory: InodeId,
    /// Empty for a change of attributes. Then `directory` is the inode.
    pub name: Bytes,
    pub error: pb::Error,
    /// The contents can be undeleted under this name.
    pub buried_as: Option<Bytes>,
    /// The directory of `buried_as`.
    pub buried_in: InodeId,
}

/// A queue has failed, and programs do not know yet. They may be about to remove the source of what was lost,
/// so removals and renames are refused for a while (HO-7).
#[derive(Debug)]
struct Halt {
    error: pb::Error,
    /// What was asked for earlier is refused however long it has waited.
    began: Sequence,
    until: Duration,
    /// When a program was told. What is asked for later is not refused.
    acknowledged: Option<Sequence>,
}

/// What becomes of a read.
#[derive(Debug)]
pub enum Read {
    Answered(Box<shard_reply::Result>),
    /// Send the request, which may have been changed, when the barrier has passed. Then call
    /// [`Holds::on_read_reply`].
    Send(Barrier, Sequence),
}

/// What becomes of a change that may be queued.
#[derive(Debug)]
pub enum Change {
    Answered(Box<pb::WriteResult>),
    /// It is queued. Wait for [`Holds::outcome`], or call [`Holds::abandon`].
    Awaited(Sequence),
    /// Ask again when a job has ended.
    Later,
    /// Send it, with [`Holds::pass`].
    Unforeseen,
}

/// A write that goes past the queue. Send it when the barrier has passed, unless it has a
/// [`Holds::refusal`]. Then call [`Holds::have_written`], or [`Holds::have_passed`] if it has no results.
#[derive(Debug)]
pub struct Bypass {
    pub after: Barrier,
    shard: ShardId,
    names: Vec<Place>,
    asked: Sequence,
    removes: bool,
    expectation: Option<Box<Expectation>>,
}

/// When a change may be answered.
#[expect(
    clippy::large_enum_variant,
    reason = "it is passed once for each change, and a box would cost an allocation"
)]
#[derive(Debug, Clone, PartialEq)]
pub enum Urgency {
    /// As the client's mode says.
    Usual,
    /// Before it is durable, in every mode. Only then is a `HardLink` queued, since its result has no ids.
    Deferred,
    /// It is a `PutSmall` with contents that need blocks, which are stored by these policies.
    WithBlocks(pb::Policies),
}

/// The holds of one client.
#[derive(Debug)]
pub struct Holds {
    /// The name of the client, for people.
    name: String,
    holders: BTreeMap<ShardId, Holder>,
    shared: SharedState,
}

/// What all holders of a client share.
#[derive(Debug, Default)]
struct SharedState {
    /// Changes are answered before they are durable.
    defers: bool,
    /// [`Holds::set_covers_files`]
    covers_files: bool,
    activity: Activity,
    token: u64,
    last: Sequence,
    /// Names that writes on their way may change. The empty name stands for the attributes of its inode.
    passing: BTreeMap<Place, u32>,
    /// Directories that others use, and until when they are left alone.
    contended: BTreeMap<InodeId, Duration>,
    /// No directory is taken before this, so programs hear refusals at once.
    paused_until: Duration,
    outcomes: BTreeMap<Sequence, pb::WriteResult>,
    failures: Vec<Failure>,
    failure_count: u64,
    halt: Option<Halt>,
    /// [`Holds::set_top`]
    top: Option<InodeId>,
    /// The ids of inodes that were made late, by the ids that programs have seen.
    renumbered: BTreeMap<u64, u64>,
}

impl SharedState {
    fn next_sequence(&mut self) -> Sequence {
        self.last.0 += 1;
        self.last
    }

    fn passing_in(&self, directory: InodeId) -> impl Iterator<Item = &Bytes> {
        let from = self.passing.range((directory, Bytes::new())..).map(|(place, _)| place);
        from.take_while(move |(of, _)| *of == directory).map(|(_, name)| name)
    }

    fn leave_alone(&mut self, directory: InodeId, now: Duration) {
        if self.contended.len() >= REMEMBERED_MAX {
            self.contended.clear();
        }
        self.contended.insert(directory, now + HOLD_PAUSE);
        self.activity.disown(directory);
    }

    /// The refusal of a removal that was `asked` for then.
    fn halted(&self, asked: Sequence, now: Duration) -> Option<pb::Error> {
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
    /// `token`: a random number. `defers`: changes are answered before they are durable.
    pub fn new(name: String, token: u64, defers: bool) -> Holds {
        let shared = SharedState { defers, token: token.max(1), ..SharedState::default() };
        Holds { name, holders: BTreeMap::new(), shared }
    }

    /// The client works below this directory, so it takes contents whose own directories are gone.
    pub fn set_top(&mut self, top: InodeId) {
        self.shared.top = Some(top);
    }

    /// Whether shards recall a hold before another client changes the attributes of a file in it, as they do
    /// from level 4 on. Otherwise those are known only for a second.
    pub fn set_covers_files(&mut self, covers_files: bool) {
        self.shared.covers_files = covers_files;
    }

    pub fn defers(&self) -> bool {
        self.shared.defers
    }

    /// What walks, listings and writes show, to pass the holds of this client.
    pub fn token(&self) -> u64 {
        self.shared.token
    }

    /// Decides about a request that is not a write.
    pub fn read(&mut self, shard: ShardId, op: &mut shard_request::Op, now: Duration) -> Read {
        let asked = self.shared.next_sequence();
        let is_behind = self.holders.values().any(Holder::has_changes);
        match op {
            shard_request::Op::Walk(walk) if walk.at == 0 => {
                walk.token = self.shared.token;
                // Further names may be in any directory, so they are asked for one by one.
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
            None => Sequence::default(),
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

    /// Takes in the reply to a read that was sent, and brings the attributes in it up to date with the queue.
    pub fn on_read_reply(
        &mut self,
        op: &shard_request::Op,
        asked: Sequence,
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
        asked: Sequence,
        reply: &mut shard_reply::Result,
        now: Duration,
    ) {
        self.on_read_reply(op, asked, reply, now);
    }

    /// Queues a change if its result can be predicted. A directory that changes often is taken.
    pub fn change(&mut self, shard: ShardId, op: &Op, urgency: Urgency, now: Now) -> Change {
        let is_halted = scope::removes(op) && self.shared.halted(self.shared.last, now.steady).is_some();
        if is_halted {
            return Change::Unforeseen;
        }
        if let Some(result) = self.holders.get_mut(&shard).and_then(|it| it.turn_link_into_move(op, now)) {
            return Change::Answered(Box::new(result));
        }
        if self.follows_other_queues(shard, op) {
            return Change::Unforeseen;
        }
        let mut is_taking = false;
        for directory in self.worth_holding(op).into_iter().filter(|directory| directory.shard() == shard) {
            // A change that is not predicted with its own urgency comes again with the usual one.
            if urgency == Urgency::Usual {
                self.take_if_busy(directory, now.steady);
            }
            is_taking |= self.holders.get(&shard).is_some_and(|holder| holder.is_taking(directory));
        }
        match self.holders.get_mut(&shard) {
            Some(_) if is_taking && self.shared.defers => Change::Later,
            Some(holder) => {
                let defers = self.shared.defers || urgency == Urgency::Deferred;
                holder.change(op, urgency, defers, now, &mut self.shared)
            }
            None => Change::Unforeseen,
        }
    }

    /// Queues have no order among each other. So a change that deletes a file waits for contents in the
    /// others, which may be a copy of it (HO-7).
    fn follows_other_queues(&mut self, shard: ShardId, op: &Op) -> bool {
        if !self.shared.defers || !self.holders.iter().any(|(&of, holder)| of != shard && holder.bytes > 0) {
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

    /// The result of an awaited change, once it is durable or refused.
    pub fn outcome(&mut self, sequence: Sequence) -> Option<pb::WriteResult> {
        self.shared.outcomes.remove(&sequence)
    }

    /// The caller of an awaited change has stopped waiting. If it was not sent yet, it will not be.
    pub fn abandon(&mut self, shard: ShardId, sequence: Sequence) {
        if self.outcome(sequence).is_none()
            && let Some(holder) = self.holders.get_mut(&shard)
        {
            holder.abandon(sequence);
        }
    }

    /// Gives a write the ids of inodes that were made late, so files that were open then can still be saved.
    /// Call this before [`Holds::change`], and again before the write is sent.
    pub fn renumber(&self, ops: &mut [Op]) {
        if !self.shared.renumbered.is_empty() {
            ops.iter_mut().for_each(|op| self.shared.renumber(op));
        }
    }

    /// The same for the contents of a file that was opened from memory. Call this when the barrier has
    /// passed.
    pub fn renumber_read(&self, op: &mut shard_request::Op) {
        match op {
            shard_request::Op::GetSpans(op) => op.file = self.shared.real(op.file),
            shard_request::Op::OpenMany(op) => {
                op.inodes.iter_mut().for_each(|id| *id = self.shared.real(*id));
            }
            _ => {}
        }
    }

    /// Whether an inode was made late, and so has another id than was shown.
    pub fn is_renumbered(&self, inode: InodeId) -> bool {
        self.shared.real(inode.0) != inode.0
    }

    /// Prepares for a write that is not queued.
    pub fn pass(&mut self, shard: ShardId, ops: &[Op], now: Duration) -> Bypass {
        let mut names = Vec::new();
        let mut after = Sequence::default();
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
        // A writer keeps unfinished contents with a link and an unlink, which is no removal.
        let removes = ops.iter().all(scope::removes);
        Bypass { after, shard, names, asked: self.shared.last, removes, expectation }
    }

    /// Why a write whose barrier has passed must not be sent.
    pub fn refusal(&self, bypass: &Bypass, now: Duration) -> Option<pb::Error> {
        self.shared.halted(bypass.asked, now).filter(|_| bypass.removes)
    }

    /// The same for a transaction, with the barrier of [`Holds::transact`].
    pub fn refusal_of_transaction(
        &self,
        op: &crossdir_request::Op,
        barrier: Barrier,
        now: Duration,
    ) -> Option<pb::Error> {
        use crossdir_request::Op::{Exchange, Move, Rmdir};
        self.shared.halted(barrier.sequence, now).filter(|_| matches!(op, Rmdir(_) | Move(_) | Exchange(_)))
    }

    /// A program was told of the failures so far, so it may remove and rename again.
    pub fn acknowledge_failures(&mut self) {
        let sequence = self.shared.next_sequence();
        if let Some(halt) = &mut self.shared.halt {
            halt.acknowledged.get_or_insert(sequence);
        }
    }

    /// `is_answered`: if not, the write may still happen. Then all holds are given up, and later ones do not
    /// let it pass.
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

    /// Releases the directories that a transaction needs. Send it to the coordinator when the barrier has
    /// passed.
    pub fn transact(&mut self, op: &crossdir_request::Op, now: Duration) -> Barrier {
        for directory in scope::of_transaction(op) {
            if let Some(holder) = self.holders.get_mut(&directory.shard()).filter(|it| it.has(directory)) {
                holder.release(directory, now, &mut self.shared);
            }
        }
        self.sync()
    }

    /// All that was queued so far (HO-5).
    pub fn sync(&mut self) -> Barrier {
        self.hurry(None, self.shared.last)
    }

    /// The same for one shard.
    pub fn sync_shard(&mut self, shard: ShardId) -> Barrier {
        self.hurry(Some(shard), self.shared.last)
    }

    fn hurry(&mut self, shard: Option<ShardId>, sequence: Sequence) -> Barrier {
        let meant = self.holders.iter_mut().filter(|(of, _)| shard.is_none_or(|shard| shard == **of));
        meant.for_each(|(_, holder)| holder.hurry(sequence));
        Barrier { shard, sequence }
    }

    /// Whether all up to the barrier has left the queues.
    pub fn has_passed(&self, Barrier { shard, sequence }: Barrier) -> bool {
        let mut meant = self.holders.iter().filter(|(of, _)| shard.is_none_or(|shard| shard == **of));
        meant.all(|(_, holder)| holder.has_passed(sequence))
    }

    /// Sends the queues, and then ends the leases.
    pub fn end(&mut self) {
        self.holders.values_mut().for_each(Holder::retire);
    }

    /// Whether no lease is left.
    pub fn is_idle(&self) -> bool {
        self.holders.is_empty()
    }

    pub fn take_failures(&mut self) -> Vec<Failure> {
        std::mem::take(&mut self.shared.failures)
    }

    /// The number of all failures so far, also of those that were taken.
    pub fn failure_count(&self) -> u64 {
        self.shared.failure_count
    }

    /// The names whose changes were answered, and are still queued.
    pub fn unsent(&self) -> Vec<(InodeId, Bytes)> {
        self.holders.values().flat_map(Holder::unsent).collect()
    }

    /// The jobs to begin now. Call this after every other call that may have made some, and at
    /// [`Holds::due_at`].
    pub fn jobs(&mut self, now: Duration) -> Vec<Job> {
        self.holders.values_mut().for_each(|holder| holder.skip_late(now, &mut self.shared));
        self.holders.values_mut().flat_map(|holder| holder.jobs(&self.name, now, &self.shared)).collect()
    }

    pub fn due_at(&self) -> Option<Duration> {
        self.holders.values().filter_map(Holder::due_at).min()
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
