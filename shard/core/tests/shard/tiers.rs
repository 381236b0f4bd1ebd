//! Tests for moving spans between disks and a bucket (TI-1, TI-2), and for the directory policies that say
//! when.

use eggs_proto::limits::{CLASS_CLOUD, LEVEL_PAST};
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{ShardError, flags, pb};

use crate::garbage::erase;
use crate::support::*;

pub const BUCKET: u64 = 9;

/// Sets up eight disks, a bucket, and a file with one span on six of the disks.
pub fn with_file(mut shard: Shard) -> (Shard, u64) {
    shard.cluster = cluster_with(BUCKET, |info| {
        if info.id == BUCKET {
            (info.storage_class, info.flags, info.available_bytes) = (CLASS_CLOUD.into(), flags::BUCKET, 0);
        }
    });
    let file = shard.put_blocks("f", 1000);
    (shard, file)
}

fn object(size: u32, crc: u32) -> pb::NewSpan {
    let mut span = blocks_span(0, size, crc, 1, 0);
    if let Some(pb::new_span::Body::Blocks(blocks)) = &mut span.body {
        blocks.storage_class = CLASS_CLOUD.into();
    }
    span
}

/// Writes a span into an eden file. Also returns the id of its first block.
pub fn written(shard: &mut Shard, span: pb::NewSpan) -> (pb::AddCopy, u64) {
    let eden = eden(shard.ok(start(ROOT, Some(span))));
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&eden.blocks) });
    (pb::AddCopy { eden: eden.file, cookie: eden.cookie, certify }, eden.blocks[0].block)
}

pub fn swap(file: u64, change: Change) -> Op {
    Op::SwapSpan(pb::SwapSpan { file, offset: 0, change: Some(change) })
}

/// Copies a file's span to the bucket, and returns the id of the copy.
pub fn copy(shard: &mut Shard, file: u64) -> u64 {
    let (add, id) = written(shard, object(1000, 77));
    shard.ok(swap(file, Change::Add(add)));
    shard.verify();
    id
}

fn garbage(shard: &Shard) -> Vec<u64> {
    shard.garbage().iter().map(|block| block.block).collect()
}

fn ids(shard: &Shard, file: u64) -> Vec<u64> {
    shard.spans(file)[0].all_blocks().map(|block| block.block).collect()
}

#[test]
fn span_moves_to_bucket_but_never_loses_its_last_blocks() {
    let (mut shard, file) = with_file(Shard::raised());
    let on_disks = ids(&shard, file);
    let attributes = shard.stat(file);
    assert_eq!(shard.refused(swap(file, Change::DropDisks(on_disks[0]))), ShardError::Changed);

    let (add, id) = written(&mut shard, object(1000, 77));
    shard.ok(swap(file, Change::Add(add.clone())));
    shard.verify();
    assert_eq!((ids(&shard, file), garbage(&shard)), ([&on_disks[..], &[id]].concat(), vec![]));
    assert_eq!(shard.refused(swap(file, Change::Add(add))), ShardError::NotWriter);

    shard.ok(swap(file, Change::DropDisks(id)));
    shard.verify();
    assert!(shard.spans(file)[0].is_object());
    assert_eq!((ids(&shard, file), garbage(&shard), shard.stat(file)), (vec![id], on_disks, attributes));
    let (another, _) = written(&mut shard, object(1000, 77));
    for change in [Change::DropDisks(id), Change::DropCopy(id), Change::Add(another)] {
        assert_eq!(shard.refused(swap(file, change)), ShardError::Changed);
    }
}

#[test]
fn object_is_replaced_only_by_proven_matching_blocks() {
    let (mut shard, file) = with_file(Shard::raised());
    let (good, first) = written(&mut shard, blocks_span(0, 1000, 77, 2, 1));
    let id = copy(&mut shard, file);
    assert_eq!(shard.refused(swap(file, Change::ToDisks(good.clone()))), ShardError::Changed);
    shard.ok(swap(file, Change::DropDisks(id)));
    let (other, _) = written(&mut shard, blocks_span(0, 1000, 78, 2, 1));
    for (add, error) in [
        (pb::AddCopy { certify: other.certify.clone(), ..good.clone() }, ShardError::BadProof),
        (pb::AddCopy { certify: None, ..good.clone() }, ShardError::BadSpan),
        (written(&mut shard, object(1000, 77)).0, ShardError::BadSpan),
        (other, ShardError::Changed),
    ] {
        assert_eq!(shard.refused(swap(file, Change::ToDisks(add))), error);
    }
    let attributes = shard.stat(file);
    shard.ok(swap(file, Change::ToDisks(good)));
    shard.verify();
    assert!(matches!(ids(&shard, file)[..], [found, _, _] if found == first));
    assert!(garbage(&shard).contains(&id) && !garbage(&shard).contains(&first));
    assert_eq!(shard.stat(file), attributes);
}

