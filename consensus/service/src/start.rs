//! Opens the consensus of a data directory, and deals with a damaged log.

use std::path::PathBuf;

use eggs_consensus::{ConsensusError, Handle, Runner};
use eggs_daemon::DataDirectory;
use eggs_daemon::directory::DirectoryError;
use eggs_daemon::registry::{JoinError, RegistryCallError};

/// Why a daemon with replicas cannot start or continue, in one line each.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{}: {error}", path.display())]
    Consensus { path: PathBuf, error: ConsensusError },
    /// No other replica has what the log held, as far as is known.
    #[error("the log in {} is damaged ({why}): {advice}", path.display())]
    Damaged { path: PathBuf, why: String, advice: String },
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Registry(#[from] RegistryCallError),
    #[error("no entropy from the system: {0}")]
    Entropy(String),
    #[error("the replicas of {name} stopped: {why}")]
    Failed { name: &'static str, why: String },
}

/// Calls `spawn`, which opens the log in `directory` and brings the state up to it.
///
/// If the log has lost or damaged what it had acknowledged, the store would be a voter that forgets its
/// promises. If `may_start_empty` allows it, the files are put aside, and the directory continues as a new,
/// empty store (RE-1).
///
/// # Errors
/// The advice of `may_start_empty`, in [`StartError::Damaged`]; files that cannot be read or written.
pub(crate) fn start(
    directory: &mut DataDirectory,
    may_start_empty: impl FnOnce() -> Result<(), String>,
    spawn: impl Fn(&DataDirectory) -> Result<(Handle, Runner), ConsensusError>,
) -> Result<(Handle, Runner), StartError> {
    let failed = |path: PathBuf| move |error| StartError::Consensus { path, error };
    let path = directory.path().to_owned();
    let why = match spawn(directory) {
        Err(ConsensusError::Damaged(why)) => why,
        started => return started.map_err(failed(path)),
    };
    if let Err(advice) = may_start_empty() {
        return Err(StartError::Damaged { path, why, advice });
    }
    let old = directory.store();
    let aside = directory.put_aside()?;
    tracing::error!(
        why, %old, new = %directory.store(), folder = %aside.display(),
        "the log is damaged: its files were moved aside, and this host starts as a new store"
    );
    spawn(directory).map_err(failed(path))
}
