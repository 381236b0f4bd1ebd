//! Tests for the operations that a shard performs without the coordinator, and how they interact with the
//! coordinator's transactions.

use eggs_machine::Tx;
use eggs_proto::limits::{BATCH_OPS_MAX, MKDIR_NAMES_MAX};
use eggs_proto::pb::Placing;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, InodeType, ShardError, ShardId, pb};
use eggs_shard_core::{Cluster, schema};
use prost::Message;

use crate::support::*;

fn mkdir(parent: u64, names: &[&'static str]) -> Op {
    let names = names.iter().map(|&name| name.into()).collect();
    Op::LocalMkdir(pb::LocalMkdir { parent, names, ..Default::default() })
}

fn made(answer: Answer) -> u64 {
    match answer {
        Answer::LocalMkdir(reply) => reply.inode,
        other => panic!("{other:?}"),
    }
}

fn rmdir(parent: u64, name: &'static str, target: u64) -> Op {
    Op::LocalRmdir(pb::LocalRmdir { parent, name: name.into(), target })
}

fn move_file((from, old): (u64, &'static str), target: u64, (to, new): (u64, &'static str)) -> Op {
    Op::LocalMove(pb::LocalMove {
        old_directory: from,
        old_name: old.into(),
        target,
        new_directory: to,
        new_name: new.into(),
        replace: pb::Replace::File.into(),
    })
}

fn exchange(
    (directory, name, target): (u64, &'static str, u64),
    (other_directory, other_name, other_target): (u64, &'static str, u64),
) -> Op {
    let name = name.into();
    let other_name = other_name.into();
    let op = pb::LocalExchange { directory, name, target, other_directory, other_name, other_target };
    Op::LocalExchange(op)
}

fn lock(transaction: u64, directory: u64, name: &'static str, target: u64) -> Op {
    Op::LockEdge(pb::LockEdge { transaction, directory, name: name.into(), target, areas: Vec::new() })
}

#[test]
fn nested_directories_are_created_in_one_step() {
    let mut shard = Shard::raised();
    let attributes = |mode| Some(pb::NewAttributes { mode, ..Default::default() });
    let xattrs = vec![pb::ExtendedAttribute { name: "a".into(), value: "b".into() }];
    let (at, answer) = shard.one(Op::LocalMkdir(pb::LocalMkdir {
        parent: ROOT,
        names: vec!["x".into(), "y".into()],
        on_the_way: attributes(0o755),
        attributes: attributes(0o700),
        more: Some(pb::MoreAttributes { xattrs: xattrs.clone(), ..Default::default() }),
    }));
    let x = made(answer.unwrap());
    let above = shard.stat(x).unwrap();
    let last = shard.stat(x + 1).unwrap();
    assert_eq!((above.parent, above.mode, above.mtime), (Some(ROOT), 0o755, at.0));
    assert_eq!((last.parent, last.mode, last.xattrs), (Some(x), 0o700, xattrs));
    assert_eq!(shard.stat(ROOT).unwrap().mtime, at.0);
    let file = shard.put(ROOT, "f", b"");
    let refusals = [
        (mkdir(ROOT, &[]), ShardError::Malformed),
        (mkdir(ROOT, &["n"; MKDIR_NAMES_MAX + 1]), ShardError::Malformed),
        (mkdir(ROOT, &["n", ".."]), ShardError::InvalidName),
        (mkdir(ROOT, &["x"]), ShardError::Exists),
        (mkdir(ROOT, &["f", "n"]), ShardError::Exists),
        (mkdir(file, &["n"]), ShardError::NotDirectory),
        (mkdir(x + 9, &["n"]), ShardError::NotFound),
        (mkdir(InodeId::new(InodeType::Directory, ShardId(2), 1).0, &["n"]), ShardError::Malformed),
    ];
    for (op, error) in refusals {
        assert_eq!(shard.refused(op.clone()), error, "{op:?}");
    }
    let long: &'static str = "long names make a path that is too long".repeat(6).leak();
    assert_eq!(shard.refused(mkdir(ROOT, &[long; 20])), ShardError::NameTooLong);
    // One write cannot create more directories than the maximum number of operations.
    let many = vec![mkdir(x, &["n"; MKDIR_NAMES_MAX]); BATCH_OPS_MAX / MKDIR_NAMES_MAX + 1];
    assert_eq!(code(&shard.prepare(many, false).unwrap_err()), ShardError::TooLarge);
    shard.verify();
}

#[test]
fn local_rmdir_matches_coordinator_rmdir() {
    let mut alone = Shard::raised();
    let mut together = Shard::raised();
    for shard in [&mut alone, &mut together] {
        shard.mkdir(1, ROOT, "d");
    }
    let directory = alone.list(pb::List { directory: ROOT, ..Default::default() })[0].target;
    let (at, answer) = alone.one(rmdir(ROOT, "d", directory));
    answer.unwrap();
    let results = together.batch(vec![
        Op::LockDirectory(pb::LockDirectory { transaction: 2, directory, owner: ROOT, removed: false }),
        Op::UnlinkEdge(pb::UnlinkEdge {
            transaction: 2,
            directory: ROOT,
            name: "d".into(),
            target: directory,
            owned: true,
            ..Default::default()
        }),
        Op::RemoveDirectory(pb::RemoveDirectory { transaction: 2, directory }),
    ]);
    let dead = |shard: &Shard| shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() });
    let [ours, theirs] = [dead(&alone), dead(&together)].map(|mut dead| dead.remove(0));
    assert_eq!((ours.died_at, theirs.died_at), (at.0, results[1].time));
    assert_eq!((ours.owned, ours.target), (theirs.owned, theirs.target));
    assert_eq!(alone.stat(directory).unwrap().parent, together.stat(directory).unwrap().parent);
    for shard in [&alone, &together] {
        shard.verify();
    }
}

#[test]
fn local_rmdir_respects_locks_and_remaining_entries() {
    let mut shard = Shard::raised();
    let d = shard.mkdir(1, ROOT, "d");
    let other = shard.mkdir(2, ROOT, "o");
    let file = shard.put(d, "f", b"");
    assert_eq!(shard.refused(rmdir(ROOT, "d", other)), ShardError::Changed);
    assert_eq!(shard.refused(rmdir(ROOT, "n", d)), ShardError::NotFound);
    assert_eq!(shard.refused(rmdir(d, "f", file)), ShardError::NotDirectory);
    assert_eq!(shard.refused(rmdir(ROOT, "d", d)), ShardError::NotEmpty);
    // The only entry is being moved elsewhere.
    shard.ok(lock(3, d, "f", file));
    assert_eq!(shard.refused(rmdir(ROOT, "d", d)), ShardError::Locked);
    shard.put(d, "g", b"");
    assert_eq!(shard.refused(rmdir(ROOT, "d", d)), ShardError::NotEmpty);
    shard.ok(unlink(d, "g"));
    shard.ok(Op::UnlockEdge(pb::UnlockEdge { transaction: 3, directory: d, name: "f".into() }));
    shard.ok(unlink(d, "f"));
    // The directory itself is being moved.
    shard.ok(lock(4, ROOT, "d", d));
    assert_eq!(shard.refused(rmdir(ROOT, "d", d)), ShardError::Locked);
    let link =
        pb::LinkEdge { transaction: 4, directory: other, name: "d".into(), target: d, ..Default::default() };
    shard.ok(Op::LinkEdge(link));
    assert_eq!(shard.refused(rmdir(other, "d", d)), ShardError::Locked, "the owner is still to be set");
    shard.ok(Op::SetOwner(pb::SetOwner { transaction: 4, directory: d, owner: other }));
    shard.ok(rmdir(other, "d", d));
    // The old name can be unlinked regardless of what has happened to the directory.
    let directory = ROOT;
    let name = "d".into();
    let old = pb::UnlinkEdge { transaction: 4, directory, name, target: d, ..Default::default() };
    shard.ok(Op::UnlinkEdge(old));
    // A directory that a transaction is removing.
    shard.ok(Op::LockDirectory(pb::LockDirectory {
        transaction: 5,
        directory: other,
        owner: ROOT,
        removed: false,
    }));
    assert_eq!(shard.refused(rmdir(ROOT, "o", other)), ShardError::Locked);
    assert_eq!(shard.refused(mkdir(other, &["n"])), ShardError::Locked);
    shard.ok(Op::UnlockDirectory(pb::UnlockDirectory { transaction: 5, directory: other }));
    shard.ok(rmdir(ROOT, "o", other));
    shard.verify();
}

#[test]
fn local_move_changes_both_names_at_one_instant() {
    let mut shard = Shard::raised();
    let d = shard.mkdir(1, ROOT, "d");
    let file = shard.put(ROOT, "f", b"1");
    let old = shard.put(d, "g", b"2");
    let (at, answer) = shard.one(move_file((ROOT, "f"), file, (d, "g")));
    let reply = link(answer.unwrap());
    assert_eq!((reply.inode, reply.replaced, reply.created_at), (file, old, at.0));
    let list = |directory, dead| pb::List { directory, dead, ..Default::default() };
    let gone = &shard.list(list(ROOT, true))[0];
    assert_eq!((gone.target, gone.owned, gone.died_at), (file, false, at.0));
    let replaced = &shard.list(list(d, true))[0];
    assert_eq!((replaced.target, replaced.owned, replaced.died_at), (old, true, at.0));
    let refusals = [
        (move_file((d, "g"), file, (d, "h")), ShardError::Malformed),
        (move_file((ROOT, "d"), d, (d, "h")), ShardError::Malformed),
        (move_file((d, "g"), old, (ROOT, "h")), ShardError::Changed),
        (move_file((d, "g"), file, (ROOT, "d")), ShardError::IsDirectory),
        (move_file((ROOT, "f"), file, (d, "h")), ShardError::NotFound),
    ];
    for (op, error) in refusals {
        assert_eq!(shard.refused(op.clone()), error, "{op:?}");
    }
    shard.ok(lock(2, d, "g", file));
    assert_eq!(shard.refused(move_file((d, "g"), file, (ROOT, "f"))), ShardError::Locked);
    shard.verify();
}

#[test]
fn two_names_are_exchanged_at_one_instant() {
    let mut shard = Shard::raised();
    let d = shard.mkdir(1, ROOT, "d");
    let file = shard.put(ROOT, "f", b"1");
    let other = shard.put(d, "g", b"2");
    let (at, answer) = shard.one(exchange((ROOT, "f", file), (d, "g", other)));
    let reply = link(answer.unwrap());
    assert_eq!((reply.inode, reply.replaced, reply.created_at), (other, file, at.0));
    let found = |shard: &Shard, directory, name: &'static str, at| {
        let walk = pb::Walk { start: directory, components: vec![name.into()], at, ..Default::default() };
        shard.walk(&walk).unwrap().inode
    };
    for (then, f, g) in [(at.0 - 1, file, other), (at.0, other, file), (0, other, file)] {
        assert_eq!((found(&shard, ROOT, "f", then), found(&shard, d, "g", then)), (f, g), "{then}");
    }
    assert_eq!(shard.refused(exchange((ROOT, "f", file), (d, "g", other))), ShardError::Changed);
    assert_eq!(shard.refused(exchange((ROOT, "d", d), (d, "g", file))), ShardError::Malformed);
    shard.ok(lock(2, d, "g", file));
    assert_eq!(shard.refused(exchange((ROOT, "f", other), (d, "g", file))), ShardError::Locked);
    shard.verify();
}

