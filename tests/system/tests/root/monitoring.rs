//! The alert rules and the dashboard name only metrics that are exported, and a mount answers `/healthz`.
//! `deploy/monitoring/check.sh` checks the expressions themselves.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use eggs_tests::{
    MountedDirectory, Process, TOO_LONG, Up, bytes, checkout, get, reserve_port, run, scratch, until,
};

/// Returns the metric names that appear in a file in `deploy`.
fn named_in(file: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(checkout().join("deploy").join(file)).unwrap();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| word.starts_with("eggs_") || word.starts_with("process_");
    let names: BTreeSet<_> = words.filter(is_metric).map(str::to_owned).collect();
    assert!(names.len() > 20, "{file} names only {names:?}");
    names
}

#[test]
fn every_metric_of_the_rules_and_the_dashboard_is_exported() {
    let folder = scratch();
    let of_s3 = reserve_port();
    let up =
        Up::start_with(&folder.path().join("data"), &["--scrub-period", "10s", "--s3", &of_s3.to_string()]);
    let ctl = up.ctl().in_folder(folder.path());
    let of_mount = reserve_port();
    let of_cache = reserve_port();
    let options = ["--metrics", &of_mount.to_string()];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);
    let serve = ["cache", "serve", "--cache-dir", "cache", "--listen", &of_cache.to_string()];
    let cache = Process::spawn("cache", &mut ctl.command(serve));
    cache.wait_for("its address", TOO_LONG, |line| line.starts_with("serving the cache").then_some(()));

    // A metric is only exported once it has a value.
    let contents = bytes(1_000_000, 1);
    fs::write(folder.path().join("f"), &contents).unwrap();
    ctl.ok("put f /f");
    ctl.ok("mkdir /d");
    assert!(fs::read(mount.path().join("f")).unwrap() == contents);
    fs::write(mount.path().join("new"), &contents).unwrap();
    fs::metadata(mount.path().join("missing")).unwrap_err();
    let key = ctl.clone().with_secret(up.data().join("secret")).ok("s3 key add tester --json").json();
    let [id, secret] = ["access_key_id", "secret_access_key"].map(|name| key[name].as_str().unwrap());
    for transfer in ["--upload-file", "--output"] {
        let words = format!(
            "--fail --silent --noproxy * --aws-sigv4 aws:amz:us-east-1:s3 --user {id}:{secret} \
             --header x-amz-content-sha256:UNSIGNED-PAYLOAD {transfer} f http://{of_s3}/d/f"
        );
        run(Command::new("curl").args(words.split(' ')).current_dir(folder.path()), b"", TOO_LONG).ok();
    }

    let mut missing = &named_in("alerts.yml") | &named_in("monitoring/grafana.json");
    until("all metrics are exported", TOO_LONG, || {
        let before = missing.len();
        for address in [up.address(), of_mount, of_cache] {
            // Comments begin with `#`, so only samples count.
            for line in get(address, "/metrics").body.lines() {
                missing.remove(line.split(['{', ' ']).next().unwrap());
            }
        }
        if missing.len() != before {
            println!("not exported so far: {missing:?}");
        }
        missing.is_empty().then_some(())
    });
    mount.stop();
    up.stop();
}

#[test]
fn the_health_of_a_mount_does_not_depend_on_the_cluster() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let address = reserve_port();
    let options = ["--metrics", &address.to_string(), "--grace", "1s"];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);
    assert_eq!(get(address, "/healthz").status, 200);

    up.kill();
    fs::metadata(mount.path().join("f")).unwrap_err();
    let health = get(address, "/healthz");
    assert_eq!((health.status, health.body.as_str()), (200, "ok\n"));
}
