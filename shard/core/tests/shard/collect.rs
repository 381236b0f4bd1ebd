//! Tests for collecting history: what a shard removes at the collector's request, what it keeps, and how it
//! reports the gaps afterwards.

use eggs_proto::limits::{BATCH_OPS_MAX, LEVEL_PAST, LEVEL_PLACEHOLDERS, PINS_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, ShardError, ShardId, pb};
use eggs_shard_core::{Cluster, level, schema};

use crate::support::*;

const HOUR: u64 = 3600 * SECOND;

fn dead(shard: &Shard, directory: u64) -> Vec<pb::Entry> {
    shard.list(pb::List { directory, dead: true, ..Default::default() })
}

/// Builds a removal request dated now. Entries that died before `kept_since` are not retained at all.
fn order(shard: &Shard, pinned: &[u64], kept_since: u64) -> pb::Removal {
    pb::Removal {
        pinned: pinned.to_vec(),
        pins_read_at: shard.now,
        kept_since,
        knows_versions: true,
        knows_moved_versions: true,
        ..Default::default()
    }
}

fn collected(directory: u64, order: &pb::Removal, deaths: &[pb::Entry]) -> Op {
    let death = |entry: &pb::Entry| pb::CollectedDeath {
        name: entry.name.clone(),
        died_at: entry.died_at,
        target: entry.target,
    };
    let deaths = deaths.iter().map(death).collect();
    Op::Collect(pb::Collect { directory, removal: Some(order.clone()), deaths })
}

fn collect(shard: &mut Shard, order: &pb::Removal, deaths: &[pb::Entry]) -> pb::CollectReply {
    match shard.ok(collected(ROOT, order, deaths)) {
        Answer::Collect(reply) => reply,
        other => panic!("{other:?}"),
    }
}

fn row(shard: &Shard) -> pb::DirectoryRow {
    schema::get(&shard.table, &schema::directory_key(InodeId::ROOT)).unwrap().unwrap()
}

/// Returns the names at an instant and the names whose versions were collected, or the listing error.
fn list_at(
    shard: &Shard,
    at: u64,
    goes_on: bool,
) -> Result<(Vec<bytes::Bytes>, Vec<bytes::Bytes>), ShardError> {
    match shard.read(Read::List(pb::List { directory: ROOT, at, goes_on, ..Default::default() })) {
        Reply::List(reply) => {
            Ok((reply.entries.into_iter().map(|entry| entry.name).collect(), reply.unknown))
        }
        Reply::Error(error) => Err(code(&error)),
        other => panic!("{other:?}"),
    }
}

fn look_at(shard: &Shard, name: &'static str, at: u64) -> Result<u64, ShardError> {
    let walk = pb::Walk { start: ROOT, components: vec![name.into()], at, ..Default::default() };
    let reply = shard.walk(&walk).unwrap();
    reply.stopped.map_or(Ok(reply.inode), |error| Err(code(&error)))
}

/// GC-18
#[test]
fn collector_without_version_support_removes_no_file() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "f", b"12345");
    shard.ok(unlink(ROOT, "f"));
    let deaths = dead(&shard, ROOT);
    shard.now += 2 * HOUR;
    let new = order(&shard, &[], shard.now);
    let old = pb::Removal { knows_versions: false, ..new.clone() };
    assert_eq!(collect(&mut shard, &old, &deaths).left, [0]);
    assert!(collect(&mut shard, &new, &deaths).left.is_empty());
}

/// GC-3, GC-8
#[test]
fn collecting_entry_removes_file_and_records_history_gap() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "f", b"12345");
    shard.put(ROOT, "stays", b"");
    shard.ok(unlink(ROOT, "f"));
    let death = dead(&shard, ROOT);
    shard.now += 2 * HOUR;
    let order = order(&shard, &[], shard.now);
    let went = pb::CollectReply { files: 1, bytes: 5, left: vec![], ..Default::default() };
    assert_eq!(collect(&mut shard, &order, &death), went);
    assert_eq!((shard.stat(file), dead(&shard, ROOT)), (None, vec![]));
    let before = shard.rows();
    let gone_before = pb::CollectReply { absent: vec![0], ..Default::default() };
    assert_eq!(collect(&mut shard, &order, &death), gone_before);
    assert_eq!(shard.rows(), before);
    let died_at = death[0].died_at;
    assert_eq!(list_at(&shard, died_at - 1, true), Err(ShardError::Collected));
    assert_eq!(list_at(&shard, died_at, false), Ok((vec!["stays".into()], vec![])));
    assert_eq!(look_at(&shard, "f", died_at - 1), Err(ShardError::Collected));
    shard.verify();
}

