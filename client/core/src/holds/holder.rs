//! A client's lease, write delegations (holds) and queue of changes on one shard. The `jobs` module sends the
//! queued operations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::lease::RESERVED_MAX;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, InodeType, ShardId, pb};

use super::burial::BurialDestinations;
use super::jobs::HolderJobKind;
use super::journal::Journal;
use super::name_cache::{CachedDirectory, ListingProgress, NameCache};
use super::predict::{NewInodeKind, Prediction, Predictor, as_move};
use super::replay::{Late, ReplayStep, first_step};
use super::reserved::declinable_name;
use super::scope::{self, WriteScope};
use super::{Change, HoldSequence, Now, Place, SharedState, Urgency};
use crate::lease::Tenure;

/// Limits on the age, bytes and items of the queue of changes. Beyond any of these limits, changes are
/// acknowledged only once they are durable. This bounds what a crash can lose. `BYTES_MAX` also limits the
/// unfinished changes of all shards in the journal.
const AGE_MAX: Duration = Duration::from_secs(1);
const BYTES_MAX: usize = 64 << 20;
const ITEMS_MAX: usize = 8192;
const KINDS: [NewInodeKind; 4] =
    [NewInodeKind::Inline, NewInodeKind::WithBlocks, NewInodeKind::Directory, NewInodeKind::Symlink];

#[derive(Debug)]
pub(super) enum HolderPhase {
    Holding,
    /// No more reads are answered from the cache, and no more changes are queued. The lease ends when the
    /// queue is empty.
    Ending,
    /// No more reads are answered from the cache, and no more changes are queued. The changes that are
    /// already queued are replayed as ordinary writes, without the lease.
    Late(Late),
    Over,
}

/// An operation in the queue.
#[derive(Debug)]
pub(super) struct HolderQueueItem {
    pub sequence: HoldSequence,
    pub op: Op,
    pub queued_at: Duration,
    pub what: HolderQueueItemKind,
}

#[derive(Debug)]
pub(super) enum HolderQueueItemKind {
    Change(Box<QueuedChange>),
    /// The operation acquires or releases write delegations (holds).
    Holds,
    Reserves(NewInodeKind),
}

/// A change whose result was predicted.
#[derive(Debug)]
pub(super) struct QueuedChange {
    pub result: pb::WriteResult,
    /// See [`Prediction::inode`].
    pub inode: InodeId,
    pub caller: ChangeCallerState,
    /// Whether the client's mode or the directory's policy lets the change be acknowledged before it is
    /// durable.
    pub is_deferred: bool,
    /// The storage policies for the file's contents. Set only while the contents have yet to be written to
    /// blocks.
    pub unstored: Option<pb::Policies>,
    /// The original operation and its storage policies, saved when the contents were written to blocks, in
    /// case they must be written again.
    pub stored_from: Option<(pb::PutSmall, pb::Policies)>,
    /// Whether the blocks were written while the lease was valid. That may have been long ago, so they may
    /// have expired by the time the change is replayed.
    pub may_have_expired: bool,
    /// See [`Prediction::unchanged`].
    pub unchanged: Option<pb::Unchanged>,
    /// The directory in which the contents of this failed change were preserved as a deleted entry.
    pub buried_in: Option<InodeId>,
    /// The empty placeholder file that reserved the name, and that this change's contents replace.
    pub placeholder: Option<InodeId>,
    pub bytes: usize,
    pub step: ReplayStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeCallerState {
    /// The change was already acknowledged to the caller.
    Answered,
    Waits,
    Gone,
}

impl HolderQueueItem {
    pub fn change(&self) -> Option<&QueuedChange> {
        if let HolderQueueItemKind::Change(change) = &self.what { Some(change) } else { None }
    }

    pub fn change_mut(&mut self) -> Option<&mut QueuedChange> {
        if let HolderQueueItemKind::Change(change) = &mut self.what { Some(change) } else { None }
    }

    /// Discards the blocks that were written for the item's contents, if any, so that the contents are stored
    /// again.
    pub fn store_again(&mut self) {
        if let HolderQueueItemKind::Change(change) = &mut self.what
            && let Some((put, policies)) = change.stored_from.take()
        {
            self.op = Op::PutSmall(put);
            change.unstored = Some(policies);
            change.may_have_expired = false;
        }
    }

