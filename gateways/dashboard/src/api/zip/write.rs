//! Streams a zip at the rate that the browser reads it. The data is not compressed, since this runs in the
//! registry's process.
//!
//! A failure cuts the response off before the zip's table of contents, so no program mistakes a partial zip
//! for a complete one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::{ClientError, View};
use eggs_transfer::download::{self, Chunks};
use eggs_transfer::{Error, HttpTransferBudget, Result};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use rawzip::path::EntryPath;
use rawzip::time::UtcDateTime;
use rawzip::{CompressionMethod, DataDescriptorOutput, ZipArchiveWriter};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{Zip, ZipMember};

/// Number of small files that are read concurrently. If they were read sequentially, each would wait for its
/// own round trips.
const CONCURRENT_SMALL_FILES: usize = 32;
const SMALL_FILE_BYTES: u64 = 128 << 10;
/// Minimum chunk size. Smaller pieces are buffered until more data follows.
const CHUNK_BYTES_MIN: usize = 256 << 10;
/// A download that is stalled for this long is aborted, to free its memory.
const STALL_MAX: Duration = Duration::from_secs(5 * 60);
/// Offsets in the zip headers (APPNOTE 4.3.7 and 4.3.12). Three length fields give the size of the variable
/// data after each record in the table of contents.
const LOCAL_FLAGS_AT: usize = 6;
const TABLE_FLAGS_AT: usize = 8;
const TABLE_LENGTHS: std::ops::Range<usize> = 28..34;
const TABLE_RECORD_BYTES: usize = 46;
/// The kinds of entries, as in `st_mode`.
const DIRECTORY: u32 = 0o040_000;
const FILE: u32 = 0o100_000;
const SYMLINK: u32 = 0o120_000;

/// A buffer for bytes that have been written but not yet sent to the browser.
#[derive(Clone)]
struct Outbox {
    bytes: Arc<Mutex<Vec<u8>>>,
    browser: mpsc::Sender<Bytes>,
}

