//! Names record where they came from and went to, and directories record since when their history is
//! complete.

use eggs_proto::limits::FORMER_PARENTS_MAX;
use eggs_proto::{InodeId, ShardError};
use eggs_shard_core::schema;

use super::*;

#[test]
fn moved_names_record_origin_and_destination() {
    let mut shard = Shard::raised();
    let f = shard.put(ROOT, "f", b"1");
    let g = shard.put(ROOT, "g", b"1");
    let (time, _) = shard.one(rename(ROOT, "f", "h", pb::Replace::File));
    assert_eq!(shard.stat(f).unwrap().changed_at, time.0);
    let exchange =
        pb::Exchange { directory: ROOT, name: "g".into(), other_name: "h".into(), ..Default::default() };
    shard.ok(Op::Exchange(exchange));
    let living = shard.list(pb::List { directory: ROOT, ..Default::default() });
    let of = |entry: &pb::Entry| (entry.target, entry.came_from.clone(), entry.went_to.clone());
    let expected = [(f, Some(other("h")), None), (g, Some(other("g")), None)];
    assert_eq!(living.iter().map(of).collect::<Vec<_>>(), expected);
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() });
    let expected =
        [(f, None, Some(other("h"))), (g, None, Some(other("h"))), (f, Some(other("f")), Some(other("g")))];
    assert_eq!(dead.iter().map(of).collect::<Vec<_>>(), expected);
    shard.verify();
}

#[test]
fn directories_record_former_parents() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    let parents: Vec<u64> = (2..22).map(|n| shard.mkdir(n, ROOT, &format!("p{n}"))).collect();
    let row = |shard: &Shard| -> pb::DirectoryRow {
        schema::get(&shard.table, &schema::directory_key(InodeId(directory))).unwrap().unwrap()
    };
    for (n, &owner) in parents.iter().enumerate() {
        let transaction = 100 + n as u64;
        shard.ok(Op::SetOwner(pb::SetOwner { transaction, directory, owner }));
    }
    let was_in: Vec<u64> = row(&shard).was_in.iter().map(|was| was.directory).collect();
    assert_eq!(was_in.len(), FORMER_PARENTS_MAX);
    assert_eq!(was_in[0], 0, "there were others before");
    assert_eq!(was_in[1..], parents[parents.len() - FORMER_PARENTS_MAX..parents.len() - 1]);
    // A repeated parent is recorded once, with the latest instant.
    for (transaction, owner) in [(200, parents[18]), (201, parents[19])] {
        shard.ok(Op::SetOwner(pb::SetOwner { transaction, directory, owner }));
    }
    let was_in = row(&shard).was_in;
    assert_eq!(was_in.iter().filter(|was| was.directory == parents[18]).count(), 1);
    assert_eq!(was_in.last().unwrap().until, row(&shard).changed_at);
    let transaction = 300;
    let owner = parents[19];
    shard.ok(Op::LockDirectory(pb::LockDirectory { transaction, directory, owner, removed: false }));
    shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory }));
    assert_eq!(row(&shard).was_in.last().unwrap().directory, parents[19]);
    // An undone revival records no former parent.
    let before = row(&shard).was_in;
    shard.ok(Op::ReviveDirectory(pb::ReviveDirectory { transaction: 301, directory, owner: ROOT }));
    shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction: 301, directory }));
    assert_eq!(row(&shard).was_in, before);
}

#[test]
fn collector_can_drop_former_parents() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    shard.put(directory, "f", b"");
    shard.ok(unlink(directory, "f"));
    let other = shard.mkdir(2, ROOT, "p");
    let row = |shard: &Shard| -> pb::DirectoryRow {
        schema::get(&shard.table, &schema::directory_key(InodeId(directory))).unwrap().unwrap()
    };
    for (transaction, owner) in [(3, other), (4, ROOT)] {
        shard.ok(Op::SetOwner(pb::SetOwner { transaction, directory, owner }));
    }
    let before = row(&shard);
    let [first, second] = before.was_in[..] else { panic!("{before:?}") };
    // The collector does not know yet that the directory was in that parent again.
    let old = pb::FormerParent { until: second.until - 1, ..second };
    shard.ok(Op::Visited(pb::Visited { directory, next: 0, over: vec![first, old], pinned_bytes: None }));
    assert_eq!(row(&shard), pb::DirectoryRow { was_in: vec![second], ..before });
    shard.verify();
}

