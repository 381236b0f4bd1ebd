//! Quota rules shared by the registry and the servers that spend the quota credit that it issues: how long
//! credit lasts, and how far a tree may grow (ADR 0076).

use std::time::Duration;

use crate::pb::{self, Amount, Quota};
use crate::{InodeId, ServiceError, text};

/// How long quota credit is valid. Credit is never returned and simply expires, so this is also roughly the
/// longest that a writer waits near a quota's limit.
pub const CREDIT_LIFETIME: Duration = Duration::from_secs(1);
/// How long a quota reserve is valid. A reserve outlasts the longest lease that may use it, and is extended
/// whenever that lease is renewed.
pub const RESERVE_LIFETIME: Duration = Duration::from_secs(8);
/// The quota space reserved for the holder of a write delegation. Covers a full queue of changes, plus the
/// batch that follows before the holder learns that it must stop.
pub const RESERVE: Amount = Amount { bytes: 80 << 20, entries: 10_000 };
/// The text with which the reason of every quota error begins.
pub const OVER_QUOTA: &str = "disk quota exceeded";

/// Servers allow a quota to be exceeded by 1/`SLACK_PARTS` of its limit, plus [`SLACK`], so that they never
/// reject what a single client has accepted.
const SLACK_PARTS: u64 = 100;
const SLACK: Amount = Amount { bytes: 64 << 10, entries: 16 };

impl Amount {
    pub const ZERO: Amount = Amount { bytes: 0, entries: 0 };

    /// Returns the quota usage that a name adds if it refers to an inode of this size.
    pub fn of(inode: InodeId, size: u64) -> Amount {
        Amount { bytes: pb::Totals::of(inode, size).bytes, entries: 1 }
    }

    /// Combines two amounts by applying `each` to their bytes and to their entries.
    #[must_use]
    pub fn with(self, other: Amount, each: impl Fn(u64, u64) -> u64) -> Amount {
        Amount { bytes: each(self.bytes, other.bytes), entries: each(self.entries, other.entries) }
    }

    #[must_use]
    pub fn plus(self, other: Amount) -> Amount {
        self.with(other, u64::saturating_add)
    }

    /// Subtracts `other`, saturating at 0 in each field.
    #[must_use]
    pub fn minus(self, other: Amount) -> Amount {
        self.with(other, u64::saturating_sub)
    }

    /// Divides the amount by `parts`, rounding down.
    #[must_use]
    pub fn part(self, parts: u64) -> Amount {
        Amount { bytes: self.bytes / parts, entries: self.entries / parts }
    }

    pub fn fits(self, room: Amount) -> bool {
        self.bytes <= room.bytes && self.entries <= room.entries
    }
}

impl Quota {
    /// Returns whether the quota limits bytes or files. Other quotas need no quota credit from the registry.
    pub fn limits_growth(&self) -> bool {
        self.bytes.is_some() || self.files.is_some()
    }

    /// Returns the quota's limits, with `u64::MAX` for no limit.
    pub fn limit(&self) -> Amount {
        Amount { bytes: self.bytes.unwrap_or(u64::MAX), entries: self.files.unwrap_or(u64::MAX) }
    }

    /// Returns the maximum that servers allow the tree to hold: the limit plus slack.
    pub fn ceiling(&self) -> Amount {
        self.limit().plus(self.limit().part(SLACK_PARTS)).plus(SLACK)
    }

    /// Returns `amount` with the fields that this quota does not limit set to 0.
    pub fn limited(&self, amount: Amount) -> Amount {
        Amount {
            bytes: self.bytes.map_or(0, |_| amount.bytes),
            entries: self.files.map_or(0, |_| amount.entries),
        }
    }
}

impl pb::FullQuota {
    /// Builds the error that rejects `wanted`. 0.3.0 clients display the text after the message's first
    /// colon.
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

/// Returns the minimum parity that satisfies all of these quotas.
pub fn parity_min(quotas: &[Quota]) -> u32 {
    quotas.iter().filter_map(|quota| quota.parity_min).max().unwrap_or(0)
}

/// Returns the lowest parity among the span rules that use blocks, or `None` if there is no such rule.
pub fn least_parity(policies: &pb::Policies) -> Option<u32> {
    let rules = &policies.span.as_ref()?.rules;
    rules.iter().filter(|rule| rule.data > 0).map(|rule| rule.parity).min()
}
