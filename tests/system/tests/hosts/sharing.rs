//! Several janitors share repair, scrub and balancing, and take over from one that hangs.

use std::collections::BTreeSet;
use std::fs;

use eggs_tests::{
    Ctl, Daemons, SlowDisk, TOO_LONG, assert_same_tree, bytes, get, remove_folder, scratch, until,
};
use rustix::process::Signal;
use serde_json::Value;

const JANITORS: [&str; 6] = ["janitor-a", "janitor-b", "janitor-c", "janitor-d", "janitor-e", "janitor-f"];
const HOSTS: [&str; 6] = ["blockd-a", "blockd-b", "blockd-c", "blockd-d", "blockd-e", "blockd-f"];
/// A file size that is stored as 4+2.
const FILE_BYTES: usize = 70_000;

/// A cluster whose hosts each have four disks and a janitor. All files are in one directory, and therefore on
/// one shard.
struct Cluster {
    daemons: Daemons,
    ctl: Ctl,
    janitors: &'static [&'static str],
    /// File systems mounted in `folder`. They are unmounted after the daemons have exited.
    mounts: Vec<SlowDisk>,
    folder: tempfile::TempDir,
}

impl Cluster {
    fn start(hosts: usize, files: usize, file_bytes: usize) -> Cluster {
        Cluster::start_in(scratch(), Vec::new(), hosts, files, file_bytes)
    }

    fn start_in(
        folder: tempfile::TempDir,
        mounts: Vec<SlowDisk>,
        hosts: usize,
        files: usize,
        file_bytes: usize,
    ) -> Cluster {
        let source = folder.path().join("source");
        fs::create_dir(&source).unwrap();
        for n in 0..files {
            fs::write(source.join(n.to_string()), bytes(file_bytes, n as u64)).unwrap();
        }
        let mut daemons = Daemons::start(&folder.path().join("cluster"));
        HOSTS[2..hosts].iter().for_each(|host| daemons.launch(host));
        let ctl = daemons.ctl().with_secret(daemons.secret()).in_folder(folder.path());
        let disks = || ctl.ok("disk ls --json").json().as_array().unwrap().len();
        until("all disks are there", TOO_LONG, || (disks() == 4 * hosts).then_some(()));
        // The shards learn of new disks with a short delay.
        until("blocks go to all hosts", TOO_LONG, || {
            ctl.ok("put source/0 /trial");
            let domains: BTreeSet<String> = blocks(&ctl.ok("stat --json /trial").json())
                .map(|block| block["failure_domain"].to_string())
                .collect();
            ctl.ok("rm /trial");
            ctl.ok("purge /trial --yes");
            (domains.len() == hosts).then_some(())
        });
        ctl.ok("put -r source /data");
        Cluster { daemons, ctl, janitors: &JANITORS[..hosts], mounts, folder }
    }

    /// Starts the janitors and waits until each has a share of the work. Spreading is disabled, because it
    /// also moves bytes.
    fn launch_janitors(&mut self, options: &[&str]) {
        for janitor in self.janitors {
            self.daemons.launch_with(janitor, &[options, &["--spread-interval", "0s"]].concat());
        }
        self.until_shared_by(self.janitors.len());
    }

    fn repairs(&self) -> Value {
        self.ctl.ok("repairs --json").json()
    }

    fn until_shared_by(&self, count: usize) {
        until("the janitors have their shares", TOO_LONG, || {
            let janitors = self.repairs()["janitors"].as_array().unwrap().clone();
            (janitors.iter().filter(|janitor| janitor["shares"] == true).count() == count).then_some(())
        });
    }

