//! Garbage waits for backups (BK-2).

use eggs_machine::Batch;
use eggs_proto::limits::{EDEN_DEADLINE, LEVEL_0_4_0};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, InodeType, ShardId, Time, pb};
use eggs_shard_core::schema;

use crate::garbage::erase;
use crate::support::*;
use crate::tiers::{BUCKET, copy, swap, with_file, written};

/// Returns a signed page of garbage.
fn page(shard: &Shard, after_file: u64, disks: u64, buckets: u64) -> pb::ListGarbageReply {
    let horizon = Some(pb::GarbageHorizon { disks, buckets });
    let op = pb::ListGarbage { after_file, limit: 0, with_loans: true, horizon };
    let Reply::ListGarbage(mut reply) = shard.read(Read::ListGarbage(op)) else { panic!() };
    eggs_shard_core::sign_garbage(&mut reply, &shard.cluster);
    reply
}

fn forget(shard: &mut Shard, blocks: &[pb::GarbageBlock]) {
    shard.ok(Op::ForgetGarbage(pb::ForgetGarbage { blocks: erase(blocks), loans: Vec::new() }));
    shard.verify();
}

/// Counts the blocks of expired files that keep a block service from being empty.
fn garbage_on(shard: &Shard, block_service: u64) -> usize {
    let op = pb::ListServiceFiles { block_service, ..Default::default() };
    let Reply::ListServiceFiles(reply) = shard.read(Read::ListServiceFiles(op)) else { panic!() };
    reply.files.iter().filter(|file| file.expired).map(|file| file.blocks as usize).sum()
}

fn span() -> pb::NewSpan {
    blocks_span(0, 1000, 77, 2, 1)
}

fn certify(eden: &pb::EdenReply) -> Option<pb::CertifySpan> {
    Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&eden.blocks) })
}

fn abandon(eden: &pb::EdenReply) -> Op {
    Op::AbandonEden(pb::AbandonEden { file: eden.file, cookie: eden.cookie })
}

fn purge(shard: &mut Shard, name: &str) {
    shard.ok(unlink(ROOT, name));
    let pb::Entry { name, died_at, target, .. } =
        shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, ..Default::default() }));
}

/// A scenario whose last command creates garbage. It is given a shard with the file "f".
type GarbageScenario = fn(&mut Shard, u64);

