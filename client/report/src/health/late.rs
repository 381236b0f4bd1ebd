//! Lets a health check tell late heartbeats from missing ones, on a cluster that is short of CPU.
//!
//! In such a cluster, nearly every map lists some daemon as offline, although all of them keep reporting. A
//! daemon that has reported since the check began was working during the check, which is all that a check can
//! ever know. A daemon that has not reported since then always stays offline here.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::STALE_AFTER;
use eggs_proto::spread::disks_hash;
use eggs_proto::{Time, flags, pb};

/// The leaders and span counts that the cluster maps have shown since a health check began.
#[derive(Debug)]
pub(super) struct RecentReports {
    /// When the check began, by the registry's clock.
    since: Time,
    /// The last row of each group that had a leader during the check. The map omits the leader while its
    /// heartbeat is late, and during the elections that late messages cause.
    led: BTreeMap<u32, pb::GroupPlace>,
    /// The last span counts that were made during the check, by the hash of the disks that they refer to.
    counted: Option<(u64, pb::ClusterSpans)>,
}

impl RecentReports {
    pub(super) fn new(since: Time) -> RecentReports {
        RecentReports { since, led: BTreeMap::new(), counted: None }
    }

    /// Returns whether a heartbeat is late, and no daemon has been silent for longer than `delay` explains.
    /// If so, an unhealthy `map` does not decide the check yet.
    pub(super) fn awaits_heartbeat(&self, map: &pb::ClusterMapReply, delay: Duration) -> bool {
        let stores = map.stores.iter().filter(|store| !store.alive && store.replicas > 0);
        let disks = map.block_services.iter().filter(|disk| disk.flags == flags::STALE);
        let janitor = map.janitor.iter().filter(|janitor| !janitor.alive);
        let groups = map.groups.iter().filter(|place| !place.alive);
        let silent = stores
            .map(|store| store.last_seen)
            .chain(disks.map(|disk| disk.last_seen))
            .chain(groups.map(|place| place.last_seen))
            .chain(janitor.map(|janitor| janitor.last_seen));
        // A new leader of the registry does not know when a daemon has last reported.
        let oldest = silent.map(|last_seen| if last_seen == 0 { self.since } else { Time(last_seen) }).min();
        oldest.is_some_and(|oldest| Time(map.now).since(oldest) < STALE_AFTER.saturating_add(delay))
    }

    /// Records `map`, and returns a copy in which daemons are online if they have reported during the check,
    /// and their next heartbeat is late by less than `delay`.
    pub(super) fn complete(&mut self, map: &pb::ClusterMapReply, delay: Duration) -> pb::ClusterMapReply {
        let since = self.since;
        let is_only_late = |last_seen: u64| {
            let silence = Time(map.now).since(Time(last_seen));
            last_seen >= since.0 && (STALE_AFTER..STALE_AFTER.saturating_add(delay)).contains(&silence)
        };
        let mut completed = map.clone();
        for store in &mut completed.stores {
            store.alive |= is_only_late(store.last_seen);
        }
        for disk in &mut completed.block_services {
            if disk.problem.is_empty() && is_only_late(disk.last_seen) {
                disk.flags &= !flags::STALE;
            }
        }
        if let Some(janitor) = &mut completed.janitor {
            janitor.alive |= is_only_late(janitor.last_seen);
        }
        self.complete_groups(&mut completed.groups, Time(map.now), delay);
        self.complete_spans(&mut completed, disks_hash(&map.block_services));
        completed
    }

    fn complete_groups(&mut self, groups: &mut [pb::GroupPlace], now: Time, delay: Duration) {
        for place in groups {
            if place.alive {
                if place.last_seen >= self.since.0 {
                    self.led.insert(place.group, place.clone());
                }
            } else if let Some(led) = self.led.get(&place.group)
                && now.since(Time(led.last_seen)) < STALE_AFTER.saturating_add(delay)
            {
                place.clone_from(led);
            }
        }
    }

