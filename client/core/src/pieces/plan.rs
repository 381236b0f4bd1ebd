//! Decides which bytes a new file shares with existing files, with which source files (lenders), and which
//! bytes it copies (CL-32). Three rules keep a long series of versions cheap:
//!
//! 1. **Lists of shared ranges (pieces) merge like the digits of a binary counter.** A file adopts the ranges
//!    of its source file if the source has about as few ranges as the file itself. Lists therefore double in
//!    length along a chain of source files, and a read passes through a logarithmic number of files. No
//!    contents are moved.
//! 2. **Bytes are only copied into a file that gathers [`Limits::gather`] times as many.** A read therefore
//!    opens few files, and a byte is copied at most two or three times.
//! 3. **A file that keeps too many replaced bytes from being freed is rewritten**: by its writer if it is
//!    small, and otherwise by the janitor.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::BytesMut;
use eggs_proto::InodeId;
use eggs_proto::limits::{LENDERS_MAX, PIECES_MAX};

use super::catalog::PendingFetches;
use super::{
    Catalog, HOPS_MAX, Lack, Piece, PieceError, Source, between, depth, lent_bytes, push, total, touched,
};
use crate::crc::Crc;

/// Number of parts of a new file for which the cells needed to compute CRCs are requested in one batch.
const PARTS_AT_ONCE: usize = 512;
/// Fixed overhead that each version is charged in addition to its new bytes, for its metadata rows.
const VERSION_BYTES: u64 = 256;

/// Maximum number of inline bytes in a file that shares ranges (pieces) of other files. Every version is kept
/// for a while, so storing database pages inline would fill the metadata.
pub const INLINE_CHANGE_BYTES_MAX: usize = 1024;

/// Thresholds for deciding whether a new file shares or copies existing data. See docs/internals/adr/0045 for
/// the measurements behind the defaults.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// A file that would share at most this many bytes with other files copies them instead.
    pub small_bytes: u64,
    /// Minimum length of a hole. Shorter runs of zeros are stored like other bytes.
    pub hole_bytes_min: u64,
    /// The bytes shared with a source file are only copied if the new file collects this many times as many
    /// bytes in total (rule 2 in the module documentation).
    pub gather: u64,
    /// Maximum number of bytes that a writer copies to reduce the number of source files or to free replaced
    /// data (rules 2 and 3 in the module documentation).
    pub copy_bytes_max: u64,
    /// A file is rewritten once the data that it keeps from being freed exceeds this multiple of its size,
    /// plus `keeps_slack_bytes`.
    pub keeps_factor: u64,
    /// Bytes that a file may keep from being freed, in addition to `keeps_factor` times its size, before it
    /// is rewritten.
    pub keeps_slack_bytes: u64,
    /// Maximum number of shared ranges (pieces) in a file after the range lists of its source files have been
    /// merged in.
    pub merged_pieces_max: usize,
    /// Maximum length of a chain of files that each share data of the next. Once a chain reaches half this
    /// length, the file is rewritten by its writer or the janitor (rule 3). Beyond the full length, the
    /// writer copies everything, because the janitor has fallen behind.
    pub depth_max: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            small_bytes: 4 << 10,
            hole_bytes_min: 16 << 10,
            gather: 64,
            copy_bytes_max: 16 << 20,
            keeps_factor: 3,
            keeps_slack_bytes: 256 << 10,
            merged_pieces_max: PIECES_MAX / 4,
            depth_max: HOPS_MAX / 2,
        }
    }
}

#[derive(Debug)]
enum RecipePart {
    /// The bytes between two positions in the file's own spans.
    Own(Crc, Crc),
    Zeros(u64),
    Borrowed(InodeId, Range<u64>),
}

