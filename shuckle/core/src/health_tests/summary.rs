//! Tests what the map and the summary report for a healthy cluster, and for each kind of problem.

use eggs_proto::flags;
use eggs_proto::limits::{SLOW_TRANSACTIONS_MAX, TRANSACTION_STEP_BYTES_MAX};

use super::*;
use crate::summary::State;

#[test]
fn complete_cluster_is_healthy_and_reports_all_its_capacity() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    let empty = registry.summary();
    assert_eq!(empty.state, State::Unavailable);
    assert_eq!(empty.reasons[0].text, "no shard host has registered: nothing can be stored");
    registry.whole();
    let map = registry.map();
    assert_eq!((map.groups.len(), map.replicas, map.now), (258, 1, registry.now));
    assert!(map.groups.iter().take(256).all(|place| place.alive
        && place.leader == 10
        && place.wanted == [10]
        && place.founding == [10]
        && place.preferred == 10
        && place.applied_index == 7));
    let stores: Vec<_> =
        map.stores.iter().map(|info| (info.id, info.alive, info.replicas, info.leaders)).collect();
    assert_eq!(stores, [(10, true, 256, 256), (20, true, 1, 1), (30, true, 1, 1)]);
    assert_eq!(map.crossdir_transactions, 3);
    assert_eq!(map.block_services.len(), 8);
    assert!(map.block_services.iter().all(|info| info.flags == 0 && info.failure_domain == "rack"));
    assert!(map.block_services.iter().all(|info| info.key.is_empty()), "RG-8");
    let keys = registry.health.map(&registry.table, Time(registry.now), true).unwrap();
    assert!(keys.block_services.iter().all(|info| info.key.len() == 32));
    let summary = registry.summary();
    assert_eq!((summary.state, summary.reasons.len()), (State::Healthy, 0), "{:?}", summary.reasons);
    assert_eq!(
        (summary.total.disks, summary.total.capacity_bytes, summary.total.used_bytes),
        (8, 8000, 3200)
    );
    assert_eq!(summary.classes.keys().copied().collect::<Vec<_>>(), [3]);
    assert_eq!(summary.failure_domains["rack"].disks_writable, 8);
}

#[test]
fn stores_and_disks_without_heartbeats_become_stale() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    registry.pass(STALE_AFTER - Duration::from_nanos(100));
    assert_eq!(registry.summary().state, State::Healthy);
    registry.pass(Duration::from_nanos(100));
    let map = registry.map();
    assert!(map.groups.iter().all(|place| !place.alive) && map.stores.iter().all(|info| !info.alive));
    assert!(map.block_services.iter().all(|info| info.flags == flags::STALE));
    let summary = registry.summary();
    assert_eq!(summary.state, State::Unavailable);
    let texts = registry.texts();
    assert!(texts.contains(&"all disks are down: no data can be read or written".to_owned()), "{texts:?}");
    let lost = "quorum lost: all 256 shards, the coordinator, the registry cannot work without host a";
    assert_eq!(texts[0], lost);
    assert!(texts.contains(&"host a unreachable for 5 s: shard, crossdir, shuckle".to_owned()), "{texts:?}");
    assert!(texts.iter().any(|text| text.starts_with("8 disks down: b:/disks/01")), "{texts:?}");
    assert_eq!(
        (summary.total.capacity_bytes, summary.total.disks_alive),
        (3200, 0),
        "offline disks count with the data that they hold"
    );
}

#[test]
fn slow_transactions_are_reported() {
    let mut registry = TestRegistry::new(STALE_AFTER);
    registry.whole();
    let slow = |transaction, started_at: Time, step: &str| pb::TransactionInfo {
        transaction,
        kind: "mkdir".into(),
        started_at: started_at.0,
        step: step.into(),
        finished: false,
    };
    let beat = |slow| {
        let mut beat = Beat::new(20, StoreCrossdir, "a").led(&[256], 1, &[20]);
        beat.0.slow_transactions = slow;
        beat.op()
    };
    let began = Time(registry.now);
    let two = vec![slow(5, began, "waits for shard 7"), slow(6, began, "waits for transaction 5")];
    registry.ok(&beat(two.clone()));
    assert_eq!((registry.map().slow_transactions, registry.texts()), (two.clone(), vec![]));
    for _ in 0..30 {
        registry.pass(Duration::from_secs(1));
        registry.beat();
        registry.ok(&disks("b:1", (1..=8).map(report).collect()));
    }
    registry.ok(&beat(two.clone()));
    assert_eq!(registry.texts(), [""; 0], "not yet");
    registry.pass(Duration::from_secs(1));
    registry.ok(&beat(two));
    let texts = registry.texts();
    assert!(
        texts.len() == 1 && texts[0].contains("under way for 31 s: waits for shard 7; 1 more"),
        "{texts:?}"
    );
    // A new leader reports no slow transactions.
    registry.ok(&beat(vec![]));
    assert_eq!((registry.map().slow_transactions, registry.texts()), (vec![], vec![]));

    let many = vec![slow(1, began, ""); SLOW_TRANSACTIONS_MAX + 1];
    registry.refused(&beat(many), RegistryError::Malformed, "too many");
    let long = "x".repeat(TRANSACTION_STEP_BYTES_MAX + 1);
    registry.refused(&beat(vec![slow(1, began, &long)]), RegistryError::Malformed, "too long");
}

