//! Expands patterns in paths of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use eggs_client::{Client, ListOptions, Refusal, View};
use eggs_glob::Pattern;
use eggs_proto::Time;
use parking_lot::Mutex;

use crate::deleted_path::list_deaths;
use crate::error::unless_refused;
use crate::path::ClusterPath;
use crate::{About, Error, Event, FindOptions, Result, Trees};

/// Maximum number of paths that one pattern may match, because all matches are held in memory.
const MATCHES_MAX: usize = 1_000_000;

/// Expands patterns in operands that will be read. An operand that does not exist and contains `*`, `?` or
/// `[` is replaced by all matching paths, in name order. A pattern without matches is kept unchanged, and
/// later fails like any other missing path.
pub async fn expand(view: &View, typed: &[ClusterPath]) -> Result<Vec<ClusterPath>> {
    expand_in(view, typed, GlobNameScope::Living).await
}

/// Like `expand`, but the last component of a pattern also matches former names: those that were deleted,
/// replaced or moved away.
pub async fn expand_dead(view: &View, typed: &[ClusterPath]) -> Result<Vec<ClusterPath>> {
    expand_in(view, typed, GlobNameScope::Dead).await
}

/// Like [`expand_dead`], but excludes names whose files were only moved elsewhere.
pub async fn expand_deleted(view: &View, typed: &[ClusterPath]) -> Result<Vec<ClusterPath>> {
    expand_in(view, typed, GlobNameScope::Deleted).await
}

/// Expands patterns in the operands of an undelete. In a historical view, a pattern matches the names that
/// existed then, and have changed since or are directories. Otherwise it matches the names that are deleted
/// and have no current entry, also inside deleted directories.
pub async fn expand_restorable(view: &View, typed: &[ClusterPath]) -> Result<Vec<ClusterPath>> {
    let mut paths = Vec::with_capacity(typed.len());
    for path in typed {
        let is_literal = !is_pattern(path.as_bytes()) || is_among(view, path, GlobNameScope::Deleted).await?;
        let mut found = match view.time() {
            _ if is_literal => Vec::new(),
            Time::ZERO => matching_deleted(view.client(), path).await?,
            _ => changed_since(view, matching(view, path, GlobNameScope::Living).await?).await?,
        };
        if found.is_empty() {
            found.push(path.clone());
        }
        paths.append(&mut found);
    }
    Ok(paths)
}

/// Returns the paths that do not lead to the same file now as in `view`.
async fn changed_since(view: &View, paths: Vec<ClusterPath>) -> Result<Vec<ClusterPath>> {
    let mut changed = Vec::new();
    for path in paths {
        let then = view.resolve(&path).await.about(&path)?;
        if then.is_directory()
            || unless_refused(view.client().resolve(&path).await).about(&path)? != Some(then)
        {
            changed.push(path);
        }
    }
    Ok(changed)
}

/// Returns whether `path`, read literally, exists or was deleted, even inside a deleted directory.
async fn is_current_or_deleted(client: &Client, path: &ClusterPath) -> Result<bool> {
    for mut deaths in unless_refused(list_deaths(client, path).await).about(path)?.unwrap_or_default() {
        if deaths.next().await.about(path)?.is_some() {
            return Ok(true);
        }
    }
    exists(&client.at(Time::ZERO), path).await
}

/// Returns the deleted paths that match a pattern and have no current entry, in name order.
async fn matching_deleted(client: &Client, path: &ClusterPath) -> Result<Vec<ClusterPath>> {
    let mut top = path.clone();
    while is_pattern(top.as_bytes()) && !is_current_or_deleted(client, &top).await? {
        top = top.parent();
    }
    if top == *path {
        return Ok(Vec::new());
    }
    let mut patterns = Vec::new();
    for name in path.components().skip(top.components().count()) {
        let text =
            std::str::from_utf8(name).map_err(|_| Error::refused(path, "a pattern must be valid UTF-8"))?;
        patterns
            .push((Pattern::typed(text).map_err(|why| Error::refused(path, why))?, text.starts_with('.')));
    }
    let mut options = FindOptions::new().deleted(true).max_depth(u32::try_from(patterns.len()).ok());
    if let Some((last, _)) = patterns.last() {
        options = options.name(last.clone());
    }
    let found = Arc::new(Mutex::new(BTreeSet::new()));
    let collected = Arc::clone(&found);
    let depth = path.components().count();
    let trees = Trees::new(client).observer(move |event: Event<'_>| {
        let Event::MatchedDeleted { path, .. } = event else { return };
        let Ok(path) = ClusterPath::parse(&path.to_bytes()) else { return };
        let matches = |(name, (pattern, has_dot)): (&[u8], &(Pattern, bool))| {
            pattern.matches(name) && (name[0] != b'.' || *has_dot)
        };
        let is_match = path.components().count() == depth
            && path.components().rev().zip(patterns.iter().rev()).all(matches);
        let mut collected = collected.lock();
        if is_match && collected.len() <= MATCHES_MAX {
            collected.insert(path.as_bytes().to_vec());
        }
    });
    trees.find(&client.at(Time::ZERO), &top, &options).await.map_err(Error::from)?;
    let found = std::mem::take(&mut *found.lock());
    if found.len() > MATCHES_MAX {
        return Err(Error::refused(
            path,
            format!("more than {MATCHES_MAX} paths match; specify a directory instead"),
        ));
    }
    let mut free = Vec::new();
    for found in found {
        let found = ClusterPath::parse(&found).map_err(Error::invalid)?;
        if !exists(&client.at(Time::ZERO), &found).await? {
            free.push(found);
        }
    }
    Ok(free)
}

