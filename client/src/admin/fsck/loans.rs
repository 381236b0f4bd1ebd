//! Checks the references (loans) between files on different shards that share data: every reference that a
//! sharing file (borrower) needs exists (LN-1), and no other references remain (LN-2).
//!
//! The fsck pass (survey) finds the references that are recorded on only one of the two shards. In a busy
//! cluster, most of them were simply created or released during the pass. No pause is needed to tell the
//! cases apart, because a reference's state only moves from pending to needed to over. A reference that is
//! absent between two checks that both find it needed is missing, and a reference that is over can be
//! released at any time.
//!
//! After `recover`, a shard may be missing references, and purges no files until all of them have been
//! restored.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_client_core::edges::Difference;
use eggs_proto::limits::LENDERS_MAX;
use eggs_proto::pb::{LoanState, write_op, write_result};
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::FsckReport;
use crate::upkeep::Upkeep;

const REQUESTS_IN_FLIGHT: usize = 16;

/// Results of checking shared contents in [`Client::fsck_with_loans`]. A file that uses bytes of another file
/// has a *loan* of that file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FsckLoans {
    /// Number of purged files that are kept because other files use their bytes.
    pub nameless_files: u64,
    /// Number of references to shared data (loans) that were released because no file needed them.
    pub returned: u64,
    /// Number of missing references to shared data (loans) that were restored.
    pub restored: u64,
}

/// The outcome of checking a reference to shared data (loan) that only one of the two files' shards has
/// recorded.
#[derive(Debug)]
enum LoanOutcome {
    Right,
    Returned,
    Restored,
    /// The reference to shared data (loan) is missing, and this user is not allowed to restore it.
    Missing,
    LenderGone,
}

/// State of the check of references to shared data (loans) in one fsck run.
pub(super) struct LoanCheck<'a> {
    client: &'a Client,
    upkeep: Upkeep,
    /// The shards that may have lost references to shared data (loans), each with the time at which it was
    /// recovered.
    unsure: BTreeMap<ShardId, u64>,
    /// The shards that still store purged (nameless) files whose data no other file references.
    pub unlent: BTreeSet<ShardId>,
    /// False if references to shared data (loans) may still be missing.
    pub is_complete: bool,
    pub counts: FsckLoans,
}

