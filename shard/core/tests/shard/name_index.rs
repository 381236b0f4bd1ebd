//! Compares the index of a large directory with full listings (SH-28).

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_proto::limits::{INDEXED_ENTRIES_MIN, LEVEL_0_4_0};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, InodeType, ShardId, Time, pb};
use eggs_shard_core::schema;

use crate::support::*;

fn fill(mut shard: Shard) -> Shard {
    // The root predates totals, so it must be counted first.
    shard.ok(Op::CountEntries(pb::CountEntries { directory: ROOT }));
    for names in (0..INDEXED_ENTRIES_MIN).collect::<Vec<_>>().chunks(64) {
        shard
            .batch(names.iter().map(|n| put_small(ROOT, &format!("f{n}"), b"", pb::Replace::File)).collect());
    }
    shard
}

/// Builds a shard whose root has just got an index.
fn indexed() -> Shard {
    let mut shard = fill(Shard::raised());
    assert_eq!(index_rows(&shard), 0);
    shard.put(ROOT, "first", b"");
    shard
}

fn index_rows(shard: &Shard) -> usize {
    shard.rows().iter().filter(|(key, _)| [schema::BIRTH, schema::DEATH].contains(&key[0])).count()
}

fn changed(shard: &Shard, since: u64, died_until: u64) -> Option<BTreeSet<Bytes>> {
    let mut names = BTreeSet::new();
    let mut cursor = Bytes::new();
    loop {
        let changes = Some(pb::ChangesWanted { since, died_until, cursor });
        let list = pb::List { directory: ROOT, dead: true, limit: 3, changes, ..Default::default() };
        let Reply::List(reply) = shard.read(Read::List(list)) else { panic!("no listing") };
        let changed = reply.changed?;
        names.extend(changed.names);
        if changed.cursor.is_empty() {
            return Some(names);
        }
        cursor = changed.cursor;
    }
}

fn names(names: &[&'static str]) -> BTreeSet<Bytes> {
    names.iter().map(|&name| name.into()).collect()
}

fn list_all(shard: &Shard, list: &pb::List) -> Vec<pb::Entry> {
    let mut all = Vec::new();
    let mut list = pb::List { directory: ROOT, ..list.clone() };
    loop {
        let page = shard.list(list.clone());
        let Some(last) = page.last() else { return all };
        (list.after_name, list.after_died_at) = (last.name.clone(), last.died_at);
        all.extend(page);
    }
}

fn chmod(inode: u64) -> Op {
    Op::SetAttributes(pb::SetAttributes { inode, mode: Some(0o600), ..Default::default() })
}

#[test]
fn index_returns_names_that_differ_between_listings() {
    let mut shard = indexed();
    let mut random = 7u64;
    let mut instants = Vec::new();
    for step in 0..240 {
        if step % 60 == 0 {
            instants.push(shard.now);
        }
        random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        // Half of these names are new.
        let [one, other] =
            [20, 40].map(|bits| format!("f{}", INDEXED_ENTRIES_MIN - 20 + (random >> bits) % 40));
        let op = match (random >> 60) % 4 {
            0 => unlink(ROOT, &one),
            1 => rename(ROOT, &one, &other, pb::Replace::File),
            _ => put_small(ROOT, &one, b"new", pb::Replace::File),
        };
        shard.batch(vec![op]);
    }
    let at = |at| pb::List { at, ..Default::default() };
    let dead_map = pb::List { dead: true, ..Default::default() };
    let now = list_all(&shard, &at(shard.now));
    let dead = list_all(&shard, &dead_map);
    for since in instants {
        let born = now.iter().filter(|entry| entry.created_at > since);
        let died = dead.iter().filter(|entry| entry.died_at > since);
        let expected = born.chain(died.clone()).map(|entry| entry.name.clone()).collect::<BTreeSet<_>>();
        assert_eq!(changed(&shard, since, 0).as_ref(), Some(&expected));
        let until = since + 20 * SECOND;
        let early = died.filter(|entry| entry.died_at <= until).map(|entry| entry.name.clone());
        assert_eq!(changed(&shard, since, until), Some(early.collect()));

        let only = Some(pb::NamesWanted { names: expected.iter().cloned().collect() });
        let is_changed = |entry: &pb::Entry| expected.contains(&entry.name);
        let (some, others): (Vec<_>, Vec<_>) = list_all(&shard, &at(since)).into_iter().partition(is_changed);
        assert_eq!(list_all(&shard, &pb::List { only: only.clone(), limit: 2, ..at(since) }), some);
        assert!(others.iter().eq(now.iter().filter(|entry| !is_changed(entry))));
        let deaths = list_all(&shard, &pb::List { only, limit: 2, ..dead_map.clone() });
        assert!(deaths.iter().eq(dead.iter().filter(|entry| is_changed(entry))));
    }
    shard.verify();
}

#[test]
fn a_purged_name_leaves_no_row() {
    let mut shard = indexed();
    let target = shard.put(ROOT, "secret", b"");
    let (Time(died_at), _) = shard.one(unlink(ROOT, "secret"));
    assert_eq!(changed(&shard, 0, died_at), Some(names(&["secret"])));
    let name = "secret".into();
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, ..Default::default() }));
    assert!(shard.rows().iter().all(|(key, _)| !key.windows(6).any(|part| part == b"secret")));
    assert_eq!(index_rows(&shard), 1);
}

