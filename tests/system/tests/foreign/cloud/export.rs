//! Tests that a completed export equals the tree at the export's instant (TI-4).

use std::fs;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use eggs_testkit::{Fault, Software};
use eggs_tests::{Ctl, TOO_LONG, Up, bytes, remove_folder, rng, rounds, until};
use rand::RngExt as _;
use serde_json::{Value, json};

use super::{Cloud, make_files, write};

pub(super) fn until_complete(ctl: &Ctl) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64;
    until("the export is complete", TOO_LONG, || {
        ctl.ok("export ls --json").json()[0]["complete_at_ns"].as_u64().filter(|&at| at > now)
    });
}

fn assert_mirrors(cloud: &Cloud, ctl: &Ctl) {
    until_complete(ctl);
    ctl.ok("sync eggs:/data now");
    cloud.assert_has("mirror", "now");
    remove_folder(cloud.path("now"));
}

#[test]
fn export_mirrors_tree_through_renames_faults_and_kills() {
    let cloud = Cloud::start(Software::Garage);
    let ((mut up, mut ctl), mut rng) = (cloud.up_with(&[], &[]), rng("kills"));
    make_files(&cloud.path("tree"));
    ctl.ok("sync tree eggs:/data");
    ctl.ok("export add /data s3://eggs/mirror");
    assert_mirrors(&cloud, &ctl);
    for round in 0..rounds(2) {
        // Kill the cluster while this round is only partly in the bucket.
        let (mut left, (sender, is_stuck)) = (rng.random_range(0..4_u32), std::sync::mpsc::channel());
        cloud.proxy.set_rule(move |_| match left.checked_sub(1) {
            Some(fewer) => {
                left = fewer;
                Fault::None
            }
            None => sender.send(()).map_or(Fault::Dropped, |()| Fault::Unanswered),
        });
        ctl.run_with(["put", "-", "/data/short-lived"], b"x").ok();
        ctl.ok(&format!("mv /data/d{} /data/d{}", round + 1, round + 2));
        is_stuck.recv_timeout(TOO_LONG).unwrap();
        ctl.ok("rm /data/short-lived");
        // Replace a directory with a file of the same name.
        ctl.ok(&format!("mv /data/d0 /data/was-{round}"));
        ctl.run_with(["put", "-", "/data/d0"], &bytes(70_000, round.into())).ok();
        up.kill();
        cloud.misbehave();
        (up, ctl) = cloud.up_with(&[], &[]);
        assert_mirrors(&cloud, &ctl);
    }

    cloud.proxy.set_rule(|_| Fault::Status(403));
    ctl.run_with(["put", "-", "/data/late"], b"x").ok();
    until("the problem is shown", TOO_LONG, || {
        ctl.ok("export ls").text().contains("credentials").then_some(())
    });
    cloud.behave();
    assert_mirrors(&cloud, &ctl);
    let sent = cloud.proxy.bytes_up();
    until_complete(&ctl);
    assert_eq!(cloud.proxy.bytes_up(), sent);

    ctl.ok("export rm s3://eggs/mirror");
    until("its snapshots are gone", TOO_LONG, || {
        (!ctl.ok("snapshot ls /data").text().contains("export")).then_some(())
    });
    assert!(cloud.keys("mirror").contains(&"late".to_owned()));
    up.stop();
}

#[test]
fn export_does_not_touch_foreign_objects_or_cluster_blocks() {
    let cloud = Cloud::start(Software::Azurite);
    let (up, ctl) = cloud.up();
    write(&cloud.path("theirs/foreign"), "theirs");
    drop(cloud.rclone("copy theirs :mirror").code(0));
    write(&cloud.path("tree/ours"), "ours");
    std::os::unix::fs::symlink("ours", cloud.path("tree/link")).unwrap();
    fs::create_dir(cloud.path("tree/empty")).unwrap();
    ctl.ok("sync tree eggs:/data");
    for overlapping in ["az://eggs", "az://eggs/flat/blocks"] {
        ctl.refused(&format!("export add /data {overlapping}"), &["az://eggs/flat"]);
        ctl.refused(&format!("sync --delete eggs:/data {overlapping}"), &["az://eggs/flat"]);
    }
    ctl.refused("export add /data/ours az://eggs/mirror", &["not a directory"]);
    ctl.ok("export add /data az://eggs/mirror");
    until_complete(&ctl);
    assert_eq!(cloud.keys("mirror"), ["foreign", "ours"]);
    ctl.refused("sync eggs:/data az://eggs/mirror/below", &["az://eggs/mirror"]);
    assert_lists_what_it_leaves_out(&ctl);
    assert_eq!(cloud.keys("mirror"), ["foreign", "link", "ours", "plain"]);
    assert_keeps_the_objects_of_an_emptied_tree(&cloud, &ctl);
    up.stop();
}

