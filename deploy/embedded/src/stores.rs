//! Finds the lost metadata stores of a cluster, without opening any store.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use eggs_daemon::DataDirectory;
use eggs_daemon::directory::Problem;

use crate::layout::{ClusterLayout, PARTS};

/// A metadata service (registry, shards or coordinator) that no longer has a majority of its replicas'
/// stores.
#[derive(Debug)]
pub(crate) struct Lost {
    /// A human-readable description of what is lost.
    pub what: String,
    /// The remaining stores of the metadata service. `eggsctl restore` refuses a directory in which every
    /// service has a store that looks intact.
    pub left: Vec<PathBuf>,
}

pub(crate) fn lost(layout: &ClusterLayout) -> Option<Lost> {
    PARTS.into_iter().find_map(|part| {
        let mut losses = Vec::new();
        let mut left = Vec::new();
        for store in (0..layout.hosts).map(|host| layout.folder(host).join(part)) {
            match loss(&store, part) {
                Some(loss) => losses.push(loss),
                None => left.push(store),
            }
        }
        (losses.len() >= left.len()).then(|| Lost { what: losses.join(", "), left })
    })
}

/// Returns the metadata stores that have a log, but no `FORMAT` file identifying the log's owner.
pub(crate) fn unlabelled(layout: &ClusterLayout) -> Vec<PathBuf> {
    let all = (0..layout.hosts).flat_map(|host| PARTS.map(|part| (layout.folder(host).join(part), part)));
    all.filter(|(path, part)| {
        has_contents(path)
            && !matches!(DataDirectory::peek_store(path, part), Ok(Some(_)))
            && loss(path, part).is_some()
    })
    .map(|(path, _)| path)
    .collect()
}

/// Returns a human-readable description of what a store is missing. A store of another kind or version, or
/// one that belongs to another user, is not reported here, because it is refused when it is opened.
fn loss(path: &Path, part: &str) -> Option<String> {
    let shown = path.display();
    match DataDirectory::peek_store(path, part).map_err(|error| error.problem) {
        Ok(Some(_)) => (!path.join("log").exists()).then(|| format!("{shown}/log is missing")),
        Ok(None) if !path.exists() => Some(format!("{shown} is missing")),
        Ok(None) | Err(Problem::Foreign { .. }) => Some(format!("{shown}/FORMAT is missing")),
        Err(Problem::Damaged | Problem::NotOurs) => Some(format!("{shown}/FORMAT is damaged")),
        Err(Problem::Io(error)) if error.kind() != ErrorKind::PermissionDenied => {
            Some(format!("{shown} cannot be read ({error})"))
        }
        Err(_) => None,
    }
}

fn has_contents(store: &Path) -> bool {
    ["log", "snapshots"].iter().any(|name| store.join(name).exists())
}
