//! File contents: downloads, previews and uploads, of any size and with bounded memory.
//!
//! A file's claimed type never determines how a browser treats it (DB-4). A file is served as an attachment
//! or, on request, as [`media`] allows. `caller::guard` adds the headers that stop the browser from guessing
//! another type.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use eggs_client::{FileReader, NewEntry, Replace, system_time};
use eggs_proto::access::Role;
use eggs_transfer::download::{self, Chunks};
use eggs_transfer::{HttpTransferBudget, RequestBody, Selection, Unsatisfiable, attachment_type};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Params, Routes};
use crate::DashboardState;
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Error, Result};
use crate::media;
use crate::text::{Instant, Path};

/// Total amount of data that all downloads may read from the cluster at a time.
const DOWNLOADS_MIB: u32 = 64;
/// Memory budgets for all large uploads together, and for all small ones. Further uploads wait.
const LARGE_UPLOADS_MIB: usize = 512;
const SMALL_UPLOADS_MIB: u32 = 64;
/// An upload of at most this length is small.
const SMALL_UPLOAD_BYTES: u64 = 8 << 20;
/// How long an upload waits for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Memory budgets for transfers. Each budget serves its callers in order, so if all transfers shared one
/// budget, a waiting large upload would block all the others.
#[derive(Debug)]
pub(super) struct TransferBudgets {
    pub downloads: HttpTransferBudget,
    large_uploads: HttpTransferBudget,
    small_uploads: HttpTransferBudget,
}

impl Default for TransferBudgets {
    fn default() -> TransferBudgets {
        TransferBudgets {
            // A download waits only for other reads from the cluster, and those have deadlines.
            downloads: HttpTransferBudget::new(DOWNLOADS_MIB, Duration::MAX),
            large_uploads: HttpTransferBudget::new(
                eggs_daemon::memory::scaled(LARGE_UPLOADS_MIB) as u32,
                WAIT_MAX,
            ),
            small_uploads: HttpTransferBudget::new(SMALL_UPLOADS_MIB, WAIT_MAX),
        }
    }
}

impl TransferBudgets {
    fn for_upload(&self, length: Option<u64>) -> &HttpTransferBudget {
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
    modified: Option<Instant>,
}

async fn download(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    Params(DownloadQuery { path: Path(path), at, inline }): Params<DownloadQuery>,
    request: HeaderMap,
) -> Result<Response> {
    let file = caller.client.at(Instant::or_now(at)).open(&path).await?;
    let check = |chunks| while_let_in(chunks, Arc::clone(&state), caller);
    send_file(&state, file, path.name().unwrap_or_default(), inline, &request, check).await
}

/// Builds the response for a file, or for the range of it that `request` asks for. `check` ends the stream of
/// chunks when the caller loses access.
pub(crate) async fn send_file(
    state: &DashboardState,
    file: FileReader,
    name: &[u8],
    inline: bool,
    request: &HeaderMap,
    check: impl FnOnce(Chunks) -> Chunks<Error>,
) -> Result<Response> {
    let Selection { range, status, headers } = match Selection::of(&file, request) {
        Ok(selection) => selection,
        // A preview requests the beginning of a file even if the file is empty, so accept any range for an
        // empty file.
        Err(_) if file.size() == 0 => Selection::whole(&file),
        Err(Unsatisfiable { headers }) => {
            let refusal = ApiErrorCode::Invalid.with("the range is beyond the end of the file");
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers, refusal).into_response());
        }
    };
    let (manner, kind, policy) = if inline {
        let (kind, policy) = media::inline_headers(name);
        ("inline", kind.to_owned(), policy)
    } else {
        ("attachment", attachment_type(name, &file), media::SANDBOX_POLICY)
    };
    let presentation = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_DISPOSITION, disposition(manner, name)),
        (header::CONTENT_SECURITY_POLICY, policy.to_owned()),
    ];
    let chunks = download::on_demand(state.api.transfers.downloads.clone(), file, range);
    let chunks = download::begin(check(chunks)).await?;
    let body = Body::from_stream(chunks.map_err(|error| error.message));
    Ok((status, headers, presentation, body).into_response())
}

