//! Tests for replacing the blocks and contents of published files, as a repair, rebalance or restripe does.

use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{ShardError, Time, flags, limits, pb};

use crate::support::*;

fn place(shard: &Shard, file: u64, indexes: &[u32]) -> pb::PlaceReplacements {
    let blocks = shard.blocks(file);
    pb::PlaceReplacements {
        file,
        offset: 0,
        indexes: indexes.to_vec(),
        blocks: indexes.iter().map(|&index| blocks[index as usize].block).collect(),
        avoid: Vec::new(),
        only: Vec::new(),
    }
}

fn swap(eden: &pb::EdenReply) -> Op {
    Op::SwapBlocks(pb::SwapBlocks {
        eden: eden.file,
        cookie: eden.cookie,
        proofs: Shard::proofs(&eden.blocks),
    })
}

fn swap_contents(file: u64, eden: &pb::EdenReply, certify: Option<pb::CertifySpan>) -> Op {
    Op::SwapContents(pb::SwapContents { file, eden: eden.file, cookie: eden.cookie, certify })
}

fn services(blocks: &[pb::Block]) -> Vec<u64> {
    blocks.iter().map(|block| block.block_service).collect()
}

/// Files with blocks on a service: (file, blocks, published).
fn on_service(shard: &Shard, block_service: u64) -> Vec<(u64, u32, bool)> {
    let list = pb::ListServiceFiles { block_service, after_file: 0, limit: 0, with_reserved: false };
    let Reply::ListServiceFiles(reply) = shard.read(Read::ListServiceFiles(list)) else { panic!() };
    reply.files.iter().map(|file| (file.file, file.blocks, file.published)).collect()
}

#[test]
fn replacement_blocks_are_swapped_in_and_old_ones_become_garbage() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let old = shard.blocks(file);
    let placed = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[4, 1]))));
    assert!(!placed.under_spread);
    assert_eq!(placed.blocks.iter().map(|block| block.index).collect::<Vec<_>>(), [4, 1]);
    for (placed, index) in placed.blocks.iter().zip([4, 1]) {
        assert_eq!((placed.crc, placed.size), (old[index].crc, 250));
        assert!(!services(&old).contains(&placed.block_service), "it goes to one of the two others");
    }
    shard.verify();
    assert_eq!(shard.blocks(file), old, "nothing has changed yet");
    assert_eq!(shard.garbage(), []);
    let before = shard.stat(file);

    let first = swap(&placed);
    let again = swap(&placed);
    shard.ok(first);
    shard.verify();
    assert_eq!(shard.stat(file), before);
    let new = shard.blocks(file);
    for index in 0..6 {
        let replaced = [4, 1].contains(&index);
        assert_eq!(new[index].block != old[index].block, replaced);
        assert_eq!((new[index].crc, &new[index].cell_crcs), (old[index].crc, &old[index].cell_crcs));
    }
    assert_eq!(on_service(&shard, old[4].block_service), []);
    assert_eq!(on_service(&shard, placed.blocks[0].block_service), [(file, 1, true)]);
    let garbage: Vec<_> = shard.garbage().iter().map(|block| block.block).collect();
    assert_eq!(garbage, [old[4].block, old[1].block]);
    // The swap cannot be applied twice.
    assert_eq!(shard.refused(again), ShardError::Expired);
}

/// A disk is not empty while a pending file may still get blocks there.
#[test]
fn service_listing_includes_blocks_being_written() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let placed = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[4]))));
    let service = placed.blocks[0].block_service;
    assert_eq!(on_service(&shard, service), [(placed.file, 1, false)]);
    let mut all = Vec::new();
    for n in 0..20 {
        let writing = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, n, 4, 2)))));
        let has = writing.blocks.iter().any(|block| block.block_service == service);
        if n % 2 == 0 {
            let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&writing.blocks) });
            shard.ok(publish(&writing, certify, &format!("f{n}"), 1000, n));
        }
        if has {
            all.push((writing.file, 1, n % 2 == 0));
        }
    }
    all.push((placed.file, 1, false));
    all.sort_unstable();
    assert_eq!(on_service(&shard, service), all);
    for limit in 1..5 {
        let mut paged = Vec::new();
        let mut after_file = 0;
        let mut more = true;
        while more {
            let list =
                pb::ListServiceFiles { block_service: service, after_file, limit, with_reserved: false };
            let Reply::ListServiceFiles(page) = shard.read(Read::ListServiceFiles(list)) else { panic!() };
            assert!(page.files.len() <= limit as usize);
            paged.extend(page.files.iter().map(|file| (file.file, file.blocks, file.published)));
            (after_file, more) = (page.files.last().unwrap().file, page.more);
        }
        assert_eq!(paged, all, "in pages of {limit}");
    }
    // Once the writer is gone, its blocks are garbage and are no longer listed.
    shard.ok(Op::AbandonEden(pb::AbandonEden { file: placed.file, cookie: placed.cookie }));
    assert!(on_service(&shard, service).iter().all(|&(file, ..)| file != placed.file));
}

