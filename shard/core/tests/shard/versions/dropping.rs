//! Tests for DropVersion, including races with other writers.

use super::*;

/// Builds the request of a writer that has seen all deaths in the root.
fn request(
    shard: &Shard,
    dropped: Option<&pb::Entry>,
    newest: Option<&pb::Entry>,
    revive_as: &'static str,
) -> pb::DropVersion {
    let seen_until = dead(shard, ROOT).iter().map(|entry| entry.died_at).max().unwrap_or(0);
    pb::DropVersion {
        directory: ROOT,
        dropped: dropped.and_then(wire),
        newest: newest.and_then(wire),
        seen_until,
        second_seen_until: seen_until,
        revive_as: revive_as.into(),
        part: None,
    }
}

/// Builds the key `a` with two deleted files and a marker, and returns them oldest first.
fn deleted() -> (Shard, [pb::Entry; 3]) {
    let mut shard = Shard::raised();
    shard.put(ROOT, "a", b"1");
    shard.put(ROOT, "a", b"2");
    shard.batch(vec![unlink(ROOT, "a"), marker(ROOT, "a")]);
    let entries = dead(&shard, ROOT).try_into().unwrap();
    (shard, entries)
}

fn target_at(shard: &Shard, at: u64) -> Option<u64> {
    shard.list(pb::List { directory: ROOT, at, ..Default::default() }).first().map(|entry| entry.target)
}

#[test]
fn previous_version_is_revived_atomically_and_history_is_unchanged() {
    let (mut shard, [first, second, marked]) = deleted();
    let op = request(&shard, Some(&marked), Some(&second), "a");
    shard.ok(Op::DropVersion(op.clone()));
    assert_eq!(shard.refused(Op::DropVersion(op)), ShardError::Changed);
    let revived = living(&shard).remove(0);
    assert_eq!((revived.target, revived.version_since()), (second.target, second.version_since()));

    let op = request(&shard, Some(&revived), Some(&first), "a");
    let (Time(at), _) = shard.one(Op::DropVersion(op));
    assert_eq!(living(&shard)[0].version_since(), first.version_since());
    for (instant, target) in [
        (first.created_at, Some(first.target)),
        (second.created_at, Some(second.target)),
        (marked.died_at, None),
        (at - 1, Some(second.target)),
        (at, Some(first.target)),
    ] {
        assert_eq!(target_at(&shard, instant), target, "at {instant}");
    }
    let states = dead(&shard, ROOT).into_iter().map(|entry| (entry.owned, entry.state().is_dropped));
    assert_eq!(states.collect::<Vec<_>>(), [(false, false), (false, false), (true, true), (true, true)]);
    // The dropped marker is still hidden.
    assert_eq!(shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).len(), 3);
    shard.verify();
}