/// Checks that the export keeps its objects when only directories are left, as after an `rm -r` that is not
/// allowed to remove one of them.
fn assert_keeps_the_objects_of_an_emptied_tree(cloud: &Cloud, ctl: &Ctl) {
    ctl.ok("rm /data/link /data/plain");
    until_complete(ctl);
    let empty = || {
        ctl.ok("rm /data/ours");
        let advice = until("a round refuses the emptied tree", TOO_LONG, || {
            let exports = ctl.ok("export ls --json").json();
            let mut parts = exports[0]["problem"].as_str()?.split('`');
            parts.find_map(|part| part.strip_prefix("eggsctl ")).map(str::to_owned)
        });
        assert_eq!(cloud.keys("mirror"), ["foreign", "ours"]);
        advice
    };
    ctl.ok(&empty().replace("PATH", "/data"));
    until_complete(ctl);
    empty();
    ctl.run_with(["put", "-", "/data/new"], b"x").ok();
    until_complete(ctl);
    assert_eq!(cloud.keys("mirror"), ["foreign", "new"]);
}

/// Returns the export's status after two more rounds, the last of which found no changes.
fn when_idle(ctl: &Ctl) -> Value {
    until_complete(ctl);
    until_complete(ctl);
    ctl.ok("export ls --json").json()[0].take()
}

fn assert_lists_what_it_leaves_out(ctl: &Ctl) {
    let is_noted = || ctl.run(["doctor", "--json"]).json()["notes"].to_string().contains("left out");
    ctl.ok("mkdir /data/many /data/one");
    for n in 0..11 {
        ctl.run_with(["put", "-", &format!("/data/many/{n}\x01")], b"x").ok();
    }
    until_complete(ctl);
    ctl.run_with(["put", "-", "/data/one/odd\x01name"], b"x").ok();
    let export = when_idle(ctl);
    assert_eq!(export["names_left_out"]["count"], 12);
    assert_eq!(export["names_left_out"]["paths"].as_array().unwrap().len(), 10);
    assert_eq!(export["links_left_out"], json!({"count": 1, "paths": ["/link"]}));
    assert!(is_noted());

    // The last name has only been counted so far, not listed, and its directory does not change.
    ctl.ok("rm -r /data/many");
    assert_eq!(when_idle(ctl)["names_left_out"], json!({"count": 1, "paths": ["/one/odd\\x01name"]}));
    assert!(ctl.ok("export ls").text().contains("/data/one/odd\\x01name"));

    ctl.run(["mv", "/data/one/odd\x01name", "/data/plain"]).ok();
    ctl.ok("rm /data/link");
    ctl.run_with(["put", "-", "/data/link"], b"x").ok();
    let export = when_idle(ctl);
    for kind in ["names_left_out", "links_left_out"] {
        assert_eq!(export[kind], json!({"count": 0, "paths": []}));
    }
    assert!(export["problem"].is_null() && !is_noted());
}

const FILES: usize = 60;

/// Removes `/a/data` slowly, over many export rounds, like `rm -r` in a mount. Returns false if the machine
/// stalled for so long that the removal may have appeared finished.
async fn remove_slowly(up: &Up) -> bool {
    let client = up.client().await;
    let mut times = vec![Instant::now()];
    for n in 0..FILES {
        client.unlink(format!("/a/data/{n}")).await.unwrap();
        times.push(Instant::now());
        tokio::time::sleep(Duration::from_millis(80)).await;
    }
    client.rmdir("/a/data").await.unwrap();
    times.push(Instant::now());
    times.windows(3).all(|three| three[2] - three[0] < Duration::from_secs(2))
}

