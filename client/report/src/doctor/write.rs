//! `doctor --write`: stores a trial file of each layout that the policies name, and reads it back.

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, Directory, Refusal};
use eggs_shuckle_core::Kind;
use eggs_shuckle_core::findings::Finding;
use futures_util::StreamExt as _;

use super::directories::PolicyDirectory;
use super::finding::problem;

/// Maximum number of concurrent trial files. It is small because a trial file may be as large as a whole
/// span.
const TRIAL_CONCURRENCY: usize = 4;
const ADVICE: &str = "check the other problems, `eggsctl disk ls` and the logs of the hosts";

/// Returns the layouts that work, and a problem for each layout that fails. Each layout is tried in the first
/// directory that uses it.
pub async fn try_layouts(client: &Client, places: &[PolicyDirectory]) -> (Vec<String>, Vec<Finding>) {
    let mut worked = Vec::new();
    let mut problems = Vec::new();
    let mut trials: Vec<(String, &PolicyDirectory, Directory, u32)> = Vec::new();
    for place in places {
        let directory = match client.directory_with(place.directory, place.policies.clone(), place.shown()) {
            Ok(directory) => directory,
            Err(error) => {
                problems.push(problem(Kind::WriteFailed, format!("{}: {error}", place.shown()), ADVICE));
                continue;
            }
        };
        for (size, layout) in Upkeep::layouts(&directory) {
            if trials.iter().all(|(known, ..)| *known != layout) {
                trials.push((layout, place, directory.clone(), size));
            }
        }
    }
    let tried = trials.into_iter().map(|(layout, place, directory, size)| async move {
        (layout, place, Box::pin(try_file(client, &directory, size)).await)
    });
    let mut tried = futures_util::stream::iter(tried.collect::<Vec<_>>()).buffered(TRIAL_CONCURRENCY);
    while let Some((layout, place, outcome)) = tried.next().await {
        match outcome {
            Ok(stored_as) => {
                let name = match layout.split_once(" on ") {
                    Some((_, class)) => format!("{stored_as} on {class}"),
                    None => layout,
                };
                if !worked.contains(&name) {
                    worked.push(name);
                }
            }
            Err((why, advice)) => {
                let what = format!("{layout}, in {}: {why}", place.shown());
                problems.push(problem(Kind::WriteFailed, what, advice));
            }
        }
    }
    (worked, problems)
}

/// Stores and verifies one trial file, and returns the name of the layout that it got. The error holds what
/// went wrong and the advice.
async fn try_file(
    client: &Client,
    directory: &Directory,
    size: u32,
) -> Result<String, (String, &'static str)> {
    let (layout, verified) = Upkeep::new(client).try_layout(directory, size).await.map_err(|error| {
        let is_denied = error.refusal() == Some(Refusal::PermissionDenied);
        let advice = if is_denied { "log in as a writer or an admin" } else { ADVICE };
        (format!("a file cannot be stored: {}", eggs_trees::Error::of("", error).reason()), advice)
    })?;
    match verified.findings.first() {
        Some(finding) => {
            Err((format!("a file was stored, but could not be read back: {}", finding.message), ADVICE))
        }
        None => Ok(layout),
    }
}
