//! Finds names below a directory.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::routing::get;
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, Event, FindOptions, Observer, Pattern, Trees};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::surveys::SurveyPermit;
use super::{Params, Routes, kind_of};
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Result};
use crate::media::preview;
use crate::text::{Instant, Path};

const LIMIT: usize = 200;
const LIMIT_MAX: usize = 1000;
/// Time limit for a search. The shards have no index of names, so a search reads the whole tree.
const SEARCH_MAX: Duration = Duration::from_secs(10);
/// Maximum length of the search text, which is also the maximum length of a name.
const TEXT_BYTES_MAX: usize = 255;

pub(super) fn routes() -> Routes {
    Routes::new().route("/files/search", get(search))
}

#[derive(Deserialize)]
struct SearchQuery {
    path: Path,
    text: String,
    at: Option<Instant>,
    limit: Option<usize>,
    /// Whether to search the deleted names instead of the current ones.
    #[serde(default)]
    deleted: bool,
}

#[derive(Serialize)]
struct Match {
    name: String,
    path: Path,
    directory: Path,
    kind: &'static str,
    size: Option<u64>,
    modified_at: Option<Instant>,
    at: Option<Instant>,
    preview: Option<&'static str>,
    died_at: Option<Instant>,
}

/// Collects search matches, up to one more than the limit.
#[derive(Clone)]
struct MatchCollector {
    top: ClusterPath,
    at: Option<Instant>,
    limit: usize,
    found: Arc<Mutex<Vec<Match>>>,
}

impl Observer for MatchCollector {
    fn event(&self, event: Event<'_>) {
        let (path, metadata, died_at) = match event {
            Event::Matched { path, metadata } => (path, metadata, None),
            Event::MatchedDeleted { path, metadata, died_at } => (path, metadata, Some(died_at)),
            _ => return,
        };
        let Ok(path) = ClusterPath::parse(&path.to_bytes()) else { return };
        if path == self.top || self.has_stopped() {
            return;
        }
        let name = path.name().unwrap_or_default();
        let kind = kind_of(metadata.inode);
        self.found.lock().push(Match {
            name: escape(name),
            directory: Path(path.parent()),
            kind,
            size: (!metadata.is_directory()).then_some(metadata.size),
            modified_at: Instant::modified(metadata),
            at: died_at.map(Instant::before).or(self.at),
            died_at: died_at.map(Instant),
            preview: preview(name).filter(|_| kind == "file"),
            path: Path(path),
        });
    }

    fn has_stopped(&self) -> bool {
        self.found.lock().len() > self.limit
    }
}

/// Builds the search pattern. Only `*` and `?` are wildcards, so that users can find names with brackets.
fn pattern(text: &str) -> Result<Pattern> {
    if text.is_empty() || text.len() > TEXT_BYTES_MAX {
        return Err(ApiErrorCode::Invalid
            .with(format_args!("the search text must be 1 to {TEXT_BYTES_MAX} bytes long")));
    }
    let mut glob = String::new();
    for letter in text.chars() {
        if "\\[]{}".contains(letter) {
            glob.push('\\');
        }
        glob.push(letter);
    }
    let glob = if text.contains(['*', '?']) { glob } else { format!("*{glob}*") };
    Pattern::in_any_case(&glob).map_err(|why| ApiErrorCode::Invalid.with(why))
}

async fn search(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    Params(SearchQuery { path: Path(path), text, at, limit, deleted }): Params<SearchQuery>,
) -> Result<Json<Value>> {
    let options = FindOptions::new().name(pattern(&text)?).deleted(deleted);
    let view = caller.client.at(Instant::or_now(at));
    // Check access to the top directory first. Later refusals only make the results incomplete.
    let directory = view.directory(&path).await?;
    directory.list(eggs_client::ListOptions { page: 1, ..Default::default() }).next_page().await?;
    let limit = limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let gathered = MatchCollector { top: path.clone(), at, limit, found: Arc::default() };
    let trees = Trees::new(&caller.client).observer(gathered.clone());
    let searched = timeout(SEARCH_MAX, trees.find(&view, &path, &options)).await;
    let mut found = std::mem::take(&mut *gathered.found.lock());
    let complete = matches!(searched, Ok(Ok(_))) && found.len() <= limit;
    found.sort_by(|one, other| one.path.0.as_bytes().cmp(other.path.0.as_bytes()));
    found.truncate(limit);
    Ok(Json(json!({ "entries": found, "complete": complete })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_text_matches_substrings_unless_it_has_wildcards() {
        for (text, name, matches) in [
            ("port", "Report.txt", true),
            ("É", "café", true),
            ("[1]", "run[1].csv", true),
            ("[1]", "run1.csv", false),
            ("{a\\", "x{a\\y", true),
            ("*.csv", "a.CSV", true),
            ("*.csv", "a.csv.gz", false),
        ] {
            assert_eq!(pattern(text).unwrap().matches(name.as_bytes()), matches, "{text} in {name}");
        }
        assert!(pattern("").is_err());
    }
}
