//! The HTTP transport for `object_store`. An attempt has no time limit while bytes are being transferred, and
//! is aborted when it has been idle for too long.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, RANGE};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use md5::{Digest as _, Md5};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::rustls;

use crate::error::{causes, root_cause};
use crate::key_file::KeyFile;
use crate::raw::{self, CloudRequestSigner, RequestAmendment};
use crate::s3_options::S3Options;
use crate::settings::PAUSE_MAX;
use crate::{Error, ErrorKind, description, listing};

/// Size of the chunks in which a request body is passed to the connection. Each chunk that the connection
/// accepts counts as progress.
const PIECE_BYTES: usize = 64 << 10;
/// After this many consecutive rejections, optional headers (tags and non-ASCII values) are no longer sent. A
/// single rejection may just be caused by the characters in one tag.
const HEADER_REFUSALS_MAX: u32 = 4;
/// Connect timeout. It leaves time for a handshake that is queued behind uploads on a saturated link.
const CONNECT_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
pub(crate) struct Connector {
    /// The value of [`Settings::timeout`](crate::Settings::timeout).
    pub timeout: Duration,
    /// The only certificate authorities to trust, or `None` to trust the system's.
    pub issuers: Option<Vec<reqwest::Certificate>>,
    /// Signs requests again after the transport has modified them. Set once `object_store` has chosen its
    /// credentials.
    pub signer: Arc<OnceLock<CloudRequestSigner>>,
    pub key_file: Option<Arc<KeyFile>>,
    pub s3_options: S3Options,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true");
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("eggsfs/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .no_gzip()
            .https_only(!allows_http)
            .connect_timeout(CONNECT_MAX)
            .tcp_user_timeout(None);
        if let Some(issuers) = &self.issuers {
            builder = builder.tls_certs_only(issuers.clone());
        }
        let client = builder
            .build()
            .map_err(|error| object_store::Error::Generic { store: "HTTP", source: error.into() })?;
        Ok(HttpClient::new(CloudTransport {
            client,
            timeout: self.timeout,
            signer: Arc::clone(&self.signer),
            key_file: self.key_file.clone(),
            s3_options: self.s3_options.clone(),
            needs_digests: AtomicBool::new(false),
            header_refusals: AtomicU32::new(0),
        }))
    }
}

#[derive(Debug)]
struct CloudTransport {
    client: reqwest::Client,
    timeout: Duration,
    signer: Arc<OnceLock<CloudRequestSigner>>,
    key_file: Option<Arc<KeyFile>>,
    s3_options: S3Options,
    /// Whether the server has accepted a PUT only after a `Content-MD5` header was added.
    needs_digests: AtomicBool,
    /// Number of consecutive objects that the server accepted only without their optional headers.
    header_refusals: AtomicU32,
}

/// When a request last sent bytes.
type LastSent = Arc<Mutex<Instant>>;

#[async_trait::async_trait]
impl HttpService for CloudTransport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = listing::is_listing(&request);
        let is_amended = raw::amend(&mut request).map_err(invalid)?;
        let has_new_headers = self.s3_options.add_upload_headers(&mut request);
        if is_amended || has_new_headers {
            self.sign_again(&mut request).await?;
        }
        description::add_extra_headers(&mut request);
        let mut response = self.exchange_with_optional(&mut request).await?;
        if is_decompressed(&request, &response) {
            request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
            response = self.exchange(&mut request).await?;
        }
        if !response.status().is_success() {
            return Ok(response);
        }
        if is_listing {
            return listing::with_any_keys(response).await;
        }
        if matches!(*request.method(), Method::GET | Method::HEAD) {
            description::extract_description(&mut response);
        }
        if request.extensions().get::<RequestAmendment>().is_some_and(|amend| !amend.asks_for_object()) {
            return raw::as_object(response).await;
        }
        Ok(response)
    }
}

impl CloudTransport {
    fn idle_timeout(&self) -> Duration {
        self.timeout / 2
    }

    async fn sign_again(&self, request: &mut HttpRequest) -> Result<(), HttpError> {
        let Some(signer) = self.signer.get() else { return Ok(()) };
        signer.sign_again(request).await.map_err(invalid)
    }

    /// Sends a request. If it is rejected, retries it without its [optional
    /// headers](description::optional_headers).
    async fn exchange_with_optional(&self, request: &mut HttpRequest) -> Result<HttpResponse, HttpError> {
        let optional = description::optional_headers(request);
        if optional.is_empty() {
            return self.exchange_with_digest(request).await;
        }
        if self.header_refusals.load(Ordering::Relaxed) < HEADER_REFUSALS_MAX {
            let response = self.exchange_with_digest(request).await?;
            if !matches!(response.status().as_u16(), 400 | 403 | 501) {
                self.header_refusals.store(0, Ordering::Relaxed);
                return Ok(response);
            }
        }
        for header in optional {
            request.headers_mut().remove(header);
        }
        self.sign_again(request).await?;
        let response = self.exchange_with_digest(request).await?;
        self.header_refusals.fetch_add(response.status().is_success().into(), Ordering::Relaxed);
        Ok(response)
    }

