//! The listener: TLS, connection limits and idle timeouts (S3-5).

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use eggs_client::{Client, ClientBuilder};
use eggs_daemon::server::{self, BindError};
use eggs_daemon::{BoxFuture, CancellationToken};
use eggs_transfer::{IdleTimer, SILENCE_MAX};
use eggs_wire::{BrowserCertificate, Buffered};
use futures_util::future::{FutureExt as _, OptionFuture};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, rustls};
use tokio_util::sync::DropGuard;

use crate::args::Settings;
use crate::callers::{ANONYMOUS, Callers};
use crate::handler::S3RequestHandler;
use crate::root_key::{InstalledRootKey, RootKey};

/// Maximum number of open connections. Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 1024;
/// The size of a connection's read buffer, which also limits the head of a request.
const BUFFER_BYTES: usize = 128 << 10;
/// How long a closing connection keeps reading. Unread bytes would reset the connection before the client has
/// read the response.
const LINGER: Duration = Duration::from_secs(2);
/// How long requests may take after the gateway was told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failure to connect or to accept, such as too many open files.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(
        "S3 on {0} needs a certificate (--tls-certificate), or --plain behind a proxy; in up and eggs-host these flags begin with --s3-"
    )]
    Plain(SocketAddr),
    #[error("{0}")]
    Certificate(String),
    #[error("{0}")]
    RootKey(String),
}

/// A gateway that has bound its port.
#[derive(Debug)]
pub struct Gateway {
    listener: TcpListener,
    address: SocketAddr,
    tls: Option<Arc<rustls::ServerConfig>>,
    settings: Settings,
    root_key: Option<RootKey>,
}

impl Gateway {
    pub async fn bind(address: SocketAddr, settings: &Settings) -> Result<Gateway, StartError> {
        let root_key = settings.root_key.read().map_err(StartError::RootKey)?;
        let tls = match settings.tls_certificate.as_ref().zip(settings.tls_key.as_ref()) {
            Some((chain, key)) => Some(
                BrowserCertificate::of_files(chain, key).and_then(tls).map_err(StartError::Certificate)?,
            ),
            None if settings.plain || address.ip().is_loopback() => None,
            None => return Err(StartError::Plain(address)),
        };
        let listener = server::bind(address).await?;
        let address = listener.local_addr().map_err(|source| BindError { address, source })?;
        Ok(Gateway { listener, address, tls, settings: settings.clone(), root_key })
    }

    /// Binds a gateway if an address is given, for a program whose gateway is optional.
    pub async fn bind_if(
        address: Option<SocketAddr>,
        settings: &Settings,
    ) -> Result<Option<Gateway>, StartError> {
        if address.is_none() && settings.root_key.read().is_ok_and(|key| key.is_some()) {
            return Err(StartError::RootKey(
                "an access key for S3 is set, but S3 is off: add --s3".to_owned(),
            ));
        }
        OptionFuture::from(address.map(|address| Gateway::bind(address, settings))).await.transpose()
    }

    /// Runs the gateway alongside a cluster or host in the same process, as soon as the cluster responds.
    pub fn spawn(self, cluster: ClientBuilder) -> Running {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let installed = CancellationToken::new();
        // Without a root key the guard is dropped here, which cancels `installed` immediately.
        let installing = self.has_root_key().then_some(installed.clone().drop_guard());
        let task = tokio::spawn(async move {
            match stopped.run_until_cancelled(join(cluster)).await {
                Some(Ok(client)) => {
                    tracing::info!(address = %self.address, "s3 is ready");
                    self.install_and_serve(client, stopped, installing).await;
                }
                Some(Err(error)) => tracing::error!(%error, "cannot serve S3"),
                None => {}
            }
        });
        Running { task, stop, installed }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns whether the settings include an access key, in which case the gateway needs the cluster
    /// secret.
    pub fn has_root_key(&self) -> bool {
        self.root_key.is_some()
    }

    /// `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Returns the URL for S3 clients. If the gateway listens on all addresses, the URL uses `host`, the name
    /// by which others reach this machine.
    pub fn endpoint(&self, host: &str) -> String {
        if self.address.ip().is_unspecified() {
            format!("{}://{host}:{}", self.scheme(), self.address.port())
        } else {
            format!("{}://{}", self.scheme(), self.address)
        }
    }

    /// Serves S3 requests until `stop` is cancelled. `client` has a gateway's login or the cluster secret,
    /// and is used only to look up access keys.
    pub fn serve(self, client: Client, stop: CancellationToken) -> BoxFuture<'static, ()> {
        self.install_and_serve(client, stop, None)
    }

