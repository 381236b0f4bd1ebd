//! Tests when the cluster switches to a new feature level (RG-21), and when it can be closed to callers
//! without credentials, while some of its daemons run an older version.

use super::*;

/// Tests invariant RG-21.
#[test]
fn feature_level_rises_only_when_no_store_can_downgrade() {
    let mut registry = TestRegistry::three(STALE_AFTER);
    registry.level = LEVEL;
    registry.beat_three(&["a", "b", "c"]);
    assert_eq!(registry.map().level, 0);
    // The other hosts have made their data directories unusable by older versions. The daemons on host b stop
    // before doing so, and restart with the older version.
    registry.closed_below = LEVEL;
    registry.beat_three(&["a", "c"]);
    (registry.level, registry.closed_below) = (0, 0);
    registry.beat_three(&["b"]);
    assert_eq!(registry.map().level, 0);
    (registry.level, registry.closed_below) = (LEVEL, LEVEL);
    registry.beat_three(&["b"]);
    assert_eq!(registry.map().level, LEVEL);

    let mut new = Beat::new(14, StoreShard, "d");
    for _ in 0..2 {
        let old = Beat::new(12, StoreShard, "b").op();
        registry.refused(&old, RegistryError::UnsupportedVersion, "install the current version");
        registry.refused(&new.clone().op(), RegistryError::UnsupportedVersion, "shard service of host d");
        // The next leader also refuses the daemons that run the older version.
        registry.restart(STALE_AFTER);
    }
    // This store runs the new version, but could still be replaced by an older one.
    new.0.level = LEVEL;
    registry.refused(&new.clone().op(), RegistryError::MayStillRun, "upgraded");
    new.0.closed_below = LEVEL;
    registry.ok(&new.op());
    assert_eq!(registry.map().stores.len(), 10);
}

/// Tests invariant RG-21.
#[test]
fn offline_store_with_replicas_holds_back_the_feature_level() {
    let mut registry = TestRegistry::three(STALE_AFTER);
    // A store of a host that was removed.
    registry.ok(&Beat::new(14, StoreShard, "d").op());
    registry.restart(STALE_AFTER);
    (registry.level, registry.closed_below) = (LEVEL, LEVEL);
    registry.beat_three(&["a", "c"]);
    registry.beat_three(&["a", "c"]);
    assert_eq!(registry.map().level, 0);
    registry.beat_three(&["b"]);
    assert_eq!(registry.map().level, LEVEL);
}

#[test]
fn logins_cannot_be_required_while_a_block_service_lacks_access_control() {
    let close = Op::Close(pb::Close {});
    let mut registry = TestRegistry::new(STALE_AFTER);
    apply(&mut registry.table, 2, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL }));
    let old = |address: &str, id| {
        let Op::RegisterBlockServices(op) = disks(address, vec![report(id)]) else {
            panic!("another operation")
        };
        Op::RegisterBlockServices(pb::RegisterBlockServices { level: 0, ..op })
    };
    registry.ok(&disks("b:1", vec![report(1)]));
    registry.ok(&old("c:1", 2));
    registry.refused(&close, RegistryError::UnsupportedVersion, "c:1");

    // A new leader does not know this host yet.
    registry.restart(STALE_AFTER);
    registry.ok(&disks("b:1", vec![report(1)]));
    registry.refused(&close, RegistryError::Busy, "c:1");
    registry.ok(&old("c:1", 2));
    registry.refused(&close, RegistryError::UnsupportedVersion, "c:1");

    // One block service was upgraded, and the other goes offline.
    registry.ok(&disks("c:1", vec![report(2)]));
    registry.ok(&old("d:1", 3));
    registry.pass(STALE_AFTER);
    assert_eq!(registry.code(&close), 0);
    registry.ok(&old("d:1", 3));
    assert_eq!(registry.code(&close), 0, "RG-7");
}
