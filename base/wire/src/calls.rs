//! Multiplexes many short calls over one long-lived gRPC stream, so that a call needs no headers, stream or
//! tasks of its own (ADR 0048).
//!
//! The stream is only an optimization. Whenever it is not open, is full, or was opened with another pass, the
//! caller makes an ordinary call. The caller also falls back to an ordinary call if the server did not start
//! the request.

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

/// Number of ordinary gRPC calls that are made before a multiplexed call stream is opened. Most commands make
/// fewer calls than this.
const CALLS_BEFORE: u32 = 8;
/// Minimum interval between attempts to open a stream. Hosts that run 0.2.0 do not support call streams.
const OPEN_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of bytes that an envelope adds to its message.
const ENVELOPE_OVERHEAD: usize = 32;

type Waiting = BTreeMap<u64, oneshot::Sender<Result<Bytes, Status>>>;

/// A gRPC stream that multiplexes calls to one service of one daemon. The stream closes when the last clone
/// is dropped.
#[derive(Debug, Clone)]
pub struct Calls(Arc<CallsInner>);

#[derive(Debug)]
struct CallsInner {
    channel: Channel,
    path: &'static str,
    runtime: Handle,
    state: Mutex<CallsState>,
}

#[derive(Debug, Default)]
struct CallsState {
    stream: Option<OpenCallStream>,
    /// Counts the calls, and gives them their ids.
    calls: u64,
    opened_at: Option<Instant>,
}

#[derive(Debug)]
struct OpenCallStream {
    requests: mpsc::Sender<pb::Envelope>,
    /// The calls that are waiting for replies. `None` until the server has accepted the stream, and again
    /// after the stream has ended.
    waiting: Arc<Mutex<Option<Waiting>>>,
    pass: Option<HeaderValue>,
}

impl Calls {
    /// Creates a call stream for the gRPC method at `path`. The stream runs on the current runtime.
    pub fn new(channel: Channel, path: &'static str) -> Calls {
        Calls(Arc::new(CallsInner { channel, path, runtime: Handle::current(), state: Mutex::default() }))
    }

    /// Creates a call stream to the same method over [another connection](Channel::another).
    #[must_use]
    pub fn another(&self) -> Calls {
        Calls::new(self.0.channel.another(), self.0.path)
    }

    /// Sends `request` on the stream. Returns `None` if the caller must make an ordinary call instead.
    ///
    /// # Errors
    /// Fails if the connection broke, in which case the request may have arrived.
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

    fn open(&self, pass: Option<HeaderValue>) -> OpenCallStream {
        let (requests, mut unsent) = mpsc::channel(STREAM_CALLS_MAX);
        let stream = OpenCallStream { requests, waiting: Arc::default(), pass };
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
            // The receiver may have been dropped because the caller got its reply from another host.
            let _ = reply.send(Ok(message));
        }
    }
    Ok(())
}
