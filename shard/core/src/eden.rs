//! Helpers shared by the operations on pending (eden) files: looking one up, placing a span and accepting a
//! span.

use eggs_machine::{Table, TableError};
use eggs_proto::limits::{CLASS_EMPTY, EDEN_DEADLINE, LEVEL_0_4_0, LEVEL_PLACEHOLDERS, NOTE_BYTES_MAX};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use crate::block_index;
use crate::context::{ApplyContext, OpError};
use crate::garbage::is_listed_in;
use crate::ops::purge_file::purge_unlent;
use crate::schema::{self, ShardTable};
use crate::span;

/// Maximum number of replaced blocks that one pending file may leave behind.
pub(crate) const GARBAGE_BLOCKS_MAX: usize = 256;

impl ApplyContext<'_, '_> {
    /// Loads a pending file. Fails unless `cookie` identifies its writer and its deadline has not passed.
    pub fn eden(&self, file: u64, cookie: u64) -> Result<(InodeId, pb::EdenRow), OpError> {
        let file = self.local(file)?;
        Ok((file, of_writer(&*self.tx, file, cookie, self.time)?))
    }

    /// Loads an unfinished file like [`ApplyContext::eden`], but also requires that it can be published: it
    /// must contain neither block copies nor reserved block placements.
    pub fn writing(&self, file: u64, cookie: u64) -> Result<(InodeId, pb::EdenRow), OpError> {
        let (file, row) = self.eden(file, cookie)?;
        if row.replacement.is_some() {
            return Err(ShardError::BadSpan.with(format_args!("{file} holds copies of blocks")).into());
        }
        if row.reserved.is_some() {
            return Err(ShardError::BadSpan.with(format_args!("{file} has only reserved places")).into());
        }
        Ok((file, row))
    }

    /// Writes the file back with an extended deadline, and builds the reply to its writer.
    pub fn keep_eden(
        &mut self,
        file: InodeId,
        row: &mut pb::EdenRow,
        mut blocks: Vec<pb::PlacedBlock>,
        choices: &pb::ChosenOp,
    ) -> Result<pb::write_result::Result, TableError> {
        row.deadline = self.time.saturating_add(EDEN_DEADLINE).0;
        self.put(schema::eden_key(file), row)?;
        let pb::EdenRow { cookie, deadline, .. } = *row;
        let pb::ChosenOp { under_spread, layout, .. } = *choices;
        blocks.extend(layout.map(|layout| pb::PlacedBlock { instead: Some(layout), ..Default::default() }));
        let reply = pb::EdenReply { file: file.0, cookie, deadline, blocks, under_spread };
        Ok(pb::write_result::Result::Eden(reply))
    }

    /// Adds `new` to the end of the file. A span that needs no blocks is appended immediately. Any other span
    /// becomes the pending span, placed on the chosen block services.
    pub fn place(
        &mut self,
        file: InodeId,
        row: &mut pb::EdenRow,
        new: Option<pb::NewSpan>,
        services: &[u64],
    ) -> Result<Vec<pb::PlacedBlock>, OpError> {
        let Some(new) = new else { return Ok(Vec::new()) };
        let mut span = span::stored(new);
        let Some(blocks) = &mut span.blocks else {
            self.append(file, row, span)?;
            return Ok(Vec::new());
        };
        for (block, service) in blocks.blocks.iter_mut().zip(services) {
            block.block_service = *service;
            block.block = self.new_block()?.0;
        }
        let placed = placed_blocks(blocks, 0..blocks.blocks.len());
        row.pending = Some(span);
        Ok(placed)
    }

    /// Makes a span part of an unfinished file. Updates the span (S), block index (B) and span count (N, U)
    /// rows, and the size and CRC in the file's own row (E).
    pub fn append(&mut self, file: InodeId, row: &mut pb::EdenRow, span: pb::Span) -> Result<(), TableError> {
        row.crc = span::combine(row.crc, span.crc, u64::from(span.size));
        row.size += u64::from(span.size);
        if span.storage_class == u32::from(CLASS_EMPTY) {
            self.count_holes(row, span.size.into());
        }
        self.recount(file, &[], block_index::blocks(&span))?;
        self.count_span(file, None, &span)?;
        self.put(schema::span_key(file, row.size - 1), &span)
    }

    /// Adds to a file's count of bytes in holes, if the feature level guarantees that all replicas count
    /// holes.
    pub fn count_holes(&self, row: &mut pb::EdenRow, bytes: u64) {
        if self.meta().level >= LEVEL_0_4_0 {
            row.hole_bytes = row.hole_bytes.saturating_add(bytes);
        }
    }

    /// Validates a writer's certification that a span's blocks are written, without storing anything. Returns
    /// the span to append (SH-14).
    pub fn certified(
        &self,
        file: InodeId,
        row: &mut pb::EdenRow,
        certify: Option<&pb::CertifySpan>,
        proven: &[u64],
    ) -> Result<Option<pb::Span>, OpError> {
        let Some(certify) = certify else { return Ok(None) };
        let bad = || ShardError::BadSpan.with(format_args!("certified span at {}", certify.offset));
        let Some(pending) = row.pending.take() else {
            // A span without blocks was appended on arrival, so its certification is a no-op. From feature
            // level 3 on, a span with blocks may have been certified early.
            let may_repeat = self.meta().level >= LEVEL_PLACEHOLDERS;
            let last: Option<pb::Span> = match row.size.checked_sub(1) {
                None => None,
                Some(last) => schema::get(&*self.tx, &schema::span_key(file, last))?,
            };
            return match last {
                Some(span) if span.offset == certify.offset && (span.blocks.is_none() || may_repeat) => {
                    Ok(None)
                }
                _ => Err(bad().into()),
            };
        };
        if pending.offset != certify.offset {
            return Err(bad().into());
        }
        check_proven(block_index::blocks(&pending), proven, &row.moved)?;
        row.moved.clear();
        Ok(Some(pending))
    }

