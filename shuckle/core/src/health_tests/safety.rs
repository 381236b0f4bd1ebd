//! Tests the fault tolerance that the cluster reports (RG-28).

use eggs_proto::flags::{DECOMMISSIONED, NO_READ, NO_WRITE};
use eggs_proto::spread::{disks_hash, domain_id};

use super::*;
use crate::safety::{Safety, is_current};

/// Returns counts of RS(4,2) spans with the given number of blocks in each domain.
pub(super) fn counts(in_domains: &[u32], needed: &[&str]) -> pb::SpanCounts {
    let in_domains = in_domains.to_vec();
    let shape = Some(pb::Shape {
        storage_class: 3,
        data: 4,
        parity: 2,
        in_domains,
        on_disks: Vec::new(),
        fit: 0,
        is_small: false,
        on_drives: Vec::new(),
    });
    let needed = needed.iter().map(|name| pb::DomainFiles { domain: domain_id(name), files: 20 }).collect();
    pb::SpanCounts {
        shapes: vec![pb::ShapeCount { shape, spans: 20, files: 20 }],
        needed,
        root_policies: None,
    }
}

impl TestRegistry {
    /// Creates three hosts of the current version, with three disks each.
    pub(super) fn counting() -> TestRegistry {
        let mut registry = TestRegistry::with_replicas(Duration::ZERO, 3);
        (registry.level, registry.closed_below) = (LEVEL, LEVEL);
        for _ in 0..3 {
            registry.beat_all();
            registry.plan();
        }
        registry
    }

    fn beat_all(&mut self) {
        self.beat_three(&["a", "b", "c"]);
        for (host, first) in [("a", 1), ("b", 4), ("c", 7)] {
            let disk = |id| pb::BlockServiceReport {
                failure_domain: host.to_owned(),
                capacity_bytes: 1000 << 30,
                available_bytes: 600 << 30,
                ..report(id)
            };
            self.ok(&disks(&format!("{host}:1"), (first..first + 3).map(disk).collect()));
        }
    }

    /// Sends span counts from the leader of all shards, based on the current disks. Only shard 0 has spans.
    pub(super) fn count(&mut self, term: u64, counts: Option<pb::SpanCounts>) {
        let mut beat = Beat::new(11, StoreShard, "a").led(&(0..256).collect::<Vec<_>>(), term, &[11, 12, 13]);
        let hash = disks_hash(&self.map().block_services);
        for led in &mut beat.0.led {
            (led.spans, led.disks_hash) = (Some(pb::SpanCounts::default()), hash);
        }
        (beat.0.led[0].spans, beat.0.level, beat.0.closed_below) = (counts, LEVEL, LEVEL);
        self.pass(Duration::from_millis(10));
        self.ok(&beat.op());
    }

    fn can_lose(&self) -> String {
        Safety::of(&self.map()).to_string()
    }
}

#[test]
fn fault_tolerance_counts_only_parity_that_new_files_would_get() {
    let mut fitted = counts(&[2, 2, 2], &[]);
    fitted.shapes[0].shape.as_mut().unwrap().set_fit(pb::Fit::AnyClass);
    for (set, block_services, expected) in [
        (DECOMMISSIONED, vec![2, 3, 5, 6, 8, 9], "any 1 host or 1 disk"),
        (NO_WRITE, vec![2, 3, 4, 5, 6, 7, 8, 9], "no host and no disk"),
    ] {
        let mut registry = TestRegistry::counting();
        registry.count(1, Some(fitted.clone()));
        assert_eq!(registry.can_lose(), "any 1 host or 2 disks");
        registry.ok(&Op::SetFlags(pb::SetFlags { block_services, set, ..Default::default() }));
        registry.count(1, Some(fitted.clone()));
        assert_eq!(registry.can_lose(), expected);
    }
}

#[test]
fn files_at_risk_from_one_host_are_a_problem_only_if_better_placement_is_possible() {
    let mut registry = TestRegistry::counting();
    registry.count(1, Some(counts(&[2, 2, 2], &[])));
    assert_eq!((&registry.can_lose()[..], registry.texts()), ("any 1 host or 2 disks", vec![]));

    let exposed = || Some(counts(&[3, 3], &["a", "b"]));
    registry.count(1, exposed());
    let said = "any 2 disks, but no host; 20 files would be lost with a, 20 with b";
    assert_eq!(registry.can_lose(), said);
    assert!(
        registry.texts()[0].starts_with("exposed: 20 files would be lost with a"),
        "{:?}",
        registry.texts()
    );

    registry.ok(&set_flags(&[8, 9], NO_WRITE));
    registry.count(1, exposed());
    assert_eq!((&registry.can_lose()[..], registry.texts()), (said, vec![]));
}

