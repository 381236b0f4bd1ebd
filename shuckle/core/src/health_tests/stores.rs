//! Tests that the registry refuses copies of stores (RG-5), and that it knows which stores lead and replicate
//! a group.

use super::*;
use crate::summary::State;

#[test]
fn store_restarted_at_the_same_address_is_accepted_immediately() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let beat = || Beat::new(12, StoreShard, "b");
    registry.ok(&beat().boot(100).op());
    registry.ok(&beat().boot(100).op());
    assert_eq!(registry.logged, 0);
    // The previous process reports again, so both the data directory and the address were copied.
    registry.refused(&beat().op(), RegistryError::Conflict, "two copies of one data directory?");
    registry.ok(&beat().boot(100).op());
}

/// The map shows the new address immediately, since a live store cannot be reached at its old one.
#[test]
fn new_address_is_in_the_map_before_it_is_logged() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    registry.restart(Duration::ZERO);
    let moved = |registry: &mut TestRegistry, op: &Op| {
        let heard = registry.health.request(&registry.table, op, Time(registry.now)).unwrap();
        assert!(matches!(heard, Step::Log(_)), "{heard:?}");
    };
    moved(&mut registry, &Beat::new(32, StoreShuckle, "b").at("new:1").boot(9).op());
    moved(&mut registry, &disks_of(9, "new:2", vec![report(1)]));
    let map = registry.map();
    let store = map.stores.iter().find(|info| info.id == 32).unwrap();
    assert_eq!((&*store.address, store.last_seen), ("new:1", registry.now));
    assert_eq!((&*map.block_services[0].address, &*map.block_services[1].address), ("new:2", "b:1"));
    assert_eq!(map.block_services[0].flags, 0);
}

#[test]
fn two_copies_of_a_store_are_refused_while_one_is_alive() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let elsewhere = Beat::new(12, StoreShard, "b").at("other:5001").boot(9).op();
    registry.refused(&elsewhere, RegistryError::MayStillRun, "was seen at b:5001, and asks from other:5001");
    registry.pass(Duration::from_secs(1));
    registry.refused(&elsewhere, RegistryError::MayStillRun, "ask again");
    // The first process reports again, which proves that there are two.
    registry.ok(&Beat::new(12, StoreShard, "b").op());
    registry.refused(&elsewhere, RegistryError::Conflict, "two copies of one data directory?");
    let renamed = Beat::new(12, StoreShard, "z").at("other:5001").boot(9).op();
    registry.refused(&renamed, RegistryError::Conflict, "two copies of one data directory?");
    let kind = Beat::new(12, StoreCrossdir, "b").op();
    registry.refused(&kind, RegistryError::Conflict, "is a shard store, not a crossdir store");
    assert_eq!(registry.map().stores[1].address, "b:5001");
    registry.pass(STALE_AFTER);
    registry.ok(&elsewhere);
    assert_eq!(registry.map().stores[1].address, "other:5001");
}

#[test]
fn a_host_has_one_live_store_of_a_kind() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let second = Beat::new(99, StoreShard, "b").at("b:6001").op();
    registry.refused(&second, RegistryError::MayStillRun, "host b has shard store");
    registry.pass(Duration::from_secs(1));
    registry.ok(&Beat::new(12, StoreShard, "b").op());
    registry.refused(&second, RegistryError::Conflict, "give each host its own --host");
    // A store at the same address as the old one, as when an empty disk replaces the old disk.
    registry.ok(&Beat::new(99, StoreShard, "b").op());
    let alive =
        |registry: &TestRegistry, id| registry.map().stores.iter().any(|info| info.id == id && info.alive);
    assert!(alive(&registry, 99) && !alive(&registry, 12));
    registry.refused(&Beat::new(12, StoreShard, "b").op(), RegistryError::Conflict, "two copies");
    // The old disk is put back.
    registry.ok(&Beat::new(12, StoreShard, "b").boot(5).op());
    assert!(alive(&registry, 12) && !alive(&registry, 99));
    registry.pass(STALE_AFTER);
    registry.ok(&Beat::new(99, StoreShard, "b").at("b:6001").boot(6).op());
}