    /// Expires a pending file whose writer is gone. Blocks that may have been written stay listed until they
    /// are erased. A file that left nothing behind is deleted immediately.
    pub fn expire(&mut self, file: InodeId, mut row: pb::EdenRow) -> Result<(), TableError> {
        let lenders = self.stop_borrowing(file, &mut row)?;
        purge_unlent(self, lenders)?;
        if !self.tx.has_rows(schema::SPAN, file.0)? && !is_listed_in(&row) {
            self.count_gone(file);
            return self.tx.delete(schema::eden_key(file));
        }
        self.count_file(file, -1)?;
        self.put_expired(file, row)
    }
}

/// Rejects a new span that does not start at the end of the file, or for which the leader chose no block
/// services. All checks happen here so that [`ApplyContext::place`] cannot refuse the span.
pub(crate) fn check_place(new: &pb::NewSpan, size: u64, services: &[u64]) -> Result<(), pb::Error> {
    span::validate(new)?;
    if new.offset != size {
        let what = format_args!("span at {} of a file of {size} bytes", new.offset);
        return Err(ShardError::BadSpan.with(what));
    }
    let needed = match &new.body {
        Some(pb::new_span::Body::Blocks(blocks)) => blocks.blocks.len(),
        _ => 0,
    };
    check_services(needed, services)
}

/// Fails unless the leader has verified proofs for exactly these blocks (SH-14). Moved blocks were proven
/// when they were moved, so `proven` may list their previous ids.
pub(crate) fn check_proven(blocks: &[pb::Block], proven: &[u64], moved: &[u32]) -> Result<(), pb::Error> {
    let is_proven = |(index, (block, proven)): (u32, (&pb::Block, &u64))| {
        block.block == *proven || moved.contains(&index)
    };
    if blocks.len() == proven.len() && (0..).zip(blocks.iter().zip(proven)).all(is_proven) {
        return Ok(());
    }
    Err(ShardError::BadProof.with("the proofs are not of the blocks of the span in progress"))
}

/// Checks that there is one distinct service per block.
pub(crate) fn check_services(needed: usize, services: &[u64]) -> Result<(), pb::Error> {
    let mut distinct = services.to_vec();
    distinct.sort_unstable();
    distinct.dedup();
    if distinct.len() != needed || services.len() != needed {
        return Err(ShardError::NoBlockServices.bare());
    }
    Ok(())
}

/// Returns the unsigned write instructions for the blocks with these indexes.
pub(crate) fn placed_blocks(
    blocks: &pb::Blocks,
    indexes: impl IntoIterator<Item = usize>,
) -> Vec<pb::PlacedBlock> {
    let size = u32::try_from(span::block_size(blocks.stripes, blocks.cell_size)).unwrap_or(u32::MAX);
    indexes
        .into_iter()
        .filter_map(|index| Some((index, blocks.blocks.get(index)?)))
        .map(|(index, block)| pb::PlacedBlock {
            index: index as u32,
            block_service: block.block_service,
            block: block.block,
            certificate: bytes::Bytes::new(),
            size,
            crc: block.crc,
            is_reserved: false,
            instead: None,
        })
        .collect()
}

/// Truncates an unfinished file's descriptive note to the maximum stored length.
pub(crate) fn truncate_note(mut note: String) -> String {
    note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX));
    note
}

/// Returns whether the writer of `row` has missed its deadline.
pub(crate) fn overdue(row: &pb::EdenRow, now: Time) -> bool {
    !row.expired && row.deadline < now.0
}

/// Converts a replaced block to a garbage record, which keeps its location but not its CRCs.
pub(crate) fn garbage(block: &pb::Block) -> pb::Block {
    pb::Block { block_service: block.block_service, block: block.block, crc: 0, cell_crcs: Vec::new() }
}

/// Loads the row of a pending file. Fails unless `cookie` identifies its writer and its deadline has not
/// passed.
pub(crate) fn of_writer(
    view: &dyn Table,
    file: InodeId,
    cookie: u64,
    now: Time,
) -> Result<pb::EdenRow, OpError> {
    let row: Option<pb::EdenRow> = schema::get(view, &schema::eden_key(file))?;
    let row = row.filter(|row| cookie != 0 && row.cookie == cookie);
    let row = row.ok_or_else(|| ShardError::NotWriter.with(format_args!("file {file}")))?;
    if row.expired || row.deadline < now.0 {
        return Err(ShardError::Expired.with(format_args!("file {file}")).into());
    }
    Ok(row)
}

/// Returns the size and CRC of a file, including its `certified` span. Fails if the file has a span in
/// progress.
pub(crate) fn sums(row: &pb::EdenRow, certified: Option<&pb::Span>) -> Result<(u64, u32), pb::Error> {
    if row.pending.is_some() {
        return Err(ShardError::BadSpan.with("a span is still in progress"));
    }
    let Some(last) = certified else { return Ok((row.size, row.crc)) };
    Ok((row.size + u64::from(last.size), span::combine(row.crc, last.crc, u64::from(last.size))))
}
