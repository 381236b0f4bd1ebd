//! ForgetTransactions: deletes the step outcomes of transactions that the coordinator has recorded as
//! finished. Transactions older than `floor` have ended everywhere, so a late duplicate of one of their steps
//! is refused (SH-13).

use eggs_proto::{ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema::{self, ShardTable};

/// A transaction has at most one outcome for each kind of step.
const OUTCOMES_MAX: usize = 256;
/// Maximum number of transactions that one operation forgets, which bounds its work.
const TRANSACTIONS_MAX: usize = 16_384;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::ForgetTransactions) -> Answer {
    if op.transactions.len() > TRANSACTIONS_MAX {
        return Err(ShardError::Malformed.with("too many transactions to forget").into());
    }
    for &transaction in &op.transactions {
        for (key, _) in context.tx.first_rows(schema::TRANSACTION, transaction, OUTCOMES_MAX)? {
            context.tx.delete(key)?;
        }
    }
    if op.floor > context.meta().transactions_floor {
        context.change_meta().transactions_floor = op.floor;
    }
    done()
}