#[test]
fn writer_with_stale_view_is_refused() {
    type Change = fn(&mut Shard, &pb::Entry);
    let changes: [Change; 7] = [
        |shard, _| _ = shard.put(ROOT, "a", b"3"),
        |shard, _| {
            shard.batch(vec![put_small(ROOT, "x", b"", pb::Replace::File), renamed("x", beside("a"))]);
        },
        |shard, _| _ = shard.mkdir(1, ROOT, "a"),
        |shard, _| _ = shard.ok(marker(ROOT, "a")),
        |shard, _| _ = shard.ok(marker(ROOT, beside("a"))),
        |shard, second| _ = shard.ok(undelete(second, "b")),
        |shard, second| {
            let op = request(shard, Some(second), None, "");
            shard.ok(Op::DropVersion(op));
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let (mut shard, [_, second, marked]) = deleted();
        let op = request(&shard, Some(&marked), Some(&second), "a");
        change(&mut shard, &second);
        assert_eq!(shard.refused(Op::DropVersion(op)), ShardError::Changed, "change {index}");
    }
}

#[test]
fn request_based_on_an_already_dropped_delete_marker_is_refused() {
    let (mut shard, [_, second, marked]) = deleted();
    shard.ok(marker(ROOT, "a"));
    let top = dead(&shard, ROOT).pop().unwrap();
    let one = request(&shard, Some(&top), Some(&marked), "");
    let other = request(&shard, Some(&marked), Some(&top), "");
    shard.ok(Op::DropVersion(one));
    assert_eq!(shard.refused(Op::DropVersion(other)), ShardError::Changed);
    assert_eq!(target_at(&shard, 0), None);
    let again = request(&shard, Some(&marked), Some(&second), "a");
    shard.ok(Op::DropVersion(again));
    assert_eq!(target_at(&shard, 0), Some(second.target));
}

#[test]
fn old_version_is_dropped_despite_concurrent_saves() {
    let (mut shard, [first, _, marked]) = deleted();
    let op = request(&shard, Some(&first), Some(&marked), "");
    shard.put(ROOT, "a", b"3");
    let newest = shard.put(ROOT, "a", b"4");
    let mtime = shard.stat(ROOT).unwrap().mtime;
    let late = shard.now + 1000 * SECOND;
    shard.ok(Op::Visited(pb::Visited { directory: ROOT, next: late, ..Default::default() }));
    shard.ok(Op::DropVersion(op));
    assert!(dead(&shard, ROOT)[0].state().is_dropped);
    assert_eq!(target_at(&shard, 0), Some(newest));
    let row: pb::DirectoryRow =
        schema::get(&shard.table, &schema::directory_key(InodeId::ROOT)).unwrap().unwrap();
    assert_eq!((row.mtime, row.visit), (mtime, shard.now));
    shard.verify();
}

#[test]
fn a_locked_version_is_revived_with_its_lock_and_not_dropped() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "a", b"1");
    let until = shard.now + 100 * SECOND;
    lock_living(&mut shard, until);
    shard.ok(unlink(ROOT, "a"));
    let deleted = dead(&shard, ROOT).remove(0);
    let op = request(&shard, Some(&deleted), None, "");
    assert_eq!(shard.refused(Op::DropVersion(op)), ShardError::ObjectLocked);
    // This deletes the implied marker.
    let op = pb::DropVersion { revive_as: beside("a"), ..request(&shard, None, Some(&deleted), "") };
    shard.ok(Op::DropVersion(op));
    let revived = living(&shard).remove(0);
    assert_eq!((&revived.name, revived.state().locked_until), (&beside("a"), until));
    let op = request(&shard, Some(&revived), None, "");
    assert_eq!(shard.refused(Op::DropVersion(op.clone())), ShardError::ObjectLocked);
    shard.now = until;
    shard.ok(Op::DropVersion(op));
    assert_eq!(living(&shard), []);
    shard.verify();
}

#[test]
fn removed_directory_allows_drops_but_no_revival() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    shard.put(directory, "a", b"1");
    shard.batch(vec![unlink(directory, "a"), marker(directory, "a")]);
    shard.ok(Op::LocalRmdir(pb::LocalRmdir { parent: ROOT, name: "d".into(), target: directory }));
    let [file, marked] = &dead(&shard, directory)[..] else { panic!("not two dead entries") };
    let op = pb::DropVersion { directory, ..request(&shard, Some(marked), Some(file), "a") };
    assert_eq!(shard.refused(Op::DropVersion(op.clone())), ShardError::NotFound);
    assert_eq!(shard.refused(marker(directory, "a")), ShardError::NotFound);
    shard.ok(Op::DropVersion(pb::DropVersion { revive_as: Bytes::new(), ..op }));
    assert!(dead(&shard, directory)[1].state().is_dropped);
    shard.verify();
}

#[test]
fn name_locked_by_transaction_blocks_drop() {
    let (mut shard, [first, _, marked]) = deleted();
    let target = shard.put(ROOT, "a", b"3");
    let lock = pb::LockEdge { transaction: 1, directory: ROOT, name: "a".into(), target, areas: Vec::new() };
    shard.ok(Op::LockEdge(lock));
    for dropped in [&first, &living(&shard)[0]] {
        let op = request(&shard, Some(dropped), Some(&marked), "");
        assert_eq!(shard.refused(Op::DropVersion(op)), ShardError::Locked);
    }
}

#[test]
fn malformed_drop_requests_are_refused() {
    let (mut shard, [first, second, marked]) = deleted();
    let foreign = pb::Entry { name: "b".into(), ..first.clone() };
    let not_dead = pb::Entry { died_at: 0, ..first.clone() };
    for (dropped, newest, revive_as) in [
        (None, None, ""),
        (None, Some(&second), ""),
        (Some(&marked), None, "a"),
        (Some(&second), Some(&second), "a"),
        (Some(&marked), Some(&second), "b"),
        (Some(&marked), Some(&foreign), ""),
        (Some(&marked), Some(&not_dead), ""),
        (Some(&first), Some(&marked), "a"),
    ] {
        let op = request(&shard, dropped, newest, revive_as);
        assert_eq!(shard.refused(Op::DropVersion(op.clone())), ShardError::Malformed, "{op:?}");
    }
}
