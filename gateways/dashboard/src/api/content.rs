//! The bytes of files: downloads, previews and uploads, of any size and with bounded memory.
//!
//! What a file claims to be never decides how a browser treats it (DB-4). It is an attachment, or on request plain text or an image of a
//! format without scripts. `visitor::guard` adds the headers that forbid the browser to guess otherwise.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State as With;
use axum::http::{HeaderMap, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use eggs_client::{NewEntry, Replace};
use eggs_daemon::server::range_of;
use eggs_proto::access::Role;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::{Params, Routes};
use crate::State;
use crate::error::{Code, Error, Result};
use crate::text::{Instant, Path};
use crate::visitor::Visitor;

/// A download reads one part at a time, when the browser has taken the last one. So a paused download holds nothing here.
const PART_BYTES: u64 = 4 << 20;
/// The parts that all downloads read at a time.
const PARTS_MAX: usize = 16;
/// What one upload holds at most: two spans with their parity.
const WRITER_BYTES: u32 = 256 << 20;
/// An upload that holds at most this much is small.
const SMALL_WRITER_BYTES: u32 = 24 << 20;
/// What all large uploads hold together, and all small ones. Others wait.
const LARGE_BYTES_MAX: usize = 2 * WRITER_BYTES as usize;
const SMALL_BYTES_MAX: usize = 64 << 20;
/// How long an upload waits for memory, and for its next bytes.
const WAIT_MAX: Duration = Duration::from_secs(60);

const IMAGES: [(&str, &str); 6] = [
    ("png", "image/png"),
    ("jpg", "image/jpeg"),
    ("jpeg", "image/jpeg"),
    ("gif", "image/gif"),
    ("webp", "image/webp"),
    ("avif", "image/avif"),
];
const TEXTS: &str = "c cc cfg conf cpp css csv diff go h htm html ini ipynb java js json jsonl log md patch proto py r rs rst sh \
                     sql svg tex toml ts tsv txt xml yaml yml";

#[derive(Debug)]
pub(super) struct Transfers {
    parts: Semaphore,
    /// A semaphore serves its callers in order. With only one, a large upload that waits would hold up all small ones.
    large_bytes: Semaphore,
    small_bytes: Semaphore,
}

impl Default for Transfers {
    fn default() -> Transfers {
        Transfers {
            parts: Semaphore::new(PARTS_MAX),
            large_bytes: Semaphore::new(LARGE_BYTES_MAX),
            small_bytes: Semaphore::new(SMALL_BYTES_MAX),
        }
    }
}

impl Transfers {
    /// Waits for the memory of an upload.
    async fn reserve(&self, length: Option<u64>) -> Result<SemaphorePermit<'_>> {
        let bytes = length.and_then(|length| u32::try_from(length.saturating_mul(3)).ok());
        let bytes = bytes.unwrap_or(u32::MAX).min(WRITER_BYTES);
        let memory = if bytes <= SMALL_WRITER_BYTES { &self.small_bytes } else { &self.large_bytes };
        let permit = timeout(WAIT_MAX, memory.acquire_many(bytes)).await.ok().and_then(Result::ok);
        permit.ok_or_else(|| Code::Busy.with("too many uploads at a time"))
    }
}

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/content", get(download).put(upload))
}

#[derive(Deserialize)]
struct Download {
    path: Path,
    at: Option<Instant>,
    #[serde(default)]
    inline: bool,
}

#[derive(Deserialize)]
struct Upload {
    path: Path,
    #[serde(default)]
    replace: bool,
}

fn has_extension(name: &[u8], extension: &str) -> bool {
    let dot = name.iter().rposition(|&byte| byte == b'.');
    dot.is_some_and(|dot| name[dot + 1..].eq_ignore_ascii_case(extension.as_bytes()))
}

fn image_type(name: &[u8]) -> Option<&'static str> {
    IMAGES.iter().find(|(extension, _)| has_extension(name, extension)).map(|(_, kind)| *kind)
}

/// How the page can show a file of this name.
pub(super) fn preview(name: &[u8]) -> Option<&'static str> {
    let is_text = || TEXTS.split(' ').any(|extension| has_extension(name, extension));
    image_type(name).map(|_| "image").or_else(|| is_text().then_some("text"))
}

