//! A gRPC server for a Unix socket.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use eggs_daemon::{BoxFuture, CancellationToken};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::{Code, Request, Response, Status};

use super::authority;
use super::codec::BytesCodec;

/// Maximum number of concurrent connections. The kubelet opens one for each call, and a node has a few
/// hundred volumes at most.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum number of concurrent calls, including those whose callers have given up.
const CALLS_MAX: u32 = 1024;
/// Maximum size of a request. CSI limits strings to 128 bytes and maps to 4 KiB, but Secrets may be larger.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Size of the buffer between the socket and the HTTP/2 parser.
const PIPE_BYTES: usize = 16 << 10;
/// How long running calls may delay shutdown. Calls that are cut off are retried by their callers.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failure to accept, such as a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Handler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

/// The calls that a socket answers. All others get `Unimplemented`.
#[derive(Clone, Default)]
pub struct GrpcRoutes(BTreeMap<&'static str, Handler>);

impl fmt::Debug for GrpcRoutes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl GrpcRoutes {
    /// Adds a call handler, such as `async fn stage(self: Arc<Self>, request: Q) -> Result<A, Status>`. The
    /// handler runs to completion even if the caller gives up, so it must bound its own waits.
    pub fn with<S, Q, A, F>(
        mut self,
        path: &'static str,
        service: &Arc<S>,
        call: impl Fn(Arc<S>, Q) -> F + Send + Sync + 'static,
    ) -> GrpcRoutes
    where
        S: Send + Sync + 'static,
        Q: Message + Default,
        A: Message,
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let service = Arc::clone(service);
        let handler = move |request: Bytes| -> BoxFuture<'static, Result<Bytes, Status>> {
            let unreadable = |error| Status::invalid_argument(format!("cannot decode the request: {error}"));
            let running = Q::decode(request).map(|request| Box::pin(call(Arc::clone(&service), request)));
            let running = running.map_err(unreadable);
            Box::pin(async move { Ok(Bytes::from(running?.await?.encode_to_vec())) })
        };
        self.0.insert(path, Arc::new(handler));
        self
    }
}

/// Listens at `path`, replacing any stale socket left by an earlier process. Only this process's user and
/// group may connect.
pub fn bind(path: &Path) -> anyhow::Result<UnixListener> {
    let context = || format!("cannot listen at {}", path.display());
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).with_context(context)?;
    }
    if let Ok(found) = std::fs::symlink_metadata(path) {
        if !found.file_type().is_socket() {
            bail!("{}: it exists, and is not a socket", context());
        }
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            bail!("{}: another process is listening there", context());
        }
        std::fs::remove_file(path).with_context(context)?;
    }
    let listener = UnixListener::bind(path).with_context(context)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660)).with_context(context)?;
    Ok(listener)
}

struct UnixGrpcServer {
    routes: GrpcRoutes,
    calls: Arc<Semaphore>,
}

/// Serves calls until `stop` is cancelled, then gives running calls a few seconds to finish.
pub async fn serve(listener: UnixListener, routes: GrpcRoutes, stop: CancellationToken) {
    let server = Arc::new(UnixGrpcServer { routes, calls: Arc::new(Semaphore::new(CALLS_MAX as usize)) });
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, _)) => drop(connections.spawn(Arc::clone(&server).connection(socket))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    let _ = tokio::time::timeout(STOP_TIMEOUT, server.calls.acquire_many(CALLS_MAX)).await;
    connections.shutdown().await;
}

impl UnixGrpcServer {
    async fn connection(self: Arc<Self>, socket: UnixStream) {
        let (from_client, to_client) = socket.into_split();
        let (repaired, mut to_parser) = tokio::io::duplex(PIPE_BYTES);
        let repairing = async move {
            let _ = authority::copy(from_client, &mut to_parser).await;
            let _ = to_parser.shutdown().await;
            // Never complete this future. The HTTP/2 parser detects the end of the stream and closes the
            // connection.
            std::future::pending::<()>().await;
        };
        let service = hyper::service::service_fn(move |request| Arc::clone(&self).answer(request));
        let io = TokioIo::new(tokio::io::join(repaired, to_client));
        let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(io, service);
        tokio::select! {
            () = repairing => {}
            served = serving => {
                if let Err(error) = served {
                    tracing::debug!(%error, "a connection failed");
                }
            }
        }
    }

