//! What a restore has found, and what it will do.

use std::fmt;
use std::path::PathBuf;

use eggs_proto::text::utc_minute;
use eggs_proto::{BlockServiceId, ClusterId, Time};
use eggs_shuckle_core::restored::{Contents, Disk};

use super::unreadable::Unreadable;

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Plan {
    /// The data directory, as an absolute path.
    pub data: PathBuf,
    /// The disk or bucket that has the backup.
    pub place: String,
    /// The instant that comes back.
    pub cut: Time,
    /// It takes over nothing.
    pub is_read_only: bool,
    /// If not, the old cluster may have erased blocks of files that were deleted or moved after the cut.
    pub is_promised: bool,
    /// Set if the place is a bucket that has all contents as of an instant.
    pub complete_at: Option<Time>,
    /// Of the old cluster.
    pub contents: Contents,
    /// The id of the new cluster, and its count of restores.
    pub cluster: ClusterId,
    pub restores: u32,
    /// The disks and buckets that it takes over.
    pub disks: Vec<GivenDisk>,
    pub buckets: Vec<String>,
    /// The disks and buckets of the old cluster that were not given, without those that it had given up.
    pub missing: Vec<Disk>,
    pub unreadable: Unreadable,
    /// The file with the old secret. `None`: the cluster gets a new one.
    pub secret: Option<PathBuf>,
    /// What is left of the old stores. Each is moved into a folder beside it, which has the name `aside`.
    pub old_stores: Vec<PathBuf>,
    pub aside: String,
    pub notes: Vec<Note>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GivenDisk {
    /// Absolute.
    pub path: PathBuf,
    pub id: BlockServiceId,
    pub storage_class: u8,
}

/// What does not stop a restore, but people should know. Its text is one line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// A folder that was given is empty, or its disk is dead.
    PassedOver { name: String, why: String },
    /// A backup, whose cut is not known if its manifest cannot be read.
    Unusable { place: String, cut: Option<Time>, why: String },
    /// A disk in the data directory.
    NotGiven(PathBuf),
    /// A disk or bucket belongs to a restore after that of the backup, of which no backup is used.
    TakenOver(String),
    /// The data directory has this secret, and another one was named.
    OtherSecret(PathBuf),
}

impl Note {
    /// The first of these notes, and how many follow, in one line.
    pub(super) fn summary(notes: &[Note]) -> Option<String> {
        let (first, others) = notes.split_first()?;
        Some(match others.len() {
            0 => first.to_string(),
            more => format!("{first} (and {more} more)"),
        })
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Note::PassedOver { name, why } => write!(f, "{name} is passed over: {why}"),
            Note::Unusable { place, cut: Some(cut), why } => {
                write!(f, "{place}, as of {}: {why}", utc_minute(*cut))
            }
            Note::Unusable { place, cut: None, why } => write!(f, "{place}: {why}"),
            Note::NotGiven(path) => write!(f, "{} is a disk, too, and was not given", path.display()),
            Note::TakenOver(name) => write!(
                f,
                "another restore has taken over {name} since this backup. If its cluster has run, that one's changes are lost"
            ),
            Note::OtherSecret(path) => write!(
                f,
                "{} differs from the secret that was named, and is moved aside. If it is the old cluster's, leave out --secret-file",
                path.display()
            ),
        }
    }
}
