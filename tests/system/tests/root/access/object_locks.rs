//! Tests that a locked version keeps its location and metadata, even against raw requests that bypass the
//! library's checks (SH-31).

use bytes::Bytes;
use eggs_proto::access::Role;
use eggs_proto::pb::crossdir_request::Op as Across;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};
use eggs_tests::{TOO_LONG, Up, runtime, scratch, until};

use super::plain::Plain;
use super::rights::limited;

fn is_refused(answer: &impl std::fmt::Debug) -> bool {
    format!("{answer:?}").contains("operation not permitted")
}

async fn write(caller: &Plain, inode: u64, op: Op) -> pb::ShardReply {
    let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() };
    caller.about(inode, pb::shard_request::Op::Write(write)).await
}

#[test]
fn no_request_moves_or_changes_a_locked_version() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    ctl.ok("mkdir -p /b/d /b/gone /b/empty /team /other");
    drop(ctl.run(["policy", "set", "/b", "object-lock=on"]).code(0));
    for file in ["/b/d/f", "/b/gone/f"] {
        ctl.run_with(["put", "-", file], b"signed").ok();
        ctl.ok(&format!("object-lock {file} --for 1d"));
    }
    let inode = |path: &str| {
        let found = ctl.ok(&format!("stat --json {path}")).json();
        u64::from_str_radix(found["inode"].as_str().unwrap().trim_start_matches("0x"), 16).unwrap()
    };
    let [directory, target, gone, file, other] = ["/b", "/b/d", "/b/gone", "/b/d/f", "/other"].map(inode);
    ctl.ok("rm -r /b/gone");
    let died_at = ctl.ok("ls --deleted --json /b").json()[0]["died_at_ns"].as_u64().unwrap();
    let admin = runtime.block_on(Plain::connect(up.address())).in_role(&up, Role::Admin);
    let root = InodeId::ROOT.0;
    let name = |name: &'static str| Bytes::from(name);
    let rename = |old, new| {
        Op::Rename(pb::Rename { directory, old_name: name(old), new_name: name(new), ..Default::default() })
    };
    let move_to = |new| {
        Across::Move(pb::Move {
            old_directory: directory,
            old_name: name("d"),
            target,
            new_directory: root,
            new_name: name(new),
            ..Default::default()
        })
    };
    // The target names already exist, so nothing moves even while the servers still have an older map.
    until("the servers know of locks", TOO_LONG, || {
        let by_shard = runtime.block_on(write(&admin, directory, rename("d", "empty")));
        (is_refused(&by_shard) && is_refused(&runtime.block_on(admin.crossdir(move_to("other")))))
            .then_some(())
    });

    let attributes = || pb::SetAttributes { inode: file, ..Default::default() };
    let set_xattrs = vec![pb::ExtendedAttribute { name: name("user.key"), value: name("other") }];
    for (op, is_allowed) in [
        (rename("d", "e"), false),
        (rename("d", ".eggs-moving-1"), false),
        (
            Op::Exchange(pb::Exchange {
                directory,
                name: name("empty"),
                other_name: name("d"),
                ..Default::default()
            }),
            false,
        ),
        (rename("empty", "renamed"), true),
        (Op::SetAttributes(pb::SetAttributes { mtime: Some(1), ..attributes() }), false),
        (Op::SetAttributes(pb::SetAttributes { set_xattrs, ..attributes() }), false),
        (
            Op::SetAttributes(pb::SetAttributes { remove_xattrs: vec![name("user.key")], ..attributes() }),
            false,
        ),
        (Op::SetAttributes(pb::SetAttributes { mode: Some(0o600), ..attributes() }), true),
    ] {
        let about = if matches!(op, Op::SetAttributes(_)) { file } else { directory };
        let answer = runtime.block_on(write(&admin, about, op.clone()));
        assert_eq!(is_refused(&answer), !is_allowed, "{op:?}: {answer:?}");
    }
    for op in [
        move_to("free"),
        Across::Exchange(pb::ExchangeAcross {
            directory: root,
            name: name("other"),
            target: other,
            other_directory: directory,
            other_name: name("d"),
            other_target: target,
        }),
        Across::UndeleteInode(pb::UndeleteInode {
            directory,
            name: name("gone"),
            died_at,
            target: gone,
            new_directory: root,
            new_name: name("free"),
        }),
    ] {
        let answer = runtime.block_on(admin.crossdir(op.clone()));
        assert!(is_refused(&answer), "{op:?}: {answer:?}");
    }

    limited(&ctl, folder.path(), "ann");
    ctl.ok("grant ann /team writer");
    for path in ["/b", "/b/d", "/b/d/f"] {
        assert!(is_refused(&ctl.run(["mv", path, "/team/x"]).code(1).stderr), "{path}");
    }
    assert_eq!(ctl.ok("ls --deleted /team").text(), "", "nothing was copied");
    ctl.ok("undelete -r /b/gone");
    ctl.ok("mv /b /other/b");
    assert_eq!(ctl.names("/other/b"), ["d", "gone", "renamed"]);
    ctl.assert_clean();
}
