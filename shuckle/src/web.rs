//! The dashboard and the JSON behind it. The binary contains everything; nothing comes from files or other hosts.

use axum::extract::State;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use eggs_proto::pb;
use eggs_shuckle_core::summary;
use serde::Serialize;
use serde_json::json;

use crate::registry::Registry;
use crate::state::{Known, Maintenance};

const PAGE: &str = include_str!("web/index.html");
const STYLE: &str = include_str!("web/style.css");
const ICON: &str = include_str!("web/egg.svg");
/// A module for each part of the page. The page loads `app.js`, which imports the others.
const SCRIPTS: &[(&str, &str)] = &[
    ("/assets/app.js", include_str!("web/app.js")),
    ("/assets/words.js", include_str!("web/words.js")),
    ("/assets/elements.js", include_str!("web/elements.js")),
    ("/assets/rows.js", include_str!("web/rows.js")),
    ("/assets/health.js", include_str!("web/health.js")),
    ("/assets/glance.js", include_str!("web/glance.js")),
    ("/assets/space.js", include_str!("web/space.js")),
    ("/assets/coordinator.js", include_str!("web/coordinator.js")),
    ("/assets/groups.js", include_str!("web/groups.js")),
    ("/assets/shards.js", include_str!("web/shards.js")),
    ("/assets/balance.js", include_str!("web/balance.js")),
    ("/assets/hosts.js", include_str!("web/hosts.js")),
    ("/assets/maintenance.js", include_str!("web/maintenance.js")),
    ("/assets/disks.js", include_str!("web/disks.js")),
    ("/assets/mounts.js", include_str!("web/mounts.js")),
];

/// Only our own files may run or load, whatever text gets into the page.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const NO_STORE: [(HeaderName, &str); 1] = [(header::CACHE_CONTROL, "no-store")];

/// The page and the API; to be merged with the other routes of the port.
pub fn router(registry: Registry) -> Router {
    let files = Router::new()
        .route("/", get(|| async { file("text/html; charset=utf-8", PAGE) }))
        .route("/assets/style.css", get(|| async { file("text/css; charset=utf-8", STYLE) }))
        .route("/assets/egg.svg", get(|| async { file("image/svg+xml", ICON) }))
        .route("/favicon.ico", get(|| async { file("image/svg+xml", ICON) }));
    let script =
        |text: &'static str| get(move || async move { file("text/javascript; charset=utf-8", text) });
    let files = SCRIPTS.iter().fold(files, |files, &(path, text)| files.route(path, script(text)));
    files.nest("/api/v1", api()).nest("/api", api()).with_state(registry)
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
        .route("/health", get(health))
        .route("/version", get(|| async { Json(json!({ "version": eggs_daemon::VERSION, "api": 1 })) }))
}

async fn peers(State(registry): State<Registry>) -> Response {
    let peer = |pb::PeerCache { host, address, capacity_bytes, used_bytes }| json!({ "id": address, "host": host, "capacity_bytes": capacity_bytes, "used_bytes": used_bytes });
    let peers = Vec::from_iter(registry.caches().await.into_iter().map(peer));
    (NO_STORE, Json(json!({ "peers": peers }))).into_response()
}

/// The status is 503 while the cluster is unavailable.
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

fn file(kind: &'static str, body: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        // A page of the last version must not use the API of the next one.
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_script_that_is_imported_is_served() {
        for (path, script) in SCRIPTS {
            for import in script.lines().filter(|line| line.starts_with("import ")) {
                let name = import.split('"').nth(1).and_then(|name| name.strip_prefix("./"));
                let is_served = SCRIPTS.iter().any(|(served, _)| served.strip_prefix("/assets/") == name);
                assert!(is_served && name.is_some(), "{path}: {import}");
            }
        }
    }
}
