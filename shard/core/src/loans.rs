//! Loans: references that prevent a source file (the lender) from being purged while other files (its
//! borrowers) share ranges of it, called pieces (LN-1, LN-2).
//!
//! The lender's shard has an R row for each loan, and the borrower's row lists its lenders. Within a shard,
//! one command changes both. Across shards, this order keeps them consistent:
//!
//! 1. The unfinished (eden) file lists the lender, so the loan will be returned even if the writer fails.
//! 2. `Lend` creates the loan and replies with a receipt.
//! 3. Pieces are accepted only with that receipt.
//! 4. When the borrower is deleted or loses its pieces, an expired eden file lists the loan as garbage.
//! 5. The janitor sends `ReturnLoans`, and then `ForgetGarbage`.
//!
//! Ids are never reused and a published file gets no new lenders, so a loan that has ended stays ended.
//! `ReturnLoans` can therefore safely arrive late or twice.

use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::limits::{LENDERS_MAX, LEVEL_LOANS};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};

use crate::context::{ApplyContext, OpError, local, read_meta};
use crate::pieces;
use crate::read::{file_row, page_limit};
use crate::schema::{self, Key, ShardTable};

/// Maximum number of shared-data references (loans) that one command releases because the files that held
/// them are deleted. Releasing one may purge a source file that has such references itself. The remaining
/// references become garbage.
const ENDED_MAX: usize = 1024;
/// A reply to `GetSharing` ends once this many files and loans have been read.
const SHARING_ROWS: usize = 8192;
/// Maximum number of borrowers that are counted for one file. A file with more is reported with `u64::MAX`, so
/// its space never seems to be freed.
const BORROWERS_COUNTED_MAX: u64 = 1 << 17;

impl ApplyContext<'_, '_> {
    /// Records files on other shards as possible sources of shared data (lenders) for an unfinished file.
    pub fn list_lenders(&self, row: &mut pb::EdenRow, lenders: &[u64]) -> Result<(), pb::Error> {
        for &lender in lenders {
            let lender = regular_file(lender)?;
            if lender.shard() != self.shard && insert(&mut row.lenders, lender)? {
                insert(&mut row.unused_lenders, lender)?;
            }
        }
        Ok(())
    }

    /// Returns whether another file may need the contents of this one.
    pub fn may_be_lent(&self, file: InodeId, row: &pb::FileRow) -> Result<bool, TableError> {
        if self.meta().level < LEVEL_LOANS || !file.is_file() {
            return Ok(false);
        }
        Ok(self.meta().loans_unsure_since != 0 && row.size > 0 || self.tx.has_rows(schema::LOAN, file.0)?)
    }

    /// Releases up to `limit` of `borrower`'s references to source files on this shard. Removes those files
    /// from `lenders` and returns them.
    pub fn end_loans(
        &mut self,
        borrower: InodeId,
        lenders: &mut Vec<u64>,
        limit: usize,
    ) -> Result<Vec<InodeId>, TableError> {
        let local = lenders.extract_if(.., |lender| InodeId(*lender).shard() == self.shard);
        let ended: Vec<InodeId> = local.take(limit).map(InodeId).collect();
        self.loans_ended += ended.len();
        ended.iter().try_for_each(|&lender| self.tx.delete(schema::loan_key(lender, borrower)))?;
        Ok(ended)
    }

    /// Drops as many of an expiring file's shared ranges and references to source files (loans) as can be
    /// dropped cheaply. Returns the source files whose reference was released.
    pub fn stop_borrowing(
        &mut self,
        file: InodeId,
        row: &mut pb::EdenRow,
    ) -> Result<Vec<InodeId>, TableError> {
        row.unused_lenders.clear();
        self.drop_pieces(file, &mut row.composition, 1)?;
        self.end_loans(file, &mut row.lenders, ENDED_MAX.saturating_sub(self.loans_ended))
    }
}

/// Checks that `id` is a regular file, because only regular files can share data.
pub(crate) fn regular_file(id: u64) -> Result<InodeId, pb::Error> {
    match InodeId(id) {
        id if id.is_file() && !id.is_link() => Ok(id),
        id => {
            Err(ShardError::Malformed
                .with(format_args!("a loan with inode {id}, which is not a regular file")))
        }
    }
}

