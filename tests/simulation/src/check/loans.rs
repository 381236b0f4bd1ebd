//! Checks pieces and loans (references to another file's bytes) across all shards, once the janitor has no
//! work left (LN-1 to LN-3). The audit compares the bytes themselves.

use std::collections::BTreeSet;

use eggs_proto::InodeId;

use super::facts::Facts;

/// Pairs of lender and borrower.
type Pairs = BTreeSet<(InodeId, InodeId)>;

#[derive(Debug, Default)]
pub(crate) struct Loans {
    /// The loans that the lenders' shards have recorded.
    pub made: Pairs,
    /// The loans that pieces refer to.
    pub needed: Pairs,
    /// The loans listed by pending files that still have a writer.
    pub pending: Pairs,
    /// Purged files that are kept for their borrowers.
    pub nameless: BTreeSet<InodeId>,
}

/// Checks that every borrowed piece has its lender and a loan (LN-1). This must hold at every instant.
pub(crate) fn cover_pieces(facts: &Facts, wrong: &mut Vec<String>) {
    let Loans { made, needed, .. } = &facts.loans;
    for loan @ (lender, borrower) in needed {
        if !facts.is_stored(*lender) {
            wrong.push(format!("LN-1: {borrower} has pieces of {lender}, which is gone"));
        } else if !made.contains(loan) {
            wrong.push(format!("LN-1: {borrower} has pieces of {lender} without a loan"));
        }
    }
}

pub(crate) fn check(facts: &Facts, wrong: &mut Vec<String>) {
    cover_pieces(facts, wrong);
    let Loans { made, needed, pending, nameless } = &facts.loans;
    for (lender, borrower) in made.difference(needed).filter(|loan| !pending.contains(loan)) {
        wrong.push(format!("LN-2: the loan of {lender} to {borrower} is never returned"));
    }
    for file in nameless.difference(&lenders(made)) {
        wrong.push(format!("LN-2: {file} has neither a name nor a loan"));
    }
    // Simulate purging everything: a file and its pieces are removed once no other file borrows from it.
    let mut left = needed.clone();
    while !left.is_empty() {
        let count = left.len();
        let lenders = lenders(&left);
        left.retain(|(_, borrower)| lenders.contains(borrower));
        if left.len() == count {
            return wrong.push(format!("LN-3: files borrow in a circle: {left:?}"));
        }
    }
}

fn lenders(loans: &Pairs) -> BTreeSet<InodeId> {
    loans.iter().map(|(lender, _)| *lender).collect()
}
