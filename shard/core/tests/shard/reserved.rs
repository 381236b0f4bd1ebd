//! Tests for reserved block placements (SH-27).

use eggs_proto::limits::{CLASS_CLOUD, EDEN_DEADLINE, LEVEL_0_4_0, RESERVED_BLOCK_BYTES_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{BlockId, BlockServiceId, ShardError, flags, mac, pb};

use crate::garbage::erase;
use crate::support::*;

const SIZE: u32 = 5000;
const CRC: u32 = 77;

fn reserve(storage_class: u32) -> Op {
    let reserve =
        Some(pb::ReservedLayout { storage_class, data: 1, parity: 2, fitting: None, is_small: false });
    Op::StartEden(pb::StartEden { directory: ROOT, reserve, ..Default::default() })
}

fn with_span(span: pb::NewSpan) -> Option<pb::ReservedContents> {
    let attributes = Some(pb::NewAttributes { mode: 0o600, ..Default::default() });
    Some(pb::ReservedContents { attributes, more: None, span: Some(span) })
}

/// Builds a request that publishes [`SIZE`] bytes, with proofs for blocks that have `proven_crc`. The blocks
/// from [`blocks_span`] have CRC 5.
fn linking(places: &pb::EdenReply, directory: u64, proven_crc: u32) -> pb::LinkEden {
    let proof = |place: &pb::PlacedBlock| {
        let key = key_of(place.block_service);
        let service = BlockServiceId(place.block_service);
        mac::write_proof(&key, service, BlockId(place.block), SIZE, proven_crc).to_vec().into()
    };
    let certify = Some(pb::CertifySpan { offset: 0, proofs: places.blocks.iter().map(proof).collect() });
    let Op::LinkEden(link) = publish(places, certify, "f", SIZE.into(), CRC) else { unreachable!() };
    pb::LinkEden { directory, contents: with_span(blocks_span(0, SIZE, CRC, 1, 2)), ..link }
}

#[test]
fn one_write_publishes_reserved_blocks_in_any_directory() {
    let mut shard = Shard::raised();
    let places = eden(shard.ok(reserve(3)));
    for place in &places.blocks {
        let key = key_of(place.block_service);
        let service = BlockServiceId(place.block_service);
        assert_eq!(
            place.certificate,
            mac::reserved_certificate(&key, service, BlockId(place.block)).to_vec()
        );
        assert_eq!(place.size, RESERVED_BLOCK_BYTES_MAX);
    }
    shard.verify();
    let Reply::ListEden(unfinished) = shard.read(Read::ListEden(pb::ListEden::default())) else { panic!() };
    assert_eq!((unfinished.files, shard.garbage()), (vec![], vec![]));

    let directory = shard.mkdir(1, ROOT, "d");
    let op = Op::LinkEden(linking(&places, directory, 5));
    let (time, linked) = shard.one(op.clone());
    assert_eq!(link(linked.unwrap()).inode, places.file);
    let file = shard.stat(places.file).unwrap();
    assert_eq!((file.size, file.mode, file.created_at, file.mtime), (SIZE.into(), 0o600, time.0, time.0));
    let stored = shard.blocks(places.file).iter().map(|block| (block.block, block.crc)).collect::<Vec<_>>();
    assert_eq!(stored, places.blocks.iter().map(|place| (place.block, 5)).collect::<Vec<_>>());
    assert_eq!(shard.refused(op), ShardError::NotWriter);
    assert_eq!(shard.garbage(), []);
    shard.verify();
}

#[test]
fn reserved_blocks_need_proven_matching_span_on_writable_disks() {
    let mut shard = Shard::raised();
    let places = eden(shard.ok(reserve(3)));
    let good = linking(&places, ROOT, 5);
    let other = |contents| pb::LinkEden { contents, ..good.clone() };
    let ordinary = eden(shard.ok(start(ROOT, None)));
    for (op, error) in [
        (linking(&places, ROOT, 6), ShardError::BadProof),
        (pb::LinkEden { certify: None, ..good.clone() }, ShardError::BadProof),
        (other(with_span(blocks_span(0, SIZE + 1, CRC, 1, 2))), ShardError::BadProof),
        (other(with_span(blocks_span(0, SIZE, CRC, 2, 1))), ShardError::BadSpan),
        (other(with_span(blocks_span(1, SIZE, CRC, 1, 2))), ShardError::BadSpan),
        (other(with_span(inline_span(0, b"short"))), ShardError::BadSpan),
        (other(None), ShardError::BadSpan),
        (pb::LinkEden { crc: CRC + 1, ..good.clone() }, ShardError::BadSpan),
        (pb::LinkEden { expected: ordinary.file, ..good.clone() }, ShardError::Changed),
        (pb::LinkEden { file: ordinary.file, cookie: ordinary.cookie, ..good.clone() }, ShardError::BadSpan),
    ] {
        assert_eq!(shard.refused(Op::LinkEden(op.clone())), error, "{op:?}");
    }
    let extend = pb::ExtendEden { file: places.file, cookie: places.cookie, ..Default::default() };
    assert_eq!(shard.refused(Op::ExtendEden(extend)), ShardError::BadSpan);

    let drained = places.blocks[1].block_service;
    shard.cluster = cluster_with(8, |disk| disk.flags = if disk.id == drained { flags::NO_WRITE } else { 0 });
    assert_eq!(shard.refused(Op::LinkEden(good.clone())), ShardError::Expired);
    shard.cluster = cluster(8);
    shard.ok(Op::LinkEden(good));
    shard.verify();
}

#[test]
fn reserved_blocks_of_killed_writer_are_erased() {
    let mut shard = Shard::raised();
    let places = eden(shard.ok(reserve(3)));
    let op = pb::ListServiceFiles { block_service: places.blocks[0].block_service, ..Default::default() };
    let Reply::ListServiceFiles(on_disk) = shard.read(Read::ListServiceFiles(op)) else { panic!() };
    assert_eq!(on_disk.files, [], "a drain does not wait for them");
    let op = pb::ListServiceFiles { with_reserved: true, ..op };
    let Reply::ListServiceFiles(on_disk) = shard.read(Read::ListServiceFiles(op)) else { panic!() };
    assert_eq!(
        on_disk.files.iter().map(|file| file.file).collect::<Vec<_>>(),
        [places.file],
        "a sweep does (JA-20)"
    );

    shard.now += 2 * EDEN_DEADLINE.as_nanos() as u64;
    shard.ok(Op::ExpireEden(pb::ExpireEden { limit: 1 }));
    assert_eq!(shard.refused(Op::LinkEden(linking(&places, ROOT, 5))), ShardError::Expired);
    let garbage = shard.garbage();
    assert!(garbage.iter().map(|block| block.block).eq(places.blocks.iter().map(|place| place.block)));
    shard.ok(Op::ForgetGarbage(pb::ForgetGarbage { blocks: erase(&garbage), loans: Vec::new() }));
    assert_eq!(shard.garbage(), []);
    shard.verify();
}

#[test]
fn reservation_requires_disks_and_level_4() {
    assert_eq!(Shard::at_level(LEVEL_0_4_0 - 1).refused(reserve(3)), ShardError::UnsupportedVersion);
    assert_eq!(Shard::raised().refused(reserve(CLASS_CLOUD.into())), ShardError::BadSpan);
    assert_eq!(Shard::raised().refused(reserve(2)), ShardError::NoBlockServices);
}
