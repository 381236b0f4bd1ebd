//! Ensures that a directory is removed or replaced only by a caller who may remove the settings on it (SE-2).
//! Like permissions in [access areas](crate::areas), this is checked before the transaction is logged.

use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::settings::check_may_end;
use eggs_proto::{CrossdirError, InodeId, ServiceError, pb};

/// Returns the directory that a request would remove, if it must be read for [`check`].
pub fn to_check(op: &Op, caller: &Caller, level: u32) -> Option<InodeId> {
    let (Op::Rmdir(pb::Rmdir { target, .. }) | Op::Move(pb::Move { replaced_directory: target, .. })) = op
    else {
        return None;
    };
    let target = InodeId(*target);
    (target.is_directory() && level >= LEVEL_0_4_0 && caller.role_in(&[]) < Role::Admin).then_some(target)
}

/// Refuses a caller who may not remove this directory.
///
/// # Errors
/// Returns the error to send if the request is new.
pub fn check(directory: &pb::Attributes, caller: &Caller) -> Result<(), pb::Error> {
    let pb::Attributes { policies: Some(own), areas, successor: 0, parent: Some(1..), .. } = directory else {
        return Ok(());
    };
    check_may_end(own, areas, |areas| caller.role_in(areas))
        .map_err(|message| pb::Error { message, ..CrossdirError::Unauthorized.bare() })
}