    /// Returns whether this change was already acknowledged to a program, which therefore relies on it. The
    /// creation of an empty placeholder file does not count, because it has no data to lose.
    pub fn is_promised(&self) -> bool {
        let is_placeholder = matches!(&self.op, Op::PutSmall(op) if op.placeholder);
        !is_placeholder && self.change().is_some_and(|change| change.caller == ChangeCallerState::Answered)
    }

    /// Returns the name that this item creates or changes.
    pub fn place(&self) -> Place {
        let mut names = scope::of(&self.op).into_names();
        let place = match self.op {
            Op::LocalRmdir(_) => names.into_iter().next(),
            Op::HardLink(_) => names.into_iter().nth(1),
            _ => names.pop(),
        };
        place.unwrap_or((InodeId::NULL, Bytes::new()))
    }
}

/// The inode ids that the shard has reserved for this client, for one kind of new inode.
#[derive(Debug, Default)]
pub(super) struct ReservedInodeIds {
    pub ranges: VecDeque<Range<u64>>,
    pub is_asking: bool,
}

#[derive(Debug)]
pub(super) struct ShardHolder {
    pub shard: ShardId,
    /// The sequence number at which this per-shard state (holder) was created. It distinguishes this holder's
    /// background jobs from the jobs of earlier holders for the same shard.
    pub began: HoldSequence,
    pub token: u64,
    pub phase: HolderPhase,
    pub lease: Option<(u64, Tenure)>,
    /// The version of the latest list of delegation recalls that was received from the shard.
    pub seen: u64,
    pub running: BTreeSet<HolderJobKind>,
    pub known: NameCache,
    pub burials: BurialDestinations,
    pub queue: VecDeque<HolderQueueItem>,
    pub bytes: usize,
    pub ids: BTreeMap<usize, ReservedInodeIds>,
    /// On which shard new directories are placed, as last reported by this shard.
    pub placing: pb::Placing,
    /// The sequence number of the last queued change. `floor` is the last change that was queued before a
    /// directory's write delegation was released. Reads of uncached data wait at least for `floor`, because
    /// they may depend on that change.
    last_change: HoldSequence,
    floor: HoldSequence,
    /// The highest sequence number that any request is waiting for. Queued items up to this number are sent
    /// without delay.
    pub awaited: HoldSequence,
    /// The sequence number of the last queued item that was sent to the shard.
    pub sent: HoldSequence,
    /// The attributes that the target of the last queued hard link had before that link.
    linked: Option<pb::Attributes>,
    /// The files whose queued publications the shard may decline, each with its directory and name.
    pub reserved: BTreeMap<InodeId, Place>,
    /// The time of the last queued change. `answered_at` is the time at which a read was last answered from
    /// the cache.
    pub used_at: Duration,
    pub answered_at: Duration,
    pub pruned_at: Duration,
}

impl ShardHolder {
    pub fn new(shard: ShardId, now: Duration, shared: &mut SharedState) -> ShardHolder {
        let mut holder = ShardHolder::without_lease(shard, now, shared);
        holder.reserve(now, shared);
        holder
    }

    /// Creates a holder with an empty queue.
    pub fn without_lease(shard: ShardId, now: Duration, shared: &mut SharedState) -> ShardHolder {
        ShardHolder {
            shard,
            began: shared.next_sequence(),
            token: shared.token,
            phase: HolderPhase::Holding,
            lease: None,
            seen: 0,
            running: BTreeSet::new(),
            known: NameCache::default(),
            burials: BurialDestinations::default(),
            queue: VecDeque::new(),
            bytes: 0,
            ids: BTreeMap::new(),
            placing: pb::Placing::Stays,
            last_change: HoldSequence::default(),
            floor: HoldSequence::default(),
            awaited: HoldSequence::default(),
            sent: HoldSequence::default(),
            linked: None,
            reserved: BTreeMap::new(),
            used_at: now,
            answered_at: now,
            pruned_at: now,
        }
    }

    /// Returns whether the lease is valid, so that the cache may be used (HO-3).
    pub fn is_trusted(&self, now: Duration) -> bool {
        matches!(self.phase, HolderPhase::Holding)
            && self.lease.is_some_and(|(_, tenure)| tenure.is_trusted(now))
    }

    pub fn has(&self, directory: InodeId) -> bool {
        self.known.directories.contains_key(&directory)
    }

