//! Lists the changes below a directory between two instants.

use std::sync::Arc;

use axum::Json;
use axum::routing::get;
use eggs_client::Client;
use eggs_proto::Time;
use eggs_trees::path::escape;
use eggs_trees::{Change, ClusterPath, Difference, Event, Observer, Trees};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::surveys::SurveyPermit;
use super::{Params, Routes, kind_of};
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Result};
use crate::text::{EncodedName, Instant, Path};

const LIMIT: usize = 500;
const LIMIT_MAX: usize = 5000;
/// Maximum number of changes for which the user who made the change is looked up. Each lookup costs extra
/// requests.
const WITH_LOGIN_MAX: usize = 100;
const CONCURRENT_LOGIN_LOOKUPS: usize = 8;
/// Maximum number of versions of a name that are searched to find the user who made a change.
const VERSIONS_MAX: usize = 32;

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/diff", get(diff))
}

#[derive(Deserialize)]
struct DiffQuery {
    path: Path,
    from: Instant,
    to: Option<Instant>,
    limit: Option<usize>,
}

/// Gathers differences, and stops the comparison at the first one beyond the limit.
#[derive(Clone)]
struct DiffCollector {
    limit: usize,
    found: Arc<Mutex<Vec<Difference>>>,
    refusal: Arc<Mutex<Option<eggs_trees::Error>>>,
}

impl Observer for DiffCollector {
    fn event(&self, event: Event<'_>) {
        match event {
            Event::Differs(difference) if !self.has_stopped() => self.found.lock().push(difference.clone()),
            Event::Refused(error) => *self.refusal.lock() = Some(error.clone()),
            _ => {}
        }
    }

    fn has_stopped(&self) -> bool {
        self.found.lock().len() > self.limit
    }
}

async fn diff(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    Params(DiffQuery { path: Path(path), from, to, limit }): Params<DiffQuery>,
) -> Result<Json<Value>> {
    let client = &caller.client;
    let limit = limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    if to.is_some_and(|to| to < from) {
        return Err(ApiErrorCode::Invalid.with("`from` must not be later than `to`"));
    }
    let gathered = DiffCollector { limit, found: Arc::default(), refusal: Arc::default() };
    let compared =
        Trees::new(client).observer(gathered.clone()).diff(&path, from.0, Instant::or_now(to)).await;
    let more = gathered.has_stopped();
    if let (Err(failed), false) = (compared, more) {
        return Err(gathered.refusal.lock().take().unwrap_or_else(|| failed.into()).into());
    }
    let mut found = std::mem::take(&mut *gathered.found.lock());
    found.truncate(limit);
    found.sort_by_cached_key(|difference| difference.path.to_bytes());
    let rows = found
        .into_iter()
        .enumerate()
        .map(|(n, difference)| row(client, difference, from.0, n < WITH_LOGIN_MAX));
    let changes: Vec<Value> =
        stream::iter(rows.collect::<Vec<_>>()).buffered(CONCURRENT_LOGIN_LOOKUPS).collect().await;
    Ok(Json(
        json!({ "from": from, "to": to.unwrap_or(Instant(client.now())), "changes": changes, "more": more }),
    ))
}

async fn row(client: &Client, difference: Difference, from: Time, with_login: bool) -> Value {
    let path = difference.path.to_bytes();
    let before = difference.moved_from.map(|before| before.to_bytes());
    let (change, size) = match difference.change {
        Change::Added => ("added", difference.size),
        Change::Removed => ("removed", difference.size_before),
        Change::Modified | Change::Attributes => ("changed", difference.size),
        Change::Moved => ("moved", difference.size),
    };
    let has_ended = !matches!(difference.change, Change::Added | Change::Attributes);
    let by = match ClusterPath::parse(before.as_ref().unwrap_or(&path)) {
        Ok(path) if with_login && has_ended => ended_by(client, &path, from).await,
        _ => None,
    };
    json!({
        "change": change,
        "name": escape(&path),
        "path": EncodedName(path.into()),
        "from": before.as_deref().map(escape),
        "kind": kind_of(difference.inode),
        "size": (!difference.inode.is_directory()).then_some(size),
        "by": by,
    })
}

/// Returns the user who deleted or replaced the version that `path` had at the instant `at`.
async fn ended_by(client: &Client, path: &ClusterPath, at: Time) -> Option<String> {
    let mut versions = client.at(at).versions(path).await.ok()?;
    for _ in 0..VERSIONS_MAX {
        let version = versions.next().await.ok()??;
        if version.created_at <= at {
            return version.ended_by;
        }
    }
    None
}
