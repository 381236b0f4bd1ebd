//! Tests for what a new version of a file inherits from the previous one, and which version it may replace.

use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, ShardError, SpecialFile};

use super::*;

#[test]
fn new_version_inherits_what_its_writer_requests() {
    use pb::Inheritance::{Nothing, Permissions, Unspecified};
    const ACL: &str = "system.posix_acl_access";
    let given = ["eggs.s3", "user.mtime", "user.own"];
    let file = |mode, uid, names: &[&'static str], identity, inheritance: pb::Inheritance| {
        let xattrs = names.iter().copied().map(xattr).collect();
        put("f", |put| {
            put.attributes = Some(pb::NewAttributes { mode, uid, ..Default::default() });
            put.more =
                Some(pb::MoreAttributes { xattrs, identity, inheritance: inheritance.into(), ..more() });
        })
    };
    for (level, inheritance, is_from_mount, mode, uid, names) in [
        (LEVEL_0_4_0, Permissions, false, 0o700, 1, &["eggs.s3", ACL, "user.mtime", "user.own"][..]),
        (LEVEL_0_4_0, Unspecified, false, 0o644, 2, &given[..]),
        (LEVEL_0_4_0, Unspecified, true, 0o644, 2, &["user.own"][..]),
        (LEVEL_0_4_0, Nothing, true, 0o644, 2, &given[..]),
        (LEVEL_0_4_0 - 1, Permissions, false, 0o644, 2, &given[..]),
        (LEVEL_0_4_0 - 1, Unspecified, true, 0o644, 2, &given[..]),
    ] {
        let mut shard = Shard::at_level(level);
        let old = link(shard.ok(file(0o4700, 1, &[ACL, "user.old"], 0, Unspecified))).inode;
        let identity = if is_from_mount { old } else { 0 };
        let new = link(shard.ok(file(0o644, 2, &given, identity, inheritance))).inode;
        let found = shard.stat(new).unwrap();
        let xattrs = names.iter().copied().map(xattr).collect::<Vec<_>>();
        assert_eq!(
            (found.mode, found.uid, found.xattrs),
            (mode, uid, xattrs),
            "{inheritance:?} at level {level}"
        );
    }
}

#[test]
fn overwritten_file_keeps_its_identity() {
    let mut shard = Shard::raised();
    let first = link(shard.ok(put("f", |put| put.more = Some(more())))).inode;
    let made = shard.stat(first).unwrap();
    assert_eq!((made.identity, made.changed_at, made.atime), (0, made.created_at, more().atime.unwrap()));
    assert_eq!(made.xattrs, [xattr("user.a"), xattr("user.b")]);
    assert_eq!(made.born_at, more().born_at.unwrap());
    // Save the file in one piece, then span by span, then under another name.
    let second = shard.put(ROOT, "f", b"2");
    let written = eden(shard.ok(start(ROOT, Some(inline_span(0, b"3")))));
    shard.ok(publish(&written, None, "f", 1, crc(b"3")));
    shard.ok(rename(ROOT, "f", "g", pb::Replace::File));
    let last = shard.put(ROOT, "g", b"4");
    for version in [second, written.file, last] {
        let attributes = shard.stat(version).unwrap();
        assert_eq!((attributes.identity, attributes.born_at), (first, made.born_at));
        assert!(attributes.xattrs.is_empty());
    }
    // An undeleted file keeps its identity, and a new file under its old name gets a different one.
    shard.ok(unlink(ROOT, "g"));
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() });
    let death = dead.iter().find(|entry| entry.target == last).unwrap();
    let died_at = death.died_at;
    let target = death.target;
    let new_name = "h".into();
    shard.ok(Op::Undelete(pb::Undelete { directory: ROOT, name: "g".into(), died_at, target, new_name }));
    assert_eq!(shard.stat(last).unwrap().identity, first);
    let other = shard.put(ROOT, "g", b"5");
    assert_eq!(shard.stat(other).unwrap().identity, 0);
    // An identity given by the writer takes precedence.
    let mine = pb::MoreAttributes { identity: 77, ..Default::default() };
    let other = link(shard.ok(put("g", |put| put.more = Some(mine)))).inode;
    let attributes = shard.stat(other).unwrap();
    assert_eq!((attributes.identity, attributes.born_at), (77, 0));
    shard.verify();
}

