//! Snapshots, clones, and read-only claims of snapshots.

use eggs_csi::controller::call;
use eggs_csi::grpc::Code;
use eggs_csi::pb::volume_capability::access_mode::Mode;
use eggs_csi::{pb, volume};
use eggs_tests::{bytes, stored_blocks};

use super::{Driver, MIB, claim_from, deletion_of_snapshot, snapshot_of};

const LARGE_BYTES: usize = 4 << 20;

fn stored_bytes(driver: &Driver) -> u64 {
    let disks = std::fs::read_dir(driver.up.data().join("disks")).unwrap();
    disks.flat_map(|disk| stored_blocks(&disk.unwrap().path())).map(|block| u64::from(block.size)).sum()
}

/// Reads a file as the volume's node would, using the volume's login and the path and instant from its
/// context.
fn read(driver: &Driver, volume: &pb::Volume, file: &str) -> Vec<u8> {
    let source = volume::VolumeMountSource::of(&volume.volume_id, &volume.volume_context).unwrap();
    let at = source.at.map(|at| format!("--at {at}")).unwrap_or_default();
    driver.user_of(volume).ok(&format!("cat {at} {}/{file}", source.path)).stdout
}

fn snapshot_names(driver: &Driver) -> Vec<String> {
    let snapshots = driver.runtime.block_on(driver.client.snapshots()).unwrap();
    snapshots.into_iter().map(|snapshot| snapshot.name).collect()
}

#[test]
fn copies_share_data_and_snapshots_outlive_their_volume() {
    let mut driver = Driver::start();
    let large = bytes(LARGE_BYTES, 1);
    let a = driver.create("a", 8 * MIB);
    driver.put("/volumes/a/below/large", &large);
    driver.put("/volumes/a/small", b"before");
    let made: pb::CreateSnapshotResponse =
        driver.thrice(call::CREATE_SNAPSHOT, &snapshot_of("s", "volume:a"));
    let snapshot = made.snapshot.unwrap();
    assert_eq!((snapshot.size_bytes, snapshot.ready_to_use), (8 * MIB, true));
    let listed: pb::ListSnapshotsResponse =
        driver.thrice(call::LIST_SNAPSHOTS, &pb::ListSnapshotsRequest::default());
    assert_eq!(listed.entries.into_iter().map(|entry| entry.snapshot).collect::<Vec<_>>(), [Some(snapshot)]);
    driver.up.ctl().ok("rm /volumes/a/small");
    driver.put("/volumes/a/small", b"after");

    let before = stored_bytes(&driver);
    let mut create = |name, id, mode| {
        let made: pb::CreateVolumeResponse = driver.thrice(call::CREATE_VOLUME, &claim_from(name, id, mode));
        made.volume.unwrap()
    };
    let clone = create("clone", "volume:a", Mode::MultiNodeMultiWriter);
    let view = create("view", "snapshot:s", Mode::MultiNodeReaderOnly);
    assert_eq!(clone.capacity_bytes, 8 * MIB);
    assert_eq!(read(&driver, &clone, "small"), b"after");
    assert_eq!(driver.up.ctl().names("/volumes"), ["a", "clone"], "a view is no copy");
    driver.user_of(&clone).ok("touch /volumes/clone/own");
    driver.user_of(&clone).refused("cat /volumes/a/small", &["permission denied"]);
    driver.user_of(&view).refused("touch /volumes/a/other", &["permission denied"]);
    let other = driver.call::<()>(call::CREATE_SNAPSHOT, &snapshot_of("s", "volume:clone"));
    assert_eq!(other.unwrap_err().code(), Code::AlreadyExists);

    driver.delete(&a.volume_id).unwrap();
    driver.until_records(&["snapshot:s", "volume:clone", "volume:view"]);
    let restore = |name, mode| driver.try_create(&claim_from(name, "snapshot:s", mode)).unwrap();
    let restored = restore("restored", Mode::SingleNodeWriter);
    let read_only = restore("read-only", Mode::MultiNodeReaderOnly);
    let same_name = restore("a", Mode::SingleNodeWriter);
    let added = stored_bytes(&driver) - before;
    assert!(before >= LARGE_BYTES as u64 && added < before / 100, "{added} bytes beside {before}");

    let _: pb::DeleteSnapshotResponse =
        driver.thrice(call::DELETE_SNAPSHOT, &deletion_of_snapshot("snapshot:s"));
    let late = driver.try_create(&claim_from("late", "snapshot:s", Mode::SingleNodeWriter));
    assert_eq!(late.unwrap_err().code(), Code::NotFound);
    assert!(read(&driver, &clone, "below/large") == large);
    for volume in [&view, &restored, &read_only, &same_name] {
        assert_eq!(read(&driver, volume, "small"), b"before", "{volume:?}");
        assert!(read(&driver, volume, "below/large") == large, "{volume:?}");
    }
    assert_eq!(snapshot_names(&driver), ["csi-s"], "the view keeps its snapshot");
    driver.delete(&view.volume_id).unwrap();
    driver.until_records(&["volume:a", "volume:clone", "volume:read-only", "volume:restored"]);
    assert!(snapshot_names(&driver).is_empty());

    assert_existing_directory_can_be_a_source(&driver);
    driver.stop();
}

fn assert_existing_directory_can_be_a_source(driver: &Driver) {
    driver.put("/data/models/weights", b"existing");
    let snapshot = driver.snapshot("models", "/data/models");
    for (name, id) in [("of-path", "/data/models"), ("of-snapshot", snapshot.as_str())] {
        let copy = driver.try_create(&claim_from(name, id, Mode::MultiNodeReaderOnly)).unwrap();
        assert_eq!(read(driver, &copy, "weights"), b"existing");
    }
    let grants = driver.runtime.block_on(driver.client.grants(None)).unwrap();
    assert!(grants.iter().all(|grant| grant.path.starts_with(b"/volumes/")), "{grants:?}");
}
