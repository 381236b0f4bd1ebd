//! Tests that the span counts by shape match the actual spans, whatever happens to files, disks and the level
//! (SH-24, SH-25).

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, pb, spread};
use eggs_shard_core::schema::{self, Subject};
use eggs_shard_core::{Cluster, shapes};
use proptest::prelude::*;

use crate::support::*;

/// Builds a cluster whose disks, numbered from 1, are in these domains.
fn cluster_in(domains: &[u8]) -> Cluster {
    cluster_with(domains.len() as u64, |disk| disk.failure_domain = domains[disk.id as usize - 1].to_string())
}

fn report(shard: &Shard) -> Option<pb::SpanCounts> {
    shapes::report(&shard.table, &shard.cluster).unwrap()
}

/// Applies the leader's next command, if it has one.
fn step(shard: &mut Shard) -> bool {
    let due = shapes::due(&shard.table, &shard.cluster).unwrap();
    due.is_some_and(|command| answer(&shard.apply(&command)[0]).is_ok())
}

/// Writes a pending file with `spans` spans of 1000 bytes. The last span is still in progress.
fn write(
    shard: &mut Shard,
    spans: u64,
    (data, parity): (u32, u32),
) -> (pb::EdenReply, Option<pb::CertifySpan>) {
    let mut file = eden(shard.ok(start(ROOT, None)));
    let mut certify = None;
    for offset in (0..spans).map(|n| 1000 * n) {
        let span = Some(blocks_span(offset, 1000, crc(&[0; 1000]), data, parity));
        file = eden(shard.ok(Op::ExtendEden(pb::ExtendEden {
            file: file.file,
            cookie: file.cookie,
            certify,
            span,
            ..Default::default()
        })));
        certify = Some(pb::CertifySpan { offset, proofs: Shard::proofs(&file.blocks) });
    }
    (file, certify)
}

fn put(shard: &mut Shard, spans: u64, layout: (u32, u32)) -> u64 {
    let (file, certify) = write(shard, spans, layout);
    shard.ok(publish(
        &file,
        certify,
        &file.file.to_string(),
        1000 * spans,
        crc(&vec![0; 1000 * spans as usize]),
    ));
    file.file
}

fn purge(shard: &mut Shard, file: u64) {
    shard.ok(unlink(ROOT, &file.to_string()));
    let pb::Entry { name, died_at, target, .. } =
        shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal: None }));
}

fn move_block(shard: &mut Shard, file: u64) {
    let get = pb::GetSpans { file, in_writing: true, ..Default::default() };
    let Reply::GetSpans(got) = shard.read(Read::GetSpans(get)) else { panic!() };
    let blocks = vec![got.spans[0].blocks.as_ref().unwrap().blocks[0].block];
    let place = pb::PlaceReplacements { file, indexes: vec![0], blocks, ..Default::default() };
    let placed = eden(shard.ok(Op::PlaceReplacements(place)));
    let proofs = Shard::proofs(&placed.blocks);
    shard.ok(Op::SwapBlocks(pb::SwapBlocks { eden: placed.file, cookie: placed.cookie, proofs }));
}

fn listed(shard: &Shard, shape: &pb::Shape) -> Vec<u64> {
    let mut files = Vec::new();
    loop {
        let after_file = files.last().copied().unwrap_or(0);
        let list = pb::ListUnderSpread { shape: Some(shape.clone()), after_file, limit: 2 };
        let Reply::ListUnderSpread(page) = shard.read(Read::ListUnderSpread(list)) else { panic!() };
        files.extend(page.files);
        if !page.more {
            return files;
        }
    }
}

