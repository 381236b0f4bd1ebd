//! Shard bugs in write delegations and their queues.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::{directory_key, lease_key};
use prost::Message;

use super::{Bug, edit};

/// Returns the command as a shard with the bug would apply it.
pub(super) fn misread<T: Table + ?Sized>(
    tx: &Tx<'_, T>,
    command: &[u8],
    bug: Bug,
) -> Result<Vec<u8>, TableError> {
    let mut command = pb::ShardCommand::decode(command).unwrap_or_default();
    let Some(queued) = command.ops.first().and_then(|op| op.queued) else {
        return Ok(command.encode_to_vec());
    };
    let is_put =
        |op: &pb::ChosenOp| matches!(op.op.as_ref().and_then(|op| op.op.as_ref()), Some(Op::PutSmall(_)));
    match bug {
        Bug::LateQueue if tx.get(&lease_key(queued.lease))?.is_none() => {
            command.ops.iter_mut().for_each(|op| op.queued = None);
        }
        // The operations after the refused one are applied, although the holder sends them again.
        Bug::QueueGoesOn if command.ops.len() > 1 && is_put(&command.ops[0]) => {
            command.ops[0].op = None;
            command.ops[1..].iter_mut().for_each(|op| op.queued = None);
        }
        _ => {}
    }
    Ok(command.encode_to_vec())
}

/// Applies [`Bug::HoldNotKept`] after an operation.
pub(super) fn spoil<T: Table + ?Sized>(bug: Bug, tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    if bug != Bug::HoldNotKept {
        return Ok(());
    }
    let Op::TakeHold(take) = op else { return Ok(()) };
    edit(tx, &directory_key(InodeId(take.directory)), |row: &mut pb::DirectoryRow| row.held_by = 0)
}
