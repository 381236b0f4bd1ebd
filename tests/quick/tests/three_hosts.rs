//! Tests `eggsctl up --replicas 3` with restarts, kills, and a host that has lost its metadata.

use eggs_tests::{TOO_LONG, Up, bytes, get, remove_folder, run, scratch, until};

#[test]
fn three_hosts_in_one_process_survive_restarts_and_losing_one_hosts_metadata() {
    let folder = scratch();
    let data = folder.path().join("data");
    let contents = bytes(3_000_000, 7);
    let up = Up::start_with(&data, &["--replicas", "3"]);
    let status = up.ctl().ok("status --json --check").json();
    assert_eq!((&status["replicas"], status["disks"].as_array().unwrap().len()), (&3.into(), 9), "{status}");
    let id = status["cluster_id"].clone();
    up.ctl().run_with(["put", "-", "/f"], &contents).ok();
    up.ctl().ok("mkdir -p /a/b/c");
    one_of_three_registries_leads(&up);
    up.stop();
    // `up` keeps the cluster's existing replica count when `--replicas` is omitted.
    let again = Up::start(&data);
    assert_eq!(again.ctl().ok("cat /f").stdout, contents);
    again.ctl().ok("mkdir /d");
    again.kill();
    let other = run(&mut Up::command(&data, &["--replicas", "1"]), b"", TOO_LONG).code(1).stderr;
    assert!(other.contains("has 3"), "{other}");
    let again = Up::start_with(&data, &["--replicas", "3"]);
    let status = again.ctl().ok("status --json --check").json();
    assert_eq!((&status["cluster_id"], &status["replicas"]), (&id, &3.into()), "{status}");
    assert_eq!(again.ctl().ok("cat /f").stdout, contents);
    assert_eq!(again.ctl().names("/"), ["a", "d", "f"]);
    again.kill();
    // A host that has lost all its metadata recovers it from the other replicas.
    for part in ["shuckle", "shard", "crossdir"] {
        remove_folder(data.join("host-3").join(part));
    }
    let again = Up::start(&data);
    assert_eq!(again.ctl().ok("cat /f").stdout, contents);
    again.ctl().assert_clean();
    again.stop();
}

/// Checks that exactly one registry is the leader. Each registry in the process exports its own leader
/// metric.
fn one_of_three_registries_leads(up: &Up) {
    until("the metrics name one leader", TOO_LONG, || {
        let page = get(up.address(), "/metrics").body;
        let all = page.lines().filter_map(|line| line.strip_prefix("eggs_shuckle_leader{"));
        let mut leads: Vec<&str> = all.filter_map(|line| Some(line.rsplit_once(' ')?.1)).collect();
        leads.sort_unstable();
        (leads == ["0", "0", "1"]).then_some(())
    });
}
