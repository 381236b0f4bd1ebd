//! SetSuccessor: records which directory has taken over the settings of this one (ADR 0058). A writer may
//! remove a directory that has a successor.
//!
//! The successor's own history must not expire sooner just because a writer published it, so this operation
//! can also extend its former retention.

use eggs_proto::{InodeId, ServiceError, ShardError, pb, retention};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetSuccessor) -> Answer {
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