/// Describes the parts of a new file, in order. Each method takes `own`, the length and CRC of everything
/// that the writer has put into the file's own spans so far.
#[derive(Debug, Default)]
pub struct Recipe {
    limits: Limits,
    /// Parts of the new file whose CRCs are not known yet. A part moves to `pieces` once its CRC is known.
    parts: VecDeque<RecipePart>,
    pieces: Vec<Piece>,
    own: Crc,
    sources: BTreeSet<InodeId>,
    /// Source files (lenders) that are marked for restriping and whose metadata has already been refetched.
    refreshed: BTreeSet<InodeId>,
    /// Access areas that a source file must be in. Merging range lists (rule 1) never adds a source file that
    /// is outside any of them.
    areas: Vec<u64>,
}

/// The plan for a new file: which ranges (pieces) it consists of, and which bytes must be copied.
#[derive(Debug)]
pub struct Plan {
    pub(super) pieces: Vec<Piece>,
    /// An alternative to `pieces` with the same contents, which refers only to the source files that the
    /// writer specified.
    pub(super) direct: Vec<Piece>,
    copies: Vec<(InodeId, Range<u64>)>,
    /// Length and CRC of the file's own spans, including the bytes copied from source files.
    own: Crc,
    pub(super) keeps: u64,
    pub(super) restripe: bool,
    /// Number of hole bytes, excluding holes in the file's own spans, which the shard counts.
    pub(super) hole_bytes: u64,
}

impl Recipe {
    pub fn new(limits: Limits) -> Recipe {
        Recipe { limits, ..Recipe::default() }
    }

    /// Restricts the plan to source files inside the access areas `areas`, because the shard would otherwise
    /// deny access to the new file until the janitor has processed it (AR-5).
    pub fn keep_within(&mut self, areas: Vec<u64>) {
        self.areas = areas;
    }

