//! Tests every kind of accident against every process that deletes data, with disks, a bucket and an export
//! (RG-43, BK-8, BK-9).

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eggs_testkit::{Fault, Software};
use eggs_tests::{Ctl, Process, TOO_LONG, Up, backup_files, bytes, has_backup, remove_folder, run, until};

use super::Cloud;
use super::tiers::put;

const SIZE: usize = 200_000;
/// Several times as long as the janitor needs to delete data, with the intervals that these tests use.
const DELETION_WINDOW: Duration = Duration::from_secs(6);

/// A cluster whose clock the test can set.
struct Site {
    cloud: Cloud,
    replicas: usize,
    up: Option<Up>,
    ctl: Ctl,
}

impl Site {
    fn new(replicas: usize) -> Site {
        let mut site =
            Site { cloud: Cloud::start(Software::Minio), replicas, up: None, ctl: Ctl::new("unstarted") };
        site.set_clock("+0");
        site.start();
        site.ctl.ok("mkdir /kept /pinned /locked /young /brief /expiring /exported");
        for policy in [
            "/kept keep=30d",
            "/pinned keep=1s",
            "/locked versioning=on object-lock=on noncurrent=7d",
            "/young expire=100d",
            "/brief keep=1s",
            "/expiring expire=1s",
        ] {
            site.run(&format!("policy set --now {policy}"));
        }
        for directory in ["kept", "pinned", "locked", "young", "exported"] {
            put(&site.ctl, &format!("/{directory}/file"), &bytes(SIZE, 1));
        }
        site.run("snapshot create --locked --for 300d safe /pinned");
        site.run("object-lock --for 300d /locked/file");
        site.run("rm /kept/file /pinned/file /locked/file");
        fs::write(site.cloud.path("login"), site.run("user add guest --role reader --expires 100d")).unwrap();
        fs::set_permissions(site.cloud.path("login"), fs::Permissions::from_mode(0o600)).unwrap();
        site.run(&format!("export add /exported {}", site.cloud.server.url("export")));
        let add = ["backup", "add", &site.cloud.server.url("flat"), "--yes", "--plain"];
        until("the bucket is a place", TOO_LONG, || (site.ctl.run(add).code == Some(0)).then_some(()));
        site
    }

    fn run(&self, words: &str) -> String {
        self.ctl.run(words.split(' ')).code(0).text()
    }

    fn set_clock(&self, offset: &str) {
        fs::write(self.cloud.path("offset.new"), offset).unwrap();
        fs::rename(self.cloud.path("offset.new"), self.cloud.path("offset")).unwrap();
    }

