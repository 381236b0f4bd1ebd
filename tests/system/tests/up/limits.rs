//! Tests for the history limit, the findings about quotas and parity, and the audit log entries for admins.

use std::path::Path;

use eggs_client::Quota;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{Ctl, TOO_LONG, Up, bytes, metric, runtime, scratch, until, until_level, write_private};

fn start(folder: &Path) -> (Up, Ctl) {
    let up = Up::start_to_collect_after(&folder.join("data"), 3);
    runtime().block_on(async { until_level(&up.client().await, LEVEL_0_4_0).await });
    let ctl = up.ctl();
    (up, ctl)
}

fn put(ctl: &Ctl, path: &str, size: usize) {
    ctl.run_with(["put", "-", path], &bytes(size, 1)).ok();
}

fn granted(ctl: &Ctl, folder: &Path, name: &str, grant: &str) -> Ctl {
    write_private(&folder.join(name), &ctl.add_user(name, "none"));
    ctl.ok(&format!("grant {name} {grant}"));
    ctl.with_login(folder.join(name))
}

#[test]
fn oldest_history_outside_snapshots_is_collected_first() {
    let folder = scratch();
    let (up, ctl) = start(folder.path());
    ctl.ok("mkdir -p /q/tree /out/moved");
    let delete_new = |path: &str| {
        put(&ctl, path, 1000);
        ctl.ok(&format!("rm {path}"));
    };
    delete_new("/out/f");
    delete_new("/out/moved/f");
    ctl.ok("mv /out/moved /q/moved");
    put(&ctl, "/q/pinned", 1000);
    ctl.ok("snapshot create kept /q");
    ctl.ok("rm /q/pinned");
    put(&ctl, "/q/tree/oldest", 1000);
    ctl.ok("rm -r /q/tree");
    for path in ["/q/old", "/q/new"] {
        delete_new(path);
    }

    ctl.refused("quota set /q --history 3500", &["permanently remove ", "--yes"]);
    ctl.ok("quota set /q --history 3500 --yes");
    // Programs that know only the byte and file limits leave the other limits unchanged.
    runtime().block_on(async {
        let client = up.client().await;
        client.set_quota(client.resolve("/q").await.unwrap(), Quota::default()).await.unwrap();
    });
    let used = || ctl.ok("quota get --json /q").json()["used_history_bytes"].as_u64().unwrap();
    until("the history fits", TOO_LONG, || (used() <= 3500).then_some(()));
    for path in ["/out/f", "/q/moved/f", "/q/pinned", "/q/new"] {
        ctl.ok(&format!("undelete {path}"));
    }
    assert_eq!(used(), 0);
    up.stop();
}

#[test]
fn doctor_reports_full_quotas_and_directories_without_parity() {
    let folder = scratch();
    let (up, ctl) = start(folder.path());
    ctl.ok("mkdir -p /lab/a/sub /lab/b /scratch");
    for quota in ["/lab --bytes 1M", "/lab/a/sub --bytes 1000 --min-parity 1", "/lab/b --files 5"] {
        ctl.ok(&format!("quota set {quota}"));
    }
    let unitless = ctl.run("quota set /lab/b --history 50".split(' ')).code(0);
    assert!(unitless.stderr.contains("it means 50 bytes"), "{unitless:?}");
    put(&ctl, "/lab/a/sub/f", 950);
    ctl.ok("policy set /scratch span=64M:2+0");
    ctl.ok("policy set / span=mirror1");
    put(&ctl, "/scratch/f", 10_000);
    until("doctor names both", TOO_LONG, || {
        let said = ctl.run(["doctor", "--json"]).text();
        let words =
            ["1 quota is nearly full: /lab/a/sub (95 % of its bytes)", "specifies this in /, /scratch"];
        words.iter().all(|words| said.contains(words)).then_some(())
    });
    let problems = ctl.run(["doctor", "--json"]).json()["problems"].to_string();
    assert!(!problems.contains("quota_nearly_full") && !problems.contains("without_parity"), "{problems}");
    let gauge = || metric(up.address(), "eggs_shuckle_quotas_nearly_full", "");
    until("the metric has it", TOO_LONG, || (gauge() > 0.0).then_some(()));

    // A directory remembers a limited number of former policies, but can always be set to keep everything.
    let expire = |age: &str| ctl.run(["policy", "set", "/lab/b", &format!("expire={age}")]);
    for days in 1..=eggs_proto::limits::FORMER_KEPT_MAX {
        let _ = expire(&format!("{days}d")).code(0);
    }
    let _ = expire("99d").refused(&["too often"]);
    assert!(expire("never").code(0).text().contains("expire=never"));

    let ann = granted(&ctl, folder.path(), "ann", "/lab/a reader");
    let own = ann.ok("quota ls --json").json();
    let paths =
        own.as_array().unwrap().iter().map(|quota| quota["path"].as_str().unwrap()).collect::<Vec<_>>();
    assert_eq!(paths, ["/lab", "/lab/a/sub"]);
    assert_eq!(own[1]["min_parity"], 1);
    up.stop();
}

#[test]
fn audit_log_records_actions_of_directory_admin() {
    let folder = scratch();
    let (up, ctl) = start(folder.path());
    ctl.ok("mkdir -p /team/tree");
    let ann = granted(&ctl, folder.path(), "ann", "/team admin");
    let bob = granted(&ctl, folder.path(), "bob", "/team writer");
    put(&bob, "/team/tree/f", 10);
    bob.ok("rm -r /team/tree");
    bob.ok("policy set /team stripe=64K");
    ann.ok("policy set /team versions=3 span=64M:4+2");
    ann.ok("snapshot create s /team");
    ann.ok("snapshot rm s /team");
    ann.ok("purge --yes /team/tree");
    ctl.ok("quota set /team --files 9");

    let expected = [
        "ann set_retention /team: versions=3",
        "ann set_policy /team: span=4+2",
        "ann put_pin snapshot s of /team",
        "ann delete_pin snapshot s of /team",
        "ann purge /team/tree/f",
        "ann purge /team/tree",
        "local user set_quota /team to 9 files",
    ];
    let mut entries = Vec::new();
    until("all entries are there", TOO_LONG, || {
        let log = ctl.ok("events --audit --json").json();
        let line = |entry: &serde_json::Value| {
            ["user", "operation", "object"].map(|field| entry[field].as_str().unwrap()).join(" ")
        };
        entries = log["entries"].as_array().unwrap().iter().map(line).collect::<Vec<_>>();
        entries.retain(|entry| !entry.contains("add_user") && !entry.starts_with("local user grant"));
        (entries.len() >= expected.len()).then_some(())
    });
    assert_eq!(entries, expected);
    up.stop();
}
