//! Backups on disks, and restores from them. Those in a bucket are in `foreign/cloud/backups.rs`.

mod churn;
mod idle;
mod janitors;
mod loaded;
mod refusals;
mod three_hosts;

use std::path::Path;
use std::process::Command;

use eggs_proto::Time;
use eggs_tests::{TOO_LONG, run};
use serde_json::Value;

/// The instant of a place's newest backup, or of a restore. Unset if there is none.
fn cut(json: &Value) -> Time {
    Time(json["cut_ns"].as_u64().unwrap_or(0))
}

/// The disk of a place.
fn disk(place: &Value) -> &Path {
    Path::new(place["path"].as_str().unwrap())
}

/// Copies the disks of one data directory into another, which may be new.
fn copy_disks(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    run(Command::new("cp").arg("-a").arg(from.join("disks")).arg(to), b"", TOO_LONG).ok();
}

/// Moves everything out of a host's folder but its disks, into the new folder `to`.
fn take_metadata(folder: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in folder.read_dir().unwrap() {
        let name = entry.unwrap().file_name();
        if !name.as_encoded_bytes().starts_with(b"disk") {
            std::fs::rename(folder.join(&name), to.join(&name)).unwrap();
        }
    }
}