#[test]
fn only_proven_copies_are_swapped_in() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let placed = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0, 5]))));
    let good =
        pb::SwapBlocks { eden: placed.file, cookie: placed.cookie, proofs: Shard::proofs(&placed.blocks) };
    let mut cases = vec![good.clone(), good.clone(), good.clone()];
    cases[0].proofs.pop();
    cases[1].proofs.swap(0, 1);
    cases[2].proofs[1] = vec![0; 16].into();
    for case in cases {
        assert_eq!(shard.refused(Op::SwapBlocks(case)), ShardError::BadProof);
    }
    let stranger = pb::SwapBlocks { cookie: placed.cookie + 1, ..good.clone() };
    assert_eq!(shard.refused(Op::SwapBlocks(stranger)), ShardError::NotWriter);
    // A command that no leader has verified.
    let op = pb::ChosenOp {
        op: Some(pb::WriteOp { op: Some(Op::SwapBlocks(good.clone())) }),
        ..Default::default()
    };
    let results = shard.apply(&pb::ShardCommand { ops: vec![op], by: String::new(), reach: None, date: 0 });
    assert_eq!(answer(&results[0]), Err(ShardError::BadProof));
    // A swap without the secret is refused too.
    let unauthorized = shard.prepare(vec![Op::SwapBlocks(good.clone())], false).unwrap_err();
    assert_eq!(code(&unauthorized), ShardError::Unauthorized);
    shard.ok(Op::SwapBlocks(good));
    shard.verify();
}

#[test]
fn a_span_changed_by_another_swap_is_left_alone() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let one = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[2]))));
    let other = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[2]))));
    let outdated = place(&shard, file, &[2]);
    shard.ok(swap(&one));
    assert_eq!(shard.refused(swap(&other)), ShardError::Changed);
    assert_eq!(shard.refused(Op::PlaceReplacements(outdated)), ShardError::Changed);
    shard.ok(Op::AbandonEden(pb::AbandonEden { file: other.file, cookie: other.cookie }));
    // The second swap's copy is garbage too.
    assert!(shard.garbage().iter().any(|block| block.block == other.blocks[0].block));
    shard.verify();
}

/// SH-19: two swaps of one span are prepared concurrently, and both choose the same service.
#[test]
fn concurrent_swaps_never_colocate_blocks() {
    let mut shard = Shard::with(cluster(7));
    let file = shard.put_blocks("f", 1000);
    let one = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0]))));
    let other = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[1]))));
    assert_eq!(one.blocks[0].block_service, other.blocks[0].block_service, "there is only one left");
    shard.ok(swap(&one));
    assert_eq!(shard.refused(swap(&other)), ShardError::Changed);
    shard.verify();
}

/// The cluster has six disks, one of which has a damaged block.
#[test]
fn damaged_block_is_rewritten_in_place_without_spare_disk() {
    let mut shard = Shard::with(cluster(6));
    let file = shard.put_blocks("f", 1000);
    let old = shard.blocks(file);
    let op = place(&shard, file, &[3]);
    let avoiding = pb::PlaceReplacements { avoid: vec![old[3].block_service], ..op.clone() };
    assert_eq!(shard.refused(Op::PlaceReplacements(avoiding)), ShardError::NoBlockServices);
    let placed = eden(shard.ok(Op::PlaceReplacements(op)));
    assert_eq!(placed.blocks[0].block_service, old[3].block_service);
    shard.ok(swap(&placed));
    assert_ne!(shard.blocks(file)[3].block, old[3].block);
    assert_eq!(shard.garbage()[0].block, old[3].block);
    shard.verify();
}

