//! Decides when the janitor begins a round of [spreading](crate::spread) below feature level 3, where the
//! shards do not list under-spread spans.
//!
//! A round reads every span, so it runs rarely: at startup, after an interval, and when spans can be spread
//! better than before. Times are measured from the start of the janitor.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::disks::{Disk, Disks};

/// A round begins once the failure domains have not changed for this long, because the disks of a host appear
/// one after another.
const SETTLE: Duration = Duration::from_secs(5);
/// An incomplete round is repeated after this time.
const AGAIN: Duration = Duration::from_secs(60);

/// A set of storage class and failure domain pairs.
type Domains = BTreeSet<(u32, String)>;

/// Schedules the rounds that spread spans over failure domains, by tracking how the domains have changed
/// since the last round.
#[derive(Debug)]
pub struct Rounds {
    interval: Duration,
    /// All failure domains. `taking` contains only the domains with a disk that accepts new blocks.
    all: Domains,
    taking: Domains,
    /// When the failure domains last changed, if no round of spreading has begun since.
    changed: Option<Duration>,
    /// Whether a change of the failure domains has triggered a round of spreading, and no complete round has
    /// ended since.
    follows_change: bool,
    /// Whether a disk has stopped reporting, which means that the failure domains are about to change.
    is_disk_away: bool,
    /// Whether a round has postponed spreading the spans with several blocks in one failure domain until
    /// repairs finish.
    is_postponed: bool,
    /// The end of the last round.
    last: Option<Duration>,
}

impl Rounds {
    /// Creates the schedule. `interval` is the longest time between two rounds.
    pub fn new(interval: Duration) -> Rounds {
        let all = Domains::new();
        let taking = Domains::new();
        Rounds {
            interval,
            all,
            taking,
            changed: None,
            follows_change: false,
            is_disk_away: false,
            is_postponed: false,
            last: None,
        }
    }

    /// Records the current state of the disks. Call this during rounds too.
    pub fn see(&mut self, disks: &Disks, now: Duration) {
        let all = domains(disks, |_| true);
        let taking = domains(disks, Disk::takes_blocks);
        // Spans written while a failure domain accepted no blocks are crowded into the other domains, so the
        // domain's return triggers a round.
        if all != self.all || !taking.is_subset(&self.taking) {
            self.changed = Some(now);
        }
        (self.all, self.taking) = (all, taking);
        self.is_disk_away = disks.iter().any(|(_, disk)| !disk.is_heard_of() && !disk.to_be_emptied());
    }

    /// Returns whether a round begins now.
    pub fn begin(&mut self, now: Duration) -> bool {
        let is_first = self.last.is_none();
        let has_settled = self.changed.take_if(|at| is_first || now.saturating_sub(*at) >= SETTLE).is_some();
        self.follows_change |= has_settled;
        let pause = if self.follows_change { AGAIN.min(self.interval) } else { self.interval };
        has_settled || self.last.is_some_and(|ended| now.saturating_sub(ended) >= pause)
    }

    /// Records that a round has skipped spans with several blocks in one failure domain, because repairs take
    /// priority.
    pub fn postpone(&mut self) {
        self.is_postponed = true;
    }

    /// Returns whether a round begins now for the spans that were postponed.
    pub fn resume(&mut self, is_repairing: bool) -> bool {
        !is_repairing && std::mem::take(&mut self.is_postponed)
    }

    /// Records the end of a round of spreading. `is_whole` means that the round skipped no shard, and no span
    /// that depends on a single failure domain.
    pub fn end(&mut self, now: Duration, is_whole: bool) {
        self.last = Some(now);
        self.follows_change &= !is_whole;
    }

    /// Returns whether a round of spreading is still needed, in which case files may still depend on a single
    /// failure domain.
    pub fn is_owed(&self) -> bool {
        self.is_disk_away || self.changed.is_some() || self.follows_change
    }
}

fn domains(disks: &Disks, counts: impl Fn(&Disk) -> bool) -> Domains {
    let disks = disks.iter().filter(|(_, disk)| counts(disk));
    disks.map(|(_, disk)| (disk.storage_class, disk.failure_domain.clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use eggs_proto::BlockServiceId;
    use eggs_proto::flags::STALE;

    use super::*;
    use crate::disks::tests::disk;

    /// Returns the seconds at which rounds begin within 200 s. Each round takes 20 s, and the interval is 100
    /// s. `hosts` returns the flags of each host at a given second.
    fn begins(hosts: impl Fn(u64) -> Vec<u32>, fails: Range<u64>) -> Vec<u64> {
        let mut rounds = Rounds::new(Duration::from_secs(100));
        let mut begun = Vec::new();
        for second in 0..200 {
            let now = Duration::from_secs(second);
            let host = |(id, flags): (u64, u32)| (BlockServiceId(id), disk(&id.to_string(), flags));
            rounds.see(&(1..).zip(hosts(second)).map(host).collect(), now);
            match begun.last().map(|began| second - began) {
                Some(..20) => {}
                Some(20) => rounds.end(now, !fails.contains(&second)),
                _ => begun.extend(rounds.begin(now).then_some(second)),
            }
        }
        begun
    }

    #[test]
    fn rounds_begin_with_the_first_disk_and_after_the_interval() {
        assert_eq!(begins(|second| vec![0; usize::from(second >= 3)], 0..0), [3, 123]);
    }

    #[test]
    fn hosts_joining_in_quick_succession_trigger_one_round() {
        let hosts = |second| vec![0; 1 + usize::from(second >= 50) + usize::from(second >= 53)];
        assert_eq!(begins(hosts, 0..0), [0, 58, 178]);
    }

    #[test]
    fn a_round_follows_the_return_of_a_host() {
        let away = |away: Range<u64>| move |second| vec![0, if away.contains(&second) { STALE } else { 0 }];
        assert_eq!(begins(away(30..60), 0..0), [0, 65, 185]);
        assert_eq!(begins(away(5..10), 0..0), [0, 21, 141], "within a round");
        assert_eq!(begins(away(30..200), 0..0), [0, 120], "it stays away");
    }

    #[test]
    fn incomplete_round_is_repeated() {
        assert_eq!(begins(|_| vec![0], 10..70), [0, 80]);
    }

    #[test]
    fn postponed_spans_get_one_round_after_repairs_end() {
        let mut rounds = Rounds::new(Duration::from_secs(100));
        assert!(!rounds.resume(false));
        rounds.postpone();
        assert!(!rounds.is_owed());
        assert_eq!(
            [true, false, false].map(|is_repairing| rounds.resume(is_repairing)),
            [false, true, false]
        );
    }

    #[test]
    fn round_is_outstanding_from_host_outage_until_it_completes() {
        let mut rounds = Rounds::new(Duration::from_secs(100));
        let at = Duration::from_secs;
        let hosts = |flags| [(BlockServiceId(1), disk("a", flags))].into_iter().collect();
        rounds.see(&hosts(0), at(0));
        assert!(rounds.is_owed() && rounds.begin(at(0)) && rounds.is_owed());
        rounds.end(at(1), true);
        assert!(!rounds.is_owed());
        rounds.see(&hosts(STALE), at(2));
        assert!(rounds.is_owed());
        rounds.see(&hosts(0), at(3));
        assert!(rounds.is_owed() && rounds.begin(at(8)) && rounds.is_owed());
        rounds.end(at(9), true);
        assert!(!rounds.is_owed());
    }
}
