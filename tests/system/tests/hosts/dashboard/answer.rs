//! The answer at the top of the dashboard, and the buttons of its problems.

use eggs_tests::{Hosts, HostsConfig, TOO_LONG, Up, bytes, remove_folder, scratch, until};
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
fn a_lost_disk_has_a_card_whose_button_repairs_it() {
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
        (&json!("All files are readable, on one host."), &json!(false))
    );
    assert_eq!(
        well["detail"],
        "Contents survive the loss of any 2 disks; names and folders are on one disk only, so keep a backup."
    );

    remove_folder(up.data().join("disks/02"));
    let is_known = |card: &Value| card["next"].is_string() && card["since"].is_string();
    let lost = answer_with(&browser, "the disk is lost", |answer| {
        problem(answer, "disks_lost").is_some_and(is_known)
    });
    assert_eq!((&lost["state"], &lost["can_lose"]["disks"]), (&json!("attention"), &json!(1)), "{lost}");
    let card = problem(&lost, "disks_lost").unwrap();
    assert!(text(&card["where"][0]["path"]).ends_with("disks/02"), "{card}");
    let host = text(&card["where"][0]["host"]);
    assert_eq!(card["title"], format!("a disk of {host} is lost: there is no such folder"));
    let disk = text(&card["action"]["target"]);
    let effect = browser.get(&format!("/actions/effect?action=remove_disk&target={disk}")).ok();
    assert!(effect["warning"].is_null() && effect["refusal"].is_null(), "{effect}");
    let forget = json!({ "action": "forget_disk", "target": disk });
    browser.post("/actions", forget.clone()).json(409);
    browser.post("/actions", card["action"].clone()).ok();
    answer_with(&browser, "the disk is repaired", is_well);
    browser.post("/actions", forget).ok();

    // Files need all six disks that are left.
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

#[test]
fn there_is_an_answer_without_a_quorum() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let address = format!("--address {}", hosts.address(2, "shuckle"));
    let browser = Browser::logged_in(&hosts.ctl().with_secret(hosts.secret()), &address);
    let effect = browser.get(&format!("/actions/effect?action=drain_host&target={}", hosts.name(0))).ok();
    assert!(text(&effect["warning"]).contains("No other host can take 258 replicas"), "{effect}");
    hosts.kill_host(0);
    let down = answer_with(&browser, "a host is down", |answer| problem(answer, "host_down").is_some());
    assert_eq!(problem(&down, "host_down").unwrap()["where"][0]["host"], hosts.name(0));
    hosts.kill_host(1);
    let answer = answer_with(&browser, "the quorum is lost", |answer| answer["can_lose"].is_null());
    assert!(answer["state"] == "unavailable" && problem(&answer, "quorum_lost").is_some(), "{answer}");
    assert_eq!(browser.get("/session").ok()["role"], "admin");
}