#[test]
fn replacement_blocks_respect_allow_and_avoid_lists() {
    let mut shard = Shard::with(cluster(12));
    let file = shard.put_blocks("f", 1000);
    let unused: Vec<u64> =
        (1..=12).filter(|service| !services(&shard.blocks(file)).contains(service)).collect();
    let only = pb::PlaceReplacements { only: vec![unused[2]], ..place(&shard, file, &[0]) };
    let placed = eden(shard.ok(Op::PlaceReplacements(only)));
    assert_eq!(placed.blocks[0].block_service, unused[2]);
    let avoid = pb::PlaceReplacements { avoid: unused[1..].to_vec(), ..place(&shard, file, &[0]) };
    let placed = eden(shard.ok(Op::PlaceReplacements(avoid)));
    assert_eq!(placed.blocks[0].block_service, unused[0]);
}

/// A block that is moved to rebalance disks must not reduce the span's tolerance to failure domain losses.
#[test]
fn optional_move_does_not_reduce_domain_spread() {
    let by_two = |info: &mut pb::BlockServiceInfo| info.failure_domain = format!("domain {}", info.id / 2);
    let mut shard = Shard::with(cluster_with(20, by_two));
    let file = shard.put_blocks("f", 1000);
    let held = services(&shard.blocks(file));
    let domains: Vec<u64> = held.iter().map(|id| id / 2).collect();
    let unused: Vec<u64> = (1..=20).filter(|id| !held.contains(id)).collect();
    let (shared, free): (Vec<u64>, Vec<u64>) =
        unused.into_iter().partition(|id| domains[1..].contains(&(id / 2)));
    assert!(!shared.is_empty() && !free.is_empty());
    let moved = |only: &[u64]| pb::PlaceReplacements { only: only.to_vec(), ..place(&shard, file, &[0]) };
    let crowd = moved(&shared);
    let both = moved(&[&shared[..], &free[..1]].concat());
    assert_eq!(shard.refused(Op::PlaceReplacements(crowd)), ShardError::NoBlockServices);
    let placed = eden(shard.ok(Op::PlaceReplacements(both)));
    assert_eq!(placed.blocks[0].block_service, free[0]);
    // A block that already shares its domain may move to another shared domain.
    shard.cluster = cluster_with(20, |info| info.failure_domain = "all".to_owned());
    let placed = eden(shard.ok(Op::PlaceReplacements(pb::PlaceReplacements {
        only: shared[..1].to_vec(),
        ..place(&shard, file, &[0])
    })));
    assert_eq!(placed.blocks[0].block_service, shared[0]);
    // A lost block goes wherever there is free space.
    shard.cluster = cluster_with(20, |info| {
        by_two(info);
        info.read_only = !shared.contains(&info.id);
    });
    assert!(eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0])))).under_spread);
}

#[test]
fn writer_is_told_when_span_is_under_spread() {
    let mut shard = Shard::default();
    let placed = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    assert!(!placed.under_spread);
    // Five domains for six blocks.
    shard.cluster = cluster_with(9, |info| info.failure_domain = format!("domain {}", info.id % 5));
    let placed = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    assert!(placed.under_spread);
    let file = shard.put_blocks("f", 1000);
    let placed = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0]))));
    assert!(placed.under_spread);
}

#[test]
fn invalid_replacements_are_refused() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let inline = shard.put(ROOT, "inline", b"x");
    let good = place(&shard, file, &[0, 1]);
    for (indexes, blocks) in [
        (vec![], vec![]),
        (vec![0, 0], good.blocks.clone()),
        (vec![0], good.blocks.clone()),
        (vec![0, 1], vec![]),
    ] {
        let op = pb::PlaceReplacements { indexes, blocks, ..good.clone() };
        assert_eq!(shard.refused(Op::PlaceReplacements(op)), ShardError::Malformed);
    }
    for changed in [
        pb::PlaceReplacements { indexes: vec![0, 6], ..good.clone() },
        pb::PlaceReplacements { indexes: vec![1, 0], ..good.clone() },
        pb::PlaceReplacements { offset: 1, ..good.clone() },
        pb::PlaceReplacements { file: inline, ..good.clone() },
    ] {
        assert_eq!(shard.refused(Op::PlaceReplacements(changed)), ShardError::Changed);
    }
    let nobody = pb::PlaceReplacements { file: file + 100, ..good.clone() };
    assert_eq!(shard.refused(Op::PlaceReplacements(nobody)), ShardError::NotFound);
    let placed = eden(shard.ok(Op::PlaceReplacements(good)));
    // An eden file with block copies is not a normal file and can never be published.
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&placed.blocks) });
    let file = placed.file;
    let cookie = placed.cookie;
    for op in [
        publish(&placed, certify.clone(), "copies", 1000, 77),
        Op::ExtendEden(pb::ExtendEden {
            file,
            cookie,
            certify: certify.clone(),
            span: None,
            ..Default::default()
        }),
        Op::ExtendEden(pb::ExtendEden {
            file,
            cookie,
            certify: None,
            span: Some(zeros_span(0, 5)),
            ..Default::default()
        }),
        Op::ReplaceBlocks(pb::ReplaceBlocks {
            file,
            cookie,
            indexes: vec![0],
            avoid: vec![],
            may_narrow: false,
        }),
        swap_contents(inline, &placed, certify),
    ] {
        assert_ne!(shard.refused(op), ShardError::Expired);
    }
    // Conversely, a normal pending file holds no copies.
    let writing = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 1, 4, 2)))));
    assert_eq!(shard.refused(swap(&writing)), ShardError::BadSpan);
    shard.verify();
}

