//! TakeNumbers: allocates unique identity numbers for files that a program uses before the cluster knows
//! about them. A single shard issues all of the numbers.

use eggs_proto::limits::{NUMBER_END, NUMBERS_TAKEN};
use eggs_proto::{ServiceError, ShardError, ShardId, pb};

use crate::context::{Answer, ApplyContext};

/// The shard that issues file identity numbers.
pub(crate) const GIVES_NUMBERS: ShardId = ShardId(0);

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, _: &pb::TakeNumbers) -> Answer {
    if context.shard != GIVES_NUMBERS {
        return Err(ShardError::Malformed.with("shard 0 alone gives numbers").into());
    }
    // Skip the first range, because 0 is not a valid number.
    let first = context.meta().next_number.max(NUMBERS_TAKEN);
    if first >= NUMBER_END {
        return Err(ShardError::Internal.with("no numbers are left").into());
    }
    context.change_meta().next_number = first + NUMBERS_TAKEN;
    Ok(pb::write_result::Result::Numbers(pb::NumbersReply { first }))
}
