//! Kills the controller in the middle of an operation. The mock Kubernetes API blocks it at a known step.

use eggs_csi::controller::call;
use eggs_csi::grpc::{Code, UnixGrpcClient};
use eggs_csi::pb;
use eggs_csi::pb::volume_capability::access_mode::Mode;
use eggs_tests::{TOO_LONG, until};

use super::api::Fault;
use super::{Driver, MIB, claim_from, deletion_of_snapshot};

/// Kills the controller after it has created the volume's user, but before the login is stored in a Secret.
fn cut_off(driver: &mut Driver, request: &pb::CreateVolumeRequest) {
    let before = driver.api.unanswered();
    driver.api.set_fault(Some(("POST", Fault::Silence)));
    let caller = UnixGrpcClient::new(&driver.socket());
    let sent = request.clone();
    let first = driver.runtime.spawn(async move { caller.call::<()>(call::CREATE_VOLUME, &sent).await });
    until("the controller writes the Secret", TOO_LONG, || (driver.api.unanswered() > before).then_some(()));
    assert_eq!(driver.try_create(request).unwrap_err().code(), Code::Aborted);
    driver.restart();
    assert!(driver.runtime.block_on(first).unwrap().is_err());
    driver.api.set_fault(None);
}

#[test]
fn interrupted_operations_finish_without_deleting_unrelated_data() {
    let mut driver = Driver::start();
    let ctl = driver.up.ctl();
    driver.create("a", MIB);
    driver.put("/volumes/a/below/file", b"contents");
    let snapshot = driver.snapshot("s", "volume:a");

    // The snapshot is kept for a copy that has already started.
    let restore = claim_from("restored", &snapshot, Mode::SingleNodeWriter);
    cut_off(&mut driver, &restore);
    driver.call::<()>(call::DELETE_SNAPSHOT, &deletion_of_snapshot(&snapshot)).unwrap();
    let restored = driver.try_create(&restore).unwrap();
    assert_eq!(driver.user_of(&restored).ok("cat /volumes/restored/below/file").text(), "contents");
    driver.until_records(&["volume:a", "volume:restored"]);

    // A source that is being deleted may lack files, so it is not cloned.
    let clone = claim_from("clone", "volume:a", Mode::SingleNodeWriter);
    cut_off(&mut driver, &clone);
    driver.put("/data/file", b"existing");
    driver.runtime.block_on(driver.client.make("/volumes/a/link").symlink("/data")).unwrap();
    driver.api.set_fault(Some(("DELETE", Fault::Status(500))));
    assert_eq!(driver.delete("volume:a").unwrap_err().code(), Code::Unavailable);
    assert_eq!(driver.try_create(&clone).unwrap_err().code(), Code::NotFound);

    // The next controller deletes the tree without being asked again.
    driver.controller.kill();
    ctl.ok("cat /volumes/a/below/file");
    driver.api.set_fault(None);
    driver.restart();
    driver.until_records(&["volume:restored"]);
    assert_eq!(ctl.names("/volumes"), ["restored"]);

    for id in ["/data", "/volumes", "/volumes/restored", "data", "volume:../data", "volume:."] {
        driver.delete(id).unwrap();
    }
    ctl.ok("mv /volumes/restored /volumes/moved");
    driver.put("/volumes/restored/file", b"another directory");
    driver.delete("volume:restored").unwrap();
    driver.until_records(&[]);
    for file in ["/data/file", "/volumes/moved/below/file", "/volumes/restored/file"] {
        ctl.ok(&format!("cat {file}"));
    }
    assert!(driver.users().is_empty());
    assert!(driver.api.names().is_empty());
    driver.stop();
}
