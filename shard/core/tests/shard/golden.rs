//! Golden bytes of stored rows. Every later version must remain able to read them.

use crate::support::*;
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pb;
use eggs_proto::pb::write_op::Op;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Builds a shard with one of every kind of row, created at known times.
fn sample() -> Shard {
    let mut shard = Shard::default();
    let directory = shard.mkdir(3, ROOT, "d");
    shard.put(directory, "f", b"one");
    shard.put(directory, "f", b"");
    // Make the leader's choices by hand, because placement may change but the format must not.
    let choose = |op, block_services: &[u64], proven_blocks: &[u64]| pb::ShardCommand {
        ops: vec![pb::ChosenOp {
            op: Some(pb::WriteOp { op: Some(op) }),
            cookie: 0x0102_0304_0506_0708,
            block_services: block_services.to_vec(),
            proven_blocks: proven_blocks.to_vec(),
            under_spread: false,
            refused: None,
            ..Default::default()
        }],
        by: String::new(),
        reach: None,
        date: 0,
    };
    let results = shard.apply(&choose(start(directory, Some(blocks_span(0, 10, 1, 1, 1))), &[2, 7], &[]));
    let file = eden(answer(&results[0]).unwrap());
    let extend = Op::ExtendEden(pb::ExtendEden {
        file: file.file,
        cookie: file.cookie,
        certify: Some(pb::CertifySpan { offset: 0, proofs: vec![] }),
        span: Some(blocks_span(10, 4, 2, 2, 0)),
        ..Default::default()
    });
    let proven: Vec<u64> = file.blocks.iter().map(|block| block.block).collect();
    answer(&shard.apply(&choose(extend, &[7, 2], &proven))[0]).unwrap();
    let lock = pb::LockEdge {
        transaction: 4,
        directory: ROOT,
        name: "d".into(),
        target: directory,
        areas: Vec::new(),
    };
    shard.ok(Op::LockEdge(lock));
    shard.verify();
    shard
}

/// Builds a shard with history rows, in a group whose level supports them.
fn sample_of_the_past() -> Shard {
    let mut shard = Shard::at_level(LEVEL_PAST);
    let directory = shard.mkdir(3, ROOT, "d");
    let more = || pb::MoreAttributes {
        atime: Some(1),
        born_at: Some(2),
        xattrs: vec![pb::ExtendedAttribute { name: "a".into(), value: "b".into() }],
        identity: 3,
        scratch: false,
        inheritance: 0,
    };
    let Op::PutSmall(put) = put_small(ROOT, "f", b"", pb::Replace::File) else { unreachable!() };
    let file = link(shard.ok(Op::PutSmall(pb::PutSmall { more: Some(more()), ..put }))).inode;
    let mode = Some(0);
    let mtime = Some(4);
    let remove_xattrs = vec!["a".into()];
    let change = pb::SetAttributes { inode: file, mode, mtime, remove_xattrs, ..Default::default() };
    shard.ok(Op::SetAttributes(change));
    shard.ok(Op::SetAttributes(pb::SetAttributes { inode: directory, mtime: Some(5), ..Default::default() }));
    shard.ok(rename(ROOT, "f", "g", pb::Replace::File));
    shard.ok(rename(ROOT, "g", "h", pb::Replace::File));
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    let name = dead.name;
    let died_at = dead.died_at;
    let target = dead.target;
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: false, removal: None }));
    shard.ok(Op::SetOwner(pb::SetOwner { transaction: 4, directory, owner: 5 }));
    let start = pb::StartEden { directory: ROOT, more: Some(more()), ..Default::default() };
    let op = Some(pb::WriteOp { op: Some(Op::StartEden(start)) });
    shard.apply(&pb::ShardCommand {
        ops: vec![pb::ChosenOp { op, cookie: 6, ..Default::default() }],
        by: String::new(),
        reach: None,
        date: 0,
    });
    shard
}

