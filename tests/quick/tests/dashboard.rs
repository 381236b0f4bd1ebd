//! Tests the HTTP pages served on shuckle's port.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use eggs_tests::{TOO_LONG, Up, bytes, get, json, scratch, until};

#[test]
fn dashboard_loads_no_external_resources() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let page = get(up.address(), "/");
    assert_eq!(page.status, 200);
    assert!(page.headers.to_ascii_lowercase().contains("content-type: text/html"), "{}", page.headers);
    assert!(page.body.contains("EggsFS"), "{}", page.body);
    let named = |text: &str, before: &str| -> Vec<String> {
        text.split(before).skip(1).map(|rest| rest.split('"').next().unwrap().to_owned()).collect()
    };
    let mut references = [named(&page.body, "src=\""), named(&page.body, "href=\"")].concat();
    let mut files = BTreeMap::from([("/".to_owned(), page.body)]);
    while let Some(reference) = references.pop() {
        assert!(reference.starts_with('/') && !reference.starts_with("//"), "{reference}");
        if let Entry::Vacant(file) = files.entry(reference) {
            let found = get(up.address(), file.key());
            assert_eq!(found.status, 200, "{}", file.key());
            file.insert(found.body);
        }
    }
    assert_eq!(
        files.keys().collect::<Vec<_>>(),
        ["/", "/assets/app.css", "/assets/app.js", "/assets/egg.svg"]
    );
    for (name, text) in &files {
        // XML namespace URIs are identifiers and are never fetched.
        let text = text.replace("http://www.w3.org/", "");
        for elsewhere in ["http://", "https://", "@import", "ws://"] {
            assert!(!text.contains(elsewhere), "{name}: {elsewhere}");
        }
    }
    let lost = get(up.address(), "/no/such/page");
    assert_eq!(lost.status, 404);
    assert!(serde_json::from_str::<serde_json::Value>(&lost.body).unwrap()["error"].is_string());
    up.stop();
}

#[test]
fn json_api_reports_correct_counts() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "7"]);
    let address = up.address();
    for prefix in ["/api", "/api/v1"] {
        for page in ["cluster", "status", "shards", "block-services", "transactions", "version"] {
            assert!(json(address, &format!("{prefix}/{page}")).is_object(), "{page}");
        }
    }
    let status = json(address, "/api/v1/status");
    assert_eq!(status["health"]["state"], "healthy", "{status}");
    assert_eq!(status["cluster_id"], up.ctl().ok("status --json").json()["cluster_id"]);
    let counts = &status["shard_counts"];
    assert_eq!((&counts["alive"], &counts["stale"], &counts["missing"]), (&256.into(), &0.into(), &0.into()));
    assert_eq!(
        (&status["block_service_counts"]["total"], &status["block_service_counts"]["ok"]),
        (&7.into(), &7.into())
    );
    assert_eq!(status["failure_domains"].as_array().unwrap().len(), 7);
    assert_eq!(status["crossdir"]["alive"], true);
    assert_eq!(json(address, "/api/v1/version")["api"], 1);
    assert_eq!(json(address, "/api/v1/version")["version"], eggs_daemon::VERSION);

    let shards = json(address, "/api/v1/shards")["shards"].clone();
    let shards = shards.as_array().unwrap();
    assert_eq!(shards.len(), 256);
    for (n, shard) in shards.iter().enumerate() {
        assert_eq!((&shard["shard"], &shard["state"]), (&n.into(), &"alive".into()));
        assert_eq!(shard["address"], address.to_string());
    }
    let disks = json(address, "/api/v1/block-services")["block_services"].clone();
    let disks = disks.as_array().unwrap();
    let distinct =
        |field: &str| disks.iter().map(|disk| disk[field].to_string()).collect::<BTreeSet<_>>().len();
    assert_eq!((distinct("id"), distinct("path"), distinct("failure_domain")), (7, 7, 7));
    for disk in disks {
        assert_eq!((&disk["state"], &disk["class_name"]), (&"ok".into(), &"FLASH".into()), "{disk}");
        assert!(disk["capacity_bytes"].as_u64().unwrap() >= disk["available_bytes"].as_u64().unwrap());
        assert_eq!(disk["blocks"], 0, "{disk}");
    }

    // These directories are all on one shard, whose leader reports the count in its heartbeats.
    up.ctl().ok("mkdir -p /a/b/c");
    let weights = until("the directories are counted", TOO_LONG, || {
        let shards = json(address, "/api/v1/shards")["shards"].clone();
        let weights = shards.as_array()?.iter().filter_map(|shard| shard["weight"].as_u64());
        let weights: Vec<u64> = weights.filter(|weight| *weight > 0).collect();
        (!weights.is_empty()).then_some(weights)
    });
    assert_eq!(weights, [3]);

    // Write three files of one span each. Every span has six blocks (4 + 2).
    for n in 0..3 {
        up.ctl().run_with(["put", "-", &format!("/{n}")], &bytes(1_000_000, n)).ok();
    }
    let total = until("the blocks are counted", TOO_LONG, || {
        let total = json(address, "/api/v1/status")["total"].clone();
        (total["blocks"] == 18).then_some(total)
    });
    let used = total["used_bytes"].as_u64().unwrap();
    assert!((4_500_000..6_000_000).contains(&used), "{total}");
    let df = up.ctl().ok("df --json").json();
    assert_eq!(df["classes"][0]["blocks"], 18, "{df}");
    up.stop();
}

