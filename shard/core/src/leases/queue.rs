//! Who gets which range of one file (LE-3). These are functions of its row alone.
//!
//! Requests are served in the order in which they came. A range that has become free is reserved for the
//! first request that fits, until that is sent again. So a holder cannot take it back past those that wait.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::Time;
use eggs_proto::lease::ASK_AGAIN;
use eggs_proto::pb::{LockClaim, LockRange, LocksRow};

/// A request that was not sent again for this long leaves the queue, so a dead waiter does not delay others
/// until its lease ends.
const LAPSE: Duration = ASK_AGAIN.saturating_mul(3);
/// For this long, a request that could be granted waits behind an earlier one that cannot, so that readers do
/// not starve a writer. Not for ever: the holder may be waiting for this very reader.
const YIELD_MAX: Duration = Duration::from_secs(60);

/// What a queued request would be answered now.
#[derive(Debug, Clone, Copy)]
pub(super) enum Turn {
    Granted(LockRange),
    /// Each with the claim that is in its way.
    Waits(LockClaim),
    Refused(LockClaim),
}

pub(super) fn range(claim: &LockClaim) -> LockRange {
    claim.range.unwrap_or_default()
}

pub(super) fn conflict(one: &LockClaim, other: &LockClaim) -> bool {
    one.lease != other.lease && range(one).conflicts(range(other))
}

/// The range that `asked` can have beside `taken`, which are in the order of their first bytes, or a claim
/// that is in its way.
pub(super) fn fit<'a>(
    asked: &LockClaim,
    taken: impl IntoIterator<Item = &'a LockClaim>,
) -> Result<LockRange, LockClaim> {
    let mut free = range(asked);
    for other in taken.into_iter().filter(|other| conflict(asked, other)) {
        if free.any_byte && range(other).first > free.first {
            break;
        }
        if !free.any_byte || range(other).last >= free.last {
            return Err(*other);
        }
        free.first = free.first.max(range(other).last + 1);
    }
    Ok(LockRange { last: if free.any_byte { free.first } else { free.last }, any_byte: false, ..free })
}

/// The turn of each queued request.
pub(super) fn turns(row: &LocksRow, now: Time) -> Vec<Turn> {
    let holders: BTreeSet<u64> = row.held.iter().map(|held| held.lease).collect();
    let mut taken = row.held.clone();
    let mut waiting = Vec::new();
    let turn = |asked: &LockClaim| {
        // A holder never yields, since the earlier request may be waiting for it.
        let yields =
            !asked.tries && !holders.contains(&asked.lease) && now.since(Time(asked.since)) < YIELD_MAX;
        let found = fit(asked, &taken).and_then(|free| {
            // A mount also tries a range only to see whether it is free, so it is asked before others are
            // refused.
            let lingers = asked.lingers && asked.tries;
            let reserved = LockClaim { lease: asked.lease, range: Some(free), lingers, ..Default::default() };
            let earlier = waiting.iter().find(|earlier| yields && conflict(&reserved, earlier));
            earlier.map_or(Ok(reserved), |earlier| Err(*earlier))
        });
        match found {
            Ok(reserved) => {
                insert(&mut taken, reserved);
                Turn::Granted(range(&reserved))
            }
            Err(blocker) if !asked.tries => {
                waiting.push(*asked);
                Turn::Waits(blocker)
            }
            Err(blocker) if asked.denied => Turn::Refused(blocker),
            Err(blocker) => {
                let in_use = taken.iter().filter(|other| !other.lingers);
                fit(asked, in_use).map_or_else(Turn::Refused, |_| Turn::Waits(blocker))
            }
        }
    };
    row.queue.iter().map(turn).collect()
}

/// Answers a request. It keeps its place if it is queued already, and stays queued only if it waits.
pub(super) fn ask(row: &mut LocksRow, claim: LockClaim, tries: bool, now: Time) -> Turn {
    let is_same =
        |asked: &LockClaim| (asked.lease, asked.range, asked.tries) == (claim.lease, claim.range, tries);
    let at = row.queue.iter().position(is_same).unwrap_or_else(|| {
        row.queue.push(LockClaim { since: now.0, tries, ..claim });
        row.queue.len() - 1
    });
    row.queue[at].asked_at = now.0;
    let turn = turns(row, now)[at];
    if !matches!(turn, Turn::Waits(_)) {
        row.queue.remove(at);
    }
    if let Turn::Granted(granted) = turn {
        hold(row, claim, granted);
    }
    turn
}

pub(super) fn drop_lapsed(row: &mut LocksRow, now: Time) {
    row.queue.retain(|asked| now.since(Time(asked.asked_at)) <= LAPSE);
}

/// Cuts `cut` out of what a lease holds.
pub(super) fn unlock(row: &mut LocksRow, lease: u64, cut: LockRange) {
    let touched = row.held.extract_if(.., |held| held.lease == lease && range(held).overlaps(cut));
    for held in touched.collect::<Vec<_>>() {
        let whole = range(&held);
        let before = (whole.first < cut.first).then(|| LockRange { last: cut.first - 1, ..whole });
        let after = (whole.last > cut.last).then(|| LockRange { first: cut.last + 1, ..whole });
        for rest in before.into_iter().chain(after) {
            insert(&mut row.held, LockClaim { range: Some(rest), ..held });
        }
    }
}

/// Gives a lease a range, as one with the ranges of the same mode that it touches.
fn hold(row: &mut LocksRow, claim: LockClaim, mut new: LockRange) {
    let around = LockRange { first: new.first.saturating_sub(1), last: new.last.saturating_add(1), ..new };
    for own in row.held.iter().filter(|held| held.lease == claim.lease).map(range) {
        if own.exclusive == new.exclusive && own.overlaps(around) {
            (new.first, new.last) = (new.first.min(own.first), new.last.max(own.last));
        }
    }
    unlock(row, claim.lease, new);
    insert(&mut row.held, LockClaim { range: Some(new), ..claim });
}

fn insert(sorted: &mut Vec<LockClaim>, claim: LockClaim) {
    let at = sorted.partition_point(|other| range(other).first <= range(&claim).first);
    sorted.insert(at, claim);
}
