//! Helpers for testing what a group can do from level 2 on, and that it does none of it earlier. The tests
//! are in `past/`.

mod archive;
mod attributes;
mod levels;
mod listings;
mod names;
mod numbers;
mod placeholders;
mod publication;

use eggs_proto::pb;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;

use crate::support::*;

fn xattr(name: &'static str) -> pb::ExtendedAttribute {
    pb::ExtendedAttribute { name: name.into(), value: "value".into() }
}

fn more() -> pb::MoreAttributes {
    pb::MoreAttributes {
        atime: Some((-5i64).cast_unsigned()),
        born_at: Some((-7i64).cast_unsigned()),
        xattrs: vec![xattr("user.b"), xattr("user.a")],
        identity: 0,
        scratch: false,
        inheritance: 0,
    }
}

fn other(name: &'static str) -> pb::OtherName {
    pb::OtherName { directory: ROOT, name: name.into(), died_at: 0 }
}

/// Builds a command as it could appear in a log, without the leader having refused anything.
fn logged(op: Option<Op>) -> pb::ShardCommand {
    let op = Some(pb::WriteOp { op });
    pb::ShardCommand {
        ops: vec![pb::ChosenOp { op, cookie: 7, ..Default::default() }],
        by: String::new(),
        reach: None,
        date: 0,
    }
}

fn put(name: &str, change: impl FnOnce(&mut pb::PutSmall)) -> Op {
    let Op::PutSmall(mut put) = put_small(ROOT, name, b"1", pb::Replace::File) else { unreachable!() };
    change(&mut put);
    Op::PutSmall(put)
}

fn special(name: &str, special_file: u32, device: u32) -> Op {
    put(name, |put| (put.bytes, put.special_file, put.device) = ("".into(), special_file, device))
}

fn set(inode: u64, mode: u32) -> Op {
    Op::SetAttributes(pb::SetAttributes { inode, mode: Some(mode), ..Default::default() })
}

fn stat_at(shard: &Shard, inode: u64, at: u64) -> pb::Attributes {
    match shard.read(Read::Stat(pb::Stat { inode, at })) {
        Reply::Stat(reply) => reply.attributes.unwrap(),
        other => panic!("{other:?}"),
    }
}
