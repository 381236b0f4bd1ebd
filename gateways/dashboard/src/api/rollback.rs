//! Restores a directory to an earlier instant, or previews that. Everything that it removes or replaces remains
//! in the history, so restoring the instant before it undoes it.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::routing::post;
use eggs_client::Client;
use eggs_proto::access::Role;
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, Event, Location, SyncChange, SyncOptions, Trees};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::changes::REFUSALS_MAX;
use super::{JsonBody, Routes};
use crate::DashboardState;
use crate::caller::DashboardCaller;
use crate::error::Result;
use crate::text::{Instant, Path};

/// Maximum number of changes that a preview lists. It counts all of them.
const LISTED_MAX: usize = 200;

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/rollback", post(rollback))
}

#[derive(Deserialize)]
struct RollbackRequest {
    path: Path,
    at: Instant,
    #[serde(default)]
    preview: bool,
}

#[derive(Default, Serialize)]
struct RollbackReport {
    /// The instant before the first change, or `None` if the directory did not exist then.
    undo_at: Option<Instant>,
    changes: Vec<PlannedChange>,
    total: u64,
    refused: Vec<String>,
}

#[derive(Serialize)]
struct PlannedChange {
    change: &'static str,
    name: String,
    is_directory: bool,
}

impl RollbackReport {
    fn note(&mut self, event: Event<'_>) {
        match event {
            Event::WouldSync { change, path, is_directory } => {
                let change = match change {
                    SyncChange::Add => "restored",
                    SyncChange::Update => "replaced",
                    SyncChange::Remove => "deleted",
                };
                self.total += 1;
                if self.changes.len() < LISTED_MAX {
                    self.changes.push(PlannedChange { change, name: escape(path), is_directory });
                }
            }
            Event::Refused(error) if self.refused.len() < REFUSALS_MAX => {
                self.refused.push(error.to_string());
            }
            _ => {}
        }
    }
}

async fn rollback(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    JsonBody(request): JsonBody<RollbackRequest>,
) -> Result<Json<RollbackReport>> {
    caller.who.need_anywhere(Role::Writer, "restoring")?;
    let sender = (caller.who.clone(), state.secret.clone());
    let work = async move {
        let caller = caller;
        run(&caller.client, request).await.map(Json)
    };
    state.api.trees.finish(sender, work).await
}

async fn run(
    client: &Client,
    RollbackRequest { path: Path(path), at, preview }: RollbackRequest,
) -> Result<RollbackReport> {
    client.at(at.0).directory(&path).await?;
    let exists = match client.resolve(&path).await {
        Err(error) if error.is_not_found() => false,
        found => found?.is_directory(),
    };
    let undo_at = exists.then(|| Instant(client.now()));
    let report = Arc::new(Mutex::new(RollbackReport { undo_at, ..RollbackReport::default() }));
    let noted = Arc::clone(&report);
    let trees = Trees::new(client).observer(move |event: Event<'_>| noted.lock().note(event));
    // The instant 0 would mean the present.
    let at = at.0.max(eggs_proto::Time(1));
    let options = SyncOptions::new().at(at).delete(true).allow_empty_source(true).dry_run(preview);
    // With a slash at its end, the destination would mean the directory to copy into.
    let directory =
        Location::Cluster(path.components().fold(ClusterPath::root(), |above, name| above.join(name)));
    let synced = trees.sync(&directory, &directory, &options).await;
    let mut report = std::mem::take(&mut *report.lock());
    report.changes.sort_by(|one, other| one.name.cmp(&other.name));
    match synced {
        // The report lists the refusals, and lets the user undo what was done despite them.
        Err(failed) if report.refused.is_empty() || !failed.summary().has_started => {
            Err(eggs_trees::Error::from(failed).into())
        }
        _ => Ok(report),
    }
}
