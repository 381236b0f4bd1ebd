//! The HTTP routes of the cache's port, and their access control.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use eggs_client::{Cache, ClientError, ListOptions, Peer, Refusal};
use eggs_daemon::server::caller_of;
use eggs_proto::access::Needs;
use eggs_transfer::Error as TransferError;
use eggs_wire::bulk;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio_stream::wrappers::ReceiverStream;

use crate::files;
use crate::server::CacheServerState;

/// Maximum number of files in one `/api/cache` response.
const PAGE: u32 = 256;
/// Headers that stop browsers from rendering, running or embedding a response.
const HEADERS: [(&str, &str); 4] = [
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "default-src 'none'; sandbox"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// An error response: a status, and the message for `{"error": …}`.
#[derive(Debug)]
pub(crate) struct CacheApiError(pub StatusCode, pub String);

pub(crate) type Answer = Result<Response, CacheApiError>;

impl IntoResponse for CacheApiError {
    fn into_response(self) -> Response {
        (self.0, Json(json!({ "error": self.1 }))).into_response()
    }
}

impl From<ClientError> for CacheApiError {
    fn from(error: ClientError) -> CacheApiError {
        let status = match (&error, error.refusal()) {
            (_, Some(Refusal::NotFound | Refusal::NotDirectory)) => StatusCode::NOT_FOUND,
            (_, Some(Refusal::PermissionDenied)) => StatusCode::FORBIDDEN,
            (_, Some(Refusal::NoSpace)) => StatusCode::INSUFFICIENT_STORAGE,
            (_, Some(Refusal::Exists | Refusal::IsDirectory | Refusal::IsRoot | Refusal::Changed)) => {
                StatusCode::CONFLICT
            }
            (ClientError::Unreachable { .. }, _) | (_, Some(Refusal::Busy)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            (ClientError::Invalid(_), _) | (_, Some(_)) => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        };
        CacheApiError(status, error.to_string())
    }
}

impl From<TransferError> for CacheApiError {
    fn from(error: TransferError) -> CacheApiError {
        match error {
            TransferError::Busy => CacheApiError(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            TransferError::Cut | TransferError::Silent => {
                CacheApiError(StatusCode::BAD_REQUEST, error.to_string())
            }
            TransferError::Cluster(error) => error.into(),
        }
    }
}

pub(crate) fn router(state: &Arc<CacheServerState>) -> Router {
    let api = Router::new()
        .route(bulk::READ_PIECE, post(read_piece))
        .route("/api/files/{*path}", any(files::answer))
        .route("/api/peers", get(peers))
        .route("/api/peers/{id}/heartbeat", post(heartbeat))
        .route("/api/cache", get(cached_files))
        .route("/api/cache/stats", get(stats))
        .route("/api/health", get(health))
        .route("/healthz", get(health))
        .route_layer(from_fn(guard));
    let client = state.config.client.clone();
    api.with_state(Arc::clone(state))
        .merge(eggs_daemon::metrics::router_with(move || client.metrics().to_prometheus()))
}

/// Rejects requests from web pages and from callers without a token. The local user's browser would otherwise
/// be accepted as that user. Requests from pages can be recognised because browsers send headers that
/// identify the page, or at least its kind, and other programs do not.
async fn guard(request: Request, next: Next) -> Response {
    let is_of_page = request.headers().contains_key(header::ORIGIN)
        || request.headers().contains_key(header::REFERER)
        || request.headers().get("sec-fetch-site").is_some_and(|site| site != "none");
    let mut response = if is_of_page {
        CacheApiError(StatusCode::FORBIDDEN, "web pages cannot use this API".to_owned()).into_response()
    } else if request.uri().path() != "/healthz" && !caller_of(request.extensions()).may(Needs::ADMIN, false)
    {
        CacheApiError(StatusCode::UNAUTHORIZED, "a token is needed: `eggsctl cache token`".to_owned())
            .into_response()
    } else {
        next.run(request).await
    };
    response.headers_mut().extend(
        HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))),
    );
    response
}

async fn read_piece(State(state): State<Arc<CacheServerState>>, request: Request) -> Response {
    metrics::counter!("eggs_cache_peer_requests_total").increment(1);
    match bulk::only(bulk::parts(tonic::body::Body::new(request.into_body()))).await {
        Ok(request) => bulk::respond(ReceiverStream::new(state.home.answer(request))).into_response(),
        Err(status) => status.into_http(),
    }
}

