//! Namespace changes: creating directories, moving, deleting and restoring. Anything they remove or replace
//! remains in the history.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::routing::{delete, post};
use eggs_client::internal::Internal;
use eggs_client::{Client, Replace};
use eggs_daemon::Secret;
use eggs_proto::Time;
use eggs_proto::access::Role;
use eggs_trees::{ClusterPath, Event, RemoveOptions, Trees, UndeleteOptions};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::content::{new_entry, new_owner};
use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::DashboardState;
use crate::caller::{DashboardCaller, RequestSender};
use crate::error::{ApiErrorCode, Error, Result};
use crate::text::{Instant, Path};

/// Maximum number of concurrent tree operations. Further ones wait.
const RUNNING_MAX: usize = 4;
/// Maximum number of refusals listed in a response.
pub(super) const REFUSALS_MAX: usize = 20;
/// Maximum number of moves in one request.
const MOVES_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct TreeOperationLimiter(Arc<Semaphore>);

impl Default for TreeOperationLimiter {
    fn default() -> TreeOperationLimiter {
        TreeOperationLimiter(Arc::new(Semaphore::new(RUNNING_MAX)))
    }
}

impl TreeOperationLimiter {
    /// Runs `work` in its own task, so that closing the browser tab does not leave a tree operation half
    /// done.
    pub(super) async fn finish<T: Send + 'static>(
        &self,
        (who, secret): (RequestSender, Secret),
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let task = tokio::spawn(async move {
            let _permit = permit;
            who.while_let_in(&secret, work).await?
        });
        task.await.map_err(|error| ApiErrorCode::Unavailable.with(error))?
    }
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/files", delete(remove))
        .route("/files/directory", post(make_directory))
        .route("/files/move", post(move_all))
        .route("/files/restore", post(restore))
}

#[derive(Deserialize)]
struct NewDirectory {
    path: Path,
    #[serde(default)]
    parents: bool,
}

#[derive(Deserialize)]
struct MoveRequest {
    moves: Vec<RequestedMove>,
}

#[derive(Deserialize)]
struct RequestedMove {
    from: Path,
    to: Path,
}

#[derive(Deserialize)]
struct RemovalQuery {
    path: Path,
    #[serde(default)]
    recursive: bool,
}

#[derive(Deserialize)]
struct RestoreFilesRequest {
    path: Path,
    at: Option<Instant>,
    to: Option<Path>,
    #[serde(default)]
    replace: bool,
}

/// The first refusals that occurred during a tree operation.
#[derive(Clone, Default)]
struct Refusals(Arc<Mutex<Vec<eggs_trees::Error>>>);

impl Refusals {
    fn trees(&self, client: &Client) -> Trees {
        let noted = self.clone();
        Trees::new(client).observer(move |event: Event<'_>| {
            let Event::Refused(error) = event else { return };
            let mut noted = noted.0.lock();
            if noted.len() < REFUSALS_MAX {
                noted.push(error.clone());
            }
        })
    }

    /// Returns the first refusal if there was one, because it is more informative than the final `error`.
    fn or(&self, error: impl Into<eggs_trees::Error>) -> Error {
        self.0.lock().first().cloned().unwrap_or_else(|| error.into()).into()
    }
}

async fn make_directory(
    caller: DashboardCaller,
    JsonBody(new): JsonBody<NewDirectory>,
) -> Result<Json<DoneResponse>> {
    caller.who.need_anywhere(Role::Writer, "making a directory")?;
    if new.parents {
        let (uid, gid) = new_owner(&caller, &new.path).await?;
        caller.client.mkdir_all_inheriting(&new.path.0, uid, gid, None).await?;
    } else {
        new_entry(&caller, &new.path).await?.directory().await?;
    }
    Ok(DONE)
}

async fn move_all(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    JsonBody(MoveRequest { moves }): JsonBody<MoveRequest>,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "moving")?;
    if moves.len() > MOVES_MAX {
        return Err(ApiErrorCode::Invalid.with(format_args!("a request may have at most {MOVES_MAX} moves")));
    }
    let sender = (caller.who.clone(), state.secret.clone());
    let work = async move {
        let caller = caller;
        let mut refused = Vec::new();
        let mut notes = BTreeSet::new();
        for RequestedMove { from, to } in &moves {
            let before = Internal(&caller.client).exposure(from.0.as_bytes()).await;
            match move_one(&caller.client, &from.0, &to.0).await {
                Ok(()) => {
                    notes.extend(Internal(&caller.client).exposure_notes(to.0.as_bytes(), &before).await);
                }
                // The cluster is unavailable, so stop here. Each further move would wait just as long.
                Err(error) if error.code == ApiErrorCode::Unavailable => return Err(error),
                Err(error) => {
                    refused.push(json!({ "path": from, "error": error.message, "code": error.code }));
                }
            }
        }
        Ok(Json(json!({ "moved": moves.len() - refused.len(), "refused": refused, "notes": notes })))
    };
    state.api.trees.finish(sender, work).await
}

