//! Fan-out: a host that stores several blocks of a span receives the span's bytes once, and computes its blocks
//! from them (ADR 0095). Clients and block services share this module, so that they agree on the order of the
//! bytes.
//!
//! A long span is streamed in *rows*. A row has one piece of each data block, all at the same offset in their
//! blocks. One row is enough to compute the next piece of every block, so the host never buffers a whole stripe.

use std::ops::Range;

use bytes::Bytes;
use eggs_proto::pb;

use crate::code::{Code, CodeError};
use crate::encode::Encoded;
use crate::layout::{Layout, LayoutError};
use crate::write::WriteBlock;

/// Maximum size of one piece of a row. This constant is part of the wire format.
pub const PIECE_BYTES_MAX: usize = 256 << 10;

/// Returns whether sending the span takes fewer bytes than sending `blocks` of its blocks, apart from padding.
pub fn saves_bytes(layout: Layout, blocks: usize) -> bool {
    blocks > layout.data()
}

/// Returns the most memory that a host needs for the blocks of a span that it receives in one message.
pub fn expanded_bytes(layout: Layout) -> usize {
    layout.blocks() * layout.block_size() as usize
}

/// Returns the description from which a host computes `blocks` of `span`.
pub fn describe(span: &Encoded, blocks: &[WriteBlock]) -> pb::SpanFanout {
    let block = |block: &WriteBlock| pb::FanoutBlock {
        index: block.index as u32,
        block_service: block.service.0,
        block: block.block.0,
        crc: block.crc,
        certificate: block.certificate.clone(),
    };
    pb::SpanFanout {
        data: span.layout.data() as u32,
        parity: span.layout.parity() as u32,
        stripes: span.layout.stripes() as u32,
        cell_size: span.layout.cell_size() as u32,
        size: span.size,
        blocks: blocks.iter().map(block).collect(),
    }
}

/// Returns the bytes of `span` in the order in which they are streamed, without copying them.
pub fn streamed_pieces(span: &Encoded) -> Vec<Bytes> {
    let bytes = span.bytes();
    let ranges = rows(span.layout, bytes.len()).flat_map(|row| row.ranges);
    ranges.filter(|range| !range.is_empty()).map(|range| bytes.slice(range)).collect()
}

/// One piece of each data block.
#[derive(Debug)]
pub struct Row {
    /// The length of each piece, with its padding.
    piece_bytes: usize,
    /// The range of the span that each data block's piece holds. Padding is left out, so a range at the end of
    /// the span may be short or empty.
    pub ranges: Vec<Range<usize>>,
}

fn rows(layout: Layout, size: usize) -> impl Iterator<Item = Row> {
    let cell = layout.cell_size();
    let row = move |stripe: usize, offset: usize| {
        let piece_bytes = PIECE_BYTES_MAX.min(cell - offset);
        let range = |block: usize| {
            let start = stripe * layout.stripe_size() + block * cell + offset;
            start.min(size)..(start + piece_bytes).min(size)
        };
        Row { piece_bytes, ranges: (0..layout.data()).map(range).collect() }
    };
    let stripes = 0..layout.stripes();
    stripes.flat_map(move |stripe| (0..cell).step_by(PIECE_BYTES_MAX).map(move |offset| row(stripe, offset)))
}

/// The reason why a host cannot compute the requested blocks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FanoutError {
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error(transparent)]
    Code(#[from] CodeError),
    #[error("no block of the span is requested")]
    NoBlocks,
    #[error("block {0} is not in the span's layout, or is requested twice")]
    Index(u32),
    #[error("the span has {expected} bytes, but {sent} were sent")]
    Size { expected: usize, sent: usize },
}

/// Computes blocks from the bytes of a span. The caller must check each block against its CRC.
#[derive(Debug)]
pub struct Fanout {
    layout: Layout,
    size: usize,
    /// `None` if the span is mirrored or has no parity.
    code: Option<Code>,
}

