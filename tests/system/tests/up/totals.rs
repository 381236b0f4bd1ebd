//! Tests for totals, for `diff`, and for recording who deleted a name.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::{Client, InodeId, ListOptions, Replace, Time};
use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_tests::{
    Ctl, TOO_LONG, Up, assert_totals_are_right, bytes, rng, runtime, scratch, until, until_propagated,
    until_upgraded, write_private,
};
use rand::seq::IndexedRandom as _;
use serde_json::Value;

fn put(ctl: &Ctl, path: &str, size: usize) {
    ctl.run_with(["put", "-", path], &bytes(size, size as u64)).ok();
}

/// Returns the number of bytes owned by deleted entries in the whole tree.
async fn past_bytes(client: &Client) -> u64 {
    let mut waiting = vec![(InodeId::ROOT, true)];
    let mut sum = 0;
    while let Some((directory, lives)) = waiting.pop() {
        for dead in [true, false].into_iter().filter(|&dead| dead || lives) {
            let options = ListOptions { dead, attributes: true, ..ListOptions::default() };
            for entry in client.list_inode(directory, options).all().await.unwrap() {
                if entry.target.is_directory() && (entry.owned || !dead) {
                    waiting.push((entry.target, !dead));
                } else if dead && entry.owned {
                    sum += entry.metadata.unwrap().size;
                }
            }
        }
    }
    sum
}

/// Returns the inode and mode of every path that exists at an instant.
async fn tree(client: &Client, at: Time) -> BTreeMap<String, (InodeId, u32)> {
    let mut waiting = vec![(InodeId::ROOT, String::new())];
    let mut all = BTreeMap::new();
    while let Some((directory, path)) = waiting.pop() {
        let options = ListOptions { attributes: true, ..ListOptions::default() };
        for entry in client.at(at).list_inode(directory, options).all().await.unwrap() {
            let path = format!("{path}/{}", entry.name_lossy());
            waiting.extend(entry.target.is_directory().then(|| (entry.target, path.clone())));
            all.insert(path, (entry.target, entry.metadata.unwrap().mode));
        }
    }
    all
}

/// Makes random changes, many of which are rejected. Top-level directories are on different shards.
async fn change(client: &Client, ctl: &Ctl, rng: &mut impl rand::RngExt, count: usize) {
    for _ in 0..count {
        let all = tree(client, Time::ZERO).await;
        let directories = all
            .iter()
            .filter(|(_, (inode, _))| inode.is_directory())
            .map(|(path, _)| path.as_str())
            .chain([""])
            .collect::<Vec<_>>();
        let new = format!("{}/n{}", directories.choose(rng).unwrap(), rng.random_range(0..6));
        let old = all.keys().collect::<Vec<_>>().choose(rng).map_or("/none", |path| path.as_str());
        match rng.random_range(0..12) {
            0..=2 => drop(client.mkdir_all(format!("{new}/below")).await),
            3..=6 => {
                drop(
                    client.make(&new).replace(Replace::File).file(bytes(rng.random_range(0..9000), 1)).await,
                );
            }
            7 | 8 => drop(ctl.run(["mv", old, &new])),
            9 => drop(ctl.run(["rm", "-r", old])),
            10 => drop(ctl.run(["undelete", "-r", &new])),
            _ => drop(ctl.run(["chmod", &format!("7{}0", rng.random_range(0..8)), old])),
        }
    }
}

