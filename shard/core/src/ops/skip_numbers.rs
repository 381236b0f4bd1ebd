//! SkipNumbers: advances the id counters when a shard continues from its only surviving replica. The ids that
//! the lost replicas had issued are unknown here, and may exist in other shards, on disks and in programs, so
//! new ids start far beyond them. References to shared data (loans) may have been lost as well (LN-1).
//!
//! A restore also skips ids (BK-4). This works at every feature level, because the backup may be from just
//! before the shard's level was raised, and only the restored replica applies the command. Lease ids are
//! instants, so they need no gap.

use eggs_machine::{Table, TableError};
use eggs_proto::limits::{DIRECTORIES_SKIPPED_BY_RESTORE, LEVEL_LOANS, NUMBER_END};
use eggs_proto::{BlockId, ShardId, pb};

use super::take_numbers::GIVES_NUMBERS;
use crate::context::{Answer, ApplyContext, done, read_meta};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SkipNumbers) -> Answer {
    let gives_numbers = context.has_past() && context.shard == GIVES_NUMBERS;
    let now = context.time;
    let meta = context.change_meta();
    if meta.level >= LEVEL_LOANS {
        meta.loans_unsure_since = now.0.max(1);
    }
    for next in [&mut meta.next_file, &mut meta.next_symlink, &mut meta.next_block] {
        *next = next.saturating_add(op.count());
    }
    // Count the directory ids skipped by a restore as deleted directories, so that the shard's load-balancing
    // weight is unchanged.
    let gone = u64::from(op.restores) * DIRECTORIES_SKIPPED_BY_RESTORE;
    meta.gone_directories = meta.gone_directories.saturating_add(gone);
    meta.next_directory = meta.next_directory.saturating_add(if gone == 0 { op.count() } else { gone });
    if gives_numbers {
        // Stop issuing numbers at the end of the range, rather than issue one that is in use.
        meta.next_number = meta.next_number.saturating_add(op.count()).min(NUMBER_END);
    }
    done()
}

/// Returns the block ids that a restore has just skipped. The old cluster used them for the blocks that it
/// wrote after its backup.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn skipped_blocks(
    shard: ShardId,
    view: &dyn Table,
    restores: u32,
) -> Result<pb::BlockIdRange, TableError> {
    let next = read_meta(view)?.next_block;
    let first = next.saturating_sub(pb::SkipNumbers { restores }.count());
    let base = BlockId::new(shard, 0).0;
    Ok(pb::BlockIdRange { start: base.saturating_add(first), end: base.saturating_add(next) })
}
