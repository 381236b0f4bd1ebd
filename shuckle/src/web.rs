//! The routes of the HTTP API that show the cluster map. `gateways/dashboard/openapi.yaml` describes them
//! with the others.

use axum::extract::{Request, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use eggs_daemon::server::caller_of;
use eggs_proto::access::Needs;
use eggs_proto::pb;
use eggs_shuckle_core::summary;
use serde::Serialize;
use serde_json::json;

use crate::registry::Registry;
use crate::state::{Known, Maintenance};

const NO_STORE: [(HeaderName, &str); 1] = [(header::CACHE_CONTROL, "no-store")];

/// Returns the routes, to be merged with the port's other routes.
pub fn router(registry: Registry) -> Router {
    Router::new().nest("/api/v1", api()).nest("/api", api()).with_state(registry)
}

fn api() -> Router<Registry> {
    Router::new()
        .route("/cluster", get(|registry| answer(registry, Known::cluster)))
        .route("/status", get(|registry| answer(registry, Known::summary)))
        .route("/summary", get(|registry| answer(registry, Known::summary)))
        .route("/stores", get(|registry| answer(registry, |known| json!({ "stores": known.stores() }))))
        .route("/hosts", get(|registry| answer(registry, |known| json!({ "hosts": known.summary().hosts }))))
        .route("/shards", get(|registry| answer(registry, |known| json!({ "shards": known.shards() }))))
        .route(
            "/block-services",
            get(|registry| answer(registry, |known| json!({ "block_services": known.block_services() }))),
        )
        .route(
            "/transactions",
            get(|registry| {
                answer(registry, |known| {
                    let crossdir = known.summary().crossdir;
                    json!({ "transactions": crossdir.transactions, "slow": crossdir.slow_transactions })
                })
            }),
        )
        .route("/janitor", get(|registry| answer(registry, |known| Maintenance::of(&known.map))))
        .route("/mounts", get(|registry| answer(registry, |known| json!({ "mounts": known.mounts() }))))
        .route("/peers", get(peers))
        .route("/stats", get(|registry| answer(registry, Known::summary)))
        .route_layer(from_fn(refuse_limited))
        .route("/health", get(health))
        .route("/version", get(|| async { Json(json!({ "version": eggs_daemon::VERSION, "api": 1 })) }))
}

/// Refuses users who have only grants (RG-37). The listening port has already admitted or refused
/// unauthenticated callers.
async fn refuse_limited(request: Request, next: Next) -> Response {
    let caller = caller_of(request.extensions());
    if caller.is_stranger() || caller.may(Needs::READER, false) {
        return next.run(request).await;
    }
    let error = caller.refusal(pb::Error::default(), "viewing the cluster", Needs::READER).message;
    (StatusCode::FORBIDDEN, NO_STORE, Json(json!({ "error": error, "code": "forbidden" }))).into_response()
}

async fn peers(State(registry): State<Registry>) -> Response {
    let peer = |pb::PeerCache { host, address, capacity_bytes, used_bytes }| json!({ "id": address, "host": host, "capacity_bytes": capacity_bytes, "used_bytes": used_bytes });
    let peers = registry.caches().await.into_iter().map(peer).collect::<Vec<_>>();
    (NO_STORE, Json(json!({ "peers": peers }))).into_response()
}

/// Reports the cluster's health. The HTTP status is 503 while the cluster is unavailable.
async fn health(State(registry): State<Registry>) -> Response {
    let known = registry.known().await.ok().filter(|known| known.trouble.is_none());
    let state = known.map_or(summary::State::Unavailable, |known| summary::summarize(&known.map).state);
    let status =
        if state == summary::State::Unavailable { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (status, NO_STORE, Json(json!({ "state": state.as_str() }))).into_response()
}

async fn answer<T: Serialize>(State(registry): State<Registry>, of: fn(&Known) -> T) -> Response {
    match registry.known().await {
        Ok(known) => (NO_STORE, Json(of(&known))).into_response(),
        Err(error) => {
            let body = Json(json!({ "error": error.message }));
            (StatusCode::SERVICE_UNAVAILABLE, NO_STORE, body).into_response()
        }
    }
}
