//! Permission checks for transactions in access areas, which are directory trees with grants (ADR 0055).
//!
//! In a cluster that requires logins (a closed cluster), the list of access areas that contain a
//! transaction's directories is read before the transaction is logged. Each step carries the list, and a
//! shard refuses the step if the directory has been marked as an access area since then. Neither the
//! transaction driver nor a replica therefore has to decide a permission (WI-9).

use eggs_proto::access::Caller;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{CrossdirError, InodeId, ServiceError, pb};

/// Returns the directories whose entries a request changes.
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

/// Returns the directory, if any, that the transaction would lock before verifying that one of its
/// [`directories`] owns it.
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

/// Refuses a caller that lacks the role for `op` in a directory that belongs to the access areas `areas`.
///
/// # Errors
/// See [`agreed`].
pub fn check_role(op: &Op, caller: &Caller, areas: &[u64]) -> Result<(), pb::Error> {
    let role = op.needs().role;
    if caller.role_in(areas) >= role {
        Ok(())
    } else {
        Err(Caller::refusal_in_area(&caller.name(), CrossdirError::Unauthorized.bare(), role))
    }
}

/// Returns the list of access areas for the transaction, which must be the same for all its directories.
/// `lists` holds the list for each of its [`directories`], or `None` for a directory that does not exist.
///
/// # Errors
/// Returns the error to send if the request is new. A repeated request gets its original reply instead.
pub fn agreed(op: &Op, caller: &Caller, lists: Vec<Option<Vec<u64>>>) -> Result<Vec<u64>, pb::Error> {
    lists.iter().flatten().try_for_each(|areas| check_role(op, caller, areas))?;
    // A missing directory is refused, because it could be created in any access area before the transaction's
    // steps run.
    let mut lists: Vec<Vec<u64>> = lists.into_iter().collect::<Option<_>>().ok_or(CrossdirError::NotFound)?;
    lists.dedup();
    if lists.len() > 1 {
        return Err(CrossdirError::OtherArea.bare());
    }
    Ok(lists.pop().unwrap_or_default())
}
