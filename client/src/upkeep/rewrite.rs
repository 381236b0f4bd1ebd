//! Rewrites the contents of a published file as plain spans, and determines whether a rewrite would change
//! how they are stored.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::Range;

use bytes::Bytes;
use eggs_client_core::layout::{LayoutError, Rules, Storage};
use eggs_client_core::needs::redundancy::Redundancy;
use eggs_proto::limits::{CLASS_CLOUD, CLASS_EMPTY, PAGE_ENTRIES_MAX};
use eggs_proto::{BlockServiceId, InodeId, pb, policy};

use crate::error::{ClientError, Refusal, Result, if_found};
use crate::types::{CreateOptions, Span};
use crate::upkeep::Upkeep;
use crate::{Directory, FileReader, FileStream, FileWriter};

/// Minimum size of a hole that a rewrite preserves. Shorter holes are stored as bytes, because a hole costs
/// two spans.
const HOLE_BYTES_MIN: u64 = 64 << 10;

/// How a rewrite would change the way in which a file's data is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    Nothing,
    Layout,
    /// Some of the data would tolerate fewer disk failures.
    LessParity,
}

impl Upkeep {
    /// Starts rewriting the contents of a file according to the policies of `directory`. `spans_max` is the
    /// maximum number of spans that the file's shard can swap.
    ///
    /// # Errors
    /// `TooLarge` if the file has, or would have, more than `spans_max` spans.
    pub async fn rewrite(&self, file: InodeId, directory: &Directory, spans_max: usize) -> Result<Rewrite> {
        let reader = self.client.open_inode(file).await?;
        let has = self.client.spans(file).await?.len();
        let needs = directory.spans_to_store(reader.size());
        if has > spans_max || needs > spans_max as u64 {
            let reason = format!(
                "it has {has} spans and would need {needs}, but at most {spans_max} can be swapped in one operation"
            );
            return Err(ClientError::refused(Refusal::TooLarge, reason, format!("inode {file}")));
        }
        let holes = longest_holes(&reader, (spans_max - needs as usize) / 2).await?;
        let options = CreateOptions { size_hint: Some(reader.size()), ..CreateOptions::default() };
        // A file that was moved may be on a different shard than its directory. Pass the file to `StartEden`
        // in place of the directory, so that the rewrite is created on the file's shard.
        let beside = Directory { inode: file, ..directory.with_usual_parity()? };
        let writer = FileWriter::nameless(&beside, format!("inode {file}, rewritten"), &options);
        Ok(Rewrite { stream: reader.stream(0), reader, offset: 0, holes, writer })
    }

    /// Returns how the policies of `directory` would change the storage of a file without shared ranges
    /// (pieces).
    pub async fn change_of_spans(&self, file: InodeId, directory: &Directory) -> Result<Change> {
        Ok(directory.change_of_file(&self.client.spans(file).await?))
    }

    /// Returns the spans of a file whose layout is chosen automatically (fitted) although new spans would get
    /// a fixed layout, or the reverse. Each span comes with the mode (`Fit`) that a new span would get.
    pub async fn spans_of_other_fit(
        &self,
        file: InodeId,
        directory: &Directory,
    ) -> Result<Vec<(Span, pb::Fit)>> {
        let with_new_fit = |span: Span| {
            let Ok(Storage::Blocks { layout, .. }) = directory.rules.storage(span.size) else { return None };
            let differs = span.blocks.as_ref()?.fit() != layout.fit() && !span.is_object();
            differs.then_some((span, layout.fit()))
        };
        Ok(self.client.spans(file).await?.into_iter().filter_map(with_new_fit).collect())
    }

    /// Changes which layouts the cluster may choose for a span from now on. No blocks are moved.
    pub async fn set_fit(&self, file: InodeId, span: &Span, fit: pb::Fit) -> Result<()> {
        self.swap_span(file, span, pb::swap_span::Change::SetFit(fit.into())).await
    }

    /// Like [`Upkeep::change_of_spans`], but for a file with shared ranges (pieces). All source files that it
    /// reads from are considered, and their spans may have any size.
    pub async fn change_of_pieces(&self, file: InodeId, directory: &Directory) -> Result<Change> {
        // A small span that is already in blocks need not become inline, because writers store small changes
        // in blocks too.
        let of_span = |span: &Span| match span.blocks {
            Some(_) => directory.change_of_span(span, Rules::never_inline),
            None => directory.change_of_span(span, Rules::storage),
        };
        self.fold_spans(file, true, Change::Nothing, |change, span| change.max(of_span(span))).await
    }

