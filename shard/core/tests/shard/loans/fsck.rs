//! Tests for the rows of pieces and loans: their golden bytes, and the damage that fsck finds in them.

use eggs_proto::Message;

use super::*;

/// Builds three files, each of which borrows from the previous one. The first is nameless and borrows from
/// another shard.
fn sample() -> (Shard, [InodeId; 3]) {
    let mut shard = Shard::at_level(eggs_proto::limits::LEVEL_0_4_0);
    let first = shard.borrow_far("a", far(1));
    let second = shard.compose(
        "b",
        b"y",
        &[pb::Piece { crc_before: 5, depth: 2, ..piece(first, 0, b"x") }, piece(0, 0, b"y")],
    );
    let put = small("b", b"", &[piece(second, 0, b"x"), piece(second, 1, b"y"), zeros(1)]);
    shard.destroy(ROOT, "a");
    let third = link(shard.ok(Op::PutSmall(pb::PutSmall { expected: second, appends: true, ..put }))).inode;
    shard.verify();
    (shard, [first, second, third].map(InodeId))
}

#[test]
fn shared_data_row_encoding_is_stable() {
    let (mut shard, [first, ..]) = sample();
    shard.make_plain(first.0, b"x");
    let file = eden(shard.ok(start(ROOT, None)));
    shard.ok(extend(&file, &[far(2)], new_pieces(&[zeros(1)], &[])));
    shard.ok(Op::SetSharing(pb::SetSharing { directory: ROOT, share: Some(true) }));
    crate::golden::check(&shard, include_str!("../golden_loans.txt"));
}

#[test]
fn fsck_finds_damaged_shared_ranges_and_references() {
    let (shard, [first, second, third]) = sample();
    let file = |file, change: &dyn Fn(&mut pb::FileRow)| {
        let mut row = schema::get(&shard.table, &schema::file_key(file)).unwrap().unwrap();
        change(&mut row);
        (schema::file_key(file), Some(row.encode_to_vec()))
    };
    let pieces = |change: &dyn Fn(&mut pb::PiecesRow)| {
        let mut row = schema::get(&shard.table, &schema::pieces_key(second, 1)).unwrap().unwrap();
        change(&mut row);
        (schema::pieces_key(second, 1), Some(row.encode_to_vec()))
    };
    let garbage =
        pb::EdenRow { expired: true, borrower: first.0, lenders: vec![far(1)], ..Default::default() };
    for ((key, value), invariant, words) in [
        ((schema::loan_key(first, second), None), "LN-1", "without a recorded shared reference"),
        ((schema::file_key(first), None), "LN-1", "which does not exist"),
        ((schema::file_key(first), None), "LN-1", "is shared with"),
        (pieces(&|row| row.pieces[0].source_offset = 1), "LN-1", "ends after its source"),
        (pieces(&|row| row.pieces[1].source_offset = 1), "LN-1", "ends after its source"),
        (file(first, &|row| row.lenders.clear()), "LN-1", "not listed"),
        (file(first, &|row| row.lenders.push(far(2))), "LN-2", "no piece of it"),
        ((schema::loan_key(first, third), Some(Vec::new())), "LN-2", "does not list it"),
        ((schema::eden_key(InodeId(third.0 + 1)), Some(garbage.encode_to_vec())), "LN-2", "as garbage"),
        (pieces(&|row| row.pieces.reverse()), "LN-3", "CRC"),
        (pieces(&|row| row.offset = 1), "LN-3", "end at 3"),
        ((schema::pieces_key(second, 1), None), "LN-3", "do not cover"),
        (file(third, &|row| row.size += 1), "LN-3", "size and CRC"),
        (file(third, &|row| row.composition = None), "LN-3", "up to 2: no such file"),
        (file(third, &|row| row.composition = None), "LN-3", "mark of"),
        (file(first, &|row| row.lenders.push(third.0)), "LN-3", "not older"),
        (file(third, &|row| row.nameless = true), "SH-3", "purged"),
    ] {
        let (mut shard, _) = sample();
        shard.corrupt_row(key, value);
        let findings = shard.findings();
        assert!(
            findings.iter().any(|found| found.starts_with(invariant) && found.contains(words)),
            "{words}: {findings:?}"
        );
    }
}

#[test]
fn sharing_again_recreates_only_the_lost_reference() {
    let (mut shard, [first, second, third]) = sample();
    shard.corrupt_row(schema::loan_key(first, second), None);
    shard.batch(vec![lend(first.0, second.0), lend(first.0, third.0), lend(first.0, first.0)]);
    shard.verify();
}
