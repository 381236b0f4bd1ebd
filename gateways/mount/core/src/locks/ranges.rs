//! Locked byte ranges, and sets of ranges that split and merge according to POSIX.

use std::collections::BTreeMap;

use eggs_proto::pb;

/// How a range is locked, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Shared,
    /// Shared between programs of this host, and exclusive towards other hosts.
    SharedHere,
    Exclusive,
}

/// The inclusive byte range from `first` to `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Range {
    pub first: u64,
    pub last: u64,
    pub mode: Mode,
}

impl Range {
    /// Returns the whole-file range that flock(2) locks.
    pub fn whole(mode: Mode) -> Range {
        Range { first: 0, last: u64::MAX, mode }
    }

    /// Returns the range that the mount must hold in the cluster to grant this one.
    pub(super) fn in_cluster(self) -> Range {
        if self.mode == Mode::Shared { self } else { Range { mode: Mode::Exclusive, ..self } }
    }
}

impl From<Range> for pb::LockRange {
    fn from(Range { first, last, mode }: Range) -> pb::LockRange {
        pb::LockRange { first, last, exclusive: mode != Mode::Shared, any_byte: false }
    }
}

impl From<pb::LockRange> for Range {
    fn from(pb::LockRange { first, last, exclusive, .. }: pb::LockRange) -> Range {
        Range { first, last: last.max(first), mode: if exclusive { Mode::Exclusive } else { Mode::Shared } }
    }
}

/// Non-overlapping ranges, keyed by their last byte.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ranges(BTreeMap<u64, Range>);

impl Ranges {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Range> {
        self.0.values().copied()
    }

    fn overlapping(&self, range: Range) -> impl Iterator<Item = Range> {
        self.0.range(range.first..).map(|(_, own)| *own).take_while(move |own| own.first <= range.last)
    }

    /// Returns the first range that prevents others from locking `range`.
    pub fn conflict(&self, range: Range) -> Option<Range> {
        self.overlapping(range).find(|own| own.mode.max(range.mode) == Mode::Exclusive)
    }

    /// Returns the first part of `range` that the set does not cover in the same mode or a stronger one.
    pub fn lack(&self, mut range: Range) -> Option<Range> {
        let mode = range.mode;
        for own in self.overlapping(range).filter(|own| own.mode >= mode) {
            if own.first > range.first {
                return Some(Range { last: own.first - 1, ..range });
            }
            if own.last >= range.last {
                return None;
            }
            range.first = own.last + 1;
        }
        Some(range)
    }

    pub fn remove(&mut self, range: Range) {
        for own in self.overlapping(range).collect::<Vec<_>>() {
            self.0.remove(&own.last);
            if own.first < range.first {
                self.0.insert(range.first - 1, Range { last: range.first - 1, ..own });
            }
            if own.last > range.last {
                self.0.insert(own.last, Range { first: range.last + 1, ..own });
            }
        }
    }

    /// Inserts `range`, replacing whatever it overlaps.
    pub fn set(&mut self, mut range: Range) {
        let around =
            Range { first: range.first.saturating_sub(1), last: range.last.saturating_add(1), ..range };
        for own in self.overlapping(around).filter(|own| own.mode == around.mode) {
            (range.first, range.last) = (range.first.min(own.first), range.last.max(own.last));
        }
        self.remove(range);
        self.0.insert(range.last, range);
    }

    /// Inserts `range`, except where the set already has a stronger mode.
    pub fn raise(&mut self, mut range: Range) {
        while let Some(part) = self.lack(range) {
            self.set(part);
            range.first = part.last;
        }
    }
}
