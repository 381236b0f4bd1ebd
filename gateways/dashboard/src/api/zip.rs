//! Downloads a directory of any size as a zip, with bounded memory.
//!
//! The tree is listed first, so that a refusal can be returned as an HTTP status. The listing is kept in
//! memory, because the end of a zip lists all entries again.

mod write;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use eggs_client::{Client, Metadata, View};
use eggs_proto::{InodeId, Time};
use eggs_transfer::HttpTransferBudget;
use eggs_transfer::download::Chunks;
use eggs_trees::path::escape;
use eggs_trees::{Event, Observer, TreePath, Trees};
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::content::{disposition, while_let_in};
use super::{Params, Routes};
use crate::DashboardState;
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Error, Result};
use crate::text::{EncodedName, Instant, Path};

const ENTRIES_MAX: usize = 100_000;
/// The longest path that the format allows, minus the trailing slash of a directory.
const PATH_BYTES_MAX: usize = u16::MAX as usize - 1;
/// Memory budget for all zip downloads by users. Zip downloads through share links have a separate budget of
/// the same size.
const MEMORY_BYTES: usize = 256 << 20;
/// Memory that one zip reserves for file data in transit.
const BUFFER_BYTES: u32 = 16 << 20;
/// Memory that a zip needs per entry, in addition to three copies of the path: in the listing, in the writer,
/// and in the last chunk.
const ENTRY_BYTES: usize = 400;
/// Maximum memory that one zip may use for all its entries.
const LISTING_BYTES_MAX: usize = 96 << 20;

/// The memory budgets for zip downloads. Visitors of share links have a separate budget, so that they cannot
/// keep users waiting.
#[derive(Debug)]
pub(super) struct Archives {
    of_users: Arc<Semaphore>,
    of_links: Arc<Semaphore>,
}

impl Default for Archives {
    fn default() -> Archives {
        let memory = || Arc::new(Semaphore::new(MEMORY_BYTES));
        Archives { of_users: memory(), of_links: memory() }
    }
}

/// A zip download whose entries have been listed.
pub(crate) struct Zip {
    view: View,
    downloads: HttpTransferBudget,
    /// The entries, sorted by path.
    members: Vec<ZipMember>,
    memory: OwnedSemaphorePermit,
}

struct ZipMember {
    /// The entry's path in the zip.
    path: Vec<u8>,
    inode: InodeId,
    size: u64,
    mode: u32,
    mtime: Time,
}

/// Collects the entries of a zip, and stops at the first error.
#[derive(Clone)]
struct ZipCollector(Arc<Mutex<Result<Zip>>>);

#[derive(Deserialize)]
struct ZipQuery {
    path: Path,
    at: Option<Instant>,
    #[serde(default)]
    names: EncodedName,
    #[serde(default)]
    check: bool,
}

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/zip", get(download))
}

async fn download(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    Params(ZipQuery { path: Path(path), at, names, check }): Params<ZipQuery>,
) -> Result<Response> {
    let view = caller.client.at(Instant::or_now(at));
    let directory = view.directory(&path).await?;
    let names = names.0.split(|&byte| byte == b'/').filter(|name| !name.is_empty());
    let names = names.map(Bytes::copy_from_slice).collect::<Vec<_>>();
    let memory = &state.api.archives.of_users;
    let zip = Zip::list(&state, memory, view, directory.inode(), &names).await?;
    if check {
        let directories = zip.members.iter().filter(|member| member.inode.is_directory()).count();
        let files = zip.members.len() - directories;
        let bytes = zip.members.iter().map(|member| member.size).fold(0, u64::saturating_add);
        return Ok(
            Json(json!({ "files": files, "directories": directories, "bytes": bytes })).into_response()
        );
    }
    let name = match &names[..] {
        [only] => &only[..],
        _ => path.name().unwrap_or(b"files"),
    };
    Ok(zip.respond(name, |chunks| while_let_in(chunks, state, caller)))
}

/// Lists the entries of a zip for a visitor of a share link. An unset `at` means now, and empty `names` means
/// all entries.
pub(crate) async fn plan(
    state: &DashboardState,
    client: &Client,
    directory: InodeId,
    at: Time,
    names: &[Bytes],
) -> Result<Zip> {
    Zip::list(state, &state.api.archives.of_links, client.at(at), directory, names).await
}

fn busy() -> Error {
    ApiErrorCode::Busy.with("too many concurrent zip downloads")
}

