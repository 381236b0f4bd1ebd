//! Lend: creates the references (loans) through which files on other shards share the data of this shard's
//! published files. fsck also uses this operation to recreate lost references.

use eggs_proto::{InodeId, pb};

use crate::context::{Answer, ApplyContext};
use crate::{loans, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Lend) -> Answer {
    for loan in loans::bounded(&op.loans)? {
        loans::regular_file(context.local(loan.lender)?.0)?;
        loans::regular_file(loan.borrower)?;
    }
    let mut receipts = Vec::new();
    for loan in &op.loans {
        let (lender, borrower) = (InodeId(loan.lender), InodeId(loan.borrower));
        let Some(row) = schema::get::<pb::FileRow, _>(&*context.tx, &schema::file_key(lender))? else {
            continue;
        };
        if borrower.shard() != context.shard || loans::is_in_use(&*context.tx, lender, borrower)? {
            context.put(schema::loan_key(lender, borrower), &pb::LoanRow {})?;
            let areas = if context.checks_areas() { row.areas } else { Vec::new() };
            receipts.push(pb::Receipt { lender: lender.0, borrower: borrower.0, size: row.size, areas });
        }
    }
    Ok(pb::write_result::Result::Lend(pb::LendReply { receipts }))
}
