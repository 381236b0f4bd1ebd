//! Tests that operations within one tree need only one shard, and that new directories are placed where there
//! is capacity.

use std::collections::BTreeSet;

use eggs_tests::{Ctl, Up, get, runtime, scratch, until_upgraded};

/// Number of directories that are created to observe their placement.
const DIRECTORIES: usize = 8;

/// Returns the number of changes that clients have requested from the coordinator.
pub fn asked(up: &Up) -> u64 {
    let text = get(up.address(), "/metrics").body;
    let changes = ["mkdir", "mkdir_path", "rmdir", "move", "exchange"].map(|op| format!("op=\"{op}\""));
    let counts = text.lines().filter(|line| line.starts_with("eggs_crossdir_request_seconds_count"));
    let counts = counts.filter(|line| changes.iter().any(|change| line.contains(change)));
    counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64
}

fn start(data: &std::path::Path) -> Up {
    let up = Up::start(data);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    up
}

fn put(ctl: &Ctl, path: &str) {
    ctl.run_with(["put", "-", path], path.as_bytes()).ok();
}

#[test]
fn operations_within_one_tree_bypass_the_coordinator() {
    let folder = scratch();
    let up = start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /tree");
    let before = asked(&up);
    assert!(before > 0, "the coordinator counts what it is asked for");
    ctl.ok("mkdir /tree/a");
    ctl.ok("mkdir -p /tree/b/c/d");
    for path in ["/tree/one", "/tree/other", "/tree/b/file", "/tree/b/c/file"] {
        put(&ctl, path);
    }
    ctl.ok("mv /tree/one /tree/a/one");
    ctl.ok("mv --exchange /tree/other /tree/b/file");
    assert_eq!(ctl.ok("cat /tree/a/one /tree/other /tree/b/file").text(), "/tree/one/tree/b/file/tree/other");
    ctl.refused("mkdir /tree/a", &["/tree/a", "file exists"]);
    ctl.refused("mkdir /tree/none/a", &["/tree/none", "no such file or directory"]);
    ctl.refused("rmdir /tree/b", &["/tree/b", "not empty"]);
    ctl.ok("rmdir /tree/b/c/d");
    ctl.ok("rm -r /tree/b");
    assert_eq!(ctl.names("/tree"), ["a", "other"]);
    assert_eq!(asked(&up), before, "of all this the coordinator knows nothing");

    // Deleted entries can still be undeleted, and directory moves work as usual.
    ctl.ok("undelete -r /tree/b");
    assert_eq!(ctl.ok("cat /tree/b/c/file").text(), "/tree/b/c/file");
    ctl.ok("mv /tree/b/c /tree/a/c");
    ctl.refused("mv /tree/a /tree/a/c/a", &["into itself"]);
    assert!(asked(&up) > before);
    ctl.assert_clean();
    up.stop();
}

/// Returns the shard of each directory.
pub fn shards(ctl: &Ctl, paths: &[String]) -> Vec<u64> {
    let shard = |path: &String| ctl.ok(&format!("stat --json {path}")).json()["shard"].as_u64();
    paths.iter().map(|path| shard(path).expect("a shard")).collect()
}

#[test]
fn subdirectories_stay_on_parent_shard_unless_spread() {
    let folder = scratch();
    let up = start(&folder.path().join("data"));
    let ctl = up.ctl();
    let make = |parent: &str| -> Vec<String> {
        let paths: Vec<String> = (0..DIRECTORIES).map(|n| format!("{parent}/d{n}")).collect();
        ctl.ok(&format!("mkdir {}", paths.join(" ")));
        paths
    };
    let different = |shards: Vec<u64>| shards.into_iter().collect::<BTreeSet<u64>>().len();

    let top = make("");
    assert_eq!(different(shards(&ctl, &top)), DIRECTORIES, "in the root they go to shard after shard");
    let home = shards(&ctl, &top[..1])[0];
    assert!(ctl.ok("stat /d0").text().lines().any(|line| line == format!("shard={home}")));
    assert_eq!(shards(&ctl, &make("/d0")), [home; DIRECTORIES]);

    ctl.ok("mkdir --spread /d0/home");
    let homes = make("/d0/home");
    assert_eq!(different(shards(&ctl, &homes)), DIRECTORIES);
    // One level further down, directories stay on their parent's shard.
    assert_eq!(shards(&ctl, &make(&homes[0])), [shards(&ctl, &homes[..1])[0]; DIRECTORIES]);
    // Turn spreading on for an existing directory.
    ctl.ok("mkdir -p --spread /d0/d1");
    assert_eq!(different(shards(&ctl, &make("/d0/d1"))), DIRECTORIES);
    // Turn spreading off again. Do it twice, because that must also work when it is already off.
    ctl.ok("mkdir --spread /d0/again");
    for _ in 0..2 {
        ctl.ok("mkdir -p --no-spread /d0/again");
    }
    assert_eq!(shards(&ctl, &make("/d0/again")), [home; DIRECTORIES]);
    ctl.refused("mkdir -p --no-spread /", &["always on different shards"]);
    ctl.assert_clean();
    up.stop();
}
