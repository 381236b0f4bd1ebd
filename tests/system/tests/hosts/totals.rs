//! Tests of totals with a stalled shard and with several janitors.

use std::time::Duration;

use eggs_client::{Client, InodeId, Options, Quota, Replace};
use eggs_proto::pb;
use eggs_tests::{Daemons, Hosts, HostsConfig, TOO_LONG, get, runtime, scratch, until, until_upgraded};
use rustix::process::Signal;
use serde_json::json;

const JANITORS: [&str; 3] = ["janitor-a", "janitor-b", "janitor-c"];
/// Number of directories to create. Directories in the root are assigned to shards round-robin.
const DIRECTORIES: u64 = 12;

/// Puts a file of ten bytes into each directory.
async fn add_files(client: &Client, name: u64) {
    for directory in 0..DIRECTORIES {
        client.mkdir_all(format!("/{directory}")).await.unwrap();
        client.make(format!("/{directory}/{name}")).file(vec![0; 10]).await.unwrap();
    }
}

/// Finds a host that is the only voter of some shard, but does not hold the root's shard.
fn host_without_the_root(map: &pb::ClusterMapReply) -> Option<String> {
    let is_settled = |place: &&pb::GroupPlace| place.voters.len() == 1 && place.voters == place.wanted;
    let shards = map.groups.iter().filter(|place| place.group < 256).filter(is_settled).collect::<Vec<_>>();
    let root = shards.iter().find(|place| place.group == u32::from(InodeId::ROOT.shard().0))?;
    let other = shards.iter().find(|place| place.voters != root.voters)?;
    map.stores.iter().find(|store| store.id == other.voters[0]).map(|store| store.host.clone())
}

/// Waits until two hosts have shards. Returns the name of one, and the path of a new directory on the other.
async fn host_and_directory_elsewhere(client: &Client) -> (String, String) {
    let began = std::time::Instant::now();
    let (name, map) = loop {
        let map = client.cluster_map().await.unwrap();
        if let Some(name) = host_without_the_root(&map) {
            break (name, map);
        }
        assert!(began.elapsed() < TOO_LONG, "one host has all shards");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    };
    let place = |inode: InodeId| {
        let place = map.groups.iter().find(|place| place.group == u32::from(inode.shard().0)).unwrap();
        (&place.voters, &place.wanted)
    };
    for top in (0..256).map(|n| format!("/{n}")) {
        client.mkdir_all(&top).await.unwrap();
        if place(client.directory(&top).await.unwrap().inode()) == place(InodeId::ROOT) {
            return (name, top);
        }
    }
    panic!("no directory is on the host of the root");
}

#[test]
fn du_reports_stored_totals_while_a_host_is_stalled() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig { replicas: 1, ..HostsConfig::new(2) });
    let runtime = runtime();
    let client = runtime.block_on(hosts.client());
    runtime.block_on(until_upgraded(&client));
    let (name, top) = runtime.block_on(host_and_directory_elsewhere(&client));
    runtime.block_on(async {
        client.make(format!("{top}/own")).file(vec![0; 700]).await.unwrap();
        for directory in 0..DIRECTORIES {
            client.mkdir_all(format!("{top}/{directory}")).await.unwrap();
            client.make(format!("{top}/{directory}/f")).file(vec![0; 10]).await.unwrap();
        }
    });
    let host = (0..2).find(|&host| hosts.name(host) == name).unwrap();
    hosts.process(host, "shard").hold();

    // No janitor runs, so a directory's stored totals cover only its own files. A tree walk would also find
    // the others.
    let outcome = hosts.ctl().run(["du", "-d", "1", "--json", &top]).code(0);
    outcome.says(&["stored totals", "their age is not known"]);
    let rows = outcome.json();
    let rows = rows.as_array().unwrap();
    assert_eq!(rows.len() as u64, DIRECTORIES + 1);
    let root = rows.last().unwrap();
    assert_eq!(json!([root["size"], root["stored"], root["current_to"]]), json!([700, true, null]));

    hosts.process(host, "shard").signal(Signal::CONT);
    until("exact totals", TOO_LONG, || {
        let rows = hosts.ctl().run(["du", "-s", "--json", &top]).code(0).json();
        (rows[0]["size"] == 700 + 10 * DIRECTORIES && rows[0]["stored"].is_null()).then_some(())
    });
}

/// No janitor runs, so the stored totals of both trees have no bytes.
#[test]
fn quota_counts_new_files_while_another_host_is_stalled() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig { replicas: 1, ..HostsConfig::new(2) });
    let runtime = runtime();
    let client = runtime.block_on(hosts.client());
    runtime.block_on(until_upgraded(&client));
    let (name, top) = runtime.block_on(host_and_directory_elsewhere(&client));
    for tree in ["limited", "new"] {
        runtime.block_on(client.mkdir_all(format!("{top}/{tree}/below"))).unwrap();
        runtime.block_on(async {
            client.make(format!("{top}/{tree}/below/f")).file(vec![0; 60]).await.unwrap()
        });
    }
    let quota = Quota { bytes: Some(100), files: None };
    let limited = runtime.block_on(client.directory(format!("{top}/limited"))).unwrap().inode();
    runtime.block_on(client.set_quota(limited, quota)).unwrap();
    let other = runtime.block_on(hosts.client());
    let host = (0..2).find(|&host| hosts.name(host) == name).unwrap();
    hosts.process(host, "shard").hold();

    // The rename is refused only if both trees are counted in full.
    let moving = other.rename(format!("{top}/new"), format!("{top}/limited/new"), Replace::Refuse);
    let error = runtime.block_on(moving).unwrap_err();
    assert!(error.is_over_quota(), "{error}");
    hosts.process(host, "shard").signal(Signal::CONT);
}

#[test]
fn janitors_share_totals_and_take_over_from_one_that_is_killed() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    for janitor in JANITORS {
        daemons.launch(janitor);
    }
    let runtime = runtime();
    let options = Options { shuckle: vec![daemons.shuckle().to_string()], ..Options::default() };
    let client = runtime.block_on(Client::connect(options)).unwrap();
    runtime.block_on(until_upgraded(&client));
    let has_propagated = |janitor: &&str| {
        let page = get(daemons.address(janitor), "/metrics").body;
        let count =
            |line: &str| line.strip_prefix("eggs_janitor_totals_inodes_total")?.trim().parse::<u64>().ok();
        page.lines().find_map(count).is_some_and(|count| count > 0)
    };
    let mut batches = 0;
    until("each janitor has propagated totals", TOO_LONG, || {
        runtime.block_on(add_files(&client, batches));
        batches += 1;
        JANITORS.iter().all(has_propagated).then_some(())
    });

    daemons.kill(JANITORS[0]);
    runtime.block_on(add_files(&client, batches));
    let written = client.now();
    let usage = until("stored totals that are later than the files", TOO_LONG, || {
        let census = runtime.block_on(client.census_within(Duration::ZERO)).unwrap();
        let usage = runtime.block_on(census.usage(InodeId::ROOT)).unwrap();
        (usage.current_to >= written).then_some(usage)
    });
    assert_eq!(usage.files, (batches + 1) * DIRECTORIES);
}
