//! Shard bugs in refitting spans.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_shard_core::schema::{SPAN, id_key};
use prost::Message;

use super::tiers::edit_edens;
use super::{Bug, rows};

pub(super) fn spoil<T: Table + ?Sized>(bug: Bug, tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    let Op::SwapSpan(pb::SwapSpan { file, offset, change: Some(Change::Refit(refit)) }) = op else {
        return Ok(());
    };
    let spans = rows(tx, &id_key(SPAN, *file))?.into_iter();
    let mut spans = spans.filter_map(|(key, span)| Some((key, pb::Span::decode(span).ok()?)));
    let Some((key, mut span)) = spans.find(|(_, span)| span.offset == *offset) else { return Ok(()) };
    if bug == Bug::RefitMakesExact {
        span.blocks.iter_mut().for_each(|blocks| blocks.set_fit(pb::Fit::Exact));
        return tx.put(key, span.encode_to_vec());
    }
    edit_edens(tx, |row| match bug {
        _ if row.garbage.iter().all(|block| block.block != refit.first_block) => {}
        Bug::RefitForgetsBlocks => row.garbage.truncate(1),
        Bug::RefitErasesNew => row.garbage.extend(span.all_blocks().next().cloned()),
        _ => {}
    })
}
