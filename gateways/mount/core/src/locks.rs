//! Cluster-wide flock(2) and fcntl(2) locks (MT-14).
//!
//! The cluster records which ranges of a file each mount holds, under the mount's lease. [`Locks`] tracks the
//! programs on this host and grants them parts of those ranges. After a range is acquired and before it is
//! granted, the open file moves to its newest version. Before a range is returned, pending writes are
//! published. A range that programs have unlocked is kept for [`KEPT_FOR`] unless another host asks for it,
//! so a database that only one host uses causes no requests.
//!
//! The I/O shell reports [`Event`]s and runs [`Job`]s, one at a time for each [`Key`]. A job ends within the
//! grace time unless it makes progress. If it fails, so do the calls that wait for it.
//!
//! Reading order: `ranges`, `holders` (the programs on this host), `claim` (what the cluster has granted),
//! `file` (both together), [`family`] (other files that a lock covers).

mod claim;
pub mod family;
mod file;
mod holders;
mod ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::pb::{self, LockAction, LockKind};

use self::file::FileLockState;
pub use self::ranges::{Mode, Range};
use crate::{Errno, HandleId, NodeId, RequestId};

/// How long the mount keeps an unlocked range in the cluster after the last lock call on its file.
pub const KEPT_FOR: Duration = Duration::from_secs(1);

/// Identifies the locks of one kind on one file, independent of its version or name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub identity: u64,
    pub kind: LockKind,
}

impl Key {
    /// Returns a file's keys for both lock kinds.
    pub fn both(identity: u64) -> [Key; 2] {
        [LockKind::Flock, LockKind::Fcntl].map(|kind| Key { identity, kind })
    }

    /// Returns a range of the file in the form used in shard requests.
    pub fn lock(self, range: Range) -> pb::FileLock {
        pb::FileLock { identity: self.identity, kind: self.kind.into(), range: Some(range.into()) }
    }
}

/// The owner of a lock, as numbered by the kernel: a process, or an open file in the case of flock(2) and
/// `F_OFD_SETLK`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner(pub u64);

/// The operation that a program requests on a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// `F_GETLK`
    Test,
    Try,
    Wait,
    Unlock,
}

/// A call of flock(2) or fcntl(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockCall {
    pub action: Action,
    pub range: Range,
    pub owner: LockOwner,
    pub pid: u32,
    pub node: NodeId,
    pub handle: HandleId,
}

/// A lock that conflicts with a requested one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blocker {
    pub range: Range,
    /// The holder's process id, or 0 if the holder is on another host.
    pub pid: u32,
}

/// An event that affects the locks of a [`Key`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A program made a lock call, which gets one [`Output::Reply`].
    Asked(RequestId, LockCall),
    /// The caller received a signal. As on a local disk, the signal interrupts the lock call only if the call
    /// has to wait for a lock holder, now or later.
    Interrupted(RequestId),
    /// The caller was killed, and cannot exit until it gets a reply.
    Killed(RequestId),
    /// A process has closed a descriptor of the file.
    Flushed(LockOwner),
    /// The last descriptor of a handle is gone.
    Released(HandleId),
    /// The job has ended. Only the reply to [`Job::Take`] carries data.
    Done(Result<pb::LockReply, Errno>),
    /// The shard signals that it would now answer a queued lock request.
    Called,
    /// Another host is waiting to lock this range.
    Wanted(Range),
    /// Another host tries to lock a range without waiting, which succeeds unless a local program uses it.
    Tried(Range),
    /// The shard has ended the lease. A job that fails for this reason is reported afterwards.
    LeaseEnded,
    /// The timer set by an [`Output::Wake`] has fired.
    Woken,
}

impl Event {
    /// Returns the lock events in a shard's reply to `AwaitChange`.
    pub fn all_of(news: &pb::AwaitChangeReply) -> impl Iterator<Item = (Key, Event)> {
        let kinds: [fn(Range) -> Event; 3] = [|_| Event::Called, Event::Wanted, Event::Tried];
        [&news.called, &news.wanted, &news.tried].into_iter().zip(kinds).flat_map(|(locks, event)| {
            locks.iter().filter_map(move |lock| {
                Some((Key { identity: lock.identity, kind: lock.kind() }, event(lock.range?.into())))
            })
        })
    }
}

