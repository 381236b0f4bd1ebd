//! Tests the reported fault tolerance when disks and metadata share physical devices (RG-28).

use eggs_proto::flags::{BUCKET, LOST};

use super::safety::counts;
use super::*;
use crate::safety::Safety;

const SECOND: u64 = 1_000_000_000;
const NOW: u64 = 1000 * SECOND;
const EVERYTHING: &str = "disks and the metadata are on one device";

/// Builds a cluster whose replicas and disks are on these devices, with RS(4,2) spans. Disk `n` has the id
/// `n + 1`. If there is one replica, each disk is a failure domain. Otherwise the disks are assigned to the
/// hosts round-robin.
fn cluster(replicas: &[u64], disks: &[u64]) -> pb::ClusterMapReply {
    let hosts = replicas.len() as u64;
    let store = |(n, &device): (u64, &u64)| pb::StoreInfo {
        id: n + 1,
        host: format!("h{n}"),
        alive: true,
        device,
        ..Default::default()
    };
    let disk = |(n, &device): (u64, &u64)| pb::BlockServiceInfo {
        id: n + 1,
        host: format!("h{}", n % hosts),
        failure_domain: if hosts == 1 { format!("d{n}") } else { format!("h{}", n % hosts) },
        storage_class: 3,
        device,
        ..Default::default()
    };
    let counts = Some(counts(if hosts == 1 { &[] } else { &[2, 2, 2] }, &[]));
    pb::ClusterMapReply {
        replicas: hosts as u32,
        stores: (0..).zip(replicas).map(store).collect(),
        groups: vec![pb::GroupPlace { voters: (1..=hosts).collect(), ..Default::default() }],
        block_services: (0..).zip(disks).map(disk).collect(),
        spans: Some(pb::ClusterSpans { counts, ..Default::default() }),
        backup_settings: Some(pb::BackupSettings::default()),
        ..Default::default()
    }
}

/// Adds a backup in one location to `map`.
fn backed_up(mut map: pb::ClusterMapReply, block_service: u64, seconds_ago: u64) -> pb::ClusterMapReply {
    let cut = NOW - seconds_ago * SECOND;
    let places = vec![pb::BackupPlace { block_service, cut, complete_at: cut, ..Default::default() }];
    let backups = Some(pb::BackupReport { places, now: NOW, ..Default::default() });
    map.janitor = Some(pb::JanitorInfo { alive: true, backups, ..Default::default() });
    map
}

fn can_lose(map: &pb::ClusterMapReply) -> String {
    Safety::of(map).to_string()
}

#[test]
fn directories_on_one_device_are_lost_together() {
    let all = |disks| {
        format!(
            "all {disks} {EVERYTHING}: losing it loses everything; add a bucket, or a --disk on another device"
        )
    };
    let single = "the metadata has no spare replica";
    for (replicas, disks, said) in [
        (&[9][..], &[9; 8][..], format!("no host and no device; {}", all(8))),
        (&[9, 9, 9], &[9; 9], format!("any 1 host, but no device; {}", all(9))),
        (&[0], &[0; 8], format!("any 2 disks, but no host; {single}")),
        (&[9], &[1; 8], format!("no host and no device; 8 disks share one device; {single}")),
        (&[9], &[1, 1, 2, 2, 3, 3], format!("any 1 device, but no host; 2 disks share one device; {single}")),
        // Each host has one device, so each device holds two blocks of a span.
        (&[1, 2, 3], &[1, 2, 3, 1, 2, 3, 1, 2, 3], "any 1 host or 1 device; 3 disks share one device".into()),
        (&[7, 8, 9], &[1, 2, 3, 4, 5, 6], "any 1 host or 2 disks".into()),
        (
            &[8, 8, 9],
            &[1, 2, 3, 4, 5, 6],
            "any 1 host or 2 disks; replicas of the metadata share one device".into(),
        ),
    ] {
        let map = cluster(replicas, disks);
        assert_eq!(can_lose(&map), said);
        assert_eq!(
            Safety::of(&map).spare.unwrap().disks,
            Some(2),
            "the number of disks is as before: {said}"
        );
    }
}

#[test]
fn backup_counts_only_if_it_and_the_blocks_survive_the_metadata_device() {
    let restore = "if the metadata's device is lost, restore from the backup taken 4 s ago";
    let mut real = backed_up(cluster(&[9], &[1, 2, 3, 4, 5, 6]), 1, 4);
    assert_eq!(can_lose(&real), format!("any 2 disks, but no host; {restore}"));
    let three = backed_up(cluster(&[9, 9, 9], &[1, 2, 3, 4, 5, 6]), 1, 4);
    assert_eq!(can_lose(&three), format!("any 1 host or 2 disks; {restore}"));

    let has_way_back = |map: &pb::ClusterMapReply| Safety::of(map).devices.unwrap().restore.is_some();
    let on_first = |disks: &[u64]| has_way_back(&backed_up(cluster(&[9], disks), 1, 4));
    assert!(on_first(&[1, 2, 3, 4, 9, 9]));
    assert!(!on_first(&[1, 2, 3, 9, 9, 9]), "too many blocks are lost with the metadata");
    assert!(!on_first(&[9, 2, 3, 4, 5, 6]), "the backup is lost with the metadata");
    real.block_services[0].flags = LOST;
    assert!(!has_way_back(&real), "its disk is lost");

    let mut laptop = cluster(&[9], &[9; 8]);
    let bucket =
        pb::BlockServiceInfo { id: 50, flags: BUCKET, path: "s3://b/p".into(), ..Default::default() };
    laptop.block_services.push(bucket);
    let bucket = Some(pb::BackupBucket { block_service: 50, ..Default::default() });
    laptop.backup_settings = Some(pb::BackupSettings { bucket, ..Default::default() });
    let all = format!("no host and no device; all 8 {EVERYTHING}");
    assert_eq!(
        can_lose(&laptop),
        format!("{all}: losing it loses everything until the backup in s3://b/p is complete")
    );
    assert_eq!(
        can_lose(&backed_up(laptop, 50, 360)),
        format!("{all}: if it is lost, restore from the backup taken 6 min ago in s3://b/p")
    );
}

#[test]
fn mapping_of_disks_to_physical_drives_is_kept_while_disks_are_missing() {
    let mut registry = TestRegistry::counting();
    // Returns the drives of disks 1 to 3. Device 0 means that the disk is missing.
    let mut start = |boot: u64, devices: [u64; 3]| {
        let disk = |(id, device): (u64, u64)| {
            let device = if device == 0 { 0 } else { boot << 32 | device };
            pb::BlockServiceReport { failure_domain: "a".to_owned(), device, ..report(id) }
        };
        registry.ok(&disks("a:1", (1..).zip(devices).map(disk).collect()));
        registry.map().block_services[..3].iter().map(pb::BlockServiceInfo::drive).collect::<Vec<_>>()
    };
    assert_eq!(start(1, [5, 5, 5]), [1, 2, 3], "on one device, each directory counts");
    assert_eq!(start(2, [6, 0, 6]), [1, 2, 3]);
    assert_eq!(start(2, [6, 6, 7]), [1, 1, 3]);
    assert_eq!(start(3, [7, 7, 0]), [1, 1, 3]);
    assert_eq!(start(4, [0, 8, 9]), [1, 1, 3]);
}