#[test]
fn an_export_that_loses_its_directory_deletes_nothing() {
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up_with(&[], &[]);
    let is_lost = || ctl.run(["status", "--json"]).json()["reasons"].to_string().contains("directory_lost");
    let until_lost = || until("the loss is a finding", TOO_LONG, || is_lost().then_some(()));
    let repair = |command: &str| {
        ctl.ok(command);
        until_complete(&ctl);
        assert!(!is_lost());
        cloud.assert_has("mirror", "tree");
    };
    let follow_advice = |path: &str| {
        let doctor = ctl.run(["doctor"]).text();
        let command = doctor.split('`').find(|part| part.starts_with("eggsctl undelete")).unwrap();
        repair(&command.replace("eggsctl ", "").replace("PATH", path));
    };
    (0..FILES).for_each(|n| write(&cloud.path(&format!("tree/{n}")), "x"));
    ctl.ok("mkdir /a /next");
    ctl.ok("sync tree eggs:/data");
    ctl.ok("export add /data s3://eggs/mirror");
    ctl.ok("mv /data /a/data");
    assert_eq!(when_idle(&ctl)["path"], "/a/data");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    while !runtime.block_on(remove_slowly(&up)) {
        repair("undelete -r /a/data");
    }
    until_lost();
    cloud.assert_has("mirror", "tree");

    drop(ctl.run(["undelete", "/a/data"]).code(0));
    let failures = || {
        let metrics = eggs_tests::get(up.address(), "/metrics").body;
        let value = metrics.lines().find_map(|line| line.strip_prefix("eggs_janitor_export_failures_total "));
        value.unwrap().parse::<u64>().unwrap()
    };
    let before = failures();
    until("a round refuses the empty directory", TOO_LONG, || (failures() > before + 1).then_some(()));
    cloud.assert_has("mirror", "tree");
    follow_advice("/a/data");

    ctl.ok("rm -r /a");
    until_lost();
    cloud.assert_has("mirror", "tree");
    ctl.ok("mkdir -p /a/data");
    follow_advice("/a/back");
    ctl.ok("rm -r /a/data");
    ctl.ok("mv /a/back /a/data");
    assert_eq!(when_idle(&ctl)["path"], "/a/data");

    // The new tree has no directory that could take over the export.
    ctl.run(["publish", "/next", "/a"]).code(0).says(&["/a/data", "export"]);
    until_lost();
    cloud.assert_has("mirror", "tree");
    up.stop();
}

/// An older disk image of the cluster has the same directories, but outdated contents.
#[test]
fn older_image_does_not_modify_bucket_until_export_is_added_again() {
    let cloud = Cloud::start(Software::Minio);
    let shell = |script: &str| {
        let mut command = std::process::Command::new("sh");
        eggs_tests::run(command.args(["-ec", script]).current_dir(cloud.path("")), b"", TOO_LONG).ok();
    };
    let (up, ctl) = cloud.up_with(&[], &[]);
    write(&cloud.path("tree/one"), "one");
    write(&cloud.path("tree/two"), "two");
    ctl.ok("sync tree eggs:/data");
    ctl.ok("export add /data s3://eggs/mirror");
    until_complete(&ctl);
    up.stop();
    shell("cp -a data image");
    let (up, ctl) = cloud.up_with(&[], &[]);
    until_complete(&ctl);
    up.stop();
    shell(
        r#"cd data; find . -type f | while read -r f; do [ -e "../image/$f" ] || rm "$f"; done; cp -a ../image/. ."#,
    );

    let (up, ctl) = cloud.up_with(&[], &[]);
    ctl.ok("rm /data/one");
    until("the export is refused", TOO_LONG, || {
        ctl.ok("export ls").text().contains("another copy").then_some(())
    });
    assert_eq!(cloud.keys("mirror"), ["one", "two"]);
    ctl.ok("export add /data s3://eggs/mirror");
    until_complete(&ctl);
    ctl.ok("sync s3://eggs/mirror eggs:/back");
    assert_eq!(ctl.names("/back"), ["two"]);
    up.stop();
}
