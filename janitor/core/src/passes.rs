//! Decides from the shards' span counts which spans are worth listing in order to spread or re-encode them,
//! without reading any file (JA-9).
//!
//! A pass lists the files whose spans have one shape (layout and distribution of blocks). On three hosts,
//! nearly every span permanently has several blocks in one failure domain, so most shapes never get a pass.
//! Times are measured from the start of the janitor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::{BlockServiceId, pb, spread};

use crate::disks::{Disk, Disks, Presence};
use crate::{Share, refit};

/// The pause before the spans of one shape are listed again. The pause doubles after each listing (pass) that
/// moves no span.
const AGAIN: Duration = Duration::from_secs(2);

/// Returns whether the disks that accept blocks offer a better placement or layout for every span of this
/// shape.
pub fn is_movable(shape: &pb::Shape, disks: &Disks) -> bool {
    let can_be_evened = shape.can_be_evened(&in_domains(shape, disks, has_room));
    can_be_evened && !disks.hardware().needs_crowding(shape) || refit::is_due(shape, disks)
}

/// Returns whether some spans of this shape may have a better placement. That depends on which disks store a
/// span's blocks.
fn may_be_movable(shape: &pb::Shape, disks: &Disks) -> bool {
    let is_here = |disk: &Disk| disk.presence() == Presence::Here;
    let mut on_drives = BTreeMap::<u64, u32>::new();
    for (id, _) in disks.iter().filter(|(_, disk)| disk.storage_class == shape.storage_class && is_here(disk))
    {
        *on_drives.entry(disks.drive(id.0)).or_default() += 1;
    }
    let by_drives = pb::Shape { in_domains: shape.on_drives.clone(), ..shape.clone() };
    shape.can_be_evened(&in_domains(shape, disks, is_here))
        || by_drives.can_be_evened(&on_drives.into_values().collect::<Vec<_>>())
}

pub(crate) fn has_room(disk: &Disk) -> bool {
    spread::has_room(disk.flags, disk.read_only, disk.available_bytes, disk.capacity_bytes)
}

/// Returns, for each failure domain, the number of disks of the shape's storage class that satisfy `counts`.
/// For an automatically chosen layout, disks on the same drive count once.
fn in_domains(shape: &pb::Shape, disks: &Disks, counts: impl Fn(&Disk) -> bool) -> Vec<u32> {
    let mut domains: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for (id, disk) in
        disks.iter().filter(|(_, disk)| disk.storage_class == shape.storage_class && counts(disk))
    {
        let place = if shape.is_fitted() { disks.drive(id.0) } else { id.0 };
        domains.entry(&disk.failure_domain).or_default().insert(place);
    }
    domains.values().map(|places| places.len() as u32).collect()
}

/// The result of one pass over the spans of a shape.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outcome {
    pub has_moved: bool,
    /// Whether the pass was complete: every shard replied, no failed move needs a retry, and no more urgent
    /// work interrupted it.
    pub is_whole: bool,
}

/// The history of passes over spans that might be moved, since a disk last started to accept blocks.
#[derive(Debug)]
pub struct Passes {
    pause_max: Duration,
    takers: BTreeSet<BlockServiceId>,
    past: Vec<PassRecord>,
}

#[derive(Debug)]
struct PassRecord {
    shape: pb::Shape,
    /// The lowest span count that the shape has had since the pass began.
    spans: u64,
    /// The span count at the start of the pass, if the pass moved no span.
    unmoved: Option<u64>,
    ended: Duration,
    pause: Duration,
    is_whole: bool,
}

impl Passes {
    /// Creates an empty record of passes. `pause_max` is the longest time before spans that could not be
    /// moved are retried.
    pub fn new(pause_max: Duration) -> Passes {
        Passes { pause_max, takers: BTreeSet::new(), past: Vec::new() }
    }

