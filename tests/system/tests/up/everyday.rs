//! `top`, `bench`, `whoami`, `chown`, `user role`, `user renew` and `backup`.

use std::fs;
use std::path::Path;

use eggs_client::{Client, Login, Program, Refusal, Replace};
use eggs_tests::{Ctl, Process, TOO_LONG, Up, bytes, runtime, scratch, until, write_private};
use rustix::process::Signal;
use serde_json::Value;

/// Adds a user, and returns an `eggsctl` runner for that user and the user's login.
fn user(up: &Up, folder: &Path, name: &str, role: &str) -> (Ctl, Login) {
    let line = up.ctl().add_user(name, role);
    let file = folder.join(name);
    write_private(&file, &line);
    (up.ctl().with_login(file), Login::parse(&line).expect("a login"))
}

/// Sets a user's role. Retries, because a new cluster needs a moment to reach its feature level.
fn set_role(ctl: &Ctl, name: &str, role: &str) {
    until("the role is set", TOO_LONG, || {
        (ctl.run(["user", "role", name, role]).code == Some(0)).then_some(())
    });
}

#[test]
fn a_running_program_gets_a_new_role_with_the_same_login() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let (ctl, (ann, login), runtime) = (up.ctl(), user(&up, folder.path(), "ann", "writer"), runtime());
    assert!(ctl.ok("whoami").text().starts_with("local user (admin) at "));
    assert!(ann.ok("whoami").text().starts_with("ann (writer) at "));
    ann.refused("user role ann admin", &["needs the role admin"]);
    let program = runtime.block_on(Client::builder().login(login).connect()).unwrap();
    let contents = bytes(300_000, 1);
    let write = || runtime.block_on(program.make("/f").replace(Replace::File).file(contents.clone()));
    write().unwrap();
    let reader = runtime.block_on(program.open("/f")).unwrap();

    set_role(&ctl, "ann", "reader");
    // The disks reject the old pass, and this read does not contact a shard.
    assert_eq!(runtime.block_on(reader.read_all(1 << 20)).unwrap(), contents);
    assert_eq!(write().unwrap_err().refusal(), Some(Refusal::PermissionDenied));
    assert_eq!(ann.ok("whoami --json").json()["role"], "reader");
    let words = ["audit: changed", "set_role", "local user", "ann with the role reader"];
    let log = || fs::read_to_string(up.data().join("log/eggsctl.log")).unwrap();
    let is_audit = |line: &str| words.iter().all(|word| line.contains(word));
    until("the audit line", TOO_LONG, || log().lines().any(is_audit).then_some(()));

    ctl.ok("user role ann admin");
    write().unwrap();
    assert_eq!(runtime.block_on(program.users()).unwrap().len(), 1);
    // A file that was started under one role can be finished under the next.
    let mut writer = runtime.block_on(program.make("/g").writer()).unwrap();
    runtime.block_on(writer.write(&contents)).unwrap();
    ctl.ok("user role ann writer");
    runtime.block_on(writer.finish()).unwrap();
    ctl.refused("user role bob admin", &["there is no user bob"]);

    for words in ["user renew ann", "backup now", "backup rm", "shard set-replicas 3"] {
        ann.refused(words, &["needs the role admin"]);
    }
    let renewed = folder.path().join("renewed.login");
    write_private(&renewed, &ctl.ok("user renew ann").text());
    assert!(up.ctl().with_login(renewed).ok("whoami").text().starts_with("ann (writer) at "));
    until("the old login ends", TOO_LONG, || write().is_err().then_some(()));
    up.stop();
}

