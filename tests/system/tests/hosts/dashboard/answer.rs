//! Tests of the health summary at the top of the dashboard, and of the action buttons on its problem cards.

use eggs_tests::{Hosts, HostsConfig, Process, TOO_LONG, Up, bytes, get, remove_folder, scratch, until};
use serde_json::{Value, json};

use super::browser::Browser;
use super::files::text;

fn answer_with(browser: &Browser, what: &str, is_it: impl Fn(&Value) -> bool) -> Value {
    until(what, 2 * TOO_LONG, || Some(browser.get("/answer").ok()).filter(&is_it))
}

fn problem<'a>(answer: &'a Value, kind: &str) -> Option<&'a Value> {
    answer["problems"].as_array()?.iter().find(|problem| problem["kind"] == kind)
}

#[test]
fn lost_disk_is_shown_with_a_button_that_starts_its_repair() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "7"]);
    let browser = Browser::logged_in(&up.ctl(), "");
    answer_with(&browser, "it is empty", |answer| answer["is_empty"] == true);
    for n in 0..7 {
        up.ctl().run_with(["put", "-", &format!("/{n}")], &bytes(300_000, n)).ok();
    }
    let is_well = |answer: &Value| answer["state"] == "safe" && answer["can_lose"]["disks"] == 2;
    let well = answer_with(&browser, "the files are counted", is_well);
    assert_eq!(
        (&well["headline"], &well["is_empty"]),
        (&json!("All files are readable, on one device."), &json!(false))
    );
    assert_eq!(
        well["detail"],
        "All 7 disks and the metadata are on one device: losing it loses everything; add a bucket, or a --disk on another device."
    );

    remove_folder(up.data().join("disks/02"));
    let is_known = |card: &Value| card["next"].is_string() && card["since"].is_string();
    // The state is unknown until every shard has reported its counts for the changed disks.
    let lost = answer_with(&browser, "the disk is lost", |answer| {
        problem(answer, "disks_lost").is_some_and(is_known) && answer["state"] != "unknown"
    });
    assert_eq!((&lost["state"], &lost["can_lose"]["disks"]), (&json!("attention"), &json!(1)), "{lost}");
    let card = problem(&lost, "disks_lost").unwrap();
    assert!(text(&card["where"][0]["path"]).ends_with("disks/02"), "{card}");
    let host = text(&card["where"][0]["host"]);
    assert_eq!(card["title"], format!("disk {host}:{} is lost", text(&card["where"][0]["path"])));
    let disk = text(&card["action"]["target"]);
    let effect = browser.get(&format!("/actions/effect?action=remove_disk&target={disk}")).ok();
    assert!(effect["warning"].is_null() && effect["refusal"].is_null(), "{effect}");
    let forget = json!({ "action": "forget_disk", "target": disk });
    browser.post("/actions", forget.clone()).json(409);
    browser.post("/actions", card["action"].clone()).ok();
    answer_with(&browser, "the disk is repaired", is_well);
    browser.post("/actions", forget).ok();

    // New files need all six disks that are left.
    let _ = up.ctl().run(["policy", "set", "/", "span=64M:4+2"]).code(0);
    let disk = browser.get("/block-services").ok()["block_services"][0]["id"].clone();
    let drain = |seen: Value| {
        browser.post("/actions", json!({ "action": "drain_disk", "target": disk, "accepted_warning": seen }))
    };
    let warning = drain(Value::Null).json(409)["error"].clone();
    assert!(text(&warning).contains("Too few disks"));
    assert_eq!(drain(json!("An earlier warning.")).json(409)["error"], warning);
    drain(warning).ok();
    browser.post("/actions", json!({ "action": "undrain_disk", "target": disk })).ok();
    answer_with(&browser, "the disk is in use", is_well);
    up.stop();
}

/// Waits until `status`, `doctor`, the events, the metrics and the dashboard each show all of these kinds.
fn until_shown_everywhere(up: &Up, browser: &Browser, kinds: &[&str]) {
    for (command, list) in [("status", "reasons"), ("doctor", "problems"), ("events", "events")] {
        until(&format!("{command} shows {kinds:?}"), TOO_LONG, || {
            let report = up.ctl().run([command, "--json"]).json();
            let shown = report[list].as_array().unwrap();
            kinds.iter().all(|kind| shown.iter().any(|item| item["kind"] == *kind)).then_some(())
        });
    }
    for kind in kinds {
        until_counted(up, kind, 1);
    }
    answer_with(browser, "each has a card", |answer| {
        kinds.iter().all(|kind| problem(answer, kind).is_some())
    });
}

