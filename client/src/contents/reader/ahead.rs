//! Read-ahead for callers that read an open file sequentially.
//!
//! The first reads of a sequence fetch only what they need. From the third read on, a stream prefetches, with
//! a window that starts small and grows to [`crate::Options::read_ahead`]. A read at another offset ends the
//! sequence. Only one sequence is tracked per open file.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::Mutex;

use crate::contents::reader::ReaderState;
use crate::contents::reader::stream::FileStream;
use crate::error::Result;

/// Maximum length of a read that uses read-ahead. Longer reads gain nothing, because they are already
/// parallel.
const READ_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct FileReadAhead {
    /// The current sequence of reads. A read that finds it locked bypasses read-ahead.
    sequence: Mutex<ReadSequence>,
}

#[derive(Debug, Default)]
struct ReadSequence {
    reads: eggs_client_core::ahead::Ahead,
    stream: Option<FileStream>,
    /// Bytes received from the stream but not yet returned to a caller.
    rest: Bytes,
}

impl FileReadAhead {
    /// Serves a read that continues a sequence. Returns `None` if the caller must fetch the bytes itself.
    pub async fn serve(&self, open: &Arc<ReaderState>, offset: u64, length: usize) -> Option<Bytes> {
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
            // Stream from a second handle, because a stream that referred to the open file that owns it would
            // form a reference cycle.
            sequence.stream = Some(FileStream::with_initial_window(Arc::new(open.twin()), offset, window));
        }
        // If this read is dropped, the bytes that it took from the stream are lost. Reset the sequence, and
        // only restore it once this read has finished.
        let reads = std::mem::take(&mut sequence.reads);
        let read = sequence.take((end - offset) as usize).await;
        if read.is_err() || end == size {
            (sequence.stream, sequence.rest) = (None, Bytes::new());
        }
        // A read-ahead failure may not affect this read, so let the caller fetch the bytes itself.
        let bytes = read.ok()?;
        sequence.reads = reads;
        Some(bytes)
    }
}

impl ReadSequence {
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