/// GC-5
#[test]
fn collection_requires_snapshot_list_read_a_grace_period_after_deletion() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "f", b"");
    shard.ok(unlink(ROOT, "f"));
    let death = dead(&shard, ROOT);
    let died_at = shard.now;
    let read_at = |pins_read_at| pb::Removal {
        pins_read_at,
        kept_since: u64::MAX,
        knows_versions: true,
        knows_moved_versions: true,
        ..Default::default()
    };
    // A read time in the future is not trusted.
    assert_eq!(collect(&mut shard, &read_at(u64::MAX), &death).left, [0]);
    shard.now += 9 * HOUR;
    assert_eq!(collect(&mut shard, &read_at(died_at + HOUR - 1), &death).left, [0]);
    // Only the leader sets the grace.
    let hasty = pb::Removal { grace_ns: 1, ..read_at(died_at + HOUR - 1) };
    assert_eq!(collect(&mut shard, &hasty, &death).left, [0]);
    assert_eq!(collect(&mut shard, &read_at(died_at + HOUR), &death).left, [0; 0]);
    // A test cluster can have a different grace period.
    shard.put(ROOT, "f", b"");
    shard.ok(unlink(ROOT, "f"));
    let map = pb::ClusterMapReply { grace_ns: SECOND, ..Default::default() };
    shard.cluster = Cluster::from_map(&map);
    let death = dead(&shard, ROOT);
    let now = read_at(shard.now + SECOND);
    assert_eq!(collect(&mut shard, &now, &death).left, [0; 0]);
    shard.verify();
}

/// GC-2
#[test]
fn inode_is_collected_with_its_last_name() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "old", b"1");
    let at = shard.now;
    shard.ok(rename(ROOT, "old", "new", pb::Replace::Refuse));
    shard.ok(unlink(ROOT, "new"));
    shard.now += 2 * HOUR;
    let order = order(&shard, &[], 0);
    let deaths = dead(&shard, ROOT);
    let [new, old] = &deaths[..] else { panic!("{deaths:?}") };
    assert_eq!(collect(&mut shard, &order, std::slice::from_ref(new)).left, [0]);
    assert_eq!(look_at(&shard, "old", at), Ok(file));
    assert_eq!(collect(&mut shard, &order, &[old.clone(), new.clone()]).files, 1);
    // A file that is undeleted under another name is still the same inode.
    shard.put(ROOT, "a", b"1");
    shard.ok(unlink(ROOT, "a"));
    let pb::Entry { name, died_at, target, .. } = dead(&shard, ROOT).remove(0);
    shard.ok(Op::Undelete(pb::Undelete { directory: ROOT, name, died_at, target, new_name: "b".into() }));
    shard.ok(unlink(ROOT, "b"));
    shard.now += 2 * HOUR;
    let order = pb::Removal { pins_read_at: shard.now, ..order };
    let deaths = dead(&shard, ROOT);
    assert_eq!(collect(&mut shard, &order, &deaths[1..]).left, [0]);
    assert_eq!(collect(&mut shard, &order, &deaths).left, [0; 0]);
    shard.verify();
}

