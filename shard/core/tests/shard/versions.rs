//! Delete markers and dropped versions (SH-29, SH-30).

mod dropping;
mod listings;

use bytes::Bytes;
use eggs_machine::Batch;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::names::other_of_key;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Message, ShardError, Time, pb};
use eggs_shard_core::schema;

use crate::support::*;

fn beside(name: &str) -> Bytes {
    other_of_key(name.as_bytes()).unwrap().into()
}

fn marker(directory: u64, name: impl Into<Bytes>) -> Op {
    let attributes = Some(pb::NewAttributes { uid: 7, ..Default::default() });
    Op::AddMarker(pb::AddMarker { directory, name: name.into(), attributes })
}

fn renamed(old_name: impl Into<Bytes>, new_name: impl Into<Bytes>) -> Op {
    Op::Rename(pb::Rename {
        directory: ROOT,
        old_name: old_name.into(),
        new_name: new_name.into(),
        replace: pb::Replace::File.into(),
    })
}

fn undelete(entry: &pb::Entry, new_name: &'static str) -> Op {
    let pb::Entry { name, died_at, target, .. } = entry.clone();
    Op::Undelete(pb::Undelete { directory: ROOT, name, died_at, target, new_name: new_name.into() })
}

pub fn wire(entry: &pb::Entry) -> Option<pb::VersionEntry> {
    Some(pb::VersionEntry { name: entry.name.clone(), died_at: entry.died_at, target: entry.target })
}

fn living(shard: &Shard) -> Vec<pb::Entry> {
    shard.list(pb::List { directory: ROOT, ..Default::default() })
}

/// Returns the dead entries including markers, oldest first.
fn dead(shard: &Shard, directory: u64) -> Vec<pb::Entry> {
    shard.list(pb::List { directory, dead: true, with_markers: true, ..Default::default() })
}

fn lock_living(shard: &mut Shard, until: u64) {
    let entry = wire(&living(shard)[0]);
    // The registry is not asked here.
    shard.ok(Op::LockVersion(pb::LockVersion { directory: ROOT, entry, until, legal_hold: None }));
}

#[test]
fn delete_marker_is_listed_only_on_request_and_never_in_historical_listings() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "a", b"1");
    let results = shard.batch(vec![unlink(ROOT, "a"), marker(ROOT, "a")]);
    let added = link(answer(&results[1]).unwrap());
    shard.verify();

    let [deleted, marked] = &dead(&shard, ROOT)[..] else { panic!("not two dead entries") };
    assert_eq!((deleted.target, deleted.version), (file, None));
    assert_eq!((marked.target, marked.died_at), (added.inode, added.created_at));
    assert!(marked.owned && marked.state().is_marker);
    assert_eq!(shard.stat(added.inode).unwrap().uid, 7);
    for newest_first in [false, true] {
        let plain = shard.list(pb::List { directory: ROOT, dead: true, newest_first, ..Default::default() });
        assert_eq!(plain, std::slice::from_ref(deleted));
    }
    for at in [marked.died_at - 1, marked.died_at, marked.died_at + 1] {
        assert_eq!(shard.list(pb::List { directory: ROOT, at, ..Default::default() }), []);
    }
}

#[test]
fn delete_marker_cannot_be_undeleted_and_purging_it_leaves_no_history_gap() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "other", b"");
    let before = shard.now;
    let mtime = shard.stat(ROOT).unwrap().mtime;
    shard.ok(marker(ROOT, "a"));
    assert_eq!(shard.stat(ROOT).unwrap().mtime, mtime);
    let marked = dead(&shard, ROOT).remove(0);
    assert_eq!(shard.refused(undelete(&marked, "b")), ShardError::NotFound);
    let pb::Entry { name, died_at, target, .. } = marked;
    let step = pb::LockDeadEdge {
        transaction: 1,
        directory: ROOT,
        name: name.clone(),
        died_at,
        target,
        areas: vec![],
    };
    assert_eq!(shard.refused(Op::LockDeadEdge(step)), ShardError::NotFound);

    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal: None }));
    assert_eq!(shard.stat(target), None);
    assert_eq!(shard.list(pb::List { directory: ROOT, at: before, ..Default::default() }).len(), 1);
    shard.verify();
}

#[test]
fn only_a_key_without_an_object_gets_a_delete_marker() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "file", b"");
    shard.mkdir(1, ROOT, "directory");
    shard.ok(Op::PutSmall(pb::PutSmall {
        directory: ROOT,
        name: "placeholder".into(),
        placeholder: true,
        ..Default::default()
    }));
    assert_eq!(shard.refused(marker(ROOT, "file")), ShardError::Exists);
    assert_eq!(shard.refused(marker(ROOT, beside("file"))), ShardError::Exists);
    for name in ["directory", "placeholder"] {
        assert_eq!(shard.refused(marker(ROOT, name)), ShardError::Exists);
        shard.ok(marker(ROOT, beside(name)));
    }
    assert_eq!(shard.refused(marker(ROOT, "a/b")), ShardError::InvalidName);
    shard.verify();
}

