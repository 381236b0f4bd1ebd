//! Calls that one shard handles without the coordinator: renaming a file or directory within its directory,
//! or undeleting a file in the directory it was deleted in. If all directories of a call are on one shard,
//! the client may use either that shard or the coordinator.
//!
//! These calls are written as requests to the coordinator, so that they can be checked and ordered like the
//! other calls.

use eggs_proto::{CrossdirError, InodeId, ServiceError, ShardError, ShardId, pb};
use pb::crossdir_request::Op;
use pb::{crossdir_reply, write_op, write_result};

/// Returns the request to the shard, or `None` if the call goes to the coordinator. If `alone` is set, a
/// client that has the choice uses the shard.
pub fn write(op: &Op, alone: bool) -> Option<(ShardId, pb::WriteOp)> {
    let (directory, op) = match op {
        Op::Move(op) if op.old_directory == op.new_directory && op.replaced_directory == 0 => {
            let rename = pb::Rename {
                directory: op.old_directory,
                old_name: op.old_name.clone(),
                new_name: op.new_name.clone(),
                replace: op.replace,
            };
            (op.old_directory, write_op::Op::Rename(rename))
        }
        Op::UndeleteInode(op) if op.directory == op.new_directory && !InodeId(op.target).is_directory() => {
            let undelete = pb::Undelete {
                directory: op.directory,
                name: op.name.clone(),
                died_at: op.died_at,
                target: op.target,
                new_name: op.new_name.clone(),
            };
            (op.directory, write_op::Op::Undelete(undelete))
        }
        op if alone => on_one_shard(op),
        _ => return None,
    };
    Some((InodeId(directory).shard(), pb::WriteOp { op: Some(op) }))
}

/// Converts a call whose directories are all on one shard into that shard's operation. Also returns one of
/// those directories.
fn on_one_shard(op: &Op) -> (u64, write_op::Op) {
    match op.clone() {
        Op::Mkdir(op) => {
            let parent = op.parent;
            let names = vec![op.name];
            let attributes = op.attributes;
            let mkdir = pb::LocalMkdir { parent, names, attributes, more: op.more, ..Default::default() };
            (parent, write_op::Op::LocalMkdir(mkdir))
        }
        Op::MkdirPath(pb::MkdirPath { parent, names, on_the_way, attributes }) => {
            let mkdir = pb::LocalMkdir { parent, names, on_the_way, attributes, more: None };
            (parent, write_op::Op::LocalMkdir(mkdir))
        }
        Op::Rmdir(pb::Rmdir { parent, name, target }) => {
            (parent, write_op::Op::LocalRmdir(pb::LocalRmdir { parent, name, target }))
        }
        Op::Move(pb::Move { old_directory, old_name, target, new_directory, new_name, replace, .. }) => {
            let op = pb::LocalMove { old_directory, old_name, target, new_directory, new_name, replace };
            (old_directory, write_op::Op::LocalMove(op))
        }
        Op::Exchange(op) => {
            let directory = op.directory;
            let op = pb::LocalExchange {
                directory,
                name: op.name,
                target: op.target,
                other_directory: op.other_directory,
                other_name: op.other_name,
                other_target: op.other_target,
            };
            (directory, write_op::Op::LocalExchange(op))
        }
        other => panic!("{other:?}"),
    }
}

/// Converts the shard's reply to the reply that the coordinator would give.
pub fn answer(op: &Op, result: &pb::WriteResult) -> pb::CrossdirReply {
    let time = result.time;
    let result = match (op, &result.result) {
        (_, Some(write_result::Result::Error(error))) => crossdir_reply::Result::Error(refusal(error)),
        (Op::Exchange(_), Some(write_result::Result::Link(_))) => {
            crossdir_reply::Result::Exchange(pb::ExchangeReply { exchanged_at: time })
        }
        (_, Some(write_result::Result::Link(link))) => {
            crossdir_reply::Result::Move(pb::MoveReply { replaced: link.replaced })
        }
        (Op::Rmdir(_), Some(write_result::Result::Done(_))) => {
            crossdir_reply::Result::Rmdir(pb::RmdirReply { died_at: time })
        }
        (Op::Mkdir(_), Some(write_result::Result::LocalMkdir(made))) => {
            crossdir_reply::Result::Mkdir(pb::MkdirReply { inode: made.inode, created_at: time })
        }
        (Op::MkdirPath(op), Some(write_result::Result::LocalMkdir(made))) => {
            let inodes = (made.inode..).take(op.names.len()).collect();
            crossdir_reply::Result::MkdirPath(pb::MkdirPathReply { inodes, created_at: time })
        }
        other => panic!("{other:?}"),
    };
    pb::CrossdirReply { header: None, result: Some(result) }
}

fn refusal(error: &pb::Error) -> pb::Error {
    let refusal = match ShardError::from_code(error.code) {
        Some(ShardError::NotFound) => CrossdirError::NotFound,
        Some(ShardError::Exists) => CrossdirError::Exists,
        Some(ShardError::NotOwned) => CrossdirError::NotOwned,
        Some(ShardError::IsDirectory) => CrossdirError::IsDirectory,
        Some(ShardError::NotEmpty) => CrossdirError::NotEmpty,
        Some(ShardError::Changed) => CrossdirError::Changed,
        other => panic!("{other:?}: {error:?}"),
    };
    refusal.with(&error.message)
}
