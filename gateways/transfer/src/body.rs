//! Reads the body of a request. The body ends without an error only if all of it has arrived.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Request, Version};
use http_body::{Body, SizeHint};
use tokio::time::{Sleep, sleep};

use crate::{Error, Result};

/// How long a client may go without sending or reading.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Measures how long a polled operation has been pending without progress.
#[derive(Debug, Default)]
pub struct IdleTimer(Option<Pin<Box<Sleep>>>);

impl IdleTimer {
    /// Passes `poll` through, or returns `None` once it has been pending for [`SILENCE_MAX`].
    pub fn watch<T>(&mut self, cx: &mut Context<'_>, poll: Poll<T>) -> Poll<Option<T>> {
        if poll.is_ready() {
            self.0 = None;
            return poll.map(Some);
        }
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(SILENCE_MAX)));
        timer.as_mut().poll(cx).map(|()| None)
    }
}

/// How the completeness of a body is determined.
#[derive(Debug, Clone, Copy)]
enum BodyEndCheck {
    /// The body must have the declared number of bytes.
    Length(u64),
    /// The body must end without an error. Over HTTP/1, hyper reports every truncation.
    Framing,
    /// The HTTP/2 END_STREAM flag must have arrived. This is needed because hyper also ends a body without an
    /// error when the client resets the stream with the code NO_ERROR.
    Flag,
}

/// Reads the body of a request, and fails if it is truncated or the client stops sending.
#[derive(Debug)]
pub struct RequestBody<B> {
    body: B,
    end: BodyEndCheck,
    received_bytes: u64,
    silence: IdleTimer,
}

impl<B: Body<Data = Bytes> + Unpin> RequestBody<B> {
    /// Wraps the body of a request of any HTTP version.
    pub fn of(request: Request<B>) -> Self {
        let header = request.headers().get(CONTENT_LENGTH);
        let end = match header.and_then(|length| length.to_str().ok()?.parse().ok()) {
            Some(length) => BodyEndCheck::Length(length),
            None if request.version() >= Version::HTTP_2 => BodyEndCheck::Flag,
            None => BodyEndCheck::Framing,
        };
        RequestBody { end, ..RequestBody::of_http1(request.into_body()) }
    }

    /// Wraps a body that was received on a port that speaks only HTTP/1.
    pub fn of_http1(body: B) -> Self {
        RequestBody { body, end: BodyEndCheck::Framing, received_bytes: 0, silence: IdleTimer::default() }
    }

    /// The `Content-Length` that [`RequestBody::of`] has found.
    pub fn length(&self) -> Option<u64> {
        match self.end {
            BodyEndCheck::Length(length) => Some(length),
            BodyEndCheck::Framing | BodyEndCheck::Flag => None,
        }
    }

    /// Bounds on the bytes that are still to come.
    pub fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    /// Returns the next bytes, which may be empty, or `None` at the end of a whole body.
    ///
    /// # Errors
    /// [`Error::Cut`] or [`Error::Silent`].
    pub fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let frame = ready!(self.silence.watch(cx, polled)).ok_or(Error::Silent)?;
        Poll::Ready(match frame {
            Some(Ok(frame)) => {
                let bytes = frame.into_data().unwrap_or_default();
                self.received_bytes += bytes.len() as u64;
                Ok(Some(bytes))
            }
            None if self.is_whole() => Ok(None),
            None | Some(Err(_)) => Err(Error::Cut),
        })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        poll_fn(|cx| self.poll_bytes(cx)).await
    }

    fn is_whole(&self) -> bool {
        match self.end {
            BodyEndCheck::Length(length) => self.received_bytes == length,
            BodyEndCheck::Framing => true,
            BodyEndCheck::Flag => self.body.is_end_stream(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body::Frame;
    use http_body_util::{Full, StreamBody};

    use super::*;

    const DATA: &[u8] = b"12345";

    async fn is_whole(version: Version, length: Option<u64>, body: impl Body<Data = Bytes> + Unpin) -> bool {
        let mut request = Request::builder().version(version);
        if let Some(length) = length {
            request = request.header(CONTENT_LENGTH, length);
        }
        let mut body = RequestBody::of(request.body(body).unwrap());
        assert_eq!(body.next().await.unwrap().unwrap(), DATA);
        matches!(body.next().await, Ok(None))
    }

    #[tokio::test]
    async fn truncated_body_is_detected_by_length_or_protocol() {
        let stops = || StreamBody::new(stream::iter([Ok::<_, ()>(Frame::data(Bytes::from(DATA)))]));
        assert!(!is_whole(Version::HTTP_2, None, stops()).await);
        assert!(!is_whole(Version::HTTP_2, Some(6), stops()).await);
        assert!(is_whole(Version::HTTP_2, Some(5), stops()).await);
        assert!(is_whole(Version::HTTP_11, None, stops()).await);
        assert!(is_whole(Version::HTTP_2, None, Full::new(Bytes::from(DATA))).await);
    }
}
