//! Limits on the request bodies of strangers (unauthenticated clients), and accounting of all response bodies
//! (DA-3).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Error;
use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::connections::Guest;

/// Maximum size of an unauthenticated request. The requests to greet the registry, to log in and to use an
/// invitation are each under 1 KiB. However, 0.1.0 programs that send the cluster secret inside a message
/// also look unauthenticated to the port, and their messages may list many disks.
const STRANGER_BYTES_MAX: usize = 16 << 10;
/// Time within which the whole body of an unauthenticated request must arrive.
const STRANGER_TIME_MAX: Duration = Duration::from_secs(10);
/// Response chunks shorter than this, such as most shard replies, are not charged to the connection's unread
/// bytes, because the stream that carries them uses more memory than they do.
const COUNTED_BYTES_MIN: usize = 1 << 10;

/// The body of an unauthenticated request, which fails if it is too long or arrives too slowly.
struct LimitedRequestBody {
    body: Body,
    bytes_left: usize,
    end: Pin<Box<Sleep>>,
}

pub(super) fn of_stranger(body: Body) -> Body {
    brief(body, STRANGER_TIME_MAX)
}

fn brief(body: Body, time_max: Duration) -> Body {
    Body::new(LimitedRequestBody { body, bytes_left: STRANGER_BYTES_MAX, end: Box::pin(sleep(time_max)) })
}

impl HttpBody for LimitedRequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let refused = |why: &str| Poll::Ready(Some(Err(Error::new(format!("no valid pass, and {why}")))));
        if self.end.as_mut().poll(context).is_ready() {
            return refused("the request is arriving too slowly");
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            let length = frame.data_ref().map_or(0, Bytes::len);
            let Some(left) = self.bytes_left.checked_sub(length) else {
                return refused("the request is too long");
            };
            self.bytes_left = left;
        }
        Poll::Ready(frame)
    }
}

/// A response body whose bytes are charged to the connection until the client has read them.
pub(super) struct CountedResponseBody {
    pub body: Body,
    /// The connection to charge, or `None` if the response is not counted.
    pub guest: Option<Arc<Guest>>,
}

impl HttpBody for CountedResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let guest = self.guest.as_ref();
        let counted = |bytes: Bytes| match guest.filter(|_| bytes.len() >= COUNTED_BYTES_MIN) {
            Some(guest) => guest.unread(bytes),
            None => bytes,
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use tokio_stream::pending;

    use super::*;

    #[tokio::test]
    async fn unauthenticated_request_is_limited_in_size_and_time() {
        let read = async |body: Body| to_bytes(body, usize::MAX).await.map(|bytes| bytes.len());
        let long = |length: usize| of_stranger(Body::from(vec![0; length]));
        assert_eq!(read(long(STRANGER_BYTES_MAX)).await.unwrap(), STRANGER_BYTES_MAX);
        assert!(read(long(STRANGER_BYTES_MAX + 1)).await.is_err());
        let silent = Body::from_stream(pending::<Result<Bytes, Error>>());
        assert!(read(brief(silent, Duration::from_millis(10))).await.is_err());
    }
}
