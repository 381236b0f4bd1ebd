//! SH-21: below level 2, commands write exactly the same bytes as 0.1.0 does. Otherwise replicas would
//! diverge.
//!
//! `golden_0.1.0.txt` was computed by a model of 0.1.0's operations, written from its sources. The model also
//! reproduces the rows of `golden.txt` that it covers, which 0.1.0 itself produced. To confirm the file
//! against 0.1.0, run this test there. It only uses features that 0.1.0 also has. CHANGELOG.md names the
//! commit:
//!
//! ```text
//! git worktree add ../0.1.0 COMMIT
//! cp shard/core/tests/shard/{before.rs,golden_0.1.0.txt} ../0.1.0/shard/core/tests/shard/
//! echo 'mod before;' >> ../0.1.0/shard/core/tests/shard/main.rs
//! (cd ../0.1.0 && cargo test -p eggs-shard-core before)
//! ```

use eggs_proto::pb::write_op::Op;
use eggs_proto::{ShardError, pb};

use crate::support::*;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn xattr(name: &'static str, value: &'static str) -> pb::ExtendedAttribute {
    pb::ExtendedAttribute { name: name.into(), value: value.into() }
}

/// Runs each old command that has new effects from level 2 on.
fn sample() -> Shard {
    let mut shard = Shard::default();
    let directory = shard.mkdir(1, ROOT, "d");
    let other = shard.mkdir(2, ROOT, "e");
    shard.put(directory, "f", b"one");
    let file = shard.put(directory, "f", b"two");
    for inode in [file, directory] {
        shard.ok(Op::SetAttributes(pb::SetAttributes {
            inode,
            mode: Some(0o4750),
            uid: Some(5),
            mtime: Some(u64::MAX),
            atime: Some(7),
            set_xattrs: vec![xattr("user.b", "2"), xattr("user.a", "1")],
            ..Default::default()
        }));
    }
    let remove_xattrs = vec!["user.a".into()];
    shard.ok(Op::SetAttributes(pb::SetAttributes { inode: directory, remove_xattrs, ..Default::default() }));
    shard.ok(rename(directory, "f", "g", pb::Replace::File));
    let (died_at, _) = shard.one(unlink(directory, "g"));
    shard.ok(Op::Undelete(pb::Undelete {
        directory,
        name: "g".into(),
        died_at: died_at.0,
        target: file,
        new_name: "h".into(),
    }));
    shard.put(ROOT, "i", b"");
    let written = eden(shard.ok(start(ROOT, Some(inline_span(0, b"three")))));
    shard.ok(publish(&written, None, "i", 5, crc(b"three")));
    let snapshot = Some(pb::SnapshotPolicy { keep_ns: Some(9), keep_versions: Some(0) });
    let stripe = Some(pb::StripePolicy { cell_size: 4096 });
    for (kind, value) in [
        (pb::PolicyKind::PolicySnapshot, pb::Policies { snapshot, ..Default::default() }),
        (pb::PolicyKind::PolicyStripe, pb::Policies { stripe, ..Default::default() }),
    ] {
        shard.ok(Op::SetPolicy(pb::SetPolicy { directory, kind: kind.into(), value: Some(value) }));
    }
    shard.ok(Op::SetOwner(pb::SetOwner { transaction: 3, directory: other, owner: directory }));
    // A step's refusal is stored together with its message text.
    let root = pb::SetOwner { transaction: 4, directory: ROOT, owner: directory };
    assert_eq!(shard.one(Op::SetOwner(root)).1, Err(ShardError::IsRoot));
    let transaction = 5;
    let owner = directory;
    let removed = false;
    shard.ok(Op::LockDirectory(pb::LockDirectory { transaction, directory: other, owner, removed }));
    shard.ok(Op::UnlinkEdge(pb::UnlinkEdge {
        transaction,
        directory: ROOT,
        name: "e".into(),
        target: other,
        owned: true,
        ..Default::default()
    }));
    shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory: other }));
    shard.verify();
    shard
}

#[test]
fn rows_below_level_2_match_0_1_0() {
    let shard = sample();
    let ours = shard.table.iter().filter(|(key, _)| key[0] != eggs_machine::table::RESERVED);
    let rows: Vec<String> = ours.map(|(key, value)| format!("{} {}", hex(key), hex(value))).collect();
    let golden: Vec<&str> = include_str!("golden_0.1.0.txt").lines().collect();
    assert_eq!(rows, golden);
}
