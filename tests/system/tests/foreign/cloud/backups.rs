//! Restores a cluster from only an encrypted bucket, after the whole site is lost (BK-2, BK-5, BK-6).

use std::collections::BTreeMap;
use std::fs;

use eggs_daemon::Secret;
use eggs_proto::Time;
use eggs_testkit::{Fault, Software};
use eggs_tests::{
    Ctl, Outcome, Shown, TOO_LONG, Up, assert_same_shown, backup_files, blocks, default_disks, has_backup,
    length_and_crc, read_trees, remove_folder, runtime, stored_blocks, until, until_hard_links_are_allowed,
};
use serde_json::Value;

use super::Cloud;
use super::encrypted::{KEY, OTHER_KEY, WORDS, has, text, with_key};
use super::tiers::{places, put, until_all_in};

const TOP: &str = "/confidential";
const CODED: usize = 300_000;
/// The initial files below [`TOP`], and their sizes.
const FILES: [(&str, usize); 7] = [
    ("inline", 100),
    ("mirrored", 5000),
    ("coded", CODED),
    ("lender", CODED),
    ("deleted", CODED),
    ("changed", CODED),
    ("restriped/file", CODED),
];

fn path(name: &str) -> String {
    format!("{TOP}/{name}")
}

fn contents(name: &str) -> Vec<u8> {
    let (_, size) = FILES.iter().find(|(known, _)| *known == name).unwrap();
    [name.as_bytes(), &text(*size)].concat()
}

fn start(cloud: &Cloud) -> (Up, Ctl) {
    cloud.up_with(&[&cloud.disk()], &with_key(KEY))
}

/// Starts a cluster with [`FILES`] and makes the first backup to the bucket. Also returns the instant of that
/// backup.
fn start_site(cloud: &Cloud) -> (Up, Ctl, Time) {
    let (up, ctl) = start(cloud);
    until_hard_links_are_allowed(&up);
    ctl.ok(&format!("mkdir -p {TOP}/restriped"));
    FILES.iter().for_each(|(name, _)| put(&ctl, &path(name), &contents(name)));
    ctl.ok(&format!("cp {TOP}/lender {TOP}/borrower"));
    ctl.ok(&format!("rm {TOP}/lender {TOP}/deleted"));
    ctl.ok(&format!("purge --yes {TOP}/lender"));
    assert_eq!(ctl.assert_clean()["nameless_files"], 1);
    add_bucket(cloud, &ctl);
    let cut = instant(&bucket(ctl.back_up()).unwrap(), "cut_ns");
    (up, ctl, cut)
}

fn add_bucket(cloud: &Cloud, ctl: &Ctl) {
    until("the bucket is a place", TOO_LONG, || {
        (ctl.run(["backup", "add", &cloud.server.url("flat"), "--yes"]).code == Some(0)).then_some(())
    });
}

fn bucket(places: Vec<Value>) -> Option<Value> {
    places.into_iter().find(|place| place["host"].is_null())
}

fn instant(json: &Value, field: &str) -> Time {
    Time(json[field].as_u64().unwrap_or_else(|| panic!("no {field} in {json}")))
}

fn tree(up: &Up, at: Time) -> BTreeMap<String, Shown> {
    runtime().block_on(async { read_trees(&up.client().await.at(at), &["/"]).await })
}

/// Lists the name, size, hash and time of each object.
fn objects(cloud: &Cloud) -> String {
    cloud.rclone("lsf -R --files-only --format psht :flat").code(0).text()
}

fn restore(cloud: &Cloud, ctl: &Ctl, options: &str) -> Outcome {
    ctl.restore(&[cloud.server.url("flat")], &cloud.path("data"), options)
}

/// Asserts that the bucket contains no plaintext names, contents or keys. The unencrypted backups on the
/// disks serve as a control: the same search finds names and contents there, but still no keys.
fn assert_bucket_shows_nothing(cloud: &Cloud, up: &Up) {
    let key = (0..32).map(|n| u8::from_str_radix(&KEY[2 * n..2 * n + 2], 16).unwrap()).collect::<Vec<_>>();
    let secret = Secret::load(&up.data().join("secret")).unwrap().to_array();
    let secret_text = secret.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let found_in = |all: &[u8]| {
        let lower = all.to_ascii_lowercase();
        let texts = [&TOP[1..], WORDS, KEY, &secret_text].map(|part| has(&lower, part.as_bytes()));
        (texts, has(all, &key), has(all, &secret))
    };
    let mut in_bucket = cloud.rclone("cat :flat").code(0).stdout;
    assert!(in_bucket.len() > 5 * CODED);
    in_bucket.extend(cloud.rclone("lsjson -R --metadata :flat").code(0).stdout);
    assert_eq!(found_in(&in_bucket), ([false; 4], false, false));
    let places = default_disks(up.data()).into_iter().filter(|disk| has_backup(disk));
    // Ignore read errors, because the janitor replaces files concurrently.
    let runs = places.flat_map(|disk| backup_files(&disk, "run")).filter_map(|file| fs::read(file).ok());
    assert_eq!(found_in(&runs.flatten().collect::<Vec<_>>()), ([true, true, false, false], false, false));
}

