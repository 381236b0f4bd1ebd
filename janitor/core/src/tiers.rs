//! When a span is copied to a bucket, when it leaves the disks, and how much may be sent in a day.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::{Time, pb};

use crate::disks::{Disks, Presence};
use crate::snapshots::day;

/// Shorter spans stay on the disks: they take little room, and each read of them would be a request to the cloud.
pub const DROPPED_BYTES_MIN: u32 = 1 << 20;
/// Spans leave the disks of a class early if they are this full, in percent.
const FULL_PERCENT: u128 = 90;
/// A copy takes a request for each part of this size, and a few more.
const PART_BYTES: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Copy,
    DropFromDisks,
}

/// The storage classes whose disks are too full to keep young spans.
pub fn full_classes(disks: &Disks) -> BTreeSet<u32> {
    let mut classes = BTreeMap::<u32, (u128, u128)>::new();
    for (_, disk) in
        disks.iter().filter(|(_, disk)| disk.presence() == Presence::Here && !disk.to_be_emptied())
    {
        let (filled, capacity) = classes.entry(disk.storage_class).or_default();
        (*filled, *capacity) =
            (*filled + u128::from(disk.filled_bytes()), *capacity + u128::from(disk.capacity_bytes));
    }
    let is_full = |(filled, capacity): (u128, u128)| capacity > 0 && filled * 100 >= capacity * FULL_PERCENT;
    classes.into_iter().filter(|&(_, space)| is_full(space)).map(|(class, _)| class).collect()
}

/// What is due for a span of a file that was published `age` ago.
pub fn next_step(span: &pb::Span, age: Duration, tiers: &pb::Tiers, full: &BTreeSet<u32>) -> Option<Step> {
    let is_reached = |limit: u64| age.as_nanos() >= u128::from(limit);
    let leaves = span.size >= DROPPED_BYTES_MIN
        && tiers.drops_at().is_some_and(|at| is_reached(at) || full.contains(&span.storage_class));
    match span.copy_block() {
        _ if span.blocks.is_none() || span.is_object() => None,
        Some(_) => leaves.then_some(Step::DropFromDisks),
        None => (leaves || tiers.copies_at().is_some_and(is_reached)).then_some(Step::Copy),
    }
}

/// What this janitor has sent to buckets on one day (UTC).
#[derive(Debug, Clone, Copy, Default)]
pub struct Spent {
    day: u64,
    bytes: u64,
    requests: u64,
}

impl Spent {
    /// Counts a step, unless the day's bytes or requests are used up. A limit of 0 is none.
    pub fn take(
        &mut self,
        step: Step,
        span: &pb::Span,
        (bytes_max, requests_max): (u64, u64),
        now: Time,
    ) -> bool {
        if self.day != day(now) {
            *self = Spent { day: day(now), ..Spent::default() };
        }
        let is_over = |spent, max| max != 0 && spent >= max;
        let bytes = if step == Step::Copy { u64::from(span.size) } else { 0 };
        if is_over(self.requests, requests_max) || bytes > 0 && is_over(self.bytes, bytes_max) {
            return false;
        }
        self.bytes += bytes;
        self.requests += if bytes > PART_BYTES { bytes.div_ceil(PART_BYTES) + 2 } else { 1 };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn span(size: u32, has_copy: bool) -> pb::Span {
        let one = pb::Blocks { data: 1, blocks: vec![pb::Block::default()], ..Default::default() };
        let blocks = Some(pb::Blocks { copy: has_copy.then(|| Box::new(one.clone())), ..one });
        pb::Span { size, storage_class: 3, blocks, ..Default::default() }
    }

    #[test]
    fn a_span_is_copied_and_later_leaves_the_disks() {
        let hours = |hours: u64| Some(hours * HOUR.as_nanos() as u64);
        let tiers = pb::Tiers { cloud_ns: hours(1), local_ns: hours(10), spill: None };
        let (large, small, roomy, full) =
            (DROPPED_BYTES_MIN, DROPPED_BYTES_MIN - 1, BTreeSet::new(), BTreeSet::from([3]));
        for (size, has_copy, age, disks, expected) in [
            (large, false, 0, &roomy, None),
            (small, false, 1, &roomy, Some(Step::Copy)),
            (large, true, 9, &roomy, None),
            (large, false, 10, &roomy, Some(Step::Copy)),
            (large, true, 10, &roomy, Some(Step::DropFromDisks)),
            (small, true, 99, &full, None),
            (large, false, 0, &full, Some(Step::Copy)),
            (large, true, 0, &full, Some(Step::DropFromDisks)),
        ] {
            assert_eq!(
                next_step(&span(size, has_copy), HOUR * age, &tiers, disks),
                expected,
                "{size} {has_copy} {age}"
            );
        }
        let only_copies = pb::Tiers { local_ns: None, ..tiers };
        assert_eq!(next_step(&span(large, true), HOUR * 99, &only_copies, &full), None);
    }

    #[test]
    fn the_budget_lasts_a_day() {
        let (mut spent, span, now) = (Spent::default(), span(1000, false), Time(1));
        let taken = [Step::Copy, Step::Copy, Step::Copy, Step::DropFromDisks, Step::DropFromDisks]
            .map(|step| spent.take(step, &span, (1500, 3), now));
        assert_eq!(taken, [true, true, false, true, false]);
        assert!(spent.take(Step::Copy, &span, (1500, 3), now.saturating_add(HOUR * 24)));
    }
}
