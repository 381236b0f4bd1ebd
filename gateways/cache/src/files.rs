//! `/api/files/PATH`: stores, serves and deletes files of any size.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State as With};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::IntoResponse;
use eggs_client::{AtPeer, FileReader, Refusal, Replace};
use eggs_daemon::server::range_of;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::api::{Answer, Failure, json_peer, parameter};
use crate::server::State;

/// What all requests may hold together. Others wait.
pub(crate) const MEMORY_BYTES_MAX: usize = 1 << 30;
/// What a writer holds at most: two spans with their parity.
const WRITER_BYTES: u64 = 256 << 20;
/// A reader fetches parts of this size, so many at a time.
const PART_BYTES: u64 = 4 << 20;
const PARTS_IN_FLIGHT: usize = 8;
/// How long a request waits for memory, and an upload for its next bytes.
const WAIT_MAX: Duration = Duration::from_secs(60);

pub(crate) async fn answer(With(state): With<Arc<State>>, request: Request) -> Answer {
    let typed = request.uri().path().strip_prefix("/api/files").unwrap_or_default();
    let (path, method): (Vec<u8>, _) = (percent_decode_str(typed).collect(), request.method().clone());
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
                // A file has nothing below it, so this hides no file that is called `size`.
                (Err(error), Some(file)) if error.refusal() == Some(Refusal::NotDirectory) => {
                    Ok(Json(json!({ "size": state.config.client.open(file).await?.size() })).into_response())
                }
                (file, _) => send(&state, file?, request.into_parts().0.headers, method == Method::GET).await,
            }
        }
        _ => Err(Failure(
            StatusCode::METHOD_NOT_ALLOWED,
            "the methods are GET, HEAD, PUT and DELETE".to_owned(),
        )),
    }
}

async fn memory(state: &State, bytes: u64) -> Result<OwnedSemaphorePermit, Failure> {
    let taken = timeout(WAIT_MAX, Arc::clone(&state.memory).acquire_many_owned(bytes as u32)).await;
    taken
        .ok()
        .and_then(Result::ok)
        .ok_or_else(|| Failure(StatusCode::SERVICE_UNAVAILABLE, "too many transfers at a time".to_owned()))
}

async fn send(state: &State, file: FileReader, asked: HeaderMap, has_body: bool) -> Answer {
    // A version never changes, so its id is a strong tag.
    let (size, etag) = (file.size(), format!("\"{:x}\"", file.inode().0));
    let range =
        asked.get(header::RANGE).filter(|_| asked.get(header::IF_RANGE).is_none_or(|tag| *tag == etag));
    let range = range.and_then(|range| range_of(range.to_str().ok()?, size));
    if range.as_ref().is_some_and(Range::is_empty) {
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, [(header::CONTENT_RANGE, format!("bytes */{size}"))])
            .into_response());
    }
    let partial = range
        .as_ref()
        .map(|range| [(header::CONTENT_RANGE, format!("bytes {}-{}/{size}", range.start, range.end - 1))]);
    let (status, Range { start, end }) = (
        if partial.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK },
        range.unwrap_or(0..size),
    );
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, "attachment".to_owned()),
        (header::CONTENT_LENGTH, (end - start).to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::ETAG, etag),
    ];
    if !has_body {
        return Ok((status, partial, headers).into_response());
    }
    let memory = memory(state, (end - start).min(PART_BYTES * (PARTS_IN_FLIGHT as u64 + 1))).await?;
    let read = move |offset: u64| {
        let (file, _held) = (file.clone(), &memory);
        async move { file.read_part(offset, PART_BYTES.min(end - offset) as usize).await }
    };
    let mut parts =
        stream::iter((start..end).step_by(PART_BYTES as usize)).map(read).buffered(PARTS_IN_FLIGHT).boxed();
    // A file that cannot be read gets a status. A later failure can only cut the answer off.
    let first = parts.try_next().await?;
    metrics::counter!("eggs_cache_served_bytes_total").increment(end - start);
    Ok((status, partial, headers, Body::from_stream(stream::iter(first.map(Ok)).chain(parts)))
        .into_response())
}

/// The file gets its name only if the whole body has come. Missing directories are made.
async fn store(state: &State, path: &[u8], request: Request) -> Answer {
    let client = &state.config.client;
    if request.headers().contains_key(header::CONTENT_RANGE) || path.ends_with(b"/") {
        return Err(Failure(StatusCode::BAD_REQUEST, "PUT stores one whole file".to_owned()));
    }
    let length: Option<u64> =
        request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let _memory =
        memory(state, length.map_or(WRITER_BYTES, |length| length.saturating_mul(3).min(WRITER_BYTES)))
            .await?;
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let above = &path[..path.iter().rposition(|&byte| byte == b'/').unwrap_or(0).max(1)];
    client
        .mkdir_all_with(above, Some(eggs_client::NewAttributes { mode: 0o755, uid, gid, mtime: None }))
        .await?;
    let entry = client.make(path).replace(Replace::File).owner(uid, gid);
    let mut writer = length.into_iter().fold(entry, eggs_client::NewEntry::size_hint).writer().await?;
    let mut body = request.into_body().into_data_stream();
    loop {
        match timeout(WAIT_MAX, body.try_next()).await {
            Ok(Ok(Some(bytes))) => writer.write(&bytes).await?,
            Ok(Ok(None)) => break,
            _ => {
                return Err(Failure(
                    StatusCode::BAD_REQUEST,
                    "the upload broke off, and nothing was stored".to_owned(),
                ));
            }
        }
    }
    let published = writer.finish().await?;
    metrics::counter!("eggs_cache_stored_bytes_total").increment(published.size);
    metrics::counter!("eggs_cache_stored_files_total").increment(1);
    let status = if published.replaced.is_some() { StatusCode::OK } else { StatusCode::CREATED };
    Ok((status, Json(json!({ "size": published.size, "crc": format!("{:08x}", published.crc) })))
        .into_response())
}

/// Which tier has how much of a file. With `warm`, the peers first fetch what they lack.
async fn locate(state: &State, path: &[u8], warm: bool) -> Answer {
    let file = state.config.client.open(path).await?;
    let at_peer = |found: &AtPeer| json!({ "peer": json_peer(&found.peer), "home_bytes": found.bytes, "cached_bytes": found.cached });
    let peers = Value::from_iter(file.at_peers(warm).await?.iter().map(at_peer));
    Ok(Json(json!({ "size": file.size(), "local_bytes": file.cached(0..file.size()).await?.cached, "peers": peers })).into_response())
}
