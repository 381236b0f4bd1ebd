//! Tests that a mount serves an unchanged tree from memory and never returns stale data, even after the mount
//! was stopped or the leader changed.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;

use eggs_client::{Client, Options};
use eggs_tests::{
    Daemons, MountedDirectory, TOO_LONG, get, reserve_port, runtime, scratch, until, until_upgraded,
};
use rustix::process::Signal;

use super::names;

const FILES: usize = 20;
/// Number of back-to-back passes. A mount takes a lease only after 32 reads of a shard within five seconds,
/// which passes with pauses between them would not reach.
const BURST: usize = 40;

fn reads(metrics: SocketAddr) -> String {
    let page = get(metrics, "/metrics").body;
    page.lines()
        .filter(|line| line.starts_with("eggs_client_requests_total") && line.contains("shard_read"))
        .collect()
}

/// Repeatedly lists a directory, opens its files and looks up a missing name, until a whole pass sends no
/// request.
fn until_served_from_cache(directory: &Path, metrics: SocketAddr) {
    let pass = || {
        for name in names(directory) {
            File::open(directory.join(name)).unwrap();
            assert!(File::open(directory.join("new")).is_err());
        }
    };
    until("a pass without requests", TOO_LONG, || {
        (0..BURST).for_each(|_| pass());
        let before = reads(metrics);
        pass();
        (reads(metrics) == before).then_some(())
    });
}

#[test]
fn mount_serves_idle_tree_from_cache_and_sees_every_change() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    runtime().block_on(async {
        until_upgraded(&Client::connect(Options::new(daemons.shuckle().to_string())).await.unwrap()).await;
    });
    let ctl = daemons.ctl();
    let metrics = reserve_port();
    let options = ["--metrics", &metrics.to_string()];
    let mut mount = MountedDirectory::start(daemons.shuckle(), &folder.path().join("m"), &options);
    for event in ["running", "stopped", "restarted"] {
        let directory = mount.path().join(event);
        fs::create_dir(&directory).unwrap();
        (0..FILES).for_each(|n| fs::write(directory.join(n.to_string()), "old").unwrap());
        until_served_from_cache(&directory, metrics);
        if event == "stopped" {
            mount.process().hold();
        } else if event == "restarted" {
            daemons.kill("shard");
            daemons.launch("shard");
        }
        ctl.run_with(["put", "-", &format!("/{event}/new")], b"new").ok();
        ctl.ok(&format!("mv /{event}/0 /{event}/zero"));
        mount.process().signal(Signal::CONT);
        assert_eq!(fs::read(directory.join("new")).unwrap(), b"new", "{event}");
        assert!(File::open(directory.join("0")).is_err(), "{event}");
        assert_eq!(fs::read(directory.join("zero")).unwrap(), b"old", "{event}");
    }
    mount.stop();
}