/// Asserts that applying the output of `diff` to the earlier tree gives the later one.
async fn assert_diff_is_right(client: &Client, ctl: &Ctl, from: Time, to: Time) {
    let before = tree(client, from).await;
    let after = tree(client, to).await;
    let Value::Array(rows) = ctl.ok(&format!("diff --json --from {} --to {}", from.0, to.0)).json() else {
        panic!()
    };
    let text = |value: &Value| value["path"].as_str().unwrap().to_owned();
    let of_kind = |kind: &'static str| rows.iter().filter(move |row| row["change"] == kind);
    let moves = of_kind("moved").map(|row| (text(&row["from"]), text(row))).collect::<BTreeMap<_, _>>();
    let mut made = BTreeMap::new();
    for (path, found) in before.iter().filter(|(path, _)| of_kind("removed").all(|row| text(row) != **path)) {
        let moved = moves.iter().rev().find(|(from, _)| format!("{path}/").starts_with(&format!("{from}/")));
        made.insert(moved.map_or(path.clone(), |(from, to)| path.replacen(from, to, 1)), *found);
    }
    for path in ["added", "modified", "attributes", "moved"].into_iter().flat_map(of_kind).map(text) {
        assert!(
            made.get(&path) != after.get(&path) || moves.values().any(|to| *to == path),
            "{path} has not changed"
        );
        made.insert(path.clone(), after[&path]);
    }
    let of_files = |tree: BTreeMap<String, (InodeId, u32)>| {
        tree.into_iter()
            .map(|(path, found)| (path, Some(found).filter(|(inode, _)| !inode.is_directory())))
            .collect::<Vec<_>>()
    };
    assert_eq!(of_files(made), of_files(after), "{rows:#?}");
}

#[test]
fn totals_and_diff_stay_exact_across_janitor_runs_and_kills() {
    let folder = scratch();
    let mut rng = rng("changes");
    let runtime = runtime();
    let mut instants = Vec::new();
    for round in 0..3 {
        let up = Up::start(&folder.path().join("data"));
        runtime.block_on(async {
            let client = up.client().await;
            let ctl = up.ctl();
            until_upgraded(&client).await;
            for count in [40, 2, 1] {
                change(&client, &ctl, &mut rng, count).await;
                let past = past_bytes(&client).await;
                instants.push(client.now());
                for is_told in [false, true].into_iter().take(1 + usize::from(count == 40 || round == 0)) {
                    if is_told {
                        until_propagated(&client).await;
                    }
                    assert_totals_are_right(&ctl);
                    assert_eq!(ctl.ok("df --json").json()["totals"]["past_bytes"], past);
                    for &from in instants.iter().rev().skip(1).take(3) {
                        assert_diff_is_right(&client, &ctl, from, client.now()).await;
                    }
                }
            }
            ctl.assert_clean();
        });
        up.kill();
    }
}

#[test]
fn the_cost_of_du_and_diff_does_not_grow_with_the_tree() {
    let folder = scratch();
    let runtime = runtime();
    let up = Up::start(&folder.path().join("data"));
    runtime.block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        // Create more directories than fit in one page of children.
        for n in 0..1100 {
            client.mkdir_all(format!("/wide/{n}")).await.unwrap();
            client.make(format!("/wide/{n}/f")).file(vec![0; 10]).await.unwrap();
        }
        let root = InodeId::ROOT;
        assert_eq!(client.census().await.unwrap().usage(root).await.unwrap().bytes, 11_000);
        until_propagated(&client).await;
        // Because clocks may differ, a census also reads directories that changed shortly before it, and
        // reports them as changed. Wait until that window has passed.
        let told = client.now();
        until("a tree that has rested", TOO_LONG, || {
            (client.now().since(told) > 2 * CLOCK_OFFSET_MAX).then_some(())
        });
        let since = client.now();
        up.ctl().ok("chmod 600 /wide/7/f");
        let requests = || client.metrics().requests.iter().map(|kind| kind.count).sum::<u64>();
        let before = requests();
        let census = client.census().await.unwrap();
        let usage = census.usage(root).await.unwrap();
        assert_eq!((usage.files, usage.directories, usage.bytes), (1100, 1101, 11_000));
        let changes = census.changes(client.resolve("/wide").await.unwrap(), since).await.unwrap().unwrap();
        let changed = changes
            .directories
            .iter()
            .filter(|child| child.has_changes)
            .map(|child| &child.name[..])
            .collect::<Vec<_>>();
        assert_eq!((changes.is_changed, changed), (false, vec![&b"7"[..]]));
        assert!(requests() - before < 20);
        assert_eq!(up.ctl().ok(&format!("diff --from {}", since.0)).text(), "attributes\t/wide/7/f\n");
        up.ctl().ok("mv /wide/7/f /wide/g");
        assert_eq!(
            up.ctl().ok(&format!("diff --from {}", since.0)).text(),
            "moved\t/wide/7/f -> /wide/g\nattributes\t/wide/g\n"
        );
    });
    up.stop();
}

