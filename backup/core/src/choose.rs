//! Chooses the disks that store backups.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

pub use eggs_proto::backups::DISK_PLACES;
use eggs_proto::backups::takes_backups;
use eggs_proto::{BlockServiceId, backups, flags, pb};

/// For this long after a purge, the user is assumed to be waiting for it to free space, so backups may be
/// deleted to help.
const PURGE_COUNTS_FOR: Duration = Duration::from_secs(600);
/// Time after a purge during which the cluster's last backup is kept, so that the metadata stores can first
/// try to free enough space by themselves.
const LAST_BACKUP_GRACE: Duration = Duration::from_secs(60);
/// Minimum size of a backup that is deleted to free space. Deleting a smaller backup would free too little.
const WORTH_BYTES_MIN: u64 = 4 << 20;

/// Returns the disks that should store backups. As far as the cluster allows, the chosen disks share no
/// failure domain or device with each other, and no device with the metadata. Among equally good disks, the
/// `current` ones are preferred. The `failing` disks are chosen last.
pub fn disks(
    map: &pb::ClusterMapReply,
    current: &BTreeSet<BlockServiceId>,
    failing: &BTreeSet<BlockServiceId>,
) -> BTreeSet<BlockServiceId> {
    let of_metadata: BTreeSet<u64> = map.stores.iter().map(|store| store.device).collect();
    let mut chosen: Vec<&pb::BlockServiceInfo> = Vec::new();
    while chosen.len() < DISK_PLACES {
        let rank = |disk: &&pb::BlockServiceInfo| {
            let id = BlockServiceId(disk.id);
            let is_known = disk.device != 0;
            let shares_domain = chosen.iter().any(|other| other.failure_domain == disk.failure_domain);
            let shares_device = is_known && chosen.iter().any(|other| other.device == disk.device);
            let is_with_metadata = is_known && of_metadata.contains(&disk.device);
            let risk = (failing.contains(&id), shares_device, shares_domain, is_with_metadata);
            let cost = (!current.contains(&id), disk.backup_bytes == 0, Reverse(disk.available_bytes));
            (risk, cost, id)
        };
        let usable = map.block_services.iter().filter(|disk| takes_backups(disk));
        let left = usable.filter(|disk| chosen.iter().all(|other| other.id != disk.id));
        let Some(best) = left.min_by_key(rank) else { break };
        chosen.push(best);
    }
    chosen.iter().map(|disk| BlockServiceId(disk.id)).collect()
}

/// Returns the disks whose backups are no longer being updated. The blocks that those backups reference are
/// being erased, so the backups must not be restored.
pub fn abandoned(map: &pb::ClusterMapReply, chosen: &BTreeSet<BlockServiceId>) -> Vec<BlockServiceId> {
    let is_there =
        |disk: &&pb::BlockServiceInfo| disk.flags & (flags::STALE | flags::LOST) == 0 && !disk.read_only;
    let with_backups = map.block_services.iter().filter(is_there).filter(|disk| disk.backup_bytes > 0);
    with_backups.map(|disk| BlockServiceId(disk.id)).filter(|id| !chosen.contains(id)).collect()
}

