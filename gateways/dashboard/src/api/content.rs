//! The bytes of files: downloads, previews and uploads, of any size and with bounded memory.
//!
//! What a file claims to be never decides how a browser treats it (DB-4). It is an attachment, or on request
//! plain text or an image of a format without scripts. `caller::guard` adds the headers that forbid the
//! browser to guess otherwise.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use eggs_client::{FileReader, NewEntry, Replace};
use eggs_proto::access::Role;
use eggs_transfer::download::{self, Chunks};
use eggs_transfer::{Budget, RequestBody, Selection, Unsatisfiable, attachment_type, media_type};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Params, Routes};
use crate::Shared;
use crate::caller::Caller;
use crate::error::{Code, Error, Result};
use crate::text::{Instant, Path};

/// What all downloads read from the cluster at a time.
const DOWNLOADS_MIB: u32 = 64;
/// What all large uploads hold together, and all small ones. Others wait.
const LARGE_UPLOADS_MIB: usize = 512;
const SMALL_UPLOADS_MIB: u32 = 64;
/// An upload of at most this length is small.
const SMALL_UPLOAD_BYTES: u64 = 8 << 20;
/// How long an upload waits for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The images that browsers show, and that cannot hold scripts.
const IMAGES: [&str; 5] = ["image/png", "image/jpeg", "image/gif", "image/webp", "image/avif"];

/// A budget serves its callers in order. With only one, a large upload that waits would hold up all others.
#[derive(Debug)]
pub(super) struct Transfers {
    pub downloads: Budget,
    large_uploads: Budget,
    small_uploads: Budget,
}

impl Default for Transfers {
    fn default() -> Transfers {
        Transfers {
            // A download waits only for other reads from the cluster, and those have deadlines.
            downloads: Budget::new(DOWNLOADS_MIB, Duration::MAX),
            large_uploads: Budget::new(eggs_daemon::memory::scaled(LARGE_UPLOADS_MIB) as u32, WAIT_MAX),
            small_uploads: Budget::new(SMALL_UPLOADS_MIB, WAIT_MAX),
        }
    }
}

impl Transfers {
    fn for_upload(&self, length: Option<u64>) -> &Budget {
        match length {
            Some(..=SMALL_UPLOAD_BYTES) => &self.small_uploads,
            _ => &self.large_uploads,
        }
    }
}

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/content", get(download).put(upload))
}

#[derive(Deserialize)]
struct DownloadQuery {
    path: Path,
    at: Option<Instant>,
    #[serde(default)]
    inline: bool,
}

#[derive(Deserialize)]
struct UploadQuery {
    path: Path,
    #[serde(default)]
    replace: bool,
}

fn image_type(name: &[u8]) -> Option<&'static str> {
    Some(media_type::of_name(name)).filter(|kind| IMAGES.contains(kind))
}

/// How the page can show a file of this name.
pub(super) fn preview(name: &[u8]) -> Option<&'static str> {
    let is_text = || media_type::is_text(media_type::of_name(name)) || name.ends_with(b".ts");
    image_type(name).map(|_| "image").or_else(|| is_text().then_some("text"))
}

async fn download(
    State(state): State<Arc<Shared>>,
    caller: Caller,
    Params(DownloadQuery { path: Path(path), at, inline }): Params<DownloadQuery>,
    request: HeaderMap,
) -> Result<Response> {
    let file = caller.client.at(Instant::or_now(at)).open(&path).await?;
    let check = |chunks| while_let_in(chunks, Arc::clone(&state), caller);
    send_file(&state, file, path.name().unwrap_or_default(), inline, &request, check).await
}

/// The answer with a file, or with the range of it that `request` asks for. `check` ends the chunks when the
/// caller loses its right to them.
pub(crate) async fn send_file(
    state: &Shared,
    file: FileReader,
    name: &[u8],
    inline: bool,
    request: &HeaderMap,
    check: impl FnOnce(Chunks) -> Chunks<Error>,
) -> Result<Response> {
    let Selection { range, status, headers } = match Selection::of(&file, request) {
        Ok(selection) => selection,
        // A preview asks for the beginning of a file, also if that is empty.
        Err(_) if file.size() == 0 => Selection::whole(&file),
        Err(Unsatisfiable { headers }) => {
            let refusal = Code::Invalid.with("the range is beyond the file");
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers, refusal).into_response());
        }
    };
    let (manner, kind) = if inline {
        ("inline", image_type(name).unwrap_or("text/plain; charset=utf-8").to_owned())
    } else {
        ("attachment", attachment_type(name, &file))
    };
    let presentation =
        [(header::CONTENT_TYPE, kind), (header::CONTENT_DISPOSITION, disposition(manner, name))];
    let chunks = download::on_demand(state.api.transfers.downloads.clone(), file, range);
    let chunks = download::begin(check(chunks)).await?;
    let body = Body::from_stream(chunks.map_err(|error| error.message));
    Ok((status, headers, presentation, body).into_response())
}