/// Adds a source file (lender) to a sorted list. Returns whether it was newly added.
pub(crate) fn insert(lenders: &mut Vec<u64>, lender: InodeId) -> Result<bool, pb::Error> {
    let Err(at) = lenders.binary_search(&lender.0) else { return Ok(false) };
    if lenders.len() >= LENDERS_MAX {
        return Err(ShardError::TooLarge.with(format_args!("pieces of more than {LENDERS_MAX} files")));
    }
    lenders.insert(at, lender.0);
    Ok(true)
}

/// Fails if there are too many shared-data references (loans) for one operation.
pub(crate) fn bounded(loans: &[pb::Loan]) -> Result<&[pb::Loan], pb::Error> {
    match loans.len() {
        0..=LENDERS_MAX => Ok(loans),
        count => Err(ShardError::Malformed.with(format_args!("{count} loans at once"))),
    }
}

/// Returns the file that holds the shared-data references (loans) listed in the row of the unfinished file
/// `file`.
pub(crate) fn borrower(file: InodeId, row: &pb::EdenRow) -> u64 {
    if row.borrower == 0 { file.0 } else { row.borrower }
}

/// Returns whether `borrower`, a file on the view's shard, lists `lender` as a source of shared data and is
/// either published or still being written.
pub(crate) fn is_in_use(view: &dyn Table, lender: InodeId, borrower: InodeId) -> Result<bool, TableError> {
    if let Some(row) = schema::get::<pb::FileRow, _>(view, &schema::file_key(borrower))? {
        return Ok(row.lenders.contains(&lender.0));
    }
    let row: Option<pb::EdenRow> = schema::get(view, &schema::eden_key(borrower))?;
    Ok(row.is_some_and(|row| !row.expired && row.lenders.contains(&lender.0)))
}

pub(crate) fn states(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::GetLoanStates,
) -> Result<pb::GetLoanStatesReply, OpError> {
    let next_file = read_meta(view)?.next_file;
    let mut reply = pb::GetLoanStatesReply::default();
    for loan in bounded(&op.loans)? {
        let borrower = local(shard, loan.borrower)?;
        let eden: Option<pb::EdenRow> = schema::get(view, &schema::eden_key(borrower))?;
        // Report the loan as pending if the borrowing file does not exist yet or is still being written. That
        // file could start using the source file before a request to release the loan arrives.
        reply.push_states(if borrower.counter() >= next_file || eden.is_some_and(|row| !row.expired) {
            pb::LoanState::Pending
        } else if is_in_use(view, InodeId(loan.lender), borrower)? {
            pb::LoanState::Needed
        } else {
            pb::LoanState::Over
        });
    }
    Ok(reply)
}

pub(crate) fn list(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::ListLoans,
) -> Result<pb::ListLoansReply, OpError> {
    let lender = local(shard, op.lender)?;
    let limit = page_limit(op.limit);
    let nameless = file_row(view, lender)?.nameless;
    let from = after(&schema::loan_key(lender, InodeId(op.after_borrower)));
    let rows = view.page(&from, &prefix_end(&schema::id_key(schema::LOAN, lender.0)), limit + 1)?;
    let borrowers = rows.iter().take(limit).map(|(key, _)| match Key::parse(key) {
        Some(Key::Loan(_, borrower)) => Ok(borrower.0),
        _ => Err(TableError("a key of the loans is invalid".to_owned())),
    });
    Ok(pb::ListLoansReply {
        borrowers: borrowers.collect::<Result<_, _>>()?,
        more: rows.len() > limit,
        nameless,
    })
}

pub(crate) fn sharing(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::GetSharing,
) -> Result<pb::GetSharingReply, OpError> {
    let mut reply = pb::GetSharingReply::default();
    let mut rows = 0;
    for &file in &op.files {
        if rows >= SHARING_ROWS {
            break;
        }
        rows += 1;
        let file = local(shard, file)?;
        let Some(row) = schema::get::<pb::FileRow, _>(view, &schema::file_key(file))? else {
            reply.files.push(pb::FileSharing::default());
            continue;
        };
        let mut borrowers = 0;
        let first = schema::id_key(schema::LOAN, file.0);
        scan(view, &first, &prefix_end(&first), |_, _| {
            borrowers += 1;
            Ok(borrowers <= BORROWERS_COUNTED_MAX)
        })?;
        rows += borrowers as usize + row.lenders.len();
        reply.files.push(pb::FileSharing {
            file: file.0,
            own_size: pieces::own_sums(&row).0,
            borrowers: if borrowers > BORROWERS_COUNTED_MAX { u64::MAX } else { borrowers },
            lenders: row.lenders,
            nameless: row.nameless,
        });
    }
    Ok(reply)
}
