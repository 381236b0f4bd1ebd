//! One leader's view of a shard's readers: their leases, read delegations (holds) and recalls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::lease::{HOLD_PAUSE, READER_HOLDS_MAX, READER_LEASE};
use eggs_proto::{InodeId, ShardError, ShardId, pb};

use super::Wake;

/// After a reader has delayed a write, no read delegation on the directory is granted for this many times the
/// delay (HO-12).
const PAUSE_FACTOR: u32 = 60;
/// Maximum number of directories per shard for which granting read delegations is paused. Beyond this,
/// granting is paused for the whole shard.
const PAUSES_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct ShardReaders {
    shard: ShardId,
    session: u64,
    readers: BTreeMap<u64, ReaderLeaseState>,
    /// The read delegations, keyed by directory and lease so that a write examines only the readers of its
    /// own directories.
    holds: BTreeMap<(InodeId, u64), ReadDelegation>,
    /// The total size of `held` and `recalled` across all readers.
    hold_count: usize,
    /// Leases from earlier leaders whose readers have not acknowledged this leader's session. These readers
    /// may have a read delegation on any directory.
    inherited: BTreeSet<u64>,
    /// The time by which all leases renewed by earlier leaders have expired (HO-11).
    inherited_until: Duration,
    pauses: Pauses,
}

#[derive(Debug)]
struct ReaderLeaseState {
    token: u64,
    user: u64,
    /// The reader does not trust its read delegations after this time, unless it gets another reply.
    until: Duration,
    /// Set if the command that ends the lease may already be in the log.
    is_ending: bool,
    held: BTreeSet<InodeId>,
    /// Unacknowledged recalls, with their sequence numbers.
    recalled: BTreeMap<InodeId, u64>,
    latest_recall: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct ReadDelegation {
    /// When a recalled delegation expires: the reader's `until` at the time of the recall. Every later reply
    /// includes the recall, so no renewal extends this time.
    ends_at: Option<Duration>,
    /// When a write began waiting for this delegation to be returned.
    awaited_since: Option<Duration>,
}

/// The times until which no read delegations are granted, per directory and for the whole shard.
#[derive(Debug, Default)]
struct Pauses {
    until: BTreeMap<InodeId, Duration>,
    all_until: Duration,
    pruned_at: Duration,
}

impl ReaderLeaseState {
    fn recall(&mut self, directory: InodeId) -> Duration {
        self.held.remove(&directory);
        self.latest_recall += 1;
        self.recalled.insert(directory, self.latest_recall);
        self.until
    }
}

impl Pauses {
    fn extend(&mut self, directory: InodeId, pause: Duration, now: Duration) {
        if now >= self.pruned_at + HOLD_PAUSE {
            self.until.retain(|_, until| *until > now);
            self.pruned_at = now;
        }
        let until = if self.until.len() < PAUSES_MAX || self.until.contains_key(&directory) {
            self.until.entry(directory).or_default()
        } else {
            &mut self.all_until
        };
        *until = (*until).max(now + pause);
    }

    /// Pauses granting read delegations on a directory after one has ended, if a write had to wait for that
    /// delegation.
    fn after(&mut self, directory: InodeId, hold: ReadDelegation, now: Duration) {
        if let Some((since, ends_at)) = hold.awaited_since.zip(hold.ends_at) {
            let delay = now.min(ends_at).saturating_sub(since);
            self.extend(directory, delay * PAUSE_FACTOR, now);
        }
    }

    fn covers(&self, directory: InodeId, now: Duration) -> bool {
        now < self.all_until || self.until.get(&directory).is_some_and(|&until| now < until)
    }
}

impl ShardReaders {
    pub fn new(shard: ShardId, session: u64, now: Duration) -> ShardReaders {
        ShardReaders {
            shard,
            session,
            readers: BTreeMap::new(),
            holds: BTreeMap::new(),
            hold_count: 0,
            inherited: BTreeSet::new(),
            inherited_until: now + READER_LEASE,
            pauses: Pauses::default(),
        }
    }

    pub fn session(&self) -> u64 {
        self.session
    }

    pub fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    pub fn leases(&self) -> impl Iterator<Item = u64> {
        self.readers.keys().copied()
    }

