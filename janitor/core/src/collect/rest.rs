//! Spaces out the collector's visits to a large directory that contains object versions (GC-18).
//!
//! A version can be dropped, and its legal hold lifted, long after it was replaced or deleted. A search by
//! deletion time cannot find such an entry, so every visit reads all entries. The directory then gets a
//! cooldown that grows with the number of entries. This can only delay a removal, and never causes one.

use std::collections::BTreeMap;

use eggs_client_core::retention::Rule;
use eggs_proto::{InodeId, Time};

use super::{Sum, VISIT_MAX, Visit};

/// The cooldown for each entry that remains after a collector visit. A million versions are read at most once
/// in 28 hours.
const ENTRY_NS: u64 = 100_000_000;
/// Maximum number of remembered directories (JA-5). Others are read at every visit.
const DIRECTORIES_MAX: usize = 4096;

#[derive(Debug)]
struct VisitCooldown {
    /// The retention rule, without its snapshots.
    rule: Rule,
    until: Time,
    pinned: Sum,
}

/// The directories that are in a cooldown.
#[derive(Debug, Default)]
pub struct VisitCooldowns(BTreeMap<InodeId, VisitCooldown>);

impl VisitCooldowns {
    /// Records a finished visit to a large directory.
    pub fn remember(&mut self, directory: InodeId, visit: &Visit) {
        self.0.retain(|&other, rest| other != directory && visit.now < rest.until);
        if !visit.has_versions || self.0.len() >= DIRECTORIES_MAX {
            return;
        }
        let rest_ns = visit.staying.saturating_mul(ENTRY_NS).min(VISIT_MAX);
        let until = Time(visit.now.0.saturating_add(rest_ns)).min(visit.changes_at);
        self.0.insert(
            directory,
            VisitCooldown { rule: visit.rule.without_pins(), until, pinned: visit.pinned },
        );
    }

    /// Defers a new visit until the cooldown is over, unless a policy has changed. Returns whether it was
    /// deferred.
    pub fn put_off(&self, directory: InodeId, visit: &mut Visit) -> bool {
        let holds = |rest: &&VisitCooldown| visit.now < rest.until && rest.rule == visit.rule.without_pins();
        let Some(rest) = self.0.get(&directory).filter(holds) else { return false };
        visit.next = rest.until;
        visit.pinned = rest.pinned;
        true
    }
}

#[cfg(test)]
mod tests {
    use eggs_client_core::retention::{Noncurrent, Said, Verdict};
    use eggs_proto::pb::{Entry, VersionState, Versioning};
    use eggs_proto::retention::{ALL_TIME, ALL_VERSIONS};
    use eggs_proto::{InodeType, ShardId};

    use super::super::{HOUR, PreviousVisits};
    use super::*;
    use crate::settled::{DirectoryChangeStamp, SettledDirectories};

    const DIRECTORY: InodeId = InodeId(1);
    const NOW: u64 = 1000 * HOUR;

    /// Returns a visit under the policy `keep=1h`.
    fn visit(noncurrent_ns: u64, versions: u32, now: u64) -> Visit {
        let always = |value| vec![Said { value, left: Time::MAX, ends: Time::MAX }];
        let rule = Rule {
            keep: always(HOUR),
            versions: always(versions.into()),
            noncurrent: Noncurrent::new(&Versioning { changes: vec![1], ends_at: 0 }, noncurrent_ns),
            pins: Vec::new(),
            grace_ns: 0,
        };
        Visit::new(rule, Time(now))
    }

    fn version(died_at: u64) -> Entry {
        let target = InodeId::new(InodeType::File, ShardId(1), died_at % (1 << 40)).0;
        Entry { target, owned: true, created_at: died_at - 1, died_at, ..Entry::default() }
    }

    /// Returns a visit to enough versions for a one-hour cooldown.
    fn looked() -> Visit {
        let mut visit = visit(ALL_TIME, ALL_VERSIONS, NOW);
        for died_at in 2..2 + HOUR / ENTRY_NS {
            assert_eq!(visit.entry(version(died_at))[0].1, Verdict::Stays(Time::MAX));
        }
        visit
    }

    #[test]
    fn cooldown_is_proportional_to_the_number_of_versions() {
        let mut rests = VisitCooldowns::default();
        rests.remember(DIRECTORY, &looked());
        let mut soon = visit(ALL_TIME, ALL_VERSIONS, NOW + HOUR / 2);
        assert!(rests.put_off(DIRECTORY, &mut soon));
        assert_eq!(soon.next(), Time(NOW + HOUR));
        assert!(!rests.put_off(DIRECTORY, &mut visit(ALL_TIME, ALL_VERSIONS, NOW + HOUR)));
        assert!(!rests.put_off(DIRECTORY, &mut visit(HOUR, ALL_VERSIONS, NOW + 1)), "another policy");
    }

    #[test]
    fn an_idle_directory_with_versions_is_not_read_again() {
        let own = Some(eggs_proto::pb::Totals { changed_at: HOUR, ..Default::default() });
        let stamp = DirectoryChangeStamp::of(&eggs_proto::pb::TotalsReport { own, ..Default::default() });
        let mut first = looked();
        first.filled(&Entry::default());
        let mut settled = SettledDirectories::default();
        settled.remember(DIRECTORY, stamp.unwrap(), &first);
        assert!(settled.resume(DIRECTORY, stamp, &[], &mut visit(ALL_TIME, ALL_VERSIONS, NOW + 500 * HOUR)));
    }

    /// A resumed visit would miss a version that is dropped later.
    #[test]
    fn visit_that_kept_old_versions_forces_a_full_scan_next_time() {
        let mut looks = PreviousVisits::default();
        looks.remember(DIRECTORY, &visit(ALL_TIME, ALL_VERSIONS, NOW - 1));
        assert!(looks.begin(DIRECTORY, &[]).is_some());
        looks.remember(DIRECTORY, &looked());
        assert!(looks.begin(DIRECTORY, &[]).is_none());
    }

    #[test]
    fn delete_markers_do_not_push_old_versions_out_of_history() {
        let mut visit = visit(0, 1, NOW);
        let state = Some(VersionState { is_marker: true, ..VersionState::default() });
        let mut judged = visit.entry(version(NOW - 9));
        judged.extend(visit.entry(Entry { version: state, ..version(NOW - 8) }));
        judged.extend(visit.end());
        assert_eq!(judged.len(), 2);
        assert!(judged.iter().all(|(_, verdict)| *verdict != Verdict::Goes));
    }
}