    fn answer(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> BoxFuture<'static, Result<http::Response<tonic::body::Body>, Infallible>> {
        Box::pin(async move {
            let Some((&path, handler)) = self.routes.0.get_key_value(request.uri().path()) else {
                let why = format!("this socket does not implement {}", request.uri().path());
                return Ok(Status::unimplemented(why).into_http());
            };
            let call = UnaryCall { path, handler: Arc::clone(handler), calls: Arc::clone(&self.calls) };
            let mut grpc = tonic::server::Grpc::new(BytesCodec).max_decoding_message_size(REQUEST_BYTES_MAX);
            Ok(grpc.unary(call, request).await)
        })
    }
}

struct UnaryCall {
    path: &'static str,
    handler: Handler,
    calls: Arc<Semaphore>,
}

impl tonic::server::UnaryService<Bytes> for UnaryCall {
    type Response = Bytes;
    type Future = BoxFuture<'static, Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let Ok(permit) = Arc::clone(&self.calls).try_acquire_owned() else {
            return Box::pin(std::future::ready(Err(Status::unavailable("too many concurrent calls"))));
        };
        let path = self.path;
        let running = (self.handler)(request.into_inner());
        // Run the call in its own task, so that it is not cancelled halfway when its caller gives up.
        let task = tokio::spawn(async move {
            let reply = running.await;
            drop(permit);
            log(path, &reply);
            reply
        });
        Box::pin(async move {
            let reply = task.await.map_err(|error| Status::internal(error.to_string()))?;
            reply.map(Response::new)
        })
    }
}

/// Logs the result of a call. Requests are never logged, because they may contain logins.
fn log(call: &str, reply: &Result<Bytes, Status>) {
    match reply {
        Ok(_) => tracing::debug!(call, "answered"),
        Err(status) if status.code() == Code::Aborted => {
            tracing::debug!(call, why = status.message(), "not done yet");
        }
        Err(status) => tracing::warn!(call, code = ?status.code(), why = status.message(), "refused"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::grpc::UnixGrpcClient;

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;

    fn start(socket: &Path) {
        let routes =
            GrpcRoutes::default().with("/s/Echo", &Arc::new(()), |_, text: String| async { Ok(text) });
        tokio::spawn(serve(bind(socket).unwrap(), routes, CancellationToken::new()));
    }

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    #[tokio::test]
    async fn a_socket_is_taken_over_only_if_nothing_listens() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("csi.sock");
        drop(bind(&socket).unwrap());
        let caller = UnixGrpcClient::new(&socket);
        assert_eq!(caller.call::<()>("/s/Echo", &()).await.unwrap_err().code(), Code::Unavailable);
        start(&socket);
        assert!(bind(&socket).is_err());
        assert_eq!(caller.call::<String>("/s/Echo", &"text".to_owned()).await.unwrap(), "text");
        assert_eq!(caller.call::<()>("/s/Echo", &7_u32).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(caller.call::<()>("/s/Other", &()).await.unwrap_err().code(), Code::Unimplemented);
        let file = folder.path().join("file");
        std::fs::write(&file, "stays").unwrap();
        assert!(bind(&file).is_err() && file.is_file());
    }

    #[tokio::test]
    async fn socket_path_as_authority_is_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("csi.sock");
        start(&socket);
        let mut stream = UnixStream::connect(&socket).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        stream.write_all(&frame(SETTINGS, 0, 0, b"")).await.unwrap();
        // The second request takes the authority from the dynamic table.
        for (number, authority) in [(1, &b"\x41\x09/csi.sock"[..]), (3, b"\xbe")] {
            let fields = [b"\x83\x86\x04\x07/s/Echo", authority].concat();
            stream.write_all(&frame(HEADERS, 4, number, &fields)).await.unwrap();
            stream.write_all(&frame(DATA, 1, number, &[0; 5])).await.unwrap();
            let mut head = [0xff; 9];
            while (head[3], head[8]) != (DATA, number) {
                stream.read_exact(&mut head).await.unwrap();
                assert_ne!(head[3], RESET);
                let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
                stream.read_exact(&mut payload).await.unwrap();
            }
        }
    }
}
