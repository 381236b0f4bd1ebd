//! Tests for what the leader charges for operations, and what replicas verify about those charges.

use eggs_proto::pb::Amount;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, InodeType, ShardError, Time, pb};
use eggs_shard_core::quota::{self, MissingQuotaInput, Purse, Spender};

use crate::support::*;
use crate::versions::wire;

/// Builds a shard with the directories `/q`, which has this quota, `/q/sub` and `/out`.
fn limited(quota: pb::Quota) -> (Shard, [u64; 3]) {
    let mut shard = Shard::raised();
    let top = shard.mkdir(1, ROOT, "q");
    let sub = shard.mkdir(2, top, "sub");
    let out = shard.mkdir(3, ROOT, "out");
    let quota = Some(pb::Quota { directory: top, ..quota });
    shard.ok(Op::SetQuota(pb::SetQuota { quota, sets_all: true }));
    (shard, [top, sub, out])
}

fn both_limits() -> pb::Quota {
    pb::Quota { bytes: Some(1000), files: Some(10), ..Default::default() }
}

/// Returns the prepared command, and the credit that it needs from a leader that has none.
fn charge(shard: &mut Shard, ops: Vec<Op>) -> (pb::ShardCommand, Amount) {
    let mut command = shard.prepare(ops, false).unwrap();
    let credit = (&mut Spender::default(), &Purse::default());
    let lack = quota::admit((shard.shard, &shard.table), &mut command, &|_| None, credit, Time(shard.now));
    match lack.unwrap() {
        None => (command, Amount::ZERO),
        Some(MissingQuotaInput::Credit(wanted)) => (command, wanted[0].amount.unwrap()),
        Some(other) => panic!("{other:?}"),
    }
}

fn put(directory: u64, name: &str, size: usize) -> Op {
    put_small(directory, name, &vec![1; size], pb::Replace::File)
}

fn local_move(old_directory: u64, target: u64, new_directory: u64) -> Op {
    let name = "f".into();
    Op::LocalMove(pb::LocalMove {
        old_directory,
        old_name: name,
        target,
        new_directory,
        new_name: "g".into(),
        replace: 0,
    })
}

#[test]
fn only_growth_needs_quota_credit() {
    let (mut shard, [top, sub, out]) = limited(both_limits());
    let inside = shard.put(sub, "f", &[1; 100]);
    let outside = shard.put(out, "f", &[1; 30]);
    let mkdir = pb::LocalMkdir { parent: sub, names: vec!["a".into(), "b".into()], ..Default::default() };
    let link = pb::HardLink {
        file: inside,
        directory: sub,
        name: "f".into(),
        new_directory: top,
        new_name: "g".into(),
        replace: 0,
    };
    for (ops, bytes, entries) in [
        (vec![put(sub, "g", 70)], 70, 1),
        (vec![put(sub, "f", 130)], 30, 0),
        (vec![put(sub, "f", 100)], 0, 0),
        (vec![put_small(sub, "f", &[1; 500], pb::Replace::Refuse)], 0, 0),
        (vec![rename(sub, "f", "g", pb::Replace::File), put(sub, "f", 100)], 100, 1),
        (vec![put(sub, "g", 70), unlink(sub, "g")], 0, 0),
        (vec![put(out, "g", 70), unlink(sub, "f")], 0, 0),
        (vec![Op::LocalMkdir(mkdir)], 0, 2),
        (vec![Op::HardLink(link)], 100, 1),
        (vec![local_move(sub, inside, top)], 0, 0),
        (vec![local_move(sub, inside, out)], 0, 0),
        (vec![local_move(out, outside, sub)], 30, 1),
    ] {
        assert_eq!(charge(&mut shard, ops.clone()).1, Amount { bytes, entries }, "{ops:?}");
    }
}

