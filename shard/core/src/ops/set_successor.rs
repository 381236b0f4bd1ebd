//! SetSuccessor: notes which directory has the settings of this one now (ADR 0058). A writer may remove one
//! that has a successor.
//!
//! The successor's own history must not end sooner because a writer has published it. So its former retention
//! can be extended.

use eggs_proto::{InodeId, ServiceError, ShardError, pb, retention};

use crate::context::{Answer, Context, done};
use crate::schema;

pub(crate) fn apply(context: &mut Context<'_, '_>, op: &pb::SetSuccessor) -> Answer {
    let successor = InodeId(op.successor);
    if op.successor == op.directory || !(successor.is_null() || successor.is_directory()) {
        return Err(ShardError::Malformed.with(format_args!("successor {successor}")).into());
    }
    let (directory, mut row) = context.directory(op.directory)?;
    row.successor = op.successor;
    if let Some(own) = row.policies.as_mut().and_then(|own| own.retention.as_mut()) {
        retention::prolong(own, op.former_retention_until, context.time);
    }
    context.put(schema::directory_key(directory), &row)?;
    done()
}
