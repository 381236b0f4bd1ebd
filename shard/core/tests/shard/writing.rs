//! Tests for pending files: spans, proofs, replaced blocks, deadlines and publishing.

use std::cell::Cell;

use bytes::Bytes;
use eggs_machine::{MemoryTable, Row, Table, TableError, Tx};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, InodeType, ShardError, ShardId, Time, limits, pb};
use eggs_shard_core::schema;
use prost::Message;

use crate::support::*;

fn extend(eden: &pb::EdenReply, certify: Option<pb::CertifySpan>, span: Option<pb::NewSpan>) -> Op {
    Op::ExtendEden(pb::ExtendEden {
        file: eden.file,
        cookie: eden.cookie,
        certify,
        span,
        ..Default::default()
    })
}

fn publish(eden: &pb::EdenReply, certify: Option<pb::CertifySpan>, size: u64, crc: u32) -> Op {
    Op::LinkEden(pb::LinkEden {
        file: eden.file,
        cookie: eden.cookie,
        certify,
        directory: ROOT,
        name: "f".into(),
        replace: pb::Replace::File as i32,
        size,
        crc,
        ..Default::default()
    })
}

fn certify(offset: u64, placed: &[pb::PlacedBlock]) -> Option<pb::CertifySpan> {
    Some(pb::CertifySpan { offset, proofs: Shard::proofs(placed) })
}

fn spans(shard: &Shard, file: u64, offset: u64) -> Vec<pb::Span> {
    match shard.read(Read::GetSpans(pb::GetSpans {
        file,
        offset,
        limit: 0,
        in_writing: false,
        knows_pieces: false,
    })) {
        Reply::GetSpans(reply) => reply.spans,
        other => panic!("{other:?}"),
    }
}

fn eden_files(shard: &Shard) -> Vec<pb::EdenFile> {
    match shard.read(Read::ListEden(pb::ListEden::default())) {
        Reply::ListEden(reply) => reply.files,
        other => panic!("{other:?}"),
    }
}

#[test]
fn one_span_takes_two_requests() {
    let mut shard = Shard::default();
    let crc = 0x1234;
    let (time, reply) = shard.one(start(ROOT, Some(blocks_span(0, 100_000, crc, 4, 2))));
    let eden = eden(reply.unwrap());
    assert_eq!(eden.deadline, time.saturating_add(limits::EDEN_DEADLINE).0);
    assert_eq!(eden.blocks.len(), 6);
    assert!(eden.blocks.iter().zip(0..).all(|(block, index)| block.index == index && block.size == 25_000));
    assert_eq!(shard.stat(eden.file), None, "a file in writing cannot be seen");
    assert_eq!(eden_files(&shard)[0].note, "/a/note");
    shard.verify();
    let (time, reply) = shard.one(publish(&eden, certify(0, &eden.blocks), 100_000, crc));
    assert_eq!(link(reply.unwrap()).inode, eden.file);
    let attributes = shard.stat(eden.file).unwrap();
    assert_eq!((attributes.size, attributes.crc, attributes.mtime), (100_000, Some(crc), time.0));
    assert_eq!(attributes.mode, 0o600);
    assert!(eden_files(&shard).is_empty());
    let stored = spans(&shard, eden.file, 99_999);
    let blocks = stored[0].blocks.as_ref().unwrap();
    assert_eq!((blocks.data, blocks.parity, blocks.blocks.len()), (4, 2, 6));
    assert!(spans(&shard, eden.file, 100_000).is_empty());
    shard.verify();
}