#[test]
fn metrics_and_health_endpoints_are_served() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir /d");
    up.ctl().run_with(["put", "-", "/d/f"], &bytes(100_000, 1)).ok();
    up.ctl().ok("cat /d/f");
    let health = get(up.address(), "/healthz");
    assert_eq!(health.status, 200, "{}", health.body);
    let families = until("every part has counted", TOO_LONG, || {
        let families = metrics(&get(up.address(), "/metrics").body);
        let all = ["eggs_shuckle_shards", "eggs_shard_", "eggs_crossdir_"];
        all.iter().all(|part| families.iter().any(|name| name.starts_with(part))).then_some(families)
    });
    assert!(
        families.iter().all(|name| name.starts_with("eggs_") || name.starts_with("process_")),
        "{families:?}"
    );
    up.stop();
}

/// Parses and validates the Prometheus text format. Returns the metric families that have values.
fn metrics(text: &str) -> BTreeSet<String> {
    let mut described = BTreeSet::new();
    let mut declared = BTreeSet::new();
    let mut families = BTreeSet::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        if let Some(comment) = line.strip_prefix('#') {
            let mut words = comment.split_whitespace();
            let kind = words.next().unwrap();
            assert!(["TYPE", "HELP"].contains(&kind), "{line}");
            let name = words.next().unwrap();
            if kind == "HELP" {
                described.insert(name);
            } else {
                assert!(described.contains(name), "{name} is not in base/daemon/src/metrics/table.rs");
                assert!(declared.insert(name.to_owned()), "declared twice: {line}");
                let kinds = ["counter", "gauge", "histogram", "summary", "untyped"];
                assert!(kinds.contains(&words.next().unwrap()), "{line}");
            }
            continue;
        }
        let (name, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
        assert!(value.parse::<f64>().is_ok(), "{line}");
        let (name, labels) = name.split_once('{').unwrap_or((name, "}"));
        assert!(labels.ends_with('}'), "{line}");
        assert!(
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':'),
            "{line}"
        );
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
        let family = family.filter(|family| declared.contains(*family)).unwrap_or(name);
        assert!(declared.contains(family), "not declared: {line}");
        families.insert(family.to_owned());
    }
    families
}

/// Asserts that every number above 2^53, JavaScript's limit for exact integers, is an `_ns` field with a
/// matching `_ms` field.
fn assert_readable(page: &str, value: &serde_json::Value) {
    const LONGEST: u64 = 1 << 53;
    match value {
        serde_json::Value::Object(fields) => {
            for (name, value) in fields {
                assert_readable(page, value);
                let Some(number) = value.as_u64().filter(|&number| number > LONGEST) else { continue };
                let short = name.strip_suffix("_ns").and_then(|name| fields.get(&format!("{name}_ms")));
                assert_eq!(short, Some(&(number / 1_000_000).into()), "{page}: {name}");
            }
        }
        serde_json::Value::Array(values) => values.iter().for_each(|value| assert_readable(page, value)),
        _ => {}
    }
}

#[test]
fn numbers_follow_javascript_and_prometheus_conventions() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    for page in
        ["cluster", "status", "stores", "hosts", "shards", "block-services", "transactions", "janitor"]
    {
        assert_readable(page, &json(up.address(), &format!("/api/v1/{page}")));
    }
    let metrics = get(up.address(), "/metrics").body;
    for line in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let (name, kind) = line.split_once(' ').unwrap();
        assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
    }
    up.stop();
}
