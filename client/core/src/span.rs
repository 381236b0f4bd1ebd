//! Spans as the metadata describes them, validated before use (CL-6, CL-7).

use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::limits::{CLASS_EMPTY, CLASS_INLINE, INLINE_BYTES_MAX, SPAN_BYTES_MAX};
use eggs_proto::{BlockId, BlockServiceId, pb};

use crate::layout::{Layout, LayoutError, Rules, Storage};

/// The reason why a span is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpanError {
    #[error("span at {offset}: {size} bytes is not a valid size")]
    Size { offset: u64, size: u32 },
    #[error("span at {offset}: storage class {class} does not match its contents")]
    Body { offset: u64, class: u32 },
    #[error("span at {offset}: {error}")]
    Layout { offset: u64, error: LayoutError },
    #[error("span at {offset}: {found} blocks or cell CRCs where {expected} are needed")]
    Count { offset: u64, found: usize, expected: usize },
    #[error("found a span at offset {found}, but expected one at {expected}")]
    Order { expected: u64, found: u64 },
    #[error("spans end at {reached} in a file of {size} bytes")]
    End { reached: u64, size: u64 },
}

/// A span that has passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSpan {
    pub offset: u64,
    pub size: u32,
    pub crc: u32,
    pub storage_class: u8,
    pub body: Body,
    /// A copy of the span in a cloud bucket, if there is one.
    pub copy: Option<Arc<StoredSpan>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    Zeros,
    Inline(Bytes),
    Blocks { layout: Layout, blocks: Vec<StoredBlock> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBlock {
    pub service: BlockServiceId,
    pub block: BlockId,
    pub crc: u32,
    pub cell_crcs: Vec<u32>,
}

impl StoredSpan {
    /// Validates and converts a span from the wire format.
    pub fn from_wire(span: pb::Span) -> Result<StoredSpan, SpanError> {
        let copy = span.copy().map(StoredSpan::from_wire).transpose()?.map(Arc::new);
        let pb::Span { offset, size, crc, storage_class: class, inline, blocks } = span;
        let fits = offset.checked_add(u64::from(size)).is_some();
        if size == 0 || size > SPAN_BYTES_MAX || !fits {
            return Err(SpanError::Size { offset, size });
        }
        let wrong = SpanError::Body { offset, class };
        let storage_class = u8::try_from(class).map_err(|_| wrong.clone())?;
        let body = match (storage_class, blocks) {
            (CLASS_EMPTY, None) if inline.is_empty() => Body::Zeros,
            (CLASS_INLINE, None) if inline.len() == size as usize && size <= INLINE_BYTES_MAX => {
                Body::Inline(inline)
            }
            (CLASS_EMPTY | CLASS_INLINE, _) => return Err(wrong),
            (_, Some(blocks)) if inline.is_empty() => body_of(offset, size, blocks)?,
            _ => return Err(wrong),
        };
        Ok(StoredSpan { offset, size, crc, storage_class, body, copy })
    }

    pub fn to_wire(&self) -> pb::Span {
        let StoredSpan { offset, size, crc, storage_class, ref body, ref copy } = *self;
        let span = pb::Span { offset, size, crc, storage_class: storage_class.into(), ..pb::Span::default() };
        let (layout, blocks) = match body {
            Body::Zeros => return span,
            Body::Inline(bytes) => return pb::Span { inline: bytes.clone(), ..span },
            Body::Blocks { layout, blocks } => (layout, blocks),
        };
        let blocks = blocks.iter().map(|block| pb::Block {
            block_service: block.service.0,
            block: block.block.0,
            crc: block.crc,
            cell_crcs: block.cell_crcs.clone(),
        });
        let [data, parity, stripes, cell_size] =
            [layout.data(), layout.parity(), layout.stripes(), layout.cell_size()].map(|n| n as u32);
        let copy = copy.as_ref().and_then(|copy| copy.to_wire().blocks).map(Box::new);
        pb::Span {
            blocks: Some(pb::Blocks {
                data,
                parity,
                stripes,
                cell_size,
                blocks: blocks.collect(),
                copy,
                fit: layout.fit().into(),
            }),
            ..span
        }
    }

    /// Returns the CRC of a range of the span, if the range is exactly one cell.
    pub fn cell_crc(&self, offset: usize, length: usize) -> Option<u32> {
        let Body::Blocks { layout, blocks } = &self.body else { return None };
        let is_cell = length == layout.cell_size() && offset.is_multiple_of(length);
        let number = is_cell.then(|| offset / length)?;
        blocks.get(number % layout.data())?.cell_crcs.get(number / layout.data()).copied()
    }

    /// Returns the offset of the first byte after the span.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.size)
    }

    /// Returns how the span would be stored in a layout that is at least as wide and as strong as `to`,
    /// together with its current first block.
    pub fn refitted(&self, to: pb::SpanLayout) -> Result<(Storage, BlockId), SpanError> {
        let without_blocks = SpanError::Body { offset: self.offset, class: self.storage_class.into() };
        let Body::Blocks { layout, blocks } = &self.body else { return Err(without_blocks) };
        let fitting = pb::Fitting { data_min: to.data, ..pb::Fitting::new(layout.fit(), to.parity) };
        let storage = layout.with_fitting(Some(fitting)).refitted(self.size, to);
        let storage = storage.map_err(|error| SpanError::Layout { offset: self.offset, error })?;
        Ok((storage, blocks.first().ok_or(without_blocks)?.block))
    }

    /// Returns whether the span's blocks, if it has any, are laid out as `rules` would lay them out.
    pub(crate) fn follows(&self, rules: &Rules) -> bool {
        let Body::Blocks { layout, .. } = self.body else { return true };
        let stored = Storage::Blocks { layout, storage_class: self.storage_class };
        if rules.leaves_disks && Storage::object(self.size) == Ok(stored) {
            return true;
        }
        let Ok(Storage::Blocks { layout: usual, storage_class }) = rules.never_inline(self.size) else {
            return false;
        };
        let has_class = storage_class == self.storage_class;
        let by_former_defaults = || Rules::new(&pb::Policies::default())?.never_inline(self.size);
        match usual.fitting() {
            // The janitor adapts a span with an automatically chosen (fitted) layout to the available drives.
            Some(fitting) if fitting.fit() == layout.fit() => {
                layout.parity() >= fitting.parity_min as usize
                    && (has_class || fitting.fit() == pb::Fit::AnyClass)
            }
            // Spans that were stored with the former default layout can still be shared between files after
            // an upgrade.
            Some(fitting) if fitting.fit() == pb::Fit::AnyClass && by_former_defaults() == Ok(stored) => {
                layout.parity() >= usual.parity()
            }
            _ => has_class && usual.with_fitting(None) == layout,
        }
    }
}

