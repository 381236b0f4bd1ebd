//! The request body as it is passed to `s3s`: in chunks of bounded size, and with a timeout if the client
//! stops sending.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use eggs_s3_core::chunks::Chunks;
use eggs_transfer::RequestBody;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use s3s::{S3Error, S3Result, StdError};

use crate::error::{InS3 as _, refused};
use crate::sums::{Claims, Hasher};

/// The result of reading a body, or `None` until the body has ended. The result is recorded here because
/// `s3s` would report a failure as an internal error.
pub type Outcome = Arc<Mutex<Option<S3Result<()>>>>;

pub struct Guarded {
    incoming: RequestBody<Incoming>,
    pub chunks: Option<Chunks>,
    /// The checksums from [`Claims::unverified`].
    pub sums: Vec<(Hasher, Claims)>,
    outcome: Outcome,
    /// Bytes that were received but not yet split into chunks.
    unread: Bytes,
    /// Chunks that are ready for `s3s`.
    ready: VecDeque<Bytes>,
}

impl Guarded {
    pub fn new(incoming: Incoming, outcome: Outcome) -> Guarded {
        Guarded {
            incoming: RequestBody::of_http1(incoming),
            chunks: None,
            sums: Vec::new(),
            outcome,
            unread: Bytes::new(),
            ready: VecDeque::new(),
        }
    }

    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, S3Error>> {
        while self.ready.is_empty() {
            if let Some(chunks) = self.chunks.as_mut().filter(|_| !self.unread.is_empty()) {
                let step = self.unread.split_to(chunks.bytes_at_once().min(self.unread.len()));
                chunks.take(step, &mut self.ready).map_err(refused)?;
                continue;
            }
            let Some(bytes) = ready!(self.incoming.poll_bytes(cx)).s3()? else {
                self.chunks.as_ref().map_or(Ok(()), Chunks::end).map_err(refused)?;
                for (hasher, claims) in self.sums.drain(..) {
                    claims.check(&hasher.finish(), None)?;
                }
                return Poll::Ready(Ok(None));
            };
            self.sums.iter_mut().for_each(|(hasher, _)| hasher.update(&bytes));
            match self.chunks {
                Some(_) => self.unread = bytes,
                None => self.ready.push_back(bytes),
            }
        }
        Poll::Ready(Ok(self.ready.pop_front()))
    }
}

impl Body for Guarded {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let outcome = match ready!(self.poll_bytes(cx)) {
            Ok(Some(bytes)) => return Poll::Ready(Some(Ok(Frame::data(bytes)))),
            ended => ended.map(drop),
        };
        let failure = outcome.is_err().then(|| Err("reading the body failed".into()));
        self.outcome.lock().get_or_insert(outcome);
        Poll::Ready(failure)
    }

    fn size_hint(&self) -> SizeHint {
        if self.chunks.is_some() { SizeHint::default() } else { self.incoming.size_hint() }
    }
}
