//! Tests which group memberships an admin can request, and which require force (RG-14).

use super::*;

fn replicas(group: u32, wanted: &[u64]) -> pb::SetReplicas {
    pb::SetReplicas { group, wanted: wanted.to_vec(), preferred: 0, force: false }
}

#[test]
fn leaving_too_few_replicas_requires_force() {
    use RegistryError::{Busy, Malformed, TooFewReplicas, UnknownMember};
    let mut registry = TestRegistry::three(Duration::ZERO);
    registry.ok(&Beat::new(14, StoreShard, "d").op());
    registry.ok(&Beat::new(15, StoreShard, "e").op());
    let ask = |op: pb::SetReplicas| Op::SetReplicas(op);
    let force = |op: pb::SetReplicas| Op::SetReplicas(pb::SetReplicas { force: true, ..op });
    for (wanted, error, words) in [
        (&[11, 12, 77][..], UnknownMember, "store 0x000000000000004d"),
        (&[11, 12, 21], Malformed, "is a crossdir store, asked for shard 3"),
        (&[11, 12, 12], Malformed, "there twice"),
        (&[11, 12, 0], Malformed, "is invalid, or is there twice"),
    ] {
        registry.refused(&ask(replicas(3, wanted)), error, words);
        registry.refused(&force(replicas(3, wanted)), error, words);
    }
    registry.refused(&ask(replicas(999, &[11])), Malformed, "group 999");
    registry.refused(&ask(replicas(3, &[11, 12])), TooFewReplicas, "shard 3: 2 of 3 replicas would be left");
    let leader = pb::SetReplicas { preferred: 14, ..replicas(3, &[]) };
    registry.refused(&ask(leader), Malformed, "is not to be a voter of shard 3");
    registry.ok(&ask(pb::SetReplicas { preferred: 12, ..replicas(3, &[]) }));
    assert_eq!(registry.place(3).preferred, 12);
    // Host d stops reporting, and host e is drained.
    registry.pass(STALE_AFTER);
    registry.beat_three(&["a", "b", "c"]);
    registry.ok(&Beat::new(15, StoreShard, "e").op());
    registry.refused(&ask(replicas(3, &[11, 12, 14])), TooFewReplicas, "on host d is not alive (--force");
    registry.ok(&Op::DrainHost(pb::DrainHost { host: "e".into(), undo: false }));
    registry.refused(&ask(replicas(3, &[11, 12, 15])), TooFewReplicas, "on host e is being drained");
    registry.ok(&Op::DrainHost(pb::DrainHost { host: "e".into(), undo: true }));
    registry.ok(&ask(replicas(3, &[11, 12, 15])));
    assert_eq!(registry.place(3).wanted, [11, 12, 15]);
    registry.ok(&ask(replicas(3, &[15, 12, 11])));
    assert_eq!(registry.place(3).wanted, [11, 12, 15]);
    registry.ok(&ask(replicas(3, &[11, 12, 13, 15])));
    registry.ok(&force(replicas(3, &[11, 12])));
    // Two stores on one host, as happens when the host's disk was replaced.
    registry.ok(&Beat::new(16, StoreShard, "b").op());
    registry.refused(&ask(replicas(4, &[12, 13, 16])), TooFewReplicas, "both on host b");
    registry.ok(&force(replicas(4, &[12, 13, 16])));
    // Hosts b and c stop reporting, so no change is possible.
    registry.pass(STALE_AFTER);
    registry.beat_three(&["a"]);
    registry.ok(&Beat::new(15, StoreShard, "e").op());
    registry.ok(&Beat::new(14, StoreShard, "d").op());
    registry.refused(
        &ask(replicas(5, &[11, 14, 15])),
        TooFewReplicas,
        "shard 5 has no quorum: not alive on b, c",
    );
    registry.refused(&ask(replicas(5, &[11, 12, 13, 14])), TooFewReplicas, "would have no quorum");
    // A new leader cannot tell which stores are down until all have had time to report.
    registry.restart(Duration::ZERO);
    let to_b = pb::SetReplicas { preferred: 12, ..replicas(6, &[]) };
    registry.beat_three(&["a"]);
    registry.refused(&ask(to_b.clone()), Busy, "on host b is not alive");
    registry.refused(
        &force(pb::SetReplicas { preferred: 14, ..to_b.clone() }),
        Malformed,
        "not to be a voter",
    );
    registry.beat_three(&["b"]);
    registry.ok(&ask(to_b.clone()));
    registry.restart(Duration::ZERO);
    registry.pass(STALE_AFTER);
    registry.beat_three(&["a", "c"]);
    registry.refused(
        &ask(pb::SetReplicas { preferred: 12, ..replicas(7, &[]) }),
        TooFewReplicas,
        "on host b is not",
    );
    let mut fresh = TestRegistry::with_replicas(Duration::ZERO, 3);
    fresh.refused(&ask(replicas(5, &[11])), UnknownMember, "shard 5");
}