#[test]
fn swaps_into_purged_file_are_refused() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let placed = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0]))));
    let contents = eden(shard.ok(start(file, Some(blocks_span(0, 1000, 77, 1, 2)))));
    shard.ok(unlink(ROOT, "f"));
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    let purge = pb::Purge {
        directory: ROOT,
        name: dead.name.clone(),
        died_at: dead.died_at,
        target: dead.target,
        owned: true,
        removal: None,
    };
    shard.ok(Op::Purge(purge));
    assert_eq!(shard.refused(swap(&placed)), ShardError::NotFound);
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&contents.blocks) });
    assert_eq!(shard.refused(swap_contents(file, &contents, certify)), ShardError::NotFound);
    assert_eq!(shard.refused(start(file, None)), ShardError::NotFound);
    // After the deadline, the copies are garbage like the rest of the file.
    assert_eq!(shard.garbage().len(), 6);
    shard.now += limits::EDEN_DEADLINE.as_nanos() as u64;
    assert_eq!(shard.refused(swap(&placed)), ShardError::Expired);
    shard.ok(Op::ExpireEden(pb::ExpireEden { limit: 10 }));
    assert_eq!(shard.garbage().len(), 6 + 1 + 3);
    shard.verify();
}

#[test]
fn swapping_contents_replaces_blocks_and_keeps_attributes() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let before = shard.stat(file);
    let old = shard.blocks(file);
    shard.ok(Op::RecordScrub(pb::RecordScrub { files: vec![file] }));
    // The request names the file instead of a directory on its shard.
    let new = eden(shard.ok(start(file, Some(blocks_span(0, 1000, 77, 1, 2)))));
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&new.blocks) });
    shard.ok(swap_contents(file, &new, certify.clone()));
    shard.verify();
    assert_eq!(shard.stat(file), before);
    assert_eq!(shard.blocks(file).len(), 3);
    for block in &new.blocks {
        assert!(on_service(&shard, block.block_service).contains(&(file, 1, true)));
    }
    let mut garbage: Vec<_> = shard.garbage().iter().map(|block| block.block).collect();
    garbage.sort_unstable();
    assert_eq!(garbage, old.iter().map(|block| block.block).collect::<Vec<_>>());
    let Reply::ListFiles(files) = shard.read(Read::ListFiles(pb::ListFiles::default())) else { panic!() };
    assert_eq!(files.files[0].scrubbed_at, 0, "nobody has looked at the new blocks");
    assert_eq!(shard.refused(swap_contents(file, &new, certify)), ShardError::Expired);
}

