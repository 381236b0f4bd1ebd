//! Tests series of versions against a model of the shards. Compares their bytes with a `Vec`, and measures
//! the cost of 10,000 changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_proto::limits::{CLASS_INLINE, PIECES_MAX};
use eggs_proto::policy::{self, DEFAULT_SPAN_BYTES};
use eggs_proto::{InodeType, ShardId};
use proptest::prelude::*;

use super::*;
use crate::crc::join;
use crate::layout::{Rules, Storage};
use crate::span::Body;

#[derive(Default)]
struct File {
    sum: Crc,
    spans: Vec<pb::Span>,
    pieces: pb::NewPieces,
}

impl File {
    fn plain(spans: Vec<pb::Span>) -> File {
        File { sum: sum_of(&spans), spans, ..File::default() }
    }

    fn composition(&self) -> Option<pb::Composition> {
        let (own, pb::NewPieces { keeps, restripe, .. }) = (sum_of(&self.spans), &self.pieces);
        let sums = pb::Composition { own_size: own.length, own_crc: own.value, ..Default::default() };
        self.pieces.pieces.first().map(|_| pb::Composition { keeps: *keeps, restripe: *restripe, ..sums })
    }

    fn lenders(&self) -> BTreeSet<InodeId> {
        self.pieces.pieces.iter().map(|piece| InodeId(piece.lender)).filter(|id| !id.is_null()).collect()
    }
}

fn sum_of(spans: &[pb::Span]) -> Crc {
    join(spans.iter().map(|span| Crc::new(span.crc, span.size.into())))
}

fn inline(bytes: &[u8], span_bytes: usize) -> Vec<pb::Span> {
    let span = |(n, bytes): (usize, &[u8])| pb::Span {
        offset: (n * span_bytes) as u64,
        size: bytes.len() as u32,
        crc: Crc::of(bytes).value,
        storage_class: CLASS_INLINE.into(),
        inline: Bytes::copy_from_slice(bytes),
        blocks: None,
    };
    bytes.chunks(span_bytes).enumerate().map(span).collect()
}

/// Returns spans of zeros, which stand in for contents whose size is all that matters.
fn zeros(length: u64) -> Vec<pb::Span> {
    let span = |offset: u64| {
        let size = (length - offset).min(DEFAULT_SPAN_BYTES.into());
        pb::Span { offset, size: size as u32, crc: Crc::of_zeros(size).value, ..Default::default() }
    };
    (0..length).step_by(DEFAULT_SPAN_BYTES as usize).map(span).collect()
}

#[derive(Default)]
struct Shards {
    files: BTreeMap<InodeId, File>,
    made: u64,
}

impl Shards {
    /// Returns the shard for the next file. Files rotate over three shards.
    fn next_shard(&self) -> ShardId {
        ShardId((self.made % 3) as _)
    }

    fn add(&mut self, file: File) -> InodeId {
        let inode = InodeId::new(InodeType::File, self.next_shard(), self.made + 1);
        self.made += 1;
        self.files.insert(inode, file);
        inode
    }

    /// Fulfils one need of the catalog. Each reply has about half of the remaining items, to force paging.
    /// Returns `None` if the file no longer exists.
    fn supply(&self, catalog: &mut Catalog, need: &Need) -> Option<Result<(), PieceError>> {
        let found = self.files.get(&need.file())?;
        let composition = found.composition();
        let pieces = &found.pieces.pieces;
        Some(match *need {
            Need::File(file) => {
                let attributes = pb::Attributes {
                    size: found.sum.length,
                    crc: Some(found.sum.value),
                    ..Default::default()
                };
                let pieces = pieces[..pieces.len() / 2].to_vec();
                let composed =
                    composition.map(|_| pb::Composed { composition, pieces, ..Default::default() });
                catalog.add_file(
                    file,
                    pb::Opened { attributes: Some(attributes), composed, ..Default::default() },
                )
            }
            Need::Pieces { file, offset } => {
                let pieces = pieces[pieces.len() / 2..].to_vec();
                catalog.add_pieces(
                    file,
                    offset,
                    &pb::GetPiecesReply { composition, offset, pieces, more: false },
                )
            }
            Need::Spans { file, offset } => {
                let rest = &found.spans
                    [found.spans.partition_point(|span| span.offset + u64::from(span.size) <= offset)..];
                let spans = rest[..rest.len().div_ceil(2)].to_vec();
                let own_size = composition.map(|sums| sums.own_size);
                catalog.add_spans(file, offset, pb::GetSpansReply { spans, more: rest.len() > 1, own_size })
            }
            Need::Cell(_) => unreachable!("no span has blocks"),
        })
    }

