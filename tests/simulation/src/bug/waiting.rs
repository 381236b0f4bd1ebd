//! A shard bug in moving waiting contents to blocks.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::{SPAN, eden_key, id_key};
use prost::Message;

use super::{Bug, rows};

/// Leaves the eden file of a move behind as garbage, with the blocks that the published file now uses.
pub(super) fn spoil<T: Table + ?Sized>(bug: Bug, tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    let (Bug::MoveErasesBlocks, Op::MoveToBlocks(op)) = (bug, op) else { return Ok(()) };
    let spans = rows(tx, &id_key(SPAN, op.file))?.into_iter();
    let spans = spans.filter_map(|(_, span)| pb::Span::decode(span).ok());
    let garbage = spans.filter_map(|span| span.blocks).flat_map(|blocks| blocks.blocks).collect();
    let row = pb::EdenRow { cookie: op.cookie, expired: true, garbage, ..Default::default() };
    tx.put(eden_key(InodeId(op.eden)), row.encode_to_vec())
}