#[test]
fn file_can_mix_inline_block_and_zero_spans() {
    let mut shard = Shard::default();
    let hello = b"hello, ";
    let world = b"world";
    let whole = [&hello[..], &world[..], &[0; 10]].concat();
    let file = eden(shard.ok(start(ROOT, Some(inline_span(0, hello)))));
    let second = eden(shard.ok(extend(&file, None, Some(blocks_span(7, 5, crc(world), 1, 2)))));
    assert_eq!(shard.refused(extend(&file, None, Some(zeros_span(12, 10)))), ShardError::BadSpan);
    let certified = certify(7, &second.blocks);
    shard.ok(extend(&file, certified, Some(zeros_span(12, 10))));
    // Certifying a span without blocks is a no-op.
    let nothing = Some(pb::CertifySpan { offset: 12, proofs: vec![] });
    shard.ok(publish(&file, nothing, whole.len() as u64, crc(&whole)));
    let stored = spans(&shard, file.file, 0);
    assert_eq!(
        stored.iter().map(|s| (s.offset, s.size, s.storage_class)).collect::<Vec<_>>(),
        [(0, 7, 1), (7, 5, 3), (12, 10, 0)]
    );
    assert_eq!(spans(&shard, file.file, 6).len(), 3);
    assert_eq!(spans(&shard, file.file, 7).len(), 2);
    assert_eq!(spans(&shard, file.file, 12).len(), 1);
    shard.verify();
}

#[test]
fn a_span_needs_the_proofs_of_its_blocks() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    let good = certify(0, &file.blocks).unwrap();
    let mut cases = vec![good.clone(), good.clone(), good.clone()];
    cases[0].proofs.pop();
    cases[1].proofs.swap(0, 1);
    cases[2].proofs[3] = vec![0; 16].into();
    for case in cases {
        assert_eq!(shard.refused(publish(&file, Some(case), 1000, 1)), ShardError::BadProof);
    }
    assert_eq!(shard.refused(publish(&file, None, 1000, 1)), ShardError::BadSpan);
    let elsewhere = pb::CertifySpan { offset: 1, ..good.clone() };
    assert_eq!(shard.refused(publish(&file, Some(elsewhere), 1000, 1)), ShardError::BadSpan);
    assert_eq!(shard.refused(publish(&file, Some(good.clone()), 1000, 2)), ShardError::BadSpan);
    assert_eq!(shard.refused(publish(&file, Some(good.clone()), 999, 1)), ShardError::BadSpan);
    let stranger = pb::EdenReply { cookie: file.cookie + 1, ..file.clone() };
    assert_eq!(shard.refused(publish(&stranger, Some(good.clone()), 1000, 1)), ShardError::NotWriter);
    let nobody = pb::EdenReply { cookie: 0, ..file.clone() };
    assert_eq!(shard.refused(publish(&nobody, Some(good.clone()), 1000, 1)), ShardError::NotWriter);
    shard.ok(publish(&file, Some(good), 1000, 1));
    assert_eq!(shard.refused(extend(&file, None, None)), ShardError::NotWriter);
    shard.verify();
}

/// Another process needs this information to resume the file after the original writer has exited.
#[test]
fn stat_of_an_unfinished_file_reports_write_progress() {
    let mut shard = Shard::default();
    let first = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 0x11, 4, 2)))));
    let file = first.file;
    let cookie = first.cookie;
    let told = |shard: &Shard, cookie| match shard.read(Read::StatEden(pb::StatEden { file, cookie })) {
        Reply::StatEden(mut reply) => {
            eggs_shard_core::sign_blocks(&mut reply.blocks, &shard.cluster);
            Ok(reply)
        }
        Reply::Error(error) => Err(code(&error)),
        other => panic!("{other:?}"),
    };
    let begun = told(&shard, cookie).unwrap();
    assert_eq!((begun.size, begun.crc, begun.pending.unwrap().size), (0, 0, 1000));
    assert_eq!(begun.blocks, first.blocks, "with their certificates");

    let second =
        eden(shard.ok(extend(&first, certify(0, &begun.blocks), Some(blocks_span(1000, 500, 0x22, 4, 2)))));
    let further = told(&shard, cookie).unwrap();
    assert_eq!((further.size, further.crc, further.pending.unwrap().offset), (1000, 0x11, 1000));
    assert_eq!(further.blocks, second.blocks);
    shard.ok(extend(&first, certify(1000, &further.blocks), None));
    let between = told(&shard, cookie).unwrap();
    assert_eq!((between.size, between.pending, between.blocks), (1500, None, vec![]));

    for stranger in [0, cookie + 1] {
        assert_eq!(told(&shard, stranger).unwrap_err(), ShardError::NotWriter);
    }
    shard.ok(Op::AbandonEden(pb::AbandonEden { file, cookie }));
    assert_eq!(told(&shard, cookie).unwrap_err(), ShardError::Expired);
}

