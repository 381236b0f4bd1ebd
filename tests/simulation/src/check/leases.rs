//! Checks LE-1 to LE-3 using only the replies that the clients received and their timing. No shard rows are
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::pb;

use crate::history::Edge;

/// The observations recorded by lock holders and key writers.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    pub grants: Vec<Grant>,
    /// The highest number that each key is known to have had.
    pub numbers: BTreeMap<Edge, u64>,
    /// The key numbers that a conditional change has expected and successfully replaced.
    pub replaced: BTreeSet<(Edge, u64)>,
}

#[derive(Debug, Clone)]
pub(crate) struct Grant {
    pub file: usize,
    pub kind: i32,
    pub range: pb::LockRange,
    pub number: u64,
    /// The start of the period in which the holder relied on the lock, in simulation time. The period ends at
    /// `until`.
    pub from: Duration,
    pub until: Duration,
    /// The instant of the version that the holder found. `published` is the instant of the holder's own last
    /// publication.
    pub found: Option<u64>,
    pub published: u64,
}

pub(crate) fn check(witness: &Witness, wrong: &mut Vec<String>) {
    let pairs = witness.grants.iter().flat_map(|one| witness.grants.iter().map(move |other| (one, other)));
    let broken =
        pairs.filter_map(|(first, next)| Some(format!("{}: {first:?}, {next:?}", broken(first, next)?)));
    wrong.extend(broken.take(3));
}

fn broken(first: &Grant, next: &Grant) -> Option<&'static str> {
    let conflict = (first.file, first.kind) == (next.file, next.kind)
        && (first.range.exclusive || next.range.exclusive)
        && first.range.first.max(next.range.first) <= first.range.last.min(next.range.last);
    if !conflict || first.number >= next.number {
        None
    } else if first.from < first.until && next.from < first.until {
        Some("LE-3: a lock was granted while a holder with a lower number relied on it")
    } else if first.published >= next.number {
        Some("LE-2: a publication came after the next grant")
    } else if next.found.is_some_and(|found| found < first.published) {
        Some("LE-2: a holder has not seen a publication of an earlier one")
    } else {
        None
    }
}