async fn move_one(client: &Client, from: &ClusterPath, to: &ClusterPath) -> Result<()> {
    match client.rename(from, to, Replace::Refuse).await {
        Ok(_) => Ok(()),
        Err(error) if error.is_other_area() => {
            Ok(Trees::new(client).move_across(from, to, Replace::Refuse).await?)
        }
        Err(error) => Err(error.into()),
    }
}

async fn remove(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    Params(request): Params<RemovalQuery>,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "deleting")?;
    let sender = (caller.who.clone(), state.secret.clone());
    let work = async move {
        let caller = caller;
        let refusals = Refusals::default();
        let trees = refusals.trees(&caller.client);
        let options = RemoveOptions::new().recursive(request.recursive);
        let removed = trees.remove(&request.path.0, &options).await.map_err(|failed| refusals.or(failed))?;
        Ok(Json(json!({ "files": removed.files, "directories": removed.directories })))
    };
    state.api.trees.finish(sender, work).await
}

async fn restore(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    JsonBody(request): JsonBody<RestoreFilesRequest>,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "restoring")?;
    let sender = (caller.who.clone(), state.secret.clone());
    let work = async move {
        let caller = caller;
        let refusals = Refusals::default();
        let client = &caller.client;
        let Path(path) = &request.path;
        let at = Instant::or_now(request.at);
        let existed = client.resolve(request.to.as_ref().map_or(path, |to| &to.0)).await.is_ok();
        let parents = if request.to.is_none() { restore_parents(client, path, at).await? } else { 0 };
        let at = whole_at(client, path, at).await?;
        let to = match &request.to {
            Some(Path(to)) => Some(to.clone()),
            None => target(client, path, at).await?,
        };
        let options = UndeleteOptions::new()
            .at(at)
            .to(to)
            .recursive(true)
            .replace(request.replace)
            .copy_moved(!at.is_unset());
        let restored = match refusals.trees(client).undelete(path, &options).await {
            Ok(restored) => restored,
            Err(failed) if !failed.error().is_final() && failed.summary().contents.is_some() => {
                *failed.summary()
            }
            Err(failed) => return Err(refusals.or(failed)),
        };
        Ok(Json(json!({
            "path": request.to.as_ref().unwrap_or(&request.path),
            "existed": existed,
            "parents": parents,
            "files": restored.files + restored.copied,
            "directories": restored.directories + parents,
            "refused": refusals.0.lock().iter().map(ToString::to_string).collect::<Value>(),
        })))
    };
    state.api.trees.finish(sender, work).await
}

/// Returns `path` as an explicit restore target if its parent is now a different directory than it was at the
/// instant `at`. Without that target, the name would be restored into the earlier directory, wherever that is
/// now.
async fn target(client: &Client, path: &ClusterPath, at: Time) -> Result<Option<ClusterPath>> {
    if at.is_unset() || path.is_root() {
        return Ok(None);
    }
    let then = client.resolve_at(path, at).await?;
    // No explicit target is needed if the inode was moved into the new parent directory, and so is already at
    // this path.
    let is_there = client.resolve(path).await.is_ok_and(|now| now == then.inode);
    let is_same = is_there || client.directory(path.parent()).await?.inode() == then.directory;
    Ok((!is_same).then(|| path.clone()))
}

/// Restores the deleted ancestors of a path, without their other contents, and returns their number.
async fn restore_parents(client: &Client, path: &ClusterPath, at: Time) -> Result<u64> {
    if at.is_unset() || path.is_root() {
        return Ok(0);
    }
    // Fail before changing anything if the path did not exist at that time.
    client.at(at).resolve(path).await?;
    let mut above = ClusterPath::root();
    let mut restored = 0;
    for name in path.parent().components() {
        above = above.join(name);
        if client.resolve(&above).await.is_err_and(|error| error.is_not_found()) {
            let options = UndeleteOptions::new().at(at).to(target(client, &above, at).await?);
            let undeleted = Trees::new(client).undelete(&above, &options).await;
            restored += undeleted.map_err(eggs_trees::Error::from)?.directories;
        }
    }
    Ok(restored)
}

/// Returns the instant to restore from. An unset result means the state before the last removal. A listing
/// identifies a deleted directory by the instant just before its deletion. The directory was empty by then,
/// so the caller really means its state before the recursive removal began.
async fn whole_at(client: &Client, path: &ClusterPath, at: Time) -> Result<Time> {
    if at.is_unset() || path.is_root() || !client.at(at).resolve(path).await?.is_directory() {
        return Ok(at);
    }
    let Some(death) = client.death_of(path, at).await.ok().filter(|death| death.died_at == at.next()) else {
        return Ok(at);
    };
    let is_free = client.resolve(path).await.is_err();
    if is_free && client.death_of(path, Time::ZERO).await.is_ok_and(|last| last == death) {
        return Ok(Time::ZERO);
    }
    Ok(Instant::before(client.removal_began(&death).await?).0.max(death.created_at))
}