/// SH-14: a block is replaced after the proofs were verified, but before the command is applied.
#[test]
fn proofs_of_blocks_replaced_meanwhile_are_refused() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    let command = shard.prepare(vec![publish(&file, certify(0, &file.blocks), 1000, 1)], true).unwrap();
    let replace = Op::ReplaceBlocks(pb::ReplaceBlocks {
        file: file.file,
        cookie: file.cookie,
        indexes: vec![2],
        avoid: vec![],
        may_narrow: false,
    });
    shard.ok(replace);
    let results = shard.apply(&command);
    assert_eq!(answer(&results[0]), Err(ShardError::BadProof));
    shard.verify();
}

#[test]
fn blocks_are_replaced_in_mid_write() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    let replace = |indexes: &[u32], avoid: &[u64]| {
        Op::ReplaceBlocks(pb::ReplaceBlocks {
            file: file.file,
            cookie: file.cookie,
            indexes: indexes.to_vec(),
            avoid: avoid.to_vec(),
            may_narrow: false,
        })
    };
    let replaced = eden(shard.ok(replace(&[5, 2], &[]))).blocks;
    assert_eq!(replaced.iter().map(|block| block.index).collect::<Vec<_>>(), [5, 2]);
    let used: Vec<u64> = file.blocks.iter().map(|block| block.block_service).collect();
    assert!(replaced.iter().all(|block| !used.contains(&block.block_service)));
    for bad in [&[][..], &[6], &[1, 1]] {
        assert_eq!(shard.refused(replace(bad, &[])), ShardError::Malformed);
    }
    let all: Vec<u64> = (1..=8).collect();
    assert_eq!(shard.refused(replace(&[0], &all)), ShardError::NoBlockServices);
    let mut placed = file.blocks.clone();
    for block in replaced {
        let index = block.index as usize;
        placed[index] = block;
    }
    shard.ok(publish(&file, certify(0, &placed), 1000, 1));
    // The two replaced blocks are still listed, so that they are erased eventually.
    let left = eden_files(&shard);
    assert_eq!(left.len(), 1);
    assert!(left[0].expired);
    shard.verify();
}

/// Two replacements are chosen on the same state. The second must not put two blocks on one service.
#[test]
fn concurrent_replacements_never_share_a_service() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    let unused: Vec<u64> =
        (1..=8).filter(|id| file.blocks.iter().all(|block| block.block_service != *id)).collect();
    let replace = |index| {
        let replace = pb::ReplaceBlocks {
            file: file.file,
            cookie: file.cookie,
            indexes: vec![index],
            avoid: vec![],
            may_narrow: false,
        };
        let op = Some(pb::WriteOp { op: Some(Op::ReplaceBlocks(replace)) });
        pb::ChosenOp { op, block_services: vec![unused[0]], ..Default::default() }
    };
    let results = shard.apply(&pb::ShardCommand {
        ops: vec![replace(0), replace(1), replace(0)],
        by: String::new(),
        reach: None,
        date: 0,
    });
    assert!(answer(&results[0]).is_ok());
    assert_eq!(answer(&results[1]), Err(ShardError::Changed));
    assert!(answer(&results[2]).is_ok());
    shard.verify();
}

#[test]
fn unfinished_files_are_expired_in_batches_of_limited_size() {
    let mut shard = Shard::default();
    for _ in 0..5 {
        shard.ok(start(ROOT, Some(inline_span(0, b"x"))));
    }
    shard.now += 2 * limits::EDEN_DEADLINE.as_nanos() as u64;
    let mut left = Vec::new();
    for limit in [2, 2, 1] {
        shard.ok(Op::ExpireEden(pb::ExpireEden { limit }));
        left.push(eden_files(&shard).iter().filter(|file| !file.expired).count());
    }
    assert_eq!(left, [3, 1, 0]);
    shard.verify();
}