    /// Runs a query, supplying metadata until it completes. Returns `Err(None)` if a file no longer exists.
    fn ask<T>(
        &self,
        catalog: &mut Catalog,
        mut question: impl FnMut(&mut Catalog) -> Result<T, Lack>,
    ) -> Result<T, Option<PieceError>> {
        let mut has_forgotten = false;
        loop {
            let needs = match question(catalog) {
                Ok(answer) => return Ok(answer),
                Err(Lack::Corrupt(error)) => return Err(Some(error)),
                Err(Lack::Needs(needs)) => needs,
            };
            match needs.iter().map(|need| self.supply(catalog, need)).find(|added| *added != Some(Ok(()))) {
                None => {}
                Some(None | Some(Err(PieceError::Restriped(_)))) if !has_forgotten => {
                    has_forgotten = true;
                    catalog.forget();
                }
                Some(failed) => return Err(failed.and_then(Result::err)),
            }
        }
    }

    fn read(
        &self,
        catalog: &mut Catalog,
        ranges: &[(InodeId, Range<u64>)],
    ) -> Result<Vec<u8>, Option<PieceError>> {
        let extents = self.ask(catalog, |catalog| catalog.extents(ranges, usize::MAX))?;
        let hole = |extent: &Extent| {
            Vec::from_iter(extent.stored().is_none().then(|| vec![0; extent.length() as usize].into()))
        };
        let mut contents = extents.iter().map(hole).collect::<Vec<_>>();
        for read in reads(&extents) {
            let Body::Inline(bytes) = &read.bytes.span.body else { unreachable!() };
            let bytes = &bytes[read.bytes.range.start as usize..read.bytes.range.end as usize];
            read.distribute(&bytes.chunks(7).map(Bytes::copy_from_slice).collect::<Vec<_>>(), &mut contents);
        }
        Ok(contents.concat().concat())
    }

    /// Publishes a file, and checks the order of the requests (CL-33).
    fn publish(&mut self, mut lending: Lending, spans: Vec<pb::Span>) -> InodeId {
        let mut listed = Vec::new();
        let mut added = Vec::new();
        loop {
            let is_there = |lender: u64| lender == 0 || self.files.contains_key(&InodeId(lender));
            match lending.step() {
                LendingStep::List(lenders) => {
                    listed.extend(lenders);
                    lending.listed();
                }
                LendingStep::Lend(shard, lenders) => {
                    assert!(
                        lenders
                            .iter()
                            .all(|&lender| listed.contains(&lender) && InodeId(lender).shard() == shard)
                    );
                    let lent = lenders.iter().filter(|&&lender| is_there(lender));
                    let receipts = lent.map(|&lender| pb::Receipt { lender, ..Default::default() }).collect();
                    lending
                        .lent(&lenders, pb::LendReply { receipts })
                        .or_else(|_| lending.refused())
                        .unwrap();
                }
                LendingStep::Add(new) | LendingStep::Link(new)
                    if !new.pieces.iter().all(|piece| is_there(piece.lender)) =>
                {
                    lending.refused().unwrap();
                }
                LendingStep::Add(new) => {
                    added.extend(new.pieces);
                    lending.added();
                }
                LendingStep::Link(pieces) => {
                    let mut file = File { sum: lending.sum(), spans, pieces };
                    let foreign =
                        file.lenders().into_iter().filter(|lender| lender.shard() != self.next_shard());
                    assert!(foreign.eq(file.pieces.receipts.iter().map(|receipt| InodeId(receipt.lender))));
                    file.pieces.pieces.splice(..0, added);
                    return self.add(file);
                }
            }
        }
    }

    /// Purges every file that the files in `next` do not keep alive.
    fn keep(&mut self, mut next: Vec<InodeId>) {
        let mut all = std::mem::take(&mut self.files);
        while let Some(inode) = next.pop() {
            if let Some(file) = all.remove(&inode) {
                next.extend(file.lenders());
                self.files.insert(inode, file);
            }
        }
    }
}

