//! Continuing a copy to a file of this host. The CRCs of the spans tell which of them that file has.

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
use crate::contents::resolver::Chunk;
use crate::error::{ClientError, Result};

/// The part of a file that a local file already has, from the first byte on.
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
    /// The least that [`FileReader::beginning_in`] can find, in bytes: the first span.
    pub async fn beginning_bytes_min(&self) -> Result<u64> {
        self.span_end(0).await
    }

    /// Where the span with this byte ends. Pieces can have any length, so a file with pieces counts as cut in the usual way.
    async fn span_end(&self, offset: u64) -> Result<u64> {
        if self.resolver().has_pieces().await? {
            return Ok(self.size().min(offset.saturating_add(DEFAULT_SPAN_BYTES.into())));
        }
        Ok(offset + self.resolver().extents(offset..self.size(), 1).await?.first().map_or(0, Extent::length))
    }

    /// How much of this file `local` has, in whole spans. With `as_written` the caller vouches that `local` was written from front
    /// to back and has lost nothing since. Then only its last span is compared, and the others if that is wrong.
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

    /// The spans that end within `length` bytes, all together, and without the last one. With `compare`: up to the first that is not
    /// in that file.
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

    /// Cuts `output` after `beginning` and appends the rest of the file. At the end it compares the CRC of the whole file.
    /// `progress` is called with the number of bytes that `output` has.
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

    /// Appends the rest of the file after the bytes with `sum`. The thread that writes the bytes also computes their CRC, so that
    /// they are read from memory once.
    pub(super) async fn copy_after(
        &self,
        mut sum: Crc,
        output: File,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<u64> {
        let output = Arc::new(output);
        let mut stream = self.stream(sum.length).unsummed();
        while let Some(chunks) = stream.next_segment().await? {
            let bytes = chunks.into_iter().map(Chunk::into_bytes).collect::<Vec<_>>();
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

/// Makes `end` the end of the file and its position.
fn cut_at(file: &mut File, end: u64) -> std::io::Result<()> {
    // If a file was cut to nothing, ext4 writes all of it to the disk when it is closed, also if it was empty before.
    if file.metadata()?.len() != end {
        file.set_len(end)?;
    }
    file.seek(SeekFrom::Start(end)).map(drop)
}

/// Whether `local` has the bytes between two positions of the file. False also when they cannot be read.
async fn has_span(local: &Arc<File>, from: Crc, to: Crc) -> Result<bool> {
    let local = local.clone();
    let span = to.after(from);
    blocking(move || {
        local_file::crc_at(&local, from.length, span.length as u32).is_ok_and(|crc| crc == span.value)
    })
    .await
}