    /// Returns the best redundancy among the spans of a file and of all files that it reads from.
    pub async fn redundancy_of(&self, file: InodeId) -> Result<Redundancy> {
        let has_pieces = self.attributes_of(file).await?.is_some_and(|file| file.own_size.is_some());
        self.fold_spans(file, has_pieces, Redundancy::default(), Redundancy::with).await
    }

    async fn fold_spans<T>(
        &self,
        file: InodeId,
        has_pieces: bool,
        mut sum: T,
        add: impl Fn(T, &Span) -> T,
    ) -> Result<T> {
        let mut waiting = vec![(file, has_pieces)];
        let mut seen = BTreeSet::new();
        while let Some((file, is_passed)) = waiting.pop() {
            // A source file (lender) may be deleted when the file that shares its data is restriped.
            let spans = if_found(self.client.spans(file).await)?.unwrap_or_default();
            sum = spans.iter().fold(sum, &add);
            if is_passed {
                let lenders = if_found(self.lenders(file).await)?.unwrap_or_default();
                waiting.extend(lenders.into_iter().filter(|&lender| seen.insert(lender)));
            }
        }
        Ok(sum)
    }

    /// Returns the source files that a file's shared ranges refer to, each with whether reads continue
    /// through that source to further files.
    pub async fn lenders(&self, file: InodeId) -> Result<BTreeSet<(InodeId, bool)>> {
        let mut offset = 0;
        let mut lenders = BTreeSet::new();
        loop {
            let op = pb::GetPieces { file: file.0, offset, limit: PAGE_ENTRIES_MAX };
            let page = self.client.shared.ask_about(file, op).await?;
            let borrowed = page.pieces.iter().filter(|piece| piece.lender != 0);
            lenders.extend(borrowed.map(|piece| (InodeId(piece.lender), piece.depth > 0)));
            offset = match page.pieces.iter().fold(page.offset, |end, piece| end.saturating_add(piece.size)) {
                _ if !page.more => return Ok(lenders),
                end if end > offset => end,
                _ => return Err(ClientError::protocol("a page of pieces is out of order")),
            };
        }
    }
}

/// Returns the `count` longest holes of a file, in descending order of offset.
async fn longest_holes(reader: &FileReader, count: usize) -> Result<Vec<Range<u64>>> {
    let mut end = 0;
    let mut longest = BinaryHeap::new();
    while end < reader.size() {
        let start = reader.next_hole(end).await?;
        end = reader.next_data(start).await?;
        if end - start >= HOLE_BYTES_MIN {
            longest.push(Reverse((end - start, start)));
        }
        if longest.len() > count {
            longest.pop();
        }
    }
    let mut holes = longest.into_iter().map(|Reverse((size, start))| start..start + size).collect::<Vec<_>>();
    holes.sort_unstable_by_key(|hole| Reverse(hole.start));
    Ok(holes)
}

/// A rewrite in progress, which the caller drives by reading and writing. Dropping it before it is finished
/// leaves the file unchanged.
#[derive(Debug)]
pub struct Rewrite {
    reader: FileReader,
    stream: FileStream,
    /// The offset of the next byte to read.
    offset: u64,
    /// The remaining holes, with the next hole last.
    holes: Vec<Range<u64>>,
    writer: FileWriter,
}

impl Rewrite {
    /// Returns the next bytes of the file, or `None` at the end. If all bytes before a hole have been
    /// written, this stores the hole and skips it.
    pub async fn read(&mut self) -> Result<Option<Bytes>> {
        while let Some(hole) = self.holes.pop_if(|hole| hole.start == self.offset) {
            if self.writer.written() == hole.start {
                self.writer.write_zeros(hole.end - hole.start).await?;
                self.offset = hole.end;
            }
            self.stream = self.reader.stream(self.offset);
        }
        let Some(mut bytes) = self.stream.next().await? else { return Ok(None) };
        if let Some(hole) = self.holes.last() {
            bytes.truncate(usize::try_from(hole.start - self.offset).unwrap_or(usize::MAX));
        }
        self.offset += bytes.len() as u64;
        Ok(Some(bytes))
    }

