//! Tests of backups on disks and of restores from them. Backups in a bucket are tested in
//! `foreign/cloud/backups.rs`.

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

/// Returns the instant of a restore, or of the newest backup in a backup location. Returns zero if none
/// exists.
fn cut(json: &Value) -> Time {
    Time(json["cut_ns"].as_u64().unwrap_or(0))
}

/// Returns the disk of a backup location.
fn disk(place: &Value) -> &Path {
    Path::new(place["path"].as_str().unwrap())
}

/// Copies the disks of one data directory into another, which may be new.
fn copy_disks(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    run(Command::new("cp").arg("-a").arg(from.join("disks")).arg(to), b"", TOO_LONG).ok();
}

/// Moves everything except the disks out of a host's folder, into the new folder `to`.
fn take_metadata(folder: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in folder.read_dir().unwrap() {
        let name = entry.unwrap().file_name();
        if !name.as_encoded_bytes().starts_with(b"disk") {
            std::fs::rename(folder.join(&name), to.join(&name)).unwrap();
        }
    }
}