/// GC-12
#[test]
fn open_file_is_kept_until_all_holders_release_or_expire() {
    // A row does not track 40 holders individually.
    for (holders, released, must_expire) in [(2, 2, false), (2, 1, true), (40, 39, true)] {
        let mut shard = Shard::raised();
        shard.put(ROOT, "f", b"1");
        shard.ok(unlink(ROOT, "f"));
        shard.now += 2 * HOUR;
        let deaths = dead(&shard, ROOT);
        let pb::Entry { died_at, target, .. } = deaths[0];
        let purge =
            pb::Purge { directory: ROOT, name: "f".into(), died_at, target, owned: true, removal: None };
        for (count, release) in [(holders, false), (released, true)] {
            for holder in 1..=count {
                shard.ok(Op::HoldFiles(pb::HoldFiles {
                    files: vec![target],
                    holder,
                    release,
                    is_written: false,
                }));
            }
        }
        if must_expire {
            let now = order(&shard, &[], 0);
            assert_eq!(collect(&mut shard, &now, &deaths).left, [0]);
            assert_eq!(shard.refused(Op::Purge(purge.clone())), ShardError::Malformed);
            shard.now += eggs_proto::limits::IN_USE.as_secs() * SECOND;
        }
        shard.ok(Op::Purge(purge));
        shard.verify();
    }
}

/// GC-4
#[test]
fn live_locked_and_open_files_are_never_collected() {
    let mut shard = Shard::raised();
    for name in ["back", "held", "locked"] {
        shard.put(ROOT, name, b"1");
        shard.ok(unlink(ROOT, name));
    }
    let directory = shard.mkdir(1, ROOT, "removed");
    let transaction = 2;
    let owner = ROOT;
    shard.ok(Op::LockDirectory(pb::LockDirectory { transaction, directory, owner, removed: false }));
    shard.ok(Op::UnlinkEdge(pb::UnlinkEdge {
        transaction,
        directory: ROOT,
        name: "removed".into(),
        target: directory,
        owned: true,
        ..Default::default()
    }));
    shard.now += 2 * HOUR;
    let deaths = dead(&shard, ROOT);
    let [back, held, locked, _] = &deaths[..] else { panic!("{deaths:?}") };
    let undelete = pb::Undelete {
        directory: ROOT,
        name: back.name.clone(),
        died_at: back.died_at,
        target: back.target,
        new_name: "again".into(),
    };
    shard.ok(Op::Undelete(undelete));
    shard.ok(Op::HoldFiles(pb::HoldFiles { files: vec![held.target], ..Default::default() }));
    shard.ok(Op::LockDeadEdge(pb::LockDeadEdge {
        transaction: 3,
        directory: ROOT,
        name: locked.name.clone(),
        died_at: locked.died_at,
        target: locked.target,
        areas: Vec::new(),
    }));
    let now = order(&shard, &[], 0);
    // For the undeleted file, only the old name is removed. The directory is locked until its removal has
    // finished.
    assert_eq!(
        collect(&mut shard, &now, &deaths),
        pb::CollectReply { left: vec![1, 2, 3], ..Default::default() }
    );
    assert_eq!(look_at(&shard, "again", 0), Ok(back.target));
    shard.now += HOUR;
    assert_eq!(collect(&mut shard, &now, &deaths).left, [2, 3], "nobody has read it for an hour");
    shard.verify();
}

/// GC-7, SH-26, SH-21
#[test]
fn removed_directory_is_collected_once_empty_and_unlocked() {
    for level in [LEVEL_PAST, LEVEL_PLACEHOLDERS] {
        let mut shard = Shard::at_level(level);
        let directory = shard.mkdir(1, ROOT, "d");
        shard.put(directory, "f", b"1");
        shard.ok(unlink(directory, "f"));
        shard.ok(Op::LocalRmdir(pb::LocalRmdir { parent: ROOT, name: "d".into(), target: directory }));
        shard.now += 2 * HOUR;
        let now = order(&shard, &[], shard.now);
        let name = dead(&shard, ROOT);
        assert_eq!(collect(&mut shard, &now, &name).left, [0], "it has a dead entry");
        shard.ok(collected(directory, &now, &dead(&shard, directory)));

        shard.ok(Op::ReviveDirectory(pb::ReviveDirectory { transaction: 2, directory, owner: ROOT }));
        assert_eq!(collect(&mut shard, &now, &name).left, [0], "it is being undeleted");
        shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction: 2, directory }));
        shard.ok(Op::LockDirectory(pb::LockDirectory { transaction: 3, directory, owner: 0, removed: true }));
        assert_eq!(collect(&mut shard, &now, &name).left, [0], "it is being purged");
        shard.ok(Op::UnlockDirectory(pb::UnlockDirectory { transaction: 3, directory }));

        let goes = level == LEVEL_PLACEHOLDERS;
        assert_eq!(collect(&mut shard, &now, &name).left.is_empty(), goes);
        assert_eq!((shard.stat(directory).is_none(), dead(&shard, ROOT).is_empty()), (goes, goes));
        if goes {
            let late = pb::ReviveDirectory { transaction: 4, directory, owner: ROOT };
            assert_eq!(shard.refused(Op::ReviveDirectory(late)), ShardError::NotFound);
        }
        shard.verify();
    }
}

