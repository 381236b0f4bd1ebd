//! Pieces: file contents that consist of ranges of other files, ranges of the file's own spans, or zeros
//! (LN-1, LN-3).
//!
//! A piece refers to bytes, never to blocks. Every block therefore still belongs to exactly one file, and a
//! source file (lender) can be repaired and restriped without involving the files that share its data.
//! [`crate::loans`] prevents source files from being purged.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::limits::PIECES_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};

use crate::context::{ApplyContext, OpError, local};
use crate::read::{file_row, page_limit};
use crate::schema::{self, Key, ShardTable};
use crate::{loans, span};

/// Number of shared ranges (pieces) in each of a file's rows except the last. A full row is about 4 KB.
const ROW_PIECES: usize = 128;
/// Maximum number of rows of shared ranges (pieces) per file.
pub(crate) const ROWS_MAX: usize = PIECES_MAX / ROW_PIECES;
/// Number of shared ranges (pieces) returned along with the attributes of a file.
const FIRST_PIECES: usize = 1024;

/// Shared ranges (pieces) that have been validated but not written yet.
#[derive(Default)]
pub(crate) struct AcceptedPieces<'a> {
    /// The offset of the first piece.
    offset: u64,
    pieces: &'a [pb::Piece],
    /// The source files of the shared ranges that are on this shard.
    lenders: Vec<InodeId>,
}

