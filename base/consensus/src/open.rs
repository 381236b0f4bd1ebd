//! Opens the replicas in a directory, and checks their state.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_consensus_core::{GroupId, LogStore, Now, Replicas, ReplicasOptions, Role, StorageError};
use eggs_daemon::clock::wall;
use eggs_machine::{Table, group};
use eggs_proto::StoreId;
use parking_lot::Mutex;

use crate::any_machine::AnyMachine;
use crate::cause::{is_full, is_refusal};
use crate::error::ConsensusError;
use crate::labels::StoreLabels;
use crate::last_run;
use crate::log_files::LogFiles;
use crate::panics::hook_panics;
use crate::shared::SharedStoreState;
use crate::sled_state::SledState;
use crate::snapshot_files::SnapshotFiles;
use crate::space::{StoreSpace, bytes_below};
use crate::state_files;
use crate::views::{GroupTables, KeptView};
use crate::workers::{self, Wake};

/// Maximum total size of the snapshots and log of a small store. All groups of such a store are checked
/// within about a second.
const SMALL_STORE_BYTES: u64 = 64 << 20;
/// Interval at which startup polls the workers while it waits for them.
const WORKERS_PAUSE: Duration = Duration::from_micros(500);
/// Name of the marker file that [`suspect`] creates to make the next start check all groups before it serves
/// requests.
const SUSPECT: &str = "state.suspect";

pub(crate) type FileReplicas = Replicas<AnyMachine, LogFiles, SledState, SnapshotFiles>;
/// The replicas of a store, and the roles that their groups acquired while they were being opened.
pub(crate) type OpenedReplicas = (FileReplicas, Vec<(GroupId, Role)>);
/// Creates the state machine for a group, or returns `None` if this store never hosts groups of that kind.
pub(crate) type MachineOf = Arc<Mutex<dyn Fn(GroupId) -> Option<AnyMachine> + Send>>;

impl GroupTables for FileReplicas {
    fn led(&self, group: GroupId) -> Option<&dyn Table> {
        self.view(group).map(|table| table as &dyn Table)
    }

    fn local(&self, group: GroupId) -> Option<&dyn Table> {
        self.local_view(group).map(|table| table as &dyn Table)
    }

    fn is_idle(&self, group: GroupId) -> bool {
        self.has_applied_all(group)
    }

    fn keep(&self, group: GroupId) -> Option<KeptView> {
        Some(KeptView::new(group, self.local_view(group)?.clone(), self.view(group).is_some()))
    }
}

/// Options for running the raft replicas in a metadata daemon's data directory.
#[derive(Debug, Clone)]
pub struct Options {
    /// The kind of the store, for the thread's name and the metrics' labels: "shard", "crossdir", "shuckle".
    pub name: &'static str,
    /// An existing directory that only this process uses.
    pub directory: PathBuf,
    /// The id of the directory and of its replicas.
    pub store: StoreId,
    /// Whether a leader that holds a lease may answer reads without contacting the other replicas. All stores
    /// of a group must agree on this.
    pub lease: bool,
    /// Rate limit for sending snapshots, shared by all destination stores.
    pub snapshot_bytes_per_second: u64,
}

pub(crate) fn machine(machine_of: &MachineOf, group: GroupId) -> Option<AnyMachine> {
    machine_of.lock()(group)
}

/// Everything that is needed to open or reopen a store.
pub(crate) struct StoreOpener {
    pub(crate) options: Options,
    pub(crate) machine_of: MachineOf,
    pub(crate) space: Arc<StoreSpace>,
    pub(crate) wake: Wake,
}

impl StoreOpener {
    /// Opens the log and the snapshots. The groups of a small store are ready to serve when this returns,
    /// while the groups of a large store start later, in the event loop. If `rebuild` is true, the state is
    /// removed and rebuilt to free disk space.
    pub(crate) fn open(&self, rebuild: bool) -> Result<OpenedReplicas, ConsensusError> {
        let directory = &self.options.directory;
        let space = &self.space;
        hook_panics();
        state_files::remove_damaged_if_low_on_space(space);
        let mut opened = self.open_stores(last_run::can_be_read_back(directory), rebuild);
        if opened.as_ref().is_err_and(is_full) {
            space.mark_full();
            last_run::write_failed(directory);
            opened = self.open_stores(false, rebuild || !space.check().has_room(0, true));
        }
        // The workers handle damage to a single group or database, so an error here means that the state
        // directory itself is damaged.
        if let Err(error) = &opened
            && error.is_of_state()
            && !is_refusal(&error.to_string())
        {
            tracing::warn!(path = %directory.join("state").display(), %error, "the state cannot be used: moving it aside and rebuilding it from snapshots and log");
            last_run::write_failed(directory);
            state_files::put_aside(space, &directory.join("state")).map_err(failed)?;
            opened = self.open_stores(false, false);
        }
        match &opened {
            Ok(_) => last_run::begin(directory),
            // The OS rejected an operation but nothing is damaged, so the next start can still trust the data
            // that was written without a sync.
            Err(error) if is_refusal(&error.to_string()) => {}
            Err(_) => last_run::write_failed(directory),
        }
        opened.map_err(failed)
    }