#[test]
fn limit_on_files_protected_by_readers_applies_to_the_whole_request() {
    let mut shard = Shard::raised();
    let hold = |files| Op::HoldFiles(pb::HoldFiles { files: vec![1; files], ..Default::default() });
    let error = shard.prepare(vec![hold(BATCH_OPS_MAX), hold(1)], false).unwrap_err();
    assert_eq!(code(&error), ShardError::Malformed);
    shard.prepare(vec![hold(BATCH_OPS_MAX - 1), hold(1)], false).unwrap();
}

#[test]
fn invalid_collect_requests_are_refused() {
    let mut shard = Shard::raised();
    let people = pb::Removal::default();
    assert_eq!(shard.refused(collected(ROOT, &people, &[])), ShardError::Malformed);
    let now = order(&shard, &[1; 5000], 0);
    assert_eq!(shard.refused(collected(ROOT, &now, &[])), ShardError::Malformed);
    for op in [collected(ROOT, &now, &[]), Op::Visited(pb::Visited::default())] {
        let error = shard.prepare(vec![op], false).unwrap_err();
        assert_eq!(code(&error), ShardError::Unauthorized);
    }
    // A transaction step does not remove retained entries either.
    shard.put(ROOT, "f", b"");
    shard.ok(unlink(ROOT, "f"));
    let pb::Entry { name, died_at, target, .. } = dead(&shard, ROOT).remove(0);
    let removal = Some(order(&shard, &[], 0));
    let step = pb::PurgeDeadEdge { transaction: 1, directory: ROOT, name, died_at, target, removal };
    assert_eq!(shard.refused(Op::PurgeDeadEdge(step.clone())), ShardError::Changed);
    let mut before = Shard::default();
    assert_eq!(before.refused(Op::PurgeDeadEdge(step)), ShardError::UnsupportedVersion);
}

/// GC-3
#[test]
fn collecting_old_versions_keeps_other_names_readable() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "other", b"");
    let first = shard.put(ROOT, "f", b"1");
    let born_at = shard.now;
    let second = shard.put(ROOT, "f", b"2");
    let third = shard.put(ROOT, "f", b"3");
    shard.now += 2 * HOUR;
    let versions = order(&shard, &[], 0);
    let deaths = dead(&shard, ROOT);
    assert_eq!(collect(&mut shard, &versions, &deaths[..1]).files, 1);
    assert_eq!(shard.stat(first), None);
    assert_eq!(row(&shard).whole_since, 0);
    assert_eq!(look_at(&shard, "f", born_at), Err(ShardError::Collected));
    assert_eq!(look_at(&shard, "f", born_at + SECOND), Ok(second));
    assert!(look_at(&shard, "other", born_at).is_ok());
    assert_eq!(look_at(&shard, "never", born_at), Err(ShardError::NotFound));
    // A client that does not know `unknown` would treat the missing names as absent.
    assert_eq!(list_at(&shard, born_at, false), Err(ShardError::Collected));
    assert_eq!(list_at(&shard, born_at, true), Ok((vec!["other".into()], vec!["f".into()])));
    assert_eq!(list_at(&shard, born_at + SECOND, false).unwrap().0.len(), 2);
    // Collecting the next version marks the living entry.
    assert_eq!(collect(&mut shard, &versions, &deaths[1..]).files, 1);
    assert_eq!(look_at(&shard, "f", born_at + SECOND), Err(ShardError::Collected));
    assert_eq!(look_at(&shard, "f", 0), Ok(third));
    // The last version has no next one to mark.
    shard.ok(unlink(ROOT, "f"));
    shard.now += 2 * HOUR;
    let versions = order(&shard, &[], 0);
    let deaths = dead(&shard, ROOT);
    assert_eq!(collect(&mut shard, &versions, &deaths).files, 1);
    assert_eq!(row(&shard).whole_since, deaths[0].died_at);
    shard.verify();
}

