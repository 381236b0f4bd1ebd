//! The sequence of requests that publishes a file with pieces (CL-33).
//!
//! First the file lists its lenders on other shards, then those shards grant the loans, and only then do
//! pieces refer to the lenders. A writer that dies at any point therefore leaves no unlisted loan, and no
//! piece without its loan. Every unanswered step except `Add` can be retried.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::WRITE_PIECES_MAX;
use eggs_proto::{InodeId, ShardId, pb};

use super::{Piece, Plan, between, total};
use crate::crc::Crc;

/// Maximum number of pieces per request, which leaves space for their loans.
const PAGE_PIECES: usize = WRITE_PIECES_MAX / 2;

/// The next request to send.
#[derive(Debug, Clone)]
pub enum LendingStep {
    /// Send `StartEden` or `ExtendEden` with these `lenders`, then call [`Lending::listed`].
    List(Vec<u64>),
    /// Send `Lend` for these files to their shard, then call [`Lending::lent`].
    Lend(ShardId, Vec<u64>),
    /// Send `ExtendEden`, with or after the last certification, then call [`Lending::added`].
    Add(pb::NewPieces),
    /// Send `LinkEden`, or `PutSmall` if nothing has been sent before.
    Link(pb::NewPieces),
}

/// Error returned when a file that the writer specified as a source has been purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a file that it shares data with no longer exists")]
pub struct LenderGone;

/// State machine that publishes a plan whose copies have been made.
#[derive(Debug)]
pub struct Lending {
    plan: Plan,
    /// The shard of the new file.
    shard: ShardId,
    /// Number of the plan's pieces that the shard has received.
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

    /// Handles the reply to a `Lend` of `lenders`. If this fails, call [`Lending::refused`].
    pub fn lent(&mut self, lenders: &[u64], reply: pb::LendReply) -> Result<(), LenderGone> {
        self.receipts.extend(reply.receipts.into_iter().map(|receipt| (InodeId(receipt.lender), receipt)));
        let has_all = lenders.iter().all(|&lender| self.receipts.contains_key(&InodeId(lender)));
        if has_all { Ok(()) } else { Err(LenderGone) }
    }

    pub fn added(&mut self) {
        self.added += PAGE_PIECES;
    }

    /// Handles a missing lender, which shows as a step rejected with `NoLender` or as a copy that could not
    /// be read. This happens if a source was restriped after the catalog fetched its pieces. The rest of the
    /// file is then borrowed directly from the sources.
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
