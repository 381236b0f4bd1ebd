//! What areas mean for a transaction (ADR 0055).
//!
//! In a closed cluster, the lists of its directories are read before it is logged. Its steps carry the list,
//! and a shard refuses them if the directory was marked meanwhile. So neither the driver nor a replica
//! decides a permission (WI-9).

use eggs_proto::access::Caller;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{CrossdirError, InodeId, ServiceError, pb};

/// The directories whose names a request changes.
pub fn directories(op: &Op) -> Vec<InodeId> {
    let (one, other) = match op {
        Op::Mkdir(pb::Mkdir { parent, .. })
        | Op::MkdirPath(pb::MkdirPath { parent, .. })
        | Op::Rmdir(pb::Rmdir { parent, .. })
        | Op::PurgeInode(pb::PurgeInode { directory: parent, .. }) => (*parent, *parent),
        Op::Move(op) => (op.old_directory, op.new_directory),
        Op::Exchange(op) => (op.directory, op.other_directory),
        Op::UndeleteInode(op) => (op.directory, op.new_directory),
        Op::ListTransactions(_) | Op::ResolveMove(_) | Op::ReadLog(_) => return Vec::new(),
    };
    let mut directories = vec![InodeId(one), InodeId(other)];
    directories.dedup();
    directories
}

/// A directory that the transaction would lock before it has seen that one of its [`directories`] owns it.
pub fn target(op: &Op) -> Option<InodeId> {
    let target = match op {
        Op::Rmdir(pb::Rmdir { target, .. })
        | Op::UndeleteInode(pb::UndeleteInode { target, .. })
        | Op::PurgeInode(pb::PurgeInode { target, .. })
        | Op::Move(pb::Move { replaced_directory: target, .. }) => InodeId(*target),
        _ => InodeId::NULL,
    };
    target.is_directory().then_some(target)
}

/// Refuses a caller that lacks the role for `op` in a directory with this list.
///
/// # Errors
/// As [`agreed`].
pub fn check_role(op: &Op, caller: &Caller, areas: &[u64]) -> Result<(), pb::Error> {
    let role = op.needs().role;
    if caller.role_in(areas) >= role {
        Ok(())
    } else {
        Err(Caller::refusal_in_area(&caller.name(), CrossdirError::Unauthorized.bare(), role))
    }
}

/// The list for the transaction. `lists` has those of its [`directories`], or `None` for one that does not
/// exist.
///
/// # Errors
/// The answer to a request that is new. One that is repeated gets its first answer.
pub fn agreed(op: &Op, caller: &Caller, lists: Vec<Option<Vec<u64>>>) -> Result<Vec<u64>, pb::Error> {
    lists.iter().flatten().try_for_each(|areas| check_role(op, caller, areas))?;
    // A missing directory is refused, because it could be made in any area before the steps run.
    let mut lists: Vec<Vec<u64>> = lists.into_iter().collect::<Option<_>>().ok_or(CrossdirError::NotFound)?;
    lists.dedup();
    if lists.len() > 1 {
        return Err(CrossdirError::OtherArea.bare());
    }
    Ok(lists.pop().unwrap_or_default())
}
