//! Byte-range locks on files. As on NFS, `flock` locks the whole range, and conflicts with `fcntl` locks.

use std::collections::BTreeMap;

use crate::{ClientId, FileId};

/// A held or requested lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lock {
    pub client: ClientId,
    /// The lock's owner: the mount, and the id that the kernel uses in that mount for the owning process or
    /// open file.
    pub owner: (u64, u64),
    /// The open file through which the lock was taken.
    pub handle: u64,
    pub pid: u32,
    pub start: u64,
    /// The offset of the last byte that the lock covers.
    pub end: u64,
    pub exclusive: bool,
}

impl Lock {
    fn overlaps(&self, other: &Lock) -> bool {
        self.start <= other.end && other.start <= self.end
    }
}

#[derive(Debug, Default)]
pub(crate) struct RangeLockTable(BTreeMap<FileId, Vec<Lock>>);

impl RangeLockTable {
    pub fn on(&self, file: FileId) -> &[Lock] {
        self.0.get(&file).map_or(&[], Vec::as_slice)
    }

    pub fn conflicts(&self, file: FileId, wanted: Lock) -> impl Iterator<Item = Lock> {
        self.on(file).iter().copied().filter(move |held| {
            held.owner != wanted.owner && held.overlaps(&wanted) && (held.exclusive || wanted.exclusive)
        })
    }

    /// Sets a lock, replacing the owner's existing locks in its range.
    pub fn set(&mut self, file: FileId, lock: Lock) {
        self.clear(file, lock);
        self.0.entry(file).or_default().push(lock);
    }

    /// Unlocks a range for its owner.
    pub fn clear(&mut self, file: FileId, range: Lock) {
        let mut left = Vec::new();
        for &held in self.on(file) {
            if held.owner != range.owner || !held.overlaps(&range) {
                left.push(held);
                continue;
            }
            left.extend((held.start < range.start).then(|| Lock { end: range.start - 1, ..held }));
            left.extend((held.end > range.end).then(|| Lock { start: range.end + 1, ..held }));
        }
        self.0.insert(file, left);
        self.remove(file, |_| false);
    }

    pub fn remove(&mut self, file: FileId, should_remove: impl Fn(&Lock) -> bool) {
        let Some(locks) = self.0.get_mut(&file) else { return };
        locks.retain(|lock| !should_remove(lock));
        if locks.is_empty() {
            self.0.remove(&file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId::ROOT;

    fn lock(owner: u64, start: u64, end: u64, exclusive: bool) -> Lock {
        Lock { client: ClientId(0), owner: (0, owner), handle: 0, pid: 0, start, end, exclusive }
    }

    #[test]
    fn ranges_are_split_and_replaced() {
        let mut locks = RangeLockTable::default();
        locks.set(FILE, lock(1, 0, u64::MAX, true));
        locks.clear(FILE, lock(1, 10, 19, true));
        locks.set(FILE, lock(1, 30, 39, false));
        for (wanted, is_free) in [
            (lock(1, 0, 99, true), true),
            (lock(2, 10, 19, true), true),
            (lock(2, 9, 19, false), false),
            (lock(2, 10, 20, false), false),
            (lock(2, 30, 39, false), true),
            (lock(2, 39, 39, true), false),
        ] {
            assert_eq!(locks.conflicts(FILE, wanted).next().is_none(), is_free, "{wanted:?}");
        }
        locks.clear(FILE, lock(1, 0, u64::MAX, true));
        assert!(locks.0.is_empty());
    }
}
