//! Shard bugs that corrupt backups.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::{eden_key, file_key};

use super::{Bug, edit};

/// Changes the rows that an operation has written.
pub(super) fn spoil<T: Table + ?Sized>(bug: Bug, tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    match (bug, op) {
        (Bug::SwapWithoutExpiry, Op::SwapBlocks(swap)) => {
            edit(tx, &eden_key(InodeId(swap.eden)), |row: &mut pb::EdenRow| row.expired_at = 0)
        }
        (Bug::RestripeWithoutTime, Op::SwapContents(swap)) => {
            edit(tx, &file_key(InodeId(swap.file)), |row: &mut pb::FileRow| row.spans_changed_at = 0)
        }
        _ => Ok(()),
    }
}

/// Returns whether the leader stamps this write with its wall clock instead of the clock that requests have
/// advanced.
pub(crate) fn lacks_clock(bug: Option<Bug>, header: &pb::RequestHeader, write: &pb::Write) -> bool {
    let is_of_writer =
        |op: &pb::WriteOp| matches!(op.op, Some(Op::StartEden(_) | Op::ExtendEden(_) | Op::LinkEden(_)));
    match bug {
        // Only the coordinator writes without a session.
        Some(Bug::StepWithoutClock) => header.session == 0,
        Some(Bug::LendWithoutClock) => write.ops.iter().any(is_of_writer),
        _ => false,
    }
}
