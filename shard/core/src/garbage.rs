//! Garbage: the blocks and references to shared data (loans) of expired unfinished (eden) files, which are no
//! longer needed.
//!
//! Anything that an expired eden file lists never becomes part of a file again, and block ids are never
//! reused. Permission to erase a block therefore stays valid indefinitely (SH-17). A block is listed until
//! its erasure is proven. When some blocks of a span are erased, the others stay in the span. The span is
//! deleted with its last block, and the file with its last span.
//!
//! A file whose first spans have no blocks is listed with a dummy block of id 0 on service 0, which no
//! cluster has. Forgetting that block releases those spans and the file's shared ranges (pieces). While the
//! file has loans, they are listed instead of the dummy block.
//!
//! Blocks may have to wait for backups ([`crate::horizon`]). Loans never do.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::{BlockServiceId, InodeId, pb};

use crate::cluster::Cluster;
use crate::context::{ApplyContext, read_meta};
use crate::horizon::{GarbageWait, NO_SERVICE, is_deferred};
use crate::read::page_limit;
use crate::schema::{self, Key, ShardTable};
use crate::{block_index, eden, loans};

/// Maximum number of spans that one page of garbage covers, and that one forget command examines. Both use
/// the same limit so that the command finds all blocks of a page.
pub(crate) const SPANS_MAX: usize = 4096;
/// Maximum number of rows that one page of garbage examines if the janitor sends a cutoff time (horizon). The
/// limit is needed because all of those rows may still be waiting for backups.
const ROWS_MAX: usize = 4096;

/// The garbage of one file that the janitor has dealt with.
#[derive(Debug, Default)]
pub(crate) struct ClearedGarbage {
    /// The erased blocks, as pairs of block service and block. [`NO_SERVICE`] marks a block whose erasure is
    /// deferred.
    pub erased: BTreeSet<(u64, u64)>,
    /// The released references to shared data, as pairs of the source file and the file that shared its data.
    pub returned: BTreeSet<(u64, u64)>,
}

/// Returns whether an expired file has garbage other than its spans.
pub(crate) fn is_listed_in(row: &pb::EdenRow) -> bool {
    row.pending.is_some() || !row.garbage.is_empty() || !row.lenders.is_empty() || row.composition.is_some()
}

/// Returns a page of garbage. The page must be signed with the same `cluster`, because an unknown bucket is
/// treated as a disk.
pub(crate) fn list(
    view: &dyn Table,
    op: &pb::ListGarbage,
    cluster: &Cluster,
) -> Result<pb::ListGarbageReply, TableError> {
    let limit = page_limit(op.limit);
    let mut reply = pb::ListGarbageReply::default();
    let mut spans = SPANS_MAX;
    // Janitors that send no cutoff time (horizon) resume after the last listed file, so their pages cannot
    // end at an arbitrary row.
    let mut rows = if op.horizon.is_some() { ROWS_MAX } else { usize::MAX };
    let mut looked_at = 0;
    let meta = read_meta(view)?;
    let from = after(&schema::eden_key(InodeId(op.after_file)));
    scan(view, &from, &prefix_end(&[schema::EDEN]), |key, value| {
        let Some(Key::Eden(file)) = Key::parse(key) else {
            return Err(TableError("a key in the table of unfinished files is invalid".to_owned()));
        };
        let row: pb::EdenRow = schema::decode(value.clone())?;
        let waiting = GarbageWait::of(&row, &meta, op.horizon);
        if is_deferred(file) && waiting != GarbageWait::Nothing {
            return Ok(false);
        }
        let listed = reply.blocks.len() + reply.loans.len();
        reply.more = rows == 0 || row.expired && (listed >= limit || spans == 0);
        if reply.more {
            return Ok(false);
        }
        rows -= 1;
        if row.expired {
            let borrower = loans::borrower(file, &row);
            let loan = |&lender| pb::GarbageLoan { file: file.0, lender, borrower };
            let mut loans: Vec<_> = row.lenders.iter().filter(|_| op.with_loans).map(loan).collect();
            let mut blocks = match waiting {
                GarbageWait::Nothing => of_file(view, file, row, &mut spans)?,
                GarbageWait::Objects => deferring_objects(of_file(view, file, row, &mut spans)?, cluster),
                GarbageWait::All => Vec::new(),
            };
            reply.is_waiting |= waiting == GarbageWait::All;
            // A file that does not fit into a page of its own is listed in part. The rest is listed once that
            // part is erased.
            reply.more = listed > 0 && listed + blocks.len() + loans.len() > limit;
            if reply.more {
                return Ok(false);
            }
            blocks.truncate(limit);
            reply.blocks.append(&mut blocks);
            // References to shared data (loans) are listed without waiting for the erasure of the file's
            // blocks, whose disks may be offline.
            loans.truncate(limit);
            reply.loans.append(&mut loans);
        }
        looked_at = file.0;
        Ok(true)
    })?;
    if reply.more && op.horizon.is_some() {
        reply.looked_at = looked_at;
    }
    if op.with_loans {
        reply.has_marked = !view.page(&[schema::MARK], &prefix_end(&[schema::MARK]), 1)?.is_empty();
        reply.loans_unsure_since = meta.loans_unsure_since;
    }
    Ok(reply)
}