async fn download(
    With(state): With<Arc<State>>,
    visitor: Visitor,
    Params(Download { path: Path(path), at, inline }): Params<Download>,
    asked: HeaderMap,
) -> Result<Response> {
    let file = visitor.client.at(Instant::or_now(at)).open(&path).await?;
    // A version never changes, so its id is a strong tag.
    let (size, etag) = (file.size(), format!("\"{:x}\"", file.inode().0));
    // A preview asks for the beginning of a file, also if that is empty.
    let range = asked.get(header::RANGE).filter(|_| size > 0);
    let range = range.filter(|_| asked.get(header::IF_RANGE).is_none_or(|tag| *tag == etag));
    let range = range.and_then(|range| range_of(range.to_str().ok()?, size));
    if range.as_ref().is_some_and(Range::is_empty) {
        let (whole, refusal) =
            (format!("bytes */{size}"), Code::Invalid.with("the range is beyond the file"));
        return Ok(
            (StatusCode::RANGE_NOT_SATISFIABLE, [(header::CONTENT_RANGE, whole)], refusal).into_response()
        );
    }
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let partial = range
        .as_ref()
        .map(|range| [(header::CONTENT_RANGE, format!("bytes {}-{}/{size}", range.start, range.end - 1))]);
    let (Range { start, end }, name) = (range.unwrap_or(0..size), path.name().unwrap_or_default());
    let (disposition, kind) = match inline {
        true => ("inline", image_type(name).unwrap_or("text/plain; charset=utf-8")),
        false => ("attachment", "application/octet-stream"),
    };
    let name = String::from_utf8_lossy(name);
    let name = percent_encode(name.as_bytes(), NON_ALPHANUMERIC);
    let headers = [
        (header::CONTENT_TYPE, kind.to_owned()),
        (header::CONTENT_DISPOSITION, format!("{disposition}; filename*=UTF-8''{name}")),
        (header::CONTENT_LENGTH, (end - start).to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::ETAG, etag),
    ];
    let parts =
        stream::try_unfold((start, file, state, visitor), move |(offset, file, state, visitor)| async move {
            if offset >= end {
                return Ok::<_, Error>(None);
            }
            let length = PART_BYTES.min(end - offset);
            let permit = state.api.transfers.parts.acquire().await;
            let part =
                visitor.who.while_let_in(&state.secret, file.read_part(offset, length as usize)).await??;
            drop(permit);
            Ok(Some((part, (offset + length, file, state, visitor))))
        });
    let mut parts = parts.fuse().boxed();
    // A file that cannot be read gets a status. A later failure can only cut the answer off.
    let first = parts.try_next().await?;
    let body = Body::from_stream(stream::iter(first.map(Ok)).chain(parts).map_err(|error| error.words));
    Ok((status, partial, headers, body).into_response())
}

/// A new entry. It gets the owner of its directory, because a login has no user id, and mounts could not change what root owns.
pub(super) async fn new_entry<'a>(visitor: &'a Visitor, path: &Path) -> Result<NewEntry<'a>> {
    let above = visitor.client.directory(path.0.parent()).await?;
    let above = visitor.client.stat_inode(above.inode()).await?;
    Ok(visitor.client.make(&path.0).owner(above.uid, above.gid))
}

/// The file gets its name only if the whole body has come.
async fn upload(
    With(state): With<Arc<State>>,
    visitor: Visitor,
    Params(Upload { path, replace }): Params<Upload>,
    version: Version,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>> {
    visitor.who.need_anywhere(Role::Writer, "uploading")?;
    if headers.contains_key(header::CONTENT_RANGE) || path.0.means_directory() {
        return Err(Code::Invalid.with("PUT stores one whole file"));
    }
    // Otherwise this refusal would come after the last byte.
    if !replace && visitor.client.resolve(&path.0).await.is_ok() {
        return Err(Code::Exists.with(format_args!("file exists: {}", path.0)));
    }
    let length: Option<u64> =
        headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    // HTTP/2 may end a body without an error when its sender cancels it. Only the length shows that it was cut off.
    if length.is_none() && version >= Version::HTTP_2 {
        return Err(Code::LengthRequired.with("over HTTP/2, an upload needs the header Content-Length"));
    }
    let _memory = state.api.transfers.reserve(length).await?;
    let entry =
        new_entry(&visitor, &path).await?.replace(if replace { Replace::File } else { Replace::Refuse });
    let mut writer = length.into_iter().fold(entry, NewEntry::size_hint).writer().await?;
    let (mut body, mut received) = (body.into_data_stream(), 0);
    loop {
        match timeout(WAIT_MAX, body.try_next()).await {
            Ok(Ok(Some(bytes))) => {
                received += bytes.len() as u64;
                writer.write(&bytes).await?;
            }
            Ok(Ok(None)) if length.is_none_or(|length| length == received) => break,
            _ => return Err(Code::Invalid.with("the upload broke off, and nothing was stored")),
        }
    }
    let published = writer.finish().await?;
    Ok(Json(json!({ "path": path, "size": published.size, "created_at": Instant(published.created_at) })))
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn a_large_upload_that_waits_holds_up_no_small_one() {
        let transfers = Transfers::default();
        let _running =
            (transfers.reserve(None).await.unwrap(), transfers.reserve(Some(1 << 30)).await.unwrap());
        let mut third = Box::pin(transfers.reserve(Some(1 << 30)));
        assert!(poll!(&mut third).is_pending());
        assert!(poll!(Box::pin(transfers.reserve(Some(1 << 20)))).is_ready());
    }
}
