//! Files that are open for reading, and what was fetched of them before it was asked for. Files that programs of this host write are
//! read elsewhere (`write`).
//!
//! A file that is read in order is fetched in pieces, ahead of the program ([`eggs_mount_core::ahead`]). All files together have one
//! budget for that. When it is used up, reads fetch what they need themselves: none waits for memory that another one has (MT-12).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{ClientError, FileReader, Result};
use eggs_mount_core::HandleId;
use eggs_mount_core::ahead::{Ahead, PIECE_MIN, piece_bytes};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

/// The pieces of all files together, counted in the shortest ones.
const PIECES_MAX: usize = 256;
/// What was fetched for a program that has stopped reading is dropped after this time.
const UNREAD_FOR: Duration = Duration::from_secs(5);

/// Files by their handles.
#[derive(Debug)]
pub(crate) struct ReadFiles {
    files: Mutex<BTreeMap<HandleId, Arc<OpenFile>>>,
    pub budget: Arc<Semaphore>,
}

/// A file that is open for reading.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub reader: FileReader,
    pieces: Mutex<Pieces>,
}

#[derive(Debug)]
struct Pieces {
    ahead: Ahead,
    /// By their offsets. They do not overlap.
    fetched: BTreeMap<u64, Piece>,
    read_at: Instant,
}

/// A piece that is there or on its way. It is given up when nobody has it any more.
#[derive(Debug, Clone)]
struct Piece {
    range: Range<u64>,
    fetched: Shared<BoxFuture<'static, Result<Arc<Budgeted>>>>,
}

impl Default for ReadFiles {
    fn default() -> ReadFiles {
        ReadFiles { files: Mutex::default(), budget: Arc::new(Semaphore::new(PIECES_MAX)) }
    }
}

impl ReadFiles {
    pub fn open(&self, handle: HandleId, reader: FileReader) {
        self.files.lock().insert(handle, OpenFile::new(reader));
    }