/// Lists blocks in buckets under `NO_SERVICE`, so that the janitor has them deferred instead of erased.
fn deferring_objects(mut blocks: Vec<pb::GarbageBlock>, cluster: &Cluster) -> Vec<pb::GarbageBlock> {
    for block in &mut blocks {
        if cluster.is_bucket(BlockServiceId(block.block_service)) {
            block.block_service = NO_SERVICE;
        }
    }
    blocks
}

/// Returns the garbage blocks of an expired file, reading at most `spans` spans.
fn of_file(
    view: &dyn Table,
    file: InodeId,
    row: pb::EdenRow,
    spans: &mut usize,
) -> Result<Vec<pb::GarbageBlock>, TableError> {
    let mut blocks = row.garbage;
    blocks.extend(row.pending.iter().flat_map(block_index::blocks).map(eden::garbage));
    view.scan_spans(file, |_, value| {
        if *spans == 0 {
            return Ok(false);
        }
        *spans -= 1;
        let span: pb::Span = schema::decode(value.clone())?;
        blocks.extend(span.all_blocks().map(eden::garbage));
        Ok(true)
    })?;
    if blocks.is_empty() && row.lenders.is_empty() {
        blocks.push(pb::Block::default());
    }
    let garbage = |block: pb::Block| pb::GarbageBlock {
        file: file.0,
        block_service: block.block_service,
        block: block.block,
        certificate: Bytes::new(),
    };
    Ok(blocks.into_iter().map(garbage).collect())
}

impl ApplyContext<'_, '_> {
    /// Removes erased blocks and released shared references (loans) from the garbage lists of an expired
    /// file. Files that are published or still have a writer are left unchanged. Returns the blocks that were
    /// not erased and must be deferred.
    pub fn forget(
        &mut self,
        file: InodeId,
        ClearedGarbage { erased, returned }: &ClearedGarbage,
        spans: &mut usize,
    ) -> Result<Vec<pb::Block>, TableError> {
        let row: Option<pb::EdenRow> = schema::get(&*self.tx, &schema::eden_key(file))?;
        let Some(mut row) = row.filter(|row| row.expired) else { return Ok(Vec::new()) };
        let borrower = loans::borrower(file, &row);
        row.lenders.retain(|&lender| !returned.contains(&(lender, borrower)));
        let may_defer = self.has_horizon();
        let is_erased = |block: &pb::Block| erased.contains(&(block.block_service, block.block));
        let is_left = |block: &pb::Block| {
            !(is_erased(block) || may_defer && erased.contains(&(NO_SERVICE, block.block)))
        };
        let mut found: Vec<pb::Block> = row.garbage.extract_if(.., |block| !is_left(block)).collect();
        if is_deferred(file) {
            self.recount(file, &found, &[])?;
        }
        if let Some(blocks) = row.pending.as_mut().and_then(|pending| pending.blocks.as_mut()) {
            found.extend(blocks.blocks.extract_if(.., |block| !is_left(block)));
            if blocks.blocks.is_empty() {
                row.pending = None;
            }
        }
        let mut gone = Vec::new();
        let mut changed = Vec::new();
        let mut left = false;
        self.tx.scan_spans(file, |key, value| {
            // Stop once all blocks are found, and leave the remaining spans unchanged.
            if *spans == 0 || found.len() + gone.len() >= erased.len() {
                left = true;
                return Ok(false);
            }
            *spans -= 1;
            let mut span: pb::Span = schema::decode(value.clone())?;
            let before = gone.len();
            let kept = span.blocks.as_mut().is_some_and(|blocks| {
                gone.extend(blocks.blocks.extract_if(.., |block| !is_left(block)));
                let erased_copy = blocks.copy.take_if(|copy| !copy.blocks.iter().all(is_left));
                gone.extend(erased_copy.into_iter().flat_map(|copy| copy.blocks));
                !blocks.blocks.is_empty() || blocks.copy.is_some()
            });
            if let Some(copy) = span.copy().filter(|_| block_index::blocks(&span).is_empty()) {
                span = copy;
            }
            left |= kept;
            if !kept || gone.len() > before {
                changed.push((key.clone(), kept.then_some(span)));
            }
            Ok(true)
        })?;
        for (key, span) in changed {
            match span {
                Some(span) => self.put(key.to_vec(), &span)?,
                None => self.tx.delete(key)?,
            }
        }
        self.recount(file, &gone, &[])?;
        *spans -= self.drop_pieces(file, &mut row.composition, *spans)?;
        if left || is_listed_in(&row) {
            self.put(schema::eden_key(file), &row)?;
        } else {
            self.count_gone(file);
            self.tx.delete(schema::eden_key(file))?;
        }
        Ok(found.into_iter().chain(gone).filter(|block| may_defer && !is_erased(block)).collect())
    }
}