#[test]
fn contents_of_every_kind_are_swapped() {
    let mut shard = Shard::default();
    let bytes = [&b"hello, world"[..], &[0; 10]].concat();
    let file = shard.put(ROOT, "f", &bytes);
    let attributes = shard.stat(file);
    let two = eden(shard.ok(start(file, Some(inline_span(0, b"hello, world")))));
    shard.ok(Op::ExtendEden(pb::ExtendEden {
        file: two.file,
        cookie: two.cookie,
        certify: None,
        span: Some(zeros_span(12, 10)),
        ..Default::default()
    }));
    shard.ok(swap_contents(file, &two, None));
    shard.verify();
    assert_eq!(shard.spans(file).len(), 2);
    let one = eden(shard.ok(start(file, Some(blocks_span(0, 22, crc(&bytes), 1, 2)))));
    assert_eq!(shard.refused(swap_contents(file, &one, None)), ShardError::BadSpan, "it is in progress");
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&one.blocks) });
    let forged = certify.clone().map(|mut certify| {
        certify.proofs[2] = vec![1; 16].into();
        certify
    });
    assert_eq!(shard.refused(swap_contents(file, &one, forged)), ShardError::BadProof);
    shard.ok(swap_contents(file, &one, certify));
    shard.verify();
    assert_eq!(shard.blocks(file).len(), 3);
    assert_eq!(shard.stat(file), attributes);
    let other = eden(shard.ok(start(file, Some(inline_span(0, b"something of 22 bytes.")))));
    assert_eq!(shard.refused(swap_contents(file, &other, None)), ShardError::BadSpan, "another CRC");
    let empty = eden(shard.ok(start(file, None)));
    assert_eq!(shard.refused(swap_contents(file, &empty, None)), ShardError::BadSpan);
    let nothing = shard.put(ROOT, "empty", b"");
    shard.ok(swap_contents(nothing, &empty, None));
    assert_eq!(shard.refused(swap_contents(ROOT, &other, None)), ShardError::Malformed);
    shard.verify();
}

#[test]
fn too_many_spans_are_not_swapped() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1500);
    let long = eden(shard.ok(start(file, None)));
    for at in 0..1025 {
        let span = Some(zeros_span(at, 1));
        shard.ok(Op::ExtendEden(pb::ExtendEden {
            file: long.file,
            cookie: long.cookie,
            certify: None,
            span,
            ..Default::default()
        }));
    }
    let crc = crc(&[0; 1025]);
    shard.ok(publish(&long, None, "long", 1025, crc));
    let short = eden(shard.ok(start(file, Some(zeros_span(0, 1025)))));
    assert_eq!(shard.refused(swap_contents(long.file, &short, None)), ShardError::TooLarge);
}

/// A block swap happens between placing and swapping the contents. The new contents still win.
#[test]
fn content_swap_wins_over_concurrent_block_swaps() {
    let mut shard = Shard::with(cluster(12));
    let file = shard.put_blocks("f", 1000);
    let copies = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0]))));
    let late = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[1]))));
    let new = eden(shard.ok(start(file, Some(blocks_span(0, 1000, 77, 4, 2)))));
    shard.ok(swap(&copies));
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&new.blocks) });
    shard.ok(swap_contents(file, &new, certify));
    assert_eq!(shard.refused(swap(&late)), ShardError::Changed);
    shard.verify();
}

#[test]
fn scrubs_are_recorded() {
    let mut shard = Shard::default();
    let one = shard.put(ROOT, "a", b"1");
    let other = shard.put(ROOT, "b", b"22");
    shard.ok(Op::PutSmall(pb::PutSmall {
        directory: ROOT,
        name: "link".into(),
        bytes: "a".into(),
        symlink: true,
        ..Default::default()
    }));
    let (time, done) = shard.one(Op::RecordScrub(pb::RecordScrub { files: vec![other, other + 9] }));
    done.unwrap();
    let list = |after_file, limit| match shard.read(Read::ListFiles(pb::ListFiles {
        after_file,
        limit,
        uncopied_since: None,
    })) {
        Reply::ListFiles(reply) => (
            reply.files.iter().map(|f| (f.file, f.size, Time(f.scrubbed_at))).collect::<Vec<_>>(),
            reply.more,
        ),
        other => panic!("{other:?}"),
    };
    assert_eq!(list(0, 1), (vec![(one, 1, Time(0))], true));
    assert_eq!(list(one, 1), (vec![(other, 2, time)], false));
    let elsewhere = Op::RecordScrub(pb::RecordScrub { files: vec![one, 0x2040_0000_0000_0001] });
    assert_eq!(shard.refused(elsewhere), ShardError::Malformed);
    shard.verify();
}