    pub fn hold_count(&self) -> usize {
        self.hold_count
    }

    /// Adds a lease that was taken under this leader.
    pub fn begin(&mut self, reader: pb::Reader, user: u64, now: Duration) {
        self.readers.entry(reader.lease).or_insert_with(|| ReaderLeaseState {
            token: reader.token,
            user,
            until: now + READER_LEASE,
            is_ending: false,
            held: BTreeSet::new(),
            recalled: BTreeMap::new(),
            latest_recall: 0,
        });
    }

    /// Adds a lease that was acquired under an earlier leader and found in the stored rows.
    pub fn inherit(&mut self, reader: pb::Reader, user: u64, now: Duration) {
        self.begin(reader, user, now);
        self.inherited.insert(reader.lease);
    }

    /// Removes a lease whose row is gone, because its reader has released it or has stopped trusting it.
    pub fn end(&mut self, lease: u64, now: Duration, wakes: &mut Vec<Wake>) {
        let Some(reader) = self.readers.remove(&lease) else { return };
        for directory in reader.held.into_iter().chain(reader.recalled.into_keys()) {
            self.release(lease, directory, now, wakes);
        }
        self.release_inherited(lease, wakes);
        wakes.push(Wake::Reader(self.shard, lease));
    }

    /// Returns the lease that a request names, if the request has its token.
    fn authenticated(&self, reader: pb::Reader) -> Option<&ReaderLeaseState> {
        self.readers.get(&reader.lease).filter(|known| known.token == reader.token && !known.is_ending)
    }

    /// Returns whether a reader is eligible for any read delegations.
    pub fn may_ask(&self, reader: pb::Reader, user: u64) -> bool {
        self.authenticated(reader).is_some_and(|known| known.user == user)
            && !self.inherited.contains(&reader.lease)
    }

    pub fn holds(&self, lease: u64, directory: InodeId) -> bool {
        self.readers.get(&lease).is_some_and(|reader| reader.held.contains(&directory))
    }

    /// Returns whether a reader may get a read delegation on the directory. It may not while a recall of the
    /// directory is unacknowledged, because the acknowledgement would end the new delegation.
    pub fn may_hold(&self, lease: u64, directory: InodeId, now: Duration) -> bool {
        let Some(reader) = self.readers.get(&lease) else { return false };
        let has_room = reader.held.len() + reader.recalled.len() < READER_HOLDS_MAX;
        has_room && !reader.recalled.contains_key(&directory) && !self.pauses.covers(directory, now)
    }

    pub fn hold(&mut self, lease: u64, directory: InodeId) {
        if self.readers.get_mut(&lease).is_some_and(|reader| reader.held.insert(directory)) {
            self.holds.insert((directory, lease), ReadDelegation::default());
            self.hold_count += 1;
        }
    }

    /// Renews a lease and processes its acknowledgements. Returns whether the reply would contain anything
    /// new for the reader.
    pub fn renew(
        &mut self,
        op: &pb::AwaitRecall,
        user: u64,
        now: Duration,
        wakes: &mut Vec<Wake>,
    ) -> Result<bool, ShardError> {
        let pb::Reader { lease, token } = op.reader.unwrap_or_default();
        let is_valid = |reader: &&mut ReaderLeaseState| {
            reader.token == token && reader.user == user && !reader.is_ending
        };
        let reader = self.readers.get_mut(&lease).filter(is_valid).ok_or(ShardError::LeaseEnded)?;
        reader.until = now + READER_LEASE;
        if op.session != self.session {
            return Ok(true);
        }
        let acknowledged = reader.recalled.extract_if(.., |_, number| *number <= op.acknowledged);
        let dropped: Vec<InodeId> = acknowledged.map(|(directory, _)| directory).collect();
        for directory in op.unwanted.iter().take(READER_HOLDS_MAX).copied().map(InodeId) {
            if let Some(hold) = self.holds.get_mut(&(directory, lease)) {
                // A delegation whose recall is being acknowledged now already has its expiry time.
                hold.ends_at.get_or_insert_with(|| reader.recall(directory));
            }
        }
        let has_news = !reader.recalled.is_empty();
        for directory in dropped {
            self.release(lease, directory, now, wakes);
        }
        self.release_inherited(lease, wakes);
        Ok(has_news)
    }

