//! Tests for writing and reading pieces, and for chains of append-only versions.

use eggs_proto::limits::{LENDERS_MAX, PIECES_MAX, WRITE_PIECES_MAX};

use super::*;

#[test]
fn file_combines_shared_own_and_zero_ranges() {
    let mut shard = Shard::raised();
    let base = shard.put(ROOT, "f", b"hello world");
    let file =
        shard.compose("f", b"!J", &[piece(0, 1, b"J"), piece(base, 1, b"ello"), zeros(2), piece(0, 0, b"!")]);
    shard.verify();
    assert_eq!(shard.stat(file).unwrap().own_size, Some(2));
    assert_eq!(ask!(shard, ListFiles { after_file: base, limit: 0, uncopied_since: None }).files[0].size, 2);
    assert_eq!(ask!(shard, ListLoans { lender: base, after_borrower: 0, limit: 0 }).borrowers, [file]);
    assert_eq!(contents(&[shard], file), b"Jello\0\0!");
}

#[test]
fn publishing_certifies_the_span_that_the_ranges_of_a_file_refer_to() {
    let mut shard = Shard::raised();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 4, crc(b"abcd"), 4, 2)))));
    let pieces = new_pieces(&[zeros(1), piece(0, 0, b"abcd")], &[]);
    assert_eq!(shard.refused(extend(&file, &[], pieces.clone())), ShardError::BadSpan);
    let link = |contents: &[u8]| {
        let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&file.blocks) });
        let Op::LinkEden(op) = publish(&file, certify, "f", contents.len() as u64, crc(contents)) else {
            unreachable!()
        };
        Op::LinkEden(pb::LinkEden { pieces: pieces.clone(), ..op })
    };
    assert_eq!(shard.refused(link(b"abcd")), ShardError::BadSpan);
    shard.ok(link(b"\0abcd"));
    shard.make_plain(file.file, b"\0abcd");
    assert_eq!((shard.garbage().len(), shard.rows_of(b"QV")), (6, 0));
    shard.destroy(ROOT, "f");
    shard.verify_empty();
}

#[test]
fn unnamed_file_is_kept_for_its_writer_and_then_for_files_sharing_its_data() {
    let parking = |shard: &mut Shard| {
        let file = eden(shard.ok(start(ROOT, Some(inline_span(0, b"abcd")))));
        let Op::LinkEden(op) = publish(&file, None, "", 4, crc(b"abcd")) else { unreachable!() };
        (file.file, Op::LinkEden(pb::LinkEden { parks: true, ..op }))
    };
    let mut shard = Shard::raised();
    let (parked, op) = parking(&mut shard);
    let keeper = eden(shard.ok(op));
    shard.verify();
    shard.compose("f", b"", &[piece(parked, 1, b"bc")]);
    shard.ok(Op::AbandonEden(pb::AbandonEden { file: keeper.file, cookie: keeper.cookie }));
    assert!(shard.stat(parked).unwrap().nameless);
    shard.destroy(ROOT, "f");
    assert_eq!(shard.stat(parked), None);

    let (unused, op) = parking(&mut shard);
    let keeper = eden(shard.ok(op));
    shard.ok(Op::AbandonEden(pb::AbandonEden { file: keeper.file, cookie: keeper.cookie }));
    assert_eq!(shard.stat(unused), None);
    shard.verify_empty();
}

#[test]
fn shared_ranges_are_packed_into_rows_and_read_in_pages() {
    let mut shard = Shard::raised();
    let file = eden(shard.ok(start(ROOT, None)));
    let pieces: Vec<_> = (0..300).map(|depth| pb::Piece { depth, ..zeros(2) }).collect();
    for some in pieces.chunks(4) {
        shard.ok(extend(&file, &[], new_pieces(some, &[])));
    }
    shard.verify();
    shard.ok(publish(&file, None, "f", 600, crc(&[0; 600])));
    assert_eq!(shard.rows_of(b"Q"), 3);
    for offset in [0, 1, 255, 256, 343, 344, 599, 600] {
        let page = ask!(shard, GetPieces { file: file.file, offset, limit: 128 });
        let rest = &pieces[offset as usize / 2..];
        assert_eq!((page.offset, page.more), (offset & !1, rest.len() > 128));
        assert_eq!(page.pieces, rest[..rest.len().min(128)]);
    }
    shard.destroy(ROOT, "f");
    assert_eq!(shard.rows_of(b"Q"), 2, "they are left to the janitor");
    shard.verify_empty();
}