const SCENARIOS: [(&str, GarbageScenario); 11] = [
    ("a deadline", |shard, _| {
        shard.ok(start(ROOT, Some(span())));
        shard.now += 2 * EDEN_DEADLINE.as_nanos() as u64;
        shard.ok(Op::ExpireEden(pb::ExpireEden { limit: 1 }));
    }),
    ("abandoned", |shard, _| {
        let eden = eden(shard.ok(start(ROOT, Some(span()))));
        shard.ok(abandon(&eden));
    }),
    ("purged", |shard, _| purge(shard, "f")),
    ("replaced in writing", |shard, _| {
        let mut placed = eden(shard.ok(start(ROOT, Some(span()))));
        let file = placed.file;
        let cookie = placed.cookie;
        let replace = pb::ReplaceBlocks { file, cookie, indexes: vec![0], avoid: vec![], may_narrow: false };
        placed.blocks[0] = eden(shard.ok(Op::ReplaceBlocks(replace))).blocks.remove(0);
        shard.ok(publish(&placed, certify(&placed), "g", 1000, 77));
    }),
    ("SwapBlocks", |shard, file| {
        let blocks = vec![shard.blocks(file)[0].block];
        let place = pb::PlaceReplacements { file, indexes: vec![0], blocks, ..Default::default() };
        let placed = eden(shard.ok(Op::PlaceReplacements(place)));
        let proofs = Shard::proofs(&placed.blocks);
        shard.ok(Op::SwapBlocks(pb::SwapBlocks { eden: placed.file, cookie: placed.cookie, proofs }));
    }),
    ("SwapContents", |shard, file| {
        let (pb::AddCopy { eden, cookie, certify }, _) = written(shard, span());
        shard.ok(Op::SwapContents(pb::SwapContents { file, eden, cookie, certify }));
    }),
    ("the disks are dropped", |shard, file| {
        let object = copy(shard, file);
        shard.ok(swap(file, Change::DropDisks(object)));
    }),
    ("the copy is dropped", |shard, file| {
        let object = copy(shard, file);
        shard.ok(swap(file, Change::DropCopy(object)));
    }),
    ("back to the disks", |shard, file| {
        let object = copy(shard, file);
        shard.ok(swap(file, Change::DropDisks(object)));
        let dropped = shard.garbage();
        forget(shard, &dropped);
        let (add, _) = written(shard, span());
        shard.ok(swap(file, Change::ToDisks(add)));
    }),
    ("a placeholder", |shard, _| {
        let Op::StartEden(op) = start(ROOT, Some(span())) else { unreachable!() };
        let more = Some(pb::MoreAttributes { scratch: true, ..Default::default() });
        let eden = eden(shard.ok(Op::StartEden(pb::StartEden { more, ..op })));
        shard.ok(publish(&eden, certify(&eden), "g", 1000, 77));
        shard.ok(unlink(ROOT, "g"));
    }),
    ("a nameless lender", |shard, file| {
        let Op::PutSmall(op) = put_small(ROOT, "g", b"", pb::Replace::File) else { unreachable!() };
        let piece = pb::Piece { size: 1000, crc: 77, lender: file, ..Default::default() };
        let pieces = Some(pb::NewPieces { pieces: vec![piece], ..Default::default() });
        shard.ok(Op::PutSmall(pb::PutSmall { pieces, ..op }));
        purge(shard, "f");
        purge(shard, "g");
    }),
];

#[test]
fn garbage_is_erased_only_after_a_newer_backup() {
    for (way, make) in SCENARIOS {
        let (mut shard, file) = with_file(Shard::raised());
        make(&mut shard, file);
        shard.verify();
        let all = shard.garbage();
        let now = shard.now;
        assert!(!all.is_empty(), "{way}");
        let early = page(&shard, 0, now - 1, now - 1);
        assert_eq!((early.blocks, early.is_waiting, early.more), (vec![], true, false), "{way}");
        let due = page(&shard, 0, now, now);
        assert_eq!((&due.blocks, due.is_waiting), (&all, false), "{way}");
        let on_services =
            |shard: &Shard| (1..=BUCKET).map(|service| garbage_on(shard, service)).sum::<usize>();
        assert_eq!(on_services(&shard), all.len(), "{way}");

        let for_disks = page(&shard, 0, now, now - 1).blocks;
        assert!(for_disks.iter().all(|block| block.block_service != BUCKET), "{way}");
        forget(&mut shard, &for_disks);
        let objects = all.iter().filter(|block| block.block_service == BUCKET).map(|block| block.block);
        assert!(objects.eq(shard.garbage().iter().map(|block| block.block)), "{way}");
    }
}

/// SH-21.
#[test]
fn garbage_from_older_level_waits_for_backup_after_upgrade() {
    let (mut shard, _) = with_file(Shard::at_level(LEVEL_0_4_0 - 1));
    purge(&mut shard, "f");
    let all = shard.garbage();
    let to_defer = pb::GarbageBlock { block_service: 0, ..all[0].clone() };
    let before = shard.rows();
    forget(&mut shard, &[to_defer]);
    assert_eq!(shard.rows(), before);
    let late = u64::MAX - 1;
    assert!(page(&shard, 0, late, late).blocks.is_empty());
    shard.raise();
    assert!(page(&shard, 0, 1, 1).blocks.is_empty());
    assert_eq!(page(&shard, 0, late, late).blocks, all);
}

