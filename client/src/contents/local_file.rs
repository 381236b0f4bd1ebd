//! Reads and writes local files, using holes for long runs of zeros.

use std::fs::File;
use std::io::{IoSlice, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;

use bytes::{Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::encode::is_zero;

use crate::error::{ClientError, Result};

/// Number of bytes per read from a local file.
const READ_BYTES: usize = 1 << 20;
/// Length of a run of zeros that becomes a hole when it is written at the end of a file.
const HOLE_BYTES: usize = 64 << 10;
/// Number of `HOLE_BYTES` parts that are checksummed and then written together, few enough to stay in the CPU
/// cache.
const PARTS_AT_ONCE: usize = (512 << 10) / HOLE_BYTES;

/// The result of [`read_span`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SpanContent {
    Bytes,
    /// The whole span was a hole, and was skipped.
    Hole,
}

/// Reads into `span` until it has `size` bytes or the file ends. The first `filled` bytes are kept, and the
/// rest of the buffer is overwritten.
pub(crate) fn read_span(
    file: &mut File,
    span: &mut BytesMut,
    mut filled: usize,
    size: usize,
) -> std::io::Result<SpanContent> {
    if filled == 0 && skip_hole(file, size)? {
        return Ok(SpanContent::Hole);
    }
    while filled < size {
        let to = size.min(filled + READ_BYTES);
        if span.len() < to {
            span.resize(to, 0);
        }
        match file.read(&mut span[filled..to]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    span.truncate(filled);
    Ok(SpanContent::Bytes)
}

/// Skips the next `size` bytes if they are all a hole, and returns whether it did. Holes may be a thousand
/// times larger than the file's data, so they are not read.
fn skip_hole(file: &mut File, size: usize) -> std::io::Result<bool> {
    let found = file.metadata()?;
    if !found.is_file() {
        return Ok(false);
    }
    let at = file.stream_position()?;
    let length = found.len();
    let end = at + size as u64;
    if end >= length {
        return Ok(false);
    }
    let data = match rustix::fs::seek(&*file, rustix::fs::SeekFrom::Data(at)) {
        Ok(data) => data,
        // There is no more data before the end of the file.
        Err(rustix::io::Errno::NXIO) => length,
        // The file system does not report holes.
        Err(_) => at,
    };
    let skipped = data >= end;
    file.seek(SeekFrom::Start(if skipped { end } else { at }))?;
    Ok(skipped)
}

/// Computes the CRC of a part of a file.
///
/// # Errors
/// Fails if the file is too short, or cannot be read.
pub(crate) fn crc_at(file: &File, offset: u64, length: u32) -> std::io::Result<u32> {
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; READ_BYTES];
    let end = offset + u64::from(length);
    for at in (offset..end).step_by(READ_BYTES) {
        let buffer = &mut buffer[..READ_BYTES.min((end - at) as usize)];
        file.read_exact_at(buffer, at)?;
        crc.update(buffer);
    }
    Ok(crc.finalize())
}

/// Writes `pieces` at the file's position. Zeros past the end of the file become holes. `sum` is the CRC of
/// the preceding bytes, and the result is the CRC including the new bytes.
pub(crate) fn write_all(file: &File, pieces: &[Bytes], mut sum: Crc) -> std::io::Result<Crc> {
    let parts: Vec<&[u8]> = pieces.iter().flat_map(|piece| piece.chunks(HOLE_BYTES)).collect();
    let is_hole = |part: &[u8]| part.len() == HOLE_BYTES && is_zero(part);
    for run in parts.chunk_by(|a, b| is_hole(a) == is_hole(b)) {
        let bytes: usize = run.iter().map(|part| part.len()).sum();
        if is_hole(run[0]) && leave_hole(file, bytes as u64)? {
            sum = sum.then(Crc::of_zeros(bytes as u64));
            continue;
        }
        for parts in run.chunks(PARTS_AT_ONCE) {
            sum = sum.then(sum_of(parts));
            write_parts(file, parts)?;
        }
    }
    Ok(sum)
}

fn sum_of(parts: &[&[u8]]) -> Crc {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    Crc::new(crc.finalize(), parts.iter().map(|part| part.len() as u64).sum())
}

/// Extends the file with a hole. Returns false if the position is not at the end of a regular file.
fn leave_hole(mut file: &File, bytes: u64) -> std::io::Result<bool> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || file.stream_position()? != metadata.len() {
        return Ok(false);
    }
    // Extend the file rather than only seeking, so that writes in append mode also land after the hole.
    file.set_len(metadata.len() + bytes)?;
    file.seek(SeekFrom::Start(metadata.len() + bytes))?;
    Ok(true)
}

/// Writes the parts with vectored I/O. There must be no more parts than Linux accepts in one call.
fn write_parts(mut file: &File, parts: &[&[u8]]) -> std::io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut slices = &mut slices[..];
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(std::io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| ClientError::local("background task", std::io::Error::other(error.to_string())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn zeros_become_holes_only_at_end_of_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let open =
            || File::options().read(true).write(true).create(true).truncate(false).open(&path).unwrap();
        let data = Bytes::from(vec![7; 100_000]);
        let zeros = Bytes::from(vec![0; 8 << 20]);
        let whole = [data.clone(), zeros.clone(), data, zeros];
        let sum = write_all(&open(), &whole, Crc::default()).unwrap();
        assert_eq!(sum, Crc::of(&whole.concat()));
        let stored = std::fs::metadata(&path).unwrap();
        assert_eq!(stored.len(), 2 * (100_000 + (8 << 20)));
        assert!(stored.blocks() * 512 < 1 << 20, "{} blocks", stored.blocks());
        let mut read = Vec::new();
        open().read_to_end(&mut read).unwrap();
        assert!(read == whole.concat());
        // Overwrite existing data with zeros.
        let over = write_all(&open(), &[Bytes::from(vec![0; 100_000])], sum).unwrap();
        assert_eq!(over, sum.then(Crc::of_zeros(100_000)));
        assert!(std::fs::read(&path).unwrap()[..100_000].iter().all(|&byte| byte == 0));
        // Write in append mode.
        let appending = File::options().append(true).open(&path).unwrap();
        let more = [Bytes::from(vec![0; 1 << 20]), Bytes::from_static(b"end")];
        write_all(&appending, &more, Crc::default()).unwrap();
        let read = std::fs::read(&path).unwrap();
        assert!(read.len() == whole.concat().len() + (1 << 20) + 3 && read.ends_with(b"\0end"));
    }

    #[test]
    fn read_span_overwrites_old_buffer_contents() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let contents: Vec<u8> = (0..(2 * READ_BYTES + 5) as u32).map(|n| (n >> 7) as u8 | 1).collect();
        std::fs::write(&path, &contents).unwrap();
        let mut file = File::open(&path).unwrap();
        let size = READ_BYTES + 3;
        // Read into a used buffer, a short buffer, and a buffer whose first bytes are already filled.
        let mut span = BytesMut::from(&vec![0xaa; size + 100][..]);
        assert_eq!(read_span(&mut file, &mut span, 0, size).unwrap(), SpanContent::Bytes);
        assert!(span[..] == contents[..size]);
        let mut span = BytesMut::from(&b"abc"[..]);
        assert_eq!(read_span(&mut file, &mut span, 3, size).unwrap(), SpanContent::Bytes);
        assert!(span[..3] == b"abc"[..] && span[3..] == contents[size..2 * size - 3]);
        assert_eq!(read_span(&mut file, &mut span, 0, size).unwrap(), SpanContent::Bytes);
        assert!(span[..] == contents[2 * size - 3..], "the end: {} bytes", span.len());
        // A hole longer than a span is skipped, and its end is read.
        File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
        File::options().write(true).open(&path).unwrap().set_len(5 * size as u64).unwrap();
        file.seek(SeekFrom::Start(0)).unwrap();
        let found: Vec<SpanContent> =
            (0..5).map(|_| read_span(&mut file, &mut span, 0, size).unwrap()).collect();
        assert!(found[4] == SpanContent::Bytes && span[..] == vec![0u8; size][..], "{found:?}");
    }
}
