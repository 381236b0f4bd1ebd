//! The pauses between the collector's requests.

use std::time::{Duration, Instant};

use eggs_janitor_core::collect::busy_percent;
use eggs_janitor_core::throttle::rest_after;
use eggs_proto::limits::DISK_RESERVE_SHARE;
use eggs_proto::{flags, pb};

use crate::context::Context;

/// The longest pause after a request, however long the request took.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Timers end a pause up to this much too late, which is as long as the pause after a short request.
const TIMER_LATE_MAX: Duration = Duration::from_millis(2);

pub(super) struct Pace<'a> {
    context: &'a Context,
    /// How much the last pause was too long. The next ones are shorter by this.
    rested: Duration,
}

impl<'a> Pace<'a> {
    pub fn new(context: &'a Context) -> Self {
        Pace { context, rested: Duration::ZERO }
    }

    pub fn is_nearly_full(&self) -> bool {
        is_nearly_full(&self.context.map.get())
    }

    /// Pauses after a request, so that clients have the shards most of the time. Nearly full disks make the pause
    /// shorter.
    pub async fn rest(&mut self, began: Instant) {
        let rest = rest_after(began.elapsed(), busy_percent(self.is_nearly_full())).min(PAUSE_MAX);
        let pause = rest.saturating_sub(self.rested);
        self.rested = self.rested.saturating_sub(rest);
        if !pause.is_zero() {
            let began = Instant::now();
            tokio::time::sleep(pause).await;
            self.rested = began.elapsed().saturating_sub(pause).min(TIMER_LATE_MAX);
        }
    }
}

/// Whether a class of disks has less free space than the reserve for blocks of lost disks, or a disk with metadata is almost full.
fn is_nearly_full(map: &pb::ClusterMapReply) -> bool {
    if map.stores.iter().any(|store| store.alive && store.full) {
        return true;
    }
    let mut classes = std::collections::BTreeMap::<u32, (u64, u64)>::new();
    for disk in map.block_services.iter().filter(|disk| flags::writable(disk.flags)) {
        let (available, capacity) = classes.entry(disk.storage_class).or_default();
        *available = available.saturating_add(disk.available_bytes);
        *capacity = capacity.saturating_add(disk.capacity_bytes);
    }
    classes.values().any(|(available, capacity)| *available < capacity / DISK_RESERVE_SHARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_of_disks_without_reserve_is_nearly_full() {
        let disk = |storage_class, available_bytes, flags| pb::BlockServiceInfo {
            storage_class,
            available_bytes,
            capacity_bytes: 1000,
            flags,
            ..Default::default()
        };
        let map = |disks: &[pb::BlockServiceInfo]| pb::ClusterMapReply {
            block_services: disks.to_vec(),
            ..Default::default()
        };
        assert!(!is_nearly_full(&map(&[disk(2, 10, 0), disk(2, 90, 0)])));
        assert!(is_nearly_full(&map(&[disk(2, 900, 0), disk(3, 49, 0)])));
        assert!(!is_nearly_full(&map(&[disk(2, 900, 0), disk(3, 0, flags::NO_WRITE)])));
    }
}
