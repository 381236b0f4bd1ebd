//! Resuming a file whose writer was dropped, or whose process has ended (CL-15).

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
    /// Starts the file on the cluster now and makes it resumable. If this writer is dropped or its process is
    /// killed, the cluster keeps the written data for an hour, and [`Directory::resume`] continues the file.
    /// A resumable file shares no data with other files.
    pub fn leave(&mut self) -> BoxFuture<'_, Result<Unfinished>> {
        Box::pin(async move {
            self.stay_plain()?;
            self.eden.leave().await
        })
    }

    /// Writes a full copy of the contents of another file in the cluster. `progress` receives the number of
    /// bytes written so far.
    pub async fn write_copy(
        &mut self,
        source: &FileReader,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        self.admit(self.written() + source.size()).await.inspect_err(|_| self.failed = true)?;
        self.append(source.stream(0), progress).await
    }

    /// Copies the rest of another file in the cluster, starting at offset [`FileWriter::written`]. `progress`
    /// receives the number of bytes written so far.
    ///
    /// # Errors
    /// `Changed`: the bytes already written are not the beginning of `source`. After an error the file cannot
    /// be finished.
    pub async fn write_copy_rest(
        &mut self,
        source: &FileReader,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        self.stay_plain()?;
        self.admit(source.size()).await.inspect_err(|_| self.failed = true)?;
        let before = self.written();
        self.append(source.stream(before), progress).await?;
        // A stream that starts at offset 0 verifies the CRC itself.
        if before > 0 && source.metadata().crc != Some(self.own_sum().value) {
            self.failed = true;
            return Err(changed(&self.what));
        }
        Ok(())
    }

    /// Appends a whole stream. `progress` is called after each of its segments. After an error the file
    /// cannot be finished.
    pub(crate) async fn append(
        &mut self,
        mut stream: FileStream,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        // A long hole may be split across segments, so merge adjacent holes.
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

    /// Rewrites the blocks of the span that was in progress. `span` holds the source's current bytes for that
    /// span.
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
    /// Resumes an unfinished file that was left in this directory ([`FileWriter::leave`]). The file also
    /// stays resumable when the new writer is dropped. The caller continues writing at offset
    /// [`FileWriter::written`].
    ///
    /// `source` must have the contents of the file, because the span that was in progress is read from it
    /// again. Its seek position is preserved. The file keeps the attributes it was begun with.
    ///
    /// # Errors
    /// `Expired`: the cluster has discarded the file. `Changed`: `source` differs from the span that was in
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
            // Preserve the position, because the caller writes `source` from its beginning if the file cannot
            // be resumed.
            let before = source.stream_position()?;
            source.seek(SeekFrom::Start(at))?;
            // Holes in the source leave the buffer's zeros in place.
            read_span(&mut source, &mut span, 0, size)?;
            source.seek(SeekFrom::Start(before)).map(|_| span)
        };
        let span = blocking(read).await?.map_err(&on_source)?;
        writer.write_again(span, &in_progress).await?;
        Ok(writer)
    }

    /// Like [`Directory::resume`], for a copy of another file in the cluster. [`FileWriter::write_copy_rest`]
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
    /// Discards an unfinished file, so that its space is freed immediately.
    pub async fn abandon(&self, unfinished: Unfinished) {
        let Unfinished { file, cookie } = unfinished;
        self.shared.abandon((file.shard(), vec![(file, cookie)])).await;
    }
}
