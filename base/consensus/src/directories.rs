//! Syncs and removes directories, for the log, the state and the snapshots.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use eggs_consensus_core::StorageError;

pub(crate) fn sync_directory(directory: &Path) -> Result<(), StorageError> {
    File::open(directory).and_then(|file| file.sync_all()).map_err(|error| io_failed(directory, &error))
}

/// Removes a directory and its contents, if it exists.
pub(crate) fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn io_failed(path: &Path, error: &io::Error) -> StorageError {
    StorageError::new(format!("{}: {error}", path.display()))
}