#[test]
fn cloud_objects_awaiting_erasure_are_kept_in_rows_that_scans_skip() {
    let (mut shard, file) = with_file(Shard::raised());
    let object = copy(&mut shard, file);
    purge(&mut shard, "f");
    let listed = page(&shard, 0, u64::MAX, 0).blocks;
    let deferred = pb::GarbageBlock { file, block: object, ..Default::default() };
    assert_eq!((listed.len(), &listed[6]), (7, &deferred));
    // The disks are offline at first.
    forget(&mut shard, &listed[6..]);
    let deferred_at = shard.now;
    assert_eq!(page(&shard, 0, u64::MAX, 0).blocks, listed[..6]);
    forget(&mut shard, &listed);
    assert_eq!(garbage_on(&shard, BUCKET), 1);

    let later = schema::eden_key(InodeId::new(InodeType::Symlink, shard.shard, 1 << 40));
    shard.table.apply(Batch { changes: vec![(later.clone().into(), Some(vec![0xff].into()))] });
    assert_eq!(page(&shard, 0, u64::MAX, deferred_at - 1), pb::ListGarbageReply::default());
    assert_eq!(eggs_shard_core::expiry(&shard.table, Time(shard.now)).unwrap(), None);
    assert_eq!(garbage_on(&shard, 1), 0);
    shard.table.apply(Batch { changes: vec![(later.into(), None)] });

    let due = page(&shard, 0, u64::MAX, deferred_at).blocks;
    assert_eq!(
        due.iter().map(|block| (block.block_service, block.block)).collect::<Vec<_>>(),
        [(BUCKET, object)]
    );
    forget(&mut shard, &due);
    assert!(
        shard.rows().iter().all(|(key, _)| ![schema::EDEN, schema::SPAN, schema::BLOCKS].contains(&key[0]))
    );
}

#[test]
fn shared_data_is_released_without_waiting_for_a_backup_but_blocks_are_not() {
    let mut shard = Shard::raised();
    let inline = eden(shard.ok(start(ROOT, Some(inline_span(0, b"x")))));
    let borrower = eden(shard.ok(start(ROOT, Some(span()))));
    let (file, cookie) = (borrower.file, borrower.cookie);
    let lender = InodeId::new(InodeType::File, ShardId(2), 1).0;
    let (lenders, certify) = (vec![lender], certify(&borrower));
    shard.ok(Op::ExtendEden(pb::ExtendEden { file, cookie, lenders, certify, ..Default::default() }));
    shard.batch(vec![abandon(&inline), abandon(&borrower)]);
    let all = shard.garbage();
    let pb::ListGarbageReply { blocks, loans, .. } = page(&shard, 0, 0, 0);
    assert_eq!((blocks.len(), &loans[..]), (0, &[pb::GarbageLoan { file, lender, borrower: file }][..]));
    let blocks = vec![pb::ErasedBlock { file, ..Default::default() }];
    shard.ok(Op::ForgetGarbage(pb::ForgetGarbage { blocks, loans }));
    assert_eq!((shard.garbage(), all.len()), (all, 4));
}

#[test]
fn garbage_page_ends_after_many_rows_that_wait_for_a_backup() {
    let mut shard = Shard::raised();
    let mut files = Vec::new();
    for _ in 0..42 {
        let started = shard.batch(vec![start(ROOT, Some(inline_span(0, b"x"))); 100]);
        files.extend(started.iter().map(|result| eden(answer(result).unwrap())));
    }
    let last = files.pop().unwrap();
    shard.ok(abandon(&last));
    let horizon = shard.now;
    for files in files.chunks(100) {
        shard.batch(files.iter().map(abandon).collect());
    }
    let first = page(&shard, 0, horizon, horizon);
    assert!(first.blocks.is_empty() && first.more && first.is_waiting);
    assert_eq!(first.looked_at, files[4095].file);
    let second = page(&shard, first.looked_at, horizon, horizon);
    assert_eq!((second.blocks.len(), second.blocks[0].file, second.more), (1, last.file, false));
}
