//! Prints a note when a command has placed files under an `expire` policy, or made them visible through share
//! links. Errors here never fail the command.

use eggs_client::Client;
use eggs_client::internal::{Exposure, Internal};
use eggs_trees::ClusterPath;

use crate::output::Out;

pub async fn of(client: &Client, path: &ClusterPath) -> Exposure {
    Internal(client).exposure(path.as_bytes()).await
}

/// Prints a note for each `expire` policy or share link that now covers the files at `path` and did not cover
/// them `before`.
pub async fn note(out: &Out, client: &Client, path: &ClusterPath, before: &Exposure) {
    for note in Internal(client).exposure_notes(path.as_bytes(), before).await {
        out.remark(format_args!("note: {path}: {note}"));
    }
}
