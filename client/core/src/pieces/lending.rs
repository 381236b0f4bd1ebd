//! The order of the requests that publish a file with pieces (CL-33).
//!
//! The file lists its lenders of other shards, then those shards lend, and only then do pieces name them. So a writer that dies at
//! any point leaves no loan that is not listed, and no piece without its loan. An unanswered step can be sent again, except `Add`.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::WRITE_PIECES_MAX;
use eggs_proto::{InodeId, ShardId, pb};

use super::{Piece, Plan, between, total};
use crate::crc::Crc;

/// Pieces in one request, which also has room for their loans.
const PAGE_PIECES: usize = WRITE_PIECES_MAX / 2;

/// The next request.
#[derive(Debug, Clone)]
pub enum LendingStep {
    /// `StartEden` or `ExtendEden` with these `lenders`; then [`Lending::listed`].
    List(Vec<u64>),
    /// `Lend` of these files, to their shard; then [`Lending::lent`].
    Lend(ShardId, Vec<u64>),
    /// `ExtendEden`, after or with the last certification; then [`Lending::added`].
    Add(pb::NewPieces),
    /// `LinkEden`, or `PutSmall` if nothing was sent before.
    Link(pb::NewPieces),
}

/// A file that the writer has named as a source was purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a file from which it takes bytes is gone")]
pub struct LenderGone;

/// The publication of a plan whose copies are made.
#[derive(Debug)]
pub struct Lending {
    plan: Plan,
    /// That of the new file.
    shard: ShardId,
    /// How many of the plan's pieces the shard has.
    added: usize,
    is_listed: bool,
    receipts: BTreeMap<InodeId, pb::Receipt>,
}

impl Lending {
    pub fn new(plan: Plan, shard: ShardId) -> Lending {
        Lending { plan, shard, added: 0, is_listed: false, receipts: BTreeMap::new() }
    }

    /// The size and CRC of the file.
    pub fn sum(&self) -> Crc {
        total(&self.plan.pieces)
    }

    fn foreign_lenders(&self, pieces: &[Piece]) -> BTreeSet<InodeId> {
        pieces.iter().filter_map(Piece::lender).filter(|lender| lender.shard() != self.shard).collect()
    }

    /// It stays the same until its answer is reported.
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

    /// Takes the answer to a `Lend` of `lenders`. After an error, call [`Lending::refused`].
    pub fn lent(&mut self, lenders: &[u64], reply: pb::LendReply) -> Result<(), LenderGone> {
        self.receipts.extend(reply.receipts.into_iter().map(|receipt| (InodeId(receipt.lender), receipt)));
        let has_all = lenders.iter().all(|&lender| self.receipts.contains_key(&InodeId(lender)));
        if has_all { Ok(()) } else { Err(LenderGone) }
    }

    pub fn added(&mut self) {
        self.added += PAGE_PIECES;
    }

    /// A lender is gone: a step was refused with `NoLender`, or a copy could not be read. That happens if a source was restriped since
    /// the catalog got its pieces. The rest of the file is then borrowed from the sources themselves.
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
