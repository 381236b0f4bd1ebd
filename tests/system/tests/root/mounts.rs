//! `eggsctl mounts`: the mounts of all hosts, as their processes report them to the registry.

use eggs_client::{MountReport, MountWarnings};
use eggs_proto::Time;
use eggs_tests::{MountedDirectory, TOO_LONG, Up, json, runtime, scratch, until};
use serde_json::Value;

fn find(mounts: &Value, field: &str, place: &str) -> Option<Value> {
    mounts.as_array().expect("an array").iter().find(|mount| mount[field] == *place).cloned()
}

#[test]
fn warnings_are_listed_with_their_mount() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let report = |host: &str| MountReport {
        started_at: Time(1),
        host: host.to_owned(),
        mountpoint: "/m".to_owned(),
        ..MountReport::default()
    };
    let mut warnings = MountWarnings::default();
    (warnings.closers_unknown, warnings.unfinished, warnings.unfinished_count) = (true, vec!["/f".into()], 9);
    runtime().block_on(async {
        let client = up.client().await;
        client.report_mount_with(report("b"), warnings.clone(), false).await.expect("a report");
        client.report_mount(report("a"), false).await.expect("a report");
        let (known, listed) = client.mounts_with_warnings().await.expect("mounts");
        assert_eq!(known.mounts[1].report, report("b"));
        assert_eq!(listed, [MountWarnings::default(), warnings]);
    });
    up.stop();
}

#[test]
fn the_mounts_of_all_hosts_are_listed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let address = up.address();
    let ctl = up.ctl();
    let mountpoint = folder.path().join("m");
    let mut mount = MountedDirectory::start(address, &mountpoint, &["--read-only"]);
    let place = mount.path().display().to_string();
    let heard = |place: &str| find(&json(address, "/api/v1/mounts")["mounts"], "mountpoint", place);
    let ours = until("the registry hears of the mount", TOO_LONG, || heard(&place));
    assert_eq!((&ours["alive"], &ours["read_only"]), (&true.into(), &true.into()), "{ours}");
    assert_eq!(ours["process"], mount.process().id(), "{ours}");

    // Report a mount of another host.
    let other = MountReport {
        started_at: Time(1),
        host: "elsewhere".to_owned(),
        mountpoint: "/elsewhere".to_owned(),
        ..MountReport::default()
    };
    runtime().block_on(async { up.client().await.report_mount(other, false).await.expect("a report") });
    let all = ctl.ok("mounts --json").json();
    let other = find(&all, "path", "/elsewhere").expect("the mount of another host");
    assert_eq!((&other["host"], &other["state"]), (&"elsewhere".into(), &"alive".into()), "{other}");
    let here = find(&all, "path", &place).expect("the mount of this host");
    assert_eq!((&here["host"], &here["process"]), (&ours["host"], &ours["process"]), "{here}");
    assert!(here["state"] == "alive" && here["last_seen"].is_string(), "{here}");
    let is_here = |mount: &&Value| mount["path"] == *place;
    assert_eq!(all.as_array().unwrap().iter().filter(is_here).count(), 1, "{all}");
    assert!(ctl.ok("mounts").text().contains("elsewhere"));
    assert!(find(&ctl.ok("mounts --here --json").json(), "path", "/elsewhere").is_none());

    // Unmounting removes the mount from the registry.
    mount.stop();
    assert_eq!(heard(&place), None);

    // When the cluster is down, the command still lists this host's mounts, and explains why the others are
    // missing.
    let mount = MountedDirectory::start(address, &mountpoint, &["--read-only"]);
    up.stop();
    let left = ctl.run(["mounts", "--json"]).code(3);
    left.says(&["cluster unreachable"]);
    assert!(find(&left.json(), "path", &place).is_some(), "{}", left.text());
    mount.stop();
}