/// Work for the I/O shell. Completion is reported as [`Event::Done`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// Sends `SetLock` to acquire a range. The first such job chooses the lease, which is used for this lock
    /// key until [`Job::LeaveLease`].
    Take(LockAction, Range),
    /// Sends a `SetLock` that cannot conflict with another holder.
    Tell(LockAction, Range),
    /// Switches a node to the file's newest version, including data written through other nodes of the file.
    /// `grant` is the number of the latest lock grant, if other hosts may have written since the last
    /// refresh.
    Refresh { node: NodeId, grant: Option<u64> },
    /// Publishes pending writes.
    Publish,
    /// Waits until the mount's lease is known to be valid again.
    Confirm,
    /// Discards data written under a lease that has ended. `was_locked` is set if a program still believes
    /// that it holds a lock.
    Discard { was_locked: bool },
    /// Forgets the lease that has ended.
    LeaveLease,
}

/// An action for the I/O shell to perform for a [`Key`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// Answers a call. Only a test call returns a blocker.
    Reply(RequestId, Result<Option<Blocker>, Errno>),
    Run(Job),
    /// Reports [`Event::Woken`] at this time.
    Wake(Duration),
    /// The key has no held or requested locks any more.
    Forget,
}

/// All locks of a mount.
#[derive(Debug, Default)]
pub struct Locks {
    files: BTreeMap<Key, FileLockState>,
}

impl Locks {
    /// Processes one event for `key`. `is_trusted` is set if the key's lease cannot have ended by `now`.
    #[must_use]
    pub fn step(&mut self, key: Key, event: Event, now: Duration, is_trusted: bool) -> Vec<Output> {
        if let Event::Asked(id, call) = &event {
            if self.would_deadlock(key, call) {
                return vec![Output::Reply(*id, Err(Errno::DEADLK))];
            }
            self.files.entry(key).or_insert_with(|| FileLockState::new(key.kind));
        }
        let Some(file) = self.files.get_mut(&key) else { return Vec::new() };
        let mut outputs = file.step(event, now, is_trusted);
        if file.is_idle() {
            self.files.remove(&key);
            outputs.push(Output::Forget);
        }
        outputs
    }

    /// Records that the file may have changed in a way that its nodes do not show, so the next lock holder
    /// waits for a [`Job::Refresh`].
    pub fn doubt(&mut self, key: Key) {
        self.files.entry(key).and_modify(FileLockState::doubt);
    }

    /// Whether publications of the file must be fenced by the key's lease.
    pub fn is_claimed(&self, key: Key) -> bool {
        self.files.get(&key).is_some_and(FileLockState::is_claimed)
    }

    /// Returns the nodes through which programs hold locks.
    pub fn nodes(&self, key: Key) -> impl Iterator<Item = NodeId> {
        self.files.get(&key).into_iter().flat_map(|file| file.holders.nodes())
    }

    /// Whether the caller would wait for a program of this host that waits for the caller. As in Linux,
    /// flock(2) is not checked.
    fn would_deadlock(&self, key: Key, call: &LockCall) -> bool {
        if call.action != Action::Wait || key.kind != LockKind::Fcntl {
            return false;
        }
        let mut waits = Vec::from_iter(self.files.get(&key).zip(Some(call)));
        let mut seen = BTreeSet::new();
        while let Some((file, waiting)) = waits.pop() {
            for (owner, _) in file.holders.blockers(waiting).filter(|(owner, _)| seen.insert(*owner)) {
                if owner == call.owner {
                    return true;
                }
                for (_, file) in self.files.iter().filter(|(other, _)| other.kind == key.kind) {
                    waits.extend(file.calls().filter(|call| call.owner == owner).map(|call| (file, call)));
                }
            }
        }
        false
    }
}
