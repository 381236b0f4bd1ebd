//! Tests that every command that adds to a directory is rejected if it would exceed a quota, and that nothing
//! else is rejected.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use eggs_client::{Client, Quota, Replace};
use eggs_tests::{Ctl, TOO_LONG, Up, bytes, runtime, scratch, until, until_upgraded, write_private};
use serde_json::json;
use tokio::task::JoinSet;

const OVER: &str = "disk quota exceeded";

/// Starts a cluster with a directory `/q` that has the given limits, and creates the local files `10k`, `60k`
/// and `3m`.
fn limited(folder: &Path, limits: &str) -> (Up, Ctl) {
    let up = Up::start(&folder.join("data"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl().in_folder(folder);
    for (name, size) in [("10k", 10 << 10), ("60k", 60 << 10), ("3m", 3 << 20)] {
        fs::write(folder.join(name), bytes(size, 1)).unwrap();
    }
    ctl.ok("mkdir /q /out");
    ctl.ok(&format!("quota set /q {limits}"));
    (up, ctl)
}

/// Returns the used bytes and files.
fn used(ctl: &Ctl, path: &str) -> (u64, u64) {
    let quota = ctl.ok(&format!("quota get --json {path}")).json();
    (quota["used_bytes"].as_u64().unwrap(), quota["used_files"].as_u64().unwrap())
}

#[test]
fn quotas_are_set_shown_and_removed() {
    let folder = scratch();
    let (_up, ctl) = limited(folder.path(), "--bytes 1M");
    let policies = ctl.ok("policy get /out").text().replace("/out", "/q");
    assert_eq!(ctl.ok("policy get /q").text(), policies);
    ctl.ok("mkdir -p /q/a/b");
    ctl.ok("put 10k /q/a/b/f");
    ctl.ok("quota set /q --files 7");
    ctl.ok("quota set /q/a/b --files 1");
    // Policy changes do not affect quotas, and copies do not inherit them.
    ctl.ok("policy set /q keep=3d stripe=64K");
    ctl.ok("policy unset /q all");
    ctl.ok("cp -rp /q /out/copy");
    let outer =
        json!({"path": "/q", "used_bytes": 10240, "limit_bytes": 1 << 20, "used_files": 3, "limit_files": 7});
    let inner = json!({"path": "/q/a/b", "used_bytes": 10240, "limit_bytes": null, "used_files": 1, "limit_files": 1});
    assert_eq!(ctl.ok("quota ls --json").json(), json!([outer, inner]));
    assert_eq!(ctl.ok("quota get --json /q/a").json()["above"], json!([outer]));
    let table = ctl.ok("quota get /q/a/b").text();
    assert!(table.lines().count() == 3 && table.contains("100 %") && table.contains("1.0 MiB"), "{table}");
    ctl.refused("touch /q/a/b/g", &[OVER, "/q/a/b/g", "/q/a/b has 1 of 1 files"]);

    assert!(ctl.ok("quota set /q --bytes none --json").json()["limit_bytes"].is_null());
    assert_eq!(ctl.ok("quota ls --json /q").json()[0]["limit_files"], 7);
    ctl.ok("quota remove /q");
    assert_eq!(ctl.ok("quota ls --json").json(), json!([inner]));
    ctl.refused("quota set /q/a/b/f --files 1", &["not a directory"]);
    let _ = ctl.run(["quota", "set", "/q"]).code(2);
    let _ = ctl.run(["quota", "set", "/q", "--bytes", "much"]).code(2);
}

#[test]
fn byte_quota_applies_to_every_command() {
    let folder = scratch();
    let (_up, ctl) = limited(folder.path(), "--bytes 100K");
    ctl.ok("mkdir -p /q/sub /out/tree/below");
    for path in ["/q/sub/dead", "/out/f", "/out/tree/below/f"] {
        ctl.ok(&format!("put 60k {path}"));
    }
    ctl.ok("put 3m /out/long");
    ctl.ok("rm /q/sub/dead");
    ctl.ok("put 60k /q/f");
    ctl.refused(
        "put 60k /q/sub/g",
        &[OVER, "/q/sub/g", "/q has 60.0 KiB of 100.0 KiB; this needs 60.0 KiB more"],
    );
    for command in [
        "put 3m /q/g",
        "cp /out/f /q/g",
        "cp /out/long /q/g",
        "cp --reflink=never /out/long /q/g",
        "ln /out/f /q/g",
        "ln /q/f /q/g",
        "mv /out/f /q/g",
        "mv /out/tree /q/sub",
        "mv --exchange /out/tree /q/sub",
        "publish /out/tree /q/sub",
        "undelete /q/sub/dead",
        "sync eggs:/out/tree/below eggs:/q/sub",
    ] {
        ctl.refused(command, &[OVER]);
    }
    ctl.run_with(["put", "-", "/q/g"], &bytes(50 << 10, 2)).refused(&[OVER]);
    assert_eq!(used(&ctl, "/q"), (60 << 10, 2));

    // Even far over the quota, all operations that do not increase usage succeed.
    ctl.ok("quota set /q --bytes 1K --files 1");
    ctl.ok("put 60k /q/f");
    ctl.ok("mv /out/f /q/f");
    ctl.ok("mv /q/f /q/sub/f");
    ctl.ok("put 10k /q/sub/f");
    ctl.refused("put 60k /q/sub/f", &[OVER, "50.0 KiB more"]);
    ctl.ok("rm -r /q/sub");
    ctl.run_with(["put", "-", "/q/g"], &[1; 1024]).ok();
    ctl.assert_clean();
}

#[test]
fn file_quota_applies_to_every_command() {
    let folder = scratch();
    let (_up, ctl) = limited(folder.path(), "--files 101");
    fs::create_dir(folder.path().join("many")).unwrap();
    for n in 0..150 {
        fs::write(folder.path().join(format!("many/{n}")), bytes(n * 100, 3)).unwrap();
    }
    assert_eq!(ctl.run(["put", "-r", "many", "/q/many"]).code(1).stderr.matches(OVER).count(), 50);
    assert_eq!(used(&ctl, "/q").1, 101);
    for command in ["touch /q/x", "mkdir /q/x", "mkdir -p /q/x/y", "ln -s target /q/x", "mv /out /q/x"] {
        ctl.refused(command, &[OVER, "101 of 101 files"]);
    }
    ctl.ok("mkdir -p /q/many");
    ctl.refused("mkdir /q/many", &["exists"]);
    ctl.ok("rm -r /q/many");
    ctl.ok("quota set /q --files 41");
    assert_eq!(ctl.run(["undelete", "-r", "/q/many"]).code(1).stderr.matches(OVER).count(), 60);
    assert_eq!(used(&ctl, "/q").1, 41);
}

#[test]
fn publish_keeps_the_quota_of_the_destination() {
    let folder = scratch();
    let (_up, ctl) = limited(folder.path(), "--bytes 50K");
    ctl.ok("put 60k /out/f");
    ctl.refused("publish /out /q", &[OVER, "/q has 0 B of 50.0 KiB"]);
    ctl.ok("put 10k /out/f");
    ctl.ok("publish /out /q");
    let quota = json!({"path": "/q", "used_bytes": 10240, "limit_bytes": 51200, "used_files": 1, "limit_files": null});
    assert_eq!(ctl.ok("quota ls --json").json(), json!([quota]));

    // A writer can neither change a quota nor remove it by publishing.
    let login = folder.path().join("login");
    write_private(&login, &ctl.add_user("walt", "writer"));
    let writer = ctl.with_login(&login);
    writer.ok("cp -r /q /next");
    writer.refused("quota remove /q", &["permission denied"]);
    writer.ok("publish /next /q");
    assert_eq!(ctl.ok("quota ls --json").json(), json!([quota]));
}

/// Writes files of 64 KiB until one is refused.
async fn fill(client: &Client, prefix: String) {
    for n in 0.. {
        match client.make(format!("{prefix}-{n}")).file(vec![0; 64 << 10]).await {
            Err(error) => return assert!(error.is_over_quota() && !error.is_full(), "{error}"),
            Ok(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

#[test]
fn client_notices_freed_quota_immediately() {
    let folder = scratch();
    let (up, ctl) = limited(folder.path(), "--bytes 256K");
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let put = |path: &str| runtime.block_on(client.make(path).replace(Replace::File).file(vec![1; 64 << 10]));
    runtime.block_on(fill(&client, "/q/f".to_owned()));
    assert_eq!(used(&ctl, "/q"), (256 << 10, 4));
    for change in ["rm /q/f-0", "quota set /q --bytes 320K", "quota remove /q"] {
        let path = format!("/q/{}", change.len());
        assert!(put(&path).unwrap_err().is_over_quota());
        ctl.ok(change);
        put(&path).unwrap();
    }

    // A writer that never stops is rejected soon.
    ctl.ok("policy set /q span=1M:mirror3");
    let directory = runtime.block_on(client.resolve("/q")).unwrap();
    runtime.block_on(client.set_quota(directory, Quota { bytes: Some(4 << 20), files: None })).unwrap();
    until("the quota is known", TOO_LONG, || {
        runtime.block_on(async {
            let mut writer = client.make("/q/endless").writer().await.unwrap();
            for _ in 0..6 {
                if let Err(error) = writer.write(&vec![1; 1 << 20]).await {
                    return error.is_over_quota().then_some(());
                }
            }
            None
        })
    });
}

#[test]
fn writers_on_several_clients_stop_within_30_seconds_of_reaching_the_quota() {
    const LIMIT: u64 = 16 << 20;
    let folder = scratch();
    let (up, ctl) = limited(folder.path(), &format!("--bytes {LIMIT}"));
    ctl.ok("mkdir -p /q/1/2/3/4/5");
    let waited = runtime().block_on(async {
        let mut writers = JoinSet::new();
        for host in 0..4 {
            let client = up.client().await;
            writers.spawn(async move {
                let prefix = |n| format!("/q/1/2/3/4/5/{host}-{n}");
                tokio::join!(fill(&client, prefix(0)), fill(&client, prefix(1)));
            });
        }
        let client = up.client().await;
        let directory = client.resolve("/q").await.unwrap();
        let reached = async {
            while client.census().await.unwrap().usage(directory).await.unwrap().bytes < LIMIT {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Instant::now()
        };
        tokio::join!(reached, writers.join_all()).0.elapsed()
    });
    println!("stopped {waited:?} after the limit, at {} of {LIMIT} bytes", used(&ctl, "/q").0);
    assert!(waited < Duration::from_secs(30), "{waited:?}");
}

#[test]
fn a_directory_without_a_quota_needs_no_registry() {
    let folder = scratch();
    let mut daemons = eggs_tests::Daemons::start(folder.path());
    let runtime = eggs_tests::runtime();
    let client = runtime.block_on(daemons.client());
    // Each directory is placed on a new shard, which has not yet asked the registry about it.
    let names = (0..8).map(|number| format!("/free{number}")).collect::<Vec<_>>();
    daemons.ctl().ok(&format!("mkdir /limited {}", names.join(" ")));
    daemons.ctl().ok("quota set /limited --bytes 1M");
    daemons.kill("shuckle");
    for name in names {
        runtime.block_on(client.make(format!("{name}/file")).file("contents")).unwrap();
    }
}
