//! Tests of spans that are under-spread because the cluster was small. Such spans are reported, and are
//! spread once the cluster has grown.

use std::fs;
use std::time::Duration;

use eggs_tests::{Ctl, Daemons, assert_same_tree, bytes, get, json, problems, scratch, seed, until};
use serde_json::Value;

/// Time limit for spreading on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);
/// Together with the two initial hosts, these give one host per block of a span under the default policies.
const NEW_HOSTS: [&str; 4] = ["blockd-c", "blockd-d", "blockd-e", "blockd-f"];

/// Uses `stat` to count the under-spread spans of `files`, all their spans that have blocks, and those
/// blocks.
fn count_spans(ctl: &Ctl, files: &[String]) -> (u64, u64, u64) {
    let mut under_spread = 0;
    let mut spans = 0;
    let mut blocks = 0;
    for file in files {
        for span in ctl.ok(&format!("stat --json /data/{file}")).json()["spans"].as_array().unwrap() {
            let Some(of_span) = span["blocks"].as_array().filter(|blocks| !blocks.is_empty()) else {
                continue;
            };
            spans += 1;
            blocks += of_span.len() as u64;
            under_spread += u64::from(span["under_spread"] == true);
        }
    }
    (under_spread, spans, blocks)
}

/// Waits until `repairs` and the dashboard both report the given span counts, and returns the spread task.
fn wait_until_propagated(daemons: &Daemons, ctl: &Ctl, (spans, of): (u64, u64)) -> Value {
    let is_wanted = |told: &Value| told["under_spread"]["spans"] == spans && told["under_spread"]["of"] == of;
    until("the under-spread spans are counted", LIMIT, || {
        let told = ctl.ok("repairs --json").json();
        let dashboard = json(daemons.shuckle(), "/api/v1/janitor");
        let task = told["tasks"].as_array().unwrap().iter().find(|task| task["kind"] == "spread")?.clone();
        let is_counted = task["spans_done"] == of - spans && task["spans_total"] == of;
        (is_wanted(&told) && is_wanted(&dashboard) && is_counted).then_some(task)
    })
}

#[test]
fn spans_are_spread_over_more_failure_domains_after_the_cluster_grows() {
    seed();
    let folder = scratch();
    let source = folder.path().join("source");
    fs::create_dir(&source).unwrap();
    let mut files = Vec::new();
    for (n, size) in [100, 5000, 70_000, 300_000, 1 << 20, 3_500_000].into_iter().enumerate() {
        for copy in 0..2 {
            let name = format!("{size}-{copy}");
            fs::write(source.join(&name), bytes(size, (n * 10 + copy) as u64)).unwrap();
            files.push(name);
        }
    }
    let mut daemons = Daemons::start(&folder.path().join("cluster"));
    let ctl = daemons.ctl().with_secret(daemons.secret()).in_folder(folder.path());
    ctl.ok("put -r source /data");
    let (near, all, blocks) = count_spans(&ctl, &files);
    assert!(near == all && all > 0, "two failure domains are too few for any of {all}: {near}");

    daemons.launch("janitor-spread");
    // Spans that were placed before the shards knew the second host are spread first.
    let kinds = until("nothing more can be spread", LIMIT, || {
        let task = wait_until_propagated(&daemons, &ctl, (near, all));
        let kinds = ctl.ok("repairs --json").json()["under_spread"].clone();
        let settled =
            format!("spans: {} exposed and {} crowded of {all}", kinds["exposed"], kinds["crowded"]);
        (task["state"] == settled).then_some(kinds)
    });
    assert!(
        kinds["exposed"] != 0 && kinds["crowded"] != 0,
        "mirrors survive one of two domains, 4+2 does not: {kinds}"
    );
    assert_eq!(
        problems(&json(daemons.shuckle(), "/api/v1/status")),
        Vec::<String>::new(),
        "the disks allow nothing better"
    );

    NEW_HOSTS.into_iter().for_each(|host| daemons.launch(host));
    let task = wait_until_propagated(&daemons, &ctl, (0, all));
    assert_eq!(task["bytes_done"], task["bytes_total"], "{task}");
    assert_eq!(count_spans(&ctl, &files), (0, all, blocks));
    let metrics = get(daemons.address("janitor-spread"), "/metrics").body;
    assert!(metrics.lines().any(|line| line == "eggs_janitor_under_spread_spans 0"), "{metrics}");
    assert!(metrics.contains("eggs_janitor_spread_blocks_total"), "{metrics}");
    ctl.ok("get -r /data back");
    assert_same_tree(&source, &folder.path().join("back"));
    let _ = ctl.run(["verify", "-r", "/"]).code(0);
    ctl.assert_clean();

    until("what was moved is erased", LIMIT, || {
        let disks = json(daemons.shuckle(), "/api/v1/block-services")["block_services"].clone();
        let on_disks =
            disks.as_array().unwrap().iter().filter_map(|disk| disk["blocks"].as_u64()).sum::<u64>();
        (on_disks == blocks).then_some(())
    });
    daemons.stop("janitor-spread");
}

/// The file is only crowded, not exposed, so no command waits for it.
#[test]
fn file_written_during_host_outage_is_spread_after_host_returns() {
    seed();
    let folder = scratch();
    let mut daemons = Daemons::start(&folder.path().join("cluster"));
    let ctl = daemons.ctl().with_secret(daemons.secret());
    NEW_HOSTS.into_iter().for_each(|host| daemons.launch(host));
    ctl.ok("mkdir /data");
    let files = ["file".to_owned()];
    let contents = bytes(1 << 20, 1);
    let put = || {
        ctl.run_with(["put", "-", "/data/file"], &contents).ok();
        count_spans(&ctl, &files).0
    };
    until("all hosts take blocks", LIMIT, || (put() == 0).then_some(()));
    daemons.launch("janitor-patient");

    daemons.stop(NEW_HOSTS[0]);
    until("the host is missed", LIMIT, || {
        (!problems(&json(daemons.shuckle(), "/api/v1/status")).is_empty()).then_some(())
    });
    assert_eq!(put(), 1, "five failure domains are too few");
    daemons.launch(NEW_HOSTS[0]);
    until("the file is spread", LIMIT, || (count_spans(&ctl, &files).0 == 0).then_some(()));
    daemons.stop("janitor-patient");
}
