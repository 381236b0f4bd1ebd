//! Readers make one shard hot, `doctor` names it, and its advice spreads their requests (ADR 0068).
//!
//! The registry reports a rate after two minutes, so the test of the note takes five or six.

use std::collections::BTreeSet;

use eggs_client::Client;
use eggs_proto::pb;
use eggs_tests::{Ctl, TOO_LONG, Up, runtime, scratch, until};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Number of readers. Each reader has one file.
const READERS: usize = 32;

/// Looks up each path repeatedly, until the returned set is dropped.
fn read(runtime: &Runtime, client: &Client, path: impl Fn(usize) -> String) -> JoinSet<()> {
    let mut readers = JoinSet::new();
    for reader in 0..READERS {
        let client = client.clone();
        let path = path(reader);
        let looks = async move {
            loop {
                client.stat(&path).await.unwrap();
            }
        };
        readers.spawn_on(looks, runtime.handle());
    }
    readers
}

fn note(ctl: &Ctl) -> Option<Value> {
    let report = ctl.run(["doctor", "--json"]).json();
    report["notes"].as_array()?.iter().find(|note| note["kind"] == "hot_shard").cloned()
}

fn create_files(ctl: &Ctl, runtime: &Runtime, client: &Client) {
    // The directory is not on the shard of `/`, through which all paths lead.
    ctl.ok("mkdir --spread /home");
    ctl.ok("mkdir /home/hot");
    for reader in 0..READERS {
        runtime
            .block_on(async { client.make(format!("/home/hot/{reader}")).file("read often").await })
            .unwrap();
    }
}

/// Moves each file into a directory of its own, as `doctor` advises.
fn follow_advice(ctl: &Ctl) {
    ctl.ok("mkdir -p --spread /home/hot");
    for reader in 0..READERS {
        ctl.ok(&format!("mkdir /home/hot/part-{reader}"));
        ctl.ok(&format!("cp -r /home/hot/{reader} /home/hot/part-{reader}/file"));
        ctl.ok(&format!("rm /home/hot/{reader}"));
    }
}

#[test]
fn the_advice_for_a_hot_shard_moves_its_files_to_many_shards() {
    let folder = scratch();
    let runtime = runtime();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let client = runtime.block_on(up.client());
    let count_shards = |path: fn(usize) -> String| {
        let shard = |reader| runtime.block_on(client.stat(path(reader))).unwrap().inode.shard();
        (0..READERS).map(shard).collect::<BTreeSet<_>>().len()
    };
    create_files(&ctl, &runtime, &client);
    assert_eq!(count_shards(|reader| format!("/home/hot/{reader}")), 1);
    assert_eq!(note(&ctl), None);

    follow_advice(&ctl);
    let shards = count_shards(|reader| format!("/home/hot/part-{reader}/file"));
    assert!(shards >= READERS / 2, "{shards} shards");
    up.stop();
}

#[test]
fn doctor_names_a_hot_shard_and_its_advice_spreads_the_load() {
    let folder = scratch();
    let runtime = runtime();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let client = runtime.block_on(up.client());
    create_files(&ctl, &runtime, &client);
    let hot = runtime.block_on(client.stat("/home/hot")).unwrap().inode;
    assert_eq!(note(&ctl), None);

    let readers = read(&runtime, &client, |reader| format!("/home/hot/{reader}"));
    let found = until("doctor names a hot shard", 3 * TOO_LONG, || note(&ctl));
    let what = found["what"].as_str().unwrap();
    assert!(what.starts_with(&format!("shard {} is hot: it gets ", hot.shard().0)), "{what}");
    assert!(what.ends_with(" a second, mostly for directory /home/hot"), "{what}");
    for command in ["eggsctl stat DIR", "eggsctl mkdir -p --spread DIR", "eggsctl cp -r"] {
        assert!(found["advice"].as_str().unwrap().contains(command), "{found}");
    }
    assert_eq!(ctl.ok("stat --json /home/hot").json()["shard"], hot.shard().0);
    let text = ctl.run(["doctor"]).code(0).text();
    assert!(text.contains(" is hot: "), "{text}");
    drop(readers);

    follow_advice(&ctl);
    let readers = read(&runtime, &client, |reader| format!("/home/hot/part-{reader}/file"));
    // The note also ends when the requests do, so the test waits until the new shards report them.
    let rates = until("many shards have requests", 3 * TOO_LONG, || {
        let groups = runtime.block_on(client.cluster_map()).unwrap().groups;
        let rate = |place: &pb::GroupPlace| place.requests_per_second;
        let rates = groups.iter().map(rate).filter(|&rate| rate > 0).collect::<Vec<_>>();
        let is_even = 4 * rates.iter().max()? < rates.iter().sum::<u64>();
        (is_even && rates.len() >= READERS / 2).then_some(rates)
    });
    assert_eq!(note(&ctl), None, "{rates:?}");
    drop(readers);
    up.stop();
}
