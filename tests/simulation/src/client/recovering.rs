//! Simulates what fsck does to the shards of a restored cluster. The real fsck first creates missing loans,
//! but no cut may lack a loan (BK-1).

use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{ShardId, pb};

use super::calls::{Calls, GaveUp};

impl Calls {
    /// Lets the shard purge files again.
    pub(super) async fn trust_loans(
        &self,
        shard: ShardId,
        unsure_since: u64,
        until: u64,
    ) -> Result<(), GaveUp> {
        self.write(shard, vec![Op::TrustLoans(pb::TrustLoans { unsure_since })], until).await.map(drop)
    }

    /// Purges the files that were waiting for the shard to trust its loans again.
    pub(super) async fn end_recovery(&self, shard: ShardId, until: u64) -> Result<(), GaveUp> {
        let mut op = pb::Check { limit_rows: 500, ..pb::Check::default() };
        loop {
            let Ok(ShardAnswer::Check(page)) = self.read(shard, Read::Check(op.clone()), until).await? else {
                return Err(GaveUp);
            };
            for &lender in &page.unlent {
                let loans = vec![pb::Loan { lender, borrower: 0 }];
                self.write(shard, vec![Op::ReturnLoans(pb::ReturnLoans { loans })], until).await?;
            }
            if page.cursor.is_empty() {
                return Ok(());
            }
            op.cursor = page.cursor;
        }
    }
}