    /// Stores bytes that were read.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.writer.write(bytes).await
    }

    /// Replaces the contents of the file with the written data, transparently to readers. Returns the number
    /// of bytes.
    pub async fn finish(self) -> Result<u64> {
        self.writer.replace(self.reader.inode()).await
    }
}

/// Methods for the janitor. They are hidden, and stay on this type so that programs written for 0.1.0 still
/// compile.
#[doc(hidden)]
impl Directory {
    /// Returns the number of spans that a new file of `size` bytes would have in this directory.
    pub fn spans_to_store(&self, size: u64) -> u64 {
        size.div_ceil(u64::from(self.rules.span_bytes_max().max(1)))
    }

    /// Returns whether a new file in this directory would be stored differently from a file with `spans`:
    /// with other span boundaries, parity, storage class or cells.
    pub fn would_store_otherwise(&self, spans: &[Span]) -> bool {
        self.change_of_file(spans) != Change::Nothing
    }

    /// Returns this directory with its parity fixed, because a rewrite must not lose parity while drives are
    /// offline.
    fn with_usual_parity(&self) -> Result<Directory> {
        let mut policies = self.policies().clone();
        policy::hold_parity(&mut policies);
        self.client.directory_with(self.inode, policies, &*self.text)
    }

    /// Returns whether a span that may mix storage classes has all its blocks on disks of `storage_class`.
    fn is_in_class(&self, blocks: &pb::Blocks, storage_class: u8) -> bool {
        let map = self.client.shared.cached_map();
        blocks
            .blocks
            .iter()
            .all(|block| map.accepts_class(BlockServiceId(block.block_service), storage_class))
    }

    fn change_of_file(&self, spans: &[Span]) -> Change {
        // A span should be short only next to a hole or at the end of the file.
        let is_short = |pair: &[Span]| {
            pair[0].size < self.rules.span_bytes_max()
                && !pair.iter().any(is_hole)
                && !self.leaves_in_bucket(&pair[0])
        };
        let cut = if spans.windows(2).any(is_short) { Change::Layout } else { Change::Nothing };
        spans.iter().map(|span| self.change_of_span(span, Rules::storage)).fold(cut, Change::max)
    }

    /// Returns whether the policy `local` has dropped the span from the disks, or would do so.
    fn leaves_in_bucket(&self, span: &Span) -> bool {
        span.is_object() && pb::Tiers::of(&self.policies).drops_at().is_some()
    }

    fn change_of_span(
        &self,
        span: &Span,
        storage: fn(&Rules, u32) -> Result<Storage, LayoutError>,
    ) -> Change {
        let size = span.size.min(self.rules.span_bytes_max());
        let is_same = match (&span.blocks, storage(&self.rules, size)) {
            _ if is_hole(span) || self.leaves_in_bucket(span) => return Change::Nothing,
            // A bucket provides its own redundancy, so moving a span there does not count as losing parity.
            (Some(_), Ok(Storage::Blocks { storage_class: CLASS_CLOUD, .. }))
                if span.storage_class != u32::from(CLASS_CLOUD) =>
            {
                false
            }
            (Some(is), Ok(Storage::Blocks { layout, .. })) if layout.parity() < is.parity as usize => {
                return Change::LessParity;
            }
            (Some(is), Ok(Storage::Blocks { layout, storage_class })) => {
                let loses_mixing = is.fit() == pb::Fit::AnyClass && layout.fit() != pb::Fit::AnyClass;
                span.storage_class == u32::from(storage_class)
                    && (!loses_mixing || self.is_in_class(is, storage_class))
                    && [is.data, is.parity, is.stripes, is.cell_size].map(|n| n as usize)
                        == [layout.data(), layout.parity(), layout.stripes(), layout.cell_size()]
            }
            (None, Ok(Storage::Inline)) => true,
            _ => false,
        };
        if is_same && size == span.size { Change::Nothing } else { Change::Layout }
    }
}

fn is_hole(span: &Span) -> bool {
    span.blocks.is_none() && span.storage_class == u32::from(CLASS_EMPTY)
}