impl Zip {
    async fn list(
        state: &DashboardState,
        memory: &Arc<Semaphore>,
        view: View,
        directory: InodeId,
        names: &[Bytes],
    ) -> Result<Zip> {
        let zip = Zip::list_in(state, memory, view.clone(), directory, names).await?;
        if !view.time().is_unset() {
            return Ok(zip);
        }
        // List again at a fixed instant, because files may have moved during the first listing. The first
        // listing was still needed: it makes mounts flush their queued changes, which a listing at an instant
        // does not.
        drop(zip);
        Zip::list_in(state, memory, view.client().at(view.client().now()), directory, names).await
    }

    async fn list_in(
        state: &DashboardState,
        memory: &Arc<Semaphore>,
        view: View,
        directory: InodeId,
        names: &[Bytes],
    ) -> Result<Zip> {
        let view = view.with_whole_trees();
        let memory = Arc::clone(memory).try_acquire_many_owned(BUFFER_BYTES).map_err(|_| busy())?;
        let empty = Zip { view: view.clone(), downloads: state.api.downloads(), members: Vec::new(), memory };
        let gathered = ZipCollector(Arc::new(Mutex::new(Ok(empty))));
        let trees = Trees::new(view.client()).observer(gathered.clone());
        let listed = trees.contents(&view, directory, names.iter().cloned().collect::<BTreeSet<_>>()).await;
        let mut zip = std::mem::replace(&mut *gathered.0.lock(), Err(busy()))?;
        listed?;
        zip.members.sort_unstable_by(|one, other| one.path.cmp(&other.path));
        // Refuse duplicate paths, because a file could otherwise be unpacked through a symbolic link.
        if let Some(twins) = zip.members.windows(2).find(|pair| pair[0].path == pair[1].path) {
            let path = escape(&twins[0].path);
            return Err(ApiErrorCode::Refused
                .with(format_args!("two entries would have the same path {path} in the zip")));
        }
        let is_missing = |name: &&Bytes| {
            let path = write::safe_path(name);
            zip.members.binary_search_by(|member| member.path.cmp(&path)).is_err()
        };
        match names.iter().find(is_missing) {
            Some(name) => {
                Err(ApiErrorCode::NotFound.with(format_args!("no such file or directory: {}", escape(name))))
            }
            None => Ok(zip),
        }
    }

    fn add(&mut self, path: &TreePath, metadata: &Metadata) -> Result<()> {
        // A zip has no pipes, sockets or devices.
        if metadata.special_file().is_some() {
            return Ok(());
        }
        let path = path.to_bytes();
        let path = write::safe_path(path.strip_prefix(b"/").unwrap_or(&path));
        if path.len() > PATH_BYTES_MAX {
            return Err(ApiErrorCode::Refused.with("a path is too long for a zip"));
        }
        let bytes = ENTRY_BYTES + 3 * path.len();
        let listing_bytes = self.memory.num_permits() - BUFFER_BYTES as usize + bytes;
        if self.members.len() == ENTRIES_MAX || listing_bytes > LISTING_BYTES_MAX {
            return Err(ApiErrorCode::Refused.with(format_args!(
                "a zip can have at most {ENTRIES_MAX} files and directories, or fewer with long paths: download this in parts"
            )));
        }
        let more = Arc::clone(self.memory.semaphore()).try_acquire_many_owned(bytes as u32);
        self.memory.merge(more.map_err(|_| busy())?);
        let Metadata { inode, size, mode, mtime, .. } = *metadata;
        // A historical view has no mtime for directories that have changed since its instant.
        let mtime = if mtime.is_unset() && inode.is_directory() { self.view.time() } else { mtime };
        self.members.push(ZipMember { path, inode, size, mode, mtime });
        Ok(())
    }

    /// Builds the response. `name` is the download's file name, without `.zip`. `check` ends the stream of
    /// chunks when the caller loses access.
    pub(crate) fn respond(self, name: &[u8], check: impl FnOnce(Chunks) -> Chunks<Error>) -> Response {
        let headers = [
            (header::CONTENT_TYPE, "application/zip".to_owned()),
            (header::CONTENT_DISPOSITION, disposition("attachment", &[name, b".zip"].concat())),
        ];
        let chunks = check(write::chunks(self));
        (headers, Body::from_stream(chunks.map_err(|error| error.message))).into_response()
    }
}

impl Observer for ZipCollector {
    fn event(&self, event: Event<'_>) {
        let mut gathered = self.0.lock();
        let Ok(zip) = &mut *gathered else { return };
        let added = match event {
            Event::Matched { path, metadata } => zip.add(path, metadata),
            Event::Refused(error) => Err(error.clone().into()),
            _ => Ok(()),
        };
        if let Err(refusal) = added {
            *gathered = Err(refusal);
        }
    }

    fn has_stopped(&self) -> bool {
        self.0.lock().is_err()
    }
}
