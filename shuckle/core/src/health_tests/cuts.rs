//! Tests the detection of network partitions (RG-30).

use eggs_proto::limits::HEARTBEAT_INTERVAL;

use super::*;

impl TestRegistry {
    /// Sends `beats` rounds of heartbeats from the three hosts. The coordinator's store on b reports that it
    /// cannot reach `unheard`, and the hosts in `away` send nothing. Returns all network partitions that
    /// appeared in the map meanwhile.
    fn cuts_during(&mut self, beats: u32, unheard: &[u64], away: &[&str]) -> BTreeSet<String> {
        let mut cuts = BTreeSet::new();
        for _ in 0..beats {
            self.pass(HEARTBEAT_INTERVAL);
            for host in ["a", "c"].into_iter().filter(|host| !away.contains(host)) {
                self.beat_three(&[host]);
            }
            let mut beat = Beat::new(22, StoreCrossdir, "b");
            beat.0.unheard = unheard.to_vec();
            self.ok(&beat.op());
            cuts.extend(crate::cuts::words(&self.map()));
        }
        cuts
    }
}

#[test]
fn network_partition_is_reported_while_it_lasts() {
    let mut registry = TestRegistry::three(STALE_AFTER);
    let words = "c does not reach b".to_owned();
    assert_eq!(registry.cuts_during(6, &[23, 99], &[]), BTreeSet::from([words.clone()]));
    assert!(registry.texts().contains(&words));
    assert!(registry.cuts_during(1, &[], &[]).is_empty());
}

#[test]
fn new_leader_is_not_healthy_until_it_can_rule_out_a_network_partition() {
    let healthy_beats = |unheard: &[u64]| {
        let mut registry = TestRegistry::three(STALE_AFTER);
        registry.restart(STALE_AFTER);
        assert!(!registry.texts().is_empty(), "no host has reported yet");
        let mut healthy = 0;
        for _ in 0..6 {
            registry.cuts_during(1, unheard, &[]);
            registry.ok(&Beat::new(12, StoreShard, "b").op());
            registry.ok(&Beat::new(32, StoreShuckle, "b").op());
            registry.ok(&disks("b:1", (1..=8).map(report).collect()));
            healthy += u32::from(registry.texts().is_empty());
        }
        assert!(!registry.map().suspects_cut);
        healthy
    };
    assert_eq!(healthy_beats(&[23]), 0);
    assert_eq!(healthy_beats(&[]), 6);
    assert_eq!(
        healthy_beats(&[99]),
        6,
        "a store that does not report to the registry either is not part of a cut"
    );
}

#[test]
fn offline_host_is_never_reported_as_a_network_partition() {
    for beats in 1..10 {
        let mut registry = TestRegistry::three(STALE_AFTER);
        let mut cuts = registry.cuts_during(9, &[], &[]);
        cuts.extend(registry.cuts_during(beats, &[23], &["c"]));
        // The registry sees the host return before its peer does.
        cuts.extend(registry.cuts_during(2, &[23], &[]));
        assert!(cuts.is_empty(), "{beats}: {cuts:?}");
    }
}

#[test]
fn forwarded_heartbeats_of_a_disk_host_are_reported_as_a_network_partition() {
    let mut registry = TestRegistry::three(STALE_AFTER);
    let address = "d:1".to_owned();
    let host = "d".to_owned();
    let beat = Op::RegisterBlockServices(pb::RegisterBlockServices { address, host, ..Default::default() });
    let mut named = Vec::new();
    for is_passed_on in [[true; 6], [false; 6]].concat() {
        if is_passed_on {
            registry.health.passed_on(&beat, Time(registry.now));
        }
        named.push(registry.cuts_during(1, &[], &[]).contains("d does not reach a"));
    }
    named.dedup();
    assert_eq!(named, [false, true, false]);
}

#[test]
fn occasionally_forwarded_heartbeats_are_not_a_network_partition() {
    let mut registry = TestRegistry::three(STALE_AFTER);
    let address = "d:1".to_owned();
    let host = "d".to_owned();
    let beat = Op::RegisterBlockServices(pb::RegisterBlockServices { address, host, ..Default::default() });
    for is_passed_on in [true, true, false].repeat(4) {
        if is_passed_on {
            registry.health.passed_on(&beat, Time(registry.now));
        } else {
            registry.health.arrived_directly(&beat);
        }
        assert!(registry.cuts_during(1, &[], &[]).is_empty());
    }
}
