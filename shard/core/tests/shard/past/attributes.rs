//! Attributes can be read as they were at an instant, and their changes take few rows.

use eggs_proto::ShardError;
use eggs_proto::limits::{LEVEL_0_4_0, PAST_ATTRIBUTES_MAX};
use eggs_shard_core::schema;

use super::*;

#[test]
fn below_level_4_only_the_last_changes_are_kept() {
    let mut shard = Shard::at_level(LEVEL_0_4_0 - 1);
    let file = shard.put(ROOT, "f", b"1");
    let mut modes = vec![(shard.stat(file).unwrap().created_at, 0o644)];
    for mode in 0..PAST_ATTRIBUTES_MAX as u32 + 3 {
        modes.push((shard.one(set(file, mode)).0.0, mode));
    }
    // Attributes before the oldest retained change are unknown, so the oldest ones are shown instead.
    let oldest = modes[3];
    for (index, &(at, mode)) in modes.iter().enumerate() {
        let until = modes.get(index + 1).map_or(at, |next| next.0 - 1);
        for at in [at, until] {
            let attributes = stat_at(&shard, file, at);
            let expected = if index < 3 { oldest.1 } else { mode };
            assert_eq!((attributes.mode, attributes.later), (expected, index < 3), "at {at}");
            assert!(attributes.changed_at <= at);
        }
    }
    let at = modes[5].0;
    let list = pb::List { directory: ROOT, at, want_attributes: true, ..Default::default() };
    assert_eq!(shard.list(list)[0].attributes.as_ref().unwrap().mode, modes[5].1);
    let walk = pb::Walk {
        start: ROOT,
        components: vec!["f".into()],
        at,
        want_attributes: true,
        ..Default::default()
    };
    assert_eq!(shard.walk(&walk).unwrap().attributes.unwrap().mode, modes[5].1);
    shard.verify();
    // The history rows are deleted with the inode.
    shard.ok(unlink(ROOT, "f"));
    let death = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    let name = death.name;
    let died_at = death.died_at;
    let target = death.target;
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal: None }));
    assert!(shard.rows().iter().all(|(key, _)| key[0] != schema::PAST_ATTRIBUTES));
    shard.verify();
}

/// Each run of `sync` sets the times of the directories that it has changed.
#[test]
fn directory_mtime_changes_write_no_history_rows() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    let made = shard.stat(directory).unwrap();
    let (chmod, _) = shard.one(set(directory, 0o700));
    let rows = shard.rows().len();
    let set_mtime = |mtime| {
        Op::SetAttributes(pb::SetAttributes { inode: directory, mtime: Some(mtime), ..Default::default() })
    };
    // Use times far in the past, so that the value does not reveal when it was set.
    let times: Vec<u64> = (1..20).map(|mtime| shard.one(set_mtime(mtime)).0.0).collect();
    assert_eq!(shard.rows().len(), rows);
    assert_eq!((stat_at(&shard, directory, chmod.0 - 1).mode, made.mode), (0o755, 0o755));
    assert_eq!(stat_at(&shard, directory, chmod.0).mode, 0o700);
    let mtime = |shard: &Shard, at| stat_at(shard, directory, at).mtime;
    assert_eq!((mtime(&shard, chmod.0), mtime(&shard, times[18] - 1)), (0, 0), "it has changed since");
    assert_eq!(mtime(&shard, times[18]), 19);
    // Other attribute changes do not hide the modification time, but entry changes do.
    shard.ok(set(directory, 0o711));
    assert_eq!(mtime(&shard, times[18]), 19);
    shard.put(directory, "f", b"1");
    let put_at = shard.stat(directory).unwrap().mtime;
    assert_eq!((mtime(&shard, times[18]), mtime(&shard, put_at)), (0, put_at));
    let walk =
        pb::Walk { start: ROOT, components: vec!["d".into()], want_attributes: true, ..Default::default() };
    let walked = shard.walk(&pb::Walk { at: times[18], ..walk }).unwrap().attributes.unwrap();
    assert_eq!((walked.mtime, walked.mode), (0, 0o700));
    shard.verify();
}

#[test]
fn history_row_stores_only_replaced_values() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "f", b"1");
    let first = xattr("user.a");
    let large = pb::ExtendedAttribute { name: "user.b".into(), value: vec![1; 60_000].into() };
    let change = |set: Vec<pb::ExtendedAttribute>, remove: Vec<bytes::Bytes>| {
        let set = pb::SetAttributes {
            inode: file,
            set_xattrs: set,
            remove_xattrs: remove,
            mtime: Some(7),
            ..Default::default()
        };
        Op::SetAttributes(set)
    };
    let made_at = shard.stat(file).unwrap().mtime;
    let (added, _) = shard.one(change(vec![first.clone(), large.clone()], vec![]));
    let (chmod, _) = shard.one(set(file, 0o600));
    let other = pb::ExtendedAttribute { value: "other".into(), ..first.clone() };
    let (removed, _) = shard.one(change(vec![other.clone()], vec!["user.b".into()]));
    let sizes = shard.rows().into_iter().filter(|(key, _)| key[0] == schema::PAST_ATTRIBUTES);
    let sizes: Vec<bool> = sizes.map(|(_, value)| value.len() > 100).collect();
    assert_eq!(sizes, [false, false, true], "a change of the mode has the attributes in it");
    let at = |at: u64| {
        let attributes = stat_at(&shard, file, at);
        (attributes.mode, attributes.mtime, attributes.xattrs)
    };
    assert_eq!(at(added.0 - 1), (0o644, made_at, vec![]));
    assert_eq!(at(added.0), (0o644, 7, vec![first.clone(), large.clone()]));
    assert_eq!(at(chmod.0), (0o600, 7, vec![first, large]));
    assert_eq!(at(removed.0), (0o600, 7, vec![other]));
    shard.verify();
}

#[test]
fn access_time_changes_write_no_history_rows() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "f", b"1");
    let rows = shard.rows().len();
    for atime in 0..3 {
        let set = pb::SetAttributes { inode: file, atime: Some(atime), ..Default::default() };
        let (time, _) = shard.one(Op::SetAttributes(set));
        assert_eq!(shard.stat(file).unwrap().changed_at, time.0);
    }
    assert_eq!(shard.rows().len(), rows);
}

#[test]
fn xattr_conditions_are_enforced() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "f", b"1");
    let set = |with: &[&'static str], without: &[&'static str]| {
        let names = |names: &[&'static str]| names.iter().map(|&name| name.into()).collect();
        Op::SetAttributes(pb::SetAttributes {
            inode: file,
            set_xattrs: vec![xattr("user.a")],
            with_xattrs: names(with),
            without_xattrs: names(without),
            ..Default::default()
        })
    };
    assert_eq!(shard.refused(set(&["user.a"], &[])), ShardError::NoAttribute);
    shard.ok(set(&[], &["user.a"]));
    assert_eq!(shard.refused(set(&[], &["user.b", "user.a"])), ShardError::Exists);
    shard.ok(set(&["user.a"], &["user.b"]));
}
