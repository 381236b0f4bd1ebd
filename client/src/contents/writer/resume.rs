//! Continuing a file whose writer was dropped, or whose process has ended (CL-15).

use std::fs::File;
use std::io::{Seek as _, SeekFrom};

use bytes::BytesMut;
use futures_util::future::BoxFuture;

use super::FileWriter;
use crate::contents::eden::{InProgress, PreparedSpan, SpareBuffers, changed};
use crate::contents::local_file::{blocking, read_span};
use crate::contents::reader::stream::FileStream;
use crate::contents::resolver::ContentChunk;
use crate::error::{ClientError, Result};
use crate::types::{CreateOptions, Unfinished};
use crate::{Client, Directory, FileReader};

impl FileWriter {
    /// Begins the file on the cluster now. When this writer is dropped, or its process is killed, the cluster
    /// keeps what was written for an hour, and [`Directory::resume`] continues it. Such a file borrows
    /// nothing.
    pub fn leave(&mut self) -> BoxFuture<'_, Result<Unfinished>> {
        Box::pin(async move {
            self.stay_plain()?;
            self.eden.leave().await
        })
    }

    /// Stores the contents of another file of the cluster again. `progress` gets the bytes taken in so far.
    pub async fn write_copy(
        &mut self,
        source: &FileReader,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        self.admit(self.written() + source.size()).await.inspect_err(|_| self.failed = true)?;
        self.append(source.stream(0), progress).await
    }

    /// Copies what another file of the cluster has from [`FileWriter::written`] on. `progress` gets the bytes
    /// taken in so far.
    ///
    /// # Errors
    /// `Changed`: the bytes before are not the beginning of `source`. After an error the file cannot be
    /// finished.
    pub async fn write_copy_rest(
        &mut self,
        source: &FileReader,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        self.stay_plain()?;
        self.admit(source.size()).await.inspect_err(|_| self.failed = true)?;
        let before = self.written();
        self.append(source.stream(before), progress).await?;
        // A stream from the beginning has compared the CRC itself.
        if before > 0 && source.metadata().crc != Some(self.own_sum().value) {
            self.failed = true;
            return Err(changed(&self.what));
        }
        Ok(())
    }

    /// Takes in all of a stream. `progress` is called after each of its segments. After an error the file
    /// cannot be finished.
    pub(crate) async fn append(
        &mut self,
        mut stream: FileStream,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        // Segments cut long holes.
        let mut hole = 0;
        while let Some(chunks) = stream.next_segment().await.inspect_err(|_| self.failed = true)? {
            for chunk in chunks {
                match chunk {
                    ContentChunk::Hole(length) => hole += length,
                    ContentChunk::Bytes(bytes, _) => {
                        self.write_zeros(std::mem::take(&mut hole)).await?;
                        self.write(&bytes).await?;
                    }
                }
            }
            progress(self.written() + hole);
        }
        self.write_zeros(hole).await
    }

    /// Writes the blocks of the span in progress again. `span` is what the source has there now.
    async fn write_again(&mut self, span: BytesMut, in_progress: &InProgress) -> Result<()> {
        if span.len() as u64 != in_progress.sum.length {
            return Err(changed(&self.what));
        }
        let storage = in_progress.storage;
        let prepared =
            blocking(move || PreparedSpan::blocks(span, storage, &mut SpareBuffers::default())).await??;
        self.eden.write_again(prepared, in_progress)
    }
}

/// # Unfinished files
impl Directory {
    /// Continues a file that was left in this directory ([`FileWriter::leave`]). The new writer leaves it,
    /// too, when it is dropped. The caller writes what comes after [`FileWriter::written`].
    ///
    /// `source` has the contents of the file: the span that was in progress is read from it again. Its
    /// position stays. The file keeps the attributes it was begun with.
    ///
    /// # Errors
    /// `Expired`: the cluster has given the file up. `Changed`: `source` differs from the span that was in
    /// progress.
    pub async fn resume(
        &self,
        name: impl AsRef<[u8]>,
        unfinished: Unfinished,
        source: &File,
        options: &CreateOptions,
    ) -> Result<FileWriter> {
        let mut writer = FileWriter::new(self, name.as_ref(), options)?;
        writer.stay_plain()?;
        let Some(in_progress) = writer.eden.resume(unfinished).await? else { return Ok(writer) };
        let on_source = {
            let what = writer.what.clone();
            move |error: std::io::Error| ClientError::local(format_args!("input of {what}"), error)
        };
        let mut source = source.try_clone().map_err(&on_source)?;
        let at = writer.eden.size();
        let size = in_progress.sum.length as usize;
        let read = move || {
            let mut span = BytesMut::zeroed(size);
            // If the file cannot be continued, the caller writes `source` from its beginning.
            let before = source.stream_position()?;
            source.seek(SeekFrom::Start(at))?;
            // A hole leaves its zeros.
            read_span(&mut source, &mut span, 0, size)?;
            source.seek(SeekFrom::Start(before)).map(|_| span)
        };
        let span = blocking(read).await?.map_err(&on_source)?;
        writer.write_again(span, &in_progress).await?;
        Ok(writer)
    }

    /// As [`Directory::resume`], for a copy of another file of the cluster. [`FileWriter::write_copy_rest`]
    /// writes the rest.
    pub async fn resume_copy(
        &self,
        name: impl AsRef<[u8]>,
        unfinished: Unfinished,
        source: &FileReader,
        options: &CreateOptions,
    ) -> Result<FileWriter> {
        let mut writer = FileWriter::new(self, name.as_ref(), options)?;
        writer.stay_plain()?;
        let Some(in_progress) = writer.eden.resume(unfinished).await? else { return Ok(writer) };
        let span = source.read_part(writer.eden.size(), in_progress.sum.length as usize).await?;
        writer.write_again(span.into(), &in_progress).await?;
        Ok(writer)
    }
}

/// # Unfinished files
impl Client {
    /// Gives up a file that was left, so that its space is free at once.
    pub async fn abandon(&self, unfinished: Unfinished) {
        let Unfinished { file, cookie } = unfinished;
        self.shared.abandon((file.shard(), vec![(file, cookie)])).await;
    }
}