    /// Those of the handles that are still open read another version from now on.
    pub fn replace(&self, handles: &[HandleId], reader: &FileReader) {
        reader.hold();
        for handle in handles {
            let new = OpenFile::new(reader.clone());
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

    /// Drops what was fetched for programs that have stopped reading. Returns whether something is left for others.
    pub fn drop_unread(&self, now: Instant) -> bool {
        if self.budget.available_permits() == PIECES_MAX {
            return false;
        }
        let files: Vec<Arc<OpenFile>> = self.files.lock().values().cloned().collect();
        for file in files {
            let mut pieces = file.pieces.lock();
            if now.saturating_duration_since(pieces.read_at) > UNREAD_FOR {
                let unread = std::mem::take(&mut pieces.fetched);
                drop(pieces);
                drop(unread);
            }
        }
        self.budget.available_permits() < PIECES_MAX
    }
}

impl OpenFile {
    fn new(reader: FileReader) -> Arc<OpenFile> {
        let pieces = Pieces { ahead: Ahead::default(), fetched: BTreeMap::new(), read_at: Instant::now() };
        Arc::new(OpenFile { reader, pieces: Mutex::new(pieces) })
    }

    /// The first data from `offset` on, or the first hole. There is one at the end of every file, and nothing behind it.
    pub async fn seek(&self, offset: u64, to_data: bool) -> Result<Option<u64>> {
        let size = self.reader.size();
        Ok(match to_data {
            _ if offset >= size => None,
            true => Some(self.reader.next_data(offset).await?).filter(|&data| data < size),
            false => Some(self.reader.next_hole(offset).await?),
        })
    }

    /// Up to `length` bytes at `offset`, in the chunks in which they came; fewer only at the end of the file.
    pub async fn read(&self, budget: &Arc<Semaphore>, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        let end = offset.saturating_add(length as u64).min(self.reader.size());
        if offset >= end {
            return Ok(Vec::new());
        }
        if let Some(pieces) = self.pieces(budget, offset..end) {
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

    /// Fetches what will be asked for soon, and returns the pieces that the range is in, if all are there or on their way.
    fn pieces(&self, budget: &Arc<Semaphore>, range: Range<u64>) -> Option<Vec<Piece>> {
        let (mut pieces, size) = (self.pieces.lock(), self.reader.size());
        pieces.read_at = Instant::now();
        let Some(ahead) = pieces.ahead.read(range.clone(), size) else {
            let unread = std::mem::take(&mut pieces.fetched);
            drop(pieces);
            drop(unread);
            return None;
        };
        let end = ahead.end.next_multiple_of(PIECE_MIN).min(size);
        pieces.fetched.retain(|_, piece| piece.range.end > ahead.start && piece.range.start < end);
        // What lies behind the read is kept for late requests, but not fetched for them.
        let mut at = range.start - range.start % PIECE_MIN;
        while at < end {
            if let Some(piece) = pieces.at(at) {
                at = piece.range.end;
                continue;
            }
            let next = pieces.fetched.range(at..).next().map_or(size, |(&start, _)| start);
            let wanted = at..next.min(at + piece_bytes(at, ahead.end.saturating_sub(range.end)));
            if wanted.end > end {
                break;
            }
            let units = (wanted.end - at).div_ceil(PIECE_MIN) as u32;
            let Ok(permit) = Arc::clone(budget).try_acquire_many_owned(units) else {
                counter!("eggs_mount_read_ahead_denied_total").increment(1);
                break;
            };
            pieces.fetched.insert(at, fetch(self.reader.clone(), wanted, permit));
        }
        pieces.covering(range)
    }
}

impl Pieces {
    fn at(&self, offset: u64) -> Option<&Piece> {
        let (_, piece) = self.fetched.range(..=offset).next_back()?;
        piece.range.contains(&offset).then_some(piece)
    }

    fn covering(&self, mut range: Range<u64>) -> Option<Vec<Piece>> {
        let mut found = Vec::new();
        while !range.is_empty() {
            let piece = self.at(range.start)?;
            range.start = piece.range.end;
            found.push(piece.clone());
        }
        Some(found)
    }
}

fn fetch(reader: FileReader, range: Range<u64>, permit: OwnedSemaphorePermit) -> Piece {
    let (offset, length) = (range.start, range.end - range.start);
    let fetching = async move {
        let read = reader.read_chunks(offset, length as usize).await;
        read.inspect(|_| counter!("eggs_mount_read_ahead_bytes_total").increment(length))
    };
    let fetching = AbortOnDropHandle::new(tokio::spawn(fetching.in_current_span()));
    let fetched = async move {
        let ended = |error| ClientError::Local { what: "reading ahead".to_owned(), error: Arc::new(error) };
        let read = fetching.await.map_err(|error| ended(std::io::Error::other(error)))?;
        // The budget has room again when the piece is dropped, not when it is there.
        read.map(|chunks| Arc::new(Budgeted { chunks, _permit: permit }))
    };
    Piece { range, fetched: fetched.boxed().shared() }
}

/// Bytes with their part of the budget.
#[derive(Debug)]
struct Budgeted {
    chunks: Vec<Bytes>,
    _permit: OwnedSemaphorePermit,
}

/// The bytes of a range that lies in these pieces.
async fn chunks_of(pieces: Vec<Piece>, range: Range<u64>) -> Result<Vec<Bytes>> {
    let mut chunks = Vec::new();
    for piece in pieces {
        let (fetched, mut start) = (piece.fetched.await?, piece.range.start);
        for chunk in &fetched.chunks {
            let within = |at: u64| at.saturating_sub(start).min(chunk.len() as u64) as usize;
            let wanted = within(range.start)..within(range.end);
            if !wanted.is_empty() {
                chunks.push(chunk.slice(wanted));
            }
            start += chunk.len() as u64;
        }
    }
    Ok(chunks)
}