fn until_counted(up: &Up, kind: &str, count: u32) {
    let series = format!("eggs_shuckle_findings{{finding=\"{kind}\"}} {count}");
    until(&series, TOO_LONG, || get(up.address(), "/metrics").body.contains(&series).then_some(()));
}

#[test]
fn failing_export_stuck_repair_and_lost_disk_are_reported_everywhere() {
    let folder = scratch();
    let data = folder.path().join("data");
    let start = || {
        let mut command = Up::command(&data, &["--disks", "8", "--lost-after", "1s", "--lost-max", "0"]);
        // Remove the credentials, so that the export fails before it sends a request.
        command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command.envs(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"].map(|name| (name, "/dev/null")));
        Up::ready(Process::spawn("up", &mut command), &data)
    };
    let up = start();
    let ctl = up.ctl().with_secret(data.join("secret"));
    ctl.ok("mkdir /out");
    until("the cluster takes exports", TOO_LONG, || {
        (ctl.run(["export", "add", "/out", "s3://bucket/out"]).code == Some(0)).then_some(())
    });
    until("status says why the export fails", TOO_LONG, || {
        ctl.run(["status"]).text().contains("there are no credentials").then_some(())
    });

    // The failing export makes `--check` fail, but blocks neither startup nor `--wait`.
    up.stop();
    let up = start();
    let ctl = up.ctl().with_secret(data.join("secret"));
    assert_eq!(ctl.run(["status", "--wait", "--json"]).code(0).json()["health"], "degraded");
    drop(ctl.run(["status", "--check"]).code(1));
    drop(ctl.run(["status", "--wait", "--check"]).code(1));

    // `--lost-max 0` makes the repair wait for an operator.
    remove_folder(data.join("disks/02"));
    let browser = Browser::logged_in(&up.ctl(), "");
    until_shown_everywhere(&up, &browser, &["disks_lost", "repair_stuck", "export_behind"]);
    ctl.ok("export rm s3://bucket/out");
    until_counted(&up, "export_behind", 0);
    up.stop();
}

#[test]
fn settings_of_removed_directory_are_reported_until_it_is_restored() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--closed"]);
    let ctl = up.ctl().with_secret(up.data().join("secret"));
    ctl.ok("mkdir -p /top/granted /top/root /stays");
    for command in [
        "s3 key add ann --role none --root /top/root",
        "grant ann /top/granted reader",
        "grant ann /stays reader",
    ] {
        drop(ctl.run(command.split(' ')).code(0));
    }
    ctl.ok("mv /stays /moved");
    ctl.ok("rm -r /top");
    until_counted(&up, "directory_lost", 2);
    let status = ctl.ok("status").text();
    let doctor = ctl.run(["doctor"]).text();
    for text in
        ["grants refer to removed directories: /top/granted", "keys refer to removed directories: /top/root"]
    {
        assert!(status.contains(text) && doctor.contains(text), "{status}{doctor}");
    }
    until("an event", TOO_LONG, || ctl.ok("events --json").text().contains("directory_lost").then_some(()));
    let browser = Browser::logged_in(&up.ctl(), "");
    answer_with(&browser, "it has a card", |answer| problem(answer, "directory_lost").is_some());
    ctl.ok("mkdir -p /top/granted");
    for path in ["/top/granted", "/top/root"] {
        let (_, rest) = doctor.split_once(&format!("{path} (inode ")).unwrap();
        let (inode, _) = rest.split_once(')').unwrap();
        ctl.ok(&format!("undelete -r --inode {inode} {path}-again"));
    }
    until_counted(&up, "directory_lost", 0);
    up.stop();
}

#[test]
fn health_summary_is_available_without_a_quorum() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let address = format!("--address {}", hosts.address(2, "shuckle"));
    let browser = Browser::logged_in(&hosts.ctl().with_secret(hosts.secret()), &address);
    let effect = browser.get(&format!("/actions/effect?action=drain_host&target={}", hosts.name(0))).ok();
    assert!(text(&effect["warning"]).contains("No other host can take over 258 replicas"), "{effect}");
    hosts.kill_host(0);
    let down = answer_with(&browser, "a host is down", |answer| problem(answer, "host_down").is_some());
    assert_eq!(problem(&down, "host_down").unwrap()["where"][0]["host"], hosts.name(0));
    hosts.kill_host(1);
    let answer = answer_with(&browser, "the quorum is lost", |answer| answer["can_lose"].is_null());
    assert!(answer["state"] == "unavailable" && problem(&answer, "quorum_lost").is_some(), "{answer}");
    assert_eq!(browser.get("/session").ok()["role"], "admin");
}
