//! The note in the data directory of `up` about its last gateway: a line with `--s3` as it was typed, and one with the URL for clients.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub fn path(data: &Path) -> PathBuf {
    data.join("s3-address")
}

pub fn write(data: &Path, typed: SocketAddr, endpoint: &str) {
    let note = path(data);
    let text = format!("{typed}\n{endpoint}\n");
    if std::fs::read_to_string(&note).ok().as_ref() != Some(&text)
        && let Err(error) = std::fs::write(&note, text)
    {
        tracing::warn!(%error, file = %note.display(), "cannot note the address of S3");
    }
}

pub fn typed(data: &Path) -> Option<SocketAddr> {
    line(data, 0)?.parse().ok()
}

pub fn endpoint(data: &Path) -> Option<String> {
    line(data, 1)
}

fn line(data: &Path, number: usize) -> Option<String> {
    std::fs::read_to_string(path(data)).ok()?.lines().nth(number).map(str::to_owned)
}