/// The set of a directory's names that a pattern is matched against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GlobNameScope {
    Living,
    Dead,
    /// Former names whose target was deleted rather than moved, so that the name still owns the target.
    Deleted,
}

/// Expands patterns. The last component of a pattern matches current names and the former names selected by
/// `last`.
async fn expand_in(view: &View, typed: &[ClusterPath], last: GlobNameScope) -> Result<Vec<ClusterPath>> {
    let mut paths = Vec::with_capacity(typed.len());
    for path in typed {
        let mut found = if is_pattern(path.as_bytes()) && !is_among(view, path, last).await? {
            matching(view, path, last).await?
        } else {
            Vec::new()
        };
        if last != GlobNameScope::Living {
            // Remove duplicates, because a current name may also have former versions.
            found.sort_by(|a, b| a.as_bytes().cmp(b.as_bytes()));
            found.dedup();
        }
        if found.is_empty() {
            paths.push(path.clone());
        }
        paths.extend(found);
    }
    Ok(paths)
}

fn is_pattern(text: &[u8]) -> bool {
    text.iter().any(|letter| b"*?[".contains(letter))
}

async fn exists(view: &View, path: &ClusterPath) -> Result<bool> {
    Ok(unless_refused(view.resolve(path).await).about(path)?.is_some())
}

/// Returns whether the path exists, or is among the former (dead) names selected by `names`.
async fn is_among(view: &View, path: &ClusterPath, names: GlobNameScope) -> Result<bool> {
    Ok(exists(view, path).await? || names != GlobNameScope::Living && has_died(view, path, names).await?)
}

async fn has_died(view: &View, path: &ClusterPath, among: GlobNameScope) -> Result<bool> {
    let search = async {
        let mut deaths = view.client().list_deaths(path.as_bytes(), view.time()).await?;
        while let Some(death) = deaths.next().await? {
            if death.owned || among != GlobNameScope::Deleted {
                return Ok(true);
            }
        }
        Ok(false)
    };
    Ok(unless_refused(search.await).about(path)?.unwrap_or(false))
}

async fn matching(view: &View, path: &ClusterPath, last: GlobNameScope) -> Result<Vec<ClusterPath>> {
    let mut found = vec![ClusterPath::root()];
    let names: Vec<&[u8]> = path.components().collect();
    for (at, name) in names.iter().enumerate() {
        if !is_pattern(name) {
            found.iter_mut().for_each(|path| *path = path.join(name));
            continue;
        }
        let text =
            std::str::from_utf8(name).map_err(|_| Error::refused(path, "a pattern must be valid UTF-8"))?;
        let pattern = Pattern::typed(text).map_err(|why| Error::refused(path, why))?;
        let mut next = Vec::new();
        let widest = if at + 1 == names.len() { last } else { GlobNameScope::Living };
        let parts: &[GlobNameScope] =
            if widest == GlobNameScope::Living { &[widest] } else { &[GlobNameScope::Living, widest] };
        for above in &found {
            let literal = above.join(name);
            if is_among(view, &literal, widest).await? {
                next.push(literal);
                continue;
            }
            for &among in parts {
                if !names_in(view, above, name, &pattern, among, &mut next).await? {
                    let why = format!("more than {MATCHES_MAX} paths match; specify a directory instead");
                    return Err(Error::refused(path, why));
                }
            }
        }
        found = next;
        // Below some of the matches, the rest of the path may not exist.
        if at + 1 < names.len() && names[at + 1..].iter().all(|name| !is_pattern(name)) {
            let mut whole = Vec::new();
            for above in found {
                let full = names[at + 1..].iter().fold(above, |path, name| path.join(name));
                if is_among(view, &full, last).await? {
                    whole.push(full);
                }
            }
            return Ok(whole);
        }
    }
    Ok(found)
}

/// Appends a directory's matching names, current or former, to `found`. Returns false if there are too many.
/// As in shells, a leading dot must be matched explicitly.
async fn names_in(
    view: &View,
    directory: &ClusterPath,
    text: &[u8],
    pattern: &Pattern,
    among: GlobNameScope,
    found: &mut Vec<ClusterPath>,
) -> Result<bool> {
    let prefix = text.split(|letter| b"*?[{\\".contains(letter)).next().unwrap_or_default();
    let dead = among != GlobNameScope::Living;
    let options = ListOptions { dead, prefix: prefix.to_vec().into(), ..ListOptions::default() };
    let mut listing = match view.list(directory.as_bytes(), options).await {
        Ok(listing) => listing,
        Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => {
            return Ok(true);
        }
        Err(error) => return Err(Error::of(directory, error)),
    };
    while let Some(page) = listing.next_page().await.about(directory)? {
        let entries = page.into_iter().filter(|entry| entry.owned || among != GlobNameScope::Deleted);
        let names = entries.map(|entry| entry.name);
        let names = names.filter(|name| pattern.matches(name) && (name[0] != b'.' || text[0] == b'.'));
        let mut paths: Vec<ClusterPath> = names.map(|name| directory.join(&name)).collect();
        // Remove duplicates, because a name may have many former versions.
        paths.dedup();
        found.append(&mut paths);
        if found.len() > MATCHES_MAX {
            return Ok(false);
        }
    }
    Ok(true)
}