/// Builds the value of the `Content-Disposition` header for a file name.
pub(crate) fn disposition(manner: &str, name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name);
    format!("{manner}; filename*=UTF-8''{}", percent_encode(name.as_bytes(), NON_ALPHANUMERIC))
}

/// Aborts an anonymous download when the cluster starts to require logins (is closed). The download needs its
/// own check, because the response body outlives the request's access check.
pub(super) fn while_let_in(
    chunks: Chunks,
    state: Arc<DashboardState>,
    caller: DashboardCaller,
) -> Chunks<Error> {
    let checked = stream::try_unfold((chunks, state, caller), |(mut chunks, state, caller)| async move {
        let next = caller.who.while_let_in(&state.secret, chunks.next()).await?;
        let Some(bytes) = next.transpose()? else { return Ok(None) };
        Ok::<_, Error>(Some((bytes, (chunks, state, caller))))
    });
    checked.boxed()
}

/// Returns the owner for a new entry: the user's own uid and gid, or else the owner of the nearest existing
/// ancestor. If root were the default owner, users could not change the entry through mounts.
pub(super) async fn new_owner(caller: &DashboardCaller, path: &Path) -> Result<(u32, u32)> {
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

/// Prepares a new entry with the right owner. A file that is replaced keeps its owner.
pub(super) async fn new_entry<'a>(caller: &'a DashboardCaller, path: &Path) -> Result<NewEntry<'a>> {
    let (uid, gid) = new_owner(caller, path).await?;
    Ok(caller.client.make(&path.0).owner(uid, gid).inherit())
}

/// Stores an uploaded file. It is published only after the whole body has arrived.
async fn upload(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    Params(UploadQuery { path, replace, modified }): Params<UploadQuery>,
    request: Request,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "uploading")?;
    if request.headers().contains_key(header::CONTENT_RANGE) || path.0.means_directory() {
        return Err(
            ApiErrorCode::Invalid.with("PUT can only upload a whole file, not a range or a directory")
        );
    }
    // Check early whether the file exists, because otherwise the upload would be refused only after its last
    // byte.
    if !replace && caller.client.resolve(&path.0).await.is_ok() {
        return Err(ApiErrorCode::Exists.with(format_args!("file exists: {}", path.0)));
    }
    let version = request.version();
    let body = RequestBody::of(request);
    // `openapi.yaml` promises that HTTP/2 uploads without a length are refused.
    if body.length().is_none() && version >= Version::HTTP_2 {
        return Err(
            ApiErrorCode::LengthRequired.with("over HTTP/2, an upload needs the header Content-Length")
        );
    }
    let budget = state.api.transfers.for_upload(body.length());
    let parent = caller.client.directory(path.0.parent()).await?;
    let replace = if replace { Replace::File } else { Replace::Refuse };
    let mut entry = new_entry(&caller, &path).await?.replace(replace);
    if let Some(modified) = modified.and_then(|modified| system_time(modified.0)) {
        entry = entry.modified(modified);
    }
    let published = eggs_transfer::upload(budget, &parent, entry, body).await?;
    Ok(Json(json!({ "path": path, "size": published.size, "created_at": Instant(published.created_at) })))
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn waiting_large_upload_does_not_block_small_ones() {
        let transfers = TransferBudgets::default();
        let _running = transfers.for_upload(None).reserve(u64::MAX).await.unwrap();
        let mut large = Box::pin(transfers.for_upload(Some(1 << 30)).reserve(1 << 20));
        assert!(poll!(&mut large).is_pending());
        let mut small = Box::pin(transfers.for_upload(Some(1 << 20)).reserve(1 << 20));
        assert!(poll!(&mut small).is_ready());
    }
}
