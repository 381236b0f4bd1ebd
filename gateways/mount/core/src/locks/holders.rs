//! The locks that programs on this host hold on one file.
//!
//! **Shared memory.** SQLite's WAL mode and LMDB map a file and coordinate through its pages, which does not
//! work across hosts. The kernel does not report mappings, but such programs can be recognised. The first
//! user must initialise the memory, so each one tests whether it could lock one byte exclusively, and then
//! keeps a shared lock on that byte. That lock gets the mode [`Mode::SharedHere`].

use std::collections::BTreeMap;

use super::ranges::Ranges;
use super::{Action, Blocker, LockCall, LockOwner, Mode, Range};
use crate::NodeId;

#[derive(Debug)]
struct LocalLockHolder {
    /// The lock owner's latest call. The owner's locks are dropped, at the latest, when that call's handle is
    /// released.
    call: LockCall,
    ranges: Ranges,
}

impl LockCall {
    /// Returns whether the call may be a program checking if it is the first user of shared memory.
    fn is_probe(&self) -> bool {
        let Range { first, last, mode } = self.range;
        matches!(self.action, Action::Test | Action::Try) && mode == Mode::Exclusive && first == last
    }
}

/// The lock owners on this host that have a lock, or whose latest call may have checked whether they are the
/// first user of shared memory (a probe).
#[derive(Debug, Default)]
pub(super) struct LocalLockHolders(BTreeMap<LockOwner, LocalLockHolder>);

impl LocalLockHolders {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of locked ranges.
    pub fn count(&self) -> usize {
        self.0.values().map(|holder| holder.ranges.len()).sum()
    }

    pub fn ranges(&self) -> impl Iterator<Item = Range> {
        self.0.values().flat_map(|holder| holder.ranges.iter())
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.values().map(|holder| holder.call.node)
    }

    /// Returns whether the caller already holds the whole requested range.
    pub fn has(&self, call: &LockCall) -> bool {
        self.0.get(&call.owner).is_some_and(|holder| holder.ranges.lack(call.range).is_none())
    }

    pub fn blockers(&self, call: &LockCall) -> impl Iterator<Item = (LockOwner, Blocker)> {
        self.0.iter().filter(|(owner, _)| **owner != call.owner).filter_map(|(owner, holder)| {
            Some((*owner, Blocker { range: holder.ranges.conflict(call.range)?, pid: holder.call.pid }))
        })
    }

    /// Records an incoming lock call, and returns the call with the lock mode that it needs.
    pub fn note(&mut self, mut call: LockCall) -> LockCall {
        if let Some(LocalLockHolder { call: before, .. }) = self.0.get(&call.owner)
            && before.is_probe()
            && call.action != Action::Test
            && call.range == (Range { mode: Mode::Shared, ..before.range })
        {
            call.range.mode = Mode::SharedHere;
        }
        self.change(&call, |_| {});
        call
    }

    pub fn lock(&mut self, call: &LockCall) {
        self.change(call, |ranges| ranges.set(call.range));
    }

    pub fn unlock(&mut self, call: &LockCall) {
        self.change(call, |ranges| ranges.remove(call.range));
    }

    fn change(&mut self, call: &LockCall, change: impl FnOnce(&mut Ranges)) {
        let before = self.0.remove(&call.owner);
        // The kernel passes no pid for tests and unlocks.
        let pid = before.as_ref().filter(|_| call.pid == 0).map_or(call.pid, |holder| holder.call.pid);
        let mut ranges = before.map(|holder| holder.ranges).unwrap_or_default();
        change(&mut ranges);
        if !ranges.is_empty() || call.is_probe() {
            self.0.insert(call.owner, LocalLockHolder { call: LockCall { pid, ..*call }, ranges });
        }
    }

    /// Releases all locks of the owners whose latest call matches `is_closed`. Returns the nodes of those
    /// calls.
    pub fn close(&mut self, is_closed: impl Fn(&LockCall) -> bool) -> Vec<NodeId> {
        self.0
            .extract_if(.., |_, holder| is_closed(&holder.call))
            .map(|(_, holder)| holder.call.node)
            .collect()
    }
}
