//! Errors from writing or reading a backup.

use eggs_proto::Time;
use eggs_proto::text::utc_minute;

use crate::place::PlaceError;

/// An error from writing or reading a backup. Each variant displays as one human-readable line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The metadata could not be read.
    #[error("the metadata cannot be read: {0}")]
    Source(String),
    #[error("the contents of some files were not copied: {0}")]
    Contents(String),
    #[error("{0}")]
    Place(String),
    #[error("another janitor is writing backups to this location")]
    Overtaken,
    #[error("its backup from {} contains changes that are missing from the cluster", utc_minute(*.0))]
    Ahead(Time),
    #[error("the cluster has lost changes that were already read")]
    Diverged,
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    #[error("the backup has format {0}, which this program does not support: use a newer version")]
    Newer(u32),
}

impl BackupError {
    /// Returns whether the writer must be reopened after this error.
    pub fn ends_writer(&self) -> bool {
        !matches!(self, BackupError::Source(_) | BackupError::Contents(_))
    }

    /// Converts the error from a request for the file `name` into a backup error.
    pub(crate) fn from_place_error(name: &str, error: PlaceError) -> BackupError {
        match error {
            PlaceError::Missing => BackupError::Damaged(format!("{name} is missing")),
            PlaceError::Corrupt => BackupError::Damaged(format!("{name} has a wrong checksum")),
            PlaceError::Exists => BackupError::Overtaken,
            PlaceError::Failed(why) => BackupError::Place(why),
        }
    }
}
