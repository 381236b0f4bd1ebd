//! The plan of a restore: the backup that was chosen, and the changes that committing the restore will make.

use std::fmt;
use std::path::PathBuf;

use eggs_proto::text::utc_minute;
use eggs_proto::{BlockServiceId, ClusterId, Time};
use eggs_shuckle_core::restored::{BackedUpDisk, BackupContents};

use super::unreadable::UnreadableFiles;

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RestorePlan {
    /// The data directory, as an absolute path.
    pub data: PathBuf,
    /// Name of the disk or bucket that stores the chosen backup.
    pub place: String,
    /// The instant whose state is restored.
    pub cut: Time,
    /// Whether the restore is read-only, and so takes over no disks or buckets.
    pub is_read_only: bool,
    /// Whether the old cluster guaranteed to keep the blocks that the backup references. If false, the old
    /// cluster may have erased blocks of files that were deleted or moved after the backup was taken.
    pub is_promised: bool,
    /// If the backup is in a bucket, the instant as of which the bucket has the contents of all files, if
    /// there is such an instant.
    pub complete_at: Option<Time>,
    /// Summary of the old cluster, read from the backup's registry.
    pub contents: BackupContents,
    /// The id of the new cluster. `restores` is its restore count.
    pub cluster: ClusterId,
    pub restores: u32,
    /// The disks that the restore takes over. `buckets` lists the buckets that it takes over.
    pub disks: Vec<GivenDisk>,
    pub buckets: Vec<String>,
    /// The old cluster's disks and buckets that were not given to the restore, excluding any that the cluster
    /// had already written off.
    pub missing: Vec<BackedUpDisk>,
    pub unreadable: UnreadableFiles,
    /// The file that contains the old cluster's secret. If `None`, the new cluster gets a new secret.
    pub secret: Option<PathBuf>,
    /// The metadata stores that remain of the old cluster. Each is moved into a sibling folder whose name is
    /// in `aside`.
    pub old_stores: Vec<PathBuf>,
    pub aside: String,
    pub notes: Vec<RestoreNote>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GivenDisk {
    /// Absolute path of the disk's folder.
    pub path: PathBuf,
    pub id: BlockServiceId,
    pub storage_class: u8,
}

/// A warning for the user that does not stop the restore. Each note displays as one line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreNote {
    /// A folder that was given to the restore was skipped because it is empty or its disk has failed.
    Skipped { name: String, why: String },
    /// A backup cannot be used. `cut` is `None` if its manifest cannot be read.
    Unusable { place: String, cut: Option<Time>, why: String },
    /// The data directory contains a disk that was not given to the restore.
    NotGiven(PathBuf),
    /// A disk or bucket was taken over by another restore after the chosen backup was made. This restore does
    /// not use any backup of the cluster that the other restore created.
    TakenOver(String),
    /// The data directory contains a secret at this path, but the user specified a different secret.
    OtherSecret(PathBuf),
}

impl RestoreNote {
    /// Returns one line with the first note and the number of remaining notes, or `None` if there are no
    /// notes.
    pub(super) fn summary(notes: &[RestoreNote]) -> Option<String> {
        let (first, others) = notes.split_first()?;
        Some(match others.len() {
            0 => first.to_string(),
            more => format!("{first} (and {more} more)"),
        })
    }
}

impl fmt::Display for RestoreNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreNote::Skipped { name, why } => write!(f, "{name} is skipped: {why}"),
            RestoreNote::Unusable { place, cut: Some(cut), why } => {
                write!(f, "{place}, as of {}: {why}", utc_minute(*cut))
            }
            RestoreNote::Unusable { place, cut: None, why } => write!(f, "{place}: {why}"),
            RestoreNote::NotGiven(path) => {
                write!(f, "{} is also a disk, but was not specified", path.display())
            }
            RestoreNote::TakenOver(name) => write!(
                f,
                "another restore has taken over {name} since this backup. If that restored cluster was started, its changes will be lost"
            ),
            RestoreNote::OtherSecret(path) => write!(
                f,
                "{} differs from the secret given with --secret-file, and will be renamed. If it is the old cluster's secret, omit --secret-file",
                path.display()
            ),
        }
    }
}