/// Restripes a file, which drops the copy made by the first backup, and then backs up again. While that round
/// copies the file, two more files are written, after the instant up to which the bucket is complete but
/// before the cut. Returns that instant.
fn back_up_after_a_restripe(cloud: &Cloud, ctl: &Ctl) -> Time {
    until_all_in("both", ctl, &path("restriped/file"));
    drop(ctl.run(["policy", "set", &path("restriped"), "span=4K:inline,64M:2+2"]).code(0));
    let job = ctl.run(["restripe", &path("restriped"), "--wait", "--json"]).code(0).json();
    assert_eq!(job[0]["files_done"], 1, "{job}");
    until_all_in("disks", ctl, &path("restriped/file"));
    let mut writer = Some(ctl.clone());
    cloud.proxy.set_rule(move |asked| {
        if let Some(ctl) = writer.take_if(|_| asked.method == "PUT" && asked.target.contains("/blocks/")) {
            put(&ctl, &path("changed"), &text(100_000));
            put(&ctl, &path("late"), &text(100_000));
        }
        Fault::None
    });
    instant(&bucket(ctl.back_up()).unwrap(), "complete_at_ns")
}

fn a_wrong_key_changes_nothing(cloud: &Cloud, ctl: &Ctl) {
    let before = objects(cloud);
    restore(cloud, ctl, "--yes").refused(&["EGGS_BUCKET_KEY is not set"]);
    restore(cloud, &ctl.with_variables(&with_key(OTHER_KEY)), "--yes")
        .refused(&["encrypted with a different key"]);
    assert_eq!(objects(cloud), before);
    assert!(!cloud.path("data").exists());
}

/// Makes the old cluster try to write a backup and copies, remove the backups, and erase every object.
/// Asserts that the bucket is unchanged.
fn the_old_cluster_changes_nothing(cloud: &Cloud) {
    let before = objects(cloud);
    let (mut up, ctl) = start(cloud);
    until("its backup fails", TOO_LONG, || {
        bucket(ctl.backup_places()).filter(|place| place["problem"].is_string())
    });
    ctl.ok("backup rm --yes");
    up.process().wait_for("the refusal", TOO_LONG, |line| {
        line.contains("cannot remove the backups in the bucket yet").then_some(())
    });
    ctl.ok(&format!("rm -r {TOP}"));
    until("the blocks on its disks are erased", TOO_LONG, || {
        // The purge skips files until the janitor has removed the backup's snapshot.
        ctl.run(["purge", "--yes", "/"]);
        (blocks(&up) == 0).then_some(())
    });
    up.stop();
    assert_eq!(objects(cloud), before);
}

#[test]
fn encrypted_bucket_restores_all_files_and_leaks_no_plaintext() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl, _) = start_site(&cloud);
    let complete_at = back_up_after_a_restripe(&cloud, &ctl);
    let expected = tree(&up, complete_at);
    assert_eq!(expected[&path("borrower")].contents, length_and_crc(&contents("lender")));
    assert_eq!(expected[&path("changed")].contents, length_and_crc(&contents("changed")));
    assert_bucket_shows_nothing(&cloud, &up);
    up.kill();
    fs::rename(cloud.path("data"), cloud.path("lost")).unwrap();

    a_wrong_key_changes_nothing(&cloud, &ctl);
    let restored = restore(&cloud, &ctl.with_variables(&with_key(KEY)), "--yes --json").ok().json();
    assert_eq!(instant(&restored, "complete_at_ns"), complete_at);
    assert_eq!(restored["unreadable_files"], 2, "{restored}");
    let next = restored["next"].as_array().unwrap().iter().filter_map(Value::as_str).collect::<Vec<_>>();
    assert!(next[0].contains(&cloud.server.url("flat:CLOUD")), "{next:?}");

    let (up, ctl) = start(&cloud);
    assert_same_shown(&expected, &tree(&up, complete_at));
    assert!(ctl.names(TOP).contains(&"late".to_owned()));
    let back = next.iter().find_map(|command| command.strip_prefix("eggsctl sync ")).unwrap();
    drop(ctl.run(format!("sync {back}").split(' ')).code(0));
    // A rollback makes new versions.
    let bytes = |tree: BTreeMap<String, Shown>| {
        tree.into_iter().map(|(path, shown)| (path, shown.contents)).collect::<Vec<_>>()
    };
    assert_eq!(bytes(tree(&up, Time::ZERO)), bytes(expected));
    ctl.ok(&format!("undelete {TOP}/deleted"));
    assert!(ctl.run(["cat", &path("deleted")]).code(0).stdout == contents("deleted"));
    ctl.assert_clean();
    up.stop();

    remove_folder(cloud.path("data"));
    fs::rename(cloud.path("lost"), cloud.path("data")).unwrap();
    the_old_cluster_changes_nothing(&cloud);
}