#[test]
fn unindexed_changes_fall_back_to_a_listing() {
    let mut shard = indexed();
    assert_eq!(changed(&shard, shard.now - SECOND, 0), None, "the index is younger");
    let young = shard.put(ROOT, "young", b"");
    let old = shard.put(ROOT, "old", b"");
    let since = shard.now;
    assert_eq!(changed(&shard, since, 0), Some(names(&[])));
    shard.ok(chmod(young));
    assert!(changed(&shard, since, 0).unwrap().contains(&b"young"[..]));
    shard.now += 60 * SECOND;
    shard.ok(chmod(old));
    assert_eq!(changed(&shard, since, 0), None, "an old file has other attributes");

    let name = "far".into();
    let target = InodeId::new(InodeType::File, ShardId(9), 5).0;
    shard.ok(Op::LinkEdge(pb::LinkEdge {
        transaction: 2,
        directory: ROOT,
        name,
        target,
        ..Default::default()
    }));
    let since = shard.now;
    assert_eq!(changed(&shard, since, 0), Some(names(&["far"])), "it may change on its own shard");
    let name = "far".into();
    shard.ok(Op::LockEdge(pb::LockEdge {
        transaction: 3,
        directory: ROOT,
        name,
        target,
        ..Default::default()
    }));
    assert_eq!(changed(&shard, since, 0), None, "it may have been moved");
}

#[test]
fn index_starts_when_level_is_reached() {
    let mut shard = fill(Shard::at_level(LEVEL_0_4_0 - 1));
    shard.put(ROOT, "f0", b"");
    shard.put(ROOT, "f1", b"");
    assert_eq!((index_rows(&shard), changed(&shard, shard.now, 0)), (0, None));
    shard.raise();
    shard.put(ROOT, "f2", b"");
    let since = shard.now;
    shard.put(ROOT, "f3", b"");
    assert_eq!(changed(&shard, since, 0), Some(names(&["f3"])));
    assert_eq!(changed(&shard, 1, shard.now), None, "earlier deaths have no rows");
}

#[test]
fn fsck_finds_missing_and_stray_index_rows() {
    let mut shard = indexed();
    let (at, _) = shard.one(put_small(ROOT, "f0", b"", pb::Replace::File));
    let changes = vec![
        (schema::birth_key(InodeId::ROOT, at, b"f0").into(), None),
        (schema::death_key(InodeId::ROOT, at, b"f0").into(), None),
        (schema::birth_key(InodeId::ROOT, at, b"f1").into(), Some(Bytes::new())),
        (schema::death_key(InodeId::ROOT, at, b"f1").into(), Some(Bytes::new())),
    ];
    shard.table.apply(eggs_machine::Batch { changes });
    let findings = shard.findings();
    assert_eq!(findings.iter().filter(|found| found.starts_with("SH-28")).count(), 4, "{findings:?}");
}

#[test]
fn backdated_entry_creation_falls_back_to_a_listing() {
    let mut shard = indexed();
    let directory = ROOT;
    let transaction = 3;
    let target = shard.put(ROOT, "name", b"");
    let lock = pb::LockEdge { transaction, directory, name: "name".into(), target, ..Default::default() };
    let (Time(exchanged_at), _) = shard.one(Op::LockEdge(lock));
    let since = exchanged_at + SECOND;
    shard.now += 60 * SECOND;
    shard.ok(Op::SettleEdge(pb::SettleEdge {
        transaction,
        directory,
        name: "name".into(),
        target,
        new_target: InodeId::new(InodeType::File, ShardId(9), 5).0,
        exchanged_at,
        ..Default::default()
    }));
    assert_eq!(changed(&shard, since, 0), None, "its target may have changed while it was on the way");
    assert!(changed(&shard, shard.now, 0).is_some());
}

#[test]
fn current_listing_can_be_limited_to_given_names() {
    let shard = indexed();
    let only = Some(pb::NamesWanted { names: names(&["f1", "f10", "f2", "none"]).into_iter().collect() });
    let listed = list_all(&shard, &pb::List { only, limit: 2, ..Default::default() });
    assert_eq!(listed.into_iter().map(|entry| entry.name).collect::<Vec<_>>(), ["f1", "f10", "f2"]);
}
