//! AbandonEden: the writer abandons a pending file, which can then only be erased.

use eggs_proto::pb;

use crate::context::{Answer, ApplyContext, done};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::AbandonEden) -> Answer {
    let (file, row) = context.eden(op.file, op.cookie)?;
    context.expire(file, row)?;
    done()
}
