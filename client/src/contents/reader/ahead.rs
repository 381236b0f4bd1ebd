//! Reads ahead for callers that read an open file piece by piece, in order.
//!
//! The first reads of a sequence fetch what they need. From the third on, a stream runs ahead of them, first
//! a little, then up to [`crate::Options::read_ahead`]. A read elsewhere ends it. Only one sequence per open
//! file is followed.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::Mutex;

use crate::contents::reader::Open;
use crate::contents::reader::stream::FileStream;
use crate::error::Result;

/// Longer reads gain nothing: they are parallel in themselves.
const READ_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct Ahead {
    /// A read that finds it locked fetches its bytes itself.
    sequence: Mutex<Sequence>,
}

#[derive(Debug, Default)]
struct Sequence {
    reads: eggs_client_core::ahead::Ahead,
    stream: Option<FileStream>,
    /// Of the stream, not yet given out.
    rest: Bytes,
}

impl Ahead {
    /// The bytes of a read that continues a sequence. `None` if the read must fetch them itself.
    pub async fn serve(&self, open: &Arc<Open>, offset: u64, length: usize) -> Option<Bytes> {
        let size = open.metadata.size;
        if length == 0 || length > READ_BYTES_MAX || offset >= size {
            return None;
        }
        let mut sequence = self.sequence.try_lock().ok()?;
        let end = size.min(offset + length as u64);
        let Some(window) = sequence.reads.read_in_order(offset..end) else {
            (sequence.stream, sequence.rest) = (None, Bytes::new());
            return None;
        };
        if sequence.stream.is_none() {
            // Of a twin: the open file must not keep itself alive.
            sequence.stream = Some(FileStream::carefully(Arc::new(open.twin()), offset, window));
        }
        // If this read is dropped, the bytes that it took from the stream are lost. So no read continues the
        // sequence until this one has ended.
        let reads = std::mem::take(&mut sequence.reads);
        let read = sequence.take((end - offset) as usize).await;
        if read.is_err() || end == size {
            (sequence.stream, sequence.rest) = (None, Bytes::new());
        }
        // What went wrong ahead may not concern this read: it finds out for itself.
        let bytes = read.ok()?;
        sequence.reads = reads;
        Some(bytes)
    }
}

impl Sequence {
    async fn take(&mut self, length: usize) -> Result<Bytes> {
        let mut whole = BytesMut::new();
        loop {
            let step = self.rest.len().min(length - whole.len());
            let piece = self.rest.split_to(step);
            if step == length {
                return Ok(piece);
            }
            whole.extend_from_slice(&piece);
            if whole.len() == length {
                return Ok(whole.freeze());
            }
            let next = match &mut self.stream {
                Some(stream) => stream.next().await?,
                None => None,
            };
            self.rest = next.ok_or_else(|| crate::ClientError::protocol("a file ended early"))?;
        }
    }
}
