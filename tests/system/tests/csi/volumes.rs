//! Tests for empty volumes: logins, quotas, invalid requests and operator commands.

use std::collections::HashMap;

use eggs_csi::controller::call;
use eggs_csi::grpc::Code;
use eggs_csi::pb::volume_capability::access_mode::Mode;
use eggs_csi::{pb, volume};
use eggs_tests::{TOO_LONG, until};
use serde_json::json;

use super::api::Fault;
use super::{Driver, MIB, claim, claim_from, snapshot_of};

fn expansion(id: &str, required_bytes: i64) -> pb::ControllerExpandVolumeRequest {
    let capacity_range = Some(pb::CapacityRange { required_bytes, limit_bytes: 0 });
    pb::ControllerExpandVolumeRequest { volume_id: id.to_owned(), capacity_range, ..Default::default() }
}

fn validation(id: &str, mode: Mode) -> pb::ValidateVolumeCapabilitiesRequest {
    let volume_capabilities = vec![volume::capability(mode)];
    pb::ValidateVolumeCapabilitiesRequest {
        volume_id: id.to_owned(),
        volume_capabilities,
        ..Default::default()
    }
}

#[test]
fn volume_claim_gets_its_own_directory_quota_and_login() {
    let mut driver = Driver::start();
    let parameters =
        HashMap::from([("mode", "2770"), ("gid", "100")].map(|(key, value)| (key.into(), value.into())));
    let request = pb::CreateVolumeRequest { parameters, ..claim("a", MIB) };
    let a = driver.try_create(&request).unwrap();
    let secrets = driver.secrets(&a);
    let again: pb::CreateVolumeResponse = driver.thrice(call::CREATE_VOLUME, &request);
    assert_eq!(again.volume.as_ref(), Some(&a));
    assert_eq!(driver.secrets(&a), secrets, "a login that nodes may have stays");
    assert!(!format!("{a:?} {}", driver.controller.said()).contains("eggs-login-"));
    let b = driver.create("b", MIB);
    let top = |path| {
        driver.runtime.block_on(driver.client.stat(path)).map(|top| (top.mode & 0o7777, top.gid)).unwrap()
    };
    assert_eq!([top("/volumes/a"), top("/volumes/b")], [(0o2770, 100), (0o777, 0)]);

    let user = driver.user_of(&a);
    user.ok("touch /volumes/a/own");
    driver.user_of(&b).ok("touch /volumes/b/own");
    for command in ["ls /volumes/b", "cat /volumes/b/own", "touch /volumes/b/other"] {
        user.refused(command, &["permission denied"]);
    }
    assert_eq!(user.names("/volumes"), ["a"]);

    std::fs::write(driver.folder().join("large"), vec![1; 2 << 20]).unwrap();
    user.refused("put large /volumes/a/large", &["quota exceeded"]);
    let ctl = driver.up.ctl();
    assert_eq!(ctl.ok("quota set /volumes/a --files 50 --json").json()["limit_history_bytes"], MIB);
    let expanded: pb::ControllerExpandVolumeResponse =
        driver.thrice(call::EXPAND_VOLUME, &expansion("volume:a", 4 * MIB));
    assert_eq!((expanded.capacity_bytes, expanded.node_expansion_required), (4 * MIB, false));
    user.ok("put large /volumes/a/large");
    let quota = ctl.ok("quota get /volumes/a --json").json();
    assert_eq!([&quota["limit_files"], &quota["limit_history_bytes"]], [50, 4 * MIB]);

    let valid: pb::ValidateVolumeCapabilitiesResponse =
        driver.thrice(call::VALIDATE_VOLUME, &validation("volume:a", Mode::MultiNodeMultiWriter));
    assert!(valid.confirmed.is_some(), "{valid:?}");
    let first = pb::ListVolumesRequest { max_entries: 1, ..Default::default() };
    let page: pb::ListVolumesResponse = driver.thrice(call::LIST_VOLUMES, &first);
    assert_eq!((page.entries.len(), page.next_token.as_str()), (1, "volume:b"));

    let deletion = pb::DeleteVolumeRequest { volume_id: a.volume_id, ..Default::default() };
    let _: pb::DeleteVolumeResponse = driver.thrice(call::DELETE_VOLUME, &deletion);
    driver.until_records(&["volume:b"]);
    assert_eq!(driver.up.ctl().names("/volumes"), ["b"]);
    assert_eq!(driver.users(), ["csi-b"]);
    assert_eq!(driver.api.names(), ["eggsfs-b"]);

    assert_invalid_requests_create_nothing(&driver);
    assert_existing_names_are_not_reused(&driver);
    operators_need_no_sidecars(&driver);
    driver.stop();
}

