//! Serves share links under `/s/TOKEN` (DB-5, ADR 0079).
//!
//! Cookies and users' access tokens (passes) are ignored here. Each request looks up its link in the
//! registry, and `visit` confines the request to what that link shares.

mod html;
mod visit;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::header::{ACCEPT, AUTHORIZATION};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use data_encoding::BASE64;
use eggs_client::internal::Internal;
use eggs_daemon::server::SHARE_LINKS;
use eggs_transfer::download::Chunks;
use futures_util::{StreamExt as _, stream};
use percent_encoding::percent_decode_str;
use tokio::sync::Semaphore;

use self::visit::ShareLinkVisit;
use crate::caller::add_headers;
use crate::clients::Clients;
use crate::error::{ApiErrorCode, Error, Result};
use crate::media::Media;
use crate::{DashboardState, api, page};

/// Dashboard assets that share link pages need.
pub(crate) const ASSETS: [&str; 3] = ["/assets/egg.svg", "/assets/shared.css", "/assets/shared.js"];
/// Maximum number of requests waiting for their response to start. Anyone can send these requests.
const REQUESTS_MAX: usize = 256;
/// How often a running download checks that its link is still valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Headers that stop browsers from running, embedding, caching or leaking shared content, and search engines
/// from indexing it (DB-4).
const HEADERS: [(&str, &str); 6] = [
    ("cache-control", "no-store"),
    ("content-security-policy", page::CONTENT_SECURITY_POLICY),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-robots-tag", "noindex"),
];

/// Clients and request slots for share link visitors. They are separate so that visitors cannot use up the
/// clients of logged-in users.
#[derive(Debug)]
pub(crate) struct ShareLinkResources {
    pub clients: Clients,
    requests: Semaphore,
}

impl ShareLinkResources {
    pub fn new(clients: Clients) -> ShareLinkResources {
        ShareLinkResources { clients, requests: Semaphore::new(REQUESTS_MAX) }
    }
}

pub(crate) fn router(state: &Arc<DashboardState>) -> Router {
    Router::new().route("/s/{*rest}", get(serve)).with_state(Arc::clone(state))
}

async fn serve(State(state): State<Arc<DashboardState>>, uri: Uri, request: HeaderMap) -> Response {
    let mut response = answer(&state, &uri, &request).await.unwrap_or_else(|error| html::refusal(error.code));
    add_headers(&mut response, &HEADERS);
    response
}

async fn answer(state: &Arc<DashboardState>, uri: &Uri, request: &HeaderMap) -> Result<Response> {
    let _place = state.holders.requests.try_acquire().map_err(|error| ApiErrorCode::Busy.with(error))?;
    let mut parts = uri.path().trim_start_matches(SHARE_LINKS).split('/').filter(|part| !part.is_empty());
    let token = parts.next().unwrap_or_default();
    let names = parts.map(decoded).collect::<Vec<_>>();
    let needs_password = Internal::needs_password(token);
    // Ignore the password if this link needs none, because a browser may send the password of a different
    // link.
    let password = typed_password(request).filter(|_| needs_password).unwrap_or_default();
    let visit = match ShareLinkVisit::begin(state, token, &password).await {
        Err(error) if error.code == ApiErrorCode::NotFound && needs_password => {
            return Ok(html::password_wanted(token));
        }
        visit => visit?,
    };
    let found = visit.find(&names).await?;
    let name = names.last().map_or_else(|| visit.name().to_vec(), |name| name.to_vec());
    let query = uri.query().unwrap_or_default();
    if !found.is_directory() {
        let file = visit.view.open_inode(found).await?;
        if let Some(media) = Media::of_name(&name).filter(|_| query.is_empty() && is_page_wanted(request)) {
            return Ok(html::file(&visit, &name, media, file.size()));
        }
        let check = |chunks| while_shared(chunks, visit);
        return api::send_file(state, file, &name, query == "inline", request, check).await;
    }
    if query == "zip" {
        let zip = api::zip::plan(state, visit.view.client(), found, visit.view.time(), &[]).await?;
        return Ok(zip.respond(&name, |chunks| while_shared(chunks, visit)));
    }
    let after = query.strip_prefix("after=").map(decoded).unwrap_or_default();
    let page = visit.list(found, after).await?;
    let total = visit.total(found, &page).await;
    Ok(html::listing(&visit, &names, &page, total))
}

/// Returns whether a browser is opening the URL as a page. Other programs get the file itself. Some of those also
/// accept HTML, but only browsers name XHTML.
fn is_page_wanted(request: &HeaderMap) -> bool {
    let accepted = request.get(ACCEPT).and_then(|types| types.to_str().ok());
    accepted.is_some_and(|types| types.contains("application/xhtml+xml"))
}

/// Returns the password from HTTP basic authentication. The user name is ignored.
fn typed_password(request: &HeaderMap) -> Option<String> {
    let coded = request.get(AUTHORIZATION)?.as_bytes().strip_prefix(b"Basic ")?;
    let typed = String::from_utf8(BASE64.decode(coded).ok()?).ok()?;
    let (_, password) = typed.split_once(':')?;
    Some(password.trim().to_owned())
}

fn decoded(part: &str) -> Bytes {
    percent_decode_str(part).collect()
}

/// Aborts a download when its share link expires or is revoked, or when the link's creator loses access.
fn while_shared(chunks: Chunks, visit: ShareLinkVisit) -> Chunks<Error> {
    let start = (chunks, visit, Instant::now());
    let checked = stream::try_unfold(start, |(mut chunks, visit, mut checked_at)| async move {
        if checked_at.elapsed() >= CHECK_INTERVAL {
            visit.check_again().await?;
            checked_at = Instant::now();
        }
        let Some(bytes) = chunks.next().await.transpose()? else { return Ok(None) };
        Ok::<_, Error>(Some((bytes, (chunks, visit, checked_at))))
    });
    checked.boxed()
}
