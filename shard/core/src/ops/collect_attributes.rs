//! CollectAttributes: one step in removing archived attributes that no snapshot needs ([`archive`]).
//!
//! A step removes only attributes that were replaced at least a grace period before the collector read the
//! snapshots, so it is safe however late it arrives (GC-5).

use eggs_proto::{Time, pb};

use crate::context::{Answer, ApplyContext};
use crate::past::archive;
use crate::removal;

/// Maximum number of rows per step. A step blocks all shards of the host.
const STEP_ROWS: usize = 256;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::CollectAttributes) -> Answer {
    let order = removal::order(op.removal.as_ref())?;
    let until = order.pins_read_at.min(context.time.0).saturating_sub(order.grace_ns);
    let due = archive::due(&*context.tx, Time(until), STEP_ROWS + 1)?;
    for (visit, _) in due.iter().take(STEP_ROWS) {
        context.visit_archived(visit, &order)?;
    }
    let more = due.len() > STEP_ROWS;
    Ok(pb::write_result::Result::CollectAttributes(pb::CollectAttributesReply { more }))
}