impl Fanout {
    /// Checks a description that came from the network.
    pub fn new(described: &pb::SpanFanout) -> Result<Fanout, FanoutError> {
        let &pb::SpanFanout { data, parity, stripes, cell_size, size, ref blocks } = described;
        let layout = Layout::new(data, parity, stripes, cell_size, size)?;
        if blocks.is_empty() {
            return Err(FanoutError::NoBlocks);
        }
        for (position, block) in blocks.iter().enumerate() {
            let is_repeated = blocks[..position].iter().any(|earlier| earlier.index == block.index);
            if block.index as usize >= layout.blocks() || is_repeated {
                return Err(FanoutError::Index(block.index));
            }
        }
        let is_coded = !layout.is_mirrored() && parity > 0;
        let code = is_coded.then(|| Code::new(layout.data(), layout.parity())).transpose()?;
        Ok(Fanout { layout, size: size as usize, code })
    }

    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Returns the span's rows, in the order in which they are streamed.
    pub fn rows(&self) -> impl Iterator<Item = Row> + use<> {
        rows(self.layout, self.size)
    }

    /// Returns the piece that each block in `indexes` has in a row. `data` has the bytes of the row's ranges.
    /// Mirrors and unpadded data pieces share their memory with `data`.
    pub fn pieces(&self, row: &Row, data: Vec<Bytes>, indexes: &[usize]) -> Result<Vec<Bytes>, FanoutError> {
        let data: Vec<Bytes> = data.into_iter().map(|piece| padded(piece, row.piece_bytes)).collect();
        self.select(&data, indexes)
    }

    /// Returns the whole blocks with these indexes. `span` has the bytes of the span, in their order in the file.
    pub fn blocks(&self, span: &Bytes, indexes: &[usize]) -> Result<Vec<Bytes>, FanoutError> {
        if span.len() != self.size {
            return Err(FanoutError::Size { expected: self.size, sent: span.len() });
        }
        let data: Vec<Bytes> = (0..self.layout.data()).map(|index| self.data_block(span, index)).collect();
        self.select(&data, indexes)
    }

    fn data_block(&self, span: &Bytes, index: usize) -> Bytes {
        let block_bytes = self.layout.block_size() as usize;
        if self.layout.stripes() == 1 || self.layout.is_mirrored() {
            let start = span.len().min(index * block_bytes);
            let end = span.len().min(start + block_bytes);
            return padded(span.slice(start..end), block_bytes);
        }
        let mut block = Vec::with_capacity(block_bytes);
        for cell in span.chunks(self.layout.cell_size()).skip(index).step_by(self.layout.data()) {
            block.extend_from_slice(cell);
        }
        block.resize(block_bytes, 0);
        block.into()
    }

    /// Given the same range of every data block, returns that range of each block in `indexes`.
    fn select(&self, data: &[Bytes], indexes: &[usize]) -> Result<Vec<Bytes>, FanoutError> {
        let cells: Vec<&[u8]> = data.iter().map(|piece| &piece[..]).collect();
        let result = |&index: &usize| {
            let stored = if self.layout.is_mirrored() { data.first() } else { data.get(index) };
            if let Some(piece) = stored {
                return Ok(piece.clone());
            }
            let code = self.code.as_ref().ok_or(CodeError::Cells)?;
            Ok(code.parity_cell(&cells, index - data.len())?.into())
        };
        indexes.iter().map(result).collect()
    }
}