    pub fn recalls(&self, reader: pb::Reader) -> Result<pb::AwaitRecallReply, ShardError> {
        let reader = self.authenticated(reader).ok_or(ShardError::LeaseEnded)?;
        let recalled = reader.recalled.keys().map(|directory| directory.0).collect();
        Ok(pb::AwaitRecallReply { session: self.session, latest: reader.latest_recall, recalled })
    }

    /// Recalls the read delegations on `directories` from all readers but `writer`. Returns when the last of
    /// those delegations expires, if any is still in force.
    pub fn recall(
        &mut self,
        directories: &BTreeSet<InodeId>,
        writer: Option<pb::Reader>,
        now: Duration,
        wakes: &mut Vec<Wake>,
    ) -> Option<Duration> {
        if directories.is_empty() || self.readers.is_empty() {
            return None;
        }
        let own = writer.filter(|&writer| self.authenticated(writer).is_some()).map(|writer| writer.lease);
        let has_inherited =
            now < self.inherited_until && self.inherited.iter().any(|&lease| Some(lease) != own);
        let mut until = has_inherited.then_some(self.inherited_until);
        let mut is_delayed = false;
        for &directory in directories {
            let mut lapsed = Vec::new();
            for (&(_, lease), hold) in self.holds.range_mut((directory, 0)..=(directory, u64::MAX)) {
                let Some(reader) = self.readers.get_mut(&lease).filter(|_| Some(lease) != own) else {
                    continue;
                };
                let ends_at = *hold.ends_at.get_or_insert_with(|| {
                    wakes.push(Wake::Reader(self.shard, lease));
                    reader.recall(directory)
                });
                if ends_at <= now {
                    lapsed.push(lease);
                    continue;
                }
                is_delayed = true;
                hold.awaited_since.get_or_insert(now);
                until = until.max(Some(ends_at));
            }
            // Remove the expired delegations, but leave their recalls in each reader's state, because the
            // reader may reconnect.
            for hold in lapsed.into_iter().filter_map(|lease| self.holds.remove(&(directory, lease))) {
                self.pauses.after(directory, hold, now);
            }
        }
        // Pause granting even on the directories that are not delegated yet. Otherwise the write could run
        // into new read delegations on every retry.
        if is_delayed {
            directories.iter().for_each(|&directory| self.pauses.extend(directory, HOLD_PAUSE, now));
        }
        until
    }

    /// Removes a read delegation that a reader has dropped. Writers are woken only when the last delegation
    /// that they wait for is gone.
    fn release(&mut self, lease: u64, directory: InodeId, now: Duration, wakes: &mut Vec<Wake>) {
        self.hold_count -= 1;
        let Some(hold) = self.holds.remove(&(directory, lease)) else { return };
        self.pauses.after(directory, hold, now);
        let mut others = self.holds.range((directory, 0)..=(directory, u64::MAX));
        let is_awaited = |other: &ReadDelegation| other.awaited_since.is_some() && other.ends_at > Some(now);
        if hold.awaited_since.is_some() && !others.any(|(_, other)| is_awaited(other)) {
            wakes.push(Wake::Writers(self.shard));
        }
    }

    /// Removes a lease from the set inherited from earlier leaders. Wakes writers when at most one such lease
    /// is left, because a writer does not wait for its own lease.
    fn release_inherited(&mut self, lease: u64, wakes: &mut Vec<Wake>) {
        if self.inherited.remove(&lease) && self.inherited.len() <= 1 {
            wakes.push(Wake::Writers(self.shard));
        }
    }

    pub fn has_lapsed(&self, now: Duration) -> bool {
        self.readers.values().any(|reader| reader.until <= now)
    }

    /// Returns up to `max` expired leases, and refuses them from now on.
    pub fn expire_lapsed(&mut self, max: usize, now: Duration) -> Vec<u64> {
        let mut leases = Vec::new();
        for (&lease, reader) in self.readers.iter_mut().filter(|(_, reader)| reader.until <= now).take(max) {
            reader.is_ending = true;
            leases.push(lease);
        }
        leases
    }
}