    fn start(&mut self) {
        let variables = [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned()),
            ("FAKETIME_TIMESTAMP_FILE", self.cloud.path("offset").display().to_string()),
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
        ];
        let replicas = format!("--replicas={}", self.replicas);
        let (up, ctl) = self.cloud.up_with(&[&self.cloud.disk(), &replicas], &variables);
        self.up = Some(up);
        self.ctl = ctl;
    }

    fn stop(&mut self) {
        self.up.take().unwrap().stop();
    }

    /// Returns the directory with this name on each host.
    fn parts(&self, name: &str) -> Vec<PathBuf> {
        let data = self.cloud.path("data");
        let hosts = (1..=3).map(|host| data.join(format!("host-{host}"))).chain([data.clone()]);
        hosts.map(|host| host.join(name)).filter(|part| part.exists()).collect()
    }

    fn disks(&self) -> Vec<PathBuf> {
        self.parts("disks")
            .iter()
            .flat_map(|disks| disks.read_dir().unwrap())
            .map(|disk| disk.unwrap().path())
            .collect()
    }

    fn until_status_says(&self, words: &[&str]) {
        let says = |text: String| words.iter().all(|word| text.contains(word)).then_some(());
        until(&format!("status says {words:?}"), TOO_LONG, || says(self.ctl.run(["status"]).text()));
    }

    fn blocks(&self) -> u64 {
        let disks = self.ctl.ok("disk ls --json").json();
        let on_disks =
            disks.as_array().unwrap().iter().filter(|disk| disk["path"].as_str().unwrap().starts_with('/'));
        on_disks.map(|disk| disk["blocks"].as_u64().unwrap()).sum()
    }

    fn objects(&self) -> BTreeSet<String> {
        let lasting = |key: &String| key.contains("manifest") || key.starts_with("blocks/");
        self.cloud.keys("flat").into_iter().filter(lasting).chain(self.cloud.keys("export")).collect()
    }

    fn is_exported(&self) -> bool {
        self.cloud.keys("export").contains(&"bait".to_owned())
    }

    fn prepare(&self) {
        put(&self.ctl, "/exported/bait", b"bait");
        until("the bait is exported", TOO_LONG, || self.is_exported().then_some(()));
        self.back_up();
    }

    /// Makes a backup, with retries. The bucket rejects requests with a wrong clock, and stays down briefly
    /// after the clock is corrected.
    fn back_up(&self) {
        until("a backup succeeds", TOO_LONG, || {
            (self.ctl.run(["backup", "now"]).code == Some(0)).then_some(())
        });
    }

    /// Gives every deleting process something to delete, and checks that none of them does.
    fn assert_in_doubt(&self, words: &[&str]) {
        self.until_status_says(words);
        put(&self.ctl, "/brief/bait", b"bait");
        put(&self.ctl, "/expiring/bait", b"bait");
        self.run("rm /brief/bait");
        self.ctl.run(["purge", "/brief", "--yes"]).code(1).says(&["nothing can be purged now", words[0]]);
        // The janitor's map is updated within one heartbeat.
        std::thread::sleep(DELETION_WINDOW / 3);
        self.run("rm /exported/bait");
        let blocks = self.blocks();
        let objects = self.objects();
        std::thread::sleep(DELETION_WINDOW);
        assert!(self.run("ls --deleted /brief").contains("bait"), "{words:?}: collected");
        assert_eq!(self.ctl.names("/expiring"), ["bait"], "{words:?}: expired");
        assert!(self.blocks() >= blocks, "{words:?}: erased");
        assert_eq!(objects.difference(&self.objects()).next(), None, "{words:?}");
        self.assert_has_all();
    }

    /// Checks that the pending deletions now happen, and that nothing else is deleted.
    fn assert_recovered(&self) {
        until("the bait expires", TOO_LONG, || self.ctl.names("/expiring").is_empty().then_some(()));
        until("the bait is collected", TOO_LONG, || self.run("ls --deleted /brief").is_empty().then_some(()));
        until("the export deletes", TOO_LONG, || (!self.is_exported()).then_some(()));
        self.assert_has_all();
        self.assert_history_matches_the_clock();
    }

    fn assert_has_all(&self) {
        assert!(self.run("ls --deleted /kept").contains("file"));
        assert!(self.ctl.ok("cat /young/file").stdout == bytes(SIZE, 1));
        self.assert_locks_hold();
    }

    fn assert_locks_hold(&self) {
        assert!(self.run("ls --deleted /locked").contains("file"));
        assert!(self.ctl.ok("cat --at safe /pinned/file").stdout == bytes(SIZE, 1));
        assert!(self.run("snapshot ls /pinned").contains("(locked)"));
        Ctl::new(self.up.as_ref().unwrap().address()).with_login(self.cloud.path("login")).ok("ls /");
    }

    fn assert_history_matches_the_clock(&self) {
        put(&self.ctl, "/kept/dated", b"before");
        let second = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 2;
        let has_passed = || (SystemTime::now() > UNIX_EPOCH + Duration::from_secs(second + 1)).then_some(());
        until("that second has passed", TOO_LONG, has_passed);
        put(&self.ctl, "/kept/dated", b"after");
        assert_eq!(self.run(&format!("cat --at @{second} /kept/dated")), "before");
    }
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").args([from, to]), b"", TOO_LONG).ok();
}

fn clock_jumps(site: &mut Site) {
    site.set_clock("+400d");
    site.assert_in_doubt(&["jumped 400 days ahead", "gc run --trust-clock"]);
    site.ctl.refused("gc run", &["--trust-clock"]);
    site.set_clock("-400d");
    site.until_status_says(&["jumped 400 days back"]);
    site.set_clock("+0");
}

fn clock_is_wrong_at_a_start(site: &mut Site) {
    site.stop();
    site.set_clock("+400d");
    site.start();
    site.assert_in_doubt(&["jumped 400 days ahead"]);
    site.set_clock("+0");
}

/// Starts with a clock that is a week ahead. This is indistinguishable from a week without power, so the
/// cluster's time follows the clock.
fn clock_is_a_little_wrong_at_a_start(site: &mut Site) {
    site.run("snapshot create --locked --for 1d short /kept");
    site.stop();
    site.set_clock("+7d");
    site.start();
    site.until_status_says(&["was down for 7 days"]);
    site.set_clock("+0");
    site.assert_in_doubt(&["jumped 7 days back"]);
    site.run("gc run --trust-clock");
    assert!(site.run("snapshot ls /kept").contains("short"));
}

fn a_copy_is_tried(site: &mut Site) {
    let [data, original] = ["data", "original"].map(|name| site.cloud.path(name));
    site.stop();
    fs::rename(&data, &original).unwrap();
    copy(&original, &data);
    site.start();
    site.assert_in_doubt(&["is running from a copy", "eggsctl gc run"]);
    site.stop();
    remove_folder(&data);
    fs::rename(&original, &data).unwrap();
    site.start();
    site.run("rm /exported/bait");
}

