//! The reverse index, which records how many of a file's blocks each block service holds (the B table, SH-8).
//!
//! Blocks that appear only in the row of an unfinished (eden) file are not indexed. These are the blocks of a
//! span in progress, and replaced blocks. Bucket objects whose erasure is deferred are indexed, because no
//! search reads their rows.

use std::collections::BTreeMap;

use eggs_machine::TableError;
use eggs_proto::{BlockServiceId, InodeId, pb};

use crate::context::ApplyContext;
use crate::schema;

/// Returns the blocks of a span, excluding the block of its copy.
pub(crate) fn blocks(span: &pb::Span) -> &[pb::Block] {
    span.blocks.as_ref().map_or(&[], |blocks| &blocks.blocks)
}

/// Counts the blocks per block service.
pub(crate) fn count<'a>(blocks: impl IntoIterator<Item = &'a pb::Block>) -> BTreeMap<BlockServiceId, u32> {
    let mut counts = BTreeMap::new();
    for block in blocks {
        *counts.entry(BlockServiceId(block.block_service)).or_default() += 1;
    }
    counts
}

impl ApplyContext<'_, '_> {
    /// Updates the index after blocks were removed from and added to the file's spans.
    pub fn recount<'a>(
        &mut self,
        file: InodeId,
        gone: impl IntoIterator<Item = &'a pb::Block>,
        come: impl IntoIterator<Item = &'a pb::Block>,
    ) -> Result<(), TableError> {
        let gone = count(gone);
        let come = count(come);
        for service in gone.keys().chain(come.keys().filter(|service| !gone.contains_key(service))) {
            let minus = gone.get(service).copied().unwrap_or(0);
            let plus = come.get(service).copied().unwrap_or(0);
            if minus == plus {
                continue;
            }
            let key = schema::blocks_key(*service, file);
            let old: Option<pb::BlockCountRow> = schema::get(&*self.tx, &key)?;
            let blocks = old.map_or(0, |old| old.blocks).saturating_add(plus).saturating_sub(minus);
            match blocks {
                0 => self.tx.delete(key)?,
                blocks => self.put(key, &pb::BlockCountRow { blocks })?,
            }
        }
        Ok(())
    }
}
