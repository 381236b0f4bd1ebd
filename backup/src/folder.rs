//! The temporary folder in which a restore or a drill works, and the record files that it contains.
//!
//! The record files are neither synced nor checksummed, because no later run reads them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use eggs_daemon::directory::free_and_capacity;
use eggs_proto::Message;

use crate::error::{Error, Result, about};

/// A temporary folder that is removed with all its contents when the last reference to it is dropped. A
/// worker thread may hold that reference after the caller's future was dropped.
#[derive(Debug)]
pub(crate) struct WorkFolder {
    path: PathBuf,
}

impl WorkFolder {
    /// Creates the folder, which must not exist yet. Only the current user may access it, because it will
    /// contain file names and the contents of small files.
    pub fn create(path: PathBuf) -> Result<Arc<WorkFolder>> {
        DirBuilder::new().mode(0o700).create(&path).map_err(about(&path))?;
        Ok(Arc::new(WorkFolder { path }))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fails if the folder's file system has fewer than `needed` bytes free.
    pub fn check_free_space(&self, needed: u64) -> Result {
        let (free, _) = free_and_capacity(&self.path).map_err(about(&self.path))?;
        if free >= needed {
            return Ok(());
        }
        let path = self.path.parent().unwrap_or(&self.path).to_owned();
        Err(Error::NoRoom { path, needed, free })
    }
}

impl Drop for WorkFolder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "a temporary directory cannot be removed");
        }
    }
}

/// Writes records to a file. A record consists of a fixed count of numbers, which the reader must know,
/// followed by a byte string.
#[derive(Debug)]
pub(crate) struct RecordWriter {
    path: PathBuf,
    file: BufWriter<File>,
}

impl RecordWriter {
    pub fn create(path: PathBuf) -> Result<RecordWriter> {
        let file = BufWriter::new(File::create(&path).map_err(about(&path))?);
        Ok(RecordWriter { path, file })
    }

    pub fn push(&mut self, numbers: &[u64], bytes: &[u8]) -> Result {
        for number in numbers.iter().chain([&(bytes.len() as u64)]) {
            self.file.write_all(&number.to_le_bytes()).map_err(about(&self.path))?;
        }
        self.file.write_all(bytes).map_err(about(&self.path))
    }

    pub fn finish(mut self) -> Result {
        self.file.flush().map_err(about(&self.path))
    }
}

/// Reads a file written by a [`RecordWriter`], keeping only one record in memory at a time.
#[derive(Debug)]
pub(crate) struct RecordReader {
    path: PathBuf,
    file: BufReader<File>,
}

impl RecordReader {
    pub fn open(path: PathBuf) -> Result<RecordReader> {
        let file = BufReader::new(File::open(&path).map_err(about(&path))?);
        Ok(RecordReader { path, file })
    }

    /// Returns the next record, or `None` after the last record.
    pub fn read<const N: usize>(&mut self) -> Result<Option<([u64; N], Bytes)>> {
        read_record(&mut self.file).map_err(about(&self.path))
    }

    /// Decodes the bytes of a record.
    pub fn decode<M: Message>(&self, bytes: Bytes) -> Result<M> {
        M::decode(bytes).map_err(io::Error::other).map_err(about(&self.path))
    }

    /// Removes the file.
    pub fn remove(self) -> Result {
        fs::remove_file(&self.path).map_err(about(&self.path))
    }
}

fn read_record<const N: usize>(file: &mut BufReader<File>) -> io::Result<Option<([u64; N], Bytes)>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = read_number(file)?;
    }
    let length = read_number(file)?;
    let mut bytes = Vec::new();
    if file.by_ref().take(length).read_to_end(&mut bytes)? as u64 != length {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(Some((numbers, bytes.into())))
}

fn read_number(file: &mut BufReader<File>) -> io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
