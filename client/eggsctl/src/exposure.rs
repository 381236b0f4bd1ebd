//! Says when a command has brought files under `expire`, or before the holders of links. A failure here fails no command.

use eggs_client::Client;
use eggs_client::internal::{Exposure, Internal};
use eggs_trees::ClusterPath;

use crate::output::Out;

pub async fn of(client: &Client, path: &ClusterPath) -> Exposure {
    Internal(client).exposure(path.as_bytes()).await
}

/// Notes what is new for the files at `path`, which had the exposure `before`.
pub async fn note(out: &Out, client: &Client, path: &ClusterPath, before: &Exposure) {
    for note in Internal(client).exposure_notes(path.as_bytes(), before).await {
        out.remark(format_args!("note: {path}: {note}"));
    }
}