fn body_of(offset: u64, size: u32, blocks: pb::Blocks) -> Result<Body, SpanError> {
    let layout = Layout::new(blocks.data, blocks.parity, blocks.stripes, blocks.cell_size, size)
        .map_err(|error| SpanError::Layout { offset, error })?;
    let layout = layout.with_fitting(Some(pb::Fitting::new(blocks.fit(), blocks.parity)));
    let count = |found: usize, expected: usize| {
        if found == expected { Ok(()) } else { Err(SpanError::Count { offset, found, expected }) }
    };
    count(blocks.blocks.len(), layout.blocks())?;
    let stored = blocks.blocks.into_iter().map(|block| {
        count(block.cell_crcs.len(), layout.stripes())?;
        Ok(StoredBlock {
            service: BlockServiceId(block.block_service),
            block: BlockId(block.block),
            crc: block.crc,
            cell_crcs: block.cell_crcs,
        })
    });
    Ok(Body::Blocks { layout, blocks: stored.collect::<Result<_, _>>()? })
}

/// Validates a page of spans. The first span must begin at `from`, or contain it if `inside` is set. The
/// others must follow without gaps, within `size`. `last` indicates that no page follows.
pub fn check_page(
    spans: Vec<pb::Span>,
    from: u64,
    inside: bool,
    size: u64,
    last: bool,
) -> Result<Vec<StoredSpan>, SpanError> {
    let mut checked: Vec<StoredSpan> = Vec::with_capacity(spans.len());
    for span in spans {
        let span = StoredSpan::from_wire(span)?;
        let follows = match checked.last() {
            Some(before) => before.end() == span.offset,
            None if inside => (span.offset..span.end()).contains(&from),
            None => span.offset == from,
        };
        if !follows {
            let expected = checked.last().map_or(from, StoredSpan::end);
            return Err(SpanError::Order { expected, found: span.offset });
        }
        checked.push(span);
    }
    let reached = checked.last().map_or(from, StoredSpan::end);
    if reached > size || (last && reached != size) {
        return Err(SpanError::End { reached, size });
    }
    Ok(checked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn zeros(offset: u64, size: u32) -> pb::Span {
        pb::Span { offset, size, ..pb::Span::default() }
    }

    fn in_blocks() -> pb::Span {
        let block = pb::Block { block_service: 1, block: 2, crc: 3, cell_crcs: vec![4, 5] };
        let blocks = pb::Blocks {
            data: 2,
            parity: 1,
            stripes: 2,
            cell_size: 4096,
            blocks: vec![block; 3],
            copy: None,
            fit: 0,
        };
        pb::Span { size: 10_000, storage_class: 3, blocks: Some(blocks), ..pb::Span::default() }
    }

    #[test]
    fn valid_spans_are_accepted() {
        assert_eq!(StoredSpan::from_wire(in_blocks()).unwrap().to_wire(), in_blocks());
        assert_eq!(StoredSpan::from_wire(zeros(0, 1)).unwrap().body, Body::Zeros);
        let inline = Bytes::from_static(b"abc");
        let span = pb::Span { size: 3, storage_class: 1, inline: inline.clone(), ..pb::Span::default() };
        assert_eq!(StoredSpan::from_wire(span).unwrap().body, Body::Inline(inline));
    }

    #[test]
    fn invalid_spans_are_rejected() {
        let with = |change: &dyn Fn(&mut pb::Span)| {
            let mut span = in_blocks();
            change(&mut span);
            StoredSpan::from_wire(span)
        };
        let blocks = |change: &dyn Fn(&mut pb::Blocks)| with(&|span| change(span.blocks.as_mut().unwrap()));
        assert!(with(&|span| span.size = 0).is_err());
        assert!(with(&|span| span.size = u32::MAX).is_err());
        assert!(with(&|span| span.offset = u64::MAX).is_err());
        assert!(with(&|span| span.storage_class = 256).is_err());
        assert!(with(&|span| span.storage_class = 1).is_err());
        assert!(with(&|span| span.blocks = None).is_err());
        assert!(with(&|span| span.inline = Bytes::from_static(b"x")).is_err());
        assert!(blocks(&|blocks| blocks.cell_size = u32::MAX).is_err());
        assert!(blocks(&|blocks| blocks.stripes = 3).is_err());
        assert!(blocks(&|blocks| blocks.blocks.truncate(2)).is_err());
        assert!(blocks(&|blocks| blocks.blocks[1].cell_crcs.clear()).is_err());
    }

    #[test]
    fn pages_must_be_contiguous() {
        let page = |spans: &[(u64, u32)], from, inside, size, last| {
            let spans = spans.iter().map(|&(offset, size)| zeros(offset, size)).collect();
            check_page(spans, from, inside, size, last)
        };
        assert!(page(&[(0, 10), (10, 5)], 0, false, 15, true).is_ok());
        assert!(page(&[(0, 10), (10, 5)], 7, true, 15, true).is_ok());
        assert!(page(&[(0, 10)], 0, false, 15, false).is_ok());
        assert!(page(&[], 0, false, 0, true).is_ok());
        assert!(page(&[(0, 10)], 0, false, 15, true).is_err());
        assert!(page(&[(0, 10), (9, 6)], 0, false, 15, true).is_err());
        assert!(page(&[(0, 10), (11, 4)], 0, false, 15, true).is_err());
        assert!(page(&[(0, 10), (10, 6)], 0, false, 15, false).is_err());
        assert!(page(&[(5, 10)], 0, false, 15, true).is_err());
        assert!(page(&[(0, 5)], 7, true, 5, true).is_err());
    }

    proptest! {
        /// CL-6: validation returns a result for any input, and never panics.
        #[test]
        fn hostile_spans_never_panic(
            offset in any::<u64>(), size in any::<u32>(), class in prop_oneof![0..4u32, any::<u32>()],
            data in prop_oneof![0..20u32, any::<u32>()], parity in prop_oneof![0..20u32, any::<u32>()],
            stripes in prop_oneof![0..300u32, any::<u32>()], cell_size in any::<u32>(),
            count in 0..40usize, crcs in 0..300usize,
        ) {
            let block = pb::Block { cell_crcs: vec![0; crcs], ..pb::Block::default() };
            let blocks = pb::Blocks { data, parity, stripes, cell_size, blocks: vec![block; count], copy: None, fit: 0};
            let span = pb::Span { offset, size, storage_class: class, blocks: Some(blocks), ..pb::Span::default() };
            let _ = check_page(vec![span], 0, true, size.into(), true);
        }
    }
}