impl<'a> LoanCheck<'a> {
    /// Starts the check of references to shared data (loans). Call this before the fsck pass over the shards,
    /// because the sharing files only reveal every reference that a shard has lost if they are read after
    /// that shard's recovery.
    pub async fn begin(client: &'a Client) -> Result<LoanCheck<'a>> {
        let asked = stream::iter(ShardId::all()).map(|shard| async move {
            let page =
                client.shared.ask_shard(shard, pb::Check { cursor: Bytes::new(), limit_rows: 1 }).await;
            page.map(|page| (shard, page.loans_unsure_since))
        });
        let mut unsure: BTreeMap<ShardId, u64> =
            asked.buffer_unordered(REQUESTS_IN_FLIGHT).try_collect().await?;
        unsure.retain(|_, since| *since != 0);
        let upkeep = Upkeep::new(client);
        let counts = FsckLoans::default();
        Ok(LoanCheck { client, upkeep, unsure, unlent: BTreeSet::new(), is_complete: true, counts })
    }

    /// Rechecks and repairs the references to shared data (loans) that only one of the two files' shards has
    /// recorded.
    pub async fn repair(&mut self, differences: Vec<Difference>, report: &mut FsckReport) -> Result<()> {
        let this = &*self;
        let looks = stream::iter(differences.clone()).map(|loan| this.repair_one(loan.parent, loan.child));
        let verdicts: Vec<LoanOutcome> = looks.buffered(REQUESTS_IN_FLIGHT).try_collect().await?;
        for (Difference { parent: lender, child: borrower, .. }, verdict) in
            differences.into_iter().zip(verdicts)
        {
            self.counts.returned += u64::from(matches!(verdict, LoanOutcome::Returned));
            self.counts.restored += u64::from(matches!(verdict, LoanOutcome::Restored));
            self.is_complete &= !matches!(verdict, LoanOutcome::Missing);
            let wrong = match verdict {
                // Missing references to shared data (loans) are expected after `recover`, so report them only
                // if no shard was recovered.
                LoanOutcome::Restored if self.unsure.is_empty() => {
                    "which had no shared reference for it; the reference was restored"
                }
                LoanOutcome::Missing => {
                    "which has no shared reference for it; run fsck as an admin to restore the reference"
                }
                LoanOutcome::LenderGone => {
                    "which no longer exists; `eggsctl verify -r / --history` lists the files that cannot be read"
                }
                LoanOutcome::Right | LoanOutcome::Returned | LoanOutcome::Restored => continue,
            };
            let message = format!("file {borrower} shares data from {lender}, {wrong}");
            report.add("LN-1".to_owned(), format!("shard {}", borrower.shard()), message);
        }
        Ok(())
    }

    async fn repair_one(&self, lender: InodeId, borrower: InodeId) -> Result<LoanOutcome> {
        let loan = pb::Loan { lender: lender.0, borrower: borrower.0 };
        let state = self.state(loan).await?;
        let next = self.upkeep.borrowers(lender, InodeId(borrower.0.saturating_sub(1)), 1).await?;
        match (state, next.is_some_and(|next| next.borrowers.first() == Some(&borrower.0))) {
            (LoanState::Over, true) => {
                let returned = self.give_back(lender.shard(), vec![loan]).await?;
                Ok(returned.map_or(LoanOutcome::Right, |_| LoanOutcome::Returned))
            }
            (LoanState::Needed, false) => self.restore(loan).await,
            // The writer may already have a confirmation (receipt) of a reference to shared data that the
            // recovered shard has lost, so restore the reference.
            (LoanState::Pending, false) if self.unsure.contains_key(&lender.shard()) => {
                self.restore(loan).await
            }
            _ => Ok(LoanOutcome::Right),
        }
    }

    async fn restore(&self, loan: pb::Loan) -> Result<LoanOutcome> {
        let shard = InodeId(loan.lender).shard();
        let op = write_op::Op::Lend(pb::Lend { loans: vec![loan] });
        let verdict = match if_allowed(self.upkeep.write(shard, op).await)? {
            None => LoanOutcome::Missing,
            Some(write_result::Result::Lend(reply)) if reply.receipts.is_empty() => LoanOutcome::LenderGone,
            Some(write_result::Result::Lend(_)) => LoanOutcome::Restored,
            Some(_) => return Err(ClientError::other_reply("lend")),
        };
        match (self.state(loan).await?, verdict) {
            // The janitor had already released this reference to shared data (loan).
            (LoanState::Over, _) => self.give_back(shard, vec![loan]).await.map(|_| LoanOutcome::Right),
            (LoanState::Pending, LoanOutcome::LenderGone) => Ok(LoanOutcome::Right),
            (_, verdict) => Ok(verdict),
        }
    }

    async fn state(&self, loan: pb::Loan) -> Result<LoanState> {
        let op = pb::GetLoanStates { loans: vec![loan] };
        let reply = self.client.shared.ask_about(InodeId(loan.borrower), op).await?;
        reply.states().next().ok_or_else(|| ClientError::other_reply("loans"))
    }

    async fn give_back(&self, shard: ShardId, loans: Vec<pb::Loan>) -> Result<Option<u64>> {
        if_allowed(self.upkeep.return_loans(shard, pb::ReturnLoans { loans }).await)
    }

    /// Allows recovered shards to purge files again, and purges the files that were waiting for this check.
    pub async fn end(mut self, report: &mut FsckReport) -> Result<FsckLoans> {
        for (&shard, &unsure_since) in &self.unsure {
            let trust = write_op::Op::TrustLoans(pb::TrustLoans { unsure_since });
            if !self.is_complete || if_allowed(self.upkeep.write(shard, trust).await)?.is_none() {
                let message = "the space of purged files is not freed until the janitor or an admin's fsck has checked all shared references; while anything is locked, that fsck requires the cluster secret";
                report.add("recovered".to_owned(), "/".to_owned(), message.to_owned());
                return Ok(self.counts);
            }
            // Files may have been purged since the fsck pass, so search this shard again for purged files
            // that nothing references.
            self.unlent.insert(shard);
        }
        for &shard in &self.unlent {
            let purged = self.purge_unlent(shard).await?;
            self.counts.nameless_files = self.counts.nameless_files.saturating_sub(purged);
        }
        Ok(self.counts)
    }

    /// Finally removes the purged (nameless) files whose data no other file references any more. Returns
    /// their number.
    async fn purge_unlent(&self, shard: ShardId) -> Result<u64> {
        let mut cursor = Bytes::new();
        let mut purged = 0;
        loop {
            let page = self.client.check_page(shard, &cursor).await?;
            for files in page.unlent.chunks(LENDERS_MAX) {
                let loans = files.iter().map(|&lender| pb::Loan { lender, borrower: 0 }).collect();
                purged += self.give_back(shard, loans).await?.unwrap_or(0);
            }
            cursor = page.cursor;
            if cursor.is_empty() {
                return Ok(purged);
            }
        }
    }
}

/// Maps a permission error to `None`, which means that this user may check but not repair.
fn if_allowed<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => Ok(None),
        result => result.map(Some),
    }
}
