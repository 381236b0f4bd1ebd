//! ReturnLoans: releases references to shared data (loans), and purges nameless files that are no longer
//! referenced. TrustLoans: lets a shard that may have lost such references purge files again.

use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::purge_file;
use crate::context::{Answer, ApplyContext, done};
use crate::{loans, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::ReturnLoans) -> Answer {
    let lenders = loans::bounded(&op.loans)?.iter().map(|loan| context.local(loan.lender));
    let lenders = lenders.collect::<Result<Vec<_>, _>>()?;
    for loan in &op.loans {
        let (lender, borrower) = (InodeId(loan.lender), InodeId(loan.borrower));
        // Keep the reference if the file that shares the data is on this shard and still uses it (LN-2). Only
        // the caller knows the state of such a file on another shard.
        if borrower.shard() != context.shard || !loans::is_in_use(&*context.tx, lender, borrower)? {
            context.tx.delete(schema::loan_key(lender, borrower))?;
        }
    }
    purge_file::purge_unlent(context, lenders)?;
    Ok(pb::write_result::Result::Collect(context.purged.clone()))
}

pub(crate) fn trust(context: &mut ApplyContext<'_, '_>, op: &pb::TrustLoans) -> Answer {
    if ![0, op.unsure_since].contains(&context.meta().loans_unsure_since) {
        return Err(ShardError::Changed.with("the shard was recovered again").into());
    }
    context.change_meta().loans_unsure_since = 0;
    done()
}
