//! AbandonEden: the writer abandons a pending file, which can then only be erased.

use eggs_proto::pb;

use crate::context::{Answer, Context, done};

pub(crate) fn apply(context: &mut Context<'_, '_>, op: &pb::AbandonEden) -> Answer {
    let (file, row) = context.eden(op.file, op.cookie)?;
    context.expire(file, row)?;
    done()
}