/// The value of `Content-Disposition`.
pub(crate) fn disposition(manner: &str, name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name);
    format!("{manner}; filename*=UTF-8''{}", percent_encode(name.as_bytes(), NON_ALPHANUMERIC))
}

/// Ends a download without a login when the cluster closes. The body outlives the guard of its request.
pub(super) fn while_let_in(chunks: Chunks, state: Arc<Shared>, caller: Caller) -> Chunks<Error> {
    let checked = stream::try_unfold((chunks, state, caller), |(mut chunks, state, caller)| async move {
        let next = caller.who.while_let_in(&state.secret, chunks.next()).await?;
        let Some(bytes) = next.transpose()? else { return Ok(None) };
        Ok::<_, Error>(Some((bytes, (chunks, state, caller))))
    });
    checked.boxed()
}

/// The owner of a new entry: that of the user, or else that of the nearest directory above, because mounts
/// could not change what root owns.
pub(super) async fn new_owner(caller: &Caller, path: &Path) -> Result<(u32, u32)> {
    if let Some(owner) = caller.who.owner() {
        return Ok(owner);
    }
    let mut above = path.0.parent();
    let found = loop {
        match caller.client.directory(&above).await {
            Err(error) if error.is_not_found() && !above.is_root() => above = above.parent(),
            found => break found?,
        }
    };
    let found = caller.client.stat_inode(found.inode()).await?;
    Ok((found.uid, found.gid))
}

/// A file that is replaced keeps its owner.
pub(super) async fn new_entry<'a>(caller: &'a Caller, path: &Path) -> Result<NewEntry<'a>> {
    let (uid, gid) = new_owner(caller, path).await?;
    Ok(caller.client.make(&path.0).owner(uid, gid).inherit())
}

/// The file gets its name only if the whole body has come.
async fn upload(
    State(state): State<Arc<Shared>>,
    caller: Caller,
    Params(UploadQuery { path, replace }): Params<UploadQuery>,
    request: Request,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "uploading")?;
    if request.headers().contains_key(header::CONTENT_RANGE) || path.0.means_directory() {
        return Err(Code::Invalid.with("PUT stores one whole file"));
    }
    // Otherwise this refusal would come after the last byte.
    if !replace && caller.client.resolve(&path.0).await.is_ok() {
        return Err(Code::Exists.with(format_args!("file exists: {}", path.0)));
    }
    let version = request.version();
    let body = RequestBody::of(request);
    // `openapi.yaml` promises this refusal.
    if body.length().is_none() && version >= Version::HTTP_2 {
        return Err(Code::LengthRequired.with("over HTTP/2, an upload needs the header Content-Length"));
    }
    let budget = state.api.transfers.for_upload(body.length());
    let parent = caller.client.directory(path.0.parent()).await?;
    let replace = if replace { Replace::File } else { Replace::Refuse };
    let entry = new_entry(&caller, &path).await?.replace(replace);
    let published = eggs_transfer::upload(budget, &parent, entry, body).await?;
    Ok(Json(json!({ "path": path, "size": published.size, "created_at": Instant(published.created_at) })))
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn a_large_upload_that_waits_holds_up_no_small_one() {
        let transfers = Transfers::default();
        let _running = transfers.for_upload(None).reserve(u64::MAX).await.unwrap();
        let mut large = Box::pin(transfers.for_upload(Some(1 << 30)).reserve(1 << 20));
        assert!(poll!(&mut large).is_pending());
        let mut small = Box::pin(transfers.for_upload(Some(1 << 20)).reserve(1 << 20));
        assert!(poll!(&mut small).is_ready());
    }
}
