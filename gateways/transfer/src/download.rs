//! Streams a range of a file as the body of a response.
//!
//! A gateway gets a stream of chunks from [`with_read_ahead`] or [`on_demand`], adds its own checks to that
//! stream, and calls [`begin`] before it sends a status.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{FileReader, FileStream};
use futures_util::future::poll_immediate;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};

use crate::{Error, HttpTransferBudget, Reserved, Result};

/// The initial read-ahead. A range of up to this length is read in one go.
const AHEAD_BYTES_MIN: u64 = 1 << 20;
const AHEAD_BYTES_MAX: u64 = 32 << 20;
/// The amount that a stream fetches at a time, unless its stripes are longer.
const SEGMENT_BYTES_MAX: u64 = 8 << 20;
/// The amount that [`on_demand`] reads at a time.
const PART_BYTES: u64 = 4 << 20;

/// The bytes of a response, in order.
pub type Chunks<E = Error> = BoxStream<'static, Result<Bytes, E>>;

/// Reads the first chunk up front, so that an unreadable file results in an error status. A later failure can
/// only abort the response. Returns all chunks.
pub async fn begin<E: Send + 'static>(mut chunks: Chunks<E>) -> Result<Chunks<E>, E> {
    let Some(first) = chunks.try_next().await? else { return Ok(stream::empty().boxed()) };
    Ok(stream::iter([Ok(first)]).chain(chunks).boxed())
}

/// Reads ahead as far as the client keeps up and the budget allows. The memory stays reserved until the
/// socket has taken the last chunk.
pub fn with_read_ahead(budget: HttpTransferBudget, file: FileReader, range: Range<u64>) -> Chunks {
    if range.end - range.start <= AHEAD_BYTES_MIN {
        let chunks =
            read_chunks(budget, file, range).map_ok(|chunks| stream::iter(chunks).map(Ok::<_, Error>));
        return chunks.try_flatten_stream().boxed();
    }
    let chunks = |reader| {
        stream::try_unfold(reader, |mut reader: ReadAhead| async move {
            let Some(bytes) = reader.next().await? else { return Ok(None) };
            let bytes = holding(bytes, Arc::clone(&reader.reserved));
            Ok::<_, Error>(Some((bytes, reader)))
        })
    };
    ReadAhead::open(budget, file, range).map_ok(chunks).try_flatten_stream().boxed()
}

/// Reads each part only after the client has taken the previous one. This is slower, but a download that a
/// browser has paused holds none of the budget. The port must bound the bytes that clients have not read
/// (DA-3).
pub fn on_demand(budget: HttpTransferBudget, file: FileReader, range: Range<u64>) -> Chunks {
    let end = range.end;
    let parts = range.step_by(PART_BYTES as usize).map(move |start| start..end.min(start + PART_BYTES));
    let parts = stream::iter(parts).then(move |part| read_part(budget.clone(), file.clone(), part));
    parts.map_ok(|(bytes, _reserved)| bytes).boxed()
}

/// Returns the memory needed by a stream of `length` bytes: its read-ahead, a segment that is being sent, and
/// one that has just started.
pub fn memory(length: u64, ahead: u64, stripe: u64) -> u64 {
    length.min(ahead + 2 * ahead.min(SEGMENT_BYTES_MAX).max(stripe))
}

async fn read_part(
    budget: HttpTransferBudget,
    file: FileReader,
    range: Range<u64>,
) -> Result<(Bytes, Reserved)> {
    let length = range.end - range.start;
    let reserved = budget.reserve(length).await?;
    let bytes = file.read_part(range.start, length as usize).await?;
    Ok((bytes, reserved))
}

/// Reads a short range in one go, without concatenating its cells.
async fn read_chunks(budget: HttpTransferBudget, file: FileReader, range: Range<u64>) -> Result<Vec<Bytes>> {
    let length = range.end - range.start;
    let reserved = Arc::new(budget.reserve(length).await?);
    let chunks = file.read_chunks(range.start, length as usize).await?;
    Ok(chunks.into_iter().map(|bytes| holding(bytes, Arc::clone(&reserved))).collect())
}

struct ReadAhead {
    stream: FileStream,
    length: u64,
    ahead: u64,
    stripe: u64,
    budget: HttpTransferBudget,
    reserved: Arc<Reserved>,
}

impl ReadAhead {
    async fn open(budget: HttpTransferBudget, file: FileReader, range: Range<u64>) -> Result<ReadAhead> {
        let length = range.end - range.start;
        let mut stream = file.stream_part(range);
        let stripe = stream.stripe_bytes().await?;
        let ahead = stripe.max(AHEAD_BYTES_MIN);
        let reserved = Arc::new(budget.reserve(memory(length, ahead, stripe)).await?);
        stream.set_read_ahead(ahead);
        Ok(ReadAhead { stream, length, ahead, stripe, budget, reserved })
    }

    /// Returns the next chunk, and doubles the read-ahead if the client has had to wait for the cluster.
    async fn next(&mut self) -> eggs_client::Result<Option<Bytes>> {
        let next = {
            let mut next = pin!(self.stream.next());
            if let Some(ready) = poll_immediate(&mut next).await {
                return ready;
            }
            next.await
        };
        let further = AHEAD_BYTES_MAX.min(2 * self.ahead);
        let held = memory(self.length, self.ahead, self.stripe);
        let needed = memory(self.length, further, self.stripe);
        if further > self.ahead && self.budget.spare(&self.reserved, needed - held) {
            self.ahead = further;
            self.stream.set_read_ahead(further);
        }
        next
    }
}

/// Attaches a memory reservation to `bytes`, so that it lasts until they are dropped.
fn holding(bytes: Bytes, reserved: Arc<Reserved>) -> Bytes {
    Bytes::from_owner(Holding { bytes, _reserved: reserved })
}

struct Holding {
    bytes: Bytes,
    _reserved: Arc<Reserved>,
}

impl AsRef<[u8]> for Holding {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
