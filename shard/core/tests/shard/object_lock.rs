//! SH-31: no operation takes a file from its locked entry.

use bytes::Bytes;
use eggs_proto::names::other_of_key;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, ShardError, pb};

use crate::support::*;

const DAY: u64 = 24 * 3600 * SECOND;

fn entry(name: &'static str, died_at: u64, target: u64) -> Option<pb::VersionEntry> {
    Some(pb::VersionEntry { name: name.into(), died_at, target })
}

fn lock(directory: u64, entry: Option<pb::VersionEntry>, until: u64, legal_hold: Option<bool>) -> Op {
    Op::LockVersion(pb::LockVersion { directory, entry, until, legal_hold })
}

fn death_of(shard: &Shard, directory: u64, file: u64) -> pb::Entry {
    let dead = shard.list(pb::List { directory, dead: true, ..Default::default() });
    dead.into_iter().find(|entry| entry.target == file && entry.owned).unwrap()
}

fn purge(directory: u64, death: &pb::Entry, removal: Option<pb::Removal>) -> Op {
    let pb::Entry { name, died_at, target, .. } = death.clone();
    Op::Purge(pb::Purge { directory, name, died_at, target, owned: true, removal })
}

/// Returns the operations that would take the file `f` from its living entry. `g` is in the same directory,
/// and `h` is in `other`.
fn moves(directory: u64, other: u64, [f, g, h]: [u64; 3]) -> Vec<Op> {
    let name = || Bytes::from("f");
    let exchange = |(name, target): (&'static str, u64), (other_name, other_target): (&'static str, u64)| {
        Op::Exchange(pb::Exchange {
            directory,
            name: name.into(),
            target,
            other_name: other_name.into(),
            other_target,
        })
    };
    let across = |(directory, name, target): (u64, &'static str, u64),
                  (other_directory, other_name, other_target): (u64, &'static str, u64)| {
        let name = name.into();
        let other_name = other_name.into();
        Op::LocalExchange(pb::LocalExchange {
            directory,
            name,
            target,
            other_directory,
            other_name,
            other_target,
        })
    };
    vec![
        rename(directory, "f", "new", pb::Replace::Refuse),
        exchange(("f", f), ("g", g)),
        exchange(("g", g), ("f", f)),
        across((directory, "f", f), (other, "h", h)),
        across((other, "h", h), (directory, "f", f)),
        Op::LocalMove(pb::LocalMove {
            old_directory: directory,
            old_name: name(),
            new_directory: other,
            new_name: name(),
            target: f,
            ..Default::default()
        }),
        Op::HardLink(pb::HardLink {
            file: f,
            directory,
            name: name(),
            new_directory: directory,
            new_name: "link".into(),
            ..Default::default()
        }),
        Op::LockEdge(pb::LockEdge {
            transaction: 10,
            directory,
            name: name(),
            target: f,
            ..Default::default()
        }),
        Op::ExchangeEdge(pb::ExchangeEdge {
            transaction: 11,
            directory,
            name: name(),
            target: f,
            new_target: h,
            ..Default::default()
        }),
        Op::DropVersion(pb::DropVersion { directory, dropped: entry("f", 0, f), ..Default::default() }),
    ]
}

/// Returns the operations that would take a file from its dead entry.
fn removals(directory: u64, death: &pb::Entry) -> Vec<Op> {
    let pb::Entry { died_at, target, .. } = *death;
    let name = || death.name.clone();
    vec![
        purge(directory, death, None),
        Op::PurgeDeadEdge(pb::PurgeDeadEdge {
            transaction: 12,
            directory,
            name: name(),
            died_at,
            target,
            removal: None,
        }),
        Op::Undelete(pb::Undelete { directory, name: name(), died_at, target, new_name: "new".into() }),
        Op::LockDeadEdge(pb::LockDeadEdge {
            transaction: 13,
            directory,
            name: name(),
            died_at,
            target,
            areas: Vec::new(),
        }),
        Op::DropVersion(pb::DropVersion {
            directory,
            dropped: entry("f", died_at, target),
            ..Default::default()
        }),
    ]
}

fn is_collected(shard: &mut Shard, directory: u64, death: &pb::Entry) -> bool {
    let removal = Some(pb::Removal {
        pins_read_at: shard.now,
        knows_versions: true,
        knows_moved_versions: true,
        ..Default::default()
    });
    let deaths =
        vec![pb::CollectedDeath { name: death.name.clone(), died_at: death.died_at, target: death.target }];
    match shard.ok(Op::Collect(pb::Collect { directory, removal, deaths })) {
        Answer::Collect(reply) => reply.left.is_empty(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn locked_file_can_be_replaced_but_not_removed_until_lock_ends() {
    for legal_hold in [None, Some(true)] {
        let mut shard = Shard::raised();
        let [directory, other] = [(1, "d"), (2, "other")].map(|(step, name)| shard.mkdir(step, ROOT, name));
        let files =
            [(directory, "f"), (directory, "g"), (other, "h")].map(|(at, name)| shard.put(at, name, b"1"));
        let until = if legal_hold.is_some() { 0 } else { shard.now + 2 * DAY };
        shard.ok(lock(directory, entry("f", 0, files[0]), until, legal_hold));
        for op in moves(directory, other, files) {
            assert_eq!(shard.refused(op.clone()), ShardError::ObjectLocked, "{op:?}");
        }

        shard.put(directory, "f", b"2");
        let death = death_of(&shard, directory, files[0]);
        shard.now += DAY;
        for op in removals(directory, &death) {
            assert_eq!(shard.refused(op.clone()), ShardError::ObjectLocked, "{op:?}");
        }
        assert!(!is_collected(&mut shard, directory, &death));

        shard.now += DAY;
        if legal_hold.is_some() {
            assert!(!is_collected(&mut shard, directory, &death));
            shard.ok(lock(directory, entry("f", death.died_at, files[0]), 0, Some(false)));
        }
        assert!(is_collected(&mut shard, directory, &death));
        shard.verify();
    }
}

#[test]
fn lock_cannot_be_shortened_and_only_the_cluster_secret_breaks_it() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "f", b"1");
    let until = shard.now + DAY;
    for until in [until - 1, until, until] {
        shard.ok(lock(ROOT, entry("f", 0, file), until, None));
    }
    assert_eq!(shard.refused(lock(ROOT, entry("f", 0, file), until - 1, None)), ShardError::ObjectLocked);
    shard.ok(lock(ROOT, entry("f", 0, file), 0, Some(false)));

    let second = Bytes::from(other_of_key(b"f").unwrap());
    for (old_name, new_name) in [("f".into(), second.clone()), (second, "f".into())] {
        shard.ok(Op::Rename(pb::Rename { directory: ROOT, old_name, new_name, replace: 0 }));
    }
    shard.ok(unlink(ROOT, "f"));
    let pb::Entry { name, died_at, target, .. } = death_of(&shard, ROOT, file);
    shard.ok(Op::Undelete(pb::Undelete { directory: ROOT, name, died_at, target, new_name: Bytes::new() }));
    shard.ok(unlink(ROOT, "f"));
    let death = death_of(&shard, ROOT, file);
    assert_eq!(death.state().locked_until, until);

    let breaking = purge(ROOT, &death, Some(pb::Removal { breaks_locks: true, ..Default::default() }));
    assert_eq!(code(&shard.prepare(vec![breaking.clone()], false).unwrap_err()), ShardError::Unauthorized);
    shard.ok(breaking);
    assert_eq!(shard.stat(file), None);
    shard.verify();
}

#[test]
fn only_listed_entry_of_plain_file_can_be_locked() {
    let mut shard = Shard::raised();
    let until = shard.now + DAY;
    let old = shard.put(ROOT, "f", b"1");
    let file = shard.put(ROOT, "f", b"2");
    assert_eq!(shard.refused(lock(ROOT, entry("f", 0, old), until, None)), ShardError::Changed);
    assert_eq!(shard.refused(lock(ROOT, None, until, None)), ShardError::Malformed);
    let link = pb::HardLink {
        file,
        directory: ROOT,
        name: "f".into(),
        new_directory: ROOT,
        new_name: "g".into(),
        ..Default::default()
    };
    let Answer::HardLink(made) = shard.ok(Op::HardLink(link)) else { panic!("no link") };
    assert!(InodeId(made.link).is_link());
    assert_eq!(shard.refused(lock(ROOT, entry("g", 0, made.link), until, None)), ShardError::Malformed);
    assert_eq!(shard.refused(lock(made.anchor, entry("file", 0, file), until, None)), ShardError::Malformed);
}
