//! Shard bugs in leases and keys.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, pb};
use eggs_shard_core::schema::named_key;
use prost::Message;

use super::{Bug, edit};

/// Returns the command without the condition that the bug ignores.
pub(super) fn unchecked(command: &[u8], bug: Bug) -> Vec<u8> {
    let mut command = pb::ShardCommand::decode(command).unwrap_or_default();
    for op in command.ops.iter_mut().filter_map(|op| op.op.as_mut()?.op.as_mut()) {
        match (bug, &mut *op) {
            (Bug::EndIgnoresRenewal, Op::ExpireLease(end)) => {
                *op = Op::EndLease(pb::EndLease { lease: end.lease });
            }
            (Bug::LatePublication, Op::PutSmall(put)) => put.not_after = 0,
            (Bug::KeyIgnoresCondition, Op::PutKey(put)) => put.expected = None,
            _ => {}
        }
    }
    command.encode_to_vec()
}

/// Applies [`Bug::KeyNumberRestarts`] after an operation at the instant `at`.
pub(super) fn spoil<T: Table + ?Sized>(
    bug: Bug,
    tx: &mut Tx<'_, T>,
    at: Time,
    op: &Op,
) -> Result<(), TableError> {
    let (Bug::KeyNumberRestarts, Op::PutKey(put @ pb::PutKey { expected: Some(0), lifetime_ms: 0, .. })) =
        (bug, op)
    else {
        return Ok(());
    };
    edit(tx, &named_key(InodeId(put.directory), &put.name), |row: &mut pb::KeyRow| {
        if row.number == at.0 {
            row.number = 1;
        }
    })
}
