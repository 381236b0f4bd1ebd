//! Decides whether a host is ready, meaning that it has caught up since it was last offline, so that the next
//! host may stop.
//!
//! A ready host stays ready whatever happens to other hosts. Otherwise one failure would make all hosts
//! unready, and an operator could not tell which host to wait for.

use std::time::Duration;

use eggs_proto::{flags, pb};
use eggs_shuckle_core::safety::Safety;

use super::{FreshCounts, Obstacle, exposure, is_fit, is_on, is_store_on, listening, missing, needed_disks};
use crate::view::{View, all_groups, wanted};

/// A host that is out of contact for this long has missed writes. The election of the registry's leader takes
/// much less time.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(15);
/// A wait for disks or files ends after this time without progress, because some files cannot be repaired.
/// This is twice the time after which the janitor begins to rebuild a lost disk.
pub(super) const STALL_MAX: Duration = Duration::from_secs(30 * 60);
/// Number of metadata stores on a host: one each for the registry, the shards and the coordinator.
const STORES: usize = 3;

/// Decides from successive cluster maps whether one host has caught up after being offline, and so is ready.
#[derive(Debug)]
pub struct Readiness {
    host: String,
    last_heard: Duration,
    state: ReadinessState,
}

#[derive(Debug)]
enum ReadinessState {
    CatchingUp {
        counts: FreshCounts,
        progress: CatchUpProgress,
    },
    /// The host is ready. `missing_disks` is the number of its unreadable disks that it has stopped waiting
    /// for.
    Ready {
        missing_disks: usize,
    },
}

/// The smallest amount of remaining rebuild and redistribution work seen so far, and when it last decreased.
#[derive(Debug)]
struct CatchUpProgress {
    to_rebuild: u64,
    to_spread: u64,
    at: Duration,
}

impl ReadinessState {
    fn catching_up(now: Duration) -> ReadinessState {
        let progress = CatchUpProgress { to_rebuild: u64::MAX, to_spread: u64::MAX, at: now };
        ReadinessState::CatchingUp { counts: FreshCounts::default(), progress }
    }
}

impl CatchUpProgress {
    fn has_stalled(&mut self, obstacle: &Obstacle, now: Duration) -> bool {
        let (least, left) = match obstacle {
            Obstacle::Disks { spans_left, .. } => (&mut self.to_rebuild, spans_left.unwrap_or(u64::MAX)),
            Obstacle::Exposed { spans, .. } => (&mut self.to_spread, *spans),
            Obstacle::Counting => (&mut self.to_spread, u64::MAX),
            // The host itself is behind, so this wait never times out.
            _ => {
                self.at = now;
                return false;
            }
        };
        if left < *least {
            *least = left;
            self.at = now;
        }
        now.saturating_sub(self.at) >= STALL_MAX
    }
}

impl Readiness {
    pub fn new(host: &str) -> Readiness {
        Readiness {
            host: host.to_owned(),
            last_heard: Duration::ZERO,
            state: ReadinessState::catching_up(Duration::ZERO),
        }
    }

    /// Returns why the host is not ready, or `None` if it is ready. `map` is `None` if the registry has not
    /// replied. `now` is the time since [`Readiness::new`].
    pub fn step(&mut self, map: Option<&pb::ClusterMapReply>, now: Duration) -> Option<Obstacle> {
        let map = map.filter(|map| is_heard(map, &self.host));
        // Check for a gap in contact before updating `last_heard`, because a process sees no cluster maps
        // while it is frozen.
        let was_away = now.saturating_sub(self.last_heard) >= SILENCE_MAX;
        if map.is_some() {
            self.last_heard = now;
        }
        let missing_now = map.filter(|map| !map.listening).map(|map| missing_disks(map, &self.host).len());
        if let ReadinessState::Ready { missing_disks } = &mut self.state {
            let missing_now = missing_now.unwrap_or(*missing_disks);
            if !was_away && missing_now <= *missing_disks {
                *missing_disks = missing_now;
                return None;
            }
            self.state = ReadinessState::catching_up(now);
        }
        let ReadinessState::CatchingUp { counts, progress } = &mut self.state else { return None };
        let obstacle = match map {
            Some(map) => counts.confirm(map, obstacle(map, &self.host)),
            None => Some(Obstacle::OutOfTouch),
        };
        let obstacle = obstacle.filter(|obstacle| !progress.has_stalled(obstacle, now));
        if obstacle.is_none() {
            self.state = ReadinessState::Ready { missing_disks: missing_now.unwrap_or(0) };
        }
        obstacle
    }
}

fn is_heard(map: &pb::ClusterMapReply, host: &str) -> bool {
    map.stores.iter().filter(|store| store.alive && store.host == host).count() >= STORES
}

fn obstacle(map: &pb::ClusterMapReply, host: &str) -> Option<Obstacle> {
    listening(map)
        .or_else(|| (map.groups.len() < all_groups().count()).then_some(Obstacle::NotCreated))
        .or_else(|| behind(map, host))
        .or_else(|| missing(map, &missing_disks(map, host)))
        .or_else(|| exposure(map, &Safety::of(map)))
}

/// Returns an obstacle to the readiness of `host` if replication groups rely on a replica on it that cannot
/// take over yet. A replica that is merely moving here from another host is not waited for.
fn behind(map: &pb::ClusterMapReply, host: &str) -> Option<Obstacle> {
    let view = View::new(map);
    let waits = |place: &&pb::GroupPlace| {
        let lacks_voters = place.voters.len() < wanted(place).len();
        let coming: &[u64] = if lacks_voters { wanted(place) } else { &[] };
        let mut members = place.voters.iter().chain(coming);
        members.any(|&store| is_store_on(&view, store, host) && !is_fit(&view, place, store))
    };
    let groups = map.groups.iter().filter(waits).count() as u64;
    (groups > 0).then(|| Obstacle::Replicas { groups, hosts: [host.to_owned()].into() })
}

fn missing_disks<'a>(map: &'a pb::ClusterMapReply, host: &str) -> Vec<&'a pb::BlockServiceInfo> {
    let mut disks = needed_disks(map);
    disks.retain(|disk| is_on(disk, host) && !flags::readable(disk.flags));
    disks
}
