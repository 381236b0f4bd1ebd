//! SkipNumbers: the shard continues with the only copy that was left. What the lost ones had given out is not known here, and may
//! stand in other shards, on disks and in programs, so new ids begin far behind. Loans may be lost as well (LN-1).

use eggs_machine::Table;
use eggs_proto::limits::{LEVEL_LOANS, NUMBER_END, SKIPPED_NUMBERS};
use eggs_proto::pb;

use super::take_numbers::GIVES_NUMBERS;
use crate::context::{Answer, Context, done};

pub(crate) fn apply<T: Table + ?Sized>(context: &mut Context<'_, '_, T>, _: &pb::SkipNumbers) -> Answer {
    let gives_numbers = context.has_past() && context.shard == GIVES_NUMBERS;
    let (now, meta) = (context.time, context.change_meta());
    if meta.level >= LEVEL_LOANS {
        meta.loans_unsure_since = now.0.max(1);
    }
    for next in [&mut meta.next_directory, &mut meta.next_file, &mut meta.next_symlink, &mut meta.next_block]
    {
        *next = next.saturating_add(SKIPPED_NUMBERS);
    }
    if gives_numbers {
        // At the end none is given any more: better than one that somebody has.
        meta.next_number = meta.next_number.saturating_add(SKIPPED_NUMBERS).min(NUMBER_END);
    }
    done()
}
