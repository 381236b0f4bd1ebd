//! Asks a replica of the registry for a link that logs a browser in.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderValue, Request, header};
use eggs_client::{Client, ClientError};
use eggs_daemon::BoxFuture;
use eggs_proto::access::Role;
use eggs_proto::pb;
use eggs_wire::{Purpose, Trust};
use qrcodegen::{QrCode, QrCodeEcc};
use serde::{Deserialize, Serialize};
use tower::ServiceExt as _;

use crate::caller::REQUEST_HEADER;

/// A replica that does not reply within this time is considered offline, and the next one is tried.
const ANSWER_MAX: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: usize = 16 << 10;
/// The width of the light border that the standard requires around a QR code, in modules.
const QR_BORDER: i32 = 4;
const ONE_REQUEST: Purpose = Purpose {
    stream_window: 64 << 10,
    connection_window: 64 << 10,
    frame_bytes_max: 16 << 10,
    ping: [ANSWER_MAX; 2],
    pings_idle: false,
};

/// A login link, as returned by a replica.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Link {
    /// The login token. `None` means that the cluster requires no login and the caller has no more rights
    /// than an anonymous user.
    pub token: Option<String>,
    pub user: Option<String>,
    pub role: String,
    /// The token must be used within this time.
    pub seconds: u64,
    /// SHA-256 of the certificate that browsers get, in hexadecimal pairs.
    pub fingerprint: String,
    /// Whether the dashboard's certificate is self-signed, in which case browsers show a warning.
    pub self_signed: bool,
}

impl Link {
    /// Returns the URL to open. `address` is the `HOST:PORT` of the replica that issued the link. The token
    /// is in the fragment, which browsers do not send.
    pub fn url(&self, address: &str) -> String {
        let fragment = self.token.as_ref().map(|token| format!("#login={token}"));
        format!("https://{address}/{}", fragment.unwrap_or_default())
    }

    /// Returns [`Link::url`] as the rows of a QR code, including its light border. `true` is a dark module.
    /// Returns `None` if the URL is too long.
    pub fn qr_code(&self, address: &str) -> Option<Vec<Vec<bool>>> {
        let code = QrCode::encode_text(&self.url(address), QrCodeEcc::Low).ok()?;
        let side = || -QR_BORDER..code.size() + QR_BORDER;
        Some(side().map(|y| side().map(|x| code.get_module(x, y)).collect()).collect())
    }
}

/// Requests a login link for the user of `client`, optionally limited to a lower `role`. Returns the link and
/// the address of the registry replica at which it works: `address` if given, and otherwise the first replica
/// that replies.
pub fn ask<'a>(
    client: &'a Client,
    address: Option<&'a str>,
    role: Option<Role>,
) -> BoxFuture<'a, Result<(Link, String), ClientError>> {
    Box::pin(async move {
        let addresses = match address {
            Some(address) => vec![address.to_owned()],
            None => replicas(client).await?,
        };
        let mut tried = Vec::new();
        for address in addresses {
            match tokio::time::timeout(ANSWER_MAX, ask_at(client, &address, role)).await {
                Ok(Ok(link)) => return Ok((link, address)),
                Ok(Err(why)) => tried.push(format!("{address}: {why}")),
                Err(_) => tried.push(format!("{address}: no answer")),
            }
        }
        Err(ClientError::Local {
            what: "no link".to_owned(),
            error: std::io::Error::other(tried.join("; ")).into(),
        })
    })
}

/// Returns the addresses of the registry's replicas. The addresses that the client was given come first,
/// because the addresses in the cluster map are useless behind a forwarded port.
async fn replicas(client: &Client) -> Result<Vec<String>, ClientError> {
    let mut addresses = client.options().shuckle.clone();
    for store in client.cluster_map().await?.stores {
        if store.alive && store.kind() == pb::StoreKind::StoreShuckle && !addresses.contains(&store.address) {
            addresses.push(store.address);
        }
    }
    Ok(addresses)
}

async fn ask_at(client: &Client, address: &str, role: Option<Role>) -> Result<Link, String> {
    // An access token (pass) is presented only over TLS, even to a cluster that requires no login.
    let trust = client.trust().map(Trust::as_if_closed);
    let channel =
        eggs_wire::connect(address, &ONE_REQUEST, trust.as_ref()).map_err(|error| error.to_string())?;
    let body = serde_json::json!({ "role": role.map(Role::name) }).to_string();
    let request = Request::post("/api/v1/links")
        .header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))
        .header(REQUEST_HEADER, "1")
        .body(tonic::body::Body::new(body))
        .map_err(|error| error.to_string())?;
    let answer = channel.oneshot(request).await.map_err(|error| cause(&error))?;
    let status = answer.status();
    let body =
        to_bytes(Body::new(answer.into_body()), ANSWER_BYTES_MAX).await.map_err(|error| cause(&error))?;
    if status == axum::http::StatusCode::NOT_FOUND {
        return Err("it runs an earlier version, whose dashboard has no logins".to_owned());
    }
    serde_json::from_slice(&body).map_err(|_| {
        let refusal: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        refusal["error"].as_str().map_or_else(|| status.to_string(), str::to_owned)
    })
}

/// Returns the message of the innermost error. The outer ones say only "transport error".
fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