#[test]
fn there_must_be_enough_block_services() {
    let mut shard = Shard::default();
    assert_eq!(shard.refused(start(ROOT, Some(blocks_span(0, 1000, 1, 7, 2)))), ShardError::NoBlockServices);
    let mut span = blocks_span(0, 1000, 1, 4, 2);
    let Some(pb::new_span::Body::Blocks(blocks)) = &mut span.body else { panic!() };
    blocks.avoid = vec![1, 2];
    let placed = eden(shard.ok(start(ROOT, Some(span.clone())))).blocks;
    assert!(placed.iter().all(|block| block.block_service > 2));
    let Some(pb::new_span::Body::Blocks(blocks)) = &mut span.body else { panic!() };
    blocks.avoid.push(3);
    assert_eq!(shard.refused(start(ROOT, Some(span.clone()))), ShardError::NoBlockServices);
    let Some(pb::new_span::Body::Blocks(blocks)) = &mut span.body else { panic!() };
    blocks.avoid.clear();
    blocks.storage_class = 2;
    assert_eq!(shard.refused(start(ROOT, Some(span))), ShardError::NoBlockServices);
}

#[test]
fn invalid_spans_are_refused() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, None)));
    let inline = |size, crc, bytes: &[u8]| pb::NewSpan {
        offset: 0,
        size,
        crc,
        body: Some(pb::new_span::Body::Inline(bytes.to_vec().into())),
    };
    let blocks = |change: &dyn Fn(&mut pb::NewBlocks)| {
        let mut span = blocks_span(0, 1000, 1, 4, 2);
        let Some(pb::new_span::Body::Blocks(blocks)) = &mut span.body else { panic!() };
        change(blocks);
        span
    };
    let large = vec![0; limits::INLINE_BYTES_MAX as usize + 1];
    let bad = [
        inline(1, crc(b"ab"), b"ab"),
        inline(2, 0, b"ab"),
        inline(0, 0, b""),
        inline(large.len() as u32, crc(&large), &large),
        zeros_span(1, 5),
        pb::NewSpan { crc: 7, ..zeros_span(0, 5) },
        pb::NewSpan { size: limits::SPAN_BYTES_MAX + 1, ..zeros_span(0, 5) },
        blocks(&|b| b.storage_class = 1),
        blocks(&|b| b.storage_class = 256),
        blocks(&|b| b.data = 0),
        blocks(&|b| b.data = u32::MAX),
        blocks(&|b| b.parity = u32::MAX),
        blocks(&|b| b.stripes = 2),
        blocks(&|b| b.cell_size = u32::MAX),
        blocks(&|b| b.blocks.truncate(5)),
        blocks(&|b| b.blocks[3].cell_crcs.clear()),
        pb::NewSpan { size: 2001, ..blocks_span(0, 2000, 1, 1, 1) },
        blocks(&|b| (b.data, b.parity) = (1, 5)),
    ];
    for (index, span) in bad.into_iter().enumerate() {
        let what = format!("case {index}");
        let error = shard.refused(extend(&file, None, Some(span.clone())));
        assert_eq!(error, ShardError::BadSpan, "{what}");
        let error = shard.refused(start(ROOT, Some(span)));
        assert_eq!(error, ShardError::BadSpan, "{what}");
    }
    assert_eq!(
        shard.refused(extend(&file, None, Some(pb::NewSpan { body: None, ..zeros_span(0, 5) }))),
        ShardError::Malformed
    );
    assert_eq!(
        shard.refused(extend(&file, None, Some(pb::NewSpan { offset: u64::MAX, ..zeros_span(0, 5) }))),
        ShardError::TooLarge
    );
    // An empty file can also be written through an eden file.
    shard.ok(publish(&file, None, 0, 0));
    shard.verify();
}