/// Returns the decoded bytes of a query parameter.
pub(crate) fn parameter(uri: &Uri, name: &str) -> Option<Vec<u8>> {
    let value = uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(&value.replace('+', " ")).collect())
}

pub(crate) fn json_peer(peer: &Peer) -> Value {
    json!({ "id": peer.address, "host": peer.host, "capacity_bytes": peer.capacity_bytes, "used_bytes": peer.used_bytes })
}

async fn peers(State(state): State<Arc<CacheServerState>>) -> Answer {
    let peers = state.config.client.peers().await?.iter().map(json_peer).collect::<Value>();
    Ok(Json(json!({ "peers": peers })).into_response())
}

/// Sends this cache's heartbeat now, and returns the given peer if it has reported to the registry recently.
async fn heartbeat(State(state): State<Arc<CacheServerState>>, Path(id): Path<String>) -> Answer {
    state.heartbeat().await?;
    let peer = state
        .config
        .client
        .peers()
        .await?
        .iter()
        .find(|peer| peer.address == id || peer.host == id)
        .map(json_peer);
    Ok(Json(peer.ok_or_else(|| CacheApiError(StatusCode::NOT_FOUND, "there is no such peer".to_owned()))?)
        .into_response())
}

/// Lists the cached files of one directory. The cache does not store names, so this lists the directory and
/// looks up each file.
async fn cached_files(State(state): State<Arc<CacheServerState>>, uri: Uri) -> Answer {
    let client = &state.config.client;
    let after = parameter(&uri, "after").unwrap_or_default().into();
    let options = ListOptions { after, page: PAGE, ..ListOptions::default() };
    let mut listing = client.list(parameter(&uri, "path").unwrap_or_else(|| b"/".to_vec()), options).await?;
    let page = listing.next_page().await?.unwrap_or_default();
    let mut files = Vec::new();
    for entry in page.iter().filter(|entry| entry.target.is_file()) {
        let Ok(file) = client.open_inode(entry.target).await else { continue };
        let cached = file.cached(0..file.size()).await?.cached;
        files.extend(
            (cached > 0)
                .then(|| json!({ "name": entry.name_lossy(), "size": file.size(), "cached_bytes": cached })),
        );
    }
    let encoded =
        |name| percent_encoding::percent_encode(name, percent_encoding::NON_ALPHANUMERIC).to_string();
    let after = page.last().filter(|_| !listing.has_ended()).map(|last| encoded(&last.name));
    Ok(Json(json!({ "files": files, "after": after })).into_response())
}

async fn stats(State(state): State<Arc<CacheServerState>>) -> Answer {
    let usage = |cache: &Cache| {
        let cache = cache.clone();
        async {
            tokio::task::spawn_blocking(move || cache.usage().ok())
                .await
                .ok()
                .flatten()
                .map_or((0, 0), |usage| (usage.used, usage.capacity))
        }
    };
    let own = usage(&state.config.own).await;
    let for_peers = usage(&state.config.for_peers).await;
    let all = state.config.client.metrics();
    let counted = &all.cache;
    Ok(Json(json!({
        "local": {
            "used_bytes": own.0,
            "capacity_bytes": own.1,
            "hits": counted.hits,
            "misses": counted.misses,
            "hit_bytes": counted.hit_bytes,
            "written_bytes": counted.written_bytes,
            "evicted_bytes": counted.evicted_bytes,
        },
        "peers": {
            "used_bytes": for_peers.0,
            "capacity_bytes": for_peers.1,
            "hits": counted.peer_hits,
            "misses": counted.peer_misses,
            "failures": counted.peer_failures,
            "read_bytes": counted.peer_bytes,
        },
        "origin": { "read_bytes": all.block_bytes_read, "written_bytes": all.block_bytes_written },
    }))
    .into_response())
}

async fn health(State(state): State<Arc<CacheServerState>>) -> Response {
    let is_registered = *state.is_registered.lock();
    let status = if is_registered { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(json!({ "state": if is_registered { "healthy" } else { "unavailable" }, "registry": is_registered }))).into_response()
}
