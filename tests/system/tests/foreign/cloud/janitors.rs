//! Three janitors share tiering and exports, and two take over from one that is killed (JA-15, TI-5).

use std::fs;
use std::net::SocketAddr;

use eggs_daemon::clock::wall;
use eggs_testkit::Software;
use eggs_tests::{
    Ctl, Daemons, Process, TOO_LONG, assert_same_tree, bytes, metric, program, reserve_port, until,
};

use super::tiers::until_all_in;
use super::{Cloud, MIB, QUICK, write};

const JANITORS: usize = 3;
const COPIED: &str = "eggs_janitor_copied_to_bucket_bytes_total";
const EXPORTED: &str = "eggs_janitor_exported_bytes_total";
/// Number of files stored per batch.
const BATCH: usize = 12;
/// Number of exports, chosen so that a janitor gets none in only one run in 700,000.
const EXPORTS: usize = 36;

struct Janitor {
    host: String,
    address: SocketAddr,
    process: Process,
}

struct Cluster {
    janitors: Vec<Janitor>,
    daemons: Daemons,
    ctl: Ctl,
}

impl Cluster {
    fn start(cloud: &Cloud) -> Cluster {
        let daemons = Daemons::start(&cloud.path("daemons"));
        let ctl = cloud.ctl(&daemons.ctl().with_secret(daemons.secret()));
        let mut cluster = Cluster { janitors: Vec::new(), daemons, ctl };
        for number in 0..JANITORS {
            let host = format!("janitor-{number}");
            let (address, process) = cluster.spawn(cloud, "eggs-janitor", &host, &QUICK);
            cluster.janitors.push(Janitor { host, address, process });
        }
        until("the janitors have their shares", TOO_LONG, || {
            let repairs = cluster.ctl.ok("repairs --json").json();
            let sharing = repairs["janitors"].as_array()?.iter().filter(|janitor| janitor["shares"] == true);
            (sharing.count() == JANITORS).then_some(())
        });
        cluster
    }

    /// Starts a daemon that has the credentials of the bucket.
    fn spawn(&self, cloud: &Cloud, name: &str, host: &str, options: &[&str]) -> (SocketAddr, Process) {
        let address = reserve_port();
        let mut command = program(name);
        command.arg(format!("--listen={address}")).arg(format!("--shuckle={}", self.daemons.shuckle()));
        command.args(["--host", host]).args(options).arg("--secret-file").arg(self.daemons.secret());
        (address, Process::spawn(host, command.envs(cloud.variables())))
    }

    fn have_all_counted(&self, counter: &str) -> bool {
        self.janitors.iter().all(|janitor| metric(janitor.address, counter, "") > 0.0)
    }

    /// Kills the chosen janitor, which changes the shares of all janitors.
    fn kill_chosen(&mut self) {
        let chosen = self.ctl.ok("repairs --json").json()["janitor"].to_string();
        let index = self.janitors.iter().position(|janitor| chosen.contains(&janitor.host)).unwrap();
        self.janitors.remove(index).process.kill();
    }
}

/// Stores a batch of files in `/data` and in the folder `tree`. Returns their paths.
fn store(cloud: &Cloud, ctl: &Ctl, batch: usize) -> Vec<String> {
    let numbers = batch * BATCH..(batch + 1) * BATCH;
    for n in numbers.clone() {
        write(&cloud.path(&format!("tree/{n}")), bytes(2 * MIB, n as u64));
    }
    ctl.ok("sync tree eggs:/data");
    numbers.map(|n| format!("/data/{n}")).collect()
}

#[test]
fn janitors_share_tiering_and_take_over_after_a_kill() {
    let cloud = Cloud::start(Software::Minio);
    let mut cluster = Cluster::start(&cloud);
    let ctl = cluster.ctl.clone();
    let _bucket = cluster.spawn(&cloud, "eggs-blockd", "bucket", &[&cloud.disk()]);
    until("the bucket is known", TOO_LONG, || {
        ctl.run(["disk", "ls"]).text().contains("s3://eggs/flat").then_some(())
    });
    ctl.ok("mkdir /data");
    drop(ctl.run(["policy", "set", "/data", "cloud=1s"]).code(0));
    // A janitor may have no file of a batch, or learn of its share late.
    let mut paths = Vec::new();
    until("each janitor has copied files", TOO_LONG, || {
        let batch = store(&cloud, &ctl, paths.len() / BATCH);
        batch.iter().for_each(|path| until_all_in("both", &ctl, path));
        paths.extend(batch);
        cluster.have_all_counted(COPIED).then_some(())
    });

    cluster.kill_chosen();
    paths.extend(store(&cloud, &ctl, paths.len() / BATCH));
    drop(ctl.run(["policy", "set", "/data", "local=1s"]).code(0));
    paths.iter().for_each(|path| until_all_in("bucket", &ctl, path));
    ctl.ok("sync eggs:/data back");
    assert_same_tree(&cloud.path("tree"), &cloud.path("back"));
    ctl.assert_clean();
}

fn until_all_are_complete(ctl: &Ctl) {
    let now = wall().0;
    until("the exports are complete", 2 * TOO_LONG, || {
        let exports = ctl.ok("export ls --json").json();
        let complete =
            exports.as_array()?.iter().filter(|export| export["complete_at_ns"].as_u64() > Some(now));
        (complete.count() == EXPORTS).then_some(())
    });
}

#[test]
fn janitors_share_exports_and_take_over_after_a_kill() {
    let cloud = Cloud::start(Software::Minio);
    let mut cluster = Cluster::start(&cloud);
    let ctl = cluster.ctl.clone();
    let trees = (0..EXPORTS).map(|n| format!("{n:02}")).collect::<Vec<_>>();
    let file = |tree: &str, name: &str| cloud.path(&format!("tree/{tree}/{name}"));
    for tree in &trees {
        for name in ["stays", "changes", "goes"] {
            write(&file(tree, name), format!("{name} in {tree}"));
        }
    }
    ctl.ok("sync tree eggs:/data");
    for tree in &trees {
        ctl.ok(&format!("export add /data/{tree} s3://eggs/mirror/{tree}"));
    }
    until_all_are_complete(&ctl);
    cloud.assert_has("mirror", "tree");
    assert!(cluster.have_all_counted(EXPORTED));

    for (n, tree) in (0..).zip(&trees) {
        write(&file(tree, "changes"), bytes(70_000, n));
        write(&file(tree, "comes"), tree);
        fs::remove_file(file(tree, "goes")).unwrap();
    }
    // The export rounds for these changes are in progress when the janitor is killed.
    ctl.ok("sync --delete tree eggs:/data");
    cluster.kill_chosen();
    for tree in &trees {
        write(&file(tree, "late"), tree);
    }
    ctl.ok("sync tree eggs:/data");
    until_all_are_complete(&ctl);
    cloud.assert_has("mirror", "tree");
}