    /// Sends a request, with an MD5 checksum if the server requires one. A bucket with a default retention
    /// rejects a PUT without a checksum with status 400. Every server supports MD5, but it is slow to
    /// compute, so it is sent only after such a rejection.
    async fn exchange_with_digest(&self, request: &mut HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_put = request.method() == Method::PUT;
        if !is_put || !self.needs_digests.load(Ordering::Relaxed) {
            let response = self.exchange(request).await?;
            if !is_put || response.status() != StatusCode::BAD_REQUEST {
                return Ok(response);
            }
        }
        let digest = md5_of(request.body().clone()).await?;
        request.headers_mut().insert("content-md5", digest);
        self.sign_again(request).await?;
        let response = self.exchange(request).await?;
        self.needs_digests.fetch_or(response.status().is_success(), Ordering::Relaxed);
        Ok(response)
    }

    /// Sends a request. If it fails and the keys in their file have changed, retries it with the new keys.
    async fn exchange(&self, request: &mut HttpRequest) -> Result<HttpResponse, HttpError> {
        let Some(key_file) = &self.key_file else { return self.exchange_patiently(request).await };
        let generation = key_file.generation();
        // `object_store` signs a request only once for all its retries, so the signature may be outdated.
        if generation > 0 {
            self.sign_again(request).await?;
        }
        let outcome = self.exchange_patiently(request).await;
        // A server that rejects the keys of an upload may close the connection before its response is read.
        if outcome.as_ref().is_ok_and(|response| !matches!(response.status().as_u16(), 400 | 401 | 403)) {
            return outcome;
        }
        key_file.reload().await;
        if key_file.generation() == generation {
            return outcome;
        }
        self.sign_again(request).await?;
        self.exchange_patiently(request).await
    }

    /// Sends a request, and retries it if it was a slow upload that failed temporarily. `object_store`
    /// measures its retry timeout from the first attempt, so it would never retry a slow upload itself.
    async fn exchange_patiently(&self, request: &mut HttpRequest) -> Result<HttpResponse, HttpError> {
        let began = Instant::now();
        let last_sent = Arc::new(Mutex::new(began));
        let mut outcome = self.attempt(request, &last_sent).await;
        let was_slow = *last_sent.lock() - began > self.idle_timeout() / 2;
        let deadline = Instant::now() + self.timeout;
        while was_slow && is_temporary_failure(&outcome) && Instant::now() < deadline {
            sleep(PAUSE_MAX).await;
            // Sign the request again before the retry, because its signature may have expired.
            self.sign_again(request).await?;
            outcome = self.attempt(request, &last_sent).await;
        }
        outcome
    }

    async fn attempt(&self, request: &HttpRequest, last_sent: &LastSent) -> Result<HttpResponse, HttpError> {
        *last_sent.lock() = Instant::now();
        let request = request.clone().map(|body| watched(body, Arc::clone(last_sent)));
        let mut answer = Box::pin(self.client.execute(request.try_into().map_err(broken)?));
        let deadline = || *last_sent.lock() + self.idle_timeout();
        loop {
            match timeout_at(deadline(), &mut answer).await {
                Ok(answer) => {
                    let response = http::Response::from(answer.map_err(broken)?);
                    return Ok(response.map(|body| with_idle_timeout(body, self.idle_timeout())));
                }
                Err(_) if deadline() > Instant::now() => {}
                Err(_) => return Err(idle_timeout_error(self.idle_timeout())),
            }
        }
    }
}

async fn md5_of(body: HttpRequestBody) -> Result<HeaderValue, HttpError> {
    let pieces: Vec<Bytes> = body.into_data_stream().try_collect().await?;
    let hash = move || pieces.iter().fold(Md5::new(), Md5::chain_update).finalize();
    let digest = tokio::task::spawn_blocking(hash).await.map_err(invalid)?;
    BASE64.encode(&digest).parse().map_err(invalid)
}

fn is_temporary_failure(outcome: &Result<HttpResponse, HttpError>) -> bool {
    match outcome {
        Ok(response) => crate::error::is_busy(response.status().as_u16()),
        Err(error) => error.kind() == HttpErrorKind::Request,
    }
}

/// Returns whether the server decompressed the object. Google decompresses an object that is stored with gzip
/// unless the request accepts gzip, and the response then has neither range nor length. The first attempt
/// does not accept gzip, because other servers would then compress objects that they store uncompressed.
fn is_decompressed(request: &HttpRequest, response: &HttpResponse) -> bool {
    let lacks_length = request.method() == Method::HEAD && !response.headers().contains_key(CONTENT_LENGTH);
    response.status() == StatusCode::OK && (lacks_length || request.headers().contains_key(RANGE))
}

