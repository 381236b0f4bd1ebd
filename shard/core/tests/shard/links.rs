//! LN-4: hard links.

use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::names::{ANCHORED, stub};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, InodeType, ShardError, ShardId, pb};

use crate::support::*;

const HOUR: u64 = 3600 * 1_000_000_000;

/// Links the file that is, or was, `a` in the root.
fn hard_link(file: u64, new_directory: u64, new_name: &'static str) -> Op {
    let name = "a".into();
    let new_name = new_name.into();
    Op::HardLink(pb::HardLink { file, directory: ROOT, name, new_directory, new_name, replace: 0 })
}

/// Creates the file `a`, and gives it the second name `b` in a directory.
fn linked(directory: u64) -> (Shard, u64, pb::HardLinkReply) {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "a", b"first");
    let Answer::HardLink(reply) = shard.ok(hard_link(file, directory, "b")) else { panic!("no link") };
    shard.verify();
    (shard, file, reply)
}

fn elsewhere() -> u64 {
    InodeId::new(InodeType::Directory, ShardId(9), 1).0
}

/// Saves a new version, like a mount that opened `a` before it was linked.
fn save(expected: u64) -> Op {
    let Op::PutSmall(put) = put_small(ROOT, "a", b"saved", pb::Replace::File) else { unreachable!() };
    Op::PutSmall(pb::PutSmall {
        expected,
        more: Some(pb::MoreAttributes { identity: 1, ..Default::default() }),
        ..put
    })
}

fn open(shard: &Shard, name: &'static str, at: u64, knows_links: bool) -> pb::WalkReply {
    let components = vec![name.into()];
    shard
        .walk(&pb::Walk { start: ROOT, components, at, want_spans: true, knows_links, ..Default::default() })
        .unwrap()
}

fn names(shard: &Shard, inode: u64) -> u32 {
    shard.stat(inode).unwrap().linked.unwrap().names
}

fn dead(shard: &Shard, directory: u64) -> Vec<pb::Entry> {
    shard.list(pb::List { directory, dead: true, ..Default::default() })
}

/// Purges the last dead entry of the root.
fn purge_last(shard: &mut Shard) {
    let pb::Entry { name, died_at, target, .. } = dead(shard, ROOT).pop().unwrap();
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, ..Default::default() }));
    shard.verify();
}

fn visit(anchor: u64) -> Op {
    Op::Visited(pb::Visited { directory: anchor, ..Default::default() })
}

#[test]
fn all_names_resolve_to_same_version_at_each_instant() {
    let (mut shard, file, _) = linked(ROOT);
    let then = shard.now + 1;
    shard.now += HOUR;
    let saved = link(shard.ok(save(file))).inode;
    assert_eq!(shard.refused(save(file)), ShardError::Changed);
    for name in ["a", "b"] {
        assert_eq!(open(&shard, name, 0, true).spans[0].inline, "saved");
        assert_eq!(open(&shard, name, then, true).spans[0].inline, "first");
    }
    assert_eq!(names(&shard, saved), 2);
    let other = link(shard.ok(put_small(ROOT, "a", b"other", pb::Replace::File))).inode;
    assert_eq!((names(&shard, saved), shard.stat(other).unwrap().linked), (1, None));
    assert_eq!(open(&shard, "b", 0, true).spans[0].inline, "saved");
    shard.verify();
}

#[test]
fn old_clients_cannot_read_contents_through_a_link() {
    let (mut shard, _, made) = linked(ROOT);
    let opened = open(&shard, "b", 0, false);
    assert!(opened.spans.is_empty() && !opened.all_spans && opened.attributes.unwrap().size == 5);
    let spans = shard.read(Read::GetSpans(pb::GetSpans { file: made.link, ..Default::default() }));
    assert!(matches!(spans, Reply::Error(_)), "{spans:?}");
    let many = shard.read(Read::OpenMany(pb::OpenMany { inodes: vec![made.link] }));
    assert!(matches!(many, Reply::OpenMany(many) if many.inodes[0].error.is_some()));
    assert_eq!(shard.refused(save(made.link)), ShardError::Malformed);
}

