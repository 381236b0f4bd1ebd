//! Tests the may-stop and readiness rules on synthetic maps of three hosts with two disks each.

use std::time::Duration;

use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::spread::domain_id;

use super::readiness::{SILENCE_MAX, STALL_MAX};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a map in which all files survive the loss of a host.
fn healthy() -> pb::ClusterMapReply {
    let disk = |(id, host): (u64, &str)| pb::BlockServiceInfo {
        id,
        host: host.to_owned(),
        failure_domain: host.to_owned(),
        path: format!("/disks/{id}"),
        capacity_bytes: 1000,
        available_bytes: 500,
        ..Default::default()
    };
    let disks = (1..).zip(["a", "a", "b", "b", "c", "c"]).map(disk).collect();
    with_spans(pb::ClusterMapReply { block_services: disks, ..eggs_report_fixture::map() }, 0)
}

/// Adds span counts to `map`, including `exposed` spans that were written while host c was offline.
fn with_spans(map: pb::ClusterMapReply, exposed: u64) -> pb::ClusterMapReply {
    let shape = |in_domains: &[u32], spans| {
        let shape = pb::Shape { data: 4, parity: 2, in_domains: in_domains.to_vec(), ..Default::default() };
        pb::ShapeCount { shape: Some(shape), spans, files: spans }
    };
    let mut counts =
        pb::SpanCounts { shapes: vec![shape(&[2, 2, 2], 100)], needed: Vec::new(), root_policies: None };
    if exposed > 0 {
        counts.shapes.push(shape(&[3, 3], exposed));
        counts
            .needed
            .extend(["a", "b"].map(|host| pb::DomainFiles { domain: domain_id(host), files: exposed }));
    }
    let spans = pb::ClusterSpans { counts: Some(counts), shards_unknown: 0, counted_at: map.now };
    pb::ClusterMapReply { spans: Some(spans), ..map }
}

fn without(host: &str, mut map: pb::ClusterMapReply) -> pb::ClusterMapReply {
    map.stores.iter_mut().filter(|store| store.host == host).for_each(|store| store.alive = false);
    map.block_services.iter_mut().filter(|disk| disk.host == host).for_each(|disk| disk.flags = flags::STALE);
    map
}

/// Returns the names of the hosts that may stop, concatenated as in "ac".
fn may_stop(map: &pb::ClusterMapReply) -> String {
    ["a", "b", "c"].into_iter().filter(|host| StopCheck::new(host).step(map).is_none()).collect()
}

fn ready(host: &str) -> Readiness {
    let mut readiness = Readiness::new(host);
    assert_eq!(readiness.step(Some(&healthy()), SECOND), None);
    readiness
}

#[test]
fn host_may_stop_only_if_others_can_take_over() {
    assert_eq!(may_stop(&healthy()), "abc");
    assert_eq!(may_stop(&pb::ClusterMapReply { listening: true, ..healthy() }), "");
    assert_eq!(may_stop(&with_spans(healthy(), 5)), "c");
    let down = without("a", healthy());
    assert_eq!(may_stop(&down), "a");
    assert_eq!(StopCheck::new("b").step(&down).unwrap().to_string(), "258 groups wait for replicas on a");

    let mut behind = healthy();
    behind.groups[0].applied_index = 5000;
    behind.groups[0].progress[0].matched_index = 5000;
    assert_eq!(may_stop(&behind), "c");
    let mut checking = healthy();
    checking.stores[0].unchecked = 1;
    assert_eq!(may_stop(&checking), "a");
    let cuts = vec![pb::Cut { from: "a".to_owned(), to: "c".to_owned() }];
    assert_eq!(may_stop(&pb::ClusterMapReply { cuts, ..healthy() }), "ac");
}

