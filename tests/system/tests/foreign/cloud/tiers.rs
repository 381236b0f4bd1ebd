//! Tests of a bucket as a block service, and of the policies that move spans to it.

use std::fs;
use std::sync::mpsc;

use eggs_testkit::{Fault, Software};
use eggs_tests::{
    Ctl, Daemons, MountedDirectory, Process, TOO_LONG, assert_same_tree, bytes, files_below, program,
    remove_folder, reserve_port, until,
};

use super::{Cloud, MIB, assert_no_secret, make_files, write};

/// Returns the location of each span of a file: `disks`, `both` or `bucket`.
pub(super) fn places(ctl: &Ctl, path: &str) -> Vec<&'static str> {
    let place = |span: &serde_json::Value| match (span["class"] == "CLOUD", span["copy"].is_null()) {
        (true, _) => "bucket",
        (false, true) => "disks",
        (false, false) => "both",
    };
    ctl.ok(&format!("stat --json {path}")).json()["spans"].as_array().unwrap().iter().map(place).collect()
}

pub(super) fn until_all_in(place: &str, ctl: &Ctl, path: &str) {
    // After idle rounds, the janitor pauses ten times as long as they took (`tiers::RoundPacer`). On a busy
    // machine, that is minutes.
    until(&format!("{path} is in {place}"), 5 * TOO_LONG, || {
        places(ctl, path).iter().all(|found| *found == place).then_some(())
    });
}

fn assert_reads(cloud: &Cloud, ctl: &Ctl, directory: &str) {
    ctl.ok(&format!("sync eggs:{directory} back"));
    assert_same_tree(&cloud.path("tree"), &cloud.path("back"));
    remove_folder(cloud.path("back"));
}

pub(super) fn put(ctl: &Ctl, path: &str, contents: &[u8]) {
    ctl.run_with(["put", "-", path], contents).ok();
}

const LARGE: &str = "d1/size-17825797";