pub fn check(shard: &Shard, golden: &str) {
    let ours = shard.table.iter().filter(|(key, _)| key[0] != eggs_machine::table::RESERVED);
    let rows: Vec<String> = ours.map(|(key, value)| format!("{} {}", hex(key), hex(value))).collect();
    assert_eq!(rows.join("\n"), golden.trim(), "\nstored rows have changed:\n{}\n", rows.join("\n"));
}

#[test]
fn row_encoding_is_stable() {
    check(&sample(), GOLDEN);
}

#[test]
fn history_row_encoding_is_stable() {
    check(&sample_of_the_past(), GOLDEN_PAST);
}

/// The row of block copies that are about to be swapped into a span.
#[test]
fn replacement_row_encoding_is_stable() {
    let row = pb::EdenRow {
        cookie: 1,
        deadline: 2,
        created_at: 3,
        pending: Some(pb::Span { offset: 4, size: 5, crc: 6, storage_class: 3, ..Default::default() }),
        replacement: Some(pb::Replacement { file: 7, offset: 4, indexes: vec![0, 2], blocks: vec![8, 9] }),
        ..Default::default()
    };
    let golden = "090100000000000000110200000000000000290300000000000000\
                  3a0b080410051d060000002003\
                  5a21090700000000000000100\
                  41a0200022210080000000000000009000000000000\
                  00";
    assert_eq!(hex(&prost::Message::encode_to_vec(&row)), golden);
}

#[test]
fn history_and_parity_limit_encoding_is_stable() {
    let quota = pb::Quota { history_bytes: Some(1), parity_min: Some(2), ..Default::default() };
    assert_eq!(hex(&prost::Message::encode_to_vec(&quota)), "f01a01f81a02");
    let op = pb::SetQuota { quota: None, sets_all: true };
    assert_eq!(hex(&prost::Message::encode_to_vec(&op)), "f01a01");
}

/// The quota fields that the leader logs.
#[test]
fn encoding_of_logged_quota_fields_is_stable() {
    let assumed = pb::Assumed { missing: 1, directory: 2, name: "a".into(), target: 4, bytes: 5 };
    let chosen = pb::ChosenOp { assumed: Some(assumed), parity_min: 2, ..Default::default() };
    let golden = "f81a02921c200901000000000000001102000000000000001a01612104000000000000002805";
    assert_eq!(hex(&prost::Message::encode_to_vec(&chosen)), golden);
}

/// The rows and fields that the collector writes.
#[test]
fn collector_row_encoding_is_stable() {
    let kept = pb::KeptRow { instants: vec![1, 2] };
    assert_eq!(hex(&prost::Message::encode_to_vec(&kept)), "0a1001000000000000000200000000000000");
    let living = pb::EdgeRow { thinned: true, ..Default::default() };
    assert_eq!(hex(&prost::Message::encode_to_vec(&living)), "2801");
    let dead = pb::DeadEdgeRow { thinned: true, ..Default::default() };
    assert_eq!(hex(&prost::Message::encode_to_vec(&dead)), "3001");
}

#[test]
fn placeholder_row_encoding_is_stable() {
    let living = pb::EdgeRow { placeholder: true, ..Default::default() };
    assert_eq!(hex(&prost::Message::encode_to_vec(&living)), "3001");
}

#[test]
fn version_state_encoding_is_stable() {
    let state = pb::VersionState {
        since: 1,
        is_marker: true,
        is_dropped: true,
        locked_until: 4,
        has_legal_hold: true,
    };
    let golden = "c22018090100000000000000100118012104000000000000002801";
    let living = pb::EdgeRow { version: Some(state), ..Default::default() };
    assert_eq!(hex(&prost::Message::encode_to_vec(&living)), golden);
    let dead = pb::DeadEdgeRow { version: Some(state), ..Default::default() };
    assert_eq!(hex(&prost::Message::encode_to_vec(&dead)), golden);
}

const GOLDEN: &str = include_str!("golden.txt");
const GOLDEN_PAST: &str = include_str!("golden_past.txt");
