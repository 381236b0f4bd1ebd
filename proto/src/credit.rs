//! What the registry and those who spend its credit both know of quotas: how long credit lasts, and how far a tree may grow (ADR 0076).

use std::time::Duration;

use crate::pb::{self, Amount, Quota};
use crate::{InodeId, ServiceError, text};

/// Nobody returns credit. It ends by itself, so this is also about the longest pause near a limit.
pub const CREDIT_LIFETIME: Duration = Duration::from_secs(1);
/// A reserve outlasts the longest lease that may use one, and is extended with each renewal.
pub const RESERVE_LIFETIME: Duration = Duration::from_secs(8);
/// The room that is kept for one holder: a full queue, and the batch that follows before the holder hears that it must stop.
pub const RESERVE: Amount = Amount { bytes: 80 << 20, entries: 10_000 };
/// Begins the reason of every refusal by a quota.
pub const OVER_QUOTA: &str = "disk quota exceeded";

/// Servers admit one part in this many beyond a limit, and [`SLACK`]. So they refuse nothing that a single client has accepted.
const SLACK_PARTS: u64 = 100;
const SLACK: Amount = Amount { bytes: 64 << 10, entries: 16 };

impl Amount {
    pub const ZERO: Amount = Amount { bytes: 0, entries: 0 };

    /// What a name adds that leads to an inode of this size.
    pub fn of(inode: InodeId, size: u64) -> Amount {
        Amount { bytes: pb::Totals::of(inode, size).bytes, entries: 1 }
    }

    /// Combines bytes with bytes, and entries with entries.
    #[must_use]
    pub fn with(self, other: Amount, each: impl Fn(u64, u64) -> u64) -> Amount {
        Amount { bytes: each(self.bytes, other.bytes), entries: each(self.entries, other.entries) }
    }

    #[must_use]
    pub fn plus(self, other: Amount) -> Amount {
        self.with(other, u64::saturating_add)
    }

    /// Each part stops at 0.
    #[must_use]
    pub fn minus(self, other: Amount) -> Amount {
        self.with(other, u64::saturating_sub)
    }

    /// One of `parts` equal parts, rounded down.
    #[must_use]
    pub fn part(self, parts: u64) -> Amount {
        Amount { bytes: self.bytes / parts, entries: self.entries / parts }
    }

    pub fn fits(self, room: Amount) -> bool {
        self.bytes <= room.bytes && self.entries <= room.entries
    }
}

impl Quota {
    /// Whether it limits bytes or files. Others need no credit.
    pub fn limits_growth(&self) -> bool {
        self.bytes.is_some() || self.files.is_some()
    }

    /// The highest number stands for no limit.
    pub fn limit(&self) -> Amount {
        Amount { bytes: self.bytes.unwrap_or(u64::MAX), entries: self.files.unwrap_or(u64::MAX) }
    }

    /// The most that servers let the tree hold.
    pub fn ceiling(&self) -> Amount {
        self.limit().plus(self.limit().part(SLACK_PARTS)).plus(SLACK)
    }

    /// The part of `amount` that has a limit here.
    pub fn limited(&self, amount: Amount) -> Amount {
        Amount {
            bytes: self.bytes.map_or(0, |_| amount.bytes),
            entries: self.files.map_or(0, |_| amount.entries),
        }
    }
}

impl pb::FullQuota {
    /// The refusal of `wanted`. Clients of 0.3.0 show what follows its first colon.
    pub fn refusal(&self, code: impl ServiceError, wanted: Amount) -> pb::Error {
        let limit = self.quota.unwrap_or_default().limit();
        let limit = if wanted.bytes > self.room.unwrap_or_default().bytes {
            text::size(limit.bytes)
        } else {
            text::count(limit.entries, "file", "files")
        };
        code.with(format_args!("quota: {OVER_QUOTA} (the limit is {limit})"))
    }
}

/// The least parity that all of these quotas allow.
pub fn parity_min(quotas: &[Quota]) -> u32 {
    quotas.iter().filter_map(|quota| quota.parity_min).max().unwrap_or(0)
}

/// The least parity of the span rules that have blocks. `None`: there is no such rule.
pub fn least_parity(policies: &pb::Policies) -> Option<u32> {
    let rules = &policies.span.as_ref()?.rules;
    rules.iter().filter(|rule| rule.data > 0).map(|rule| rule.parity).min()
}