#[test]
fn backup_lists_files_of_shard_raised_late() {
    let mut shard = Shard::default();
    let began = shard.now;
    let file = shard.put_blocks("f", 1000);
    let listed = |shard: &Shard, since| {
        let op = pb::ListFiles { after_file: 0, limit: 0, uncopied_since: Some(since) };
        let Reply::ListFiles(reply) = shard.read(Read::ListFiles(op)) else { panic!("another reply") };
        reply.files.iter().map(|listed| listed.file).collect::<Vec<_>>()
    };
    assert_eq!(listed(&shard, began), [file]);
    shard.raise();
    assert_eq!(listed(&shard, began), [file]);
    assert!(listed(&shard, u64::MAX).is_empty());
}

#[test]
fn open_many_returns_result_per_inode() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let small = shard.put(ROOT, "small", b"x");
    let inodes = vec![small, ROOT, 0, file + 7, file];
    let open = |inodes| match shard.read(Read::OpenMany(pb::OpenMany { inodes })) {
        Reply::OpenMany(reply) => reply.inodes,
        other => panic!("{other:?}"),
    };
    let opened = open(inodes);
    let codes: Vec<_> = opened.iter().map(|opened| opened.error.as_ref().map(code)).collect();
    let malformed = Some(ShardError::Malformed);
    let missing = Some(ShardError::NotFound);
    assert_eq!(codes, [None, None, malformed, missing, None]);
    assert_eq!(opened[0].attributes, shard.stat(small));
    assert_eq!(&opened[0].spans[0].inline[..], b"x");
    assert!(opened[1].spans.is_empty() && opened[1].all_spans);
    assert_eq!((&opened[4].spans, opened[4].all_spans), (&shard.spans(file), true));
    assert!(open(vec![]).is_empty());
    // The reply has no more inodes than fit in a message, and at least one.
    let many = open(vec![file; 100_000]);
    assert!((1..=limits::PAGE_ENTRIES_MAX as usize).contains(&many.len()));
}

#[test]
fn files_are_found_by_their_block_service() {
    let mut shard = Shard::default();
    let files: Vec<u64> = (0..3).map(|n| shard.put_blocks(&format!("f{n}"), 1000)).collect();
    let mut found = Vec::new();
    for block_service in 1..=8 {
        let mut after_file = 0;
        loop {
            let list = pb::ListServiceFiles { block_service, after_file, limit: 1, with_reserved: false };
            let Reply::ListServiceFiles(page) = shard.read(Read::ListServiceFiles(list)) else { panic!() };
            found.extend(page.files.iter().map(|file| (file.file, block_service)));
            assert!(page.files.iter().all(|file| file.published && file.blocks == 1));
            if !page.more {
                break;
            }
            after_file = page.files[0].file;
        }
    }
    found.sort_unstable();
    let mut expected: Vec<(u64, u64)> = Vec::new();
    for file in files {
        expected.extend(services(&shard.blocks(file)).iter().map(|service| (file, *service)));
    }
    expected.sort_unstable();
    assert_eq!(found, expected);
}

#[test]
fn lost_services_get_no_replacements() {
    let mut shard = Shard::default();
    let file = shard.put_blocks("f", 1000);
    let lost = shard.blocks(file)[0].block_service;
    shard.cluster = cluster_with(8, |info| info.flags = if info.id == lost { flags::LOST } else { 0 });
    let placed = eden(shard.ok(Op::PlaceReplacements(place(&shard, file, &[0]))));
    assert_ne!(placed.blocks[0].block_service, lost);
    shard.ok(swap(&placed));
    assert!(!services(&shard.blocks(file)).contains(&lost));
    shard.verify();
}

/// Returns the spans of a pending file as a drain sees them, including the span in progress.
fn in_writing(shard: &Shard, file: u64) -> Vec<pb::Span> {
    let op =
        Read::GetSpans(pb::GetSpans { file, offset: 0, limit: 0, in_writing: true, knows_pieces: false });
    assert!(op.needs().secret, "nobody else sees half a file");
    match shard.read(op) {
        Reply::GetSpans(reply) => reply.spans,
        other => panic!("{other:?}"),
    }
}

fn move_block(shard: &mut Shard, file: u64, span: &pb::Span, index: u32) -> (u64, u64) {
    let block = &span.blocks.as_ref().unwrap().blocks[index as usize];
    let placed = eden(shard.ok(Op::PlaceReplacements(pb::PlaceReplacements {
        file,
        offset: span.offset,
        indexes: vec![index],
        blocks: vec![block.block],
        ..Default::default()
    })));
    shard.ok(swap(&placed));
    shard.verify();
    (block.block, placed.blocks[0].block)
}

