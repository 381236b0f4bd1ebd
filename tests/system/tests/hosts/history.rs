//! Tests of the registry's records: activity, events and the audit log.

use eggs_client::{Cache, CacheSettings, Client, HistoryRange, Login, Program, Refusal};
use eggs_tests::{
    Ctl, Hosts, HostsConfig, TOO_LONG, Up, bytes, get, json, remove_folder, runtime, scratch, until,
    write_private,
};
use serde_json::Value;

const FILE_BYTES: u64 = 3 << 20;

/// Returns one field of each event or audit log entry, oldest first.
fn listed(ctl: &Ctl, command: &str, field: &str) -> Vec<String> {
    let answer = ctl.ok(command).json();
    let items = answer.get("events").or(answer.get("entries")).and_then(Value::as_array).unwrap();
    items.iter().map(|item| item[field].as_str().unwrap().to_owned()).collect()
}

fn events_with(ctl: &Ctl, words: &str) -> usize {
    listed(ctl, "events --json", "text").iter().filter(|text| text.contains(words)).count()
}

fn await_event(ctl: &Ctl, words: &str) {
    until(words, TOO_LONG, || (events_with(ctl, words) > 0).then_some(()));
}

#[test]
fn traffic_events_and_the_audit_log_are_recorded_and_survive_a_kill() {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start(&data);
    let runtime = runtime();
    let ctl = up.ctl();
    let line = up.ctl().add_user("ann", "writer");
    let file = folder.path().join("ann");
    write_private(&file, &line);
    up.ctl().with_login(file.clone()).ok("events");
    up.ctl().with_login(file).refused("events --audit", &["needs the role admin"]);
    let ann = runtime.block_on(async {
        let client = Client::builder().login(Login::parse(&line).unwrap()).connect().await.unwrap();
        let mut settings = CacheSettings::default();
        settings.flash = Some(true);
        client.use_cache(&Cache::open(folder.path().join("cache"), settings).unwrap());
        client.report_activity("gpu", Program::Named("trainer".to_owned()));
        client.make("/f").file(bytes(FILE_BYTES as usize, 1)).await.unwrap();
        let refusal = client.note_in_audit_log("purge", "/f").await.unwrap_err().refusal();
        assert_eq!(refusal, Some(Refusal::PermissionDenied));
        client
    });
    let page = |path: &str| json(up.address(), &format!("/api/v1/{path}"));
    let written = ann.metrics().block_bytes_written;
    assert!(written > FILE_BYTES, "with parity");
    let total = until("the traffic is counted", TOO_LONG, || {
        runtime.block_on(async { ann.open("/f").await.unwrap().read_all(FILE_BYTES).await.unwrap() });
        let total = page("activity")["total"].clone();
        (total["written_bytes"].as_u64() >= Some(written) && total["cache_bytes"].as_u64() > Some(0))
            .then_some(total)
    });
    assert_eq!(total["written_bytes"], written);
    for figure in ["operations", "metadata_p99_ms", "block_p99_ms", "cache_hit_ratio"] {
        assert!(total[figure].as_f64() > Some(0.0), "{figure}: {total}");
    }
    let rates = page("activity")["series"]["written_bytes_per_second"].as_array().unwrap().clone();
    assert!(rates[0].is_null() && rates.iter().any(|rate| rate.as_f64() > Some(0.0)), "{rates:?}");
    let busiest = page("busiest");
    assert_eq!([&busiest["clients"][0]["name"], &busiest["users"][0]["user"]], ["trainer", "ann"]);
    assert_eq!(page("growth")["forecast"]["outlook"], "too_early");
    assert_eq!(get(up.address(), "/api/v1/activity?range=year").status, 400);

    // Recording an event also writes the traffic counters to the log.
    let disk = page("block-services")["block_services"][0].clone();
    remove_folder(disk["path"].as_str().unwrap());
    await_event(&ctl, "is lost");
    let since = |up: &Up| {
        let problems = json(up.address(), "/api/v1/problems/since")["problems"].clone();
        problems.as_array().unwrap().iter().find(|problem| problem["disk"] == disk["id"]).unwrap()["since"]
            .clone()
    };
    let lost_since = since(&up);
    ctl.ok("gc pause");
    up.kill();

    let up = Up::start(&data);
    let ctl = up.ctl();
    let page = |path: &str| json(up.address(), &format!("/api/v1/{path}"));
    assert_eq!(page("activity?range=month")["total"]["written_bytes"], written);
    assert!(page("growth")["used_bytes"].as_u64() >= Some(FILE_BYTES));
    assert_eq!(since(&up), lost_since);
    assert_eq!(listed(&ctl, "events --audit --json", "operation"), ["add_user", "pause_collection"]);
    assert_eq!(listed(&ctl, "events --audit --json -n 1", "user"), ["local user"]);
    let newest = page("audit?limit=1");
    let older = page(&format!("audit?before={}", newest["next"].as_str().unwrap()));
    assert_eq!(
        (&older["entries"][0]["object"], &older["next"]),
        (&"ann with the role writer".into(), &Value::Null)
    );

    ctl.ok(&format!("disk remove {}", disk["id"].as_str().unwrap()));
    await_event(&ctl, "is repaired");
    await_event(&ctl, "the cluster is healthy again");
    assert_eq!(events_with(&ctl, "is lost"), 1);
    assert_eq!(page("events?limit=1")["events"][0]["ended"], true);
    up.stop();
}

#[test]
fn new_registry_leader_continues_the_history() {
    let folder = scratch();
    let runtime = runtime();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let ctl = hosts.ctl();
    let client = runtime.block_on(hosts.client());
    runtime.block_on(client.note_in_audit_log("set_quota", "/a\nb")).unwrap();
    let leads =
        |host: &usize| json(hosts.address(*host, "shuckle"), "/api/v1/status")["registry"]["here"] == true;
    let leader = until("the registry has a leader", TOO_LONG, || (0..3).find(leads));
    let name = hosts.name(leader);
    hosts.kill_host(leader);
    await_event(&ctl, &format!("host {name} is down"));
    hosts.launch_host(leader);
    await_event(&ctl, &format!("host {name} is back"));
    assert_eq!([" has joined", " is down"].map(|words| events_with(&ctl, words)), [3, 1]);

    let entry = runtime.block_on(client.audit_log(None, 1)).unwrap().items.remove(0);
    assert_eq!((&entry.user[..], &entry.object[..], entry.reported), ("anybody", "/a b", true));
    assert!(entry.address.is_some());
    assert!(runtime.block_on(client.cluster_history(HistoryRange::Month)).unwrap().total.usage.is_some());
}