fn watched(body: HttpRequestBody, last_sent: LastSent) -> reqwest::Body {
    // Pass a contiguous body on unchanged. Only object contents are split into several buffers, and
    // `object_store` sets their length header.
    if let Some(short) = body.as_bytes() {
        return short.clone().into();
    }
    let pieces = |mut bytes: Bytes| {
        let next = move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(PIECE_BYTES)));
        stream::iter(std::iter::from_fn(next).map(Ok::<_, HttpError>))
    };
    let pieces = body.into_data_stream().map_ok(pieces).try_flatten();
    reqwest::Body::wrap_stream(pieces.inspect(move |_| *last_sent.lock() = Instant::now()))
}

fn with_idle_timeout(body: reqwest::Body, idle_timeout: Duration) -> HttpResponseBody {
    HttpResponseBody::new(StreamBody::new(stream::try_unfold(body, move |mut body| async move {
        let frame =
            timeout(idle_timeout, body.frame()).await.map_err(|_| idle_timeout_error(idle_timeout))?;
        Ok(frame.transpose().map_err(broken)?.map(|frame| (frame, body)))
    })))
}

/// Builds an error for an unavailable server. `object_store` retries every request that fails with this
/// `HttpErrorKind`.
fn unavailable_error(why: &str) -> HttpError {
    let error = Error::new(ErrorKind::Away, format!("no response from the server: {why}"));
    HttpError::new(HttpErrorKind::Request, error)
}

fn idle_timeout_error(time: Duration) -> HttpError {
    unavailable_error(&format!(
        "no bytes were transferred for {}, half of --cloud-timeout",
        humantime::format_duration(time)
    ))
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::InvalidRequest, error)
}

fn broken(error: reqwest::Error) -> HttpError {
    let error = error.without_url();
    if error.is_builder() {
        return invalid(error);
    }
    let Some(why) = causes(&error).find_map(certificate_error) else {
        return unavailable_error(&root_cause(&error));
    };
    let message = match why {
        rustls::CertificateError::UnknownIssuer => "its issuer is unknown".to_owned(),
        other => other.to_string(),
    };
    let message = format!(
        "the server's certificate is not trusted: {message}. Set SSL_CERT_FILE, or AWS_CA_BUNDLE for S3, to a file of trusted CA certificates"
    );
    invalid(Error::new(ErrorKind::Unusable, message))
}

/// Extracts the certificate error from `error`, if any. An `io::Error` is unwrapped explicitly, because it
/// does not list the error that it wraps among its sources.
fn certificate_error<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a rustls::CertificateError> {
    match error.downcast_ref() {
        Some(rustls::Error::InvalidCertificate(why)) => Some(why),
        _ => certificate_error(error.downcast_ref::<io::Error>()?.get_ref()?),
    }
}

#[cfg(test)]
mod tests {
    use object_store::PutPayload;
    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;

    const MIB: usize = 1 << 20;
    /// Size of the test upload in MiB. It is far larger than a connection's buffers.
    const MIBS: usize = 48;

    /// Reads a request, pausing after each MiB, and sends `answer`. The connection stays open.
    async fn serve(listener: &TcpListener, pause: Duration, answer: &str) -> BufReader<TcpStream> {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        while stream.read_line(&mut String::new()).await.unwrap() > 2 {}
        let mut piece = vec![0; MIB];
        for _ in 0..MIBS {
            stream.read_exact(&mut piece).await.unwrap();
            sleep(pause).await;
        }
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn attempt_times_out_only_when_idle_and_slow_upload_is_retried() {
        crate::settings::install_tls();
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(128 << 10).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(2).unwrap();
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
        let transport = CloudTransport {
            client,
            timeout: Duration::from_secs(6),
            signer: Arc::default(),
            key_file: None,
            s3_options: S3Options::default(),
            needs_digests: false.into(),
            header_refusals: AtomicU32::new(0),
        };
        let request = http::Request::put(format!("http://{}/key", listener.local_addr().unwrap()))
            .header(CONTENT_LENGTH, MIBS * MIB)
            .body(PutPayload::from(vec![0; MIBS * MIB]).into());
        let _server = tokio::spawn(async move {
            let _unanswered = serve(&listener, Duration::from_millis(90), "").await;
            serve(&listener, Duration::ZERO, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n1").await
        });
        let response = transport.call(request.unwrap()).await.unwrap();
        let unfinished = response.into_body().bytes().await.unwrap_err();
        assert!(unfinished.to_string().contains("--cloud-timeout"), "{unfinished}");
    }
}