const TINY: Limits = Limits {
    small_bytes: 8,
    hole_bytes_min: 1,
    gather: 4,
    copy_bytes_max: 100,
    keeps_factor: 20,
    keeps_slack_bytes: 0,
    merged_pieces_max: 24,
    depth_max: 8,
};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Each change replaces a range by new bytes, a hole or a range of an earlier version. The writer's
    /// catalog goes stale.
    #[test]
    fn versions_stay_readable_while_others_are_restriped_and_purged(
        changes in prop::collection::vec((0..6u8, any::<u16>(), 0..30usize, 1..40usize, any::<u8>()), 1..80),
    ) {
        let mut shards = Shards::default();
        let mut catalog = Catalog::default();
        let first = (0..600u32).map(|n| (n * n / 7) as u8).collect::<Vec<_>>();
        let mut versions = vec![(shards.add(File::plain(inline(&first, 50))), first)];
        for (kind, at, removed, length, pick) in changes {
            let ((base, old), (other, others)) = (versions.last().unwrap(), &versions[usize::from(pick) % versions.len()]);
            let at = usize::from(at) % (old.len() + 1);
            let end = (at + removed).min(old.len());
            let size = old.len() as u64;
            let mut recipe = Recipe::new(TINY);
            let mut own = Vec::new();
            assert!(at == 0 || recipe.borrow(Crc::default(), *base, size, 0..at as u64));
            let new = match kind {
                0 if recipe.zeros(Crc::default(), length as u64) => vec![0; length],
                1 if at + length <= others.len() => {
                    assert!(recipe.borrow(Crc::default(), *other, others.len() as u64, at as u64..(at + length) as u64));
                    others[at..at + length].to_vec()
                }
                _ => {
                    own.extend((0..length as u8).map(|n| n ^ pick));
                    own.clone()
                }
            };
            assert!(end == old.len() || recipe.borrow(Crc::of(&own), *base, size, end as u64..size));
            let bytes = [&old[..at], &new, &old[end..]].concat();
            if kind == 2 {
                shards.files.insert(*other, File::plain(inline(others, length + 20)));
            }
            shards.keep(versions.iter().map(|version| version.0).collect());

            let plan = shards.ask(&mut catalog, |catalog| recipe.plan(Crc::of(&own), catalog)).unwrap();
            let copied = shards.read(&mut catalog, plan.copies()).map(|copies| own.extend(copies));
            assert!(copied == Err(None) || plan.check(Crc::of(&own)).is_ok());
            assert!(plan.plain(&own).is_none_or(|plain| plain == bytes));
            assert!(depth(&plan.pieces) <= TINY.depth_max && plan.pieces.len() <= TINY.merged_pieces_max);
            let mut lending = Lending::new(plan, shards.next_shard());
            copied.or_else(|_| lending.refused()).unwrap();
            assert_eq!(lending.sum(), Crc::of(&bytes));
            let file = shards.publish(lending, inline(&own, 16));
            assert_eq!(shards.read(&mut Catalog::default(), &[(file, 0..bytes.len() as u64)]).unwrap(), bytes);
            assert_eq!(shards.read(&mut catalog, &[(file, 0..at as u64)]).unwrap(), bytes[..at]);
            versions.push((file, bytes));
            versions.drain(..versions.len().saturating_sub(3));
        }
    }
}

#[test]
fn invalid_shared_ranges_are_rejected() {
    let read = |change: fn(&mut pb::Piece, InodeId)| {
        let mut shards = Shards::default();
        let sum = Crc::of(b"abc");
        let lender = shards.add(File::plain(inline(b"abc", 3))).0;
        let file = shards.add(File { sum, ..File::default() });
        let mut piece = pb::Piece { size: 3, crc: sum.value, lender, ..Default::default() };
        change(&mut piece, file);
        shards.files.get_mut(&file).unwrap().pieces.pieces.push(piece);
        shards.read(&mut Catalog::default(), &[(file, 0..3)]).map_err(Option::unwrap)
    };
    assert_eq!(read(|_, _| ()).unwrap(), b"abc");
    assert!(matches!(read(|piece, _| piece.crc ^= 1), Err(PieceError::Pieces(_))));
    assert!(matches!(read(|piece, _| piece.size = 0), Err(PieceError::Pieces(_))));
    assert!(matches!(read(|piece, _| piece.lender = 0), Err(PieceError::Pieces(_))));
    assert!(matches!(read(|piece, _| piece.source_offset = u64::MAX), Err(PieceError::Pieces(_))));
    assert!(matches!(read(|piece, _| piece.source_offset = 1), Err(PieceError::Beyond(_))));
    assert_eq!(read(|piece, file| piece.lender = file.0), Err(PieceError::TooDeep));
}

#[test]
fn file_with_too_many_changes_still_shares_its_long_ranges() {
    let mut recipe = Recipe::default();
    let file = InodeId(1);
    let size = 1 << 40;
    let taken =
        (0..100_000).filter(|&n| recipe.borrow(Crc::new(0, n), file, size, n * 10..n * 10 + 9)).count();
    assert!((PIECES_MAX / 8..PIECES_MAX / 2).contains(&taken), "{taken}");
    assert!(recipe.borrow(Crc::new(0, 100_000), file, size, 1_000_000..size));
}

/// The cost of a series of versions.
#[derive(Debug, Default)]
struct Cost {
    /// Mean bytes written per change: blocks with their parity, plus three copies of the metadata rows.
    written_bytes: u64,
    pieces_mean: u64,
    depth_max: u32,
    /// Maximum number of files that a reader of a whole version opens, over the sampled versions.
    opened_max: usize,
    /// Maximum number of files in the writer's catalog.
    cached_max: usize,
    /// Bytes that the last version keeps alive, as a percentage of its size.
    kept_percent: u64,
}

