//! Resumes a copy to a local file. The CRCs of the spans show which spans the local file already has.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::sync::Arc;

use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::Extent;
use eggs_proto::policy::DEFAULT_SPAN_BYTES;
use futures_util::future::BoxFuture;

use super::FileReader;
use crate::contents::local_file;
use crate::contents::local_file::blocking;
use crate::contents::resolver::ContentChunk;
use crate::error::{ClientError, Result};

/// The prefix of a file that a local file already contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Beginning {
    sum: Crc,
}

impl Beginning {
    pub fn bytes(&self) -> u64 {
        self.sum.length
    }
}

impl FileReader {
    /// Returns the length of the first span, which is the shortest prefix that [`FileReader::beginning_in`]
    /// can find.
    pub async fn beginning_bytes_min(&self) -> Result<u64> {
        self.span_end(0).await
    }

    /// Returns the end of the span that contains `offset`. Shared ranges (pieces) can have any length, so a
    /// file with them is treated as having spans of the default size.
    async fn span_end(&self, offset: u64) -> Result<u64> {
        if self.resolver().has_pieces().await? {
            return Ok(self.size().min(offset.saturating_add(DEFAULT_SPAN_BYTES.into())));
        }
        Ok(offset + self.resolver().extents(offset..self.size(), 1).await?.first().map_or(0, Extent::length))
    }

    /// Finds the prefix of this file that `local` contains, in whole spans. With `as_written`, the caller
    /// guarantees that `local` was written sequentially and has lost nothing since. In that case only the
    /// last span is compared, and the other spans only if the last span differs.
    pub fn beginning_in<'a>(&'a self, local: &'a File, as_written: bool) -> BoxFuture<'a, Result<Beginning>> {
        Box::pin(async move {
            let opened = local.try_clone().and_then(|local| Ok((local.metadata()?.len(), Arc::new(local))));
            let (length, local) = opened.map_err(|error| self.on_output(error))?;
            if as_written {
                let (sum, before_last) = self.whole_spans(length, None).await?;
                if has_span(&local, before_last, sum).await? {
                    return Ok(Beginning { sum });
                }
            }
            let (sum, _) = self.whole_spans(length, Some(&local)).await?;
            Ok(Beginning { sum })
        })
    }

    /// Returns the combined CRC of the spans that end within `length` bytes, both with and without the last
    /// of those spans. If the local file `compare` is given, stops at the first span whose bytes differ in
    /// that file.
    async fn whole_spans(&self, length: u64, compare: Option<&Arc<File>>) -> Result<(Crc, Crc)> {
        let mut sum = Crc::default();
        let mut before_last = Crc::default();
        while sum.length < length.min(self.size()) {
            let end = self.span_end(sum.length).await?;
            if end > length {
                break;
            }
            let next = self.resolver().sum(end).await?;
            if let Some(local) = compare
                && !has_span(local, sum, next).await?
            {
                break;
            }
            (before_last, sum) = (sum, next);
        }
        Ok((sum, before_last))
    }

    /// Truncates `output` after `beginning`, appends the rest of the file, and verifies the CRC of the whole
    /// file. `progress` is called with the number of bytes in `output`.
    pub fn copy_rest_to_file<'a>(
        &'a self,
        mut output: File,
        beginning: Beginning,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            cut_at(&mut output, beginning.bytes()).map_err(|error| self.on_output(error))?;
            self.copy_after(beginning.sum, output, progress).await
        })
    }

    /// Appends the rest of the file after the prefix whose CRC is `sum`. The thread that writes the bytes
    /// also computes their CRC, so that they are read from memory only once.
    pub(super) async fn copy_after(
        &self,
        mut sum: Crc,
        output: File,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<u64> {
        let output = Arc::new(output);
        let mut stream = self.stream(sum.length).unsummed();
        while let Some(chunks) = stream.next_segment().await? {
            let bytes = chunks.into_iter().map(ContentChunk::into_bytes).collect::<Vec<_>>();
            let output = output.clone();
            let wrote = blocking(move || local_file::write_all(&output, &bytes, sum)).await?;
            sum = wrote.map_err(|error| self.on_output(error))?;
            progress(sum.length);
        }
        self.open.check_crc(sum.value)?;
        Ok(sum.length)
    }

    pub(super) fn on_output(&self, error: std::io::Error) -> ClientError {
        ClientError::local(format_args!("output of {}", self.open.resolver.reading.what), error)
    }
}

/// Truncates the file to `end`, and seeks there.
fn cut_at(file: &mut File, end: u64) -> std::io::Result<()> {
    // Avoid a needless truncation. After a truncation to zero, ext4 flushes the whole file on close, even if
    // the file was already empty.
    if file.metadata()?.len() != end {
        file.set_len(end)?;
    }
    file.seek(SeekFrom::Start(end)).map(drop)
}

/// Returns whether `local` contains the file's bytes between two positions. Also returns false if the bytes
/// cannot be read.
async fn has_span(local: &Arc<File>, from: Crc, to: Crc) -> Result<bool> {
    let local = local.clone();
    let span = to.after(from);
    blocking(move || {
        local_file::crc_at(&local, from.length, span.length as u32).is_ok_and(|crc| crc == span.value)
    })
    .await
}