#[test]
fn pending_files_expire_unless_deadline_is_extended() {
    let mut shard = Shard::default();
    let hour = limits::EDEN_DEADLINE.as_nanos() as u64;
    let kept = eden(shard.ok(start(ROOT, Some(inline_span(0, b"k")))));
    let late = eden(shard.ok(start(ROOT, Some(inline_span(0, b"l")))));
    let empty = eden(shard.ok(start(ROOT, None)));
    shard.now += hour / 2;
    shard.ok(extend(&kept, None, None));
    shard.now += hour / 2;
    assert_eq!(shard.refused(publish(&late, None, 1, crc(b"l"))), ShardError::Expired);
    assert!(eggs_shard_core::expiry(&shard.table, Time(shard.now)).unwrap().is_some());
    for _ in 0..3 {
        shard.ok(Op::ExpireEden(pb::ExpireEden { limit: 1 }));
    }
    assert_eq!(eggs_shard_core::expiry(&shard.table, Time(shard.now)).unwrap(), None);
    let files: Vec<_> = eden_files(&shard).iter().map(|f| (f.file, f.expired)).collect();
    assert_eq!(files, [(kept.file, false), (late.file, true)]);
    assert_eq!(shard.refused(extend(&late, None, None)), ShardError::Expired);
    assert_eq!(shard.refused(extend(&empty, None, None)), ShardError::NotWriter);
    shard.ok(publish(&kept, None, 1, crc(b"k")));
    shard.verify();
}

/// A table that counts the rows that are read.
struct CountingTable<'a>(&'a MemoryTable, Cell<usize>);

impl Table for CountingTable<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        self.0.get(key)
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        let rows = self.0.page(from, to, limit)?;
        self.1.set(self.1.get() + rows.len());
        Ok(rows)
    }
}

/// Purged files stay in the eden table while a disk that has their blocks is offline.
#[test]
fn expiry_finds_dead_writer_among_purged_files_in_bounded_steps() {
    const PURGED: u64 = 5000;
    let mut shard = Shard::default();
    let mut tx = Tx::new(&shard.table, shard.hash);
    let key = |counter| schema::eden_key(InodeId::new(InodeType::File, ShardId(1), counter));
    for counter in 1..=PURGED {
        let garbage = vec![pb::Block { block_service: 1, block: counter, ..Default::default() }];
        let row = pb::EdenRow { cookie: 1, expired: true, garbage, ..Default::default() };
        tx.put(key(counter), row.encode_to_vec()).unwrap();
    }
    let late = key(PURGED + 1);
    tx.put(late.clone(), pb::EdenRow { cookie: 1, deadline: 1, ..Default::default() }.encode_to_vec())
        .unwrap();
    let (batch, hash) = tx.finish();
    shard.table.apply(batch);
    shard.hash = hash;
    for step in 1.. {
        let table = CountingTable(&shard.table, Cell::new(0));
        assert!(eggs_shard_core::expiry(&table, Time(shard.now)).unwrap().is_some(), "step {step}");
        assert!(table.1.get() <= 1024, "{} rows were read at once", table.1.get());
        shard.ok(Op::ExpireEden(pb::ExpireEden { limit: 256 }));
        if shard.table.get(&late).unwrap().is_none() {
            break;
        }
        assert!(step < 10, "it is not found");
    }
}

#[test]
fn writer_can_abandon_its_file() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 1, 2)))));
    let abandon = Op::AbandonEden(pb::AbandonEden { file: file.file, cookie: file.cookie });
    let stranger = Op::AbandonEden(pb::AbandonEden { file: file.file, cookie: 1 });
    assert_eq!(shard.refused(stranger), ShardError::NotWriter);
    shard.ok(abandon.clone());
    assert!(eden_files(&shard)[0].expired);
    assert_eq!(shard.refused(abandon), ShardError::Expired);
    shard.verify();
}

