//! The sequence of requests that publishes a file that shares data with other files (CL-33).
//!
//! First the new file lists its source files (lenders) on other shards. Then those shards record the sharing
//! (grant the loans), and only then do the file's ranges (pieces) refer to the source files. A writer that
//! dies at any point therefore leaves no loan that the file does not list, and no piece without its loan.
//! Every unanswered step except `Add` can be retried.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::WRITE_PIECES_MAX;
use eggs_proto::{InodeId, ShardId, pb};

use super::{Piece, Plan, between, total};
use crate::crc::Crc;

/// Maximum number of shared ranges (pieces) per request. This leaves space in the request for the records
/// that permit the sharing (loans).
const PAGE_PIECES: usize = WRITE_PIECES_MAX / 2;

/// The next request to send.
#[derive(Debug, Clone)]
pub enum LendingStep {
    /// Record the source files whose data the new file shares: send `StartEden` or `ExtendEden` with these
    /// `lenders`, then call [`Lending::listed`].
    List(Vec<u64>),
    /// Ask this shard for permission to share the data of these source files: send `Lend`, then call
    /// [`Lending::lent`].
    Lend(ShardId, Vec<u64>),
    /// Append these ranges (pieces) to the unfinished file: send `ExtendEden`, together with or after the
    /// certification of the file's last span, then call [`Lending::added`].
    Add(pb::NewPieces),
    /// Publish the file with these last ranges (pieces): send `LinkEden`, or `PutSmall` if no request has
    /// been sent for the file yet.
    Link(pb::NewPieces),
}

/// Error returned when a file that the writer specified as a source has been purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a file that it shares data with no longer exists")]
pub struct LenderGone;

/// State machine that publishes a file that shares data with other files. The ranges that the plan copies
/// instead of sharing must already have been written.
#[derive(Debug)]
pub struct Lending {
    plan: Plan,
    /// The shard of the new file.
    shard: ShardId,
    /// Number of the planned file ranges (pieces) that the new file's shard has received.
    added: usize,
    is_listed: bool,
    receipts: BTreeMap<InodeId, pb::Receipt>,
}

impl Lending {
    pub fn new(plan: Plan, shard: ShardId) -> Lending {
        Lending { plan, shard, added: 0, is_listed: false, receipts: BTreeMap::new() }
    }

    /// Returns the size and CRC of the new file.
    pub fn sum(&self) -> Crc {
        total(&self.plan.pieces)
    }

    fn foreign_lenders(&self, pieces: &[Piece]) -> BTreeSet<InodeId> {
        pieces.iter().filter_map(Piece::lender).filter(|lender| lender.shard() != self.shard).collect()
    }

    /// Returns the next request to send. The result stays the same until the reply is reported.
    pub fn step(&self) -> LendingStep {
        let rest = &self.plan.pieces[self.added..];
        let mut unlent = self.foreign_lenders(rest);
        unlent.retain(|lender| !self.receipts.contains_key(lender));
        if let Some(shard) = unlent.first().map(|lender| lender.shard()) {
            unlent.retain(|lender| !self.is_listed || lender.shard() == shard);
            let lenders = unlent.iter().map(|lender| lender.0).collect();
            return if self.is_listed {
                LendingStep::Lend(shard, lenders)
            } else {
                LendingStep::List(lenders)
            };
        }
        let page = &rest[..rest.len().min(PAGE_PIECES)];
        let pieces = pb::NewPieces {
            pieces: page.iter().map(|piece| piece.to_wire()).collect(),
            receipts: self.foreign_lenders(page).iter().map(|lender| self.receipts[lender].clone()).collect(),
            keeps: self.plan.keeps,
            restripe: self.plan.restripe,
            hole_bytes: if page.len() < rest.len() { 0 } else { self.plan.hole_bytes },
        };
        if page.len() < rest.len() { LendingStep::Add(pieces) } else { LendingStep::Link(pieces) }
    }

    pub fn listed(&mut self) {
        self.is_listed = true;
    }

    /// Handles the reply to a `Lend` request, which asked to share the data of the source files `lenders`. If
    /// this fails, call [`Lending::refused`].
    pub fn lent(&mut self, lenders: &[u64], reply: pb::LendReply) -> Result<(), LenderGone> {
        self.receipts.extend(reply.receipts.into_iter().map(|receipt| (InodeId(receipt.lender), receipt)));
        let has_all = lenders.iter().all(|&lender| self.receipts.contains_key(&InodeId(lender)));
        if has_all { Ok(()) } else { Err(LenderGone) }
    }

    pub fn added(&mut self) {
        self.added += PAGE_PIECES;
    }

    /// Handles a missing source file (lender), which shows as a step that is rejected with `NoLender` or as a
    /// range that could not be read for copying. This happens if the plan refers to a file that one of the
    /// writer's sources shared data with, and that source was restriped after its ranges were fetched. The
    /// rest of the new file then shares data directly with the writer's sources.
    pub fn refused(&mut self) -> Result<(), LenderGone> {
        let direct = std::mem::take(&mut self.plan.direct);
        if direct.is_empty() {
            return Err(LenderGone);
        }
        self.plan.pieces = between(&direct, self.plan.pieces[self.added].start, self.sum()).collect();
        (self.added, self.is_listed) = (0, false);
        Ok(())
    }
}
