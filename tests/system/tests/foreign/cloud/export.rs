//! Exports: a finished one equals the tree at its instant (TI-4).

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use eggs_testkit::{Fault, Software};
use eggs_tests::{Ctl, TOO_LONG, bytes, remove_folder, rng, rounds, until};
use rand::Rng as _;

use super::{Cloud, make_files, write};

fn until_complete(ctl: &Ctl) {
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
fn a_bucket_follows_its_tree_through_renames_faults_and_kills() {
    let cloud = Cloud::start(Software::Garage);
    let ((mut up, mut ctl), mut rng) = (cloud.up_with(&[], &[]), rng("kills"));
    make_files(&cloud.path("tree"));
    ctl.ok("sync tree eggs:/data");
    ctl.ok("export add /data s3://eggs/mirror");
    assert_mirrors(&cloud, &ctl);
    for round in 0..rounds(2) {
        // The kill comes while a part of this round is in the bucket.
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
        // A directory and a file change places.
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
fn an_export_leaves_foreign_objects_and_the_blocks_of_the_cluster_alone() {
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
    // Only the round that meets such a name reports it, so each round gets a new version.
    until("the name is reported", TOO_LONG, || {
        ctl.run_with(["put", "-", "/data/line\nbreak"], b"x").ok();
        ctl.ok("export ls").text().contains("left out").then_some(())
    });
    until("the name is a note of the doctor", TOO_LONG, || {
        ctl.run_with(["put", "-", "/data/line\nbreak"], b"x").ok();
        ctl.run(["doctor", "--json"]).json()["notes"].to_string().contains("left out").then_some(())
    });
    up.stop();
}