#[test]
fn snapshot_instants_stay_readable_after_delayed_collect() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "stays", b"");
    for name in ["a", "b"] {
        shard.put(ROOT, name, b"");
        shard.ok(unlink(ROOT, name));
    }
    let pinned = shard.now;
    shard.put(ROOT, "c", b"");
    shard.ok(unlink(ROOT, "c"));
    shard.now += 9 * HOUR;
    let deaths = dead(&shard, ROOT);
    let now = order(&shard, &[pinned], shard.now);
    collect(&mut shard, &now, &deaths[1..]);
    let only = Ok((vec!["stays".into()], vec![]));
    assert_eq!(list_at(&shard, pinned, false), only);
    assert_eq!(list_at(&shard, pinned + 1, false), Err(ShardError::Collected));
    // This request was made before the snapshot, and does not know about it.
    let late = pb::Removal { pins_read_at: pinned + HOUR - 1, ..order(&shard, &[], shard.now) };
    assert_eq!(collect(&mut shard, &late, &deaths[..1]).left, [0; 0]);
    assert_eq!(list_at(&shard, pinned, false), only);
    shard.verify();
    // When the snapshot is gone, the next removal forgets its instant.
    shard.put(ROOT, "d", b"");
    shard.ok(unlink(ROOT, "d"));
    shard.now += 2 * HOUR;
    let now = order(&shard, &[], shard.now);
    let deaths = dead(&shard, ROOT);
    collect(&mut shard, &now, &deaths);
    assert_eq!(list_at(&shard, pinned, false), Err(ShardError::Collected));
    assert!(shard.rows().iter().all(|(key, _)| key[0] != schema::KEPT));
    shard.verify();
}

/// Users may purge anything, but the rest of a snapshot stays readable.
#[test]
fn purge_keeps_snapshot_instants_readable() {
    let mut shard = Shard::raised();
    let pinned = shard.now;
    shard.put(ROOT, "f", b"");
    shard.ok(unlink(ROOT, "f"));
    let pb::Entry { name, died_at, target, .. } = dead(&shard, ROOT).remove(0);
    let removal = Some(pb::Removal { pinned: vec![pinned], ..Default::default() });
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal }));
    assert_eq!(list_at(&shard, pinned, false), Ok((vec![], vec![])));
    assert_eq!(list_at(&shard, died_at - 1, false), Err(ShardError::Collected));
    shard.verify();
}

#[test]
fn kept_instants_per_directory_are_bounded() {
    let mut shard = Shard::raised();
    for _ in 0..3 {
        let pinned = (shard.now..).take(PINS_MAX).collect();
        shard.put(ROOT, "f", b"");
        shard.ok(unlink(ROOT, "f"));
        let pb::Entry { name, died_at, target, .. } = dead(&shard, ROOT).remove(0);
        let removal = Some(pb::Removal { pinned, ..Default::default() });
        shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal }));
    }
    let kept: pb::KeptRow = schema::get(&shard.table, &schema::kept_key(InodeId::ROOT)).unwrap().unwrap();
    assert_eq!(kept.instants.len(), PINS_MAX);
    shard.verify();
}

/// JA-15
#[test]
fn due_directory_is_listed_for_exactly_one_janitor() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "f", b"1");
    shard.ok(unlink(ROOT, "f"));
    let due = |share_index, share_count| {
        let views = |other: ShardId| (other == shard.shard).then_some(&shard.table);
        let due = pb::ListDue { until: u64::MAX, share_index, share_count, ..pb::ListDue::default() };
        eggs_shard_core::list_due(views, &due).unwrap().directories.len()
    };
    let own = u32::from(shard.shard.0) % 3;
    assert_eq!([due(0, 0), due(own, 3), due((own + 1) % 3, 3), due(3, 3)], [1, 1, 0, 0]);
}