    /// Returns whether the file consists only of its own spans, and so needs no plan.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.pieces.is_empty()
    }

    /// Returns how many more shared ranges or holes the file can have, assuming that each is surrounded by
    /// bytes of the file's own spans. Also reserves capacity for a plan that fails halfway.
    fn remaining_capacity(&self) -> usize {
        PIECES_MAX.saturating_sub(self.limits.merged_pieces_max + self.parts.len() + 2) / 2
    }

    /// Appends a hole. Returns false if the writer must store the zeros instead.
    #[must_use]
    pub fn zeros(&mut self, own: Crc, length: u64) -> bool {
        let fits = length >= self.limits.hole_bytes_min.max(1) && self.remaining_capacity() > PIECES_MAX / 8;
        if fits {
            self.end(own);
            self.parts.push_back(RecipePart::Zeros(length));
        }
        fits
    }

    /// Appends a range of `file`, which has `size` bytes. Returns false if the writer must copy the range
    /// instead.
    #[must_use]
    pub fn borrow(&mut self, own: Crc, file: InodeId, size: u64, range: Range<u64>) -> bool {
        if let Some(RecipePart::Borrowed(last, before)) = self.parts.back_mut()
            && (own, *last, before.end) == (self.own, file, range.start)
        {
            before.end = range.end;
            return true;
        }
        // When the file is close to its limit of ranges (pieces), only share a range if the remaining
        // capacity, filled with ranges of this length, would reach the end of the source file.
        let reach = (range.end - range.start).saturating_mul(self.remaining_capacity() as u64);
        let fits = !range.is_empty()
            && (self.remaining_capacity() > PIECES_MAX / 8 || reach >= size - range.start)
            && (self.sources.len() < LENDERS_MAX / 2 || self.sources.contains(&file));
        if fits {
            self.end(own);
            self.sources.insert(file);
            self.parts.push_back(RecipePart::Borrowed(file, range));
        }
        fits
    }

    /// Appends the bytes that were added to the file's own spans since the last call.
    fn end(&mut self, own: Crc) {
        if own.length > self.own.length {
            self.parts.push_back(RecipePart::Own(std::mem::replace(&mut self.own, own), own));
        }
    }

    /// Finishes the description of the new file, and computes which bytes it shares and which it copies.
    pub fn plan(&mut self, own: Crc, catalog: &mut Catalog) -> Result<Plan, Lack> {
        self.end(own);
        self.find_sums(catalog)?;
        let keeps = self.keeps(catalog)?;
        let limits = self.limits;
        let size = total(&self.pieces).length;
        let borrowed: u64 = lent_bytes(&self.pieces).iter().map(|(bytes, _)| bytes).sum();
        let merged = self.merged(catalog)?;
        // Mark for rewriting only the version whose chain of source files reaches this depth, and not the
        // later versions that are written before the janitor has rewritten it.
        let is_deep = [depth(&self.pieces), depth(&merged)] == [limits.depth_max / 2; 2];
        let is_due = is_deep
            || keeps > size.saturating_mul(limits.keeps_factor).saturating_add(limits.keeps_slack_bytes);
        let plan = if borrowed <= limits.small_bytes
            || (is_due && borrowed <= limits.copy_bytes_max)
            || depth(&merged) > limits.depth_max
        {
            self.copying(&self.pieces, &self.sources, own.length + borrowed, false)
        } else {
            self.copying(&merged, &self.gathered(&merged), keeps, is_due)
        };
        Ok(Plan { hole_bytes: catalog.hole_bytes(&self.pieces, &plan.copies)?, ..plan })
    }

    fn find_sums(&mut self, catalog: &mut Catalog) -> Result<(), Lack> {
        while !self.parts.is_empty() {
            let mut needs = PendingFetches::default();
            let mut found = Vec::new();
            let start = Crc::default();
            for part in self.parts.iter().take(PARTS_AT_ONCE) {
                let (source, before, end, depth) = match *part {
                    RecipePart::Own(from, to) => (Source::Own, from, to, 0),
                    RecipePart::Zeros(length) => (Source::Zeros, start, Crc::of_zeros(length), 0),
                    RecipePart::Borrowed(file, ref range) => {
                        let from = needs.note(catalog.sum(file, range.start))?;
                        let to = needs.note(catalog.sum(file, range.end))?;
                        let Some((from, to)) = from.zip(to) else { continue };
                        (Source::Lender(file), from, to, catalog.file(file, 0)?.depth)
                    }
                };
                found.push(Piece { start, sum: end.after(before), source, before, depth });
            }
            needs.none()?;
            self.parts.drain(..found.len());
            found.into_iter().for_each(|piece| push(&mut self.pieces, piece));
            catalog.trim();
        }
        Ok(())
    }

    /// Returns how many bytes the new file keeps from being freed: its new bytes plus the same count for each
    /// of its source files. Copied bytes are not counted, because they replace the source files that they
    /// came from.
    fn keeps(&self, catalog: &mut Catalog) -> Result<u64, Lack> {
        self.sources.iter().try_fold(self.own.length + VERSION_BYTES, |keeps, &source| {
            let known = catalog.file(source, 0)?;
            let counted = known.composition.filter(|sums| !sums.restripe);
            Ok(keeps.saturating_add(counted.map_or(known.sum.length, |sums| sums.keeps)))
        })
    }

    /// Returns the file's ranges (pieces) after merging in the range lists of its source files (rule 1 in the
    /// module documentation).
    fn merged(&mut self, catalog: &mut Catalog) -> Result<Vec<Piece>, Lack> {
        let mut pieces = self.pieces.clone();
        for _ in 0..HOPS_MAX {
            let Some((_, lender)) = lent_bytes(pieces.iter().filter(|piece| piece.depth > 0)).pop() else {
                break;
            };
            let is_lent = |piece: &Piece| piece.source == Source::Lender(lender) && piece.depth > 0;
            let ranges =
                pieces.iter().filter(|piece| is_lent(piece)).map(Piece::in_source).collect::<Vec<_>>();
            let known = catalog.file(lender, ranges.iter().map(|range| range.end).max().unwrap_or(0))?;
            if known.depth == 0 {
                // The source file (lender) has been restriped, so it no longer refers to other files.
                pieces.iter_mut().filter(|piece| is_lent(piece)).for_each(|piece| piece.depth = 0);
                continue;
            }
            if known.composition.is_some_and(|sums| sums.restripe) {
                // The chain of source files ends at this file once the janitor has restriped it. That may
                // already have happened, so refetch its metadata once.
                if !self.refreshed.insert(lender) {
                    break;
                }
                catalog.files.remove(&lender);
                continue;
            }
            let taken: usize = ranges.iter().map(|range| touched(&known.pieces, range).len()).sum();
            if known.pieces.len().ilog2() > pieces.len().ilog2()
                || pieces.len() - ranges.len() + taken > self.limits.merged_pieces_max
            {
                break;
            }
            let merged = take_over(&pieces, is_lent, &known.pieces);
            let mut lenders = lent_bytes(&merged).into_iter().map(|(_, lender)| lender).collect::<Vec<_>>();
            if lenders.len() > LENDERS_MAX / 2 {
                break;
            }
            lenders.retain(|lender| !self.sources.contains(lender));
            if !catalog.are_in(&lenders, &self.areas)? {
                break;
            }
            pieces = merged;
        }
        Ok(pieces)
    }

    /// Returns the source files (lenders) whose bytes are copied instead of shared (rule 2 in the module
    /// documentation).
    fn gathered(&self, pieces: &[Piece]) -> BTreeSet<InodeId> {
        let lent = lent_bytes(pieces);
        let mut copied = 0;
        let mut count = 0;
        for (index, (bytes, _)) in lent.iter().enumerate() {
            copied += bytes;
            if copied <= self.limits.copy_bytes_max && bytes * self.limits.gather <= self.own.length + copied
            {
                count = index + 1;
            }
        }
        lent[..count].iter().map(|&(_, lender)| lender).collect()
    }

    fn copying(&self, pieces: &[Piece], copied: &BTreeSet<InodeId>, keeps: u64, restripe: bool) -> Plan {
        let direct = self.pieces.clone();
        let own = self.own;
        let mut plan =
            Plan { pieces: Vec::new(), direct, copies: Vec::new(), own, keeps, restripe, hole_bytes: 0 };
        for &(mut piece) in pieces {
            if let Some(lender) = piece.lender().filter(|lender| copied.contains(lender)) {
                plan.copies.push((lender, piece.in_source()));
                piece = Piece { source: Source::Own, before: plan.own, depth: 0, ..piece };
                plan.own = plan.own.then(piece.sum);
            }
            push(&mut plan.pieces, piece);
        }
        plan
    }
}