#[test]
fn lost_disk_blocks_stopping_other_hosts_until_rebuilt() {
    let mut map = healthy();
    map.block_services[0].flags = flags::LOST | flags::DECOMMISSIONED;
    assert_eq!(may_stop(&map), "a");
    let kind = pb::JanitorTaskKind::JanitorTaskRepair as i32;
    let task = pb::JanitorTask { kind, about: 1, least_redundancy: NOTHING_AT_RISK, ..Default::default() };
    map.janitor.get_or_insert_default().tasks.push(task);
    assert_eq!(may_stop(&map), "abc");
}

#[test]
fn redundancy_that_cluster_cannot_reach_does_not_block_stopping_a_host() {
    let mut map = with_spans(healthy(), 5);
    map.block_services.truncate(4);
    for place in &mut map.groups {
        place.voters = vec![place.leader];
        place.wanted = vec![place.leader];
    }
    assert_eq!(may_stop(&map), "abc");
    assert_eq!(Readiness::new("b").step(Some(&map), SECOND), None);
}

#[test]
fn check_waits_for_fresh_span_counts() {
    let mut map = healthy();
    map.now += 1;
    let mut check = StopCheck::new("a");
    let mut readiness = Readiness::new("a");
    assert_eq!(check.step(&map), Some(Obstacle::Counting));
    assert_eq!(readiness.step(Some(&map), SECOND), Some(Obstacle::Counting));
    let mut map = with_spans(map, 0);
    map.now += 1;
    assert_eq!(check.step(&map), None);
    assert_eq!(readiness.step(Some(&map), SECOND), None);
}

#[test]
fn host_is_ready_when_caught_up_and_files_are_spread() {
    let mut readiness = Readiness::new("c");
    let mut step = |map: &pb::ClusterMapReply| readiness.step(Some(map), SECOND);
    assert_eq!(step(&without("c", healthy())), Some(Obstacle::OutOfTouch));
    assert_eq!(step(&pb::ClusterMapReply { groups: Vec::new(), ..healthy() }), Some(Obstacle::NotCreated));
    let mut behind = healthy();
    behind.groups[0].applied_index = 5000;
    assert!(matches!(step(&behind), Some(Obstacle::Replicas { groups: 1, .. })));
    let mut without_vote = healthy();
    without_vote.groups[0].voters.pop();
    assert!(matches!(step(&without_vote), Some(Obstacle::Replicas { groups: 1, .. })));
    assert!(matches!(step(&with_spans(healthy(), 5)), Some(Obstacle::Exposed { spans: 5, .. })));
    assert_eq!(step(&healthy()), None);
}

#[test]
fn ready_host_is_unaffected_by_other_hosts_failures() {
    let exposed = with_spans(healthy(), 5);
    let mut readiness = ready("a");
    assert_eq!(readiness.step(Some(&without("c", exposed.clone())), 2 * SECOND), None);
    assert_eq!(readiness.step(Some(&exposed), 3 * SECOND), None);
    assert_eq!(readiness.step(None, 4 * SECOND), None, "the registry elects a leader");
    assert_eq!(readiness.step(None, 3 * SECOND + SILENCE_MAX), Some(Obstacle::OutOfTouch));

    assert!(ready("c").step(Some(&exposed), SECOND + SILENCE_MAX).is_some(), "it was frozen");
    let mut lost = healthy();
    lost.block_services[0].flags = flags::LOST;
    assert!(matches!(ready("a").step(Some(&lost), 2 * SECOND), Some(Obstacle::Disks { count: 1, .. })));
    assert_eq!(ready("b").step(Some(&lost), 2 * SECOND), None);
}

#[test]
fn wait_for_files_at_risk_times_out_only_when_repair_stalls() {
    let mut readiness = Readiness::new("c");
    let mut is_ready = |spans, now| readiness.step(Some(&with_spans(healthy(), spans)), now).is_none();
    assert!(!is_ready(5, SECOND));
    assert!(!is_ready(4, 2 * STALL_MAX));
    assert!(!is_ready(4, 3 * STALL_MAX - SECOND));
    assert!(is_ready(4, 3 * STALL_MAX));
    assert!(is_ready(4, 3 * STALL_MAX + SECOND));
}
