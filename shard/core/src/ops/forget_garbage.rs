//! ForgetGarbage: removes blocks from the garbage lists of expired unfinished (eden) files, after the leader
//! has verified that the blocks are erased. Released references to shared data (loans) are removed in the
//! same way. An eden file whose lists are empty is deleted. Bucket objects that must wait a long time to be
//! erased are deferred.

use std::collections::BTreeMap;

use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::garbage::{ClearedGarbage, SPANS_MAX};
use crate::horizon::NO_SERVICE;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::ForgetGarbage) -> Answer {
    if op.blocks.len() > PAGE_ENTRIES_MAX as usize {
        return Err(ShardError::Malformed.with(format_args!("{} blocks at once", op.blocks.len())).into());
    }
    let mut cleared: BTreeMap<InodeId, ClearedGarbage> = BTreeMap::new();
    for block in &op.blocks {
        let file = context.local(block.file)?;
        cleared.entry(file).or_default().erased.insert((block.block_service, block.block));
    }
    for loan in &op.loans {
        cleared.entry(context.local(loan.file)?).or_default().returned.insert((loan.lender, loan.borrower));
    }
    let is_deferred = |block: &pb::ErasedBlock| block.block_service == NO_SERVICE && block.block != 0;
    let defers = context.has_horizon() && op.blocks.iter().any(is_deferred);
    let deferred_to = defers.then(|| context.new_inode(InodeType::Symlink)).transpose()?;
    let mut spans = SPANS_MAX;
    let mut deferred = Vec::new();
    for (file, cleared) in cleared {
        deferred.extend(context.forget(file, &cleared, &mut spans)?);
    }
    if let Some(file) = deferred_to {
        context.defer(file, &deferred)?;
    }
    done()
}