fn padded(piece: Bytes, length: usize) -> Bytes {
    if piece.len() == length {
        return piece;
    }
    let mut padded = Vec::with_capacity(length);
    padded.extend_from_slice(&piece);
    padded.resize(length, 0);
    padded.into()
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;

    use super::*;
    use crate::encode::encode;

    fn encoded(size: u32, layout: Layout) -> Encoded {
        let bytes = (0..size).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8);
        encode(BytesMut::from_iter(bytes), layout, &mut Vec::new()).unwrap()
    }

    fn described(span: &Encoded, indexes: &[usize]) -> pb::SpanFanout {
        let block = |&index: &usize| pb::FanoutBlock { index: index as u32, ..Default::default() };
        pb::SpanFanout { blocks: indexes.iter().map(block).collect(), ..describe(span, &[]) }
    }

    /// Checks that both forms of a span result in the blocks that the client's encoder makes.
    fn check_blocks(span: &Encoded, indexes: &[usize]) {
        let expected: Vec<Vec<u8>> = indexes.iter().map(|&index| span.slices(index).concat()).collect();
        let fanout = Fanout::new(&described(span, indexes)).unwrap();
        assert!(fanout.blocks(&span.bytes(), indexes).unwrap() == expected, "the whole span");

        let mut stream = Bytes::from(streamed_pieces(span).concat());
        assert_eq!(stream.len(), span.size as usize, "each byte is sent once, and no padding");
        let mut blocks = vec![Vec::new(); indexes.len()];
        for row in fanout.rows() {
            let data = row.ranges.iter().map(|range| stream.split_to(range.len())).collect();
            for (block, piece) in blocks.iter_mut().zip(fanout.pieces(&row, data, indexes).unwrap()) {
                block.extend_from_slice(&piece);
            }
        }
        assert!(blocks == expected, "the streamed span");
    }

    /// Released clients and block services must agree on this order.
    #[test]
    fn cells_longer_than_a_piece_are_streamed_in_several_rows() {
        const KIB: usize = 1 << 10;
        let size = 700 << 10;
        let layout = Layout::new(2, 1, 2, 300 << 10, size).unwrap();
        let in_kib = |range: Range<usize>| (range.start / KIB, range.end / KIB);
        let ranges: Vec<_> = rows(layout, size as usize).flat_map(|row| row.ranges).map(in_kib).collect();
        assert_eq!(ranges[..5], [(0, 256), (300, 556), (256, 300), (556, 600), (600, 700)]);
        assert_eq!(ranges[5..], [(700, 700); 3]);
        check_blocks(&encoded(size, layout), &[2, 0, 1]);
    }

    #[test]
    fn invalid_descriptions_are_rejected() {
        let span = encoded(10_000, Layout::choose(10_000, 2, 1, 4096).unwrap());
        let error = |indexes: &[usize]| Fanout::new(&described(&span, indexes)).unwrap_err();
        assert_eq!(error(&[]), FanoutError::NoBlocks);
        assert_eq!(error(&[0, 3]), FanoutError::Index(3));
        assert_eq!(error(&[1, 2, 1]), FanoutError::Index(1));
        let valid = described(&span, &[0, 1, 2]);
        for invalid in [
            pb::SpanFanout { data: 0, ..valid.clone() },
            pb::SpanFanout { parity: u32::MAX, ..valid.clone() },
            pb::SpanFanout { stripes: u32::MAX, cell_size: u32::MAX, ..valid.clone() },
            pb::SpanFanout { size: 1, ..valid.clone() },
            pb::SpanFanout { size: 20_000, ..valid.clone() },
        ] {
            assert!(matches!(Fanout::new(&invalid), Err(FanoutError::Layout(_))), "{invalid:?}");
        }
        let short = Fanout::new(&valid).unwrap().blocks(&span.bytes().slice(1..), &[0]);
        assert_eq!(short, Err(FanoutError::Size { expected: 10_000, sent: 9_999 }));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn host_computes_the_same_blocks_as_the_client(
            size in 1..100_000u32, data in 1..=6u32, parity in 0..=3u32, cell in 0..20_000u32, skipped in 0..9usize,
        ) {
            let layout = Layout::choose(size, data, parity, cell).unwrap();
            let indexes: Vec<usize> = (skipped % layout.blocks()..layout.blocks()).rev().collect();
            check_blocks(&encoded(size, layout), &indexes);
        }
    }
}