impl io::Write for Outbox {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Outbox {
    /// If at least `bytes_min` bytes are buffered, sends them and waits until the browser accepts them.
    async fn send(&self, bytes_min: usize) -> Result<()> {
        if self.bytes.lock().len() < bytes_min {
            return Ok(());
        }
        let chunk = Bytes::from(std::mem::take(&mut *self.bytes.lock()));
        timeout(STALL_MAX, self.browser.send(chunk)).await.map_err(failed)?.map_err(failed)
    }
}

fn failed(why: impl std::fmt::Display) -> Error {
    ClientError::Invalid(format!("the zip was interrupted: {why}")).into()
}

/// Returns the zip as a stream. The writer runs in its own task, so that a paused download does not leave a
/// read waiting in the queue of the shared memory budget.
pub(super) fn chunks(zip: Zip) -> Chunks {
    let (browser, chunks) = mpsc::channel(1);
    let writing = AbortOnDropHandle::new(tokio::spawn(write(zip, Outbox { bytes: Arc::default(), browser })));
    let all = stream::try_unfold((chunks, writing), |(mut chunks, writing)| async move {
        match chunks.recv().await {
            Some(chunk) => Ok(Some((chunk, (chunks, writing)))),
            None => writing.await.map_err(failed)?.map(|()| None),
        }
    });
    all.boxed()
}

async fn write(zip: Zip, outbox: Outbox) -> Result<()> {
    let mut writer = ZipArchiveWriter::new(outbox.clone());
    for members in zip.members.chunks(CONCURRENT_SMALL_FILES) {
        let reads =
            members.iter().map(|member| contents(&zip.view, &zip.downloads, member)).collect::<Vec<_>>();
        for (member, contents) in members.iter().zip(try_join_all(reads).await?) {
            add(&mut writer, &outbox, member, contents).await?;
            outbox.send(CHUNK_BYTES_MIN).await?;
        }
    }
    let table_at = outbox.bytes.lock().len();
    writer.finish().map_err(failed)?;
    mark_table(&mut outbox.bytes.lock()[table_at..], &zip.members);
    outbox.send(0).await
}

/// Returns the contents of a zip entry as a stream. A small file is read immediately, while a large one is
/// only opened.
async fn contents(view: &View, downloads: &HttpTransferBudget, member: &ZipMember) -> Result<Chunks> {
    if member.size == 0 || member.inode.is_directory() {
        return Ok(stream::empty().boxed());
    }
    if member.kind() == SYMLINK {
        let target = view.client().read_link_inode(member.inode).await?;
        return Ok(stream::iter([Ok(target)]).boxed());
    }
    let file = view.open_inode(member.inode).await?;
    let size = file.size();
    let chunks = download::on_demand(downloads.clone(), file, 0..size);
    if size <= SMALL_FILE_BYTES { download::begin(chunks).await } else { Ok(chunks) }
}

async fn add(
    writer: &mut ZipArchiveWriter<Outbox>,
    outbox: &Outbox,
    member: &ZipMember,
    mut contents: Chunks,
) -> Result<()> {
    let mode = member.kind() | member.mode & 0o777;
    let modified = UtcDateTime::from_unix(member.mtime.0.cast_signed().max(0) / 1_000_000_000);
    let header_at = outbox.bytes.lock().len();
    if member.kind() == DIRECTORY {
        let path = [&member.path[..], b"/"].concat();
        let directory =
            writer.new_dir(EntryPath::verbatim(&path[..])).unix_permissions(mode).last_modified(modified);
        directory.create().map_err(failed)?;
        mark_utf8(&mut outbox.bytes.lock()[header_at..], LOCAL_FLAGS_AT, &path);
        return Ok(());
    }
    let file =
        writer.new_file(EntryPath::verbatim(&member.path[..])).unix_permissions(mode).last_modified(modified);
    let (mut file, _) = file.compression_method(CompressionMethod::DEFLATE).start().map_err(failed)?;
    mark_utf8(&mut outbox.bytes.lock()[header_at..], LOCAL_FLAGS_AT, &member.path);
    let mut size = 0;
    let mut crc = crc32fast::Hasher::new();
    while let Some(bytes) = contents.try_next().await? {
        crc.update(&bytes);
        size += bytes.len() as u64;
        bytes.chunks(u16::MAX.into()).try_for_each(|block| write_block(&mut file, block)).map_err(failed)?;
        drop(bytes);
        outbox.send(CHUNK_BYTES_MIN).await?;
    }
    write_block(&mut file, &[]).map_err(failed)?;
    let written = DataDescriptorOutput::new(crc.finalize(), size);
    file.finish(written).map(drop).map_err(failed)
}

impl ZipMember {
    fn kind(&self) -> u32 {
        match crate::api::kind_of(self.inode) {
            "directory" => DIRECTORY,
            "symlink" => SYMLINK,
            _ => FILE,
        }
    }
}

/// Escapes backslashes and a drive letter's colon in a path. On Windows, they could place a file outside the
/// folder in which the zip is unpacked.
pub(super) fn safe_path(path: &[u8]) -> Vec<u8> {
    let mut safe = Vec::with_capacity(path.len());
    for (index, &byte) in path.iter().enumerate() {
        match (index, byte) {
            (_, b'\\') => safe.extend(b"%5C"),
            (1, b':') => safe.extend(b"%3A"),
            _ => safe.push(byte),
        }
    }
    safe
}

/// Writes an uncompressed deflate block (RFC 1951, 3.2.4). An empty block is marked as the last. A program
/// that reads the zip as a stream needs these blocks to find the end of a file.
fn write_block(file: &mut impl io::Write, block: &[u8]) -> io::Result<()> {
    let length = block.len() as u16;
    file.write_all(&[u8::from(block.is_empty())])?;
    file.write_all(&length.to_le_bytes())?;
    file.write_all(&(!length).to_le_bytes())?;
    file.write_all(block)
}

/// Sets the UTF-8 flag (bit 11) in a zip header. `rawzip` sets the flag only for paths that it normalises,
/// and normalising would drop everything before a colon.
fn mark_utf8(header: &mut [u8], flags_at: usize, path: &[u8]) {
    if let Some(high) = header.get_mut(flags_at + 1).filter(|_| str::from_utf8(path).is_ok()) {
        *high |= 0x08;
    }
}

/// Sets the UTF-8 flag in each record of the table of contents.
fn mark_table(mut table: &mut [u8], members: &[ZipMember]) {
    for member in members {
        mark_utf8(table, TABLE_FLAGS_AT, &member.path);
        let (lengths, _) = table.get(TABLE_LENGTHS).unwrap_or_default().as_chunks();
        let rest: usize = lengths.iter().map(|&length| usize::from(u16::from_le_bytes(length))).sum();
        table = table.get_mut(TABLE_RECORD_BYTES + rest..).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeId, Time};

    use super::*;

    #[tokio::test]
    async fn zip64_supports_more_than_65535_entries() {
        const ENTRIES: u64 = 66_000;
        let outbox = Outbox { bytes: Arc::default(), browser: mpsc::channel(1).0 };
        let mut writer = ZipArchiveWriter::new(outbox.clone());
        for number in 0..ENTRIES {
            let path = number.to_string().into_bytes();
            let member = ZipMember { path, inode: InodeId::ROOT, size: 0, mode: 0o755, mtime: Time::ZERO };
            add(&mut writer, &outbox, &member, stream::empty().boxed()).await.unwrap();
        }
        writer.finish().unwrap();
        let bytes = outbox.bytes.lock().clone();
        assert_eq!(rawzip::ZipArchive::from_slice(&bytes[..]).unwrap().entries_hint(), ENTRIES);
    }
}