#[test]
fn revived_version_is_charged_by_size_difference() {
    let (mut shard, [_, directory, _]) = limited(both_limits());
    shard.put(directory, "f", &[1; 100]);
    shard.put(directory, "f", &[1; 30]);
    let entry = |dead| wire(&shard.list(pb::List { directory, dead, ..Default::default() })[0]);
    let drops =
        pb::DropVersion { directory, dropped: entry(false), newest: entry(true), ..Default::default() };
    let revives = pb::DropVersion { revive_as: "f".into(), ..drops.clone() };
    assert_eq!(charge(&mut shard, vec![Op::DropVersion(drops)]).1, Amount::ZERO);
    assert_eq!(
        charge(&mut shard, vec![Op::DropVersion(revives.clone())]).1,
        Amount { bytes: 70, entries: 0 }
    );
    shard.ok(unlink(directory, "f"));
    let undeletes = Op::DropVersion(pb::DropVersion { dropped: None, ..revives });
    assert_eq!(charge(&mut shard, vec![undeletes]).1, Amount { bytes: 100, entries: 1 });
}

#[test]
fn queued_versions_in_one_batch_are_charged_by_growth() {
    let (mut shard, [_, sub, _]) = limited(both_limits());
    let mut command = shard.prepare(vec![put(sub, "f", 100), put(sub, "f", 130)], false).unwrap();
    for chosen in &mut command.ops {
        chosen.queued = Some(pb::Queued { lease: 1, ..Default::default() });
    }
    let credit = (&mut Spender::default(), &Purse::default());
    let lack = quota::admit((shard.shard, &shard.table), &mut command, &|_| None, credit, Time(shard.now));
    let Some(MissingQuotaInput::Credit(wanted)) = lack.unwrap() else { panic!("no credit is wanted") };
    assert_eq!(wanted[0].amount, Some(Amount { bytes: 130, entries: 1 }));
}

/// QU-5
#[test]
fn concurrent_write_cannot_bypass_quota_charge() {
    let (mut shard, [_, sub, out]) = limited(both_limits());
    shard.put(sub, "f", &[1; 100]);
    let (replacing, _) = charge(&mut shard, vec![put(sub, "f", 100)]);
    shard.ok(rename(sub, "f", "g", pb::Replace::File));
    assert_eq!(answer(&shard.apply(&replacing)[0]).unwrap_err(), ShardError::Busy);

    let next = InodeId::new(InodeType::Directory, shard.shard, InodeId(out).counter() + 1).0;
    let (early, charged) = charge(&mut shard, vec![put(next, "f", 100)]);
    assert_eq!(charged, Amount::ZERO);
    assert_eq!(answer(&shard.apply(&early)[0]).unwrap_err(), ShardError::NotFound);
    assert_eq!(shard.mkdir(4, sub, "new"), next);
    assert_eq!(answer(&shard.apply(&early)[0]).unwrap_err(), ShardError::Busy);
}

#[test]
fn files_and_policies_with_too_little_parity_are_refused() {
    let (mut shard, [_, sub, out]) = limited(pb::Quota { parity_min: Some(2), ..Default::default() });
    for (directory, parity, is_refused) in [(sub, 1, true), (sub, 2, false), (out, 1, false)] {
        let begun = eden(shard.ok(start(directory, Some(blocks_span(0, 4000, 77, 4, parity)))));
        let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&begun.blocks) });
        let Op::LinkEden(link) = publish(&begun, certify, "f", 4000, 77) else { unreachable!() };
        let rules = vec![pb::SpanRule { max_size: 1 << 20, data: 4, parity }];
        let value = Some(pb::Policies { span: Some(pb::SpanPolicy { rules }), ..Default::default() });
        let policy = pb::SetPolicy { directory, kind: pb::PolicyKind::PolicySpan.into(), value };
        let (command, _) =
            charge(&mut shard, vec![Op::LinkEden(pb::LinkEden { directory, ..link }), Op::SetPolicy(policy)]);
        for result in shard.apply(&command) {
            assert_eq!(answer(&result).err(), is_refused.then_some(ShardError::Malformed), "{parity}");
        }
    }
}