    /// Returns each janitor's value of the counter `name`.
    fn counters(&self, name: &str) -> Vec<u64> {
        let counter = |janitor: &&str| {
            let page = get(self.daemons.address(janitor), "/metrics").body;
            page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0)
        };
        self.janitors.iter().map(counter).collect()
    }

    fn disks_of(&self, host: &str) -> Vec<Value> {
        let disks = self.ctl.ok("disk ls --json").json();
        disks.as_array().unwrap().iter().filter(|disk| disk["failure_domain"] == host).cloned().collect()
    }

    /// Counts the blocks that the files have on the disks of `host`.
    fn blocks_on(&self, host: &str) -> usize {
        let files = self.ctl.run(["stat", "--json", "/data/*"]).code(0).json();
        blocks(&files).filter(|block| block["failure_domain"] == host).count()
    }

    /// Purges the files that would be lost with `host`, and returns how many blocks the remaining files have
    /// there. On a busy machine, a writer may have considered a host unresponsive and put its blocks
    /// elsewhere.
    fn prepare_to_lose(&self, host: &str) -> u64 {
        let mut left = 0;
        for file in self.ctl.ok("stat --json /data/*").json().as_array().unwrap() {
            let there = blocks(file).filter(|block| block["failure_domain"] == host).count() as u64;
            if there <= 2 {
                left += there;
                continue;
            }
            let path = file["path"].as_str().unwrap();
            self.ctl.ok(&format!("rm {path}"));
            self.ctl.ok(&format!("purge {path} --yes"));
            fs::remove_file(self.folder.path().join(path.replace("/data", "source"))).unwrap();
        }
        left
    }

    /// Kills a host's disks and decommissions them.
    fn lose(&mut self, host: &'static str) {
        let ids: Vec<String> =
            self.disks_of(host).iter().map(|disk| disk["id"].as_str().unwrap().into()).collect();
        self.daemons.kill(host);
        (0..ids.len()).for_each(|n| remove_folder(self.daemons.disk(host, n)));
        // The command warns that fewer failure domains are left than the policies need.
        let command = ["disk", "decommission", "--yes"].into_iter().chain(ids.iter().map(String::as_str));
        let _ = self.ctl.run(command).code(0);
    }

    /// Waits until the disks of `host` are reported as empty, and checks that they really are.
    fn until_empty(&self, host: &str, limit: std::time::Duration) {
        let is_empty = |disk: &Value| disk["emptying"] == "empty";
        until("the disks are empty", limit, || self.disks_of(host).iter().all(is_empty).then_some(()));
        assert_eq!(self.blocks_on(host), 0, "JA-11");
        self.assert_files_read();
    }

    fn assert_files_read(&self) {
        self.ctl.ok("get -r /data back");
        assert_same_tree(&self.folder.path().join("source"), &self.folder.path().join("back"));
    }
}

/// Returns the blocks in the output of `stat --json` for one or several files.
fn blocks(stat: &Value) -> impl Iterator<Item = &Value> {
    let files = stat.as_array().map_or(std::slice::from_ref(stat), Vec::as_slice);
    let spans = files.iter().filter_map(|file| file["spans"].as_array()).flatten();
    spans.filter_map(|span| span["blocks"].as_array()).flatten()
}

/// Asserts that each janitor did between 0.4 and 1.6 times an equal share of the work. With 100 files per
/// janitor, that is six standard deviations.
fn assert_shared(what: &str, bytes: &[u64]) {
    let all = bytes.iter().sum::<u64>();
    let count = bytes.len() as u64;
    let most = bytes.iter().max().unwrap();
    println!("{count} janitors {what} {all} bytes: {bytes:?}; at most {} % through one", most * 100 / all);
    assert!(bytes.iter().all(|bytes| (4 * all..=16 * all).contains(&(10 * count * bytes))), "{bytes:?}");
}

/// Loses one host and checks that all janitors share the repair. `EGGS_TEST_FILES` sets the number of files.
fn a_lost_host_is_repaired_by_all(hosts: usize) {
    let files = std::env::var("EGGS_TEST_FILES").map_or(100 * hosts, |files| files.parse().unwrap());
    let mut cluster = Cluster::start(hosts, files, FILE_BYTES);
    let lost = cluster.prepare_to_lose("blockd-b");
    cluster.launch_janitors(&[]);
    cluster.lose("blockd-b");
    cluster.until_empty("blockd-b", TOO_LONG * (4 + files as u32 / 2000));
    assert_shared("rebuilt", &cluster.counters("eggs_janitor_repaired_bytes_total"));
    let written: u64 = cluster.counters("eggs_janitor_repaired_blocks_total").iter().sum();
    println!("{written} blocks were written for {lost} lost ones");
    assert!((lost..lost + lost / 4).contains(&written), "little is done twice");
}

