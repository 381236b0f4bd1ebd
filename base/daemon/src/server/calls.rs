//! The server side of a call stream, which multiplexes many requests on one gRPC stream (ADR 0048). The
//! stream's task runs all its requests, so no request needs its own task.
//!
//! The caller is authenticated once, when the stream opens. The stream shuts down gracefully when that
//! authentication is no longer valid (WI-3), or when the daemon stops: it reads no more requests, and answers
//! the requests that it has started.

use std::sync::Arc;

use eggs_proto::limits::STREAM_CALLS_MAX;
use eggs_proto::{Message, pb};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of call streams on one connection. Replies that are queued within a call stream do not
/// count towards the limit on unread responses (WI-4).
pub(super) const CALL_STREAMS_MAX: usize = 4;

/// The stream of replies that a call stream sends.
pub type Replies = BoxStream<'static, Result<pb::Envelope, Status>>;

/// The state that a call stream receives from its connection.
#[derive(Clone)]
pub(super) struct CallStreamContext {
    /// Returns whether the caller that opened the stream would still be authenticated.
    pub is_valid: Arc<dyn Fn() -> bool + Send + Sync>,
    pub stop: CancellationToken,
    pub places: Arc<Semaphore>,
}

/// Serves a call stream. If `answer` returns `None` for a request, the client falls back to an ordinary call.
///
/// # Errors
/// Fails if the connection has too many call streams, or if the request did not arrive through a port.
pub fn calls<Q, R, F>(
    request: Request<Streaming<pb::Envelope>>,
    answer: impl Fn(Q) -> F + Send + 'static,
) -> Result<Response<Replies>, Status>
where
    Q: Message,
    R: Message,
    F: Future<Output = Option<R>> + Send + 'static,
{
    let terms = request.extensions().get::<CallStreamContext>().cloned();
    let CallStreamContext { is_valid, stop, places } =
        terms.ok_or_else(|| Status::unimplemented("call streams are not supported"))?;
    let place =
        places.try_acquire_owned().map_err(|_| Status::resource_exhausted("too many call streams"))?;
    let requests = request.into_inner().take_until(stop.cancelled_owned());
    let requests =
        requests.scan(place, move |_, request| std::future::ready(request.ok().filter(|_| is_valid())));
    let replies = requests.map(move |pb::Envelope { id, message }| {
        let answering = message.and_then(|message| Q::decode(message).ok()).map(&answer);
        async move {
            let reply = match answering {
                Some(answering) => answering.await,
                None => None,
            };
            Ok(pb::Envelope { id, message: reply.map(|reply| reply.encode_to_vec().into()) })
        }
    });
    Ok(Response::new(replies.buffer_unordered(STREAM_CALLS_MAX).boxed()))
}
