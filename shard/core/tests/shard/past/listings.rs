//! Listings of directories as they were at an instant, with many dead names.

use eggs_machine::Tx;
use eggs_proto::InodeId;
use eggs_shard_core::schema;
use prost::Message;

use super::*;

/// Lists page by page, like a client that can resume between entries. Also returns the number of pages.
fn pages(shard: &Shard, mut list: pb::List) -> (usize, Vec<pb::Entry>) {
    let mut pages = 0;
    let mut entries = Vec::new();
    loop {
        let Reply::List(reply) = shard.read(Read::List(list.clone())) else { panic!("no listing") };
        pages += 1;
        entries.extend(reply.entries);
        if !reply.more {
            return (pages, entries);
        }
        assert!(!reply.looked_at.is_empty() && reply.looked_at > list.after_name);
        (list.after_name, list.after_died_at) = (reply.looked_at, reply.looked_at_died_at);
    }
}

#[test]
fn historical_listing_pauses_and_resumes() {
    const DEAD: u64 = 20_000;
    let mut shard = Shard::default();
    let directory = InodeId(ROOT);
    let mut tx = Tx::new(&shard.table, shard.hash);
    for n in 0..DEAD {
        let row = pb::DeadEdgeRow { target: 1 << 61 | 1, created_at: 10, ..Default::default() };
        let key = schema::dead_key(directory, format!("{n:06}").as_bytes(), eggs_proto::Time(20));
        tx.put(key, row.encode_to_vec()).unwrap();
    }
    let (batch, hash) = tx.finish();
    shard.table.apply(batch);
    shard.hash = hash;
    shard.put(ROOT, "z", b"");
    let at = shard.now;
    let list = pb::List { directory: ROOT, at, goes_on: true, ..Default::default() };
    let (count, entries) = pages(&shard, list.clone());
    assert_eq!(entries.len(), 1);
    assert!(count > 2, "{count} pages looked at {DEAD} names");
    let (count, entries) = pages(&shard, pb::List { dead: true, since: 30, at: 0, ..list.clone() });
    assert!(entries.is_empty() && count > 2, "{count} pages");
    // A client that cannot resume between entries gets at least one entry.
    let Reply::List(reply) = shard.read(Read::List(pb::List { goes_on: false, ..list })) else { panic!() };
    assert_eq!((reply.entries.len(), reply.looked_at.len()), (1, 0));
}

/// Most names have many versions, so a page ends long before it reaches its entry limit.
#[test]
fn no_name_is_missed_when_page_ends_among_many_versions() {
    const NAMES: u64 = 2000;
    let versions_of = |name: u64| if name.is_multiple_of(50) { 1 } else { 30 };
    let mut shard = Shard::default();
    let mut tx = Tx::new(&shard.table, shard.hash);
    for name in 0..NAMES {
        for version in 1..=versions_of(name) {
            let row = pb::DeadEdgeRow { target: name, created_at: 10 * version, ..Default::default() };
            let died_at = eggs_proto::Time(10 * version + 10);
            let key = schema::dead_key(InodeId(ROOT), format!("{name:04}").as_bytes(), died_at);
            tx.put(key, row.encode_to_vec()).unwrap();
        }
    }
    let (batch, hash) = tx.finish();
    shard.table.apply(batch);
    shard.hash = hash;
    for at in [15, 155, 305] {
        let list = pb::List { directory: ROOT, at, goes_on: true, ..Default::default() };
        let (count, entries) = pages(&shard, list);
        assert!(count > 2, "{count} pages at {at}");
        let was_there = |name: &u64| at / 10 <= versions_of(*name);
        let listed: Vec<u64> = entries.iter().map(|entry| entry.target).collect();
        assert_eq!(listed, (0..NAMES).filter(was_there).collect::<Vec<_>>(), "at {at}");
    }
}

/// A listing reads all versions of names that have few, and skips over the versions of names that have many.
/// The result must be the same either way.
#[test]
fn historical_listing_is_correct_for_any_version_counts() {
    const NAMES: u64 = 200;
    let versions_of = |name: u64| match name {
        0..40 => 1,
        40..80 => 70,
        80..140 => name % 4,
        _ if name.is_multiple_of(9) => 90,
        _ => 12 * (name % 2) + 1,
    };
    // Every ten instants there is a new version, which dies after seven of them.
    let was_there = |name: u64, at: u64| at % 10 < 7 && (1..=versions_of(name)).contains(&(at / 10));
    let lives_since = |name: u64| (!name.is_multiple_of(3)).then_some(10 * (versions_of(name) + 1));
    let mut shard = Shard::default();
    let mut tx = Tx::new(&shard.table, shard.hash);
    for name in 0..NAMES {
        let text = format!("{name:03}");
        for version in 1..=versions_of(name) {
            let row = pb::DeadEdgeRow { target: name, created_at: 10 * version, ..Default::default() };
            let key = schema::dead_key(InodeId(ROOT), text.as_bytes(), eggs_proto::Time(10 * version + 7));
            tx.put(key, row.encode_to_vec()).unwrap();
        }
        if let Some(created_at) = lives_since(name) {
            let row = pb::EdgeRow { target: name, created_at, ..Default::default() };
            tx.put(schema::living_key(InodeId(ROOT), text.as_bytes()), row.encode_to_vec()).unwrap();
        }
    }
    let (batch, hash) = tx.finish();
    shard.table.apply(batch);
    shard.hash = hash;
    for at in [1, 10, 16, 17, 20, 35, 95, 130, 137, 140, 404, 706, 710, 866, 907, 910, 5000] {
        let is_there =
            |name: &u64| was_there(*name, at) || lives_since(*name).is_some_and(|since| since <= at);
        let expected: Vec<u64> = (0..NAMES).filter(is_there).collect();
        for (limit, goes_on) in [(0, true), (0, false), (1, true), (7, false), (50, true)] {
            let mut list = pb::List { directory: ROOT, at, limit, goes_on, ..Default::default() };
            let mut listed = Vec::new();
            loop {
                let Reply::List(reply) = shard.read(Read::List(list.clone())) else { panic!("no listing") };
                let last = reply.entries.last().map(|entry| entry.name.clone());
                listed.extend(reply.entries.iter().map(|entry| entry.target));
                if !reply.more {
                    break;
                }
                let after = if reply.looked_at.is_empty() { last.unwrap() } else { reply.looked_at };
                assert!(after > list.after_name);
                list.after_name = after;
            }
            assert_eq!(listed, expected, "at {at}, limit {limit}");
        }
    }
}