fn assert_invalid_requests_create_nothing(driver: &Driver) {
    let unknown = HashMap::from([("replicas".to_owned(), "3".to_owned())]);
    let smaller = claim("c", 1).capacity_range;
    for (request, code, word) in [
        (claim("", MIB), Code::InvalidArgument, "name"),
        (claim("c", -1), Code::InvalidArgument, "negative"),
        (
            pb::CreateVolumeRequest { volume_capabilities: vec![], ..claim("c", MIB) },
            Code::InvalidArgument,
            "capabilities",
        ),
        (
            pb::CreateVolumeRequest { parameters: unknown, ..claim("c", MIB) },
            Code::InvalidArgument,
            "replicas",
        ),
        (claim("b", 2 * MIB), Code::AlreadyExists, "size"),
        (claim_from("c", "snapshot:none", Mode::SingleNodeWriter), Code::NotFound, "snapshot:none"),
        (claim_from("c", "volume:a", Mode::SingleNodeWriter), Code::NotFound, "volume:a"),
        (
            pb::CreateVolumeRequest {
                capacity_range: smaller,
                ..claim_from("c", "volume:b", Mode::SingleNodeWriter)
            },
            Code::OutOfRange,
            "at least",
        ),
    ] {
        let status = driver.try_create(&request).unwrap_err();
        assert!(status.code() == code && status.message().contains(word), "{request:?}: {status}");
    }
    let code = |result: Result<(), tonic::Status>| result.unwrap_err().code();
    assert_eq!(code(driver.delete("").map(drop)), Code::InvalidArgument);
    assert_eq!(code(driver.call(call::EXPAND_VOLUME, &expansion("volume:a", MIB))), Code::NotFound);
    assert_eq!(code(driver.call(call::EXPAND_VOLUME, &expansion("volume:b", 0))), Code::InvalidArgument);
    assert_eq!(
        code(driver.call(call::VALIDATE_VOLUME, &validation("other", Mode::SingleNodeWriter))),
        Code::NotFound
    );
    assert_eq!(code(driver.call(call::CREATE_SNAPSHOT, &snapshot_of("s", "volume:a"))), Code::NotFound);
    assert_eq!(code(driver.call(call::CREATE_SNAPSHOT, &snapshot_of("s", ""))), Code::InvalidArgument);
    let stale = pb::ListVolumesRequest { starting_token: "7".to_owned(), max_entries: 0 };
    assert_eq!(code(driver.call(call::LIST_VOLUMES, &stale)), Code::Aborted);
    assert_eq!(code(driver.call("/csi.v1.Controller/GetCapacity", &())), Code::Unimplemented);

    driver.api.set_fault(Some(("GET", Fault::Status(403))));
    let status = driver.try_create(&claim("c", MIB)).unwrap_err();
    assert!(
        status.code() == Code::PermissionDenied && status.message().contains("service account"),
        "{status}"
    );
    driver.api.set_fault(None);
    driver.until_records(&["volume:b"]);
}

fn assert_existing_names_are_not_reused(driver: &Driver) {
    driver.put("/volumes/directory/file", b"theirs");
    driver.up.ctl().add_user("csi-user", "reader");
    driver.api.set_secret("eggsfs-secret", Some(json!({"metadata": {"name": "eggsfs-secret"}})));
    for name in ["directory", "user", "secret"] {
        assert_eq!(
            driver.try_create(&claim(name, MIB)).unwrap_err().code(),
            Code::FailedPrecondition,
            "{name}"
        );
        driver.delete(&format!("volume:{name}")).unwrap();
    }
    let odd = driver.create("../Odd name", 0);
    assert!(odd.volume_context[volume::PATH].starts_with("/volumes/hashed-"), "{odd:?}");
    driver.delete(&odd.volume_id).unwrap();
    driver.until_records(&["volume:b"]);
    assert_eq!(driver.up.ctl().names("/volumes"), ["b", "directory"]);
    assert_eq!(driver.users(), ["csi-b", "csi-user"]);
    assert_eq!(driver.api.names(), ["eggsfs-b", "eggsfs-secret"]);
}

fn operators_need_no_sidecars(driver: &Driver) {
    let json = |words: &str| driver.command(words).code(0).json();
    assert_eq!(json("probe"), json!({"ready": true}));
    let spec = json("volume create c --size 1M --claim team/data")["spec"].take();
    assert_eq!(spec["capacity"]["storage"], "1048576");
    assert_eq!(spec["claimRef"], json!({"namespace": "team", "name": "data"}));
    assert_eq!(spec["csi"]["driver"], "csi.eggsfs");
    assert_eq!(spec["csi"]["nodeStageSecretRef"], json!({"namespace": "storage", "name": "eggsfs-c"}));
    assert_eq!(json("volume expand volume:c --size 2M")["bytes"], 2 * MIB);
    assert_eq!(json("snapshot create s --of volume:c"), json("snapshot list")[0]);
    assert_eq!(json("volume list")[1]["id"], "volume:c");

    driver.api.set_secret("eggsfs-c", None);
    let user = driver.user_of(&driver.create("c", 2 * MIB));
    until("the login in the new Secret works", TOO_LONG, || {
        user.command(["ls", "/volumes/c"]).output().unwrap().status.success().then_some(())
    });
    drop(driver.command("volume delete c").code(1));
    json("volume delete volume:c");
    json("snapshot delete snapshot:s");
    driver.until_records(&["volume:b"]);
}

#[test]
fn storage_class_limits_history_and_any_write_mode_makes_volume_writable() {
    let mut driver = Driver::start();
    let parameters =
        HashMap::from([("history", "3Mi"), ("keep", "2d")].map(|(key, value)| (key.into(), value.into())));
    let volume_capabilities =
        [Mode::MultiNodeReaderOnly, Mode::MultiNodeMultiWriter].map(eggs_csi::volume::capability).into();
    let request = pb::CreateVolumeRequest { parameters, volume_capabilities, ..claim("a", MIB) };
    assert_eq!(driver.try_create(&request).unwrap().volume_context["writable"], "true");
    let _: pb::ControllerExpandVolumeResponse =
        driver.thrice(call::EXPAND_VOLUME, &expansion("volume:a", 4 * MIB));
    let ctl = driver.up.ctl();
    assert_eq!(ctl.ok("quota get /volumes/a --json").json()["limit_history_bytes"], 3 * MIB);
    assert!(ctl.ok("policy get /volumes/a").text().contains("2d"));
}