#[test]
fn drop_must_name_the_current_copy() {
    let (mut shard, file) = with_file(Shard::raised());
    let on_disks = shard.spans(file);
    let first = copy(&mut shard, file);
    let (late, _) = written(&mut shard, object(1000, 77));
    assert_eq!(shard.refused(swap(file, Change::Add(late))), ShardError::Changed);
    shard.ok(swap(file, Change::DropCopy(first)));
    assert_eq!((shard.spans(file), garbage(&shard)), (on_disks, vec![first]));
    copy(&mut shard, file);
    for change in [Change::DropDisks(first), Change::DropCopy(first)] {
        assert_eq!(shard.refused(swap(file, change)), ShardError::Changed);
    }
}

#[test]
fn copy_must_be_proven_object_matching_its_span() {
    let (mut shard, file) = with_file(Shard::raised());
    let ((good, _), (other, _)) =
        (written(&mut shard, object(1000, 77)), written(&mut shard, object(1000, 77)));
    for (add, error) in [
        (pb::AddCopy { certify: other.certify, ..good.clone() }, ShardError::BadProof),
        (pb::AddCopy { certify: None, ..good.clone() }, ShardError::BadSpan),
        (pb::AddCopy { cookie: good.cookie ^ 2, ..good.clone() }, ShardError::NotWriter),
        (written(&mut shard, object(1000, 78)).0, ShardError::Changed),
        (written(&mut shard, object(999, 77)).0, ShardError::Changed),
        (written(&mut shard, blocks_span(0, 1000, 77, 1, 0)).0, ShardError::BadSpan),
    ] {
        assert_eq!(shard.refused(swap(file, Change::Add(add))), error);
    }
    let inside = pb::SwapSpan { file, offset: 1, change: Some(Change::Add(good.clone())) };
    assert_eq!(shard.refused(Op::SwapSpan(inside)), ShardError::Changed);
    // The object is placed again between the leader's check of the proof and the swap.
    let command = shard.prepare(vec![swap(file, Change::Add(good.clone()))], true).unwrap();
    let again = pb::ReplaceBlocks {
        file: good.eden,
        cookie: good.cookie,
        indexes: vec![0],
        avoid: vec![],
        may_narrow: false,
    };
    shard.ok(Op::ReplaceBlocks(again));
    assert_eq!(answer(&shard.apply(&command)[0]), Err(ShardError::BadProof));
}

#[test]
fn copy_survives_repair_and_becomes_garbage_with_its_span() {
    let (mut shard, file) = with_file(Shard::raised());
    let id = copy(&mut shard, file);
    let blocks = vec![ids(&shard, file)[0]];
    let place =
        pb::PlaceReplacements { file, indexes: vec![0], blocks: blocks.clone(), ..Default::default() };
    let placed = eden(shard.ok(Op::PlaceReplacements(place)));
    let proofs = Shard::proofs(&placed.blocks);
    shard.ok(Op::SwapBlocks(pb::SwapBlocks { eden: placed.file, cookie: placed.cookie, proofs }));
    assert_eq!((ids(&shard, file)[6], garbage(&shard)), (id, blocks));

    let (pb::AddCopy { eden, cookie, certify }, _) = written(&mut shard, blocks_span(0, 1000, 77, 2, 1));
    shard.ok(Op::SwapContents(pb::SwapContents { file, eden, cookie, certify }));
    // The bucket is offline at first.
    for (in_bucket, left) in [(false, vec![id]), (true, vec![])] {
        let mut blocks = erase(&shard.garbage());
        blocks.retain(|block| (block.block_service == BUCKET) == in_bucket);
        shard.ok(Op::ForgetGarbage(pb::ForgetGarbage { blocks, loans: Vec::new() }));
        shard.verify();
        assert_eq!(garbage(&shard), left);
    }
}

fn set_tiers(set: pb::Tiers, unset: pb::Tiers) -> Op {
    Op::SetTiers(pb::SetTiers { directory: ROOT, set: Some(set), unset: Some(unset) })
}

#[test]
fn tier_settings_are_set_and_unset_individually() {
    let mut shard = Shard::raised();
    let none = pb::Tiers::default();
    shard.mkdir(1, ROOT, "d");
    let cloud = pb::Tiers { cloud_ns: Some(5), ..none };
    let spill = pb::Tiers { spill: Some(true), ..none };
    for (set, unset, expected) in [
        (cloud, none, cloud),
        (cloud, none, cloud),
        (spill, none, spill.over(cloud)),
        (none, cloud, spill),
        (none, spill, none),
    ] {
        shard.ok(set_tiers(set, unset));
        shard.verify();
        let below = shard.walk(&pb::Walk { start: ROOT, components: vec!["d".into()], ..Default::default() });
        assert_eq!(pb::Tiers::of(&below.unwrap().policies.unwrap_or_default()), expected);
    }
}

/// SH-21.
#[test]
fn tiering_requires_its_level() {
    let (mut shard, file) = with_file(Shard::at_level(LEVEL_PAST));
    let (add, _) = written(&mut shard, object(1000, 77));
    let instead = pb::ExtendEden {
        file: add.eden,
        cookie: add.cookie,
        span: Some(object(1000, 77)),
        instead: true,
        ..Default::default()
    };
    let words = set_tiers(pb::Tiers { spill: Some(true), ..Default::default() }, pb::Tiers::default());
    for op in [swap(file, Change::Add(add)), Op::ExtendEden(instead), words] {
        assert_eq!(shard.refused(op), ShardError::UnsupportedVersion);
    }
}
