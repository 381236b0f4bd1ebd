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

use self::pieces::{Budget, Pieces, chunks_of};

/// Files by their handles.
#[derive(Debug, Default)]
pub(crate) struct ReadFiles {
    files: Mutex<BTreeMap<HandleId, Arc<OpenFile>>>,
    /// Closed ones stay for a while.
    versions: Mutex<BTreeMap<InodeId, Weak<Mutex<Pieces>>>>,
    pub budget: Budget,
}

/// A file that is open for reading.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub reader: FileReader,
    pieces: Arc<Mutex<Pieces>>,
}

impl ReadFiles {
    pub fn open(&self, handle: HandleId, reader: FileReader) {
        let file = self.share(reader);
        self.files.lock().insert(handle, file);
    }

    /// Gives a reader the pieces of its version.
    fn share(&self, reader: FileReader) -> Arc<OpenFile> {
        let open = self.files.lock().len();
        let mut versions = self.versions.lock();
        if versions.len() > 2 * open {
            versions.retain(|_, pieces| pieces.strong_count() > 0);
        }
        let known = versions.entry(reader.inode()).or_default();
        let pieces = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&pieces);
        Arc::new(OpenFile { reader, pieces })
    }

    /// Those of the handles that are still open read another version from now on.
    pub fn replace(&self, handles: &[HandleId], reader: &FileReader) {
        reader.hold();
        for handle in handles {
            let new = self.share(reader.clone());
            let replaced = self.files.lock().get_mut(handle).map(|file| std::mem::replace(file, new));
            // Its pieces are dropped without the lock.
            drop(replaced);
        }
    }

    /// What was opened under a handle, which is for writing from now on.
    pub fn take(&self, handle: HandleId) -> Option<FileReader> {
        let taken = self.files.lock().remove(&handle)?;
        Some(taken.reader.clone())
    }

    pub fn get(&self, handle: HandleId) -> Option<Arc<OpenFile>> {
        self.files.lock().get(&handle).cloned()
    }

    pub fn close(&self, handle: HandleId) {
        let closed = self.files.lock().remove(&handle);
        // Its pieces are dropped without the lock.
        drop(closed);
    }

    /// Keeps all of them from being collected, however long programs read nothing.
    pub fn hold(&self) {
        let files: Vec<Arc<OpenFile>> = self.files.lock().values().cloned().collect();
        files.iter().for_each(|file| file.reader.hold());
    }

    /// Drops what was fetched for programs that have stopped reading. Returns whether something is left for
    /// others.
    pub fn drop_unread(&self, now: Instant) -> bool {
        if self.budget.is_unused() {
            return false;
        }
        let files: Vec<Arc<OpenFile>> = self.files.lock().values().cloned().collect();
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

impl OpenFile {
    /// The first data from `offset` on, or the first hole. There is one at the end of every file, and nothing
    /// behind it.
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

    /// Up to `length` bytes at `offset`, in the chunks in which they came; fewer only at the end of the file.
    pub async fn read(
        &self,
        budget: &Budget,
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
                // What went wrong ahead may be over, and may not concern this part of the piece.
                Err(error) => tracing::debug!(%error, "read-ahead failed; reading again"),
            }
        }
        self.reader.read_chunks(offset, (end - offset) as usize).await
    }
}