#[test]
fn three_janitors_share_repair_evenly() {
    a_lost_host_is_repaired_by_all(3);
}

#[test]
fn six_janitors_share_repair_evenly() {
    a_lost_host_is_repaired_by_all(6);
}

#[test]
fn each_janitor_scrubs_its_share() {
    let files = 300;
    let mut cluster = Cluster::start(3, files, FILE_BYTES);
    cluster.launch_janitors(&["--scrub-period", "10s"]);
    // Scrub rounds repeat, so any work done before all janitors had their shares soon becomes negligible.
    let before = cluster.counters("eggs_janitor_scrubbed_bytes_total");
    let checked = until("all files were checked twice", 4 * TOO_LONG, || {
        let now = cluster.counters("eggs_janitor_scrubbed_bytes_total");
        let checked: Vec<u64> = now.iter().zip(&before).map(|(now, before)| now - before).collect();
        (checked.iter().sum::<u64>() >= (3 * files * FILE_BYTES) as u64).then_some(checked)
    });
    assert_shared("checked", &checked);
    assert!(cluster.ctl.ok("scrub --json").json()["shards_done"].as_u64() <= Some(256));
}

/// This test needs root, because disks only differ in fullness when they are on separate file systems.
#[test]
fn all_janitors_move_blocks_to_a_new_empty_host() {
    let folder = scratch();
    let files = 180;
    let mount = |host: &&str| SlowDisk::mount(&folder.path().join("cluster").join(host), 1 << 30);
    let mounts = HOSTS[..4].iter().map(mount).collect();
    let mut cluster = Cluster::start_in(folder, mounts, 3, files, FILE_BYTES);
    cluster.mounts[..3].iter().for_each(|mount| mount.fill("filler", 400 << 20));
    cluster.daemons.launch("blockd-d");
    cluster.launch_janitors(&[]);
    // The first balancing plan is made after a minute. It empties one disk, which holds a block of every
    // other file.
    until("each janitor has moved blocks to the new host", 3 * TOO_LONG, || {
        let moved = cluster.counters("eggs_janitor_repaired_blocks_total");
        (moved.iter().all(|&blocks| blocks >= 5) && cluster.blocks_on("blockd-d") >= files / 4).then_some(())
    });
    // Kill the janitors so that no blocks move during verification.
    cluster.janitors.iter().for_each(|janitor| cluster.daemons.kill(janitor));
    cluster.ctl.ok("verify -r /data");
    cluster.assert_files_read();
}

/// Starts a cluster and loses one of its hosts. One of the three janitors repairs at only a third of 1 MB per
/// second.
fn losing_a_host_with_a_slow_janitor() -> Cluster {
    let mut cluster = Cluster::start(3, 90, 1 << 20);
    cluster.prepare_to_lose("blockd-b");
    cluster.janitors = &JANITORS[..2];
    cluster.launch_janitors(&[]);
    cluster.daemons.launch("janitor-slow");
    cluster.janitors = &["janitor-slow"];
    cluster.until_shared_by(3);
    cluster.lose("blockd-b");
    cluster
}

#[test]
fn work_of_a_hung_janitor_is_taken_over_before_disks_are_reported_empty() {
    let mut cluster = losing_a_host_with_a_slow_janitor();
    until("the slow one has done a part of its share", TOO_LONG, || {
        (cluster.counters("eggs_janitor_repaired_bytes_total")[0] > 0).then_some(())
    });
    let is_empty = |disk: &Value| disk["emptying"] == "empty";
    assert!(!cluster.disks_of("blockd-b").iter().all(is_empty), "JA-11");
    cluster.daemons.process("janitor-slow").signal(Signal::STOP);
    assert!(cluster.blocks_on("blockd-b") > 0, "it hangs in the middle");
    // If the janitor hangs just after it has replaced a block, the others wait 150 s for its unfinished file.
    cluster.until_empty("blockd-b", 2 * TOO_LONG);
    cluster.until_shared_by(2);
    cluster.daemons.process("janitor-slow").signal(Signal::CONT);
    cluster.until_shared_by(3);
    let text = cluster.ctl.ok("repairs").text().to_owned();
    assert_eq!(text.matches("1/3 of the files").count(), 3, "{text}");
}