#[test]
fn totals_under_every_hard_link_reflect_changes_to_the_file() {
    let folder = scratch();
    let runtime = runtime();
    let up = Up::start(&folder.path().join("data"));
    let client = runtime.block_on(up.client());
    let ctl = up.ctl();
    runtime.block_on(until_upgraded(&client));
    ctl.ok("mkdir /a /b /c");
    put(&ctl, "/a/f", 5000);
    put(&ctl, "/a/moved", 700);
    ctl.ok("mv /a/moved /c/moved");
    // Create more links than a single operation can mark.
    for n in 0..140 {
        runtime.block_on(client.hard_link("/a/f", format!("/b/{n}"))).unwrap();
    }
    runtime.block_on(until_propagated(&client));
    let since = client.now();
    ctl.ok("chmod 600 /a/f /c/moved");
    for _ in 0..2 {
        assert_eq!(ctl.ok(&format!("diff --from {}", since.0)).text().matches("attributes\t").count(), 142);
        assert_totals_are_right(&ctl);
        runtime.block_on(until_propagated(&client));
    }
    ctl.ok("rm -r /b");
    assert_eq!(ctl.ok("df --json").json()["totals"]["past_bytes"], 0);
    ctl.ok("rm /a/f");
    runtime.block_on(until_propagated(&client));
    assert_eq!(ctl.ok("purge --yes --json /b").json()["freed_bytes"], 0);
    assert_eq!(ctl.ok("df --json").json()["totals"]["past_bytes"], 5000);
    assert_eq!(ctl.ok("purge --yes --json /").json()["freed_bytes"], 5000);
    assert_eq!(ctl.ok("du -s --past /").text(), "LIVING\tPAST\tSNAPSHOTS\tPATH\n700\t0\t0\t/\n");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn space_used_by_history_is_reported_with_what_frees_it() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    ctl.ok("mkdir /run /tmp");
    put(&ctl, "/run/checkpoint", 300_000);
    put(&ctl, "/run/checkpoint", 200_000);
    ctl.ok("rm /run/checkpoint");
    let df = ctl.ok("df").text();
    assert!(
        df.contains("488.3 KiB in 2 deleted files and old versions; the policy of / frees it by 2"),
        "{df}"
    );
    ctl.refused("purge /run", &["which frees 488.3 KiB"]);
    assert!(ctl.ok("purge --yes /run").text().contains("purged 2 files, which frees 488.3 KiB"));

    ctl.ok("mkdir /run/old");
    put(&ctl, "/run/old/log", 10);
    ctl.ok("rm -r /run/old");
    assert!(ctl.ok("du --past /run").text().contains("\n0\t10\t0\t/run/old (deleted)\n"));
    assert!(ctl.ok("du --past /run/old").text().ends_with("\n0\t10\t0\t/run/old (deleted)\n"));

    put(&ctl, "/tmp/kept", 100_000);
    ctl.ok("mv /tmp/kept /run/kept");
    ctl.ok("snapshot create good /run");
    put(&ctl, "/run/brief", 50_000);
    ctl.ok("rm /run/kept /run/brief");
    ctl.ok("policy set --now / keep=1s");
    let shows =
        |line: &str| until(line, TOO_LONG, || ctl.ok("du -s --past /").text().ends_with(line).then_some(()));
    shows("0\t100000\t100000\t/\n");
    ctl.ok("snapshot rm good /run");
    shows("0\t0\t0\t/\n");
    up.stop();
}