fn files_live_in_the_bucket(software: Software) {
    let cloud = Cloud::start(software);
    let (up, ctl) = cloud.up();
    make_files(&cloud.path("tree"));
    ctl.ok("mkdir /c");
    ctl.ok("policy set /c block=CLOUD keep=0");
    cloud.misbehave();
    ctl.ok("sync tree eggs:/c");
    assert!(places(&ctl, &format!("/c/{LARGE}")).iter().all(|place| *place == "bucket"));
    up.kill();

    let (mut up, ctl) = cloud.up();
    assert_reads(&cloud, &ctl, "/c");
    cloud.behave();
    until("the bucket's traffic and contents are in the history", TOO_LONG, || {
        ctl.ok("verify -r /c");
        let month = eggs_tests::json(up.address(), "/api/v1/activity?range=month");
        let stored = month["series"]["cloud_stored_bytes"].as_array()?.last()?;
        (month["total"]["cloud_read_bytes"].as_u64()? > 0 && stored.as_u64()? > 0).then_some(())
    });
    let shown = ["status --json", "df --json", "disk ls --json", "doctor --json"]
        .map(|words| ctl.run(words.split(' ')).text());
    assert_no_secret(
        &(shown.concat()
            + &up.process().said()
            + &fs::read_to_string(format!("/proc/{}/cmdline", up.process().id())).unwrap()),
    );
    // Tests use a short grace period, so on a busy machine garbage collection can briefly be reported as
    // behind.
    until("the cluster has no problem", TOO_LONG, || {
        eggs_tests::problems(&eggs_tests::json(up.address(), "/api/v1/status")).is_empty().then_some(())
    });

    write(&cloud.path("foreign"), "not ours");
    drop(cloud.rclone("copyto foreign :flat/blocks/00000000000000aa").code(0));
    ctl.ok("rm -r /c/d0 /c/d1");
    ctl.ok("purge /c --yes");
    until("the objects are erased", TOO_LONG, || {
        (cloud.keys("flat") == ["blocks/00000000000000aa", "identity", "owner"]).then_some(())
    });
    let report = ctl.run(["fsck", "--buckets"]).code(1).text();
    assert!(report.contains("00000000000000aa") && report.contains("belongs to no file"), "{report}");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn files_are_stored_in_minio() {
    files_live_in_the_bucket(Software::Minio);
}

#[test]
fn files_are_stored_in_garage() {
    files_live_in_the_bucket(Software::Garage);
}

#[test]
fn files_are_stored_in_azurite() {
    files_live_in_the_bucket(Software::Azurite);
}

#[test]
fn spans_move_to_the_bucket_and_back_to_the_disks() {
    let cloud = Cloud::start(Software::Minio);
    let ((up, ctl), large) = (cloud.up(), format!("/a/{LARGE}"));
    make_files(&cloud.path("tree"));
    ctl.ok("sync tree eggs:/a");
    put(&ctl, "/elsewhere", &bytes(2 * MIB, 1));
    let mount = MountedDirectory::start(up.address(), &cloud.path("mount"), &["--no-cache"]);
    let mut file = fs::File::open(mount.path().join(&large[1..])).unwrap();

    cloud.misbehave();
    ctl.ok("policy set /a cloud=1s");
    until_all_in("both", &ctl, &large);
    until_all_in("both", &ctl, "/a/d1/size-300000");
    ctl.ok("policy set /a local=1s");
    until_all_in("bucket", &ctl, &large);
    until_all_in("bucket", &ctl, "/a/d0/size-2097152");
    assert_eq!([places(&ctl, "/a/d1/size-300000"), places(&ctl, "/elsewhere")], [["both"], ["disks"]]);
    assert_reads(&cloud, &ctl, "/a");
    ctl.ok(&format!("cp {large} /a/shares"));
    assert_eq!(places(&ctl, "/a/shares"), [""; 0], "it has no spans of its own");
    ctl.ok("rm /a/shares");
    let mut read = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut read).unwrap();
    assert!(read == fs::read(cloud.path("tree").join(LARGE)).unwrap());
    drop(file);
    drop(mount);

    cloud.behave();
    ctl.ok("policy unset /a local");
    drop(ctl.run(["restripe", "--wait", "/a"]).code(0));
    until_all_in("both", &ctl, &large);
    cloud.proxy.set_rule(|_| Fault::Dropped);
    assert_reads(&cloud, &ctl, "/a");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn draining_the_last_bucket_brings_every_span_back() {
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up();
    let contents = bytes(2 * MIB + 5000, 1);
    let policies = [
        ("direct", "block=CLOUD span=1M:2+1"),
        ("aged", "cloud=1s local=1s"),
        ("copied", "cloud=1s"),
        ("safe", "span=64M:2+3"),
    ];
    for (directory, policy) in policies {
        ctl.ok(&format!("mkdir /{directory}"));
        drop(ctl.run(format!("policy set /{directory} {policy}").split(' ')).code(0));
    }
    for path in ["/direct/f", "/direct/deleted", "/direct/lender", "/aged/f", "/copied/f"] {
        put(&ctl, path, &contents);
    }
    until_all_in("bucket", &ctl, "/aged/f");
    until_all_in("both", &ctl, "/copied/f");
    for words in [
        "ln /aged/f /safe/link",
        "cp /direct/lender /direct/borrower",
        "rm /direct/lender",
        "purge /direct --yes",
        "rm /direct/deleted",
    ] {
        ctl.ok(words);
    }
    // The janitor uses the directory totals to find the directory of a file.
    ctl.ok("du /");
    ctl.back_up();
    drop(ctl.run(["disk", "drain", "--wait", &cloud.server.url("flat")]).code(0));
    until("the objects are erased", TOO_LONG, || cloud.keys("flat/blocks").is_empty().then_some(()));
    up.assert_backup_is_whole();
    ctl.ok("undelete /direct/deleted");
    for (path, parities) in [
        ("/direct/f", &[1, 1, 1][..]),
        ("/direct/deleted", &[1, 1, 1]),
        ("/direct/borrower", &[]),
        ("/aged/f", &[3]),
        ("/copied/f", &[2]),
    ] {
        let stat = ctl.ok(&format!("stat --json {path}")).json();
        let found = stat["spans"].as_array().unwrap().iter().map(|span| span["parity"].as_u64().unwrap());
        assert_eq!(found.collect::<Vec<_>>(), parities, "{path}");
        assert!(ctl.ok(&format!("cat {path}")).stdout == contents, "{path}");
    }
    ctl.assert_clean();
    up.stop();
}

/// TI-1.
#[test]
fn kill_between_upload_and_its_confirmation_loses_no_data() {
    let cloud = Cloud::start(Software::Garage);
    let ((up, ctl), contents) = (cloud.up(), bytes(3 * MIB, 1));
    ctl.ok("mkdir /a");
    put(&ctl, "/a/f", &contents);
    let (sender, is_sent) = mpsc::channel();
    cloud.proxy.set_rule(move |asked| {
        if asked.method == "PUT" && asked.target.contains("/blocks/") && sender.send(()).is_ok() {
            Fault::Late(TOO_LONG)
        } else {
            Fault::None
        }
    });
    ctl.ok("policy set /a cloud=1s local=1s");
    is_sent.recv_timeout(TOO_LONG).unwrap();
    let unproven = until("the object is there", TOO_LONG, || cloud.keys("flat/blocks").pop());
    assert_eq!(places(&ctl, "/a/f"), ["disks"]);
    up.kill();

    // Simulate the cloud losing an object that it never acknowledged.
    drop(cloud.rclone(&format!("deletefile :flat/blocks/{unproven}")).code(0));
    cloud.behave();
    let (up, ctl) = cloud.up();
    until_all_in("bucket", &ctl, "/a/f");
    assert!(ctl.ok("cat /a/f").stdout == contents);
    up.ctl().ok("fsck --buckets");
    up.stop();
}

/// TI-1.
#[test]
fn each_tier_recovers_data_lost_by_the_other() {
    let cloud = Cloud::start(Software::Minio);
    let ((up, ctl), contents) = (cloud.up(), bytes(3 * MIB, 1));
    ctl.ok("mkdir /a /b");
    ctl.ok("policy set /a cloud=1s");
    ctl.ok("policy set /b cloud=1s");
    put(&ctl, "/a/f", &contents);
    until_all_in("both", &ctl, "/a/f");
    drop(cloud.rclone("delete :flat/blocks").code(0));
    ctl.ok("policy set /a local=1s");
    until_all_in("bucket", &ctl, "/a/f");
    assert!(ctl.ok("cat /a/f").stdout == contents);

    put(&ctl, "/b/f", &contents);
    until_all_in("both", &ctl, "/b/f");
    up.stop();
    for segment in
        files_below(&cloud.path("data")).iter().filter(|path| path.iter().any(|name| name == "segments"))
    {
        let stored = fs::read(segment).unwrap();
        let damaged = stored
            .iter()
            .enumerate()
            .map(|(at, byte)| if at > 8192 && at % 50_000 == 0 { !byte } else { *byte });
        fs::write(segment, damaged.collect::<Vec<_>>()).unwrap();
    }
    let (up, ctl) = cloud.up();
    assert!(ctl.run(["cat", "/b/f"]).code(0).stdout == contents);
    up.stop();
}

#[test]
fn corrupt_object_is_detected_by_a_reader_and_replaced() {
    let cloud = Cloud::start(Software::Minio);
    let ((up, ctl), contents) = (cloud.up(), bytes(3 * MIB, 1));
    ctl.ok("mkdir /a");
    ctl.ok("policy set /a cloud=1s");
    put(&ctl, "/a/f", &contents);
    until_all_in("both", &ctl, "/a/f");
    let key = cloud.keys("flat/blocks").remove(0);
    let size = cloud.rclone(&format!("cat :flat/blocks/{key}")).stdout.len();
    write(&cloud.path("other"), bytes(size, 2));
    drop(cloud.rclone(&format!("copyto other :flat/blocks/{key}")).code(0));
    drop(ctl.run(["verify", "/a/f"]).code(1));
    until("it is replaced", TOO_LONG, || {
        matches!(&cloud.keys("flat/blocks")[..], [new] if *new != key).then_some(())
    });
    until_all_in("both", &ctl, "/a/f");
    ctl.ok("verify /a/f");
    up.stop();
}

#[test]
fn data_spills_to_the_bucket_when_disks_are_full() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up_with(&[&cloud.disk()], &[("EGGS_TEST_DISK_BYTES", (4 * MIB).to_string())]);
    ctl.ok("mkdir /a");
    let contents = bytes(80 * MIB, 1);
    fs::write(cloud.path("large"), &contents).unwrap();
    drop(ctl.run(["put", "large", "/a/f"]).code(1));
    ctl.ok("policy set /a spill=CLOUD");
    ctl.ok("put large /a/f");
    assert!(places(&ctl, "/a/f").contains(&"bucket"));
    assert!(ctl.ok("cat /a/f").stdout == contents);
    ctl.assert_clean();
    up.stop();
}

