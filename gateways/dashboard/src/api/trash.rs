//! Lists the names that were deleted below a directory, newest first.

use axum::Json;
use axum::routing::get;
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, ListedEntry, Trees};
use serde::Deserialize;
use serde_json::{Value, json};

use super::surveys::SurveyPermit;
use super::{Params, Routes, kind_of};
use crate::caller::DashboardCaller;
use crate::error::Result;
use crate::text::{Instant, Path};

const LIMIT: usize = 100;
const LIMIT_MAX: usize = 1000;

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/trash", get(trash))
}

#[derive(Deserialize)]
struct TrashQuery {
    path: Path,
    before: Option<Instant>,
    limit: Option<usize>,
}

async fn trash(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    Params(TrashQuery { path: Path(path), before, limit }): Params<TrashQuery>,
) -> Result<Json<Value>> {
    let limit = limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let page = Trees::new(&caller.client).trash(&path, before.map(|before| before.0), limit).await?;
    let entries: Value = page.entries.into_iter().filter_map(row).collect();
    Ok(Json(json!({ "entries": entries, "next": page.next.map(Instant) })))
}

fn row(ListedEntry { path, entry, ended_by, .. }: ListedEntry) -> Option<Value> {
    let path = ClusterPath::parse(&path.to_bytes()).ok()?;
    let died_at = entry.died_at?;
    Some(json!({
        "name": escape(&entry.name),
        "directory": Path(path.parent()),
        "path": Path(path),
        "kind": kind_of(entry.target),
        "size": entry.metadata.filter(|found| !found.is_directory()).map(|found| found.size),
        "died_at": Instant(died_at),
        "at": Instant::before(died_at),
        "by": ended_by,
    }))
}
