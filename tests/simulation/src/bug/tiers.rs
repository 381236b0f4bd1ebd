//! Shard bugs that affect spans in a bucket.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::{EDEN, SPAN, eden_key, id_key};
use prost::Message;

use super::{Bug, edit, rows};

/// Changes the garbage that an operation has listed.
pub(super) fn spoil<T: Table + ?Sized>(bug: Bug, tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    match (bug, op) {
        (Bug::RepairTakesCopy, Op::PlaceReplacements(op)) => {
            let spans = rows(tx, &id_key(SPAN, op.file))?;
            let mut spans = spans.into_iter().filter_map(|(_, span)| pb::Span::decode(span).ok());
            let span = spans.find(|span| span.offset == op.offset).unwrap_or_default();
            edit_edens(tx, |row| {
                if row.replacement.as_ref().is_some_and(|of| (of.file, of.offset) == (op.file, op.offset)) {
                    row.garbage.extend(span.copy_block().cloned());
                }
            })
        }
        (Bug::DropForgetsCopy, &Op::SwapSpan(pb::SwapSpan { change: Some(Change::DropCopy(id)), .. })) => {
            edit_edens(tx, |row| row.garbage.retain(|block| block.block != id))
        }
        (Bug::SpillForgetsBlocks, Op::ExtendEden(op)) if op.instead => {
            edit(tx, &eden_key(InodeId(op.file)), |row: &mut pb::EdenRow| row.garbage.clear())
        }
        _ => Ok(()),
    }
}

pub(super) fn edit_edens<T: Table + ?Sized>(
    tx: &mut Tx<'_, T>,
    change: impl Fn(&mut pb::EdenRow),
) -> Result<(), TableError> {
    rows(tx, &[EDEN])?.into_iter().try_for_each(|(key, _)| edit(tx, &key, &change))
}
