//! Errors for starting and running a single-process cluster.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use eggs_daemon::directory::DirectoryError;
use eggs_daemon::registry::{JoinError, RegistryCallError};
use eggs_daemon::server;

use crate::cluster::READY_MAX;
use crate::manifest::DISKS_MAX;

/// The reason why a cluster cannot start, or went down. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Bind(#[from] server::BindError),
    #[error(
        "listening on {0}: --advertise HOST is required, with the name or address at which others reach this machine"
    )]
    Unspecified(SocketAddr),
    #[error("cannot listen on {address}: {hosts} hosts need that many consecutive ports")]
    Ports { address: SocketAddr, hosts: u32 },
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(
        "{} is missing: recover the cluster with `eggsctl restore`, or start with another --data directory", .0.display()
    )]
    PartMissing(PathBuf),
    #[error(
        "{} is a copy of {}: two replicas with the same identity would conflict. Empty one of them, and it will be rebuilt from the others",
        path.display(), original.display()
    )]
    Copy { path: PathBuf, original: PathBuf },
    #[error("--disks {asked}: a single-process cluster must have 1 to {DISKS_MAX} disks")]
    DiskCount { asked: usize },
    #[error("--disks {asked}: the cluster in {} has {held} disks, and disks cannot be removed this way", path.display())]
    FewerDisks { path: PathBuf, held: usize, asked: usize },
    #[error("--replicas {0}: must be 1, 3 or 5")]
    ReplicaCount(u32),
    #[error("--replicas {asked}: the cluster in {} has {held}, which cannot be changed; choose another --data directory", path.display())]
    OtherReplicas { path: PathBuf, held: u32, asked: u32 },
    #[error("secret: {0}")]
    Secret(#[from] eggs_daemon::secret::SecretError),
    #[error("shuckle: {0}")]
    Shuckle(#[from] eggs_shuckle::OpenError),
    #[error("shards: {0}")]
    Shard(#[source] eggs_shard::StartError),
    #[error("crossdir: {0}")]
    Crossdir(#[source] eggs_crossdir::StartError),
    #[error("disks: {0}")]
    Blockd(#[from] eggs_blockd::OpenError),
    #[error("janitor: {0}")]
    Janitor(#[from] eggs_janitor::service::Ended),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Registry(#[from] RegistryCallError),
    #[error("not ready after {seconds} s: {what}", seconds = READY_MAX.as_secs())]
    NotReady { what: String },
    #[error("a cluster component stopped: {0}")]
    Ended(String),
}

/// Builds an error that explains why a path cannot be used. Programs match [`StartError`] exhaustively, so it
/// cannot gain variants.
pub(crate) fn refused(path: &Path, why: impl Into<String>) -> StartError {
    StartError::Io { path: path.to_owned(), error: io::Error::other(why.into()) }
}