/// SH-22
#[test]
fn first_deletion_in_a_directory_schedules_a_collector_visit() {
    let mut shard = Shard::raised();
    let due = |shard: &Shard, until| {
        let views = |other: ShardId| (other == shard.shard).then_some(&shard.table);
        let due = pb::ListDue { until, ..pb::ListDue::default() };
        eggs_shard_core::list_due(views, &due).unwrap().directories
    };
    shard.put(ROOT, "f", b"1");
    assert_eq!(due(&shard, u64::MAX), [0; 0]);
    shard.ok(unlink(ROOT, "f"));
    let died_at = shard.now;
    shard.put(ROOT, "g", b"1");
    shard.ok(unlink(ROOT, "g"));
    assert_eq!((due(&shard, died_at - 1), due(&shard, died_at)), (vec![], vec![ROOT]));
    let visited = |next| Op::Visited(pb::Visited { directory: ROOT, next, over: vec![], pinned_bytes: None });
    shard.ok(visited(died_at + HOUR));
    assert_eq!((due(&shard, died_at + HOUR - 1), due(&shard, died_at + HOUR)), (vec![], vec![ROOT]));
    // Dead entries remain, so the scheduled visit is kept.
    shard.ok(visited(0));
    assert_eq!(row(&shard).visit, died_at + HOUR);
    shard.now += 2 * HOUR;
    let now = order(&shard, &[], shard.now);
    let deaths = dead(&shard, ROOT);
    collect(&mut shard, &now, &deaths);
    shard.ok(visited(died_at + 99 * HOUR));
    assert_eq!((due(&shard, u64::MAX), row(&shard).visit), (vec![], 0));
    shard.verify();
}

#[test]
fn due_directories_are_paginated() {
    let mut shard = Shard::raised();
    let made: Vec<u64> = (0..5).map(|n| shard.mkdir(n + 1, ROOT, &format!("{n}"))).collect();
    for &directory in made.iter().rev() {
        shard.put(directory, "f", b"1");
        shard.ok(unlink(directory, "f"));
    }
    let views = |other: ShardId| (other == shard.shard).then_some(&shard.table);
    let mut op = pb::ListDue { until: shard.now, limit: 2, ..Default::default() };
    let mut listed = Vec::<u64>::new();
    for more in [true, true, false] {
        let page = eggs_shard_core::list_due(views, &op).unwrap();
        assert_eq!(page.more, more);
        listed.extend(&page.directories);
        (op.after_visit, op.after_directory) = (page.last_visit, *page.directories.last().unwrap());
    }
    assert_eq!(listed, made.into_iter().rev().collect::<Vec<u64>>());
    let beyond = pb::ListDue { until: 1, ..op };
    assert_eq!(eggs_shard_core::list_due(views, &beyond).unwrap(), pb::ListDueReply::default());
}

// ---- policies ----

fn places(shard: &Shard) -> pb::DirectoryPlaces {
    match shard.read(Read::GetPlaces(pb::GetPlaces { directories: vec![ROOT] })) {
        Reply::GetPlaces(mut reply) => reply.directories.remove(0),
        other => panic!("{other:?}"),
    }
}

fn keep(keep_ns: u64) -> pb::Kept {
    pb::Kept { keep_ns: Some(keep_ns), ..Default::default() }
}

