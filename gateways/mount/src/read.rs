//! Files that are open for reading. Files that programs of this host write are read elsewhere (`write`).

mod pieces;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use eggs_client::{FileReader, Result};
use eggs_mount_core::HandleId;
use eggs_proto::InodeId;
use metrics::counter;
use parking_lot::Mutex;

use self::pieces::{Pieces, ReadAheadBudget, chunks_of};

/// The files that are open for reading, by handle.
#[derive(Debug, Default)]
pub(crate) struct ReadFiles {
    files: Mutex<BTreeMap<HandleId, Arc<OpenReadFile>>>,
    /// The read-ahead state of each file version. Entries for closed files are removed lazily.
    versions: Mutex<BTreeMap<InodeId, Weak<Mutex<Pieces>>>>,
    pub budget: ReadAheadBudget,
}

/// A file that is open for reading.
#[derive(Debug)]
pub(crate) struct OpenReadFile {
    pub reader: FileReader,
    pieces: Arc<Mutex<Pieces>>,
}

impl ReadFiles {
    pub fn open(&self, handle: HandleId, reader: FileReader) {
        let file = self.share(reader);
        self.files.lock().insert(handle, file);
    }

    /// Attaches the shared read-ahead state of the reader's file version to the reader.
    fn share(&self, reader: FileReader) -> Arc<OpenReadFile> {
        let open = self.files.lock().len();
        let mut versions = self.versions.lock();
        if versions.len() > 2 * open {
            versions.retain(|_, pieces| pieces.strong_count() > 0);
        }
        let known = versions.entry(reader.inode()).or_default();
        let pieces = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&pieces);
        Arc::new(OpenReadFile { reader, pieces })
    }

    /// Switches the given handles to another file version, skipping handles that are already closed.
    pub fn replace(&self, handles: &[HandleId], reader: &FileReader) {
        reader.hold();
        for handle in handles {
            let new = self.share(reader.clone());
            let replaced = self.files.lock().get_mut(handle).map(|file| std::mem::replace(file, new));
            // Drop the read-ahead data outside the lock.
            drop(replaced);
        }
    }

    /// Removes and returns the reader of a handle that is being switched to writing.
    pub fn take(&self, handle: HandleId) -> Option<FileReader> {
        let taken = self.files.lock().remove(&handle)?;
        Some(taken.reader.clone())
    }

    pub fn get(&self, handle: HandleId) -> Option<Arc<OpenReadFile>> {
        self.files.lock().get(&handle).cloned()
    }

    pub fn close(&self, handle: HandleId) {
        let closed = self.files.lock().remove(&handle);
        // Drop the read-ahead data outside the lock.
        drop(closed);
    }

    /// Keeps all open files from being garbage collected, however long they stay idle.
    pub fn hold(&self) {
        let files: Vec<Arc<OpenReadFile>> = self.files.lock().values().cloned().collect();
        files.iter().for_each(|file| file.reader.hold());
    }

    /// Drops the read-ahead data of files that programs have stopped reading. Returns whether other files
    /// still have read-ahead data.
    pub fn drop_unread(&self, now: Instant) -> bool {
        if self.budget.is_unused() {
            return false;
        }
        let files: Vec<Arc<OpenReadFile>> = self.files.lock().values().cloned().collect();
        for file in files {
            let mut pieces = file.pieces.lock();
            if pieces.is_unread(now) {
                let unread = std::mem::take(&mut *pieces);
                drop(pieces);
                drop(unread);
            }
        }
        !self.budget.is_unused()
    }
}

impl OpenReadFile {
    /// Returns the offset of the first data or the first hole at or after `offset`. Every file ends with an
    /// implicit hole, and nothing is found beyond it.
    pub async fn seek(&self, offset: u64, to_data: bool) -> Result<Option<u64>> {
        let size = self.reader.size();
        Ok(if offset >= size {
            None
        } else if to_data {
            Some(self.reader.next_data(offset).await?).filter(|&data| data < size)
        } else {
            Some(self.reader.next_hole(offset).await?)
        })
    }

    /// Reads up to `length` bytes at `offset`, and returns them in the chunks in which they arrived. The
    /// result is short only at the end of the file.
    pub async fn read(
        &self,
        budget: &ReadAheadBudget,
        wide_bytes: u64,
        offset: u64,
        length: usize,
    ) -> Result<Vec<Bytes>> {
        let end = offset.saturating_add(length as u64).min(self.reader.size());
        if offset >= end {
            return Ok(Vec::new());
        }
        let pieces = self.pieces.lock().read(&self.reader, offset..end, budget, wide_bytes);
        if let Some(pieces) = pieces {
            match chunks_of(pieces, offset..end).await {
                Ok(read) => {
                    counter!("eggs_mount_read_ahead_hit_bytes_total").increment(end - offset);
                    return Ok(read);
                }
                // Read directly instead, because the read-ahead error may have been transient, or may not
                // affect this part of the prefetched range.
                Err(error) => tracing::debug!(%error, "read-ahead failed; reading again"),
            }
        }
        self.reader.read_chunks(offset, (end - offset) as usize).await
    }
}