#[test]
fn a_special_file_has_a_type_and_no_contents() {
    let mut shard = Shard::raised();
    let device = 0x0103;
    for (name, of_type, number) in [
        ("pipe", SpecialFile::Fifo, 0),
        ("socket", SpecialFile::Socket, 0),
        ("null", SpecialFile::CharacterDevice, device),
        ("disk", SpecialFile::BlockDevice, device),
    ] {
        let Op::PutSmall(op) = special(name, of_type as u32, device) else { unreachable!() };
        let made = link(shard.ok(Op::PutSmall(pb::PutSmall { more: Some(more()), ..op }))).inode;
        assert_eq!(InodeId(made).special_file(), Some(of_type));
        let found = shard.stat(made).unwrap();
        assert_eq!((found.size, found.mode, found.device, found.xattrs.len()), (0, 0o644, number, 2));
    }
    // A file that replaces a special file gets a new identity, and so does a special file that replaces it.
    let saved = shard.put(ROOT, "pipe", b"1");
    let again = link(shard.ok(special("pipe", SpecialFile::Fifo as u32, 0)));
    assert_eq!((shard.stat(saved).unwrap().identity, again.replaced), (0, saved));
    assert_eq!(shard.stat(again.inode).unwrap().identity, 0);
    let expecting = |expected| put("pipe", |put| put.expected = expected);
    assert_eq!(shard.refused(expecting(saved)), ShardError::Changed);
    // Special files are deleted and undeleted like regular files.
    shard.ok(rename(ROOT, "pipe", "moved", pb::Replace::Refuse));
    shard.ok(unlink(ROOT, "moved"));
    let dead = shard.list(pb::List { directory: ROOT, dead: true, ..Default::default() });
    let death = dead.iter().find(|entry| entry.name == "moved").unwrap();
    let died_at = death.died_at;
    let target = death.target;
    let new_name = "".into();
    shard.ok(Op::Undelete(pb::Undelete { directory: ROOT, name: "moved".into(), died_at, target, new_name }));
    assert_eq!(target, again.inode);

    let with_bytes = |special_file| put("f", |put| put.special_file = special_file);
    let linked = put("f", |put| (put.bytes, put.symlink, put.special_file) = ("".into(), true, 1));
    for op in [with_bytes(1), linked, special("f", 3, 0), special("f", u32::MAX, 0)] {
        assert_eq!(shard.refused(op), ShardError::Malformed);
    }
    shard.verify();
}

#[test]
fn replace_requires_expected_target() {
    let mut shard = Shard::raised();
    let file = shard.put(ROOT, "f", b"1");
    let expecting = |expected| put("f", |put| put.expected = expected);
    assert_eq!(shard.refused(expecting(file + 1)), ShardError::Changed);
    assert_eq!(shard.refused(put("g", |put| put.expected = file)), ShardError::Changed);
    let second = link(shard.ok(expecting(file))).inode;
    let written = eden(shard.ok(start(ROOT, Some(inline_span(0, b"3")))));
    let publish = |expected| {
        let Op::LinkEden(link) = publish(&written, None, "f", 1, crc(b"3")) else { unreachable!() };
        Op::LinkEden(pb::LinkEden { expected, ..link })
    };
    assert_eq!(shard.refused(publish(file)), ShardError::Changed);
    shard.ok(publish(second));
    let g = shard.put(ROOT, "g", b"");
    let exchange = |target, other_target| {
        let name = "f".into();
        let other_name = "g".into();
        Op::Exchange(pb::Exchange { directory: ROOT, name, other_name, target, other_target })
    };
    assert_eq!(shard.refused(exchange(second, g)), ShardError::Changed);
    assert_eq!(shard.refused(exchange(written.file, second)), ShardError::Changed);
    shard.ok(exchange(written.file, g));
    shard.verify();
}