#[test]
fn versioning_needs_its_level_and_stays_on_under_an_object_lock() {
    let change = |versioning: pb::VersioningChange| pb::SetRetention {
        directory: ROOT,
        versioning: versioning.into(),
        ..Default::default()
    };
    let set = Some(pb::Kept { object_lock_ns: Some(0), ..Default::default() });
    let lock = pb::SetRetention { set, ..change(pb::VersioningChange::Unspecified) };
    let mut early = Shard::at_level(LEVEL_PLACEHOLDERS);
    for op in [lock.clone(), change(pb::VersioningChange::On)] {
        let prepared = early.prepare(vec![Op::SetRetention(op)], true);
        assert!(prepared.ok().is_none_or(|command| answer(&early.apply(&command)[0]).is_err()));
    }

    let mut shard = Shard::raised();
    let place = |shard: &Shard| {
        let Reply::GetPlaces(mut reply) =
            shard.read(Read::GetPlaces(pb::GetPlaces { directories: vec![ROOT] }))
        else {
            panic!()
        };
        reply.directories.remove(0)
    };
    let is_on = |shard: &Shard| place(shard).retention.unwrap().versioning.unwrap().is_on();
    shard.ok(Op::SetRetention(lock));
    assert!(is_on(&shard));
    assert!(place(&shard).keeps_all, "for janitors of 0.3.0");
    assert!(!place(&shard).has_policy_of_0_1_0());
    for ending in [pb::VersioningChange::Suspend, pb::VersioningChange::Unset] {
        assert_eq!(shard.refused(Op::SetRetention(change(ending))), ShardError::Malformed);
    }
    let unset = vec![eggs_proto::retention::Lifetime::ObjectLock as u32];
    shard.ok(Op::SetRetention(pb::SetRetention { unset, ..change(pb::VersioningChange::Suspend) }));
    assert!(!is_on(&shard));
}

#[test]
fn legacy_policy_keeps_everything_until_set_again() {
    let mut shard = Shard::default();
    let old = pb::SnapshotPolicy { keep_ns: Some(HOUR), keep_versions: None };
    let set_old = |policy| {
        let value = Some(pb::Policies { snapshot: Some(policy), ..Default::default() });
        Op::SetPolicy(pb::SetPolicy { directory: ROOT, kind: pb::PolicyKind::PolicySnapshot.into(), value })
    };
    shard.ok(set_old(old));
    // An upgraded cluster does not get the default policy of new clusters either.
    let cluster = |keep_ns| {
        let map = pb::ClusterMapReply { level: eggs_proto::limits::LEVEL, keep_ns, ..Default::default() };
        Cluster::from_map(&map)
    };
    let raise = level::due(&shard.table, &cluster(5 * HOUR)).unwrap().unwrap();
    answer(&shard.apply(&raise)[0]).unwrap();
    assert_eq!((places(&shard).keeps_all, places(&shard).retention), (true, None));
    let set = |kept, now| {
        Op::SetRetention(pb::SetRetention { directory: ROOT, set: Some(kept), now, ..Default::default() })
    };
    shard.ok(set(keep(2 * HOUR), false));
    let retention = places(&shard).retention.unwrap();
    assert_eq!(retention.kept.unwrap().keep_ns, Some(2 * HOUR));
    assert_eq!(retention.before[0].kept.unwrap().keep_ns, Some(u64::MAX), "for another day");
    assert!(!places(&shard).keeps_all);
    // Old clients still read and write the policy. Their changes are delayed by a day too.
    assert_eq!(row(&shard).policies.unwrap().snapshot.unwrap().keep_ns, Some(2 * HOUR));
    shard.ok(set(keep(3 * HOUR), true));
    shard.ok(set_old(old));
    let retention = places(&shard).retention.unwrap();
    assert_eq!(retention.kept.unwrap().keep_ns, Some(HOUR));
    assert_eq!(retention.before[0].kept.unwrap().keep_ns, Some(3 * HOUR));
    // A new cluster starts with a policy.
    let mut shard = Shard::default();
    let raise = level::due(&shard.table, &cluster(5 * HOUR)).unwrap().unwrap();
    answer(&shard.apply(&raise)[0]).unwrap();
    assert_eq!(places(&shard).retention.unwrap().kept, Some(keep(5 * HOUR)));
    // Old clients do not know about the policy's snapshots, and leave them unchanged.
    let daily = pb::Kept { daily: Some(7), ..Default::default() };
    shard.ok(set(daily, true));
    let kind = pb::PolicyKind::PolicySnapshot.into();
    shard.ok(Op::SetPolicy(pb::SetPolicy { directory: ROOT, kind, value: None }));
    assert_eq!(places(&shard).retention.unwrap().kept, Some(daily));
}