    /// Keeps the span counts while disks are late. The registry discards counts whenever its list of working
    /// disks differs from a shard's. `listed_disks` is the hash of the disks as the registry has listed them.
    fn complete_spans(&mut self, completed: &mut pb::ClusterMapReply, listed_disks: u64) {
        let Some(spans) = &mut completed.spans else { return };
        let disks = disks_hash(&completed.block_services);
        if disks == listed_disks && spans.counted_at >= self.since.0 {
            // Every shard has counted, so shards are unknown only if they have no leader, as the groups show.
            self.counted = Some((disks, pb::ClusterSpans { shards_unknown: 0, ..spans.clone() }));
        }
        match &self.counted {
            Some((counted_disks, counted)) if *counted_disks == disks => spans.clone_from(counted),
            // These counts are from shards that avoid the late disks.
            _ if disks != listed_disks => spans.counted_at = 0,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const SINCE: Time = Time(100 * SECOND);
    const DELAY: Duration = Duration::from_secs(20);

    /// Returns the registry's map at the second `now`, if all daemons have last reported at the second `seen`.
    fn map_at(now: u64, seen: u64) -> pb::ClusterMapReply {
        let alive = now - seen < STALE_AFTER.as_secs();
        let last_seen = seen * SECOND;
        let mut map = eggs_report_fixture::map();
        map.now = now * SECOND;
        for store in &mut map.stores {
            store.alive = alive;
            store.last_seen = last_seen;
        }
        for place in &mut map.groups {
            place.alive = alive;
            place.last_seen = last_seen;
            place.leader *= u64::from(alive);
        }
        for disk in &mut map.block_services {
            disk.flags = if alive { 0 } else { flags::STALE };
            disk.last_seen = last_seen;
        }
        map.janitor = Some(pb::JanitorInfo { alive, last_seen, ..Default::default() });
        let counted_at = if alive { last_seen } else { 0 };
        map.spans = Some(pb::ClusterSpans { counted_at, ..Default::default() });
        map
    }

    fn after_report_at(seen: u64) -> RecentReports {
        let mut reports = RecentReports::new(SINCE);
        let map = map_at(seen + 1, seen);
        assert_eq!(reports.complete(&map, DELAY), map);
        reports
    }

    #[test]
    fn daemons_that_reported_during_the_check_are_online_while_they_are_late() {
        let completed = after_report_at(101).complete(&map_at(110, 101), DELAY);
        assert_eq!(completed, pb::ClusterMapReply { now: 110 * SECOND, ..map_at(102, 101) });
    }

    #[test]
    fn other_silent_daemons_stay_offline() {
        // The report is from before the check, is too old, or the cluster is not slow.
        for (now, seen, delay) in [(110, 99, DELAY), (126, 101, DELAY), (110, 101, Duration::ZERO)] {
            let map = map_at(now, seen);
            assert_eq!(after_report_at(seen).complete(&map, delay), map);
        }
    }

    #[test]
    fn reported_problems_are_kept() {
        let mut map = map_at(110, 101);
        map.block_services[0].problem = "input/output error".to_owned();
        let completed = after_report_at(101).complete(&map, DELAY);
        assert_eq!(completed.block_services[0], map.block_services[0]);
        assert_eq!(completed.spans, map.spans);
    }

    #[test]
    fn elections_may_last_as_long_as_heartbeats_may_be_late() {
        for (now, is_tolerated) in [(103, true), (126, false)] {
            let mut map = map_at(now, now);
            map.groups[0] = pb::GroupPlace { alive: false, leader: 0, ..map_at(now, 101).groups.remove(0) };
            let mut reports = after_report_at(101);
            assert_eq!(reports.awaits_heartbeat(&map, DELAY), is_tolerated);
            assert_eq!(reports.complete(&map, DELAY).groups[0].alive, is_tolerated);
        }
    }

    #[test]
    fn counts_of_shards_that_avoid_late_disks_are_not_current() {
        let mut map = map_at(110, 101);
        map.spans = map_at(102, 101).spans;
        let completed = RecentReports::new(SINCE).complete(&map, DELAY);
        assert_eq!(completed.spans.unwrap().counted_at, 0);
    }

    #[test]
    fn check_waits_for_late_daemons_unless_another_is_down() {
        let reports = RecentReports::new(SINCE);
        assert!(!reports.awaits_heartbeat(&map_at(100, 99), DELAY));
        let mut map = map_at(100, 90);
        assert!(reports.awaits_heartbeat(&map, DELAY));
        assert!(!reports.awaits_heartbeat(&map, Duration::ZERO));
        map.block_services[0].last_seen = 75 * SECOND;
        assert!(!reports.awaits_heartbeat(&map, DELAY));
    }
}
