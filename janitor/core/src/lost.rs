//! When disks that are away are given up (JA-4).
//!
//! What is away at once is counted by its causes: one broken drive is one, and so is a host that is away with
//! all of its disks. More causes at once than [`Limits`] allow look like a network that was cut, and then
//! nothing is given up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::STALE_AFTER;
use eggs_proto::{BlockServiceId, Time, flags, pb};

use crate::disks::{Disk, Disks, Presence};

/// How much the janitor may give up by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// A disk that was away for this long is given up. None: people do that.
    pub after: Option<Duration>,
    /// This many disks at once, …
    pub disks: u32,
    /// … or, in a large cluster, this share of all its disks, and of its hosts, in percent, if that is more.
    pub share_percent: u32,
    /// Looks this far apart say nothing of the time between.
    pub apart: Duration,
}

impl Default for Limits {
    /// Longer than a machine takes to restart and an operator to notice; so few that a cut network loses
    /// nothing. A disk that is heard of is not missed for `STALE_AFTER`: closer looks see every return.
    fn default() -> Limits {
        let after = Some(Duration::from_secs(15 * 60));
        Limits { after, disks: 2, share_percent: 2, apart: STALE_AFTER }
    }
}

impl Limits {
    /// Disks that may be given up, and not be empty yet, in a cluster of `disks`.
    pub fn allowed(&self, disks: usize) -> usize {
        self.share(disks).max(self.disks as usize)
    }

    /// Hosts that may be given up with all of their disks, in a cluster of `hosts`.
    pub fn allowed_hosts(&self, hosts: usize) -> usize {
        self.share(hosts).max(1)
    }

    fn share(&self, all: usize) -> usize {
        all.saturating_mul(self.share_percent.min(100) as usize) / 100
    }

    /// Whether `missing` may be given up together: the disks that are away, and those that were given up and
    /// have blocks still.
    fn allow(&self, disks: &Disks, missing: &BTreeSet<BlockServiceId>) -> bool {
        let allowed = self.allowed(disks.len());
        if missing.iter().map(|id| disks.drive(id.0)).collect::<BTreeSet<_>>().len() <= allowed {
            return true;
        }
        let hosts = hosts(disks, missing);
        let whole = hosts.values().filter(|host| host.is_away()).count();
        let causes: usize = hosts.values().map(|host| if host.is_away() { 1 } else { host.missing }).sum();
        let there: usize = hosts.values().map(|host| host.there).sum();
        // Where most disks are away it is more likely the janitor that is cut off.
        causes <= allowed && whole <= self.allowed_hosts(hosts.len()) && missing.len() < there
    }
}

/// The disks of one host, counted.
#[derive(Debug, Default)]
struct HostDisks {
    missing: usize,
    there: usize,
}

impl HostDisks {
    /// All of it, not just its only disk.
    fn is_away(&self) -> bool {
        self.there == 0 && self.missing > 1
    }
}

/// By failure domain and machine: disks of a rack are on several machines, and each disk of a machine may be
/// a domain.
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

/// How many hosts have disks.
pub fn count_hosts(disks: &Disks) -> usize {
    hosts(disks, &BTreeSet::new()).len()
}

/// What is to be done about disks that are away.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// To be given up now.
    pub give_up: Vec<BlockServiceId>,
    /// Away for long enough, but more than may be given up: people have to say.
    pub too_many: Vec<BlockServiceId>,
    /// For all that are away: when they will be given up, or why not.
    pub outlooks: Vec<pb::RepairOutlook>,
}

/// Since when disks are away, as far as this watch has seen: it begins anew with every start of the janitor.
#[derive(Debug, Default)]
pub struct Watch {
    since: BTreeMap<BlockServiceId, Time>,
    looked: Option<Time>,
}

/// A disk that may be lost. NO_READ without more is what people want: it is no sign of a loss. Neither is a
/// bucket that is away.
pub fn silent(disk: &Disk) -> bool {
    disk.presence() == Presence::Away && !disk.is_heard_of() && !flags::is_bucket(disk.flags)
}

impl Watch {
    /// Makes sure that a disk has at least this much time `left`, or all of its time if that is less.
    pub(crate) fn leave_time(&mut self, id: BlockServiceId, left: Duration, limits: &Limits, now: Time) {
        let passed_max = limits.after.unwrap_or_default().saturating_sub(left);
        self.since.entry(id).and_modify(|since| *since = now.saturating_sub(passed_max).max(*since));
    }

    /// Looks at the disks as they are at `now`, of a clock that is never set. `given_up`: disks that are gone
    /// and have blocks still; they count.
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
        // Those that wait count too: of a network that was cut, some disks are always the first to be missed.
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

    /// Each in a domain of its own, at one machine.
    fn disks(flags: &[u32]) -> Disks {
        let disk = |id: u64, flags| (BlockServiceId(id), disk(&id.to_string(), flags));
        (1u64..).zip(flags).map(|(id, &flags)| disk(id, flags)).collect()
    }

    /// Disks with these flags on each host, numbered through.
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
    fn a_disk_is_given_up_when_its_time_is_over_and_not_when_it_came_back() {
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
    fn what_nobody_saw_is_not_held_against_a_disk() {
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
    fn when_too_many_are_away_none_is_given_up() {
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
    fn every_disk_that_is_away_has_an_outlook() {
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

    /// Whether what is away in these hosts for long is given up.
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
    fn a_host_that_is_away_counts_as_one_whatever_its_disks() {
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
        // What a network that was cut looks like.
        assert!(!given_up(&[away, away, there, there, there, there], &[]), "two hosts");
        assert!(!given_up(&[gone, away, there, there, there], &[1, 2, 3, 4]), "one after the other");
        assert!(!given_up(&[away, there], &[]), "half of the cluster");
        assert!(!given_up(&[away, away, there], &[]), "most of it");
        assert!(!given_up(&[away], &[]), "all of it");
    }

    #[test]
    fn a_large_cluster_may_lose_a_share() {
        let limits = Limits::default();
        assert_eq!([6, 100, 1000, 0].map(|disks| limits.allowed(disks)), [2, 2, 20, 2]);
        assert_eq!([3, 99, 100, 0].map(|hosts| limits.allowed_hosts(hosts)), [1, 1, 2, 1]);
        let none = Limits { disks: 0, share_percent: 0, ..limits };
        assert!(!none.allow(&on_hosts(&[&[STALE; 2], &[0; 9]]), &ids([1, 2])), "people decide");
    }

    #[test]
    fn a_host_is_a_machine_of_a_failure_domain() {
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
        /// JA-4, whatever comes and goes.
        #[test]
        fn never_too_soon_nor_too_many(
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
                    // Then it is one host and little else, and most disks are there.
                    let silent = |flags: &&&[u32]| flags.iter().all(|flags| flags & (STALE | LOST) != 0);
                    let most = hosts.iter().filter(silent).map(|host| host.len()).max().unwrap_or(0);
                    prop_assert!(max > 0 && most > 1 && missing < most + max as usize, "{hosts:?}");
                    prop_assert!(2 * missing < 9 + given_up.len(), "{hosts:?}");
                }
            }
        }
    }
}
