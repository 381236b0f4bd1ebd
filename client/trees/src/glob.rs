//! Expands patterns in paths of the cluster.

use eggs_client::{ListOptions, Refusal, View};
use eggs_glob::Pattern;

use crate::error::unless_refused;
use crate::path::ClusterPath;
use crate::{About, Error, Result};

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
