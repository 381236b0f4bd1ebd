//! Prevents directory operations from detaching locked object versions from their keys (ADR 0081). The
//! registry makes this decision before the transaction is logged.

use bytes::Bytes;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{InodeId, pb};

/// Returns the registry queries for the directories that a request would remove or replace. Only directories
/// that set the `object-lock` policy themselves need a query.
pub fn removals(op: &Op) -> Vec<pb::AllowMove> {
    let targets = match op {
        Op::Rmdir(op) => vec![op.target],
        Op::Move(op) => vec![op.replaced_directory],
        Op::Exchange(op) => vec![op.target, op.other_target],
        _ => Vec::new(),
    };
    let directories = targets.into_iter().filter(|&target| InodeId(target).is_directory());
    directories.map(|target| pb::AllowMove { target, ..Default::default() }).collect()
}

/// Returns one registry query for each directory that a request would rename.
pub fn questions(op: &Op) -> Vec<pb::AllowMove> {
    let leaves =
        |target, (directory, name): (u64, &Bytes), (new_directory, new_name): (u64, &Bytes)| pb::AllowMove {
            directory,
            name: name.clone(),
            target,
            died_at: 0,
            new_directory,
            new_name: new_name.clone(),
        };
    let mut questions = match op {
        Op::Move(op) => {
            vec![leaves(op.target, (op.old_directory, &op.old_name), (op.new_directory, &op.new_name))]
        }
        Op::Exchange(op) => {
            let one = (op.directory, &op.name);
            let other = (op.other_directory, &op.other_name);
            vec![leaves(op.target, one, other), leaves(op.other_target, other, one)]
        }
        Op::UndeleteInode(op) => {
            let leaves = leaves(op.target, (op.directory, &op.name), (op.new_directory, &op.new_name));
            vec![pb::AllowMove { died_at: op.died_at, ..leaves }]
        }
        Op::Mkdir(_)
        | Op::MkdirPath(_)
        | Op::Rmdir(_)
        | Op::PurgeInode(_)
        | Op::ListTransactions(_)
        | Op::ResolveMove(_)
        | Op::ReadLog(_) => Vec::new(),
    };
    // Other invalid IDs are reported by `prepare`.
    questions.retain(|op| {
        [op.target, op.directory, op.new_directory].iter().all(|&id| InodeId(id).is_directory())
    });
    questions
}
