//! SH-23: a placeholder appears as an empty file in the present, and does not appear in history.

use eggs_machine::Batch;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::{InodeId, InodeType, ShardError, ShardId};
use eggs_shard_core::schema;

use super::*;

fn placeholder(name: &str) -> Op {
    put(name, |put| (put.bytes, put.placeholder) = ("".into(), true))
}

fn dead(shard: &Shard) -> Vec<pb::Entry> {
    shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() })
}

fn list_at(shard: &Shard, at: u64) -> Vec<pb::Entry> {
    shard.list(pb::List { directory: ROOT, at, goes_on: true, ..Default::default() })
}

fn walk_to_f(at: u64) -> pb::Walk {
    pb::Walk { start: ROOT, components: vec!["f".into()], at, ..Default::default() }
}

/// Returns the target of "f" at an instant, and checks that a lookup and a listing agree.
fn f_at(shard: &Shard, at: u64) -> Option<u64> {
    let walked = shard.walk(&walk_to_f(at)).unwrap();
    assert!(walked.stopped.iter().all(|error| code(error) == ShardError::NotFound), "{walked:?}");
    let found = walked.stopped.is_none().then_some(walked.inode);
    assert_eq!(list_at(shard, at).iter().find(|entry| entry.name == "f").map(|entry| entry.target), found);
    found
}

#[test]
fn replaced_placeholder_leaves_no_trace() {
    let elsewhere = InodeId::new(InodeType::File, ShardId(9), 1).0;
    let moved_here = pb::LinkEdge {
        transaction: 1,
        directory: ROOT,
        name: "f".into(),
        target: elsewhere,
        replace: pb::Replace::File.into(),
        came_from: None,
        replaced_directory: 0,
        by: String::new(),
        areas: Vec::new(),
    };
    let renamed_here = rename(ROOT, "g", "f", pb::Replace::File);
    for op in [put("f", |_| {}), placeholder("f"), unlink(ROOT, "f"), renamed_here, Op::LinkEdge(moved_here)]
    {
        let mut shard = Shard::raised();
        shard.put(ROOT, "g", b"1");
        let made = link(shard.ok(placeholder("f")));
        shard.ok(set(made.inode, 0o600));
        let then = shard.now;
        assert_eq!((f_at(&shard, 0), f_at(&shard, then)), (Some(made.inode), None));
        assert_eq!(shard.refused(put_small(ROOT, "f", b"", pb::Replace::Refuse)), ShardError::Exists);
        shard.verify();

        shard.ok(op.clone());
        assert_eq!((f_at(&shard, then), shard.stat(made.inode)), (None, None), "{op:?}");
        assert!(dead(&shard).iter().all(|entry| entry.name == "g"), "{op:?}");
        shard.verify();
    }
}

#[test]
fn successor_inherits_placeholder_identity() {
    let mut shard = Shard::raised();
    let made = link(shard.ok(placeholder("f")));
    let next = link(shard.ok(put("f", |put| put.expected = made.inode)));
    let attributes = shard.stat(next.inode).unwrap();
    assert_eq!(
        (next.replaced, attributes.identity, attributes.born_at),
        (made.inode, made.inode, made.created_at)
    );
    assert_eq!(f_at(&shard, shard.now), Some(next.inode));
}

#[test]
fn renamed_placeholder_becomes_ordinary_file() {
    let name = "p".into();
    let other_name = "f".into();
    let exchange = Op::Exchange(pb::Exchange { directory: ROOT, name, other_name, ..Default::default() });
    for op in [rename(ROOT, "p", "f", pb::Replace::File), exchange] {
        let mut shard = Shard::raised();
        shard.put(ROOT, "f", b"1");
        let made = link(shard.ok(placeholder("p")));
        shard.ok(op);
        assert_eq!(f_at(&shard, shard.now), Some(made.inode));
        assert!(list_at(&shard, made.created_at).iter().all(|entry| entry.name == "f"));
        assert!(dead(&shard).iter().all(|entry| entry.name == "f"));
        shard.verify();
    }
}

#[test]
fn locked_placeholder_is_visible_only_after_exchange() {
    let mut shard = Shard::raised();
    let target = link(shard.ok(placeholder("f"))).inode;
    shard.ok(Op::LockEdge(pb::LockEdge {
        transaction: 7,
        directory: ROOT,
        name: "f".into(),
        target,
        areas: Vec::new(),
    }));
    let at = shard.now;
    let other = InodeId::new(InodeType::File, ShardId(9), 1).0;
    assert!(matches!(&list_at(&shard, at)[..], [entry] if entry.placeholder && entry.locked_by == 7));
    assert_eq!(shard.walk(&walk_to_f(at)).unwrap().locked_by, 7);
    assert!(shard.walk(&pb::Walk { not_moved: vec![7], ..walk_to_f(at) }).unwrap().stopped.is_some());
    let exchanged = vec![pb::Exchanged { transaction: 7, target: other, exchanged_at: at }];
    assert_eq!(shard.walk(&pb::Walk { exchanged, ..walk_to_f(at) }).unwrap().inode, other);

    let name = "f".into();
    let new_target = other;
    let settle = pb::SettleEdge {
        transaction: 7,
        directory: ROOT,
        name,
        target,
        new_target,
        exchanged_at: at,
        other: None,
        by: String::new(),
    };
    shard.ok(Op::SettleEdge(settle));
    assert_eq!((f_at(&shard, at - 1), f_at(&shard, at)), (None, Some(other)));
    assert!(dead(&shard).is_empty() && shard.stat(target).is_some());
    shard.verify();
}