/// `rm -r` removes a directory and its files in one write. The client retries the operations that found a
/// lock.
#[test]
fn batch_removes_files_and_directory_unless_one_is_locked() {
    let mut shard = Shard::raised();
    let d = shard.mkdir(1, ROOT, "d");
    let f = shard.put(d, "f", b"");
    shard.put(d, "g", b"");
    shard.ok(lock(2, d, "f", f));
    let remove = |shard: &mut Shard| -> Vec<Option<ShardError>> {
        let results = shard.batch(vec![unlink(d, "f"), unlink(d, "g"), rmdir(ROOT, "d", d)]);
        results.iter().map(|result| answer(result).err()).collect()
    };
    assert_eq!(remove(&mut shard), [Some(ShardError::Locked), None, Some(ShardError::Locked)]);
    shard.ok(Op::UnlockEdge(pb::UnlockEdge { transaction: 2, directory: d, name: "f".into() }));
    // Another client has added a file in the meantime.
    shard.put(d, "h", b"");
    assert_eq!(remove(&mut shard), [None, Some(ShardError::NotFound), Some(ShardError::NotEmpty)]);
    shard.ok(unlink(d, "h"));
    assert_eq!(remove(&mut shard), [Some(ShardError::NotFound), Some(ShardError::NotFound), None]);
    shard.verify();
}

