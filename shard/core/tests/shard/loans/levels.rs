//! Tests for how earlier releases see pieces, and for the policies `share` and `durable`.

use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_LOANS, LEVEL_PAST};
use eggs_proto::{policy, retention};
use eggs_shard_core::{Cluster, level};

use super::*;

fn set_share(directory: u64, share: Option<bool>) -> Op {
    Op::SetSharing(pb::SetSharing { directory, share })
}

fn policies(shard: &Shard, path: &[&'static str]) -> pb::Policies {
    let components = path.iter().map(|&name| name.into()).collect();
    shard.walk(&pb::Walk { start: ROOT, components, ..Default::default() }).unwrap().policies.unwrap()
}

#[test]
fn old_clients_never_get_incomplete_spans_of_a_file_with_shared_data() {
    let mut shard = Shard::raised();
    let file = shard.compose("f", b"ab", &[piece(0, 1, b"b"), piece(0, 0, b"a")]);
    let walked = shard.walk(&pb::Walk { start: file, want_spans: true, ..Default::default() }).unwrap();
    let opened = ask!(shard, OpenMany { inodes: vec![file] }).inodes.remove(0);
    assert_eq!(
        [(walked.spans.len(), walked.all_spans), (opened.spans.len(), opened.all_spans)],
        [(0, false); 2]
    );
    assert_eq!(walked.composed, opened.composed);
    for in_writing in [false, true] {
        let reply = shard.read(Read::GetSpans(pb::GetSpans { file, in_writing, ..Default::default() }));
        assert!(matches!(reply, Reply::Error(error) if error.message.contains("upgrade this program")));
    }
    assert_eq!(ask!(shard, GetSpans { file, knows_pieces: true, ..Default::default() }).own_size, Some(2));
    shard.make_plain(file, b"ba");
    assert_eq!(shard.spans(file)[0].inline, "ba");
}

/// SH-21. A 0.2.0 leader refuses none of these operations, and its replicas ignore what they do not know.
#[test]
fn sharing_data_requires_an_upgraded_shard() {
    let mut shard = Shard::at_level(LEVEL_PAST);
    let base = shard.put(ROOT, "f", b"a");
    let file = eden(shard.ok(start(ROOT, None)));
    for op in [
        Op::PutSmall(pb::PutSmall {
            expected: base,
            appends: true,
            ..small("f", b"ab", &[piece(base, 0, b"a")])
        }),
        Op::StartEden(pb::StartEden { directory: ROOT, lenders: vec![far(1)], ..Default::default() }),
        extend(&file, &[far(1)], new_pieces(&[zeros(1)], &[])),
        lend(base, far(1)),
        give_back(base, far(1)),
        set_share(ROOT, Some(true)),
    ] {
        assert_eq!(shard.refused(op.clone()), ShardError::UnsupportedVersion);
        let op = Some(pb::WriteOp { op: Some(op) });
        shard.apply(&pb::ShardCommand {
            ops: vec![pb::ChosenOp { op, cookie: 1, ..Default::default() }],
            by: String::new(),
            reach: None,
            date: 0,
        });
    }
    assert_eq!((shard.rows_of(b"QRV"), shard.check_all().borrowed.len()), (0, 0));
    assert_eq!(shard.stat(file.file + 1).unwrap().grows_from, 0);
    assert!(!policy::shares(&policies(&shard, &[])));
}

#[test]
fn hole_count_requires_level_and_never_covers_all_data() {
    for (level, claimed, counted) in [(LEVEL_LOANS, 8, 0), (LEVEL_0_4_0, 8, 8), (LEVEL_0_4_0, u64::MAX, 9)] {
        let mut shard = Shard::at_level(level);
        let mut put = small("f", b"ab", &[zeros(8), piece(0, 0, b"ab")]);
        put.pieces.as_mut().unwrap().hole_bytes = claimed;
        let file = link(shard.ok(Op::PutSmall(put))).inode;
        assert_eq!(shard.stat(file).unwrap().hole_bytes, counted);
        shard.make_plain(file, b"\0\0\0\0\0\0\0\0ab");
        assert_eq!(shard.stat(file).unwrap().hole_bytes, 0);
    }
}

#[test]
fn data_sharing_is_on_by_default_only_in_new_clusters() {
    let shares = |keep_ns, levels: &[u32]| {
        let mut shard = Shard::default();
        for &level in levels {
            let cluster = Cluster::from_map(&pb::ClusterMapReply { level, keep_ns, ..Default::default() });
            shard.apply(&level::due(&shard.table, &cluster).unwrap().unwrap());
        }
        shard.verify();
        policy::shares(&policies(&shard, &[]))
    };
    assert!(shares(SECOND, &[LEVEL_LOANS]));
    assert!(!shares(SECOND, &[LEVEL_PAST, LEVEL_LOANS]), "founded by 0.2.0");
    assert!(!shares(0, &[LEVEL_LOANS]), "founded by 0.1.0");
}

/// A replica running 0.5.0 would ignore the policy, so no replica may store it below level 6.
#[test]
fn durable_policy_requires_level_6() {
    let durable = Some(pb::Durability::Fsync.into());
    let op = Op::SetRetention(pb::SetRetention { directory: ROOT, durable, ..Default::default() });
    let mut old = Shard::at_level(LEVEL_0_5_0);
    assert_eq!(old.refused(op.clone()), ShardError::UnsupportedVersion);
    let chosen = pb::ChosenOp { op: Some(pb::WriteOp { op: Some(op.clone()) }), ..Default::default() };
    old.apply(&pb::ShardCommand { ops: vec![chosen], ..Default::default() });
    assert_eq!(policy::durable(&policies(&old, &[])), None);
    let mut new = Shard::at_level(LEVEL_0_6_0);
    new.ok(op);
    assert_eq!(policy::durable(&policies(&new, &[])), Some(pb::Durability::Fsync));
}

#[test]
fn share_and_retention_policies_are_independent() {
    let mut shard = Shard::default();
    let [old, new] = [(1, "old"), (2, "new")].map(|(transaction, name)| shard.mkdir(transaction, ROOT, name));
    // A policy of 0.1.0 keeps everything.
    let value = Some(pb::Policies { snapshot: Some(pb::SnapshotPolicy::default()), ..Default::default() });
    shard.ok(Op::SetPolicy(pb::SetPolicy {
        directory: old,
        kind: pb::PolicyKind::PolicySnapshot.into(),
        value,
    }));
    shard.raise();
    shard.batch(vec![set_share(ROOT, Some(true)), set_share(old, Some(false)), set_share(new, Some(false))]);
    let set = Some(pb::Kept { keep_ns: Some(5), ..Default::default() });
    shard.ok(Op::SetRetention(pb::SetRetention { directory: ROOT, set, ..Default::default() }));
    shard.ok(Op::SetRetention(pb::SetRetention {
        directory: new,
        unset: vec![1],
        now: true,
        ..Default::default()
    }));
    let found = |shard: &Shard, name| {
        let policies = policies(shard, &[name]);
        (policy::shares(&policies), policies.retention.unwrap().kept.unwrap().keep_ns.unwrap())
    };
    assert_eq!([found(&shard, "old"), found(&shard, "new")], [(false, retention::ALL_TIME), (false, 5)]);
    shard.batch(vec![set_share(old, None), set_share(new, None)]);
    assert_eq!([found(&shard, "old"), found(&shard, "new")], [(true, retention::ALL_TIME), (true, 5)]);
    assert_eq!(shard.stat(new).unwrap().policies, Some(pb::Policies::default()));
    shard.verify();
}
