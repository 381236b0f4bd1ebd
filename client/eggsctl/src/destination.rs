//! The last operand of `mv`, `cp` and the like: the sources become it, or go into it.

use eggs_client::{Client, Refusal};
use eggs_trees::ClusterPath;

use crate::context::failure;
use crate::failure::{Failure, Outcome};

/// The last path is the destination.
pub fn split<P>(paths: &[P]) -> Outcome<(&[P], &P)> {
    match paths.split_last() {
        Some((destination, sources)) if !sources.is_empty() => Ok((sources, destination)),
        _ => Err(Failure::Usage("a source and a destination are needed".to_owned())),
    }
}

/// `source`'s name in the directory `destination`.
pub fn inside(source: &ClusterPath, destination: &ClusterPath) -> Outcome<ClusterPath> {
    match source.name() {
        Some(name) => Ok(destination.join(name)),
        None => Err(Failure::refused(source, "the root directory cannot be moved or copied into another")),
    }
}

/// Whether sources go *into* the destination, rather than become it.
pub async fn into_directory(
    client: &Client,
    sources: usize,
    destination: &ClusterPath,
    exactly: bool,
) -> Outcome<bool> {
    if exactly && sources > 1 {
        return Err(Failure::Usage("--no-target-directory takes one source".to_owned()));
    }
    let directory = !exactly && is_directory(client, destination).await?;
    if sources > 1 && !directory {
        return Err(Failure::refused(destination, "not a directory"));
    }
    Ok(directory)
}

/// Whether there is a directory (or a link to one) at the path.
pub async fn is_directory(client: &Client, path: &ClusterPath) -> Outcome<bool> {
    match client.directory(path.as_bytes()).await {
        Ok(_) => Ok(true),
        Err(error) => match error.refusal() {
            Some(Refusal::NotFound | Refusal::NotDirectory | Refusal::TooDeep) => Ok(false),
            _ => Err(failure(path, error)),
        },
    }
}
