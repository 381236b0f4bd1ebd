//! Opens the consensus state in a data directory, and handles a damaged log.

use std::path::PathBuf;

use eggs_consensus::{ConsensusError, Event, GroupId, Handle, Options, Runner};
use eggs_daemon::DataDirectory;
use eggs_daemon::directory::DirectoryError;
use eggs_daemon::registry::{JoinError, RegistryCallError};
use eggs_machine::Machine;

/// Why a daemon with replicas cannot start or continue. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{}: {error}", path.display())]
    Consensus { path: PathBuf, error: ConsensusError },
    /// The log is damaged, and no other replica is known to have its data.
    #[error("the log in {} is damaged ({why}): {advice}", path.display())]
    Damaged { path: PathBuf, why: String, advice: String },
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Registry(#[from] RegistryCallError),
    #[error("cannot get random bytes from the system: {0}")]
    Entropy(String),
    #[error("the replicas of {name} stopped: {why}")]
    Failed { name: &'static str, why: String },
}

/// Options for running the raft replicas in a metadata daemon's data directory.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// One word for the kind of data directory. Also used in logs and metrics.
    pub name: &'static str,
    pub read_lease: bool,
    pub snapshot_bytes_per_second: u64,
}

/// Opens the log in `directory` and applies it to the state. Blocks, and must be called within a tokio
/// runtime.
///
/// If acknowledged log entries are lost or damaged, the store must not continue, because it would be a voter
/// that has forgotten its votes and acknowledgements. If `may_start_empty` allows it, the files are moved
/// aside and the directory continues as a new, empty store (RE-1).
///
/// # Errors
/// Returns [`StartError::Damaged`] with the advice from `may_start_empty` if the store may not start empty.
/// Also fails if files cannot be read or written.
pub fn start<M, Of, On>(
    directory: &mut DataDirectory,
    options: &StoreOptions,
    may_start_empty: impl FnOnce() -> Result<(), String>,
    machine_of: Of,
    on_event: On,
) -> Result<(Handle, Runner), StartError>
where
    M: Machine + Send + 'static,
    M::Effect: Send + 'static,
    Of: Fn(GroupId) -> Option<M> + Clone + Send + 'static,
    On: FnMut(Event<M::Effect>) + Clone + Send + 'static,
{
    let failed = |path: PathBuf| move |error| StartError::Consensus { path, error };
    let path = directory.path().to_owned();
    let &StoreOptions { name, read_lease: lease, snapshot_bytes_per_second } = options;
    let spawn = |directory: &DataDirectory| {
        let (directory, store) = (directory.path().to_owned(), directory.store());
        let options = Options { name, directory, store, lease, snapshot_bytes_per_second };
        eggs_consensus::spawn(&options, machine_of.clone(), on_event.clone())
    };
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