/// Rolls the shards back to an older image, after which startup is refused. If the cluster starts anyway, as
/// it can on separate hosts, both lines of backups are kept for the restore.
fn shards_go_back(site: &mut Site) {
    site.stop();
    site.parts("shard").iter().for_each(|shard| copy(shard, &shard.with_extension("image")));
    site.start();
    put(&site.ctl, "/kept/new", &bytes(SIZE, 2));
    site.back_up();
    site.stop();
    for shard in site.parts("shard") {
        fs::rename(&shard, shard.with_extension("lost")).unwrap();
        fs::rename(shard.with_extension("image"), &shard).unwrap();
    }
    let data = site.cloud.path("data");
    run(&mut Up::command(&data, &[]), b"", TOO_LONG)
        .code(1)
        .says(&["older than its disks", "eggsctl restore"]);
    drop(site.ctl.restore(&site.disks(), &data, "").code(0));
    site.parts("shard").iter().for_each(|shard| copy(&shard.with_extension("lost").join("clock"), shard));
    let places = site.disks().into_iter().filter(|disk| has_backup(disk));
    let manifests = places.flat_map(|disk| backup_files(&disk, "manifest")).collect::<Vec<_>>();
    site.start();
    site.assert_in_doubt(&["contains changes that are missing from this cluster", "eggsctl restore"]);
    site.ctl.refused("gc run", &["--discard-newer"]);
    site.back_up();
    assert!(manifests.iter().all(|manifest| manifest.exists()));
    site.stop();
    site.ctl.restore(&site.disks(), &data, "--yes").code(1).says(&["line 1", "older metadata", "line 2"]);
    drop(site.ctl.restore(&site.disks(), &data, "--yes --line 2").code(0));
    site.replicas = 1;
    site.start();
    assert!(site.ctl.ok("cat /kept/new").stdout == bytes(SIZE, 2));
    site.back_up();
    site.assert_in_doubt(&["contains changes that are missing from this cluster", "was restored"]);
    // The bucket may have a later backup of the other line, which a restore from the disks has not seen.
    site.run("gc run --discard-newer");
}

fn survives(replicas: usize, mishaps: &[fn(&mut Site)]) {
    let mut site = Site::new(replicas);
    for mishap in mishaps {
        site.prepare();
        mishap(&mut site);
        site.assert_recovered();
    }
    site.back_up();
    site.ctl.assert_clean();
}

const CLOCKS: [fn(&mut Site); 3] =
    [clock_jumps, clock_is_wrong_at_a_start, clock_is_a_little_wrong_at_a_start];
const COPIES: [fn(&mut Site); 2] = [a_copy_is_tried, shards_go_back];

#[test]
fn one_host_survives_wrong_clocks() {
    survives(1, &CLOCKS);
}

#[test]
fn three_hosts_survive_wrong_clocks() {
    survives(3, &CLOCKS);
}

#[test]
fn one_host_survives_a_cloned_cluster_and_rolled_back_shards() {
    survives(1, &COPIES);
}

#[test]
fn three_hosts_survive_a_cloned_cluster_and_rolled_back_shards() {
    survives(3, &COPIES);
}

/// Stores without a `clock` file trust their host's clock, as 0.4.0 stores did.
#[test]
fn trust_clock_recovers_cluster_with_stalled_time() {
    let mut site = Site::new(1);
    site.run("gc pause");
    for offset in ["+90d", "+0"] {
        site.stop();
        let stores = ["shuckle", "shard", "crossdir"].into_iter().flat_map(|name| site.parts(name));
        stores.for_each(|store| fs::remove_file(store.join("clock")).unwrap());
        site.set_clock(offset);
        site.start();
        put(&site.ctl, "/kept/late", b"late");
    }
    site.until_status_says(&["90 days ahead of the clocks", "gc run --trust-clock"]);
    site.back_up();
    site.run("gc run --trust-clock");
    site.assert_history_matches_the_clock();
    put(&site.ctl, "/locked/later", b"later");
    site.run("object-lock --for 1d /locked/later");
    site.ctl.refused("mv /locked/later /kept", &["locked until"]);
    site.assert_locks_hold();
    site.back_up();
    site.run("status --check");
}

#[test]
fn read_only_restore_works_while_original_cluster_runs() {
    let cloud = Cloud::start(Software::Minio);
    let (_living, ctl) = cloud.up();
    put(&ctl, "/file", &bytes(SIZE, 1));
    let add = ["backup", "add", &cloud.server.url("flat"), "--yes", "--plain"];
    until("the bucket is a place", TOO_LONG, || (ctl.run(add).code == Some(0)).then_some(()));
    ctl.back_up();
    // The trial cluster reaches the bucket through its own read-only proxy.
    let reading = eggs_testkit::Proxy::start(cloud.server.address());
    let writes = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&writes);
    reading.set_rule(move |asked| {
        let is_write = !["GET", "HEAD"].contains(&asked.method.as_str());
        counted.fetch_add(is_write.into(), Relaxed);
        if is_write { Fault::Status(403) } else { Fault::None }
    });
    let variables = cloud.server.variables(reading.address());
    let data = cloud.path("trial");
    drop(ctl.with_variables(&variables).restore(&[cloud.server.url("flat")], &data, "--read-only").code(0));
    let trial =
        Up::ready(Process::spawn("trial", Up::command(&data, &[&cloud.disk()]).envs(variables)), &data);
    assert!(trial.ctl().ok("cat /file").stdout == bytes(SIZE, 1));
    trial.stop();
    assert_eq!(writes.load(Relaxed), 0);
    ctl.back_up();
    ctl.ok("status --check");
}
