//! Handles the last operand of `mv`, `cp` and similar commands, which is either the new name of the source or
//! the directory that receives the sources.

use eggs_client::{Client, Refusal, View};
use eggs_proto::Time;
use eggs_trees::{ClusterPath, SourceNames, glob};

use crate::context::failure;
use crate::failure::{CommandFailure, Outcome};
use crate::output::count;

/// Splits `paths` into the sources and the destination, which is the last path.
pub fn split<P>(paths: &[P]) -> Outcome<(&[P], &P)> {
    match paths.split_last() {
        Some((destination, sources)) if !sources.is_empty() => Ok((sources, destination)),
        _ => Err(CommandFailure::Usage("a source and a destination are needed".to_owned())),
    }
}

/// Returns the path that `source` gets in the directory `destination`.
pub fn inside(source: &ClusterPath, destination: &ClusterPath) -> Outcome<ClusterPath> {
    match source.name() {
        Some(name) => Ok(destination.join(name)),
        None => {
            Err(CommandFailure::refused(source, "the root directory cannot be moved or copied into another"))
        }
    }
}

/// Fails for a file that would replace an earlier source with the same name. Directories replace nothing.
pub async fn claim_name(names: &mut SourceNames, view: &View, source: &ClusterPath) -> Outcome {
    let Err(conflict) = names.claim(source.name().unwrap_or_default(), source) else { return Ok(()) };
    let found = view.stat(source).await.map_err(|error| failure(source, error))?;
    if found.is_directory() { Ok(()) } else { Err(conflict.into()) }
}

/// Adds a tip about `--glob` to the failure of an operand that would match other paths as a pattern.
pub async fn suggest_glob<T>(client: &Client, operand: &ClusterPath, mut outcome: Outcome<T>) -> Outcome<T> {
    let operand = std::slice::from_ref(operand);
    if let Err(CommandFailure::Refused { reason, .. }) = &mut outcome
        && let Ok(matches) = glob::expand(&client.at(Time::ZERO), operand).await
        && matches != operand
    {
        let paths = count(matches.len() as u64, "path", "paths");
        *reason = format!("{reason}; add --glob to treat it as a pattern, which matches {paths}");
    }
    outcome
}

/// Returns whether the sources go *into* the destination directory, rather than take the destination's name.
pub async fn into_directory(
    client: &Client,
    sources: usize,
    destination: &ClusterPath,
    exactly: bool,
) -> Outcome<bool> {
    if exactly && sources > 1 {
        return Err(CommandFailure::Usage("--no-target-directory accepts only one source".to_owned()));
    }
    let directory = !exactly && is_directory(client, destination).await?;
    if sources > 1 && !directory {
        return Err(CommandFailure::refused(destination, "not a directory"));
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
