//! Determines the collector's current effort, and the pauses between its requests.

use std::time::{Duration, Instant};

use eggs_janitor_core::effort::Effort;
use eggs_janitor_core::throttle::rest_after;
use eggs_proto::limits::DISK_RESERVE_SHARE;
use eggs_proto::{flags, pb};

use crate::context::JanitorContext;

/// The longest pause after a request, however long the request took.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The shortest pause that timers can provide.
const PAUSE_MIN: Duration = Duration::from_millis(1);

pub(super) fn effort(context: &JanitorContext) -> Effort {
    if is_nearly_full(&context.map.get()) {
        return Effort::MOST;
    }
    let interval = context.collect_interval();
    let now = context.now();
    let kept = context.momentum.lock().effort(interval, now);
    kept.max(context.lateness.lock().effort(interval, now))
}

/// Pauses after requests, so that the shards are free for clients for the rest of the time.
pub(super) async fn rest(effort: Effort, began: Instant) {
    let pause = rest_after(began.elapsed(), effort.busy_percent());
    if pause >= PAUSE_MIN {
        tokio::time::sleep(pause.min(PAUSE_MAX)).await;
    }
}

/// Whether a class of disks has less free space than the reserve for blocks of lost disks, or a disk with
/// metadata is almost full.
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
