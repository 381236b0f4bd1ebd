//! The server's end of a stream of calls (ADR 0048). The task of the stream runs all its requests, so none needs a task of its own.
//!
//! The caller is found once, when the stream opens. The stream ends in order when that is not valid any more (WI-3), or when the daemon
//! stops: it reads no more requests and answers those that it has begun.

use std::sync::Arc;

use eggs_proto::limits::STREAM_CALLS_MAX;
use eggs_proto::{Message, pb};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Streams of calls on one connection. Their replies do not count as unread while they wait for each other (WI-4).
pub(super) const CALL_STREAMS_MAX: usize = 4;

/// What a stream of calls sends.
pub type Replies = BoxStream<'static, Result<pb::Envelope, Status>>;

/// What a stream of calls knows of its connection.
#[derive(Clone)]
pub(super) struct Terms {
    /// Whether the caller that has opened the stream would still be found.
    pub is_valid: Arc<dyn Fn() -> bool + Send + Sync>,
    pub stop: CancellationToken,
    pub places: Arc<Semaphore>,
}

/// Serves a stream of calls. If `answer` returns `None`, the client makes an ordinary call.
///
/// # Errors
/// The connection has too many such streams, or the request came through no port.
pub fn calls<Q, R, F>(
    request: Request<Streaming<pb::Envelope>>,
    answer: impl Fn(Q) -> F + Send + 'static,
) -> Result<Response<Replies>, Status>
where
    Q: Message,
    R: Message,
    F: Future<Output = Option<R>> + Send + 'static,
{
    let terms = request.extensions().get::<Terms>().cloned();
    let Terms { is_valid, stop, places } =
        terms.ok_or_else(|| Status::unimplemented("no streams of calls"))?;
    let place =
        places.try_acquire_owned().map_err(|_| Status::resource_exhausted("too many streams of calls"))?;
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