fn disk_bytes(file: &File, rules: &Rules) -> u64 {
    const ROW_BYTES: usize = 32;
    let span_bytes = |span: &pb::Span| match rules.never_inline(span.size).unwrap() {
        Storage::Blocks { layout, .. } if span.size as usize > INLINE_CHANGE_BYTES_MAX => {
            layout.blocks() * (layout.block_size() as usize + 3 * ROW_BYTES)
        }
        _ => 3 * span.size as usize,
    };
    let rows = 8 + file.pieces.pieces.len() + file.lenders().len();
    (file.spans.iter().map(span_bytes).sum::<usize>() + 3 * ROW_BYTES * rows) as u64
}

/// Measures 10,000 writes of `length` bytes. They are appends if the file starts empty, and otherwise go to
/// random multiples of `length`.
fn cost(limits: Limits, first_size: u64, length: u64) -> Cost {
    const CHANGES: u64 = 10_000;
    let mut shards = Shards::default();
    let mut catalog = Catalog::default();
    let mut cost = Cost::default();
    let rules = Rules::new(&policy::defaults()).unwrap();
    let own = Crc::of_zeros(length);
    let mut file = shards.add(File::plain(zeros(first_size)));
    let mut size = first_size;
    let mut random = 1u64;
    for change in 1..=CHANGES {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let at = (random >> 33).checked_rem(first_size / length).map_or(size, |page| page * length);
        let mut recipe = Recipe::new(limits);
        assert!(at == 0 || recipe.borrow(Crc::default(), file, size, 0..at));
        assert!(at + length >= size || recipe.borrow(own, file, size, at + length..size));
        size = size.max(at + length);
        let plan = shards.ask(&mut catalog, |catalog| recipe.plan(own, catalog)).unwrap();
        let spans =
            zeros(length + plan.copies().iter().map(|(_, range)| range.end - range.start).sum::<u64>());
        cost.pieces_mean += plan.pieces.len() as u64;
        cost.depth_max = cost.depth_max.max(depth(&plan.pieces));
        cost.cached_max = cost.cached_max.max(catalog.files.len());
        file = match depth(&plan.pieces) {
            0 => shards.add(File::plain(spans)),
            _ => shards.publish(Lending::new(plan, shards.next_shard()), spans),
        };
        cost.written_bytes += disk_bytes(&shards.files[&file], &rules);
        if shards.files[&file].pieces.restripe {
            shards.files.insert(file, File::plain(zeros(size)));
            cost.written_bytes += disk_bytes(&shards.files[&file], &rules);
        }
        if change.is_multiple_of(1023) {
            let mut fresh = Catalog::default();
            shards.ask(&mut fresh, |fresh| fresh.extents(&[(file, 0..size)], usize::MAX)).unwrap();
            cost.opened_max = cost.opened_max.max(fresh.files.len());
        }
    }
    shards.keep(vec![file]);
    cost.kept_percent =
        shards.files.values().map(|file| sum_of(&file.spans).length).sum::<u64>() * 100 / size;
    Cost { written_bytes: cost.written_bytes / CHANGES, pieces_mean: cost.pieces_mean / CHANGES, ..cost }
}

/// Asserts the cost bounds of CL-32. Set `EGGS_TEST_GATHER` to try another value of `Limits::gather`.
fn assert_cheap(first_size: u64, length: u64, written_bytes_max: u64) {
    let gather = std::env::var("EGGS_TEST_GATHER").map_or(Limits::default().gather, |n| n.parse().unwrap());
    let cost = cost(Limits { gather, ..Limits::default() }, first_size, length);
    println!("{length} bytes at a time in {first_size}: {cost:?}");
    assert!(cost.written_bytes <= written_bytes_max);
    assert!(cost.pieces_mean <= 24 && cost.depth_max <= 16);
    assert!(cost.opened_max <= 300 && cost.cached_max <= 2048);
    assert!(cost.kept_percent <= 400);
}

#[test]
fn appending_lines_to_a_log_is_cheap() {
    assert_cheap(0, 100, 4096);
}

#[test]
fn appending_pages_to_a_log_is_cheap() {
    assert_cheap(0, 4096, 6 * 4096);
}

#[test]
fn overwriting_pages_of_a_small_database_is_cheap() {
    assert_cheap(1 << 20, 4096, 6 * 4096);
}

#[test]
#[ignore = "in the full suite"]
fn overwriting_pages_of_a_large_database_is_cheap() {
    assert_cheap(4 << 30, 4096, 6 * 4096);
}