#[test]
fn invalid_shared_ranges_are_refused() {
    let mut shard = Shard::raised();
    let base = shard.put(ROOT, "f", b"abc");
    let writing = eden(shard.ok(start(ROOT, Some(inline_span(0, b"a")))));
    let good = piece(base, 1, b"bc");
    for (bad, error) in [
        (piece(base, 2, b"bc"), ShardError::BadSpan),
        (piece(base, u64::MAX, b"bc"), ShardError::BadSpan),
        (piece(base, 0, b""), ShardError::BadSpan),
        (piece(0, 1, b"a"), ShardError::BadSpan),
        (pb::Piece { crc: 1, ..zeros(5) }, ShardError::BadSpan),
        (pb::Piece { lender: base, ..zeros(1) }, ShardError::BadSpan),
        // The CRC of zeros repeats after 2^32 - 1 bytes.
        (pb::Piece { size: u64::MAX, ..zeros(0) }, ShardError::TooLarge),
        (piece(writing.file, 0, b"a"), ShardError::NoLender),
        (piece(writing.file + 1, 0, b"a"), ShardError::NoLender),
        (piece(ROOT, 0, b"a"), ShardError::Malformed),
        (piece(far(1), 0, b"a"), ShardError::Malformed),
    ] {
        assert_eq!(shard.refused(Op::PutSmall(small("g", b"a", &[good, bad]))), error, "{bad:?}");
        assert_eq!(shard.refused(extend(&writing, &[], new_pieces(&[good, bad], &[]))), error, "{bad:?}");
    }
    for put in [
        pb::PutSmall { symlink: true, ..small("g", b"a", &[good]) },
        pb::PutSmall { placeholder: true, ..small("g", b"", &[good]) },
        pb::PutSmall { special_file: 1, ..small("g", b"", &[good]) },
        pb::PutSmall { pieces: Some(pb::NewPieces::default()), ..small("g", b"a", &[]) },
    ] {
        assert_eq!(shard.refused(Op::PutSmall(put)), ShardError::Malformed);
    }
}

#[test]
fn range_shared_from_another_shard_needs_a_declared_source_and_its_receipt() {
    let mut shard = Shard::raised();
    let file = eden(shard.ok(start(ROOT, None)));
    let good = || pb::Receipt { lender: far(1), borrower: file.file, size: 2, areas: Vec::new() };
    let add =
        |receipts: &[pb::Receipt]| extend(&file, &[far(1)], new_pieces(&[piece(far(1), 0, b"ab")], receipts));
    assert_eq!(shard.refused(add(&[good()])), ShardError::Malformed);
    shard.ok(extend(&file, &[far(1)], None));
    assert_eq!(shard.refused(add(&[])), ShardError::Malformed);
    assert_eq!(
        shard.refused(add(&[pb::Receipt { borrower: file.file + 1, ..good() }])),
        ShardError::Malformed
    );
    assert_eq!(shard.refused(add(&[pb::Receipt { size: 1, ..good() }])), ShardError::BadSpan);
    shard.ok(add(&[good()]));
    shard.verify();
}

#[test]
fn file_may_share_data_with_a_limited_number_of_files() {
    let mut shard = Shard::raised();
    let file = eden(shard.ok(start(ROOT, None)));
    shard.ok(extend(&file, &(0..LENDERS_MAX as u64).map(far).collect::<Vec<_>>(), None));
    assert_eq!(shard.refused(extend(&file, &[far(9999)], None)), ShardError::TooLarge);
    let add = |count| extend(&file, &[], new_pieces(&vec![zeros(1); count], &[]));
    assert_eq!(
        code(&shard.prepare(vec![add(WRITE_PIECES_MAX), add(1)], false).unwrap_err()),
        ShardError::TooLarge
    );
    for _ in 0..PIECES_MAX / WRITE_PIECES_MAX {
        shard.one(add(WRITE_PIECES_MAX)).1.unwrap();
    }
    assert_eq!(shard.refused(add(1)), ShardError::TooLarge);
    shard.ok(publish(&file, None, "f", PIECES_MAX as u64, crc(&vec![0; PIECES_MAX])));
    shard.verify();
    let plain = eden(shard.ok(start(ROOT, Some(zeros_span(0, PIECES_MAX as u32)))));
    shard.ok(swap(file.file, &plain));
    assert_eq!((shard.rows_of(b"Q"), shard.garbage_loans().len()), (0, LENDERS_MAX));
}

