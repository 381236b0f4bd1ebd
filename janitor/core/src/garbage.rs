//! The loans that a page of garbage lists: where they are returned, and what may be forgotten then (JA-12).

use std::collections::BTreeMap;

use eggs_proto::limits::LENDERS_MAX;
use eggs_proto::{InodeId, ShardId, pb};

/// Loans that one request returns.
#[derive(Debug, Clone, PartialEq)]
pub struct Return {
    /// The shard of the lenders. If it purges some of them, it has new garbage.
    pub shard: ShardId,
    pub op: pb::ReturnLoans,
    /// For the shard that has listed the loans, once `op` has succeeded.
    pub forget: pb::ForgetGarbage,
}

/// The requests that return these loans. They do not depend on each other.
pub fn returns(loans: &[pb::GarbageLoan]) -> Vec<Return> {
    let mut shards = BTreeMap::<ShardId, Vec<pb::GarbageLoan>>::new();
    for &loan in loans {
        shards.entry(InodeId(loan.lender).shard()).or_default().push(loan);
    }
    let loan = |listed: &pb::GarbageLoan| pb::Loan { lender: listed.lender, borrower: listed.borrower };
    let mut returns = Vec::new();
    for (shard, listed) in shards {
        returns.extend(listed.chunks(LENDERS_MAX).map(|listed| Return {
            shard,
            op: pb::ReturnLoans { loans: listed.iter().map(loan).collect() },
            forget: pb::ForgetGarbage { loans: listed.to_vec(), ..Default::default() },
        }));
    }
    returns
}

/// The file after which the next page begins. `None`: the page is empty, and the last one.
pub fn last_file(page: &pb::ListGarbageReply) -> Option<InodeId> {
    let listed = page.blocks.last().map(|block| block.file).max(page.loans.last().map(|loan| loan.file));
    listed.max((page.looked_at != 0).then_some(page.looked_at)).map(InodeId)
}

#[cfg(test)]
mod tests {
    use eggs_proto::InodeType;

    use super::*;

    #[test]
    fn each_request_forgets_exactly_what_it_returns() {
        let listed = |n: usize| {
            let lender = InodeId::new(InodeType::File, ShardId(u8::from(n == 5)), n as u64).0;
            pb::GarbageLoan { file: 9, lender, borrower: 7 }
        };
        let returns = returns(&Vec::from_iter((0..LENDERS_MAX + 3).map(listed)));
        let sizes = Vec::from_iter(returns.iter().map(|one| (one.shard.0, one.op.loans.len())));
        assert_eq!(sizes, [(0, LENDERS_MAX), (0, 2), (1, 1)]);
        for Return { op, forget, .. } in returns {
            let forgotten = forget.loans.iter().map(|loan| pb::Loan { lender: loan.lender, borrower: 7 });
            assert!(forgotten.eq(op.loans));
        }
    }
}
