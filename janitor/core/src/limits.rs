//! Decides when a quota is nearly full, and how much history a limit takes (GC-17, ADR 0078).
//!
//! The cut comes from the dead entries themselves. Stored totals only say when to count, so wrong totals
//! destroy nothing.

use std::collections::BTreeMap;

use eggs_client_core::retention::{Rule, Verdict};
use eggs_proto::pb::Entry;
use eggs_proto::{Date, Time};

use crate::collect::size;

/// A quota is reported from this use on.
const NEARLY_FULL_PERCENT: u128 = 90;
/// The most times of death that a count tells apart (JA-5). Beyond that, deaths that are close in time go
/// together.
const DEATHS_MAX: usize = 1 << 16;

/// The use of a limit in percent, if it is nearly full. A limit of 0 with nothing in it is not.
pub fn nearly_full(used: u64, limit: Option<u64>) -> Option<u128> {
    let percent = u128::from(used) * 100 / u128::from(limit?.max(1));
    (percent >= NEARLY_FULL_PERCENT).then_some(percent)
}

/// The entries that have died in one step of time.
#[derive(Debug, Clone, Copy, Default)]
struct Deaths {
    last: Time,
    bytes: u64,
}

/// A count of the history below a directory.
#[derive(Debug, Default)]
pub struct History {
    /// When the count began.
    now: Time,
    bytes: u64,
    /// What the limit cannot take.
    fixed_bytes: u64,
    /// The rest, by the time of death without its `shift` lowest bits.
    removable: BTreeMap<u64, Deaths>,
    shift: u32,
}

impl History {
    pub fn at(now: Time) -> History {
        History { now, ..History::default() }
    }

    /// Counts an entry with the verdict of its directory's `rule`. `entered_at` is that of the directory.
    /// Returns whether the limit may take it.
    ///
    /// What only the grace keeps does not count: it goes anyway, and the parts of an upload must not push
    /// real history out.
    pub fn add(&mut self, entry: &Entry, verdict: &Verdict, rule: &Rule, entered_at: Time) -> bool {
        let died_at = Time(entry.died_at);
        let is_pinned = rule.pin(Time(entry.created_at), died_at).is_some();
        let grace_ends = Time(entry.died_at.saturating_add(rule.grace_ns));
        if !is_pinned && !matches!(verdict, Verdict::Stays(until) if *until > grace_ends) {
            return false;
        }
        let bytes = size(entry);
        self.bytes = self.bytes.saturating_add(bytes);
        if is_pinned
            || entry.state().is_locked(Date::uncorrected(self.now))
            || entry.created_at < entered_at.0
        {
            self.fixed_bytes = self.fixed_bytes.saturating_add(bytes);
            return false;
        }
        self.insert(Deaths { last: died_at, bytes });
        while self.removable.len() > DEATHS_MAX {
            self.shift += 1;
            std::mem::take(&mut self.removable).into_values().for_each(|deaths| self.insert(deaths));
        }
        true
    }

    fn insert(&mut self, deaths: Deaths) {
        let step = self.removable.entry(deaths.last.0 >> self.shift).or_default();
        step.last = step.last.max(deaths.last);
        step.bytes = step.bytes.saturating_add(deaths.bytes);
    }

    /// What snapshots or object locks keep, or what was made before its directory came here.
    pub fn fixed_bytes(&self) -> u64 {
        self.fixed_bytes
    }

    /// The latest death that must go so that `limit` holds, or so that it holds as well as it can. `None`:
    /// nothing must or can go.
    ///
    /// `bytes_max` is the size of the history by totals that were read after the count. People may have
    /// purged meanwhile.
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
