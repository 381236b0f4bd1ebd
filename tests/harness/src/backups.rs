//! Helpers to request, verify, corrupt and restore backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::{Ctl, Outcome, TOO_LONG, Up, files_below, remove_folder, run, scratch};

impl Ctl {
    /// Runs `backup now` and returns the backup locations.
    ///
    /// # Panics
    /// If the command fails.
    pub fn back_up(&self) -> Vec<Value> {
        // A backup that takes long reports its progress.
        let backups = self.run(["backup", "now", "--json"]).code(0).json();
        backups["places"].as_array().expect("places").clone()
    }

    /// Returns the locations in `backup status`. The list is empty while the registry does not respond.
    pub fn backup_places(&self) -> Vec<Value> {
        let said = self.run(["backup", "status", "--json", "--timeout", "5s"]).stdout;
        let backups: Value = serde_json::from_slice(&said).unwrap_or_default();
        backups["places"].as_array().cloned().unwrap_or_default()
    }

    /// Runs `eggsctl restore`. `places` are disks and buckets, and `options` is a space-separated list.
    pub fn restore(&self, places: &[impl AsRef<Path>], data: &Path, options: &str) -> Outcome {
        run(&mut self.restore_command(places, data, options), b"", TOO_LONG)
    }

    /// Returns the command that [`Ctl::restore`] runs.
    pub fn restore_command(&self, places: &[impl AsRef<Path>], data: &Path, options: &str) -> Command {
        let mut command = self.command(["restore", "--data"]);
        command.arg(data).args(options.split_whitespace()).args(places.iter().map(AsRef::as_ref));
        command
    }
}

impl Up {
    /// Asserts that the newest backup passes fsck, and that the cluster has all blocks it references (BK-2).
    /// Does not make a new backup.
    ///
    /// # Panics
    /// If the check fails, or the backup references no blocks.
    pub fn assert_backup_is_whole(&self) {
        let folder = scratch();
        let ctl = self.ctl().with_secret(self.data().join("secret")).in_folder(folder.path());
        let drilled = &ctl.ok("backup verify --read 100% --scratch . --json").json()[0];
        assert!(drilled["passed"] == true && drilled["spans_read"].as_u64() > Some(0), "{drilled}");
    }

    /// Makes a backup, kills the cluster, deletes its stores, and restores them. The secret stays. The caller
    /// starts the cluster again.
    ///
    /// # Panics
    /// When a step fails.
    pub fn lose_stores_and_restore(self) {
        let ctl = self.ctl();
        let data = self.data().to_owned();
        ctl.back_up();
        self.kill();
        for store in ["shuckle", "shard", "crossdir"] {
            remove_folder(data.join(store));
        }
        ctl.restore(&default_disks(&data), &data, "--yes").ok();
    }
}

/// The disks in a data directory of `eggsctl up`, in order.
///
/// # Panics
/// When it has no such folder.
pub fn default_disks(data: &Path) -> Vec<PathBuf> {
    let entries = data.join("disks").read_dir().expect("a folder of disks");
    let mut disks = entries.map(|entry| entry.expect("entry").path()).collect::<Vec<_>>();
    disks.sort();
    disks
}

pub fn has_backup(disk: &Path) -> bool {
    disk.join("backup").read_dir().is_ok_and(|mut files| files.next().is_some())
}

/// Returns the backup files on a disk whose names begin with `kind` (`run` or `manifest`), oldest first.
pub fn backup_files(disk: &Path, kind: &str) -> Vec<PathBuf> {
    let has_kind =
        |file: &PathBuf| file.file_name().is_some_and(|name| name.to_string_lossy().starts_with(kind));
    files_below(&disk.join("backup")).into_iter().filter(has_kind).collect()
}

/// Flips one bit in the middle of a file. A second call undoes that.
///
/// # Panics
/// When it is empty, or cannot be changed.
pub fn flip_file(file: &Path) {
    let mut bytes = fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
}