    pub fn is_taking(&self, directory: InodeId) -> bool {
        self.known
            .directories
            .get(&directory)
            .is_some_and(|directory| directory.listed == ListingProgress::Nothing)
    }

    pub fn has_changes(&self) -> bool {
        !self.has_passed(self.last_change)
    }

    pub fn has_passed(&self, sequence: HoldSequence) -> bool {
        self.queue.front().is_none_or(|front| front.sequence > sequence)
    }

    pub fn is_over(&self) -> bool {
        matches!(self.phase, HolderPhase::Over)
    }

    pub fn hurry(&mut self, sequence: HoldSequence) {
        self.awaited = self.awaited.max(sequence);
    }

    /// Returns the cached answer to a read. If the read must go to the shard, returns `Err` with the sequence
    /// number of the last queued change that it must wait for.
    pub fn read(
        &mut self,
        op: &shard_request::Op,
        now: Duration,
    ) -> Result<shard_reply::Result, HoldSequence> {
        if !self.is_trusted(now) {
            return Err(self.last_change);
        }
        let Some(answer) = self.known.answer(op).filter(|answer| !self.opens_reserved(answer)) else {
            let seen = self.known.seen_by(op).map_or(self.last_change, |seen| seen.max(self.floor));
            return Err(seen.min(self.last_change));
        };
        self.answered_at = now;
        Ok(answer)
    }

    pub fn on_read_reply(
        &mut self,
        op: &shard_request::Op,
        asked: HoldSequence,
        reply: &mut shard_reply::Result,
        now: Duration,
        shared: &SharedState,
    ) {
        if self.is_trusted(now) {
            self.known.learn(op, asked, reply, shared);
        }
    }

    pub fn change(
        &mut self,
        op: &Op,
        urgency: Urgency,
        defers: bool,
        now: Now,
        shared: &mut SharedState,
    ) -> Change {
        let Some((lease, _)) = self.lease.filter(|_| self.is_trusted(now.steady)) else {
            return Change::Unforeseen;
        };
        let linked = match op {
            _ if self.relies_on_reserved(op) => return Change::Unforeseen,
            Op::HardLink(op) if defers && urgency == Urgency::Deferred => {
                self.known.attributes(InodeId(op.file)).cloned()
            }
            Op::HardLink(_) => return Change::Unforeseen,
            _ => None,
        };
        let may_answer = defers || urgency == Urgency::Deferred;
        let unstored = if let Urgency::WithBlocks(policies) = urgency { Some(policies) } else { None };
        let replaced = if let Op::PutSmall(op) = op { InodeId(op.expected) } else { InodeId::NULL };
        let is_placeholder = |old: &pb::Attributes| old.size == 0 && old.identity == old.inode;
        let placeholder = self.known.attributes(replaced).is_some_and(is_placeholder).then_some(replaced);
        let mut op = op.clone();
        let sequence = shared.next_sequence();
        let at = now.time.0.max(lease);
        let predicted = self.predict((sequence, at), now.steady, unstored.is_some(), |it| it.of(&mut op));
        let Some(Prediction { result, inode, unchanged }) = predicted else { return Change::Unforeseen };
        self.linked = linked;
        let result = pb::WriteResult { result: Some(result), time: at };
        let is_old = self.queue.front().is_some_and(|front| now.steady > front.queued_at + AGE_MAX);
        let is_full = is_old || self.bytes > BYTES_MAX || self.queue.len() > ITEMS_MAX;
        let is_unprotected = |journal: &Journal| journal.has_failed() || journal.bytes() > BYTES_MAX;
        let lacks_journal = defers && shared.journal.as_ref().is_some_and(is_unprotected);
        // A publication that the shard may decline is acknowledged only once it is durable, because only its
        // writer can store the contents in another way.
        let is_declinable = declinable_name(&op).is_some();
        let waits = !may_answer || is_full || lacks_journal || is_declinable;
        let bytes = if let Op::PutSmall(op) = &op { op.bytes.len() } else { 0 };
        let caller = if waits { ChangeCallerState::Waits } else { ChangeCallerState::Answered };
        let step = first_step(&op);
        let placeholder = placeholder.filter(|_| bytes > 0);
        let change = QueuedChange {
            result: result.clone(),
            inode,
            caller,
            is_deferred: defers,
            unstored,
            stored_from: None,
            may_have_expired: false,
            unchanged,
            buried_in: None,
            placeholder,
            bytes,
            step,
        };
        let what = HolderQueueItemKind::Change(Box::new(change));
        let item = HolderQueueItem { sequence, op, queued_at: now.steady, what };
        // A change that waits is recorded too, because a later change may depend on it.
        if let Some(journal) = shared.journal.as_mut().filter(|_| defers && !is_declinable) {
            journal.record_change(self, &item);
        }
        self.push_change(item);
        self.used_at = now.steady;
        self.reserve(now.steady, shared);
        if !waits {
            return Change::Answered(Box::new(result));
        }
        self.hurry(sequence);
        Change::Awaited(sequence)
    }

