//! Checks shared ranges (pieces) and loans (LN-1 to LN-3). A loan is a shared reference to another file's
//! bytes. For a cross-shard loan, each shard reports its own side and the caller compares the two.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_machine::TableError;
use eggs_proto::pb::LoanState;
use eggs_proto::{InodeId, Message, pb};

use super::Checker;
use crate::schema::{self, ShardTable};
use crate::{loans, pieces};

/// Maximum number of shared ranges (pieces) and shared references (loans) to examine in one page, because the
/// shard is blocked while a page runs.
pub(super) const PAGE_MAX: usize = 1 << 15;

impl Checker<'_> {
    fn find_ln(&mut self, number: u32, message: impl std::fmt::Display) {
        self.reply
            .findings
            .push(pb::Finding { invariant: format!("LN-{number}"), message: message.to_string() });
    }

    /// Checks a published file's references to shared data (loans).
    pub(super) fn file_loans(&mut self, file: InodeId, row: &pb::FileRow) -> Result<(), TableError> {
        if row.nameless {
            self.reply.files -= 1;
            self.reply.nameless_files += 1;
            if !self.view.has_rows(schema::LOAN, file.0)? {
                self.reply.unlent.push(file.0);
            }
        }
        if row.composition.is_some_and(|sums| (sums.size, sums.crc) != (row.size, row.crc)) {
            self.find_ln(3, format_args!("file {file} does not have the size and CRC of its pieces"));
        }
        self.report_borrowed(file.0, &row.lenders, LoanState::Needed);
        self.borrower(file, &row.composition.unwrap_or_default(), &row.lenders)
    }

    /// Checks the references to shared data (loans) of an unfinished file or a garbage row.
    pub(super) fn eden_loans(&mut self, file: InodeId, row: &pb::EdenRow) -> Result<(), TableError> {
        if row.expired {
            let borrower = InodeId(loans::borrower(file, row));
            self.report_borrowed(borrower.0, &row.lenders, LoanState::Over);
            if borrower != file
                && let Some(published) = self.try_get_row::<pb::FileRow>(&schema::file_key(borrower))?
                && published.lenders.iter().any(|lender| row.lenders.contains(lender))
            {
                self.find_ln(
                    2,
                    format_args!("file {borrower} needs a shared reference that is listed as garbage"),
                );
            }
            return Ok(());
        }
        self.report_borrowed(file.0, &row.lenders, LoanState::Pending);
        let mut used = row.lenders.clone();
        used.retain(|lender| row.unused_lenders.binary_search(lender).is_err());
        let sums = pb::Composition {
            own_size: row.size,
            published_at: u64::MAX,
            ..row.composition.unwrap_or_default()
        };
        self.borrower(file, &sums, &used)
    }

    fn report_borrowed(&mut self, borrower: u64, lenders: &[u64], state: LoanState) {
        self.shared += lenders.len();
        let foreign = lenders.iter().filter(|&&lender| InodeId(lender).shard() != self.shard);
        self.reply.borrowed.extend(foreign.map(|&lender| pb::BorrowedLoan {
            lender,
            borrower,
            state: state.into(),
        }));
    }

    /// Compares a file's shared ranges (pieces) with the totals and the source files (lenders) that its row
    /// lists.
    fn borrower(&mut self, file: InodeId, sums: &pb::Composition, lenders: &[u64]) -> Result<(), TableError> {
        if sums.pieces == 0 && lenders.is_empty() {
            return Ok(());
        }
        let mut sizes = BTreeMap::from([(0, sums.own_size)]);
        for &lender in lenders {
            sizes.insert(lender, self.lender(InodeId(lender), file, sums.published_at)?.unwrap_or(u64::MAX));
        }
        let mut found = pb::Composition::default();
        let mut has_gap = false;
        let mut wrong = None;
        let mut unused = lenders.iter().copied().collect::<BTreeSet<_>>();
        for (_, value) in self.view.first_rows(schema::PIECES, file.0, pieces::ROWS_MAX + 1)? {
            let row = pb::PiecesRow::decode(value).unwrap_or_default();
            has_gap |= row.offset != found.size;
            for piece in &row.pieces {
                let size = sizes.get(&piece.lender).ok_or("refers to a source file that is not listed");
                let why = size.and_then(|&size| pieces::validate(piece, size)).err();
                wrong = wrong.or(why.map(|why| (found.size, why)));
                unused.remove(&piece.lender);
                pieces::add(&mut found, piece);
            }
        }
        self.shared += found.pieces as usize;
        if let Some((at, why)) = wrong {
            self.find_ln(1, format_args!("the piece of file {file} at {at} {why}"));
        }
        if let Some(&lender) = unused.first() {
            self.find_ln(
                2,
                format_args!(
                    "file {file} has a shared reference to {}, but uses no piece of it",
                    InodeId(lender)
                ),
            );
        }
        if has_gap || (found.pieces, found.size, found.crc) != (sums.pieces, sums.size, sums.crc) {
            self.find_ln(
                3,
                format_args!("the pieces of file {file} do not cover it, or do not have its CRC"),
            );
        }
        Ok(())
    }

    /// Checks a source file of shared data (lender) if it is on this shard, and returns its size.
    fn lender(
        &mut self,
        lender: InodeId,
        file: InodeId,
        published_at: u64,
    ) -> Result<Option<u64>, TableError> {
        if lender.shard() != self.shard {
            return Ok(None);
        }
        let Some(row) = self.try_get_row::<pb::FileRow>(&schema::file_key(lender))? else {
            self.find_ln(1, format_args!("file {file} shares data from {lender}, which does not exist"));
            return Ok(None);
        };
        if !self.exists(&schema::loan_key(lender, file))? {
            self.find_ln(
                1,
                format_args!("file {file} shares data from {lender} without a recorded shared reference"),
            );
        }
        if row.composition.is_some_and(|sums| sums.published_at >= published_at) {
            self.find_ln(
                3,
                format_args!(
                    "file {file} shares data from {lender}, whose pieces are not older than its own"
                ),
            );
        }
        Ok(Some(row.size))
    }

    /// Checks a Q row, which contains some of a file's shared ranges (pieces).
    pub(super) fn pieces_row(&mut self, file: InodeId, last: u64, value: Bytes) -> Result<(), TableError> {
        let what = format!("pieces of {file} up to {last}");
        let Some(row) = self.decode::<pb::PiecesRow>(&what, value) else { return Ok(()) };
        self.shared += row.pieces.len();
        let end = row.pieces.iter().fold(row.offset, |end, piece| end.saturating_add(piece.size));
        if end.checked_sub(1) != Some(last) {
            self.find_ln(3, format_args!("{what} end at {end}"));
        }
        if self.borrowing(file)?.0.is_none() {
            self.find_ln(3, format_args!("{what}: no such file with pieces"));
        }
        Ok(())
    }

    /// Checks an R row, which records that `borrower` shares data from `lender`.
    pub(super) fn loan(&mut self, lender: InodeId, borrower: InodeId) -> Result<(), TableError> {
        if !self.exists(&schema::file_key(lender))? {
            self.find_ln(1, format_args!("file {lender} is shared with {borrower}, but does not exist"));
        }
        if borrower.shard() != self.shard {
            self.reply.lent.push(pb::Loan { lender: lender.0, borrower: borrower.0 });
        } else if !self.borrowing(borrower)?.1.contains(&lender.0) {
            self.find_ln(
                2,
                format_args!("file {lender} is shared with {borrower}, which does not list it as a source"),
            );
        }
        Ok(())
    }

    /// Checks a V row, which marks a file that shares data for the janitor's attention.
    pub(super) fn mark(&mut self, file: InodeId, value: Bytes) -> Result<(), TableError> {
        self.decode::<pb::MarkRow>(format_args!("mark of {file}"), value);
        if self
            .try_get_row::<pb::FileRow>(&schema::file_key(file))?
            .is_none_or(|row| row.composition.is_none())
        {
            self.find_ln(3, format_args!("mark of {file}: no such file with pieces"));
        }
        Ok(())
    }

    /// Returns the totals of a file's shared ranges and its source files (lenders), from its published (F) or
    /// unfinished (E) row.
    fn borrowing(&self, file: InodeId) -> Result<(Option<pb::Composition>, Vec<u64>), TableError> {
        if let Some(row) = self.try_get_row::<pb::FileRow>(&schema::file_key(file))? {
            return Ok((row.composition, row.lenders));
        }
        let row = self.try_get_row::<pb::EdenRow>(&schema::eden_key(file))?.unwrap_or_default();
        Ok((row.composition, row.lenders))
    }
}
