//! Decides when offline disks are written off (JA-4).
//!
//! Simultaneous outages are counted by cause: one broken drive is one cause, and so is a host that is offline
//! with all of its disks. More simultaneous causes than [`Limits`] allow suggest a network partition, in
//! which case nothing is written off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::STALE_AFTER;
use eggs_proto::{BlockServiceId, Time, flags, pb};

use crate::disks::{Disk, Disks, Presence};

/// Limits on what the janitor may write off automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// A disk that has been offline for this long is written off. With `None`, only operators write off
    /// disks.
    pub after: Option<Duration>,
    /// Maximum number of disks that may be written off at once.
    pub disks: u32,
    /// Percentage of all disks, and of all hosts, that may be written off at once. In a large cluster this
    /// applies if it allows more than `disks`.
    pub share_percent: u32,
    /// If two observations are at least this far apart, the disks' state between them is treated as unknown.
    pub apart: Duration,
}

impl Default for Limits {
    /// Returns limits that wait longer than it takes a machine to restart and an operator to notice, and
    /// write off so few disks that a network partition loses no data. A disk that has reported is not marked
    /// as missing for `STALE_AFTER`, so observations at shorter intervals notice whenever a disk comes back.
    fn default() -> Limits {
        let after = Some(Duration::from_secs(15 * 60));
        Limits { after, disks: 2, share_percent: 2, apart: STALE_AFTER }
    }
}

impl Limits {
    /// Returns how many disks may be written off and not yet empty, in a cluster with `disks` disks.
    pub fn allowed(&self, disks: usize) -> usize {
        self.share(disks).max(self.disks as usize)
    }

    /// Returns how many hosts may be written off with all of their disks, in a cluster with `hosts` hosts.
    pub fn allowed_hosts(&self, hosts: usize) -> usize {
        self.share(hosts).max(1)
    }

    fn share(&self, all: usize) -> usize {
        all.saturating_mul(self.share_percent.min(100) as usize) / 100
    }

    /// Returns whether all of `missing` may be written off together. `missing` contains the offline disks,
    /// and the written-off disks that still have blocks.
    fn allow(&self, disks: &Disks, missing: &BTreeSet<BlockServiceId>) -> bool {
        let allowed = self.allowed(disks.len());
        if missing.iter().map(|id| disks.drive(id.0)).collect::<BTreeSet<_>>().len() <= allowed {
            return true;
        }
        let hosts = hosts(disks, missing);
        let whole = hosts.values().filter(|host| host.is_away()).count();
        let causes: usize = hosts.values().map(|host| if host.is_away() { 1 } else { host.missing }).sum();
        let there: usize = hosts.values().map(|host| host.there).sum();
        // If most disks are offline, it is more likely that the janitor itself is cut off.
        causes <= allowed && whole <= self.allowed_hosts(hosts.len()) && missing.len() < there
    }
}

/// Disk counts of one host.
#[derive(Debug, Default)]
struct HostDisks {
    missing: usize,
    there: usize,
}

impl HostDisks {
    /// Returns whether the whole host is offline. A host with a single disk counts as a disk failure instead.
    fn is_away(&self) -> bool {
        self.there == 0 && self.missing > 1
    }
}

/// Groups the disks by failure domain and machine. Both are needed, because a rack spans several machines,
/// and each disk of a machine may be its own domain.
fn hosts<'a>(
    disks: &'a Disks,
    missing: &BTreeSet<BlockServiceId>,
) -> BTreeMap<(&'a str, &'a str), HostDisks> {
    let mut hosts: BTreeMap<_, HostDisks> = BTreeMap::new();
    for (id, disk) in disks.iter() {
        let host = hosts.entry((disk.failure_domain.as_str(), disk.host.as_str())).or_default();
        host.missing += usize::from(missing.contains(&id));
        host.there += usize::from(disk.is_heard_of());
    }
    hosts
}

/// Returns the number of hosts that have disks.
pub fn count_hosts(disks: &Disks) -> usize {
    hosts(disks, &BTreeSet::new()).len()
}

/// The decision about the offline disks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Disks to write off now.
    pub give_up: Vec<BlockServiceId>,
    /// Disks that have been offline for long enough, but are too many to write off automatically. An operator
    /// has to decide.
    pub too_many: Vec<BlockServiceId>,
    /// For each offline disk, when it will be written off or why it will not be.
    pub outlooks: Vec<pb::RepairOutlook>,
}

/// Tracks since when each disk has been observed to be offline. Tracking starts again whenever the janitor
/// starts.
#[derive(Debug, Default)]
pub struct Watch {
    since: BTreeMap<BlockServiceId, Time>,
    looked: Option<Time>,
}

