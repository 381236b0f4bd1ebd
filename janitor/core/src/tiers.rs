//! Decides when a span is copied to a bucket, when it leaves the disks or returns to them, and how much may
//! be sent in a day.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_client_core::layout::Storage;
use eggs_client_core::needs::redundancy::{RedundancyClaim, back_on_disks};
use eggs_proto::policy::class_name;
use eggs_proto::{BlockServiceId, Time, flags, pb};
use eggs_rules::hardware::FitRequest;

use crate::disks::{Disk, Disks, Presence};
use crate::snapshots::day;

/// Spans shorter than this stay on the disks. They use little space, and each read would be a request to the
/// cloud.
pub const DROPPED_BYTES_MIN: u32 = 1 << 20;
/// If the disks of a storage class are this full, in percent, spans are dropped from them before the tiering
/// policy requires it.
const FULL_PERCENT: u128 = 90;
/// Copying a span to a bucket takes one request for each part of this size, and a few more.
const PART_BYTES: u64 = 8 << 20;
/// Rounds that find nothing to do are followed by a pause of this many times their length.
const IDLE_TIMES: u32 = 10;

/// Computes the pauses between tiering or expiry rounds. A series of long rounds that find nothing to do uses
/// a tenth of the time. A single long round, such as the daily full walk, does not delay the next.
#[derive(Debug, Default)]
pub struct RoundPacer {
    /// The length of the previous round, if it was idle.
    idle_before: Duration,
}

impl RoundPacer {
    /// Returns the pause after a round. `idle_for` is the round's length if it found nothing to do, and zero
    /// otherwise.
    pub fn pause_after(&mut self, idle_for: Duration, interval: Duration) -> Duration {
        let before = std::mem::replace(&mut self.idle_before, idle_for);
        interval.max(idle_for.min(before) * IDLE_TIMES)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Copy,
    DropFromDisks,
}

/// The storage classes whose disks are so full that spans are moved to a bucket before they reach the
/// policy's age.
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

/// Whether a span's blocks should be dropped from the disks now, once the span has a copy in a bucket.
pub fn leaves_disks(span: &pb::Span, age: Duration, tiers: &pb::Tiers, full: &BTreeSet<u32>) -> bool {
    let is_due = |at: u64| age.as_nanos() >= u128::from(at) || full.contains(&span.storage_class);
    let is_on_disks = span.blocks.is_some() && !span.is_object();
    is_on_disks && span.size >= DROPPED_BYTES_MIN && tiers.drops_at().is_some_and(is_due)
}

/// Returns the tiering step that is due for a span of a file that was published `age` ago.
pub fn next_step(span: &pb::Span, age: Duration, tiers: &pb::Tiers, full: &BTreeSet<u32>) -> Option<Step> {
    let is_reached = |limit: u64| age.as_nanos() >= u128::from(limit);
    let leaves = leaves_disks(span, age, tiers, full);
    match span.copy_block() {
        _ if span.blocks.is_none() || span.is_object() => None,
        Some(_) => leaves.then_some(Step::DropFromDisks),
        None => (leaves || tiers.copies_at().is_some_and(is_reached)).then_some(Step::Copy),
    }
}

/// Returns whether a span must return to the disks, because it is only in a bucket and all buckets are being
/// drained. A bucket that is merely offline is waited for.
pub fn returns_to_disks(span: &pb::Span, disks: &Disks) -> bool {
    span.is_object()
        && span.all_blocks().all(|object| disks.is_bucket(BlockServiceId(object.block_service)))
        && disks.iter().all(|(_, disk)| !flags::is_bucket(disk.flags) || disk.to_be_emptied())
}

/// Returns how a span is stored when it returns to the disks. `root` contains the policies of the root
/// directory.
///
/// # Errors
/// Returns the reason if the disks have no space for the span. This is checked before the object is read,
/// because cloud providers charge for reads.
pub fn storage_on_return(
    size: u32,
    claims: &[RedundancyClaim],
    root: &pb::Policies,
    disks: &Disks,
) -> Result<Storage, String> {
    let staying = || disks.iter().map(|(_, disk)| disk).filter(|disk| !disk.to_be_emptied());
    let of_class = |class: u8| staying().filter(move |disk| disk.storage_class == u32::from(class));
    let classes = staying().filter_map(|disk| u8::try_from(disk.storage_class).ok()).collect::<BTreeSet<_>>();
    let mut classes = Vec::from_iter(classes);
    let free_bytes = |class| of_class(class).map(|disk| u128::from(disk.available_bytes)).sum::<u128>();
    classes.sort_by_cached_key(|&class| Reverse(free_bytes(class)));
    let storage = back_on_disks(size, claims, root, &classes).map_err(|error| error.to_string())?;
    if let Storage::Blocks { layout, storage_class } = &storage {
        let has_room =
            |disk: &&Disk| disk.takes_blocks() && disk.available_bytes >= layout.block_size().into();
        let found = of_class(*storage_class).filter(has_room).count();
        let needed = layout.data() + layout.parity();
        let fits =
            |fitting| disks.hardware().fit(&FitRequest::new(size, (*storage_class).into(), fitting)).is_ok();
        if !layout.fitting().map_or(found >= needed, fits) {
            let class = class_name((*storage_class).into());
            return Err(format!(
                "moving it out of the last bucket needs free space on {needed} {class} disks, but found only {found}"
            ));
        }
    }
    Ok(storage)
}

/// The bytes and requests that this janitor has sent to buckets on one day (UTC).
#[derive(Debug, Clone, Copy, Default)]
pub struct Spent {
    day: u64,
    bytes: u64,
    requests: u64,
}

impl Spent {
    /// Returns the total bytes and requests that the other janitors report having sent to buckets today.
    pub fn of_others<'a>(others: impl Iterator<Item = &'a pb::JanitorUpkeep>, now: Time) -> Spent {
        let mut sum = Spent { day: day(now), ..Spent::default() };
        for other in others.filter(|other| other.day == day(now)) {
            sum.bytes = sum.bytes.saturating_add(other.bytes_sent);
            sum.requests = sum.requests.saturating_add(other.requests_sent);
        }
        sum
    }