#[test]
fn offline_bucket_is_waited_for_and_never_written_off() {
    let cloud = Cloud::start(Software::Minio);
    let options = [&cloud.disk(), "--cloud-timeout=2s", "--lost-after=1s"];
    let contents = bytes(MIB, 1);
    let wrong = [("AWS_SECRET_ACCESS_KEY", "wrong".to_owned())];
    let mut refused = cloud.spawn_up(&options, &wrong);
    assert!(
        !refused.wait(TOO_LONG).success() && refused.said().contains("credentials"),
        "{}",
        refused.said()
    );

    let (up, ctl) = cloud.up_with(&options, &[]);
    ctl.ok("mkdir /c");
    ctl.ok("policy set /c block=CLOUD");
    put(&ctl, "/c/f", &contents);
    put(&ctl, "/c/gone", &contents);
    up.stop();

    cloud.proxy.set_rule(|_| Fault::Status(503));
    let (up, ctl) = cloud.up_with(&options, &[]);
    let names_it = || {
        eggs_tests::problems(&eggs_tests::json(up.address(), "/api/v1/status"))
            .concat()
            .contains("s3://eggs/flat")
    };
    until("the status names the bucket", TOO_LONG, || names_it().then_some(()));
    put(&ctl, "/on-disks", &contents);
    ctl.ok("rm /c/gone");
    ctl.ok("purge /c --yes");
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| ctl.run(["cat", "/c/f"]));
        // The outage lasts until a second reader times out, which takes longer than the janitor waits for a
        // disk.
        assert_ne!(ctl.run(["cat", "/c/f", "--timeout=4s"]).code, Some(0));
        assert!(!reader.is_finished());
        cloud.behave();
        assert!(reader.join().unwrap().code(0).stdout == contents);
    });
    until("its garbage is erased", TOO_LONG, || (cloud.keys("flat/blocks").len() == 1).then_some(()));
    until("it is back", TOO_LONG, || (!names_it()).then_some(()));
    up.stop();
}

