//! Errors that stop a restore or a drill.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use eggs_backup_core::BackupError;
use eggs_backup_core::replay::ReplayError;
use eggs_blockd::offline::OfflineError;
use eggs_client::ClientError;
use eggs_consensus::ConsensusError;
use eggs_daemon::directory::DirectoryError;
use eggs_daemon::secret::SecretError;
use eggs_embedded::{DISKS_MAX, StartError};
use eggs_machine::TableError;
use eggs_proto::limits::{LEVEL, RESTORES_MAX};
use eggs_proto::text::{size, utc_minute};
use eggs_proto::{BlockServiceId, Time};

use crate::restore::BackupLine;

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// An error from a restore or a drill. Each variant displays as one human-readable line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This backup is unusable, but another backup may still work.
    #[error("{0}")]
    Damaged(String),
    /// The disk or bucket that stores the backup is not responding.
    #[error("the backup cannot be read: {0}")]
    Unread(String),
    #[error("{0}")]
    NewerFormat(String),
    #[error(
        "the backup requires feature level {0}, but this program supports levels up to {LEVEL}: use a newer version"
    )]
    NewerLevel(u32),
    #[error("{}: not enough free space: {} needed, {} available", path.display(), size(*needed), size(*free))]
    NoRoom { path: PathBuf, needed: u64, free: u64 },

    /// An operation failed on one of the disks or buckets that were given to the restore.
    #[error("{name}: {error}")]
    Given { name: String, error: OfflineError },
    #[error(
        "{0}: it is in use: stop the services that use it, and any other restore. To try a restore while they run, add --read-only"
    )]
    DiskInUse(String),
    #[error(
        "{}: it is not writable, so it cannot be taken over: make it writable, specify a copy of it on a healthy disk, or omit it",
        .0.display()
    )]
    ReadOnly(PathBuf),
    #[error("no disk or bucket belonging to a cluster was specified: {0}")]
    NothingGiven(String),
    #[error(
        "one host supports at most {DISKS_MAX} disks: add the others to further hosts, with `eggsctl host join`"
    )]
    TooManyDisks,
    #[error("{one} and {other} are copies of the same disk: specify only the newer one")]
    Copies { one: String, other: String },
    #[error("{one} and {other} belong to different clusters: specify only the disks of one cluster")]
    TwoClusters { one: String, other: String },
    #[error(
        "no backup was found: a cluster keeps backups on three of its disks, so specify all remaining disks. A bucket contains backups only after `eggsctl backup add`"
    )]
    NoBackup,
    #[error("this cluster was restored {RESTORES_MAX} times, which is the maximum that its ids allow")]
    TooManyRestores,
    #[error("no backup is that old: the oldest is from {}", utc_minute(*.0))]
    NoneThatOld(Time),
    #[error("no backup can be used: {0}")]
    AllDamaged(String),
    #[error("{}. Choose one with --line N; --read-only lets you inspect each first", BackupLine::summary(.0))]
    SeveralLines(Vec<BackupLine>),
    #[error("there is no backup line with that number: {0} found")]
    NoSuchLine(usize),
    #[error("{}: a read-only restore needs an empty or new --data directory, outside the disks", .0.display())]
    NotEmpty(PathBuf),
    #[error(
        "{disk} belongs to a later restore, which has a newer backup, from {}: that cluster may have erased data that an older backup refers to. To use an older backup anyway, move the newer manifests out of the `backup` directories",
        utc_minute(*cut)
    )]
    LaterRestore { disk: String, cut: Time },
    #[error(
        "the cluster is still responding at {address}, and a restore would take over its disks. If its metadata is lost, even if only the shards' metadata, stop its services on all hosts first"
    )]
    Answers { address: String },
    #[error(
        "a closed cluster is responding at {address}, the address of one of the old cluster's hosts. Stop it, or check that --secret-file points to the old secret, which is needed to tell whether it is the same cluster"
    )]
    MayAnswer { address: String },

    #[error("{}: another restore is running there", .0.display())]
    OtherRestore(PathBuf),
    #[error("{}: it is in use: stop the services that use it", .0.display())]
    InUse(PathBuf),
    #[error(
        "{}: it contains metadata that looks complete, and may be newer than any backup. Start the cluster, or see `eggsctl recover` if other hosts are lost. To restore anyway, for example if a store is damaged, move the `shard` directory elsewhere",
        .0.display()
    )]
    HasStores(PathBuf),
    #[error("{}: it is a mount point, which cannot be renamed: unmount it, or choose another --data directory", .0.display())]
    MountPoint(PathBuf),
    #[error("{}: it belongs to another user: run this with `sudo -u '#{owner}'`, or change its owner", path.display())]
    OtherUser { path: PathBuf, owner: u32 },
    #[error(
        "{}: this disk is at the path where the restored cluster creates a new one: include it in the restore, or move it elsewhere",
        .0.display()
    )]
    DiskInTheWay(PathBuf),

    #[error(
        "this command needs the cluster secret: run it on a cluster host, and specify the secret file with --secret-file"
    )]
    NoSecret,
    #[error("this cluster has no backups until all its hosts are upgraded")]
    NotUpgraded,
    #[error("no janitor is reporting backup status: run `eggsctl doctor` to find out why")]
    NoJanitor,
    #[error("there is no backup yet: create one with `eggsctl backup now`")]
    NoPlace,
    #[error("{0} has no backup: `eggsctl backup status` lists the backup locations")]
    NotAPlace(BlockServiceId),
    #[error(
        "the hold on the backups was released during the drill, perhaps because another drill finished: run the drill again"
    )]
    HoldEnded,
    #[error("the copy of the metadata failed to run: {0}")]
    Copy(#[source] Box<StartError>),
    #[error("interrupted")]
    Stopped,

    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("the new stores cannot be written: {0}")]
    Store(#[from] ConsensusError),
    #[error("cannot get random bytes from the system: {0}")]
    Entropy(String),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Layout(Box<StartError>),
    /// A request to the live cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Error {
    pub(crate) fn damaged(what: impl Display) -> Error {
        BackupError::Damaged(what.to_string()).into()
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Error {
        match error {
            BackupError::Damaged(_) => Error::Damaged(error.to_string()),
            BackupError::Newer(_) => Error::NewerFormat(error.to_string()),
            _ => Error::Unread(error.to_string()),
        }
    }
}

impl From<ReplayError> for Error {
    fn from(error: ReplayError) -> Error {
        match error {
            ReplayError::Table(error) => error.into(),
            error => Error::Damaged(error.to_string()),
        }
    }
}

/// Treats a table error as damage to the backup: it indicates rows that no state machine could have written.
/// A scratch table reports its own failures separately.
impl From<TableError> for Error {
    fn from(error: TableError) -> Error {
        Error::damaged(error.0)
    }
}

pub(crate) fn about(path: &Path) -> impl FnOnce(io::Error) -> Error + '_ {
    move |error| Error::Io { path: path.to_owned(), error }
}

/// Runs blocking `work` on a separate thread, so that a signal can still interrupt the caller.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(Error::Stopped),
    }
}