    pub fn report(&self) -> pb::JanitorUpkeep {
        pb::JanitorUpkeep {
            day: self.day,
            bytes_sent: self.bytes,
            requests_sent: self.requests,
            ..Default::default()
        }
    }

    /// Charges a tiering step to today's budget, unless all janitors together have used up the day's bytes or
    /// requests. A limit of 0 means no limit.
    pub fn take(
        &mut self,
        step: Step,
        span: &pb::Span,
        (bytes_max, requests_max): (u64, u64),
        others: Spent,
        now: Time,
    ) -> bool {
        if self.day != day(now) {
            *self = Spent { day: day(now), ..Spent::default() };
        }
        let is_over = |spent, max| max != 0 && spent >= max;
        let bytes = if step == Step::Copy { u64::from(span.size) } else { 0 };
        let all_requests = self.requests.saturating_add(others.requests);
        let all_bytes = self.bytes.saturating_add(others.bytes);
        if is_over(all_requests, requests_max) || bytes > 0 && is_over(all_bytes, bytes_max) {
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
    fn only_long_rounds_in_a_row_make_long_pauses() {
        let mut pace = RoundPacer::default();
        let pause =
            |seconds| pace.pause_after(Duration::from_secs(seconds), Duration::from_secs(60)).as_secs();
        assert_eq!([3600, 1, 3600, 100, 100, 0, 100].map(pause), [60, 60, 60, 1000, 1000, 60, 60]);
    }

    #[test]
    fn span_is_copied_to_the_cloud_and_later_dropped_from_disks() {
        let hours = |hours: u64| Some(hours * HOUR.as_nanos() as u64);
        let tiers = pb::Tiers { cloud_ns: hours(1), local_ns: hours(10), spill: None };
        let large = DROPPED_BYTES_MIN;
        let small = DROPPED_BYTES_MIN - 1;
        let roomy = BTreeSet::new();
        let full = BTreeSet::from([3]);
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
    fn cloud_data_returns_to_disks_only_when_the_last_bucket_is_drained() {
        use flags::{BUCKET, DECOMMISSIONED, STALE};

        use crate::disks::tests::{disks, span};

        let object = pb::Span { storage_class: eggs_proto::limits::CLASS_CLOUD.into(), ..span(&[1]) };
        let drained = BUCKET | DECOMMISSIONED;
        for (all, returns) in [
            ([drained, 0], true),
            ([drained, drained], true),
            ([drained, BUCKET], false),
            ([drained, BUCKET | STALE], false),
            ([BUCKET, 0], false),
            ([DECOMMISSIONED, 0], false),
        ] {
            assert_eq!(returns_to_disks(&object, &disks(&all)), returns, "{all:?}");
        }
    }

    #[test]
    fn daily_budget_resets_the_next_day() {
        let mut spent = Spent::default();
        let span = span(1000, false);
        let now = Time(1);
        let taken = [Step::Copy, Step::Copy, Step::Copy, Step::DropFromDisks, Step::DropFromDisks]
            .map(|step| spent.take(step, &span, (1500, 3), Spent::default(), now));
        assert_eq!(taken, [true, true, false, true, false]);
        assert!(spent.take(Step::Copy, &span, (1500, 3), Spent::default(), now.saturating_add(HOUR * 24)));
    }

    #[test]
    fn the_budget_is_for_all_janitors_together() {
        let mut first = Spent::default();
        let span = span(1000, false);
        let now = Time(1);
        assert!(first.take(Step::Copy, &span, (1000, 0), Spent::default(), now));
        let taken = [now, now.saturating_add(HOUR * 24)].map(|now| {
            let others = Spent::of_others([first.report()].iter(), now);
            Spent::default().take(Step::Copy, &span, (1000, 0), others, now)
        });
        assert_eq!(taken, [false, true]);
    }
}