#[test]
fn bucket_fails_over_between_hosts_and_rejects_another_cluster() {
    let cloud = Cloud::start(Software::Garage);
    let daemons = Daemons::start(&cloud.path("daemons"));
    let ctl = cloud.ctl(&daemons.ctl());
    let contents = bytes(5 * MIB, 1);
    let start = |host: &str| {
        let mut command = program("eggs-blockd");
        command.args([
            format!("--listen={}", reserve_port()),
            format!("--shuckle={}", daemons.shuckle()),
            format!("--host={host}"),
            cloud.disk(),
        ]);
        Process::spawn(host, command.arg("--secret-file").arg(daemons.secret()).envs(cloud.variables()))
    };
    let mut first = start("first");
    ctl.ok("mkdir /c");
    until("the bucket is known", TOO_LONG, || {
        ctl.run(["disk", "ls"]).text().contains("s3://eggs/flat").then_some(())
    });
    drop(ctl.run(["policy", "set", "/c", "block=CLOUD"]).code(0));
    put(&ctl, "/c/f", &contents);
    let _second = start("second");
    first.kill();
    assert!(ctl.run(["cat", "/c/f"]).code(0).stdout == contents);
    drop(ctl.run_with(["put", "-", "/c/g"], &contents).code(0));
    assert_eq!(ctl.ok("disk ls").text().matches("s3://eggs/flat").count(), 1);

    let mut other = cloud.spawn_up(&[&cloud.disk()], &[]);
    assert!(!other.wait(TOO_LONG).success() && other.said().contains("another cluster"), "{}", other.said());
}