    fn install_and_serve(
        self,
        client: Client,
        stop: CancellationToken,
        until_installed: Option<DropGuard>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let installing = OptionFuture::from(self.root_key.as_ref().map(|key| install(key, &client)));
            let Some(root_key) = stop.run_until_cancelled(Box::pin(installing)).await else { return };
            drop(until_installed);
            let handler = Arc::new(S3RequestHandler::new(Callers::new(client, root_key), &self.settings));
            let mut connections = JoinSet::new();
            let mut sweeps = tokio::time::interval(SILENCE_MAX);
            loop {
                metrics::gauge!("eggs_s3_connections").set(connections.len() as f64);
                tokio::select! {
                    () = stop.cancelled() => break,
                    Some(_) = connections.join_next() => {}
                    _ = sweeps.tick() => handler.callers.sweep(),
                    accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                        Ok((socket, _)) => drop(connections.spawn(connect(socket, self.tls.clone(), Arc::clone(&handler), stop.clone()))),
                        Err(_) => sleep(RETRY_PAUSE).await,
                    },
                }
            }
            drop(self.listener);
            let _ = timeout(STOP_TIMEOUT, connections.join_all()).await;
        })
    }
}

/// Installs the root key, retrying until it succeeds. Requests wait at the port meanwhile, so the first one
/// finds its bucket.
async fn install(key: &RootKey, client: &Client) -> InstalledRootKey {
    loop {
        match key.install(client).await {
            Ok(installed) => return installed,
            Err(error) => tracing::warn!(%error, "cannot add the access key yet"),
        }
        sleep(10 * RETRY_PAUSE).await;
    }
}

/// A gateway in a task of its own.
#[derive(Debug)]
pub struct Running {
    task: JoinHandle<()>,
    stop: CancellationToken,
    installed: CancellationToken,
}

impl Running {
    /// Waits until the configured access key and buckets exist. The wait is bounded, because the cluster may
    /// still lack its hosts.
    pub async fn await_buckets(&self) {
        const WAIT_MAX: Duration = Duration::from_secs(10);
        let _ = tokio::time::timeout(WAIT_MAX, self.installed.cancelled()).await;
    }

    /// Stops the gateway, letting requests in progress finish.
    pub async fn stop(self) {
        self.stop.cancel();
        let _ = self.task.await;
    }
}

/// Waits for the cluster, and checks that it gives access keys to this client.
pub fn join(cluster: ClientBuilder) -> BoxFuture<'static, eggs_client::Result<Client>> {
    Box::pin(async move {
        loop {
            let connected = async {
                let client = cluster.clone().connect().await?;
                client.open_access_key(ANONYMOUS).await.map(|_| client)
            };
            match connected.await {
                Err(error) if error.is_unreachable() => tracing::warn!(%error, "waiting for the cluster"),
                connected => return connected,
            }
            sleep(RETRY_PAUSE).await;
        }
    })
}

/// Builds the TLS configuration. Unlike the cluster's ports, this one also accepts TLS 1.2, which some S3
/// clients need.
#[expect(
    deprecated,
    reason = "the provider with post-quantum key exchange takes many times as long to build"
)]
fn tls(certificate: BrowserCertificate) -> Result<Arc<rustls::ServerConfig>, String> {
    let builder =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    Ok(Arc::new(builder.with_no_client_auth().with_cert_resolver(Arc::new(certificate))))
}

async fn connect(
    socket: TcpStream,
    tls: Option<Arc<rustls::ServerConfig>>,
    handler: Arc<S3RequestHandler>,
    stop: CancellationToken,
) {
    let _ = socket.set_nodelay(true);
    let socket = WriteTimeoutSocket { socket, silence: IdleTimer::default() };
    let Some(tls) = tls else { return answer(socket, handler, stop).await };
    let socket = Buffered::new(socket);
    let greeted = stop.run_until_cancelled(timeout(SILENCE_MAX, TlsAcceptor::from(tls).accept(socket)));
    if let Some(Ok(Ok(encrypted))) = Box::pin(greeted).await {
        Box::pin(answer(encrypted, handler, stop)).await;
    }
}

async fn answer(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    handler: Arc<S3RequestHandler>,
    stop: CancellationToken,
) {
    let service = service_fn(|request| Arc::clone(&handler).answer(request).map(Ok::<_, Infallible>).boxed());
    let mut http = http1::Builder::new();
    // `half_close` keeps a multi-step operation from being dropped partway when its client disconnects.
    http.timer(TokioTimer::new())
        .header_read_timeout(SILENCE_MAX)
        .max_buf_size(BUFFER_BYTES)
        .half_close(true);
    {
        let mut connection = pin!(http.serve_connection(TokioIo::new(&mut stream), service));
        if stop.run_until_cancelled(connection.as_mut()).await.is_none() {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
            return;
        }
    }
    let _ = stream.shutdown().await;
    let _ = timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
}

/// A socket whose writes fail if its client does not read.
struct WriteTimeoutSocket {
    socket: TcpStream,
    silence: IdleTimer,
}

impl AsyncRead for WriteTimeoutSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for WriteTimeoutSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        self.silence
            .watch(cx, written)
            .map(|written| written.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
