//! Tests of a restored cluster taking over disks (BK-5).

use std::fs;
use std::path::Path;

use crate::backups::{ask, name, put};
use crate::registration::{FakeShuckle, Running, command, refused};
use crate::support::*;
use eggs_backup_core::{BackupStorage as _, PlaceError};
use eggs_blockd::offline::{OfflineDisk, OfflineError, Peeked, peek};
use eggs_blockd::{Config, DiskOwner, Service, known_cluster};
use eggs_daemon::Secret;
use eggs_proto::{ClusterId, flags, pb};

fn restored(restores: u32) -> DiskOwner {
    DiskOwner { cluster: ClusterId([100 + restores as u8; 16]), restores }
}

fn owner_of(path: &Path) -> DiskOwner {
    peek(path).unwrap().owner
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_reads_a_disk_and_takes_it_from_the_old_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    assert_eq!(OfflineDisk::open(path).unwrap_err(), OfflineError::NotADisk);
    let daemon = Daemon::start(vec![disk(path)]).await;
    let formatted = identity(path);
    let bytes = contents(1, 5000);
    daemon.write(write(&formatted, block(1), &bytes)).await.unwrap();
    assert!(!peek(path).unwrap().has_backup);
    ask(&daemon, put(&name(1), &bytes)).await.unwrap();
    assert_eq!(
        peek(path),
        Some(Peeked { formatted_by: CLUSTER, owner: DiskOwner::first(CLUSTER), has_backup: true })
    );
    assert_eq!(OfflineDisk::open(path).unwrap_err(), OfflineError::InUse);
    daemon.stop().await;

    let offline = open_when_free(path);
    assert_eq!(offline.list().await, Ok(vec![name(1)]));
    assert_eq!(offline.get(&name(1)).await, Ok(bytes.clone()));
    assert_eq!(offline.get(&name(2)).await, Err(PlaceError::Missing));
    // Simulate restores that were killed and repeated. One was killed while writing the identity.
    fs::write(path.join("identity.new"), "half").unwrap();
    for restores in [1, 1, 2] {
        offline.take_over(restored(restores)).unwrap();
        assert_eq!((offline.owner(), owner_of(path)), (restored(restores), restored(restores)));
    }
    for earlier in [restored(1), DiskOwner { restores: 2, ..restored(1) }, DiskOwner::first(CLUSTER)] {
        assert!(matches!(offline.take_over(earlier), Err(OfflineError::TakenOver(_))), "{earlier:?}");
    }
    assert_eq!((offline.service(), offline.formatted_by()), (formatted.service, CLUSTER));
    drop(offline);

    let beside = tempfile::tempdir().unwrap();
    let disks = vec![disk(path), disk(beside.path().join("new"))];
    let old = Service::open_or_wait(Config { cluster: CLUSTER, disks }, Vec::new()).unwrap_err().to_string();
    assert!(old.contains("was taken over by a restore"), "{old}");
    assert!(!beside.path().join("new").exists());

    // The records still carry the old cluster id, and must be found even without the journal.
    fs::remove_file(path.join("journal")).unwrap();
    let cluster = known_cluster(&[disk(path)]).unwrap();
    assert_eq!(cluster, restored(2).cluster);
    drop(open_when_free(path));
    let service = Service::open(Config { cluster, disks: vec![disk(path)] }).unwrap();
    let header = Some(pb::RequestHeader { cluster_id: cluster.0.to_vec().into(), ..header() });
    let ranges = vec![range(&formatted, block(1), 0, 5000)];
    let fetched = service.fetch_many(pb::FetchBlocksRequest { header, ranges }).await;
    assert_eq!(fetched.results[0].result, Some(pb::fetched_range::Result::Data(bytes)));
    service.stop().await;

    let mut file = fs::read(path.join("identity")).unwrap();
    file[40] ^= 1;
    fs::write(path.join("identity"), &file).unwrap();
    assert!(matches!(try_when_free(path), Err(OfflineError::Damaged(_))));
    file[8] = 5;
    fs::write(path.join("identity"), &file).unwrap();
    assert!(matches!(try_when_free(path), Err(OfflineError::Newer(_))));
}

/// Opens a disk, retrying while it is locked. A child process that another test spawns briefly inherits this
/// process's locks.
fn try_when_free(path: &Path) -> Result<OfflineDisk, OfflineError> {
    for _ in 0..12_000 {
        match OfflineDisk::open(path) {
            Err(OfflineError::InUse) => std::thread::sleep(std::time::Duration::from_millis(5)),
            opened => return opened,
        }
    }
    panic!("{} stays locked", path.display());
}

fn open_when_free(path: &Path) -> OfflineDisk {
    try_when_free(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_takes_over_the_disks_that_it_lists() {
    let folder = tempfile::tempdir().unwrap();
    Secret::create(&folder.path().join("secret")).unwrap();
    let paths = ["first", "late", "unlisted", "later"].map(|name| folder.path().join(name));
    open(paths.iter().map(disk).collect()).stop().await;
    let [first, late, unlisted, later] = &paths;
    open_when_free(later).take_over(restored(2)).unwrap();
    let listed = |path: &Path| pb::BlockServiceInfo {
        id: identity(path).service.0,
        path: path.display().to_string(),
        storage_class: 3,
        failure_domain: "rack".to_owned(),
        flags: flags::STALE,
        ..Default::default()
    };
    let map = pb::ClusterMapReply {
        block_services: vec![listed(first), listed(late), listed(later)],
        backup_settings: Some(pb::BackupSettings { restores: 1, ..Default::default() }),
        ..Default::default()
    };
    let (shuckle, address) = FakeShuckle::start(restored(1).cluster, map).await;
    for (name, words) in
        [("unlisted", "it belongs to another cluster"), ("later", "was taken over by a restore")]
    {
        let (code, stderr) = refused(command(folder.path(), &address, &[name, "new"])).await;
        assert_eq!((code, stderr.contains(words)), (Some(1), true), "{stderr}");
        assert!(!folder.path().join("new").exists());
    }

    // Simulate a disk that is mounted only after the daemon has started.
    let aside = folder.path().join("aside");
    fs::rename(late, &aside).unwrap();
    let _daemon = Running(command(folder.path(), &address, &["first", "late", "unlisted"]).spawn().unwrap());
    let report = shuckle.wait_for_report(|_| true).await;
    let reported = report.block_services.iter().map(|disk| (disk.id, disk.key.to_vec())).collect::<Vec<_>>();
    assert_eq!(reported, [(identity(first).service.0, identity(first).key.to_vec())]);
    fs::rename(&aside, late).unwrap();
    shuckle
        .wait_for_report(|report| {
            report.block_services.iter().filter(|disk| disk.problem.is_empty()).count() == 2
        })
        .await;
    let owners = [first, late, unlisted, later].map(|path| owner_of(path));
    assert_eq!(owners, [restored(1), restored(1), DiskOwner::first(CLUSTER), restored(2)]);
}