impl ApplyContext<'_, '_> {
    /// Validates shared ranges (pieces) that are being appended to a file whose spans have `own_size` bytes,
    /// and updates the size, CRC and source files in `row`.
    pub fn accept_pieces<'a>(
        &self,
        file: InodeId,
        row: &mut pb::EdenRow,
        own_size: u64,
        new: Option<&'a pb::NewPieces>,
    ) -> Result<AcceptedPieces<'a>, OpError> {
        let Some(new) = new else { return Ok(AcceptedPieces::default()) };
        let mut sums = pb::Composition {
            keeps: new.keeps,
            restripe: new.restripe,
            ..row.composition.unwrap_or_default()
        };
        if new.pieces.is_empty() {
            return Err(ShardError::Malformed.with("an empty list of pieces").into());
        }
        if sums.pieces as usize + new.pieces.len() > PIECES_MAX {
            return Err(ShardError::TooLarge.with(format_args!("more than {PIECES_MAX} pieces")).into());
        }
        let offset = sums.size;
        let sizes = self.accept_lenders(file, row, new)?;
        for piece in &new.pieces {
            let source_size = sizes.get(&InodeId(piece.lender)).copied().unwrap_or(own_size);
            if let Err(why) = validate(piece, source_size) {
                return Err(ShardError::BadSpan
                    .with(format_args!("the piece at {} {why}", sums.size))
                    .into());
            }
            add(&mut sums, piece);
        }
        if sums.size > span::FILE_BYTES_MAX {
            return Err(ShardError::TooLarge.with("the pieces together").into());
        }
        row.composition = Some(sums);
        self.count_holes(row, new.hole_bytes);
        let lenders = sizes.into_keys().filter(|lender| lender.shard() == self.shard).collect();
        Ok(AcceptedPieces { offset, pieces: &new.pieces, lenders })
    }

    /// Records the source files of the new shared ranges in `row`, and returns their sizes. Refuses a source
    /// file that has no reference (loan) protecting it and cannot get one on this shard.
    fn accept_lenders(
        &self,
        file: InodeId,
        row: &mut pb::EdenRow,
        new: &pb::NewPieces,
    ) -> Result<BTreeMap<InodeId, u64>, OpError> {
        let receipts = new.receipts.iter().filter(|receipt| receipt.borrower == file.0);
        let receipts = receipts.map(|receipt| (receipt.lender, receipt)).collect::<BTreeMap<_, _>>();
        let has_borrowed = row.lenders.len() > row.unused_lenders.len();
        let mut sizes = BTreeMap::new();
        for piece in new.pieces.iter().filter(|piece| piece.lender != 0) {
            let lender = loans::regular_file(piece.lender)?;
            if sizes.contains_key(&lender) {
                continue;
            }
            let was_listed = !loans::insert(&mut row.lenders, lender)?;
            let (size, areas) = if lender.shard() == self.shard {
                let found: Option<pb::FileRow> = schema::get(&*self.tx, &schema::file_key(lender))?;
                let found = found.ok_or_else(|| ShardError::NoLender.with(format_args!("inode {lender}")))?;
                (found.size, found.areas)
            } else {
                let receipt = receipts.get(&lender.0).filter(|_| was_listed).ok_or_else(|| {
                    ShardError::Malformed.with(format_args!("a piece of {lender} without a loan"))
                })?;
                (receipt.size, receipt.areas.clone())
            };
            self.note_lender(row, &areas, !has_borrowed && sizes.is_empty());
            sizes.insert(lender, size);
        }
        row.unused_lenders.retain(|&lender| !sizes.contains_key(&InodeId(lender)));
        Ok(sizes)
    }

    /// Writes the shared ranges, and the references (loans) to their source files on this shard.
    pub fn add_pieces(&mut self, file: InodeId, new: &AcceptedPieces<'_>) -> Result<(), TableError> {
        for &lender in &new.lenders {
            self.put(schema::loan_key(lender, file), &pb::LoanRow {})?;
        }
        let mut all = pb::PiecesRow::default();
        // Fill up the last row, so that a file has at most `ROWS_MAX` rows regardless of how its shared
        // ranges were batched.
        if let Some(last) = new.offset.checked_sub(1) {
            let key = schema::pieces_key(file, last);
            all = schema::get(&*self.tx, &key)?.unwrap_or(pb::PiecesRow { offset: new.offset, ..all });
            self.tx.delete(key)?;
        }
        all.pieces.extend_from_slice(new.pieces);
        let mut end = all.offset;
        for pieces in all.pieces.chunks(ROW_PIECES) {
            let row = pb::PiecesRow { offset: end, pieces: pieces.to_vec() };
            end += pieces.iter().map(|piece| piece.size).sum::<u64>();
            self.put(schema::pieces_key(file, end - 1), &row)?;
        }
        Ok(())
    }

    /// Makes the shared ranges of `written`, if it has any, the contents of the file that is published under
    /// this name. The caller must have set the size and CRC of the file's spans in `row`.
    pub fn publish_pieces(
        &mut self,
        file: InodeId,
        row: &mut pb::FileRow,
        written: pb::EdenRow,
        (directory, name): (InodeId, &Bytes),
    ) -> Result<(), TableError> {
        row.hole_bytes = written.hole_bytes;
        let Some(sums) = written.composition else { return Ok(()) };
        // Cap the writer's count of hole bytes, which may be too high. `tar --sparse` does not read a file
        // that seems to have no data.
        let may_have_data = row.size > 0 || !written.lenders.is_empty();
        row.hole_bytes = row.hole_bytes.min(sums.size.saturating_sub(may_have_data.into()));
        row.composition =
            Some(pb::Composition { own_size: row.size, own_crc: row.crc, published_at: self.time.0, ..sums });
        row.unchecked_areas = self.areas_to_check(&row.areas, &written);
        (row.size, row.crc, row.lenders) = (sums.size, sums.crc, written.lenders);
        if sums.restripe || !row.unchecked_areas.is_empty() {
            self.put(schema::mark_key(file), &pb::MarkRow { directory: directory.0, name: name.clone() })?;
        }
        Ok(())
    }

    /// Removes a file from the janitor's work list, and deletes up to `rows` rows of its shared ranges.
    /// Returns the number of rows deleted. Unsets `composition` if no shared range is left.
    pub fn drop_pieces(
        &mut self,
        file: InodeId,
        composition: &mut Option<pb::Composition>,
        rows: usize,
    ) -> Result<usize, TableError> {
        if composition.is_none() {
            return Ok(0);
        }
        self.tx.delete(schema::mark_key(file))?;
        let mut found = self.tx.first_rows(schema::PIECES, file.0, rows + 1)?;
        composition.take_if(|_| found.len() <= rows);
        found.truncate(rows);
        found.iter().try_for_each(|(key, _)| self.tx.delete(key.clone()))?;
        Ok(found.len())
    }
}

/// Validates a shared range (piece) whose source has `source_size` bytes. The error says what is wrong with
/// the range.
pub(crate) fn validate(piece: &pb::Piece, source_size: u64) -> Result<(), &'static str> {
    let is_within = piece.source_offset.checked_add(piece.size).is_some_and(|end| end <= source_size);
    if piece.size == 0 {
        Err("is empty")
    } else if piece.zeros && piece.lender != 0 {
        Err("is of zeros and has a lender")
    } else if piece.zeros && piece.crc != span::crc_of_zeros(piece.size) {
        Err("does not have the CRC of its zeros")
    } else if !piece.zeros && !is_within {
        Err("ends after its source")
    } else {
        Ok(())
    }
}