#[test]
fn a_backup_is_made_on_request_and_shown() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    let cuts = |backups: Value| {
        backups["places"]
            .as_array()
            .unwrap()
            .iter()
            .map(|place| place["cut_ns"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    let first = cuts(ctl.ok("backup now --json").json());
    let second = cuts(ctl.ok("backup now --json").json());
    assert!(first.len() == 3 && second.iter().min() > first.iter().max(), "{first:?} {second:?}");
    for words in ["status", "backup status"] {
        assert!(ctl.ok(words).text().contains("backups      on 3 disks, "), "{words}");
    }
    ctl.refused("backup add s3://b/p", &["--disk s3://b/p:CLOUD", "EGGS_BUCKET_KEY"]);
    ctl.refused("backup rm", &["no bucket has the backups"]);
    ctl.refused("shard set-replicas 3", &["3 replicas need as many hosts"]);
    up.stop();
}

#[test]
fn top_sums_busy_clients_by_host_and_user() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let (ctl, (ann, login), runtime) = (up.ctl(), user(&up, folder.path(), "ann", "writer"), runtime());
    ann.refused("top --once", &["needs the role admin"]);
    let programs = runtime.block_on(async {
        let mut programs = Vec::new();
        for host in ["a", "b"] {
            let client = Client::builder().login(login.clone()).connect().await.unwrap();
            client.report_activity(host, Program::Named("trainer".to_owned()));
            programs.push(client);
        }
        programs
    });
    let sample = || ctl.ok("top --once --json").json();
    let top = until("both are seen", TOO_LONG, || {
        for program in &programs {
            runtime.block_on(program.make("/f").replace(Replace::File).file(bytes(100_000, 1))).unwrap();
        }
        Some(sample())
            .filter(|top| top["hosts"].as_array().unwrap().len() == 2 && !top.to_string().contains("eggsctl"))
    });
    assert_eq!((&top["users"][0]["user"], &top["clients"][1]["name"]), (&"ann".into(), &"trainer".into()));
    let rate = |row: &Value| row["metadata_requests_per_second"].as_f64().unwrap();
    assert!(rate(&top["hosts"][1]) > 0.0 && top["total"]["metadata_latency_ns"].as_u64() > Some(0), "{top}");
    assert!((rate(&top["hosts"][0]) + rate(&top["hosts"][1]) - rate(&top["users"][0])).abs() < 1e-6, "{top}");
    until("idle clients are not listed", TOO_LONG, || sample()["clients"][0].is_null().then_some(()));
    assert!(ctl.ok("top --once").text().contains("busy mounts and programs: 0"));
    let short = until("a short command is seen", TOO_LONG, || {
        ann.ok("stat /f");
        Some(sample()["clients"][0].clone()).filter(|client| !client.is_null())
    });
    assert_eq!([&short["name"], &short["user"]], ["eggsctl stat", "ann"]);
    up.stop();
}

#[test]
fn bench_measures_cluster_and_local_disk_and_cleans_up_after_ctrl_c() {
    let folder = scratch();
    let local = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().with_variables(&[("TMPDIR", local.path().display().to_string())]);
    let bench = ctl.run("bench --size 2500K --files 20 --json".split(' ')).code(0);
    let notices =
        bench.complaints().into_iter().map(|line| line.contains("development build")).collect::<Vec<_>>();
    assert_eq!(notices, Vec::from_iter(cfg!(debug_assertions).then_some(true)), "{}", bench.stderr);
    let bench = bench.json();
    assert_eq!([&bench[0]["directory"], &bench[1]["directory"]], ["eggs:/", local.path().to_str().unwrap()]);
    for side in bench.as_array().unwrap() {
        assert_eq!([&side["steps"][1]["bytes"], &side["steps"][6]["operations"]], [2500 << 10, 20]);
        assert_eq!(side["stays_deleted"], false);
    }
    let left = || (ctl.names("/").len(), fs::read_dir(local.path()).unwrap().count());
    assert_eq!(left(), (0, 0));
    ctl.refused("bench eggs:/none", &["no such file"]);

    for directory in ["eggs:/", local.path().to_str().unwrap()] {
        let mut command = ctl.command(["bench", directory, "--size", "1M", "--files", "100000000"]);
        let mut bench = Process::spawn("bench", &mut command);
        until("it has begun", TOO_LONG, || (left() != (0, 0)).then_some(()));
        bench.signal(Signal::INT);
        assert_eq!((bench.wait(TOO_LONG).code(), left()), (Some(130), (0, 0)), "{}", bench.said());
    }
    up.stop();
}

#[test]
fn recursive_chown_follows_only_symlinks_given_as_arguments() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/e");
    for words in
        ["touch /out /d/e/f /d/program", "chmod 6755 /d/program", "ln -s /out /d/link", "chown 1:2 /out"]
    {
        ctl.ok(words);
    }
    until("a hard link", TOO_LONG, || (ctl.run(["ln", "/d/e/f", "/hard"]).code == Some(0)).then_some(()));
    let stat = |path: &str| ctl.run(["stat", "--json", path]).ok().json();
    let owner = |path: &str| format!("{}:{}", stat(path)["uid"], stat(path)["gid"]);

    ctl.ok("chown -R 7:8 /d");
    for path in ["/d", "/d/e", "/d/e/f", "/hard", "/d/link", "/d/program"] {
        assert_eq!(owner(path), "7:8", "{path}");
    }
    assert_eq!((owner("/out"), &stat("/d/program")["mode"]), ("1:2".to_owned(), &stat("/d")["mode"]));
    ctl.ok("chown :9 /d/link");
    ctl.refused("chown root /none /d /hard", &["/none", "no such file"]);
    assert_eq!(["/out", "/d", "/d/e", "/d/e/f"].map(owner), ["1:9", "0:8", "7:8", "0:8"]);
    up.stop();
}
