//! Reads and writes runs. A run is a sequence of records that is split into files. Each record is prefixed
//! with its length as a little-endian u32.

use bytes::{Buf as _, BytesMut};
use eggs_proto::{Message as _, pb};

use crate::error::BackupError;
use crate::files::BackupFileName;
use crate::place::{BackupStorage, read_file, write_file};

/// Writes a run of records. Buffers at most one file and one record in memory.
#[derive(Debug)]
pub(crate) struct RunWriter {
    run: pb::BackupRun,
    file_bytes: usize,
    buffer: Vec<u8>,
}

impl RunWriter {
    pub(crate) fn new(number: u64, id: u64, file_bytes: usize) -> RunWriter {
        RunWriter { run: pb::BackupRun { number, id, files: 0, bytes: 0 }, file_bytes, buffer: Vec::new() }
    }

    /// Makes the output start with `buffer`, which holds encoded records carried over from another record
    /// sequence (run).
    pub(crate) fn with_tail(self, buffer: Vec<u8>) -> RunWriter {
        RunWriter { buffer, ..self }
    }

    /// Returns all records written so far, if they total less than `bytes_max` and none of them has been
    /// flushed to a file yet.
    pub(crate) fn tail(&self, bytes_max: usize) -> Option<Vec<u8>> {
        (self.run.files == 0 && self.buffer.len() < bytes_max).then(|| self.buffer.clone())
    }

    pub(crate) async fn push(
        &mut self,
        place: &impl BackupStorage,
        record: &pb::BackupRecord,
    ) -> Result<(), BackupError> {
        let encoded = record.encode_to_vec();
        self.buffer.extend_from_slice(&(encoded.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&encoded);
        while self.buffer.len() >= self.file_bytes {
            self.write(place, self.file_bytes).await?;
        }
        Ok(())
    }

    /// Writes the buffered records durably, and returns the description of the finished record sequence
    /// (run).
    pub(crate) async fn finish(&mut self, place: &impl BackupStorage) -> Result<pb::BackupRun, BackupError> {
        if !self.buffer.is_empty() {
            self.write(place, self.buffer.len()).await?;
        }
        Ok(self.run)
    }

    async fn write(&mut self, place: &impl BackupStorage, length: usize) -> Result<(), BackupError> {
        let name = BackupFileName::of_part(&self.run, self.run.files);
        self.run.bytes += write_file(place, name, &self.buffer[..length]).await?;
        self.run.files += 1;
        self.buffer.drain(..length);
        Ok(())
    }
}

/// Reads a run of records and verifies each file. Buffers at most one file and one record in memory.
#[derive(Debug)]
pub struct RunReader {
    run: pb::BackupRun,
    files_read: u32,
    buffer: BytesMut,
}

impl RunReader {
    pub fn new(run: &pb::BackupRun) -> RunReader {
        RunReader { run: *run, files_read: 0, buffer: BytesMut::new() }
    }

    /// Returns the next record, or `None` after the last record.
    ///
    /// # Errors
    /// Fails if a file is missing or damaged, or if the place does not respond.
    pub async fn next(
        &mut self,
        place: &impl BackupStorage,
    ) -> Result<Option<pb::BackupRecord>, BackupError> {
        loop {
            if let Some(record) = self.take_record()? {
                return Ok(Some(record));
            }
            if self.files_read == self.run.files {
                return if self.buffer.is_empty() { Ok(None) } else { Err(self.damaged()) };
            }
            let body = read_file(place, BackupFileName::of_part(&self.run, self.files_read)).await?;
            self.buffer.extend_from_slice(&body);
            self.files_read += 1;
        }
    }

    fn take_record(&mut self) -> Result<Option<pb::BackupRecord>, BackupError> {
        let Some((length, rest)) = self.buffer.split_first_chunk() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if rest.len() < length {
            return Ok(None);
        }
        self.buffer.advance(size_of::<u32>());
        let encoded = self.buffer.split_to(length).freeze();
        pb::BackupRecord::decode(encoded).map(Some).map_err(|_| self.damaged())
    }

    fn damaged(&self) -> BackupError {
        let name = BackupFileName::of_part(&self.run, self.files_read.saturating_sub(1));
        BackupError::Damaged(format!("{name} has an invalid record"))
    }
}