/// GC-3
#[test]
fn collected_version_is_reported_as_collected_after_placeholder_is_removed() {
    let mut shard = Shard::raised();
    let target = shard.put(ROOT, "f", b"1");
    let then = shard.now;
    let died_at = shard.one(unlink(ROOT, "f")).0.0;
    shard.ok(placeholder("f"));
    shard.now += 7200 * SECOND;
    let removal = Some(pb::Removal {
        pins_read_at: shard.now,
        knows_versions: true,
        knows_moved_versions: true,
        ..Default::default()
    });
    let deaths = vec![pb::CollectedDeath { name: "f".into(), died_at, target }];
    shard.ok(Op::Collect(pb::Collect { directory: ROOT, removal, deaths }));
    shard.verify();
    shard.ok(unlink(ROOT, "f"));
    assert_eq!(code(&shard.walk(&walk_to_f(then)).unwrap().stopped.unwrap()), ShardError::Collected);
}

#[test]
fn placeholder_that_replaces_a_file_is_a_version() {
    let mut shard = Shard::raised();
    shard.put(ROOT, "f", b"1");
    let made = link(shard.ok(placeholder("f")));
    assert_eq!(f_at(&shard, shard.now), Some(made.inode));
}

#[test]
fn fsck_finds_placeholder_flagged_as_having_collected_versions() {
    let mut shard = Shard::raised();
    let target = shard.put(ROOT, "f", b"1");
    let row = pb::EdgeRow { target, placeholder: true, thinned: true, size: Some(1), ..Default::default() };
    let key = schema::living_key(InodeId::ROOT, b"f");
    let row = prost::Message::encode_to_vec(&row);
    shard.table.apply(Batch { changes: vec![(key.into(), Some(row.into()))] });
    assert!(matches!(&shard.findings()[..], [finding] if finding.starts_with("SH-23")));
}

#[test]
fn scratch_file_is_a_placeholder_from_level_4() {
    let scratch = put("f", |put| put.more = Some(pb::MoreAttributes { scratch: true, ..Default::default() }));
    for (level, kept) in [(LEVEL_0_4_0 - 1, 2), (LEVEL_0_4_0, 0)] {
        let mut shard = Shard::at_level(level);
        for op in [scratch.clone(), scratch.clone(), unlink(ROOT, "f")] {
            shard.ok(op);
            shard.verify();
        }
        assert_eq!(dead(&shard).len(), kept);
        shard.put(ROOT, "f", b"ordinary");
        let version = link(shard.ok(scratch.clone()));
        assert_eq!(f_at(&shard, shard.now), Some(version.inode));
    }
}

#[test]
fn placeholder_with_contents_is_refused() {
    let mut shard = Shard::raised();
    assert_eq!(shard.refused(put("f", |put| put.placeholder = true)), ShardError::Malformed);
    let pipe = put("f", |put| (put.bytes, put.special_file, put.placeholder) = ("".into(), 1, true));
    assert_eq!(shard.refused(pipe), ShardError::Malformed);
}

/// SH-5
#[test]
fn name_created_and_removed_in_one_command_leaves_history_complete() {
    for (level, is_one_command) in
        [(LEVEL_PLACEHOLDERS, true), (LEVEL_PLACEHOLDERS, false), (LEVEL_PAST, true)]
    {
        let mut shard = Shard::at_level(level);
        let before = shard.now;
        let ops = [put("f", |_| {}), unlink(ROOT, "f")];
        for ops in ops.chunks(if is_one_command { 2 } else { 1 }) {
            shard.batch(ops.to_vec());
        }
        let is_unseen = level == LEVEL_PLACEHOLDERS && is_one_command;
        assert_eq!(f_at(&shard, before + SECOND).is_none(), is_unseen);
        shard.verify();
        let pb::Entry { name, died_at, target, .. } = dead(&shard).remove(0);
        shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, ..Default::default() }));
        let stopped = shard.walk(&walk_to_f(before)).unwrap().stopped.unwrap();
        assert_eq!(code(&stopped), if is_unseen { ShardError::NotFound } else { ShardError::Collected });
    }
}

/// SH-21
#[test]
fn placeholder_flag_is_ignored_below_its_level() {
    let mut new = Shard::at_level(LEVEL_PAST);
    let mut old = Shard::at_level(LEVEL_PAST);
    for bytes in ["", "1"] {
        new.ok(put("f", |put| (put.bytes, put.placeholder) = (bytes.into(), true)));
        old.ok(put("f", |put| put.bytes = bytes.into()));
        assert_eq!(new.rows(), old.rows());
    }
    new.raise();
    new.ok(placeholder("g"));
    assert_eq!(list_at(&new, new.now).len(), 1);
}
