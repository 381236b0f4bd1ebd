//! PlaceReplacements: places copies of some of a span's blocks on other block services. Like all data that is
//! being written, the copies belong to an unfinished (eden) file, until SwapBlocks moves them into the span.
//!
//! The span may belong to a published or an unfinished file. The writer of an unfinished file notices
//! nothing, so a disk can be drained without waiting for writers.

use eggs_machine::Table;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, ShardId, pb};

use crate::context::{Answer, ApplyContext, OpError, local};
use crate::eden::{check_services, placed_blocks};
use crate::{read, schema};

/// The blocks of an existing span that a request replaces.
pub(crate) struct BlocksToReplace {
    pub file: InodeId,
    pub span: pb::Span,
    pub blocks: pb::Blocks,
    pub indexes: Vec<usize>,
    /// The row of the unfinished file, if the blocks belong to the span that is still being written.
    pub writing: Option<pb::EdenRow>,
}

impl BlocksToReplace {
    /// Returns the block services of the span's blocks that are not being replaced.
    pub fn kept(&self) -> Vec<u64> {
        let kept = |index: &usize| !self.indexes.contains(index);
        (0..self.blocks.blocks.len())
            .filter(kept)
            .map(|index| self.blocks.blocks[index].block_service)
            .collect()
    }

    /// Returns the services of the blocks that are being replaced.
    pub fn replaced(&self) -> Vec<u64> {
        self.indexes.iter().map(|&index| self.blocks.blocks[index].block_service).collect()
    }
}

/// Loads the span, and checks that the blocks at the given indexes are the ones that the request names.
pub(crate) fn blocks_to_replace(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::PlaceReplacements,
) -> Result<BlocksToReplace, OpError> {
    let file = local(shard, op.file)?;
    blocks_of(view, file, op.offset, &op.indexes, &op.blocks)
}

/// Like [`blocks_to_replace`], for a file that is known to be on this shard.
pub(crate) fn blocks_of(
    view: &dyn Table,
    file: InodeId,
    offset: u64,
    indexes: &[u32],
    blocks: &[u64],
) -> Result<BlocksToReplace, OpError> {
    let mut checked: Vec<usize> = indexes.iter().map(|&index| index as usize).collect();
    checked.sort_unstable();
    checked.dedup();
    if indexes.is_empty() || checked.len() != indexes.len() || indexes.len() != blocks.len() {
        return Err(ShardError::Malformed.with("indexes of blocks to replace").into());
    }
    let changed = || ShardError::Changed.with(format_args!("span at {offset} of {file}"));
    let writing = match view.get(&schema::file_key(file))? {
        Some(_) => None,
        None => Some(read::in_writing(view, file)?),
    };
    let (mut span, writing) = match (read::span_at(view, file, offset)?, writing) {
        (Some(span), _) => (span, None),
        (None, Some(row)) => {
            let pending = row.pending.clone().filter(|span| span.offset == offset);
            (pending.ok_or_else(changed)?, Some(row))
        }
        (None, None) => return Err(changed().into()),
    };
    let there = span.blocks.take().ok_or_else(changed)?;
    let indexes: Vec<usize> = indexes.iter().map(|&index| index as usize).collect();
    let same = |(&index, &block): (&usize, &u64)| there.blocks.get(index).is_some_and(|b| b.block == block);
    if !indexes.iter().zip(blocks).all(same) {
        return Err(changed().into());
    }
    Ok(BlocksToReplace { file, span, blocks: there, indexes, writing })
}

pub(crate) fn apply(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::PlaceReplacements,
    choices: &pb::ChosenOp,
) -> Answer {
    let blocks_to_replace = blocks_to_replace(context.shard, &*context.tx, op)?;
    check_services(blocks_to_replace.indexes.len(), &choices.block_services)?;
    let kept = blocks_to_replace.kept();
    if choices.block_services.iter().any(|service| kept.contains(service)) {
        // The span has changed since the leader chose the block services for the copies.
        return Err(ShardError::Changed.with("other blocks of the span").into());
    }
    if choices.cookie == 0 {
        return Err(ShardError::Internal.with("no cookie was chosen").into());
    }
    let eden = context.new_inode(InodeType::File)?;
    let BlocksToReplace { file, span, mut blocks, indexes, .. } = blocks_to_replace;
    let old = std::mem::take(&mut blocks.blocks);
    // The copy in the bucket stays with the span. If the new unfinished file listed that copy too, the copy
    // would be erased with that file (TI-2).
    blocks.copy = None;
    for (&index, &block_service) in indexes.iter().zip(&choices.block_services) {
        let block = context.new_block()?.0;
        blocks.blocks.push(pb::Block { block_service, block, ..old[index].clone() });
    }
    let mut placed = placed_blocks(&blocks, 0..blocks.blocks.len());
    for (placed, &index) in placed.iter_mut().zip(&op.indexes) {
        placed.index = index;
    }
    let mut row = pb::EdenRow {
        cookie: choices.cookie,
        note: format!("replacements for {file}"),
        created_at: context.time.0,
        pending: Some(pb::Span { blocks: Some(blocks), ..span }),
        replacement: Some(pb::Replacement {
            file: file.0,
            offset: op.offset,
            indexes: op.indexes.clone(),
            blocks: op.blocks.clone(),
        }),
        ..Default::default()
    };
    Ok(context.keep_eden(eden, &mut row, placed, choices)?)
}