#[test]
fn replacement_contents_may_have_many_spans_but_no_shared_ranges() {
    let mut shard = Shard::raised();
    let file = shard.compose("f", b"", &[zeros(1500)]);
    let cycle = eden(shard.ok(start(file, Some(zeros_span(0, 1500)))));
    shard.ok(extend(&cycle, &[], new_pieces(&[piece(file, 0, &[0; 1500])], &[])));
    assert_eq!(shard.refused(swap(file, &cycle)), ShardError::BadSpan);
    let plain = eden(shard.ok(start(file, None)));
    for span in (0..1500).map(|at| Some(zeros_span(at, 1))) {
        shard.ok(Op::ExtendEden(pb::ExtendEden {
            file: plain.file,
            cookie: plain.cookie,
            span,
            ..Default::default()
        }));
    }
    shard.ok(swap(file, &plain));
    assert_eq!(shard.spans(file).len(), 1500);
    assert_eq!(ask!(shard, GetPieces { file, offset: 0, limit: 0 }).composition, None);
    shard.verify();
}

#[test]
fn files_marked_for_restriping_are_listed_until_rewritten_or_unmarked() {
    let mut shard = Shard::raised();
    let old = shard.compose("f", b"", &[zeros(1)]);
    let new = shard.compose("f", b"", &[piece(old, 0, &[0])]);
    let page = |after_file| {
        let page = ask!(shard, ListMarked { after_file, limit: 1 });
        (page.files[0].file, page.files[0].is_current, page.files[0].is_lent, page.more)
    };
    assert_eq!([page(0), page(old)], [(old, false, true, true), (new, true, false, false)]);
    let has_marked =
        |shard: &Shard| ask!(shard, ListGarbage { with_loans: true, ..Default::default() }).has_marked;
    shard.make_plain(old, &[0]);
    assert!(has_marked(&shard));
    shard.ok(Op::Unmark(pb::Unmark { files: vec![new], ..Default::default() }));
    assert!(!has_marked(&shard));
}

#[test]
fn only_one_append_to_a_version_is_recorded_as_its_continuation() {
    let mut shard = Shard::raised();
    let append = |shard: &mut Shard, name, expected, bytes| {
        let put = pb::PutSmall { expected, appends: true, ..small(name, bytes, &[]) };
        let file = link(shard.ok(Op::PutSmall(put))).inode;
        (file, shard.stat(file).unwrap().grows_from)
    };
    let first =
        link(shard.ok(Op::PutSmall(pb::PutSmall { placeholder: true, ..small("f", b"", &[]) }))).inode;
    let (second, _) = append(&mut shard, "f", first, b"a");
    let third = eden(shard.ok(start(ROOT, Some(inline_span(0, b"ab")))));
    let Op::LinkEden(op) = publish(&third, None, "f", 2, crc(b"ab")) else { unreachable!() };
    shard.ok(Op::LinkEden(pb::LinkEden { expected: second, appends: true, ..op }));
    assert_eq!((shard.stat(first), shard.stat(third.file).unwrap().grows_from), (None, first));

    let died_at = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() })[0].died_at;
    shard.ok(Op::Undelete(pb::Undelete {
        directory: ROOT,
        name: "f".into(),
        died_at,
        target: second,
        new_name: "g".into(),
    }));
    assert_eq!(append(&mut shard, "g", second, b"aXY").1, 0, "a fork");
    assert_eq!(append(&mut shard, "f", third.file, b"a").1, 0, "a shorter file");
    assert_eq!(append(&mut shard, "f", 0, b"abc").1, 0, "no expected version");
    shard.verify();
}