#[test]
fn publishing_replaces_existing_entry() {
    let mut shard = Shard::default();
    let old = shard.put(ROOT, "f", b"old");
    let file = eden(shard.ok(start(ROOT, Some(inline_span(0, b"new")))));
    let refuse = Op::LinkEden(pb::LinkEden {
        file: file.file,
        cookie: file.cookie,
        directory: ROOT,
        name: "f".into(),
        size: 3,
        crc: crc(b"new"),
        ..Default::default()
    });
    assert_eq!(shard.refused(refuse), ShardError::Exists);
    assert_eq!(link(shard.ok(publish(&file, None, 3, crc(b"new")))).replaced, old);
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() });
    assert_eq!((dead[0].target, dead[0].owned), (old, true));
    shard.verify();
}

#[test]
fn batch_publishes_several_files() {
    let mut shard = Shard::default();
    let starts = (0..3).map(|_| start(ROOT, Some(inline_span(0, b"x")))).collect();
    let files: Vec<_> = shard.batch(starts).iter().map(|result| eden(answer(result).unwrap())).collect();
    let ops = files.iter().map(|file| publish(file, None, 1, crc(b"x"))).collect();
    for (result, file) in shard.batch(ops).iter().zip(&files) {
        assert_eq!(link(answer(result).unwrap()).inode, file.file);
    }
    shard.verify();
}

#[test]
fn staged_spans_are_appended_to_their_file_in_order() {
    let mut shard = Shard::at_level(limits::LEVEL_0_5_0);
    let first = eden(shard.ok(start(ROOT, Some(blocks_span(0, 9000, 1, 4, 2)))));
    let stranger = eden(shard.ok(start(ROOT, None)));
    let of_file = pb::ExtendEden { file: first.file, cookie: first.cookie, ..Default::default() };
    let place =
        pb::ExtendEden { span: Some(blocks_span(0, 9000, 2, 4, 2)), is_aside: true, ..of_file.clone() };
    let [second, third] = [(); 2].map(|()| eden(shard.ok(Op::ExtendEden(place.clone()))));
    let certify =
        |span: &pb::EdenReply| Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&span.blocks) });
    let join = |span: &pb::EdenReply, file, offset| pb::ExtendEden {
        file: span.file,
        certify: certify(span),
        joins: Some(pb::JoinedFile { file, offset }),
        ..of_file.clone()
    };
    assert_eq!(shard.refused(Op::ExtendEden(join(&second, first.file, 0))), ShardError::BadSpan);
    shard.ok(Op::ExtendEden(pb::ExtendEden { certify: certify(&first), ..of_file.clone() }));
    let next = join(&second, first.file, 9000);
    for (op, expected) in [
        (join(&third, first.file, 18_000), ShardError::BadSpan),
        (join(&second, second.file, 0), ShardError::BadSpan),
        (join(&second, stranger.file, 0), ShardError::NotWriter),
        (pb::ExtendEden { certify: certify(&third), ..next.clone() }, ShardError::BadProof),
        (pb::ExtendEden { certify: None, ..next.clone() }, ShardError::BadSpan),
        (pb::ExtendEden { is_aside: true, ..next.clone() }, ShardError::Malformed),
        (pb::ExtendEden { cookie: stranger.cookie, ..place.clone() }, ShardError::NotWriter),
    ] {
        assert_eq!(shard.refused(Op::ExtendEden(op.clone())), expected, "{op:?}");
    }
    shard.ok(Op::ExtendEden(next.clone()));
    assert_eq!(shard.refused(Op::ExtendEden(next)), ShardError::NotWriter);
    shard.ok(Op::ExtendEden(join(&third, first.file, 18_000)));
    let mut sum = crc32fast::Hasher::new();
    for crc in [1, 2, 2] {
        sum.combine(&crc32fast::Hasher::new_with_initial_len(crc, 9000));
    }
    shard.ok(crate::support::publish(&first, None, "file", 27_000, sum.finalize()));
    assert_eq!(shard.spans(first.file).iter().map(|span| span.offset).collect::<Vec<_>>(), [0, 9000, 18_000]);
    assert_eq!(shard.garbage(), []);
    shard.verify();
    assert_eq!(
        Shard::at_level(limits::LEVEL_0_4_0).refused(Op::ExtendEden(place)),
        ShardError::UnsupportedVersion
    );
}