/// Changes a shard's counters directly, which is faster than creating that many directories.
fn count(shard: &mut Shard, change: impl FnOnce(&mut pb::ShardMetaRow)) {
    let mut meta: pb::ShardMetaRow = schema::get(&shard.table, schema::META_KEY).unwrap().unwrap();
    change(&mut meta);
    let mut tx = Tx::new(&shard.table, shard.hash);
    tx.put(schema::META_KEY, meta.encode_to_vec()).unwrap();
    let (batch, hash) = tx.finish();
    shard.table.apply(batch);
    shard.hash = hash;
}

#[test]
fn new_directories_are_placed_elsewhere_when_shard_is_heavy() {
    /// The weight that a shard may always have, however small the other shards are.
    const BASE_ALLOWANCE: u64 = 49_152;
    let mut shard = Shard::raised();
    let d = shard.mkdir(1, ROOT, "d");
    let said =
        |shard: &Shard, start| shard.walk(&pb::Walk { start, ..Default::default() }).unwrap().placing();
    let make = |shard: &mut Shard, name| match shard.ok(mkdir(d, &[name])) {
        Answer::LocalMkdir(made) => (made.weight, made.placing()),
        other => panic!("{other:?}"),
    };
    assert_eq!((said(&shard, ROOT), said(&shard, d)), (Placing::Spreads, Placing::Stays));
    count(&mut shard, |meta| meta.next_directory = BASE_ALLOWANCE);
    assert_eq!(make(&mut shard, "a"), (BASE_ALLOWANCE, Placing::Stays));
    assert_eq!(said(&shard, d), Placing::Stays);
    assert_eq!(make(&mut shard, "b"), (BASE_ALLOWANCE + 1, Placing::Leaves));
    assert_eq!((said(&shard, ROOT), said(&shard, d)), (Placing::Spreads, Placing::Leaves));
    // The other shards now have the same weight.
    let place =
        pb::GroupPlace { group: 2, leader: 1, alive: true, weight: BASE_ALLOWANCE, ..Default::default() };
    let map = pb::ClusterMapReply { groups: vec![place], ..Default::default() };
    let alone = std::mem::replace(&mut shard.cluster, Cluster::from_map(&map));
    assert_eq!(said(&shard, d), Placing::Stays);
    assert_eq!(make(&mut shard, "c"), (BASE_ALLOWANCE + 2, Placing::Stays));
    shard.cluster = alone;
    // Permanently deleted inodes no longer count, and 16 files weigh as much as one directory.
    count(&mut shard, |meta| meta.gone_directories = 2);
    assert_eq!(said(&shard, d), Placing::Stays);
    count(&mut shard, |meta| meta.next_file = 17);
    assert_eq!(said(&shard, d), Placing::Leaves);
    count(&mut shard, |meta| meta.gone_files = 1);
    assert_eq!(said(&shard, d), Placing::Stays);
}