    pub fn push_change(&mut self, item: HolderQueueItem) {
        let Some(change) = item.change() else { return };
        if let Op::LocalMkdir(op) = &item.op {
            self.burials.learn_parent(change.inode, InodeId(op.parent));
        }
        self.reserved.extend(declinable_name(&item.op).map(|name| (change.inode, name)));
        self.bytes += change.bytes;
        self.last_change = item.sequence;
        self.queue.push_back(item);
    }

    /// Calls `predict` with a predictor for the change that has this sequence number and cluster time.
    pub fn predict<T>(
        &mut self,
        (sequence, at): (HoldSequence, u64),
        now: Duration,
        has_blocks: bool,
        predict: impl FnOnce(&mut Predictor<'_>) -> T,
    ) -> T {
        let ids = &mut self.ids;
        predict(&mut Predictor {
            known: &mut self.known,
            sequence,
            at,
            now,
            has_blocks,
            placing: self.placing,
            new_inode: &mut |kind| {
                let ranges = &mut ids.get_mut(&(kind as usize))?.ranges;
                ranges.retain(|range| !range.is_empty());
                ranges.front_mut()?.next().map(InodeId)
            },
        })
    }

    /// Returns the last queued item, if it is a hard link that has not been sent and that no request is
    /// waiting for.
    pub fn unseen_link(&self) -> Option<&HolderQueueItem> {
        let last = self.queue.back().filter(|item| matches!(item.op, Op::HardLink(_)))?;
        (last.sequence > self.awaited.max(self.sent)).then_some(last)
    }

    /// Turns a queued hard link into a move if `op` unlinks the link's source. git and mail servers move a
    /// file with a link followed by an unlink. If nothing came between the two, a move avoids creating the
    /// hidden directory (anchor) that a hard-linked file needs. Returns the result of the unlink.
    pub fn turn_link_into_move(
        &mut self,
        op: &Op,
        now: Now,
        shared: &mut SharedState,
    ) -> Option<pb::WriteResult> {
        let Op::Unlink(unlink) = op else { return None };
        let Some(&HolderQueueItem { sequence, op: Op::HardLink(ref link), .. }) = self.unseen_link() else {
            return None;
        };
        let is_old_name = unlink.directory == link.directory && unlink.name == link.name;
        let matches_link = [0, link.file].contains(&unlink.expected) && !unlink.spares_placeholder;
        let (lease, _) = self.lease.filter(|_| is_old_name && matches_link && self.is_trusted(now.steady))?;
        let link = link.clone();
        let attributes = self.linked.take()?;
        let time = now.time.0.max(lease);
        let moved =
            self.predict((sequence, time), now.steady, false, |it| it.link_as_move(&link, attributes));
        let item = self.queue.back_mut()?;
        item.op = as_move(link);
        let step = first_step(&item.op);
        let change = item.change_mut()?;
        change.result = pb::WriteResult { result: Some(moved.result), time };
        change.unchanged = moved.unchanged;
        change.step = step;
        if let Some((journal, item)) = shared.journal.as_mut().zip(self.queue.back()) {
            journal.record_change(self, item);
        }
        Some(pb::WriteResult { result: Some(Written::Done(pb::Done {})), time })
    }

    /// Requests more inode ids when half of the reserved ids of a kind are used.
    fn reserve(&mut self, now: Duration, shared: &mut SharedState) {
        for kind in KINDS {
            let ids = self.ids.entry(kind as usize).or_default();
            let left: u64 = ids.ranges.iter().map(|range| range.end - range.start).sum();
            if left < u64::from(RESERVED_MAX / 2) && !std::mem::replace(&mut ids.is_asking, true) {
                let of_type = match kind {
                    NewInodeKind::Inline | NewInodeKind::WithBlocks => InodeType::File,
                    NewInodeKind::Directory => InodeType::Directory,
                    NewInodeKind::Symlink => InodeType::Symlink,
                };
                let op = pb::ReserveInodes {
                    lease: 0,
                    like: InodeId::new(of_type, self.shard, 1).0,
                    count: RESERVED_MAX,
                };
                self.control(Op::ReserveInodes(op), HolderQueueItemKind::Reserves(kind), now, shared);
            }
        }
    }

    /// Queues an operation that manages the lease rather than changing files, to be sent immediately.
    fn control(
        &mut self,
        op: Op,
        what: HolderQueueItemKind,
        now: Duration,
        shared: &mut SharedState,
    ) -> HoldSequence {
        let sequence = shared.next_sequence();
        self.queue.push_back(HolderQueueItem { sequence, op, queued_at: now, what });
        self.hurry(sequence);
        sequence
    }

    pub fn take(&mut self, directory: InodeId, now: Duration, shared: &mut SharedState) {
        if !matches!(self.phase, HolderPhase::Holding) {
            return;
        }
        let op = Op::TakeHold(pb::TakeHold { lease: 0, directory: directory.0 });
        let sequence = self.control(op, HolderQueueItemKind::Holds, now, shared);
        self.known.directories.insert(directory, CachedDirectory::new(ListingProgress::Nothing, sequence));
        for name in shared.passing_in(directory) {
            self.known.forget(&(directory, name.clone()), sequence);
        }
        self.used_at = now;
    }

    pub fn release(&mut self, directory: InodeId, now: Duration, shared: &mut SharedState) {
        if matches!(self.phase, HolderPhase::Holding) {
            self.drop_directory(directory);
            let op = Op::ReleaseHolds(pb::ReleaseHolds { lease: 0, directories: vec![directory.0] });
            self.control(op, HolderQueueItemKind::Holds, now, shared);
        }
    }

    pub fn drop_directory(&mut self, directory: InodeId) {
        self.known.release(directory);
        self.floor = self.last_change;
    }

    /// Releases all write delegations (holds) on this shard gracefully, after the queued changes have been
    /// sent.
    pub fn retire(&mut self) {
        if matches!(self.phase, HolderPhase::Holding) {
            self.phase = HolderPhase::Ending;
            self.known = NameCache::default();
            self.hurry(HoldSequence(u64::MAX));
        }
    }

    /// Releases all write delegations (holds) on this shard, and switches to replaying the queued changes as
    /// ordinary writes, because they might no longer apply as predicted.
    pub fn go_late(&mut self) {
        self.retire();
        if matches!(self.phase, HolderPhase::Ending) {
            self.phase = HolderPhase::Late(Late::default());
        }
    }

    pub fn abandon(&mut self, sequence: HoldSequence) {
        if let Some(change) =
            self.queue.iter_mut().find(|item| item.sequence == sequence).and_then(HolderQueueItem::change_mut)
        {
            change.caller = ChangeCallerState::Gone;
            self.go_late();
        }
    }

    /// Prepares the cache for a write that bypasses the queue, and returns the sequence number of the last
    /// queued change that the write must wait for.
    pub fn make_way(&mut self, scope: &WriteScope, now: Duration, shared: &mut SharedState) -> HoldSequence {
        match scope {
            WriteScope::Nothing => return HoldSequence::default(),
            WriteScope::Beside(directory) if self.has(*directory) => {
                return self
                    .known
                    .inodes
                    .get(directory)
                    .map_or(self.floor, |known| known.made.max(self.floor));
            }
            WriteScope::Rules(directory) if self.has(*directory) => self.release(*directory, now, shared),
            WriteScope::Unknown => self.retire(),
            _ => {}
        }
        self.last_change
    }

    pub fn forget(&mut self, place: &Place, sequence: HoldSequence) {
        self.known.forget(place, sequence);
    }

    pub fn unsent(&self) -> impl Iterator<Item = Place> {
        self.queue.iter().filter(|item| item.is_promised()).map(HolderQueueItem::place)
    }

    /// Takes the first item out of the queue.
    pub fn pop(&mut self) -> Option<HolderQueueItem> {
        let item = self.queue.pop_front()?;
        if let Some(change) = item.change() {
            self.bytes -= change.bytes;
            self.reserved.remove(&change.inode);
        }
        Some(item)
    }
}