/// Returns whether a disk may be lost. `NO_READ` alone is set by operators and does not indicate a loss. An
/// offline bucket does not indicate one either.
pub fn silent(disk: &Disk) -> bool {
    disk.presence() == Presence::Away && !disk.is_heard_of() && !flags::is_bucket(disk.flags)
}

impl Watch {
    /// Ensures that a disk has at least `left` until it is written off, or the full waiting time if that is
    /// shorter.
    pub(crate) fn leave_time(&mut self, id: BlockServiceId, left: Duration, limits: &Limits, now: Time) {
        let passed_max = limits.after.unwrap_or_default().saturating_sub(left);
        self.since.entry(id).and_modify(|since| *since = now.saturating_sub(passed_max).max(*since));
    }

    /// Observes the disks at `now`, which must come from a monotonic clock. `given_up` contains the
    /// written-off disks that still have blocks, which count towards the limits.
    pub fn look(
        &mut self,
        disks: &Disks,
        given_up: &BTreeSet<BlockServiceId>,
        limits: &Limits,
        now: Time,
    ) -> Verdict {
        if self.looked.replace(now).is_some_and(|looked| now.since(looked) >= limits.apart) {
            self.since.clear();
        }
        let away = |id: &BlockServiceId| disks.get(*id).is_some_and(silent);
        self.since.retain(|id, _| away(id));
        for (id, _) in disks.iter().filter(|(id, _)| away(id)) {
            self.since.entry(id).or_insert(now);
        }
        // Disks that are still within their waiting time count too, because in a network partition some disks
        // always go missing before the others.
        let missing = self.since.keys().chain(given_up).copied().collect();
        let hold = match limits.after {
            None => pb::RepairHold::Manual,
            Some(_) if limits.allow(disks, &missing) => pb::RepairHold::None,
            Some(_) => pb::RepairHold::TooMany,
        };
        let mut verdict = Verdict::default();
        for (&id, &since) in &self.since {
            let left = limits.after.unwrap_or_default().saturating_sub(now.since(since));
            match hold {
                pb::RepairHold::None if left.is_zero() => verdict.give_up.push(id),
                pb::RepairHold::TooMany if left.is_zero() => verdict.too_many.push(id),
                _ => {}
            }
            let block_service = id.0;
            let seconds_left = left.as_secs();
            let hold = hold.into();
            verdict.outlooks.push(pb::RepairOutlook { block_service, seconds_left, hold });
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{DECOMMISSIONED, LOST, NO_READ, STALE};
    use proptest::prelude::*;

    use super::*;
    use crate::disks::tests::disk;

    const SECOND: u64 = 1_000_000_000;

    /// Returns disks on one machine, each in its own failure domain.
    fn disks(flags: &[u32]) -> Disks {
        let disk = |id: u64, flags| (BlockServiceId(id), disk(&id.to_string(), flags));
        (1u64..).zip(flags).map(|(id, &flags)| disk(id, flags)).collect()
    }

    /// Returns disks with the given flags on each host, numbered consecutively.
    fn on_hosts(hosts: &[&[u32]]) -> Disks {
        let flags =
            hosts.iter().enumerate().flat_map(|(host, flags)| flags.iter().map(move |&flags| (host, flags)));
        let disk = |host: usize, flags| Disk { host: format!("10.0.0.{host}"), ..disk("rack", flags) };
        (1u64..).zip(flags).map(|(id, (host, flags))| (BlockServiceId(id), disk(host, flags))).collect()
    }

    fn ids(ids: impl IntoIterator<Item = u64>) -> BTreeSet<BlockServiceId> {
        ids.into_iter().map(BlockServiceId).collect()
    }

    fn limits(seconds: u64, disks: u32) -> Limits {
        Limits { after: Some(Duration::from_secs(seconds)), disks, share_percent: 0, apart: Duration::MAX }
    }

    #[test]
    fn disk_is_written_off_after_timeout_unless_it_returned() {
        let mut watch = Watch::default();
        let limits = limits(10, 2);
        let look = |watch: &mut Watch, flags: &[u32], at: u64| {
            watch.look(&disks(flags), &ids([]), &limits, Time(at * SECOND)).give_up
        };
        assert_eq!(look(&mut watch, &[0, STALE, NO_READ], 100), []);
        assert_eq!(look(&mut watch, &[0, STALE, NO_READ], 109), []);
        assert_eq!(look(&mut watch, &[0, 0, NO_READ], 110), [], "back");
        assert_eq!(look(&mut watch, &[0, LOST, NO_READ], 111), [], "and away again");
        assert_eq!(look(&mut watch, &[0, LOST, NO_READ], 120), []);
        assert_eq!(look(&mut watch, &[0, LOST, NO_READ], 121), [BlockServiceId(2)]);
        assert_eq!(look(&mut watch, &[0, LOST | DECOMMISSIONED, NO_READ], 122), [], "it is given up");
    }

    #[test]
    fn unobserved_time_does_not_count_as_offline_time() {
        let mut watch = Watch::default();
        let limits = Limits { apart: Duration::from_secs(5), ..limits(10, 2) };
        let mut look =
            |at: u64| watch.look(&disks(&[STALE, 0]), &ids([]), &limits, Time(at * SECOND)).give_up;
        assert_eq!(look(100), []);
        assert_eq!(look(200), [], "another janitor worked meanwhile: the disk was back, perhaps");
        assert_eq!((201..210).flat_map(&mut look).collect::<Vec<_>>(), []);
        assert_eq!(look(210), [BlockServiceId(1)]);
    }

    #[test]
    fn no_disk_is_written_off_when_too_many_are_offline() {
        let mut watch = Watch::default();
        let flags = [LOST, LOST, STALE, 0, 0, 0, 0];
        watch.look(&disks(&flags), &ids([]), &limits(10, 2), Time(SECOND));
        let mut look = |flags: &[u32], given_up: &[u64], at: u64| {
            let given_up = ids(given_up.iter().copied());
            let verdict = watch.look(&disks(flags), &given_up, &limits(10, 2), Time(at * SECOND));
            (verdict.give_up.len(), verdict.too_many.len())
        };
        assert_eq!(look(&flags, &[], 100), (0, 3));
        let gone = LOST | DECOMMISSIONED;
        assert_eq!(look(&[LOST, LOST, gone, 0, 0, 0, 0], &[3], 101), (0, 2), "one is being repaired");
        assert_eq!(look(&[LOST, LOST, gone, 0, 0, 0, 0], &[], 102), (2, 0), "it is repaired");
        let never = Limits { after: None, ..Limits::default() };
        let verdict = watch.look(&disks(&flags), &ids([]), &never, Time(9000 * SECOND));
        assert!(verdict.give_up.is_empty() && verdict.too_many.is_empty());
    }

    #[test]
    fn every_offline_disk_reports_when_repair_starts_or_why_it_waits() {
        use pb::RepairHold::{Manual, None as Begins, TooMany};
        let mut watch = Watch::default();
        let mut look = |flags: &[u32], limits: Limits, at: u64| -> Vec<(u64, u64, pb::RepairHold)> {
            let outlooks = watch.look(&disks(flags), &ids([]), &limits, Time(at * SECOND)).outlooks;
            outlooks.iter().map(|one| (one.block_service, one.seconds_left, one.hold())).collect()
        };
        assert_eq!(look(&[LOST, 0, NO_READ, 0], limits(10, 1), 100), [(1, 10, Begins)]);
        assert_eq!(look(&[LOST, STALE, 0, 0], limits(10, 2), 104), [(1, 6, Begins), (2, 10, Begins)]);
        assert_eq!(look(&[LOST, STALE, 0, 0], limits(10, 1), 105), [(1, 5, TooMany), (2, 9, TooMany)]);
        assert_eq!(look(&[LOST, 0, 0, 0], Limits { after: None, ..limits(10, 1) }, 106), [(1, 0, Manual)]);
        assert_eq!(look(&[LOST | DECOMMISSIONED, 0, 0, 0], limits(10, 1), 107), []);
    }

    /// Returns whether the offline disks of these hosts are written off after the waiting time.
    fn given_up(hosts: &[&[u32]], given_up: &[u64]) -> bool {
        let mut watch = Watch::default();
        let disks = on_hosts(hosts);
        let given_up = ids(given_up.iter().copied());
        watch.look(&disks, &given_up, &limits(10, 2), Time(SECOND));
        let verdict = watch.look(&disks, &given_up, &limits(10, 2), Time(11 * SECOND));
        assert_eq!(verdict.give_up.is_empty(), !verdict.too_many.is_empty());
        !verdict.give_up.is_empty()
    }

    #[test]
    fn offline_host_counts_as_one_failure() {
        let (there, away): (&[u32], &[u32]) = (&[0; 4], &[STALE; 4]);
        let gone: &[u32] = &[STALE | DECOMMISSIONED; 4];
        assert!(given_up(&[away, there, there], &[]));
        assert!(given_up(&[&[LOST; 4], there, there], &[]), "its process runs, and has lost them all");
        assert!(given_up(&[away, &[0, STALE, 0, 0], there], &[]), "and a disk elsewhere");
        assert!(given_up(&[gone, &[0, STALE, 0, 0], there], &[1, 2, 3, 4]), "while it is repaired");
        assert!(
            given_up(&[&[gone[0], STALE, STALE, STALE], there, there], &[1]),
            "one went before the others"
        );
        assert!(!given_up(&[away, &[0, STALE, STALE, 0], there, there], &[]), "three causes");
        assert!(!given_up(&[&[STALE, STALE, STALE, 0], there, there], &[]), "the host is there: three disks");
        // These cases look like a network partition.
        assert!(!given_up(&[away, away, there, there, there, there], &[]), "two hosts");
        assert!(!given_up(&[gone, away, there, there, there], &[1, 2, 3, 4]), "one after the other");
        assert!(!given_up(&[away, there], &[]), "half of the cluster");
        assert!(!given_up(&[away, away, there], &[]), "most of it");
        assert!(!given_up(&[away], &[]), "all of it");
    }

    #[test]
    fn write_off_limit_scales_with_cluster_size() {
        let limits = Limits::default();
        assert_eq!([6, 100, 1000, 0].map(|disks| limits.allowed(disks)), [2, 2, 20, 2]);
        assert_eq!([3, 99, 100, 0].map(|hosts| limits.allowed_hosts(hosts)), [1, 1, 2, 1]);
        let none = Limits { disks: 0, share_percent: 0, ..limits };
        assert!(!none.allow(&on_hosts(&[&[STALE; 2], &[0; 9]]), &ids([1, 2])), "people decide");
    }

    #[test]
    fn hosts_are_grouped_by_machine_and_failure_domain() {
        let info = |address: &str| eggs_proto::pb::BlockServiceInfo {
            address: address.to_owned(),
            ..Default::default()
        };
        let hosts = ["a.example:5003", "[fd00::1]:5003", ""].map(|address| Disk::of(&info(address)).host);
        assert_eq!(hosts, ["a.example", "[fd00::1]", ""]);
        assert_eq!(count_hosts(&on_hosts(&[&[0, 0], &[0]])), 2);
        assert_eq!(count_hosts(&disks(&[0, 0, 0])), 3, "of `eggsctl up`: nothing but a disk can fail alone");
    }

    proptest! {
        /// JA-4, for any sequence of disks going offline and coming back.
        #[test]
        fn disks_are_never_written_off_early_or_above_the_limit(
            looks in prop::collection::vec((prop::collection::vec(0u32..32, 9), 0u64..8, 0u64..3), 1..40),
            after in 1u64..20, max in 0u32..4, apart in 2u64..9, per_host in 1usize..5,
        ) {
            let mut watch = Watch::default();
            let mut away_since: BTreeMap<u64, u64> = BTreeMap::new();
            let mut now = 1;
            let limits = Limits { apart: Duration::from_secs(apart), ..limits(after, max) };
            for (flags, pause, given_up) in looks {
                now += pause;
                if pause >= apart {
                    away_since.clear();
                }
                let hosts: Vec<&[u32]> = flags.chunks(per_host).collect();
                let disks = on_hosts(&hosts);
                let gone = |id: &u64| disks.presence(BlockServiceId(*id)) == Presence::Gone;
                let given_up = ids((1..=9).filter(gone).take(given_up as usize));
                let verdict = watch.look(&disks, &given_up, &limits, Time(now * SECOND));
                for (id, disk) in disks.iter() {
                    let away = disk.presence() == Presence::Away && disk.flags & (STALE | LOST) != 0;
                    if away { away_since.entry(id.0).or_insert(now); } else { away_since.remove(&id.0); }
                }
                for id in verdict.give_up.iter().chain(&verdict.too_many) {
                    prop_assert!(now - away_since[&id.0] >= after);
                }
                let missing = away_since.len() + given_up.len();
                if !verdict.give_up.is_empty() && missing > max as usize {
                    // The limit may be exceeded only for one host plus a few disks, while most disks are
                    // online.
                    let silent = |flags: &&&[u32]| flags.iter().all(|flags| flags & (STALE | LOST) != 0);
                    let most = hosts.iter().filter(silent).map(|host| host.len()).max().unwrap_or(0);
                    prop_assert!(max > 0 && most > 1 && missing < most + max as usize, "{hosts:?}");
                    prop_assert!(2 * missing < 9 + given_up.len(), "{hosts:?}");
                }
            }
        }
    }
}
