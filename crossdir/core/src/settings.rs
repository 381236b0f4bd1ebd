//! A directory is removed or replaced only by a caller who may end what is set on it (SE-2). That is checked
//! before the transaction is logged, as its [areas](crate::areas) are.

use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::LEVEL_NEEDS;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::settings::check_may_end;
use eggs_proto::{CrossdirError, InodeId, ServiceError, pb};

/// The directory that a request would remove, if it must be read for [`check`].
pub fn to_check(op: &Op, caller: &Caller, level: u32) -> Option<InodeId> {
    let (Op::Rmdir(pb::Rmdir { target, .. }) | Op::Move(pb::Move { replaced_directory: target, .. })) = op
    else {
        return None;
    };
    let target = InodeId(*target);
    (target.is_directory() && level >= LEVEL_NEEDS && caller.role_in(&[]) < Role::Admin).then_some(target)
}

/// Refuses a caller who may not remove this directory.
///
/// # Errors
/// The answer to a request that is new.
pub fn check(directory: &pb::Attributes, caller: &Caller) -> Result<(), pb::Error> {
    let pb::Attributes { policies: Some(own), areas, successor: 0, parent: Some(1..), .. } = directory else {
        return Ok(());
    };
    check_may_end(own, areas, |areas| caller.role_in(areas))
        .map_err(|message| pb::Error { message, ..CrossdirError::Unauthorized.bare() })
}
