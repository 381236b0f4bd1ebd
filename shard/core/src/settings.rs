//! Ensures that a directory is removed only by a caller who may also remove its settings (SE-2).
//!
//! The leader decides this, because the log does not contain the caller's role in the cluster. The leader's
//! rows include every setting that was acknowledged before the request.

use eggs_machine::{Table, TableError};
use eggs_proto::access::Caller;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::write_op::Op;
use eggs_proto::settings::check_may_end;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::read_meta;
use crate::schema;

/// Refuses the removals in a prepared command that `caller` may not perform.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn guard(view: &dyn Table, command: &mut pb::ShardCommand, caller: &Caller) -> Result<(), TableError> {
    for chosen in &mut command.ops {
        let Some(pb::WriteOp { op: Some(Op::LocalRmdir(op)) }) = &chosen.op else { continue };
        let row = schema::get(view, &schema::directory_key(InodeId(op.target)))?;
        let Some(pb::DirectoryRow { policies: Some(own), areas, successor: 0, owner: 1.., .. }) = row else {
            continue;
        };
        if let Err(message) = check_may_end(&own, &areas, |areas| caller.role_in(areas))
            && read_meta(view)?.level >= LEVEL_0_4_0
        {
            chosen.refused = Some(pb::Error { message, ..ShardError::Unauthorized.bare() });
        }
    }
    Ok(())
}
