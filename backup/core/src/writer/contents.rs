//! Which contents a bucket may still lack (BK-6).

use std::time::Duration;

use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::{ShardId, Time};

use super::Writer;
use crate::place::Place;

/// A new leader with a slow clock may publish a file this long before an instant that other hosts have passed.
const LATE_MAX: Duration = CLOCK_AHEAD_MAX.saturating_mul(2);

impl<P: Place> Writer<P> {
    /// The bucket has the contents of all files up to this instant. It is [`Time::ZERO`] until the first copy is complete, also after a fresh start.
    pub fn complete_at(&self) -> Time {
        Time(self.draft.complete_at)
    }

    /// Whether the bucket has the contents of all entries that were read, as of `not_before` or later.
    pub fn has_contents(&self, not_before: Time) -> bool {
        let complete_at = self.complete_at();
        !complete_at.is_unset() && complete_at >= not_before.max(self.latest_clock())
    }

    /// Where to look for spans without copies, if all had one as of `complete_at`: in the files that have changed since the returned
    /// instant, on the returned shards.
    pub fn uncopied_since(&self, complete_at: Time) -> (Time, Vec<ShardId>) {
        let since = Time(complete_at.0.saturating_sub(LATE_MAX.as_nanos() as u64));
        let changed = self.groups.iter().filter(|(_, stored)| Time(stored.clock) >= since);
        (since, changed.filter_map(|(group, _)| group.shard()).collect())
    }
}
