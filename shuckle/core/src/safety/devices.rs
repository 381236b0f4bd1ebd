//! Determines what is lost together with a physical device. Several disks may be directories on one device,
//! and the metadata may be there too.
//!
//! A disk or store that reports no device counts as a separate device.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::text::duration;
use eggs_proto::{flags, pb};

use super::blocks_on;
use crate::backups::{BackupLocationStatus, BackupSummary};

/// The physical devices of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Devices {
    /// Number of devices with blocks that may fail at the same time. `None` if no file has blocks.
    pub spare: Option<u32>,
    /// Number of devices that the metadata can lose without needing a restore.
    pub metadata_spare: u32,
    /// The largest number of disks that share one device.
    pub disks_max: usize,
    /// Whether one device holds all disks and all metadata.
    pub has_everything: bool,
    /// The backup to restore from if the metadata is lost with one device. `None` if there is no such backup,
    /// or if the metadata has replicas on other devices.
    pub restore: Option<RecoveryBackup>,
    /// The metadata has only one replica.
    pub(super) is_single: bool,
    /// A bucket that should have backups, and has no complete one yet.
    unfinished_bucket: Option<String>,
}

/// A backup that survives the loss of the metadata's device, along with the blocks that it references.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryBackup {
    pub age: Duration,
    /// The bucket that holds the backup, or `None` if it is on a disk.
    pub bucket: Option<String>,
}

/// The disks of one device.
type Device<'a> = Vec<&'a pb::BlockServiceInfo>;

impl Devices {
    /// Groups the disks by device. `disks` are the disks that may have blocks and are not missing. `shapes`
    /// have their parity reduced by the missing disks.
    pub(super) fn of(
        map: &pb::ClusterMapReply,
        disks: &[&pb::BlockServiceInfo],
        shapes: &[pb::Shape],
    ) -> Devices {
        let mut devices: BTreeMap<Result<u64, u64>, Device<'_>> = BTreeMap::new();
        for &disk in disks {
            let device = if disk.device == 0 { Err(disk.id) } else { Ok(disk.device) };
            devices.entry(device).or_default().push(disk);
        }
        let stores = map.stores.iter().filter(|store| store.alive || store.device != 0);
        let of_metadata = stores.map(|store| store.device).collect::<BTreeSet<_>>();
        let is_in_one = of_metadata.len() == 1 && !of_metadata.contains(&0);
        let is_single = map.replicas == 1;
        let beside_metadata = || of_metadata.iter().filter_map(|&device| devices.get(&Ok(device)));
        let has_blocks_left =
            beside_metadata().all(|device| shapes.iter().all(|shape| spare(shape, [device]).is_none()));
        let is_elsewhere =
            |disk: &pb::BlockServiceInfo| disk.device != 0 && !of_metadata.contains(&disk.device);
        let mut others = map.block_services.iter().filter(|disk| !flags::is_bucket(disk.flags));
        let backups = BackupSummary::of(map);
        let bucket = backups.as_ref().and_then(BackupSummary::bucket);
        let outlives = |place: &&BackupLocationStatus| {
            has_blocks_left && disks.iter().any(|disk| disk.id == place.id.0 && is_elsewhere(disk))
        };
        let on_disk = backups
            .iter()
            .flat_map(BackupSummary::disks)
            .filter(outlives)
            .filter_map(|place| place.age)
            .min();
        let in_bucket =
            || Some(RecoveryBackup { age: bucket?.contents_age?, bucket: Some(bucket?.path.clone()) });
        let restore = on_disk.map(|age| RecoveryBackup { age, bucket: None }).or_else(in_bucket);
        let spare_of =
            |shape: &pb::Shape| spare(shape, devices.values()).unwrap_or(u32::MAX).min(shape.spare_disks());
        Devices {
            spare: shapes.iter().map(spare_of).min(),
            metadata_spare: metadata_spare(map),
            disks_max: devices.values().map(Vec::len).max().unwrap_or(0),
            has_everything: is_in_one
                && devices.len() == 1
                && beside_metadata().count() == 1
                && !others.any(is_elsewhere),
            restore: restore.filter(|_| is_single || is_in_one),
            is_single,
            unfinished_bucket: bucket
                .filter(|place| place.contents_age.is_none())
                .map(|place| place.path.clone()),
        }
    }

    /// Returns a human-readable description of the consequence of losing the metadata's device, if everything
    /// would be lost or a backup could be restored.
    pub fn outcome(&self) -> Option<String> {
        let restore = self.restore.as_ref().map(|RecoveryBackup { age, bucket }| {
            let place = bucket.as_ref().map(|bucket| format!(" in {bucket}")).unwrap_or_default();
            format!("restore from the backup taken {} ago{place}", duration(age.as_secs()))
        });
        if !self.has_everything {
            return restore.map(|restore| format!("if the metadata's device is lost, {restore}"));
        }
        let disks = match self.disks_max {
            1 => "the only disk".to_owned(),
            disks => format!("all {disks} disks"),
        };
        let then = match (restore, &self.unfinished_bucket) {
            (Some(restore), _) => format!("if it is lost, {restore}"),
            (None, Some(bucket)) => {
                format!("losing it loses everything until the backup in {bucket} is complete")
            }
            (None, None) => {
                "losing it loses everything; add a bucket, or a --disk on another device".to_owned()
            }
        };
        Some(format!("{disks} and the metadata are on one device: {then}"))
    }
}

/// Returns how many arbitrary devices among `devices` a span of this shape can lose, or `None` if it survives
/// the loss of all of them.
fn spare<'a>(shape: &pb::Shape, devices: impl IntoIterator<Item = &'a Device<'a>>) -> Option<u32> {
    let [mut domains, mut drives, mut disks] = [const { Vec::new() }; 3];
    for device in devices {
        let of_pool = || device.iter().filter(|disk| shape.pool().has(disk.storage_class));
        domains.push(of_pool().map(|disk| &disk.failure_domain).collect::<BTreeSet<_>>().len());
        drives.push(of_pool().map(|disk| disk.drive()).collect::<BTreeSet<_>>().len());
        disks.push(of_pool().count());
    }
    let mut sizes = [domains, drives, disks];
    sizes.iter_mut().for_each(|sizes| sizes.sort_unstable_by(|a, b| b.cmp(a)));
    let mut lost = [0; 3];
    for (survived, device) in (0..).zip(0..sizes[0].len()) {
        lost.iter_mut().zip(&sizes).for_each(|(lost, sizes)| *lost += sizes[device]);
        if blocks_on(shape, lost) > shape.parity {
            return Some(survived);
        }
    }
    None
}

/// Returns how many devices can fail while every group keeps a majority of its voters.
fn metadata_spare(map: &pb::ClusterMapReply) -> u32 {
    let alive = map.stores.iter().filter(|store| store.alive && store.unchecked == 0);
    let devices: BTreeMap<u64, Result<u64, u64>> = alive
        .map(|store| (store.id, if store.device == 0 { Err(store.id) } else { Ok(store.device) }))
        .collect();
    let spare = |place: &pb::GroupPlace| {
        let mut on_device: BTreeMap<_, usize> = BTreeMap::new();
        for device in place.voters.iter().filter_map(|voter| devices.get(voter)) {
            *on_device.entry(device).or_default() += 1;
        }
        super::spare_places(place, on_device.into_values())
    };
    map.groups.iter().map(spare).min().unwrap_or(0)
}
