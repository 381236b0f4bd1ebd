//! Many short calls over one long gRPC stream, which saves each its headers, its stream and its tasks (ADR 0048).
//!
//! The stream is only a shortcut. Whenever it is not open, is full, or was opened with another pass, the caller makes an ordinary call.
//! So it does for a request that the server has not begun.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_proto::codec::MessageCodec;
use eggs_proto::limits::{ENVELOPE_BYTES_MAX, MESSAGE_BYTES_MAX, STREAM_CALLS_MAX};
use eggs_proto::{Message, pb};
use futures_util::stream;
use http::HeaderValue;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};

use crate::channel::Channel;

/// Ordinary calls before a stream is opened. Most commands make fewer.
const CALLS_BEFORE: u32 = 8;
/// Between tries to open a stream. A host of 0.2.0 has none.
const OPEN_EVERY: Duration = Duration::from_secs(2);
/// An envelope is this much longer than its message at most.
const ENVELOPE_OVERHEAD: usize = 32;

type Waiting = BTreeMap<u64, oneshot::Sender<Result<Bytes, Status>>>;

/// The stream of calls to one service of one daemon. It ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Calls(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    channel: Channel,
    path: &'static str,
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    stream: Option<Stream>,
    /// Counts the calls, and gives them their ids.
    calls: u64,
    opened_at: Option<Instant>,
}

#[derive(Debug)]
struct Stream {
    requests: mpsc::Sender<pb::Envelope>,
    /// `None` until the server has accepted the stream, and after its end.
    waiting: Arc<Mutex<Option<Waiting>>>,
    pass: Option<HeaderValue>,
}

impl Calls {
    /// `path`: that of the gRPC method. The stream runs on the current runtime.
    pub fn new(channel: Channel, path: &'static str) -> Calls {
        Calls(Arc::new(Inner { channel, path, runtime: Handle::current(), state: Mutex::default() }))
    }

    /// The same over [another connection](Channel::another).
    #[must_use]
    pub fn another(&self) -> Calls {
        Calls::new(self.0.channel.another(), self.0.path)
    }

    /// `None`: make an ordinary call.
    ///
    /// # Errors
    /// The connection broke, and the request may have arrived.
    pub async fn call<R: Message>(&self, request: &impl Message) -> Result<Option<R>, Status> {
        let Some(reply) = self.send(request) else { return Ok(None) };
        let Ok(reply) = reply.await else { return Ok(None) };
        R::decode(reply?).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn send(&self, request: &impl Message) -> Option<oneshot::Receiver<Result<Bytes, Status>>> {
        if request.encoded_len() + ENVELOPE_OVERHEAD > ENVELOPE_BYTES_MAX {
            return None;
        }
        let (pass, mut state) = (self.0.channel.pass(), self.0.state.lock());
        state.calls += 1;
        let id = state.calls;
        if let Some(stream) = state.stream.as_ref().filter(|stream| stream.pass == pass)
            && let Some(waiting) = &mut *stream.waiting.lock()
        {
            if waiting.len() >= STREAM_CALLS_MAX {
                return None;
            }
            stream
                .requests
                .try_send(pb::Envelope { id, message: Some(request.encode_to_vec().into()) })
                .ok()?;
            let (reply, replied) = oneshot::channel();
            waiting.insert(id, reply);
            return Some(replied);
        }
        if id > CALLS_BEFORE.into() && state.opened_at.is_none_or(|at| at.elapsed() >= OPEN_EVERY) {
            (state.stream, state.opened_at) = (Some(self.open(pass)), Some(Instant::now()));
        }
        None
    }

    fn open(&self, pass: Option<HeaderValue>) -> Stream {
        let (requests, mut unsent) = mpsc::channel(STREAM_CALLS_MAX);
        let stream = Stream { requests, waiting: Arc::default(), pass };
        let mut grpc = Grpc::new(self.0.channel.clone()).max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
        let path = PathAndQuery::from_static(self.0.path);
        let waiting = Arc::clone(&stream.waiting);
        self.0.runtime.spawn(async move {
            let requests = Request::new(stream::poll_fn(move |context| unsent.poll_recv(context)));
            grpc.ready().await.ok()?;
            let replies = grpc.streaming(requests, path, MessageCodec::default()).await.ok()?;
            *waiting.lock() = Some(Waiting::new());
            let ended = deliver(replies.into_inner(), &waiting).await;
            let unanswered = waiting.lock().take()?;
            let status = ended.err()?;
            unanswered.into_values().for_each(|reply| drop(reply.send(Err(status.clone()))));
            Some(())
        });
        stream
    }
}

async fn deliver(
    mut replies: Streaming<pb::Envelope>,
    waiting: &Mutex<Option<Waiting>>,
) -> Result<(), Status> {
    while let Some(pb::Envelope { id, message }) = replies.message().await? {
        let reply = waiting.lock().as_mut().and_then(|waiting| waiting.remove(&id));
        if let Some((reply, message)) = reply.zip(message) {
            // The caller may have its answer from another host.
            let _ = reply.send(Ok(message));
        }
    }
    Ok(())
}