    /// Returns the span shape whose files should be listed now, if any. Urgent shapes come first, and all
    /// others wait for repairs to finish.
    pub fn next<'a>(
        &mut self,
        counts: &'a pb::SpanCounts,
        disks: &Disks,
        now: Duration,
        is_repairing: bool,
    ) -> Option<&'a pb::ShapeCount> {
        self.see(counts, disks);
        let is_due = |shape: &pb::Shape, spans: u64| match self.past.iter().find(|past| past.shape == *shape)
        {
            None => may_be_movable(shape, disks) || is_movable(shape, disks),
            Some(past) => {
                let waited = now.saturating_sub(past.ended);
                if is_movable(shape, disks) {
                    waited >= past.pause || spans > past.spans && waited >= AGAIN
                } else {
                    waited >= past.pause && !past.is_whole && may_be_movable(shape, disks)
                }
            }
        };
        let all = counts.shapes.iter().filter_map(|count| Some((count.shape.as_ref()?, count)));
        let due = all.filter(|(shape, count)| {
            (refit::is_urgent(shape, disks) || !is_repairing) && is_due(shape, count.spans)
        });
        // On a tie, pick the shape that has waited longest, so that none starves.
        let ended =
            |shape: &pb::Shape| self.past.iter().find(|past| past.shape == *shape).map(|past| past.ended);
        due.min_by_key(|(shape, _)| (!refit::is_urgent(shape, disks), ended(shape))).map(|(_, count)| count)
    }

    /// Returns the share of files that a pass covers. If no janitor has moved any spans that depend on one
    /// failure domain (exposed spans) since the last pass began, the pass covers all janitors' shares,
    /// because the responsible janitor may be unable to reach the disks.
    pub fn share(&self, count: &pb::ShapeCount, own: Share) -> Share {
        let past = self.past.iter().find(|past| count.shape.as_ref() == Some(&past.shape));
        let unmoved = past.filter(|past| past.shape.is_exposed()).and_then(|past| past.unmoved);
        if unmoved.is_some_and(|spans| count.spans >= spans) { Share::ALL } else { own }
    }

    fn see(&mut self, counts: &pb::SpanCounts, disks: &Disks) {
        let takers: BTreeSet<_> = disks.iter().filter(|(_, disk)| has_room(disk)).map(|(id, _)| id).collect();
        if !takers.is_subset(&self.takers) {
            self.past.clear();
        }
        self.takers = takers;
        self.past.retain_mut(|past| {
            let count = counts.shapes.iter().find(|count| count.shape.as_ref() == Some(&past.shape));
            count.map(|count| past.spans = past.spans.min(count.spans)).is_some()
        });
    }

    /// Records the end of the pass for `count`, which [`Passes::next`] returned.
    pub fn end(&mut self, count: &pb::ShapeCount, outcome: Outcome, now: Duration) {
        let shape = count.shape.clone().unwrap_or_default();
        let before =
            self.past.extract_if(.., |past| past.shape == shape).last().filter(|_| !outcome.has_moved);
        let pause = before.map_or(AGAIN, |past| past.pause.saturating_mul(2)).min(self.pause_max);
        let spans = count.spans;
        let unmoved = (!outcome.has_moved).then_some(count.spans);
        self.past.push(PassRecord { shape, spans, unmoved, ended: now, pause, is_whole: outcome.is_whole });
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{NO_WRITE, STALE};

    use super::*;
    use crate::disks::tests::{disk, numbered};

    /// Returns hosts with three disks each, and the given flags.
    fn hosts(flags: &[u32]) -> Disks {
        numbered((0..).zip(flags).flat_map(|(host, &flags)| vec![disk(&format!("{host}"), flags); 3]))
    }

    /// Returns counts of RS(4,2) spans, by their number of blocks in each domain.
    fn counts(shapes: &[(&[u32], u64)]) -> pb::SpanCounts {
        let count = |&(in_domains, spans): &(&[u32], u64)| {
            let in_domains = in_domains.to_vec();
            let shape = pb::Shape {
                storage_class: 2,
                data: 4,
                parity: 2,
                in_domains,
                on_disks: Vec::new(),
                fit: 0,
                is_small: false,
                on_drives: Vec::new(),
            };
            pb::ShapeCount { shape: Some(shape), spans, files: spans }
        };
        pb::SpanCounts { shapes: shapes.iter().map(count).collect(), needed: Vec::new(), root_policies: None }
    }

    /// Simulates 100 s of passes that move nothing. Returns each pass's time in seconds, and its shape's
    /// highest block count in one domain.
    fn passes(at: impl Fn(u64) -> (pb::SpanCounts, Disks), is_repairing: bool) -> Vec<(u64, u32)> {
        let mut passes = Passes::new(Duration::from_secs(40));
        let mut all = Vec::new();
        for second in 0..100 {
            let (now, (counts, disks)) = (Duration::from_secs(second), at(second));
            if let Some(count) = passes.next(&counts, &disks, now, is_repairing) {
                all.push((second, count.shape.as_ref().unwrap().in_domains[0]));
                passes.end(count, Outcome { has_moved: false, is_whole: true }, now);
            }
        }
        all
    }

    #[test]
    fn spans_whose_placement_cannot_be_improved_are_never_listed() {
        let growing = |second| counts(&[(&[2, 2, 2], 1_000_000 + second), (&[], 5)]);
        assert_eq!(passes(|second| (growing(second), hosts(&[0, 0, 0])), false), []);
        let away = |second| (counts(&[(&[2, 2, 2], 9), (&[3, 3], 1 + second)]), hosts(&[0, 0, STALE]));
        assert_eq!(passes(away, false), []);
    }

    #[test]
    fn spans_at_risk_from_one_host_failure_are_listed_first_once_a_host_is_back() {
        let both = counts(&[(&[2, 2, 2], 9), (&[3, 3], 1)]);
        let back = |second| (both.clone(), hosts(if second < 10 { &[0, 0, STALE] } else { &[0; 4] }));
        assert_eq!(passes(back, false)[..2], [(10, 3), (11, 2)]);
        let while_repairing = passes(back, true);
        assert_eq!(while_repairing, [10, 12, 16, 24, 40, 72].map(|second| (second, 3)));
    }

    #[test]
    fn new_spans_do_not_wait_behind_those_that_cannot_move() {
        let spans = |second| if second < 50 { 3 } else { 1 + u64::from(second >= 55) };
        let seconds = passes(|second| (counts(&[(&[3, 3], spans(second))]), hosts(&[0; 3])), false);
        assert_eq!(seconds.iter().map(|(second, _)| *second).collect::<Vec<_>>(), [0, 2, 6, 14, 30, 55, 95]);
    }

    #[test]
    fn at_risk_spans_that_no_janitor_moves_are_taken_over_from_other_janitors() {
        let own = Share::new(1, 3);
        let after = |in_domains: &[u32], has_moved, left| {
            let [before, now] = [9, left].map(|spans| counts(&[(in_domains, spans)]).shapes.remove(0));
            let mut passes = Passes::new(Duration::from_secs(40));
            assert_eq!(passes.share(&before, own), own);
            passes.end(&before, Outcome { has_moved, is_whole: true }, Duration::ZERO);
            passes.share(&now, own)
        };
        assert_eq!(after(&[3, 3], false, 9), Share::ALL);
        assert_eq!(after(&[3, 3], false, 8), own, "another janitor moves them");
        assert_eq!(after(&[3, 3], true, 9), own, "it has work of its own");
        assert_eq!(after(&[2, 2, 2], false, 9), own, "they are only crowded");
    }

    #[test]
    fn spans_whose_placement_might_be_improved_are_listed_once() {
        let closed = |second| (counts(&[(&[2, 2, 2], 1 + second)]), hosts(&[0, 0, 0, NO_WRITE]));
        assert_eq!(passes(closed, false), [(0, 2)]);
    }
}