#[test]
fn totals_are_exact_without_a_janitor() {
    let folder = scratch();
    let up = Up::start_with(folder.path(), &["--no-janitor"]);
    let ctl = up.ctl();
    let runtime = runtime();
    runtime.block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        change(&client, &ctl, &mut rng("changes"), 30).await;
    });
    up.kill();
    let up = Up::start_with(folder.path(), &["--no-janitor"]);
    assert_totals_are_right(&up.ctl());
}

#[test]
fn stored_totals_include_all_changes_up_to_their_timestamp() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_upgraded(&client));
    runtime.block_on(async {
        for n in 0..40 {
            client.mkdir_all(format!("/{}/{n}", n % 2)).await.unwrap();
            client.make(format!("/{}/{n}/f", n % 2)).file(vec![0; 10]).await.unwrap();
        }
    });
    let written = client.now();
    let (census, usage) = until("stored totals that are later than the files", TOO_LONG, || {
        let census = runtime.block_on(client.census_within(Duration::ZERO)).unwrap();
        let usage = runtime.block_on(census.usage(InodeId::ROOT)).unwrap();
        (usage.current_to >= written).then_some((census, usage))
    });
    assert_eq!((usage.is_stored, usage.files, usage.directories, usage.bytes), (true, 40, 42, 400));

    let requests = || client.metrics().requests.iter().map(|kind| kind.count).sum::<u64>();
    let before = requests();
    let children = runtime.block_on(census.children(InodeId::ROOT)).unwrap();
    assert_eq!(children.iter().map(|child| child.usage.bytes).collect::<Vec<_>>(), [200, 200]);
    assert!(requests() - before < 5);
    up.stop();
}

/// A child that arrives after the census is counted with zero bytes until the janitor updates it, and the
/// census does not know that this update is pending.
#[test]
fn entry_added_after_totals_were_read_is_counted_with_its_size() {
    let folder = scratch();
    let up = Up::start_with(folder.path(), &["--no-janitor"]);
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        ctl.ok("mkdir -p /from/directory /file /link /directory");
        for path in ["/from/file", "/from/link", "/from/directory/f"] {
            put(&ctl, path, 700);
        }
        let census = client.census().await.unwrap();
        ctl.ok("mv /from/file /file/f");
        client.hard_link("/from/link", "/link/f").await.unwrap();
        ctl.ok("mv /from/directory /directory/d");
        for path in ["/file", "/link", "/directory"] {
            let usage = census.usage(client.resolve(path).await.unwrap()).await.unwrap();
            assert_eq!((usage.files, usage.bytes), (1, 700), "{path}");
        }
    });
}

#[test]
fn history_records_which_login_removed_a_name() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let [ann, bob] = ["ann", "bob"].map(|name| {
        write_private(&folder.path().join(name), &up.ctl().add_user(name, "writer"));
        up.ctl().with_login(folder.path().join(name))
    });
    ann.ok("mkdir /a /b /c");
    for path in ["/a/f", "/a/f", "/b/g"] {
        put(&ann, path, 10);
    }
    // These two operations go through the coordinator.
    bob.ok("mv /b/g /a/f");
    bob.ok("rmdir /c");
    ann.ok("rm /a/f");
    let logins = |command: &str| {
        ann.ok(command)
            .json()
            .as_array()
            .unwrap()
            .iter()
            .map(|row| row["ended_by"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(logins("log --json /a/f"), ["ann", "bob", "ann"]);
    assert_eq!(logins("ls --dead --json /b"), ["bob"]);
    assert_eq!(logins("ls --dead --json /c"), ["bob"]);
    assert!(ann.ok("log /c").text().contains(" by bob\n"));
    up.stop();
}