/// Returns the disks whose backups prevent a purge from freeing space on a full metadata device. A backup
/// needs free space in order to shrink, so these backups must be deleted and started from scratch. The
/// cluster's last backup is deleted only if deleting the others has not helped. That is acceptable because a
/// failure of the metadata device would destroy that backup anyway.
pub fn blocking_purge(map: &pb::ClusterMapReply, since_purge: Duration) -> Vec<BlockServiceId> {
    let full = map.stores.iter().filter(|store| store.alive && store.full && store.device != 0);
    let full = full.map(|store| store.device).collect::<BTreeSet<_>>();
    let with_backups =
        map.block_services.iter().filter(|disk| disk.backup_bytes > 0 && flags::readable(disk.flags));
    let (mut beside, elsewhere): (Vec<_>, Vec<_>) =
        with_backups.partition(|disk| full.contains(&disk.device));
    let cut = |disk: &pb::BlockServiceInfo| {
        let place = backups::report(map)?.places.iter().find(|place| place.block_service == disk.id)?;
        Some(place.cut).filter(|&cut| cut != 0)
    };
    beside.sort_by_key(|disk| (cut(disk), disk.backup_bytes));
    if elsewhere.iter().all(|disk| cut(disk).is_none())
        && (beside.len() > 1 || since_purge < LAST_BACKUP_GRACE)
    {
        beside.pop();
    }
    beside.retain(|disk| disk.backup_bytes >= WORTH_BYTES_MIN && since_purge < PURGE_COUNTS_FOR);
    beside.iter().map(|disk| BlockServiceId(disk.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a cluster map from (failure domain, device) pairs, one per disk. The disks get the ids 1, 2,
    /// and so on. The metadata is on device 9.
    fn map(disks: &[(&str, u64)]) -> pb::ClusterMapReply {
        let info = |(id, &(domain, device)): (u64, &(&str, u64))| pb::BlockServiceInfo {
            id,
            failure_domain: domain.to_owned(),
            device,
            ..Default::default()
        };
        pb::ClusterMapReply {
            block_services: (1..).zip(disks).map(info).collect(),
            stores: vec![pb::StoreInfo { device: 9, ..Default::default() }],
            ..Default::default()
        }
    }

    fn ids(ids: &[u64]) -> BTreeSet<BlockServiceId> {
        ids.iter().copied().map(BlockServiceId).collect()
    }

    #[test]
    fn purge_on_full_device_deletes_backups_but_delays_the_last_one() {
        let going = |devices: &[u64], seconds| {
            let disk = |(id, &device)| pb::BlockServiceInfo {
                id,
                device,
                backup_bytes: id << 30,
                ..Default::default()
            };
            let places = vec![pb::BackupPlace { block_service: 3, cut: 1, ..Default::default() }];
            let backups = Some(pb::BackupReport { places, ..Default::default() });
            let map = pb::ClusterMapReply {
                janitor: Some(pb::JanitorInfo { alive: true, backups, ..Default::default() }),
                backup_settings: Some(pb::BackupSettings::default()),
                stores: vec![pb::StoreInfo { alive: true, full: true, device: 7, ..Default::default() }],
                block_services: (1..).zip(devices).map(disk).collect(),
                ..Default::default()
            };
            blocking_purge(&map, Duration::from_secs(seconds)).iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(going(&[7, 7, 7], 100), [1, 2]);
        assert_eq!(going(&[7, 8, 8], 5), [1]);
        assert!(going(&[7, 8], 5).is_empty(), "the other backup is not complete");
        assert_eq!(going(&[7], 100), [1]);
        assert!(going(&[7], 5).is_empty() && going(&[7, 7, 7], 5000).is_empty());
    }

    #[test]
    fn chosen_disks_avoid_shared_devices_and_failure_domains() {
        let chosen = |disks_of: &[(&str, u64)]| disks(&map(disks_of), &ids(&[1, 2]), &ids(&[]));
        assert_eq!(chosen(&[("a", 1), ("a", 2), ("b", 3), ("b", 4), ("c", 5)]), ids(&[1, 3, 5]));
        assert_eq!(chosen(&[("a", 1), ("b", 1), ("c", 2), ("d", 2), ("e", 3)]), ids(&[1, 3, 5]));
        assert_eq!(chosen(&[("a", 9), ("b", 1), ("c", 2), ("d", 3)]), ids(&[2, 3, 4]));
        assert_eq!(chosen(&[("a", 9), ("b", 9), ("c", 9), ("d", 9)]), ids(&[1, 2, 3]));
        assert_eq!(chosen(&[("a", 0)]), ids(&[1]));
    }

    #[test]
    fn chosen_disk_is_kept_until_it_fails_or_goes_offline() {
        let mut map = map(&[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5)]);
        let current = ids(&[3, 4, 5]);
        assert_eq!(disks(&map, &current, &ids(&[])), current);
        assert_eq!(disks(&map, &current, &ids(&[4])), ids(&[1, 3, 5]));
        map.block_services[1].backup_bytes = 100;
        assert_eq!(abandoned(&map, &current), [BlockServiceId(2)]);
        map.block_services[4].flags = flags::STALE;
        assert_eq!(disks(&map, &current, &ids(&[])), ids(&[2, 3, 4]));
    }
}