/// Adds the next shared range to a file's running range count, size and CRC.
pub(crate) fn add(sums: &mut pb::Composition, piece: &pb::Piece) {
    sums.pieces += 1;
    sums.size = sums.size.saturating_add(piece.size);
    sums.crc = span::combine(sums.crc, piece.crc, piece.size);
}

/// Returns the size and CRC of a file's own spans.
pub(crate) fn own_sums(row: &pb::FileRow) -> (u64, u32) {
    row.composition.map_or((row.size, row.crc), |sums| (sums.own_size, sums.own_crc))
}

/// Builds the error for an old client that would mistake a file's own spans for its contents. The code is not
/// `UnsupportedVersion`, because that would make the client give up on the whole cluster.
pub(crate) fn unsupported_by_client(file: InodeId) -> pb::Error {
    let message =
        format!("inode {file} has shared contents, which this version cannot read: upgrade this program");
    pb::Error { message, ..ShardError::Malformed.bare() }
}

pub(crate) fn get(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::GetPieces,
) -> Result<pb::GetPiecesReply, OpError> {
    let file = local(shard, op.file)?;
    let composition = file_row(view, file)?.composition;
    Ok(pb::GetPiecesReply { composition, ..page(view, file, op.offset, page_limit(op.limit))? })
}

/// Returns a file's `Composition` and its first shared ranges, without spans.
pub(crate) fn first(view: &dyn Table, file: InodeId) -> Result<pb::Composed, TableError> {
    let row: Option<pb::FileRow> = schema::get(view, &schema::file_key(file))?;
    let pieces = page(view, file, 0, FIRST_PIECES)?.pieces;
    Ok(pb::Composed { composition: row.and_then(|row| row.composition), pieces, ..Default::default() })
}

/// Returns a page of a file's shared ranges, starting with the one that contains `offset`.
fn page(
    view: &dyn Table,
    file: InodeId,
    offset: u64,
    limit: usize,
) -> Result<pb::GetPiecesReply, TableError> {
    let mut page = pb::GetPiecesReply { offset, ..Default::default() };
    let to = prefix_end(&schema::id_key(schema::PIECES, file.0));
    scan(view, &schema::pieces_key(file, offset), &to, |_, value| {
        let pb::PiecesRow { offset: mut start, pieces } = schema::decode(value.clone())?;
        for piece in pieces {
            let end = start.saturating_add(piece.size);
            if end > offset {
                page.offset = page.offset.min(start);
                page.pieces.push(piece);
            }
            start = end;
        }
        Ok(page.pieces.len() <= limit)
    })?;
    page.more = page.pieces.len() > limit;
    page.pieces.truncate(limit);
    Ok(page)
}

pub(crate) fn list_marked(view: &dyn Table, op: &pb::ListMarked) -> Result<pb::ListMarkedReply, OpError> {
    let limit = page_limit(op.limit);
    let from = after(&schema::mark_key(InodeId(op.after_file)));
    let rows = view.page(&from, &prefix_end(&[schema::MARK]), limit + 1)?;
    let mut reply = pb::ListMarkedReply { files: Vec::new(), more: rows.len() > limit };
    for (key, value) in rows.into_iter().take(limit) {
        let Some(Key::Mark(InodeId(file))) = Key::parse(&key) else {
            return Err(TableError("a key of the marked files is invalid".to_owned()).into());
        };
        let pb::MarkRow { directory, name } = schema::decode(value)?;
        let edge: Option<pb::EdgeRow> = schema::get(view, &schema::living_key(InodeId(directory), &name))?;
        let is_current = edge.is_some_and(|edge| edge.target == file);
        let is_lent = view.has_rows(schema::LOAN, file)?;
        let row: pb::FileRow = schema::get(view, &schema::file_key(InodeId(file)))?.unwrap_or_default();
        let unchecked_areas = row.unchecked_areas;
        reply.files.push(pb::MarkedFile { file, directory, name, is_current, is_lent, unchecked_areas });
    }
    Ok(reply)
}
