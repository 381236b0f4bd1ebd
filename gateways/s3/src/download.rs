//! The body of an answer that has a range of a file. It reads ahead only as far as its client keeps up (S3-5).

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{FileReader, FileStream};
use futures_util::future::poll_immediate;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use s3s::{Body, S3Result};

use crate::budget::{Budget, Reserved};
use crate::callers::KeyInUse;
use crate::error::InS3 as _;

/// The read-ahead at first. A range of up to this length is read at once.
const AHEAD_BYTES_MIN: u64 = 1 << 20;
const AHEAD_BYTES_MAX: u64 = 32 << 20;
/// What a stream fetches at once, unless its stripes are longer.
const SEGMENT_BYTES_MAX: u64 = 8 << 20;

/// The memory of a stream of `length` bytes: its read-ahead, a segment that is given out, and one that has just begun.
pub fn memory(length: u64, ahead: u64, stripe: u64) -> u64 {
    length.min(ahead + 2 * ahead.min(SEGMENT_BYTES_MAX).max(stripe))
}

struct Download {
    stream: FileStream,
    length: u64,
    ahead: u64,
    stripe: u64,
    budget: Budget,
    key: KeyInUse,
    reserved: Arc<Reserved>,
}

impl Download {
    /// Doubles the read-ahead if the client has had to wait for the cluster.
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        self.key.check().await?;
        let next = {
            let mut next = pin!(self.stream.next());
            if let Some(ready) = poll_immediate(&mut next).await {
                return ready.s3();
            }
            next.await
        };
        let further = AHEAD_BYTES_MAX.min(2 * self.ahead);
        let [now, then] = [self.ahead, further].map(|ahead| memory(self.length, ahead, self.stripe));
        if further > self.ahead && self.budget.spare(&self.reserved, then - now) {
            self.ahead = further;
            self.stream.set_read_ahead(further);
        }
        next.s3()
    }
}

/// The first bytes are read before the answer begins, so that most failures have a status. A later one cuts the connection.
pub async fn body(budget: &Budget, key: &KeyInUse, reader: FileReader, range: Range<u64>) -> S3Result<Body> {
    let length = range.end - range.start;
    let (reserved, first, rest) = if length <= AHEAD_BYTES_MIN {
        let reserved = Arc::new(budget.reserve(length).await?);
        (reserved, reader.read_part(range.start, length as usize).await.s3()?, None)
    } else {
        let mut stream = reader.stream_part(range);
        let stripe = stream.stripe_bytes().await.s3()?;
        let ahead = stripe.max(AHEAD_BYTES_MIN);
        let reserved = Arc::new(budget.reserve(memory(length, ahead, stripe)).await?);
        stream.set_read_ahead(ahead);
        let mut rest = Download {
            stream,
            length,
            ahead,
            stripe,
            budget: budget.clone(),
            key: key.clone(),
            reserved: reserved.clone(),
        };
        (reserved, rest.next().await?.unwrap_or_default(), Some(rest))
    };
    let rest = stream::try_unfold(rest, |mut rest| async {
        let Some(download) = &mut rest else { return Ok(None) };
        download.next().await.map(|bytes| bytes.map(|bytes| (bytes, rest)))
    });
    let frames = stream::iter([S3Result::<_>::Ok(first)]).chain(rest).map_ok(move |bytes| {
        metrics::counter!("eggs_s3_sent_bytes_total").increment(bytes.len() as u64);
        Frame::data(Bytes::from_owner(Sent(bytes, reserved.clone())))
    });
    Ok(Body::http_body_unsync(StreamBody::new(frames)))
}

/// Bytes that keep their reservation until the socket has taken them.
struct Sent<T>(Bytes, T);

impl<T> AsRef<[u8]> for Sent<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