#[test]
fn refused_link_operations_change_nothing() {
    let mut shard = Shard::at_level(LEVEL_PAST);
    let file = shard.put(ROOT, "a", b"1");
    let other = shard.put(ROOT, "b", b"2");
    assert_eq!(shard.refused(hard_link(file, ROOT, "c")), ShardError::UnsupportedVersion);
    shard.raise();
    assert_eq!(shard.refused(hard_link(file, ROOT, "b")), ShardError::Exists);
    assert_eq!(shard.refused(hard_link(other, ROOT, "c")), ShardError::Changed);
    assert_eq!(shard.refused(hard_link(ROOT, ROOT, "c")), ShardError::IsDirectory);

    let (mut shard, file, made) = linked(ROOT);
    let name = std::str::from_utf8(ANCHORED).unwrap();
    shard.refused(unlink(made.anchor, name));
    shard.refused(rename(made.anchor, name, "other", pb::Replace::File));
    shard.refused(hard_link(file, made.anchor, "other"));
}

#[test]
fn linked_file_is_purged_with_its_last_link_and_first_version_with_its_first_name() {
    let (mut shard, file, made) = linked(ROOT);
    let saved = link(shard.ok(save(file))).inode;
    shard.batch(vec![unlink(ROOT, "a"), unlink(ROOT, "b")]);
    purge_last(&mut shard);
    assert_eq!(names(&shard, saved), 0);
    purge_last(&mut shard);
    assert_eq!((shard.stat(made.anchor), shard.stat(saved)), (None, None));
    assert!(dead(&shard, ROOT)[0].owned && shard.stat(file).unwrap().linked.is_none(), "GC-2");
    purge_last(&mut shard);
    assert_eq!(shard.stat(file), None);
}

#[test]
fn open_and_excess_versions_of_a_linked_file_are_left_to_the_collector() {
    let (mut shard, file, made) = linked(ROOT);
    let last = (0..200).fold(file, |version, _| link(shard.ok(save(version))).inode);
    shard.batch(vec![
        unlink(ROOT, "a"),
        unlink(ROOT, "b"),
        Op::HoldFiles(pb::HoldFiles { files: vec![last], ..Default::default() }),
    ]);
    (0..3).for_each(|_| purge_last(&mut shard));
    assert_eq!(shard.refused(hard_link(last, ROOT, "c")), ShardError::NotFound);
    shard.ok(visit(made.anchor));
    assert_eq!(dead(&shard, made.anchor).len(), 1);
    shard.now += 2 * HOUR;
    shard.ok(visit(made.anchor));
    assert_eq!((shard.stat(made.anchor), shard.stat(last)), (None, None));
    shard.verify();
}

#[test]
fn link_count_follows_the_latest_report_about_a_name_on_another_shard() {
    let (mut shard, file, pb::HardLinkReply { link, anchor: directory, .. }) = linked(elsewhere());
    let name = || stub(InodeId(link)).into();
    let died_at = dead(&shard, directory)[0].died_at;
    shard.ok(Op::LockDeadEdge(pb::LockDeadEdge {
        transaction: 1,
        directory,
        name: name(),
        died_at,
        target: link,
        areas: Vec::new(),
    }));
    shard.now += HOUR;
    shard.ok(visit(directory));
    shard.ok(Op::FreeDeadEdge(pb::FreeDeadEdge {
        transaction: 1,
        directory,
        name: name(),
        died_at,
        lives: true,
    }));
    assert_eq!((dead(&shard, directory).len(), names(&shard, file)), (0, 2));
    for (named, after, count) in [(false, 2, 1), (true, 1, 1), (false, 2, 1), (true, 3, 2)] {
        shard.ok(Op::MarkLink(pb::MarkLink { link, named, at: died_at + after }));
        assert_eq!(names(&shard, file), count);
    }
    shard.verify();
}

#[test]
fn link_that_never_gets_a_name_is_purged() {
    let (mut shard, file, made) = linked(elsewhere());
    shard.ok(visit(made.anchor));
    assert_eq!(names(&shard, file), 2);
    shard.now += HOUR;
    shard.ok(visit(made.anchor));
    assert_eq!((names(&shard, file), shard.stat(made.link)), (1, None));
    shard.verify();
}