#[test]
fn missing_disks_and_replicas_reduce_the_reported_fault_tolerance() {
    let mut registry = TestRegistry::counting();
    let six_hosts = || Some(counts(&[], &[]));
    registry.count(1, six_hosts());
    assert_eq!(registry.can_lose(), "any 1 host or 2 disks", "the metadata has three replicas");
    registry.ok(&set_flags(&[1, 2, 3], NO_READ));
    registry.count(1, six_hosts());
    assert_eq!(registry.can_lose(), "any 1 host or 1 disk");
    registry.count(1, Some(counts(&[2, 2, 2], &[])));
    assert_eq!(registry.can_lose(), "no host and no disk");

    let mut map = TestRegistry::counting().map();
    map.spans = Some(pb::ClusterSpans::default());
    assert_eq!(Safety::of(&map).to_string(), "any 1 host");
    map.stores[0].alive = false;
    assert_eq!(Safety::of(&map).to_string(), "no host; the metadata has no spare replica");
}

#[test]
fn tolerance_is_unknown_with_missing_or_stale_counts() {
    let mut registry = TestRegistry::counting();
    let safe = || Some(counts(&[2, 2, 2], &[]));
    let is_unknown =
        |registry: &TestRegistry| Safety::of(&registry.map()).spare.is_err() && !registry.texts().is_empty();
    registry.count(1, None);
    assert!(is_unknown(&registry), "a shard is recounting");

    registry.count(1, safe());
    let written = Time(registry.now + 1);
    registry.count(1, safe());
    assert!(
        !is_unknown(&registry) && !is_current(&registry.map(), written),
        "the report may have been in flight"
    );
    registry.count(1, safe());
    assert!(is_current(&registry.map(), written));
    registry.count(2, safe());
    assert!(!is_current(&registry.map(), written), "a new leader");

    registry.ok(&set_flags(&[9], NO_WRITE));
    assert!(is_unknown(&registry), "the leader counted with an outdated set of disks");
    registry.count(2, safe());
    assert!(!is_unknown(&registry));
    registry.restart(Duration::from_secs(5));
    assert!(is_unknown(&registry), "a new leader of the registry");
}

#[test]
fn health_waits_for_the_placement_check_after_an_upgrade_even_with_older_daemons() {
    let is_healthy = |state: &str, round_owed| {
        let kind = pb::JanitorTaskKind::JanitorTaskSpread.into();
        let tasks = vec![pb::JanitorTask { kind, state: state.to_owned(), round_owed, ..Default::default() }];
        let janitor = Some(pb::JanitorInfo { alive: true, tasks, ..Default::default() });
        let map = pb::ClusterMapReply { spans: None, janitor, ..TestRegistry::counting().map() };
        crate::summarize(&map).reasons.is_empty()
    };
    assert!(is_healthy("3 of 4 spans are under-spread", false));
    assert!(!is_healthy("", true));
    assert!(!is_healthy(" (must read all files)", false), "a registry of 0.2.0");
    assert!(!is_healthy("3 of 4 spans are under-spread; 1 can be spread now", false), "a janitor of 0.2.0");
}

#[test]
fn heartbeats_with_impossible_block_distributions_are_refused() {
    let mut registry = TestRegistry::counting();
    for in_domains in [&[1][..], &[2, 3], &[u32::MAX, u32::MAX]] {
        let mut beat = Beat::new(11, StoreShard, "a").led(&[0], 1, &[11, 12, 13]);
        beat.0.led[0].spans = Some(counts(in_domains, &[]));
        registry.refused(&beat.op(), RegistryError::Malformed, "shape");
    }
}

#[test]
fn new_leader_stays_in_its_grace_period_until_its_own_election_is_reported() {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    registry.restart(Duration::ZERO);
    registry.ok(&disks("b:1", (1..=8).map(report).collect()));
    for (id, kind) in
        [(10, StoreShard), (20, pb::StoreKind::StoreCrossdir), (30, pb::StoreKind::StoreShuckle)]
    {
        registry.ok(&Beat::new(id, kind, "a").op());
    }
    assert!(registry.map().listening);
    registry.beat();
    assert!(!registry.map().listening);
}
