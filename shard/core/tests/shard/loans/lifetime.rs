//! Tests for how long lenders are kept, and when loans end.

use eggs_proto::pb::LoanState::{Needed, Over, Pending};

use super::*;

/// Unlinks and collects a name. Returns the number of files and bytes removed, and the number kept as
/// lenders.
fn collect(shard: &mut Shard, name: &str) -> [u64; 4] {
    shard.ok(unlink(ROOT, name));
    shard.now += 7200 * SECOND;
    let pb::Entry { name, died_at, target, .. } =
        shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    let removal = Some(pb::Removal {
        pins_read_at: shard.now,
        knows_versions: true,
        knows_moved_versions: true,
        ..Default::default()
    });
    let op =
        pb::Collect { directory: ROOT, removal, deaths: vec![pb::CollectedDeath { name, died_at, target }] };
    let Answer::Collect(reply) = shard.ok(Op::Collect(op)) else { panic!() };
    [reply.files, reply.bytes, reply.lent_files, reply.lent_bytes]
}

#[test]
fn deleted_file_with_shared_data_is_repairable_and_purged_with_its_last_reference() {
    let mut shard = Shard::raised();
    let file = shard.put_blocks("f", 1000);
    shard.compose("a", b"own", &[piece(file, 0, b"x")]);
    let past = pb::Walk { start: file, at: shard.now, ..Default::default() };
    assert_eq!(collect(&mut shard, "f"), [0, 0, 1, 1000]);
    assert!(shard.stat(file).unwrap().nameless && shard.garbage().is_empty());
    assert_eq!(code(&shard.walk(&past).unwrap().stopped.unwrap()), ShardError::Collected);
    assert_eq!((shard.check_all().files, shard.check_all().nameless_files), (1, 1));

    let blocks = vec![shard.blocks(file)[0].block];
    let copy = eden(shard.ok(Op::PlaceReplacements(pb::PlaceReplacements {
        file,
        indexes: vec![0],
        blocks,
        ..Default::default()
    })));
    shard.ok(Op::SwapBlocks(pb::SwapBlocks {
        eden: copy.file,
        cookie: copy.cookie,
        proofs: Shard::proofs(&copy.blocks),
    }));
    let last = shard.compose("b", b"", &[piece(file, 0, b"x")]);
    assert_eq!(collect(&mut shard, "a"), [1, 3, 0, 0]);
    // The shard knows that this loan is still needed, and ignores the return.
    shard.ok(give_back(file, last));
    shard.verify();
    assert_eq!(collect(&mut shard, "b"), [2, 1000, 0, 0]);
    assert_eq!(shard.ok(lend(file, far(1))), Answer::Lend(pb::LendReply::default()));
    shard.verify_empty();
}

#[test]
fn long_chain_of_files_sharing_data_is_purged_over_several_commands() {
    let mut shard = Shard::raised();
    let first = shard.put(ROOT, "f", b"x");
    (0..1100).fold(first, |before, _| shard.compose("f", b"", &[piece(before, 0, b"x")]));
    shard.destroy(ROOT, "f");
    assert_eq!(shard.rows_of(b"F"), 1100 - 1024);
    shard.verify();
    let [loan] = shard.garbage_loans()[..] else { panic!() };
    shard.ok(give_back(loan.lender, loan.borrower));
    shard.ok(forget(loan));
    shard.verify_empty();
}

#[test]
fn unneeded_reference_to_shared_data_becomes_garbage() {
    let mut shard = Shard::raised();
    let [purged, swapped] = ["a", "b"].map(|name| shard.borrow_far(name, far(1)));
    let [unused, abandoned, expired] = [(); 3].map(|()| {
        eden(shard.ok(Op::StartEden(pb::StartEden {
            directory: ROOT,
            lenders: vec![far(1)],
            ..Default::default()
        })))
    });
    let files = [purged, swapped, unused.file, abandoned.file, expired.file];
    assert_eq!(files.map(|file| shard.loan_state(far(1), file)), [Needed, Needed, Pending, Pending, Pending]);
    // These two may still list the lender.
    assert_eq!([expired.file, expired.file + 1].map(|file| shard.loan_state(far(2), file)), [Pending; 2]);
    shard.ok(forget(pb::GarbageLoan { file: expired.file, lender: far(1), borrower: expired.file }));
    assert_eq!((shard.garbage_loans().len(), shard.check_all().borrowed.len()), (0, 5));

    shard.destroy(ROOT, "a");
    shard.make_plain(swapped, b"x");
    shard.ok(publish(&unused, None, "c", 0, 0));
    shard.ok(abandon(&abandoned));
    shard.now += 7200 * SECOND;
    shard.ok(Op::ExpireEden(pb::ExpireEden { limit: 9 }));
    assert_eq!(files.map(|file| shard.loan_state(far(1), file)), [Over; 5]);
    shard.verify();

    // A 0.2.0 janitor neither sees the loans nor causes them to be forgotten.
    assert_eq!(shard.garbage_page(0, 1), pb::ListGarbageReply::default());
    let blocks = vec![pb::ErasedBlock { file: purged, ..Default::default() }];
    shard.ok(Op::ForgetGarbage(pb::ForgetGarbage { blocks, loans: Vec::new() }));
    let first = ask!(shard, ListGarbage { after_file: 0, limit: 3, with_loans: true, ..Default::default() });
    let second = ask!(
        shard,
        ListGarbage { after_file: first.loans[2].file, limit: 3, with_loans: true, ..Default::default() }
    );
    assert_eq!((first.more, second.more), (true, false));
    let mut loans = [first.loans, second.loans].concat();
    loans.sort_by_key(|loan| loan.borrower);
    assert_eq!(loans.iter().map(|loan| loan.borrower).collect::<Vec<_>>(), files);
    shard.batch(loans.into_iter().map(forget).collect());
    assert_eq!(shard.rows_of(b"E"), 0);
}

#[test]
fn recovered_shard_keeps_purged_files_until_shared_data_references_are_rebuilt() {
    let mut shard = Shard::raised();
    let [lent, other] = ["a", "b"].map(|name| shard.put(ROOT, name, b"x"));
    let op = Some(pb::WriteOp { op: Some(Op::SkipNumbers(pb::SkipNumbers::default())) });
    shard.apply(&pb::ShardCommand {
        ops: vec![pb::ChosenOp { op, ..Default::default() }],
        by: String::new(),
        reach: None,
        date: 0,
    });
    shard.destroy(ROOT, "a");
    shard.destroy(ROOT, "b");
    shard.ok(give_back(lent, far(7)));
    let checked = shard.check_all();
    assert_eq!(checked.unlent, [lent, other]);
    shard.ok(lend(lent, far(1)));
    let trust = |unsure_since| Op::TrustLoans(pb::TrustLoans { unsure_since });
    assert_eq!(shard.refused(trust(checked.loans_unsure_since - 1)), ShardError::Changed);
    shard.batch(vec![trust(checked.loans_unsure_since), give_back(lent, 0), give_back(other, 0)]);
    assert_eq!([lent, other].map(|file| shard.stat(file).is_some()), [true, false]);
    shard.verify();
}