/// Checks that the reported counts, if there are any, match the spans of the files.
fn assert_counts_match(shard: &Shard, files: &[u64], domains: &[u8]) {
    let Some(counts) = report(shard) else { return };
    let (mut all, mut needed) = (Vec::new(), BTreeMap::<u64, BTreeSet<u64>>::new());
    for &file in files {
        for span in shard.spans(file) {
            let domain = |disk: u64| Some(spread::domain_id(&domains[disk as usize - 1].to_string()));
            let (shape, domains) = spread::shape(&span, domain).unwrap();
            for domain in domains {
                needed.entry(domain).or_default().insert(file);
            }
            all.push((shape, file));
        }
    }
    let needed =
        needed.into_iter().map(|(domain, files)| pb::DomainFiles { domain, files: files.len() as u64 });
    assert_eq!(counts.needed, needed.collect::<Vec<_>>());
    assert_eq!(counts.shapes.iter().map(|count| count.spans).sum::<u64>(), all.len() as u64);
    for count in counts.shapes {
        let shape = count.shape.unwrap();
        let mut files: Vec<u64> =
            all.iter().filter(|(its, _)| *its == shape).map(|(_, file)| *file).collect();
        assert_eq!(count.spans, files.len() as u64, "{shape:?}");
        files.dedup();
        files.retain(|_| shape.is_under_spread());
        assert_eq!((count.files, listed(shard, &shape)), (files.len() as u64, files), "{shape:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "in the full suite"]
    fn span_placement_counts_are_correct_or_not_reported(
        mut domains in prop::collection::vec(0u8..4, 8),
        raised_at in 0usize..12,
        events in prop::collection::vec((0u8..12, any::<u8>()), 12..40),
    ) {
        let mut shard = Shard::at_level(LEVEL_PAST);
        let (mut files, mut open): (Vec<u64>, Vec<pb::EdenReply>) = Default::default();
        let in_use = |files: &[u64], open: &[pb::EdenReply]| -> Vec<u64> {
            open.iter().map(|eden| &eden.file).chain(files).collect::<BTreeSet<_>>().into_iter().copied().collect()
        };
        for (n, (event, choice)) in events.into_iter().enumerate() {
            if n == raised_at {
                shard.raise();
            }
            let layout = [(4, 2), (1, 2), (2, 0), (2, 1)][usize::from(choice % 4)];
            let file = files.get(usize::from(choice) % files.len().max(1)).copied();
            if event == 0 {
                domains[usize::from(choice % 8)] = choice / 64;
            }
            if event == 1 {
                domains.push(choice / 64);
            }
            shard.cluster = cluster_in(&domains);
            match (event, file) {
                // Some files are so long that a counting step ends in the middle of them.
                (2..5, _) => files.push(put(&mut shard, if choice > 215 { 130 } else { 1 + u64::from(choice % 3) }, layout)),
                (5, _) => {
                    let (eden, certify) = write(&mut shard, 2, layout);
                    move_block(&mut shard, eden.file);
                    let file = eden.file;
                    let cookie = eden.cookie;
                    let early = Op::CertifyEarly(pb::CertifyEarly { file, cookie, certify: certify.clone() });
                    prop_assert_eq!(shard.one(early.clone()).1.is_ok(), n >= raised_at);
                    shard.ok(Op::ExtendEden(pb::ExtendEden { file, cookie, certify, span: None, ..Default::default() }));
                    prop_assert_eq!(shard.one(early).1.is_ok(), n >= raised_at, "when it comes late");
                    open.push(eden);
                }
                (9, _) if !open.is_empty() => {
                    let pb::EdenReply { file, cookie, .. } = open.remove(0);
                    shard.ok(Op::AbandonEden(pb::AbandonEden { file, cookie }));
                }
                (6, Some(file)) => move_block(&mut shard, file),
                (7, Some(file)) => {
                    purge(&mut shard, file);
                    files.retain(|&other| other != file);
                }
                (8, Some(file)) => {
                    let spans = shard.spans(file).len() as u64;
                    let (new, certify) = write(&mut shard, spans, layout);
                    shard.ok(Op::SwapContents(pb::SwapContents { file, eden: new.file, cookie: new.cookie, certify }));
                }
                _ => drop(step(&mut shard)),
            }
            assert_counts_match(&shard, &in_use(&files, &open), &domains);
        }
        shard.verify();
        prop_assert!((0..100).any(|_| !step(&mut shard)), "counting ends");
        prop_assert!(report(&shard).is_some());
        assert_counts_match(&shard, &in_use(&files, &open), &domains);
        shard.verify();
    }
}

#[test]
fn early_certification_after_next_span_is_harmless() {
    let mut shard = Shard::raised();
    let (pb::EdenReply { file, cookie, .. }, certify) = write(&mut shard, 1, (4, 2));
    let early = Op::CertifyEarly(pb::CertifyEarly { file, cookie, certify: certify.clone() });
    let span = Some(blocks_span(1000, 1000, crc(&[0; 1000]), 4, 2));
    let next =
        eden(shard.ok(Op::ExtendEden(pb::ExtendEden { file, cookie, certify, span, ..Default::default() })));
    assert_eq!(shard.refused(early), ShardError::BadSpan);
    let certify = Some(pb::CertifySpan { offset: 1000, proofs: Shard::proofs(&next.blocks) });
    shard.ok(publish(&next, certify, "file", 2000, crc(&[0; 2000])));
    shard.verify();
}

#[test]
fn span_counts_stay_correct_when_files_change_during_a_recount() {
    let mut shard = Shard::at_level(LEVEL_PAST);
    let domains = [0, 0, 0, 0, 1, 1, 1, 1];
    shard.cluster = cluster_in(&domains);
    let mut files: Vec<u64> = (0..600).map(|_| put(&mut shard, 1, (4, 2))).collect();
    assert!(!step(&mut shard) && report(&shard).is_none(), "below level 3");
    assert!(shard.rows().iter().all(|(key, _)| !b"NUW".contains(&key[0])));
    shard.raise();
    // The second time, old rows are deleted first.
    for domains in [domains, [0, 0, 1, 1, 1, 2, 2, 2]] {
        shard.cluster = cluster_in(&domains);
        let mut steps = 0;
        while report(&shard).is_none() {
            purge(&mut shard, files.remove(0));
            purge(&mut shard, files.pop().unwrap());
            files.push(put(&mut shard, 1, (4, 2)));
            for file in [files[0], files[files.len() - 2]] {
                move_block(&mut shard, file);
            }
            assert!(step(&mut shard));
            steps += 1;
        }
        assert!(steps > 3, "{steps}");
        assert_counts_match(&shard, &files, &domains);
        shard.verify();
    }
}

#[test]
fn new_disks_and_older_maps_trigger_no_recount() {
    let mut shard = Shard::raised();
    let mut files = vec![put(&mut shard, 1, (4, 2))];
    for disks in [9, 14, 8, 14] {
        shard.cluster = cluster(disks);
        files.push(put(&mut shard, 1, (4, 2)));
        assert!(report(&shard).is_some() && !step(&mut shard), "with {disks} disks");
    }
    assert_eq!(shard.refused(Op::CountSpans(pb::CountSpans {})), ShardError::Unauthorized);
}

#[test]
fn fsck_finds_wrong_counts() {
    let sample = || {
        let mut shard = Shard::raised();
        shard.cluster = cluster_in(&[0, 0, 0, 1, 1, 1]);
        let files = [0; 2].map(|_| put(&mut shard, 1, (4, 2)));
        shard.verify();
        (shard, InodeId(files[0]))
    };
    let (shard, file) = sample();
    let subject = Subject::Shape(report(&shard).unwrap().shapes[0].shape.clone().unwrap());
    let row = |spans, files| Some(prost::Message::encode_to_vec(&pb::SpanCountRow { spans, files }));
    for (key, value) in [
        (schema::count_key(&subject), None),
        (schema::count_key(&subject), row(2, 3)),
        (schema::listed_key(&subject, file), None),
        (schema::listed_key(&subject, file), row(2, 0)),
        (schema::listed_key(&Subject::Domain(7), file), row(1, 0)),
        (schema::DOMAINS_KEY.to_vec(), None),
    ] {
        let (mut shard, _) = sample();
        let mut tx = eggs_machine::Tx::new(&shard.table, shard.hash);
        match value {
            Some(value) => tx.put(key.clone(), value).unwrap(),
            None => tx.delete(key.clone()).unwrap(),
        }
        let (batch, _) = tx.finish();
        shard.table.apply(batch);
        let findings = shard.findings();
        assert!(
            !findings.is_empty() && findings.iter().all(|found| found.starts_with("SH-24")),
            "{key:?}: {findings:?}"
        );
    }
}

/// SH-24
#[test]
fn directories_with_policies_are_found_without_full_scan() {
    let mut shard = Shard::at_level(LEVEL_PAST);
    let all: Vec<u64> = (1..=600).map(|n| shard.mkdir(n, ROOT, &n.to_string())).collect();
    let keep = |directory| {
        let set = Some(pb::Kept { keep_ns: Some(SECOND), ..Default::default() });
        Op::SetRetention(pb::SetRetention { directory, set, ..Default::default() })
    };
    let found = |shard: &Shard| {
        let Reply::ListPolicies(page) = shard.read(Read::ListPolicies(pb::ListPolicies::default())) else {
            panic!()
        };
        page.directories.iter().map(|place| place.directory).collect::<Vec<_>>()
    };
    let kept = [all[0], all[300], all[400], all[599]];
    for directory in [kept[0], kept[1], kept[3]] {
        shard.ok(keep(directory));
    }
    shard.raise();
    shard.ok(keep(kept[2]));
    while step(&mut shard) {
        assert_eq!(found(&shard), kept);
    }
    shard.verify();
    // Corrupt a row, so that reading it would fail.
    let mut tx = eggs_machine::Tx::new(&shard.table, shard.hash);
    tx.put(schema::directory_key(InodeId(all[1])), vec![0xff]).unwrap();
    let (batch, _) = tx.finish();
    shard.table.apply(batch);
    assert_eq!(found(&shard), kept);
}