#[test]
fn drain_is_transparent_to_active_writer() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 5, 4, 2)))));
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&file.blocks) });
    let span = Some(blocks_span(1000, 1000, 6, 4, 2));
    let extend = pb::ExtendEden { file: file.file, cookie: file.cookie, certify, span, ..Default::default() };
    let second = eden(shard.ok(Op::ExtendEden(extend)));
    let spans = in_writing(&shard, file.file);
    assert_eq!(spans.iter().map(|span| span.offset).collect::<Vec<_>>(), [0, 1000]);
    let (old, new) = move_block(&mut shard, file.file, &spans[0], 2);
    // Move a block of the span in progress. Its writer has, or will have, the proof for the old block.
    let (pending_old, pending_new) = move_block(&mut shard, file.file, &spans[1], 3);
    let garbage: Vec<_> = shard.garbage().iter().map(|block| block.block).collect();
    assert_eq!(garbage, [old, pending_old]);

    let mut proofs = Shard::proofs(&second.blocks);
    proofs[0] = vec![0; 16].into();
    let certify = |proofs| Some(pb::CertifySpan { offset: 1000, proofs });
    let mut crc = crc32fast::Hasher::new_with_initial(5);
    crc.combine(&crc32fast::Hasher::new_with_initial_len(6, 1000));
    let crc = crc.finalize();
    let without_proof = publish(&file, certify(proofs), "f", 2000, crc);
    assert_eq!(shard.refused(without_proof), ShardError::BadProof, "the others need theirs");
    shard.ok(publish(&file, certify(Shard::proofs(&second.blocks)), "f", 2000, crc));
    shard.verify();
    let spans = shard.spans(file.file);
    let block = |span: usize, index: usize| spans[span].blocks.as_ref().unwrap().blocks[index].block;
    assert_eq!((block(0, 2), block(1, 3)), (new, pending_new));
}

/// The leader has verified the proofs of the writer, and the block is moved before they are applied.
#[test]
fn moving_a_block_does_not_invalidate_an_already_verified_write_proof() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 5, 4, 2)))));
    let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&file.blocks) });
    let verified = shard.prepare(vec![publish(&file, certify, "f", 1000, 5)], false).unwrap();
    let span = in_writing(&shard, file.file).remove(0);
    let (_, new) = move_block(&mut shard, file.file, &span, 0);
    assert!(answer(&shard.apply(&verified)[0]).is_ok());
    shard.verify();
    assert_eq!(shard.blocks(file.file)[0].block, new);
}

#[test]
fn moved_block_replaced_by_its_writer_needs_new_proof() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 5, 4, 2)))));
    let span = in_writing(&shard, file.file).remove(0);
    move_block(&mut shard, file.file, &span, 4);
    let replace = pb::ReplaceBlocks {
        file: file.file,
        cookie: file.cookie,
        indexes: vec![4],
        avoid: vec![],
        may_narrow: false,
    };
    let placed = eden(shard.ok(Op::ReplaceBlocks(replace)));
    let mut proofs = Shard::proofs(&file.blocks);
    let certify = |proofs: &Vec<bytes::Bytes>| Some(pb::CertifySpan { offset: 0, proofs: proofs.clone() });
    assert_eq!(shard.refused(publish(&file, certify(&proofs), "f", 1000, 5)), ShardError::BadProof);
    proofs[4] = Shard::proofs(&placed.blocks).remove(0);
    shard.ok(publish(&file, certify(&proofs), "f", 1000, 5));
    shard.verify();
}

#[test]
fn blocks_of_expired_file_are_not_moved() {
    let mut shard = Shard::default();
    let file = eden(shard.ok(start(ROOT, Some(blocks_span(0, 1000, 5, 4, 2)))));
    let span = in_writing(&shard, file.file).remove(0);
    let placing = pb::PlaceReplacements {
        file: file.file,
        offset: 0,
        indexes: vec![0],
        blocks: vec![span.blocks.as_ref().unwrap().blocks[0].block],
        ..Default::default()
    };
    let placed = eden(shard.ok(Op::PlaceReplacements(placing.clone())));
    shard.ok(Op::AbandonEden(pb::AbandonEden { file: file.file, cookie: file.cookie }));
    assert_eq!(shard.refused(swap(&placed)), ShardError::NotFound);
    assert_eq!(shard.refused(Op::PlaceReplacements(placing)), ShardError::NotFound);
    shard.verify();
}