#[test]
fn directory_reports_oldest_complete_instant() {
    let mut shard = Shard::raised();
    let stays = shard.put(ROOT, "stays", b"1");
    shard.put(ROOT, "f", b"1");
    let (died_at, _) = shard.one(unlink(ROOT, "f"));
    let died_at = died_at.0;
    let death = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() }).remove(0);
    let list = |at| Read::List(pb::List { directory: ROOT, at, ..Default::default() });
    assert!(matches!(shard.read(list(died_at - 1)), Reply::List(reply) if reply.entries.len() == 2));
    let name = death.name;
    let target = death.target;
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal: None }));
    let Reply::Error(error) = shard.read(list(died_at - 1)) else { panic!("listed") };
    assert_eq!((code(&error), error.oldest), (ShardError::Collected, died_at));
    assert!(matches!(shard.read(list(died_at)), Reply::List(reply) if reply.entries.len() == 1));
    let walk = |name: &'static str| {
        let components = vec![name.into()];
        let at = died_at - 1;
        let reply = shard.walk(&pb::Walk { start: ROOT, components, at, ..Default::default() }).unwrap();
        (reply.consumed, reply.inode, reply.stopped.map(|error| code(&error)))
    };
    // A name that is found did exist then. Whether other names existed is unknown.
    assert_eq!(walk("stays"), (1, stays, None));
    assert_eq!(walk("f"), (0, ROOT, Some(ShardError::Collected)));
    shard.verify();
}

/// GC-3: the file existed at that instant, so no reply may claim that it did not.
#[test]
fn moved_and_purged_file_is_reported_as_collected_at_old_name() {
    let mut shard = Shard::raised();
    let old = shard.mkdir(1, ROOT, "old");
    let new = shard.mkdir(2, ROOT, "new");
    let target = shard.put(old, "f", b"1");
    let at = shard.now;
    // Move the file as the coordinator would.
    let link = pb::LinkEdge {
        transaction: 3,
        directory: new,
        name: "g".into(),
        target,
        came_from: Some(pb::OtherName { directory: old, name: "f".into(), died_at: 0 }),
        ..Default::default()
    };
    shard.ok(Op::LinkEdge(link));
    let unlink_edge = pb::UnlinkEdge {
        transaction: 3,
        directory: old,
        name: "f".into(),
        target,
        went_to: Some(pb::OtherName { directory: new, name: "g".into(), died_at: 0 }),
        ..Default::default()
    };
    let (moved_at, _) = shard.one(Op::UnlinkEdge(unlink_edge));
    let (died_at, _) = shard.one(unlink(new, "g"));
    let walk = |shard: &Shard, start, components: &[&'static str], at| {
        let components = components.iter().map(|&name| name.into()).collect();
        let walk = pb::Walk { start, components, at, want_attributes: true, ..Default::default() };
        shard.walk(&walk).unwrap()
    };
    assert_eq!(walk(&shard, ROOT, &["old", "f"], at).attributes.unwrap().inode, target);
    let directory = new;
    let name = "g".into();
    let died_at = died_at.0;
    shard.ok(Op::Purge(pb::Purge { directory, name, died_at, target, owned: true, removal: None }));
    let reply = walk(&shard, ROOT, &["old", "f"], at);
    let stopped = reply.stopped.unwrap();
    assert_eq!((reply.consumed, reply.inode, code(&stopped)), (1, old, ShardError::Collected));
    // The name is readable again from the instant of the move, when it no longer existed.
    assert_eq!(stopped.oldest, moved_at.0);
    let stopped = walk(&shard, ROOT, &["old", "f"], moved_at.0).stopped.unwrap();
    assert_eq!(code(&stopped), ShardError::NotFound);
    // A client that comes from a directory of another shard begins at the inode.
    let stopped = |start, at| walk(&shard, start, &[], at).stopped.map(|error| code(&error));
    assert_eq!((stopped(target, at), stopped(target, 0)), (Some(ShardError::Collected), None));
    assert_eq!(stopped(target + 1, at), None, "it was not made yet");
    shard.verify();
}

#[test]
fn purged_directory_is_reported_as_collected_in_history() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    let at = shard.now;
    let transaction = 2;
    let owner = ROOT;
    shard.ok(Op::LockDirectory(pb::LockDirectory { transaction, directory, owner, removed: false }));
    let unlink = pb::UnlinkEdge {
        transaction,
        directory: ROOT,
        name: "d".into(),
        target: directory,
        owned: true,
        ..Default::default()
    };
    shard.ok(Op::UnlinkEdge(unlink));
    shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory }));
    let list = |directory, at| Read::List(pb::List { directory, at, ..Default::default() });
    assert!(matches!(shard.read(list(directory, at)), Reply::List(reply) if reply.entries.is_empty()));
    let transaction = 3;
    shard.ok(Op::LockDirectory(pb::LockDirectory { transaction, directory, owner: 0, removed: true }));
    shard.ok(Op::PurgeDirectory(pb::PurgeDirectory { transaction, directory }));
    let refused = |directory, at| match shard.read(list(directory, at)) {
        Reply::Error(error) => code(&error),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        (refused(directory, at), refused(directory, 0)),
        (ShardError::Collected, ShardError::NotFound)
    );
    assert_eq!(refused(directory + 1, at), ShardError::NotFound, "it was not made yet");
}
