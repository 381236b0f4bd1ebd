//! Unmark: the janitor will not restripe these files, although their writers have asked for it.

use eggs_machine::Table;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, Context, done};
use crate::schema;

pub(crate) fn apply<T: Table + ?Sized>(context: &mut Context<'_, '_, T>, op: &pb::Unmark) -> Answer {
    if op.files.len() > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} files at once", op.files.len())).into());
    }
    for &file in &op.files {
        context.tx.delete(schema::mark_key(InodeId(file)))?;
    }
    done()
}