#[test]
fn version_keeps_its_state_when_renamed_within_the_same_s3_key() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "a", b"1");
    let since = living(&shard)[0].version_since();
    let until = shard.now + 10 * SECOND;
    lock_living(&mut shard, until);
    shard.ok(renamed("a", beside("a")));
    shard.ok(renamed(beside("a"), "a"));
    let state = Some(pb::VersionState { since: since.0, locked_until: until, ..Default::default() });
    assert_eq!(living(&shard)[0].version, state);
    let walk = pb::Walk { start: ROOT, components: vec!["a".into()], ..Default::default() };
    assert_eq!(shard.walk(&walk).unwrap().version, state);
    assert_eq!(shard.walk(&pb::Walk { at: shard.now, ..walk }).unwrap().version, None);

    shard.ok(unlink(ROOT, "a"));
    let deleted = dead(&shard, ROOT).into_iter().find(|entry| entry.owned).unwrap();
    assert_eq!(deleted.version, state);
    // An undeleted file is the newest version.
    shard.ok(undelete(&deleted, "a"));
    assert_eq!(
        living(&shard)[0].version,
        Some(pb::VersionState { locked_until: until, ..Default::default() })
    );
    shard.verify();

    shard.now = until;
    shard.ok(renamed("a", "b"));
    assert_eq!(living(&shard)[0].version, None);
    assert!(dead(&shard, ROOT).iter().all(|entry| entry.version.is_some() == entry.at_key().has_left));
    shard.verify();
}

#[test]
fn version_operations_require_their_level() {
    let mut shard = Shard::at_level(LEVEL_0_4_0 - 1);
    shard.put(ROOT, "a", b"1");
    shard.ok(renamed("a", beside("a")));
    let [entry] = &living(&shard)[..] else { panic!("not one entry") };
    assert_eq!(entry.version, None);
    let drop = pb::DropVersion { directory: ROOT, dropped: wire(entry), ..Default::default() };
    let lock = pb::LockVersion { directory: ROOT, entry: wire(entry), until: u64::MAX, legal_hold: None };
    for op in [marker(ROOT, "b"), Op::DropVersion(drop), Op::LockVersion(lock)] {
        assert_eq!(shard.refused(op), ShardError::UnsupportedVersion);
    }
    let list = pb::List { directory: ROOT, dead: true, newest_first: true, ..Default::default() };
    let Reply::Error(error) = shard.read(Read::List(list)) else { panic!("it was listed") };
    assert_eq!(code(&error), ShardError::UnsupportedVersion);
}

#[test]
fn write_delegation_blocks_version_operations_of_others() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    shard.put(directory, "a", b"1");
    shard.put(directory, "a", b"2");
    let entry = wire(&dead(&shard, directory)[0]);
    let key = schema::directory_key(InodeId(directory));
    let row: pb::DirectoryRow = schema::get(&shard.table, &key).unwrap().unwrap();
    overwrite(&mut shard, key, &pb::DirectoryRow { held_by: 5, ..row });
    overwrite(&mut shard, schema::lease_key(5), &pb::LeaseRow { token: 6, ..Default::default() });
    let drop = pb::DropVersion { directory, dropped: entry.clone(), ..Default::default() };
    let lock = pb::LockVersion { directory, entry, until: 0, legal_hold: Some(true) };
    for op in [marker(directory, "b"), Op::DropVersion(drop), Op::LockVersion(lock)] {
        assert_eq!(shard.refused(op), ShardError::Busy);
    }
}

fn overwrite(shard: &mut Shard, key: Vec<u8>, row: &impl Message) {
    shard.table.apply(Batch { changes: vec![(key.into(), Some(row.encode_to_vec().into()))] });
}

#[test]
fn fsck_finds_invalid_version_states() {
    type Damage = fn(&mut pb::EdgeRow, &mut pb::DeadEdgeRow);
    let damages: [Damage; 6] = [
        |living, _| living.version = Some(pb::VersionState { is_dropped: true, ..Default::default() }),
        |living, marker| living.version = marker.version,
        |living, _| living.version = Some(pb::VersionState { since: u64::MAX, ..Default::default() }),
        |_, marker| marker.owned = false,
        |_, marker| marker.created_at -= 1,
        |living, marker| marker.target = living.target,
    ];
    for (index, damage) in damages.into_iter().enumerate() {
        let mut shard = Shard::raised();
        shard.put(ROOT, "a", b"1");
        let died_at = link(shard.ok(marker(ROOT, "b"))).created_at;
        let living_key = schema::living_key(InodeId::ROOT, b"a");
        let dead_key = schema::dead_key(InodeId::ROOT, b"b", Time(died_at));
        let mut living: pb::EdgeRow = schema::get(&shard.table, &living_key).unwrap().unwrap();
        let mut marker: pb::DeadEdgeRow = schema::get(&shard.table, &dead_key).unwrap().unwrap();
        damage(&mut living, &mut marker);
        overwrite(&mut shard, living_key, &living);
        overwrite(&mut shard, dead_key, &marker);
        assert!(shard.findings().iter().any(|finding| finding.starts_with("SH-29")), "damage {index}");
    }
}