#[test]
fn lost_quorum_is_reported_with_the_missing_hosts() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    assert_eq!(registry.texts(), Vec::<String>::new());
    registry.pass(STALE_AFTER);
    registry.beat_three(&["a", "b"]);
    registry.ok(&disks("b:1", (1..=8).map(report).collect()));
    let under = "under-replicated: all 256 shards, the coordinator, the registry, without host c";
    assert_eq!(registry.texts(), [under, "host c unreachable for 5 s: shard, crossdir, shuckle"]);
    assert_eq!(registry.summary().state, State::Degraded);
    registry.pass(STALE_AFTER);
    registry.beat_three(&["a"]);
    let lost = "quorum lost: all 256 shards, the coordinator, the registry cannot work without hosts b, c";
    assert_eq!(registry.texts()[0], lost);
    assert_eq!(registry.summary().state, State::Unavailable);
}

#[test]
fn replica_groups_waiting_for_hosts_report_how_many_they_need() {
    let mut registry = TestRegistry::with_replicas(Duration::ZERO, 3);
    registry.ok(&Beat::new(11, StoreShard, "a").op());
    registry.ok(&Beat::new(21, StoreCrossdir, "a").op());
    let texts = registry.texts();
    for begin in [
        "shards are waiting for 3 hosts, 1 registered (a)",
        "the coordinator is waiting for 3 hosts, 1 registered (a)",
    ] {
        assert!(texts.iter().any(|text| text.starts_with(begin)), "{begin}: {texts:?}");
    }
}

#[test]
fn cluster_time_ahead_of_all_clocks_is_reported_once() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let mut say = |lead| {
        for (id, kind) in [(12, StoreShard), (22, StoreCrossdir)] {
            let mut beat = Beat::new(id, kind, "b");
            beat.0.clock_lead = lead;
            registry.ok(&beat.op());
        }
        registry.texts()
    };
    let text = "the cluster's time is 48.2 s ahead of its hosts' clocks, until they have caught up: an incorrect clock moved it forward";
    assert_eq!(say(48_200_000_000), [text]);
    assert_eq!(say(900_000_000), [""; 0], "within the normal difference between good clocks");
}

#[test]
fn clock_offsets_store_problems_and_drains_are_reported() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let mut beat = Beat::new(12, StoreShard, "b");
    beat.0.problem = "the disk is slow".into();
    registry.ok(&beat.op());
    let mut beat = Beat::new(22, StoreCrossdir, "b");
    beat.0.clock_offset = -730_000_000;
    beat.0.problem = "its clock is 730 ms behind the other hosts'".into();
    registry.ok(&beat.op());
    let drain = |undo| Op::DrainHost(pb::DrainHost { host: "c".into(), undo });
    registry.ok(&drain(false));
    assert_eq!(registry.logged, 1);
    assert_eq!(
        registry.texts(),
        [
            "shard on host b: the disk is slow",
            "the clock of host b is off by -730 ms: the host cannot be a leader",
            "draining host c: 258 replicas still to move, 258 of them wait for another live host that can take them"
        ]
    );
    assert!(
        registry.summary().reasons.iter().map(|reason| reason.kind.is_planned()).eq([false, false, true])
    );
    registry.ok(&Beat::new(14, StoreShard, "d").op());
    let hosts = registry.summary().hosts;
    assert_eq!((hosts[2].name.as_str(), hosts[2].to_move, hosts[2].stuck), ("c", 258, 2));
    registry.ok(&drain(true));
    let nowhere = Op::DrainHost(pb::DrainHost { host: "nowhere".into(), undo: false });
    registry.refused(&nowhere, RegistryError::UnknownMember, "host 'nowhere'");
}

#[test]
fn nearly_full_disks_are_reported() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    let full = (1..=8).map(|id| pb::BlockServiceReport { available_bytes: 70, ..report(id) }).collect();
    registry.ok(&disks("b:1", full));
    let texts: Vec<String> = registry.summary().reasons.into_iter().map(|reason| reason.text).collect();
    assert_eq!(texts, ["FLASH disks are nearly full: 7 % is left"]);
}
