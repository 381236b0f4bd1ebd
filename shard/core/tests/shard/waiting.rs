//! Tests for contents that wait in the metadata (SH-35).

use eggs_proto::limits::{CLASS_CLOUD, INLINE_BYTES_MAX, LEVEL_0_5_0, WAITING_FILE_BYTES_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{ShardError, flags, pb};
use eggs_shard_core::waiting;

use crate::support::*;

const LAYOUT: pb::PlannedLayout =
    pb::PlannedLayout { storage_class: 3, data: 1, parity: 2, cell_size: 4096, fitting: None };
const SIZE: u32 = 40_000;

fn contents(size: u32) -> Vec<u8> {
    (0..size).map(|offset| (offset % 251) as u8).collect()
}

fn put(name: &str, contents: &[u8]) -> pb::PutSmall {
    let Op::PutSmall(put) = put_small(ROOT, name, contents, pb::Replace::File) else { unreachable!() };
    pb::PutSmall { moves_to: Some(LAYOUT), ..put }
}

fn page(shard: &Shard, after_file: u64) -> pb::ListWaitingReply {
    let Reply::ListWaiting(page) = shard.read(Read::ListWaiting(pb::ListWaiting { after_file })) else {
        panic!("no listing")
    };
    page
}

/// Writes the blocks of `contents` beside `file`, and returns the operation that gives them to the file.
fn write_blocks(shard: &mut Shard, file: u64, contents: &[u8]) -> pb::MoveToBlocks {
    let span = blocks_span(0, contents.len() as u32, crc(contents), 1, 2);
    let placed = eden(shard.ok(start(file, Some(span))));
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&placed.blocks) });
    pb::MoveToBlocks { file, eden: placed.file, cookie: placed.cookie, certify }
}

#[test]
fn contents_wait_in_short_spans_until_they_get_proven_blocks() {
    let mut shard = Shard::raised();
    let contents = contents(SIZE);
    let file = link(shard.ok(Op::PutSmall(put("f", &contents)))).inode;
    let spans = shard.spans(file);
    assert!(spans.iter().all(|span| span.size <= INLINE_BYTES_MAX), "released clients reject longer spans");
    assert_eq!(spans.iter().flat_map(|span| span.inline.to_vec()).collect::<Vec<_>>(), contents);
    let listed = pb::WaitingFile { file, layout: Some(LAYOUT), contents: contents.clone().into() };
    assert_eq!(page(&shard, 0).files, [listed]);
    shard.verify();

    let good = write_blocks(&mut shard, file, &contents);
    let unproven = Some(pb::CertifySpan { offset: 0, proofs: vec!["x".into(); 3] });
    for (op, error) in [
        (write_blocks(&mut shard, file, &contents[1..]), ShardError::BadSpan),
        (write_blocks(&mut shard, file, &[1; SIZE as usize]), ShardError::BadSpan),
        (pb::MoveToBlocks { certify: None, ..good.clone() }, ShardError::BadSpan),
        (pb::MoveToBlocks { certify: unproven, ..good.clone() }, ShardError::BadProof),
    ] {
        assert_eq!(shard.refused(Op::MoveToBlocks(op)), error);
    }
    let before = shard.stat(file);
    let late = write_blocks(&mut shard, file, &contents);
    shard.ok(Op::MoveToBlocks(good));
    assert_eq!(shard.stat(file), before);
    assert_eq!(shard.spans(file).len(), 1);
    assert_eq!(shard.blocks(file).len(), 3);
    assert_eq!(page(&shard, 0).files, []);
    assert_eq!(shard.garbage(), []);
    assert_eq!(shard.refused(Op::MoveToBlocks(late)), ShardError::Changed);
    shard.verify();
}