/// Replaces the ranges (pieces) that refer to one source file with that file's own list of ranges for the
/// same bytes.
fn take_over(pieces: &[Piece], is_lent: impl Fn(&Piece) -> bool, of_lender: &[Piece]) -> Vec<Piece> {
    let mut merged = Vec::new();
    for piece in pieces {
        if !is_lent(piece) {
            push(&mut merged, *piece);
            continue;
        }
        for mut part in between(of_lender, piece.before, piece.before.then(piece.sum)) {
            if part.source == Source::Own {
                // Refer to the source file's contents rather than its spans, because restriping that file
                // leaves its contents unchanged.
                part = Piece { source: piece.source, before: part.start, depth: 0, ..part };
            }
            push(&mut merged, part);
        }
    }
    merged
}

impl Plan {
    /// Returns the ranges that the writer must append to the file's own spans, in order.
    pub fn copies(&self) -> &[(InodeId, Range<u64>)] {
        &self.copies
    }

    /// Verifies the length and CRC of the file's own spans after the copies have been appended.
    pub fn check(&self, own: Crc) -> Result<(), PieceError> {
        if own == self.own { Ok(()) } else { Err(PieceError::Copied) }
    }

    /// Returns the file's contents if `own` contains all of them. A writer that has not sent anything yet
    /// stores these contents as an ordinary file, without a list of ranges (pieces).
    pub fn plain(&self, own: &[u8]) -> Option<BytesMut> {
        let is_all = own.len() as u64 == self.own.length
            && self.pieces.iter().all(|piece| piece.source == Source::Own);
        is_all.then(|| {
            let mut contents = BytesMut::with_capacity(own.len());
            for range in self.pieces.iter().map(Piece::in_source) {
                contents.extend_from_slice(&own[range.start as usize..range.end as usize]);
            }
            contents
        })
    }
}
