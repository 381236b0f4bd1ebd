//! Requests that add shared data (loans and pieces) to a file that is being written.
//! `eggs_client_core::pieces::Lending` determines the order of the requests (CL-33).

use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{ShardId, pb};

use super::{EdenFile, without_spans};
use crate::error::{ClientError, Result};

impl EdenFile {
    /// Records in this file the source files on other shards (lenders) whose data it shares, so that their
    /// data is released when this file is destroyed.
    pub async fn list(&mut self, lenders: Vec<u64>) -> Result<()> {
        if self.has_begun() {
            self.extend(pb::ExtendEden { lenders, ..Default::default() }).await.map(drop)
        } else {
            self.begin(None, lenders).await.map(drop)
        }
    }

    pub async fn lend(&self, shard: ShardId, lenders: &[u64]) -> Result<pb::LendReply> {
        let &(file, ..) = self.begun.as_ref().ok_or_else(without_spans)?;
        let loans = lenders.iter().map(|&lender| pb::Loan { lender, borrower: file.0 }).collect();
        let mut results =
            self.client.shared.shard_write(shard, vec![write_op::Op::Lend(pb::Lend { loans })]).await?;
        match results.pop().and_then(|result| result.result) {
            Some(write_result::Result::Lend(reply)) => Ok(reply),
            Some(write_result::Result::Error(error)) => Err(ClientError::from_shard(&error, &self.what)),
            _ => Err(ClientError::other_reply("loan")),
        }
    }

    /// Certifies the last span, and appends shared ranges (pieces) to the file.
    pub async fn add(&mut self, pieces: pb::NewPieces) -> Result<()> {
        self.begin_if_empty().await?;
        self.settle_last().await?;
        self.extend(pb::ExtendEden {
            certify: self.certify.clone(),
            pieces: Some(pieces),
            ..Default::default()
        })
        .await?;
        self.certify = None;
        Ok(())
    }
}