#[test]
fn purging_or_restriping_a_file_ends_its_wait() {
    let mut shard = Shard::raised();
    let contents = contents(SIZE);
    let [purged, restriped] = ["a", "b"].map(|name| link(shard.ok(Op::PutSmall(put(name, &contents)))).inode);
    let pb::MoveToBlocks { file, eden, cookie, certify } = write_blocks(&mut shard, restriped, &contents);
    shard.ok(Op::SwapContents(pb::SwapContents { file, eden, cookie, certify }));
    assert_eq!(shard.blocks(restriped).len(), 3);

    shard.ok(unlink(ROOT, "a"));
    assert_eq!(page(&shard, 0).files.len(), 1, "history needs blocks too");
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() });
    let pb::Entry { name, died_at, .. } = dead[0].clone();
    shard.ok(Op::Purge(pb::Purge {
        directory: ROOT,
        name,
        died_at,
        target: purged,
        owned: true,
        removal: None,
    }));
    assert_eq!(waiting::bytes(&shard.table).unwrap(), 0);
    assert_eq!(shard.garbage(), []);
    shard.verify();
}

#[test]
fn shard_declines_contents_beyond_its_limit_even_within_one_write() {
    let mut shard = Shard::raised();
    let contents = contents(WAITING_FILE_BYTES_MAX);
    let fitting = waiting::SHARD_BYTES_MAX / u64::from(WAITING_FILE_BYTES_MAX);
    let mut accepted = 0;
    for batch in 0..=fitting / 50 {
        let ops = (0..50).map(|number| Op::PutSmall(put(&format!("{batch}-{number}"), &contents)));
        for result in shard.batch(ops.collect()) {
            match answer(&result) {
                Ok(_) => accepted += 1,
                Err(error) => assert_eq!(error, ShardError::TooLarge),
            }
        }
    }
    assert_eq!(accepted, fitting);
    let first = page(&shard, 0);
    assert!(first.more && first.files.len() == 16);
    assert!(page(&shard, first.files[15].file).files[0].file > first.files[15].file);
}

#[test]
fn contents_that_could_not_be_moved_are_rejected() {
    let good = put("f", &contents(SIZE));
    let with_layout = |layout| pb::PutSmall { moves_to: Some(layout), ..good.clone() };
    let mut shard = Shard::raised();
    for (op, error) in [
        (put("f", &contents(WAITING_FILE_BYTES_MAX + 1)), ShardError::TooLarge),
        (put("f", &[]), ShardError::Malformed),
        (put("f", &[0; 5000]), ShardError::Malformed),
        (pb::PutSmall { symlink: true, ..put("f", b"target") }, ShardError::Malformed),
        (with_layout(pb::PlannedLayout { data: 0, ..LAYOUT }), ShardError::BadSpan),
        (with_layout(pb::PlannedLayout { parity: u32::MAX, ..LAYOUT }), ShardError::BadSpan),
        (with_layout(pb::PlannedLayout { storage_class: CLASS_CLOUD.into(), ..LAYOUT }), ShardError::BadSpan),
        (with_layout(pb::PlannedLayout { data: 10, ..LAYOUT }), ShardError::TooLarge),
    ] {
        assert_eq!(shard.refused(Op::PutSmall(op)), error);
    }
    shard.cluster = cluster_with(8, |disk| disk.flags = flags::NO_WRITE);
    assert_eq!(shard.refused(Op::PutSmall(good.clone())), ShardError::TooLarge);
    assert_eq!(Shard::at_level(LEVEL_0_5_0).refused(Op::PutSmall(good)), ShardError::TooLarge);
}

#[test]
fn host_declines_contents_beyond_its_allowance() {
    assert_eq!(waiting::allowance(0, 1 << 30), 0, "the metadata disk is small");
    assert_eq!(waiting::allowance(1 << 30, 1 << 40), 0);
    let mut shard = Shard::raised();
    let ops = ["a", "b"].map(|name| Op::PutSmall(put(name, &contents(SIZE))));
    let mut command = shard.prepare(ops.to_vec(), false).unwrap();
    let mut allowance = u64::from(SIZE) + 1;
    waiting::charge(&mut command, &mut allowance);
    let errors = shard.apply(&command).iter().map(|result| answer(result).err()).collect::<Vec<_>>();
    assert_eq!(errors, [None, Some(ShardError::TooLarge)]);
    assert_eq!(allowance, 1);
}