    /// Opens the log, the snapshots and the state. `readable` is true if everything written earlier can be
    /// read back ([`last_run`]).
    fn open_stores(&self, readable: bool, rebuild: bool) -> Result<OpenedReplicas, StorageError> {
        let Options { name, ref directory, store, lease, snapshot_bytes_per_second } = self.options;
        let seed = getrandom::u64().map_err(|error| StorageError::new(format!("no entropy: {error}")))?;
        if !readable {
            last_run::read_from_disk(directory)?;
        }
        // Open the log and the snapshots, which are the source of truth, first and separately. A problem with
        // them must never affect the state, which may be the only remaining copy of what they have lost.
        let log =
            LogFiles::open(directory, StoreLabels::new(name, store), readable).map_err(
                |error| match error {
                    ConsensusError::Damaged(why) => StorageError::damaged(why),
                    ConsensusError::Storage(why) => StorageError::new(why),
                    error => StorageError::new(error.to_string()),
                },
            )?;
        let snapshots = SnapshotFiles::open(directory.join("snapshots"), Arc::clone(&self.space))?;
        let snapshots = snapshots.waking(Arc::clone(&self.wake));
        if rebuild && let Err(error) = remove_state(directory, &log, &snapshots) {
            tracing::error!(%error, "the state cannot be rebuilt to free space");
        }
        let state = SledState::open(&self.space, workers::memory(), Arc::clone(&self.wake))?;
        let machine_of = Arc::clone(&self.machine_of);
        let options = ReplicasOptions { store, seed, lease, snapshot_bytes_per_second };
        let mut replicas =
            Replicas::open(options, move |id| machine(&machine_of, id), log, state, snapshots)?;
        replicas.start_at_once(workers::cores());
        let bytes = bytes_below(&directory.join("snapshots")) + bytes_below(&directory.join("log"));
        if bytes > SMALL_STORE_BYTES && replicas.starting() > 1 && !directory.join(SUSPECT).exists() {
            tracing::info!(
                host = name,
                groups = replicas.starting(),
                "checking the groups; each is served as soon as it has been checked"
            );
            return Ok((replicas, Vec::new()));
        }
        let roles = start_all(&mut replicas)?;
        finish_start(&replicas, directory, name);
        Ok((replicas, roles))
    }
}

/// Runs event loop iterations until all groups have started. Returns the raft roles that the groups acquired.
fn start_all(replicas: &mut FileReplicas) -> Result<Vec<(GroupId, Role)>, StorageError> {
    let mut roles = Vec::new();
    while replicas.starting() > 0 || replicas.has_entries() {
        replicas.state_mut().work(Instant::now())?;
        if !replicas.has_work() || replicas.awaits_snapshots() {
            std::thread::sleep(WORKERS_PAUSE);
        }
        // There are no connections to other stores yet, so outgoing messages are discarded. Raft resends lost
        // messages.
        let turn = replicas.turn(Now { wall: wall(), ..Now::default() }, &mut |_, _| {})?;
        roles.extend(turn.roles);
    }
    Ok(roles)
}

/// Removes the obsolete files that were kept until all groups had been verified to be complete without them.
pub(crate) fn finish_start(replicas: &FileReplicas, directory: &Path, name: &str) {
    if !replicas.rebuilt().is_empty() {
        tracing::warn!(
            host = name,
            groups = replicas.rebuilt().len(),
            "state rebuilt from snapshots and log"
        );
    }
    let _ = std::fs::remove_file(directory.join(SUSPECT));
    if let Err(error) = replicas.log().remove_stale() {
        tracing::warn!(host = name, %error, "obsolete log files cannot be removed: will retry at the next start");
    }
    // Remove the old state in the background, because deleting a large file takes seconds.
    let directory = directory.to_owned();
    let remove = move || match state_files::remove_former_layout(&directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, "the state left by an earlier version cannot be removed: will retry at the next start");
        }
        _ => {}
    };
    let _ = workers::MAINTENANCE.run(remove);
}

/// Makes the next start wait for all groups to be checked. That start then detects a damaged log or snapshot
/// before it serves requests, and can move the store aside.
pub(crate) fn suspect(directory: &Path) {
    if let Err(error) = std::fs::write(directory.join(SUSPECT), "") {
        tracing::warn!(path = %directory.join(SUSPECT).display(), %error, "cannot be written");
    }
}

/// Removes the state, but only if every group has an intact snapshot from which its log continues (CS-9).
fn remove_state(directory: &Path, log: &LogFiles, snapshots: &SnapshotFiles) -> Result<(), StorageError> {
    for group in log.groups()? {
        let Some(log) = log.load(group)?.filter(|log| !log.removed) else { continue };
        let at = snapshots.verified(group)?.map_or(u64::from(!log.founding.is_empty()), |meta| meta.index);
        if (log.last >= log.first && log.first > at + 1) || log.hard.commit > log.last.max(at) {
            return Err(StorageError::damaged(format!("the snapshot of {group} is missing")));
        }
    }
    state_files::remove(directory)
}

pub(crate) fn failed(error: StorageError) -> ConsensusError {
    let mut what = error.to_string();
    if is_full(&what) {
        what.push_str("; nothing is lost: free some space there and start again");
    }
    if error.is_damage() { ConsensusError::Damaged(what) } else { ConsensusError::Storage(what) }
}

/// Advances the process's clock so that it is not behind the clock of any group.
pub(crate) fn raise_clock(replicas: &FileReplicas, shared: &SharedStoreState) -> Result<(), ConsensusError> {
    for view in replicas.groups().filter_map(|id| replicas.local_view(id)) {
        let time = group::clock(view).map_err(|error| ConsensusError::Storage(error.to_string()))?;
        shared.clock.raise(time);
    }
    Ok(())
}
