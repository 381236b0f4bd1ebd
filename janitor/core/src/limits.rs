//! Decides when a quota is nearly full, and how much history must be removed to meet a limit (GC-17, ADR
//! 0078).
//!
//! The cutoff time is computed from the deleted entries themselves. Stored totals only trigger a count of
//! those entries, so wrong totals cannot destroy data.

use std::collections::BTreeMap;

use eggs_client_core::history_space::SharedHistory;
use eggs_client_core::retention::{Rule, Verdict};
use eggs_proto::pb::{Entry, FileSharing};
use eggs_proto::{Date, Time};

use crate::collect::size;

/// A quota is reported once its usage reaches this percentage.
const NEARLY_FULL_PERCENT: u128 = 90;
/// Maximum number of distinct deletion times that a count of history tracks (JA-5). Beyond this, deletions
/// that are close in time are merged.
const DEATHS_MAX: usize = 1 << 16;

/// Returns the usage of a limit in percent, if it is nearly full. An unused limit of 0 does not count as
/// nearly full.
pub fn nearly_full(used: u64, limit: Option<u64>) -> Option<u128> {
    let percent = u128::from(used) * 100 / u128::from(limit?.max(1));
    (percent >= NEARLY_FULL_PERCENT).then_some(percent)
}

/// The entries that were deleted within one time interval.
#[derive(Debug, Clone, Copy, Default)]
struct DeathBucket {
    last: Time,
    bytes: u64,
}

/// When a deleted entry can be removed to meet a limit.
#[derive(Debug, Clone, Copy)]
pub struct Removability {
    died_at: Time,
    /// The entry cannot be removed to meet the limit.
    is_fixed: bool,
}

impl Removability {
    pub fn is_fixed(self) -> bool {
        self.is_fixed
    }

    /// Returns when both entries can be removed.
    fn join(self, other: Removability) -> Removability {
        Removability { died_at: self.died_at.max(other.died_at), is_fixed: self.is_fixed || other.is_fixed }
    }
}

/// Adds up the space that the deleted entries (history) below a directory use.
#[derive(Debug, Default)]
pub struct HistoryTally {
    /// The time at which the count began.
    now: Time,
    bytes: u64,
    /// Bytes of history that cannot be removed to meet the limit.
    fixed_bytes: u64,
    /// Entries that may be removed to meet the history limit, keyed by deletion time without its `shift`
    /// lowest bits.
    removable: BTreeMap<u64, DeathBucket>,
    shift: u32,
}

impl HistoryTally {
    pub fn at(now: Time) -> HistoryTally {
        HistoryTally { now, ..HistoryTally::default() }
    }

    /// Counts an entry, given the verdict of its directory's `rule`. `entered_at` is the time at which the
    /// directory came under the limit. Returns whether the limit may remove the entry.
    ///
    /// Entries that only the grace period keeps are not counted. They will be removed anyway, and the parts
    /// of an upload must not displace real history.
    pub fn add(&mut self, entry: &Entry, verdict: &Verdict, rule: &Rule, entered_at: Time) -> bool {
        let removability = self.removability(entry, verdict, rule, entered_at);
        if let Some(removability) = removability {
            self.count(size(entry), removability);
        }
        removability.is_some_and(|removability| !removability.is_fixed)
    }

    /// Returns when an entry can be removed, or `None` if it does not count. The arguments are those of
    /// [`HistoryTally::add`].
    pub fn removability(
        &self,
        entry: &Entry,
        verdict: &Verdict,
        rule: &Rule,
        entered_at: Time,
    ) -> Option<Removability> {
        let died_at = Time(entry.died_at);
        let is_pinned = rule.pin(Time(entry.created_at), died_at).is_some();
        let grace_ends = Time(entry.died_at.saturating_add(rule.grace_ns));
        if !is_pinned && !matches!(verdict, Verdict::Stays(until) if *until > grace_ends) {
            return None;
        }
        let is_locked = entry.state().is_locked(Date::uncorrected(self.now));
        Some(Removability { died_at, is_fixed: is_pinned || is_locked || entry.created_at < entered_at.0 })
    }

    /// Counts the files that share data. The space of such a file counts once the last file that needs it can
    /// be removed, and not at all while a current file needs it.
    pub fn add_shared(&mut self, shared: SharedHistory<Removability>) {
        let count = |file: &FileSharing, removability| self.count(file.own_size, removability);
        shared.resolve(Removability::join, count);
    }

    fn count(&mut self, bytes: u64, Removability { died_at, is_fixed }: Removability) {
        self.bytes = self.bytes.saturating_add(bytes);
        if is_fixed {
            self.fixed_bytes = self.fixed_bytes.saturating_add(bytes);
            return;
        }
        self.insert(DeathBucket { last: died_at, bytes });
        while self.removable.len() > DEATHS_MAX {
            self.shift += 1;
            std::mem::take(&mut self.removable).into_values().for_each(|deaths| self.insert(deaths));
        }
    }

    fn insert(&mut self, deaths: DeathBucket) {
        let step = self.removable.entry(deaths.last.0 >> self.shift).or_default();
        step.last = step.last.max(deaths.last);
        step.bytes = step.bytes.saturating_add(deaths.bytes);
    }

    /// Returns the bytes that snapshots or object locks keep, or that were created before their directory was
    /// moved under the limit.
    pub fn fixed_bytes(&self) -> u64 {
        self.fixed_bytes
    }

    /// Returns the deletion time up to which entries must be removed to meet `limit`, or to get as close as
    /// possible. Returns `None` if nothing needs to be removed, or nothing can be.
    ///
    /// `bytes_max` is the size of the history according to totals read after the count, because users may
    /// have purged entries in the meantime.
    pub fn cut(&self, limit: u64, bytes_max: u64) -> Option<Time> {
        let mut excess = self.bytes.min(bytes_max).saturating_sub(limit);
        let mut until = None;
        for deaths in self.removable.values().filter(|deaths| deaths.bytes > 0) {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(deaths.bytes);
            until = Some(deaths.last);
        }
        until
    }
}

#[cfg(test)]
#[path = "limits_tests.rs"]
mod tests;