#[test]
fn older_backup_restores_files_purged_since() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl, older) = start_site(&cloud);
    let expected = tree(&up, older);
    ctl.ok(&format!("rm {TOP}/coded {TOP}/borrower"));
    // The first backup's snapshot keeps the deleted files until the next backup.
    ctl.back_up();
    let stored = blocks(&up);
    ctl.ok(&format!("purge --yes {TOP}"));
    until("the blocks of three files are erased on the disks", TOO_LONG, || {
        (blocks(&up) <= stored - 3 * (4 + 2)).then_some(())
    });
    up.kill();
    remove_folder(cloud.path("data"));

    let options = format!("--at {} --yes --json", older.0);
    let restored = restore(&cloud, &ctl.with_variables(&with_key(KEY)), &options).ok().json();
    assert!(instant(&restored, "cut_ns") == older && restored["unreadable_files"] == 0, "{restored}");
    let (up, ctl) = start(&cloud);
    assert_same_shown(&expected, &tree(&up, Time::ZERO));

    // The restored cluster keeps backing up to the bucket until an operator stops it.
    put(&ctl, &path("new"), &text(100_000));
    ctl.back_up();
    until_all_in("both", &ctl, &path("new"));
    assert!(ctl.ok("snapshot ls").text().contains("backup-"));
    ctl.ok("backup rm --yes");
    until("the backups are removed", TOO_LONG, || cloud.keys("flat/backup").is_empty().then_some(()));
    // The old cluster's snapshot is kept until an admin has reviewed the restore.
    let accepted = ctl.run(["gc", "run"]).code(0).stderr;
    assert!(accepted.contains("contains changes that are missing from this cluster"), "{accepted}");
    until("their snapshots are removed", TOO_LONG, || {
        (!ctl.ok("snapshot ls").text().contains("backup-")).then_some(())
    });
    assert!(ctl.run(["cat", &path("coded")]).code(0).stdout == contents("coded"));
    ctl.assert_clean();
    up.stop();
}

#[test]
fn file_that_was_skipped_as_lost_is_copied_when_its_disk_returns() {
    let cloud = Cloud::start(Software::Minio);
    // Write the file five minutes ago, because every round searches the files of the last two minutes again.
    let earlier = [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned()),
        ("FAKETIME", "-5m".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    let (up, ctl) = cloud.up_with(&[], &earlier);
    let ctl = ctl.with_variables(&earlier);
    drop(ctl.run(["policy", "set", "/", "span=mirror1", "--yes"]).code(0));
    put(&ctl, "/lost", &text(CODED));
    let stat = ctl.ok("stat --json /lost").json();
    let disk = stat["spans"][0]["blocks"][0]["block_service"].as_str().unwrap();
    up.stop();
    let mut folders = default_disks(&cloud.path("data")).into_iter();
    let folder = folders.find(|folder| !stored_blocks(folder).is_empty()).unwrap();
    fs::rename(&folder, cloud.path("unplugged")).unwrap();

    let (up, ctl) = start(&cloud);
    drop(ctl.run(["disk", "remove", "--yes", disk]).code(0));
    add_bucket(&cloud, &ctl);
    ctl.back_up();
    assert_eq!(places(&ctl, "/lost"), ["disks"]);
    up.stop();

    fs::rename(cloud.path("unplugged"), &folder).unwrap();
    let (_up, ctl) = start(&cloud);
    drop(ctl.run(["disk", "drain", "--undo", disk]).code(0));
    ctl.back_up();
    assert_eq!(places(&ctl, "/lost"), ["both"]);
}
