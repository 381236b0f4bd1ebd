//! Decides which lease gets which range of a file (LE-3). These functions depend only on the file's row.
//!
//! Requests are served in arrival order. A range that becomes free is reserved for the first request that
//! fits, until that request is resent. A holder therefore cannot reacquire the range ahead of the waiters.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::Time;
use eggs_proto::lease::ASK_AGAIN;
use eggs_proto::pb::{LockClaim, LockRange, LocksRow};

/// A request that is not resent within this time leaves the queue, so that a dead waiter does not delay
/// others until its lease ends.
const LAPSE: Duration = ASK_AGAIN.saturating_mul(3);
/// Maximum time that a grantable request waits behind an earlier blocked one, so that readers do not starve a
/// writer. The wait is limited because the holder may be waiting for this very reader.
const YIELD_MAX: Duration = Duration::from_secs(60);

/// The answer that a queued request would get now.
#[derive(Debug, Clone, Copy)]
pub(super) enum LockDecision {
    Granted(LockRange),
    /// `Waits` and `Refused` both carry the held or requested lock that blocks the request.
    Waits(LockClaim),
    Refused(LockClaim),
}

pub(super) fn range(claim: &LockClaim) -> LockRange {
    claim.range.unwrap_or_default()
}

pub(super) fn conflict(one: &LockClaim, other: &LockClaim) -> bool {
    one.lease != other.lease && range(one).conflicts(range(other))
}

/// Returns the range that `asked` can be granted alongside the locks in `taken`, or a lock that blocks it.
/// `taken` must be sorted by first byte.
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

/// Returns the current answer for each queued request.
pub(super) fn turns(row: &LocksRow, now: Time) -> Vec<LockDecision> {
    let holders: BTreeSet<u64> = row.held.iter().map(|held| held.lease).collect();
    let mut taken = row.held.clone();
    let mut waiting = Vec::new();
    let turn = |asked: &LockClaim| {
        // A lease that already holds a lock on the file never yields to an earlier request, since that
        // request may be waiting for it.
        let yields =
            !asked.tries && !holders.contains(&asked.lease) && now.since(Time(asked.since)) < YIELD_MAX;
        let found = fit(asked, &taken).and_then(|free| {
            // A mount may try a range only to test whether it is free, so ask the mount before refusing
            // others.
            let lingers = asked.lingers && asked.tries;
            let reserved = LockClaim { lease: asked.lease, range: Some(free), lingers, ..Default::default() };
            let earlier = waiting.iter().find(|earlier| yields && conflict(&reserved, earlier));
            earlier.map_or(Ok(reserved), |earlier| Err(*earlier))
        });
        match found {
            Ok(reserved) => {
                insert(&mut taken, reserved);
                LockDecision::Granted(range(&reserved))
            }
            Err(blocker) if !asked.tries => {
                waiting.push(*asked);
                LockDecision::Waits(blocker)
            }
            Err(blocker) if asked.denied => LockDecision::Refused(blocker),
            Err(blocker) => {
                let in_use = taken.iter().filter(|other| !other.lingers);
                fit(asked, in_use).map_or_else(LockDecision::Refused, |_| LockDecision::Waits(blocker))
            }
        }
    };
    row.queue.iter().map(turn).collect()
}

/// Answers a request. A request that is already queued keeps its position, and stays queued only if it has to
/// wait.
pub(super) fn ask(row: &mut LocksRow, claim: LockClaim, tries: bool, now: Time) -> LockDecision {
    let is_same =
        |asked: &LockClaim| (asked.lease, asked.range, asked.tries) == (claim.lease, claim.range, tries);
    let at = row.queue.iter().position(is_same).unwrap_or_else(|| {
        row.queue.push(LockClaim { since: now.0, tries, ..claim });
        row.queue.len() - 1
    });
    row.queue[at].asked_at = now.0;
    let turn = turns(row, now)[at];
    if !matches!(turn, LockDecision::Waits(_)) {
        row.queue.remove(at);
    }
    if let LockDecision::Granted(granted) = turn {
        hold(row, claim, granted);
    }
    turn
}

pub(super) fn drop_lapsed(row: &mut LocksRow, now: Time) {
    row.queue.retain(|asked| now.since(Time(asked.asked_at)) <= LAPSE);
}

/// Removes the range `cut` from the locks that a lease holds.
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

/// Grants a range to a lease, merging it with the lease's adjacent or overlapping ranges of the same mode.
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
