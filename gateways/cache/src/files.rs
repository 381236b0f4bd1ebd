//! `/api/files/PATH`: stores, serves and deletes files of any size.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::IntoResponse;
use eggs_client::{AtPeer, FileReader, Refusal, Replace};
use eggs_transfer::{
    HttpTransferBudget, RequestBody, Selection, Unsatisfiable, attachment_type, download, upload,
};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::api::{Answer, CacheApiError, json_peer, parameter};
use crate::server::CacheServerState;

/// Total memory that all transfers may hold. Further transfers wait.
const MEMORY_MIB: usize = 1024;
/// How long a transfer waits for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);

pub(crate) fn budget() -> HttpTransferBudget {
    HttpTransferBudget::new(eggs_daemon::memory::scaled(MEMORY_MIB) as u32, WAIT_MAX)
}

pub(crate) async fn answer(State(state): State<Arc<CacheServerState>>, request: Request) -> Answer {
    let typed = request.uri().path().strip_prefix("/api/files").unwrap_or_default();
    let path: Vec<u8> = percent_decode_str(typed).collect();
    let method = request.method().clone();
    match (method, parameter(request.uri(), "path").filter(|_| path == b"/location")) {
        (method @ (Method::GET | Method::PUT), Some(path)) => {
            locate(&state, &path, method == Method::PUT).await
        }
        (Method::PUT, None) => store(&state, &path, request).await,
        (Method::DELETE, None) => {
            Ok(state.config.client.unlink(&path).await.map(|()| StatusCode::NO_CONTENT.into_response())?)
        }
        (method @ (Method::GET | Method::HEAD), None) => {
            match (state.config.client.open(&path).await, path.strip_suffix(b"/size")) {
                // A file has no children, so treating `FILE/size` as a size query cannot hide a real file
                // named `size`.
                (Err(error), Some(file)) if error.refusal() == Some(Refusal::NotDirectory) => {
                    Ok(Json(json!({ "size": state.config.client.open(file).await?.size() })).into_response())
                }
                (file, _) => send(&state, &path, file?, request.into_parts().0.headers, method).await,
            }
        }
        _ => Err(CacheApiError(
            StatusCode::METHOD_NOT_ALLOWED,
            "the allowed methods are GET, HEAD, PUT and DELETE".to_owned(),
        )),
    }
}

async fn send(
    state: &CacheServerState,
    path: &[u8],
    file: FileReader,
    request: HeaderMap,
    method: Method,
) -> Answer {
    let Selection { range, status, headers } = match Selection::of(&file, &request) {
        Ok(selection) => selection,
        Err(Unsatisfiable { headers }) => {
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response());
        }
    };
    let attachment = [
        (header::CONTENT_TYPE, attachment_type(path, &file)),
        (header::CONTENT_DISPOSITION, "attachment".to_owned()),
    ];
    if method == Method::HEAD {
        return Ok((status, headers, attachment).into_response());
    }
    let length = range.end - range.start;
    let chunks = download::with_read_ahead(state.budget.clone(), file, range);
    let chunks = download::begin(chunks).await?;
    metrics::counter!("eggs_cache_served_bytes_total").increment(length);
    Ok((status, headers, attachment, Body::from_stream(chunks)).into_response())
}

/// Stores a file. It is published only after the whole body has arrived. Missing directories are created.
async fn store(state: &CacheServerState, path: &[u8], request: Request) -> Answer {
    let client = &state.config.client;
    if request.headers().contains_key(header::CONTENT_RANGE) || path.ends_with(b"/") {
        return Err(CacheApiError(
            StatusCode::BAD_REQUEST,
            "PUT can only upload a whole file, not a range or a directory".to_owned(),
        ));
    }
    let own = client.own_attributes(0);
    let above = &path[..path.iter().rposition(|&byte| byte == b'/').unwrap_or(0).max(1)];
    client.mkdir_all_inheriting(above, own.uid, own.gid, None).await?;
    let parent = client.directory(above).await?;
    let entry = client.make(path).replace(Replace::File).owner(own.uid, own.gid).inherit();
    let published = upload(&state.budget, &parent, entry, RequestBody::of(request)).await?;
    metrics::counter!("eggs_cache_stored_bytes_total").increment(published.size);
    metrics::counter!("eggs_cache_stored_files_total").increment(1);
    let status = if published.replaced.is_some() { StatusCode::OK } else { StatusCode::CREATED };
    Ok((status, Json(json!({ "size": published.size, "crc": format!("{:08x}", published.crc) })))
        .into_response())
}

/// Reports how much of a file each cache tier holds. If `warm` is set, the peers first fetch what they are
/// missing.
async fn locate(state: &CacheServerState, path: &[u8], warm: bool) -> Answer {
    let file = state.config.client.open(path).await?;
    let at_peer = |found: &AtPeer| json!({ "peer": json_peer(&found.peer), "home_bytes": found.bytes, "cached_bytes": found.cached });
    let peers = file.at_peers(warm).await?.iter().map(at_peer).collect::<Value>();
    Ok(Json(json!({ "size": file.size(), "local_bytes": file.cached(0..file.size()).await?.cached, "peers": peers })).into_response())
}