#[test]
fn leader_with_the_later_term_wins() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    let all: Vec<u32> = (0..256).collect();
    let members = [11, 12, 13];
    registry.ok(&Beat::new(12, StoreShard, "b").led(&[7], 5, &members).op());
    assert_eq!((registry.place(7).leader, registry.place(7).term), (12, 5));
    registry.ok(&Beat::new(11, StoreShard, "a").led(&all, 4, &members).op());
    assert_eq!(registry.place(7).leader, 12, "RG-13");
    assert_eq!(registry.place(8).leader, 11);
    // The leader steps down. The group has no leader until another store reports that it leads.
    registry.ok(&Beat::new(12, StoreShard, "b").op());
    assert_eq!((registry.place(7).leader, registry.place(7).alive), (0, false));
    registry.ok(&Beat::new(13, StoreShard, "c").led(&[7], 6, &members).op());
    assert_eq!(registry.place(7).leader, 13);
    assert_eq!(registry.logged, 0, "leadership is not logged");
}

#[test]
fn a_leader_that_steps_down_is_a_problem_only_if_no_successor_reports() {
    let members = [11, 12, 13];
    let others: Vec<u32> = (0..256).filter(|&group| group != 7).collect();
    for has_successor in [true, false] {
        let mut registry = TestRegistry::three(Duration::ZERO);
        registry.ok(&Beat::new(12, StoreShard, "b").led(&[7], 5, &members).op());
        registry.ok(&Beat::new(12, StoreShard, "b").op());
        assert!(crate::awaits_leader(&registry.map(), &registry.place(7)));
        assert_eq!(registry.summary().state, State::Healthy);

        registry.pass(STALE_AFTER);
        registry.beat_three(&["a", "b", "c"]);
        registry.ok(&Beat::new(11, StoreShard, "a").led(&others, 1, &members).op());
        registry.ok(&disks("b:1", (1..=8).map(report).collect()));
        if has_successor {
            registry.ok(&Beat::new(13, StoreShard, "c").led(&[7], 6, &members).op());
        }
        assert!(!crate::awaits_leader(&registry.map(), &registry.place(7)));
        let is_named = registry.texts().iter().any(|text| text == "no live leader: shard 7");
        assert_eq!(is_named, !has_successor);
    }
}

#[test]
fn memberships_are_logged_when_they_change() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    assert_eq!(registry.place(7).founding, registry.place(7).wanted);
    let mut beat = Beat::new(11, StoreShard, "a").led(&[7], 1, &[12, 11, 13]);
    registry.ok(&beat.clone().op());
    assert_eq!(registry.logged, 0, "reordering the voters is not a change");
    beat.0.led[0].learners = vec![14];
    beat.0.led[0].conf_index = 9;
    beat.0.led[0].progress =
        vec![pb::ReplicaProgress { store: 14, snapshot_sent: 1, snapshot_total: 5, matched_index: 0 }];
    registry.ok(&beat.clone().op());
    registry.ok(&beat.op());
    assert_eq!(registry.logged, 1);
    let place = registry.place(7);
    assert_eq!((place.voters, place.learners, place.conf_index), (vec![11, 12, 13], vec![14], 9));
    assert_eq!(place.progress[0].snapshot_total, 5);
    assert!(place.founding.is_empty(), "RG-11");
}

#[test]
fn restarted_registry_waits_for_heartbeats() {
    let mut registry = TestRegistry::three(Duration::ZERO);
    registry.restart(STALE_AFTER);
    let texts = registry.texts();
    assert!(texts.len() == 1 && texts[0].contains("new leader"), "no host counts as offline: {texts:?}");
    assert_eq!((registry.place(0).leader, registry.place(0).alive), (0, true));
    assert_eq!(registry.plan(), 0);
    let elsewhere = Beat::new(12, StoreShard, "b").at("b:6001").op();
    registry.refused(&elsewhere, RegistryError::MayStillRun, "was seen at b:5001");
    let second = Beat::new(99, StoreShard, "b").at("b:6001").op();
    registry.refused(&second, RegistryError::MayStillRun, "host b has shard store");
    registry.ok(&Beat::new(99, StoreShard, "b").op());
    registry.pass(STALE_AFTER);
    assert_eq!(registry.summary().state, State::Unavailable);
    registry.ok(&elsewhere);
}
