//! The block service's view of a disk: whether the disk is present or lost, and its limits on concurrent
//! requests (BL-6, BL-9).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use eggs_blockd_core::Identity;
use eggs_blockd_core::admission::Space;
use eggs_blockd_core::write_health::WriteHealth;
use eggs_daemon::device::BackingStorage;
use eggs_proto::{BlockError, BlockServiceId, ClusterId, ServiceError, mac, pb};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::limits::{
    CHECK_MAX, CHECKS_PER_DISK_MAX, LONG_READS_PER_DISK_MAX, READS_PER_DISK_MAX, REFUSED_PAUSE,
    SHORTAGE_PAUSE, UNDERWAY_MAX, WRITES_PER_DISK_MAX, for_memory,
};
use crate::store::{
    CheckError, Contents, OpenError, OpenProblem, Options, Store, StoreError, Totals, check_owner, format,
    inspect, owned_identity,
};

mod takeover;
mod vacancy;
mod writes;

pub(crate) use vacancy::QueryingProcess;
pub use vacancy::Vacant;

/// The settings of a disk.
#[derive(Debug, Clone)]
pub struct DiskConfig {
    /// The disk's directory.
    pub path: PathBuf,
    /// The storage class, 2 or higher. An already formatted disk must have this class.
    pub storage_class: u8,
    /// The disk's failure domain. May change when the disk moves to another host.
    pub failure_domain: String,
    /// The action to take if there is no disk at `path`.
    pub vacant: Vacant,
    /// Store options, for tests.
    pub options: Options,
}

/// The error with which a request is rejected: an error code and a description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub code: BlockError,
    pub what: String,
}

impl Refusal {
    pub fn new(code: BlockError, what: impl Into<String>) -> Refusal {
        Refusal { code, what: what.into() }
    }
}

impl From<Refusal> for pb::Error {
    fn from(refusal: Refusal) -> pb::Error {
        refusal.code.with(refusal.what)
    }
}

/// Maps each block service id in this process to its path. A copied disk has the same id as its original.
pub type Ids = Arc<Mutex<BTreeMap<BlockServiceId, PathBuf>>>;

/// One configured disk.
#[derive(Debug)]
pub struct Disk {
    config: DiskConfig,
    cluster: ClusterId,
    ids: Ids,
    state: Mutex<DiskRuntimeState>,
    pub writes: Arc<Semaphore>,
    pub reads: Arc<Semaphore>,
    pub checks: Arc<Semaphore>,
    pub long_reads: Arc<Semaphore>,
    io_errors: AtomicU64,
}

#[derive(Debug)]
struct DiskRuntimeState {
    store: Result<Arc<Store>, String>,
    /// The disk's id and key, once they are known. A lost disk keeps them.
    known: Option<(BlockServiceId, mac::Key)>,
    /// The id of the disk that the cluster has on record for this path, while no disk is found there.
    missed: Option<BlockServiceId>,
    /// Whether the last attempt to open the disk found a disk of another cluster.
    is_foreign: bool,
    /// The reason why the last attempt to take this disk over from another cluster failed.
    not_taken_over: Option<String>,
    /// Whether the last health check of the disk failed because this process ran out of file descriptors or
    /// memory.
    out_of_resources: bool,
    /// Whether the disk was closed. A closed disk is not served again, even if a health check finds it
    /// working.
    closed: bool,
    /// Start time of the disk check in progress.
    checking_since: Option<Instant>,
    refused: Option<ClusterRejection>,
    /// The underlying storage of the disk's directory, as detected when the disk was last opened.
    storage: BackingStorage,
    space: Space,
    totals: Totals,
    read_only: bool,
    writes: WriteHealth,
}

/// The cluster's refusal to let this process serve a disk.
#[derive(Debug)]
struct ClusterRejection {
    why: String,
    /// The time at which the rejected disk is offered to the cluster again.
    until: Instant,
}

/// The current status of a disk.
#[derive(Debug, Clone)]
pub struct Report {
    pub known: Option<(BlockServiceId, mac::Key)>,
    /// The device number of the disk's directory, while the disk is present.
    pub device: Option<u64>,
    /// The physical device that backed `device` when the disk was last opened ([`eggs_daemon::device::of`]).
    pub physical_device: u64,
    pub space: Space,
    pub totals: Totals,
    /// Size of the disk's `backup` directory, which is not included in `totals`.
    pub backup_bytes: u64,
    /// Whether the disk rejects writes.
    pub read_only: bool,
    /// Whether the disk is present but still being opened. It is served once its contents are known.
    pub opening: bool,
    pub io_errors: u64,
    /// The reason why the disk is unusable. Empty if the disk works.
    pub problem: String,
}

/// Evidence of whether a disk stores what is written to it. The fields have the same meaning as in
/// [`pb::BlockServiceReport`]. They are not in [`Report`], because that released struct must not grow.
#[derive(Debug)]
pub(crate) struct WriteEvidence {
    pub io_errors_overcome: u64,
    pub write_error: String,
    pub counter: Option<pb::DiskCounter>,
}

impl Disk {
    /// Creates a disk that has not been opened yet.
    pub fn new(config: DiskConfig, cluster: ClusterId, ids: Ids) -> Disk {
        Disk {
            cluster,
            ids,
            state: Mutex::new(DiskRuntimeState {
                store: Err("it is being opened".to_owned()),
                known: None,
                missed: None,
                is_foreign: false,
                not_taken_over: None,
                out_of_resources: false,
                closed: false,
                // Prevent other checks of the disk until it has been opened.
                checking_since: Some(Instant::now()),
                refused: None,
                storage: BackingStorage::default(),
                space: Space::default(),
                totals: Totals::default(),
                read_only: false,
                writes: WriteHealth::default(),
            }),
            writes: Arc::new(Semaphore::new(for_memory(WRITES_PER_DISK_MAX))),
            reads: Arc::new(Semaphore::new(for_memory(READS_PER_DISK_MAX))),
            checks: Arc::new(Semaphore::new(CHECKS_PER_DISK_MAX)),
            long_reads: Arc::new(Semaphore::new(for_memory(LONG_READS_PER_DISK_MAX))),
            io_errors: AtomicU64::new(0),
            config,
        }
    }

    /// Opens the disk, or formats a new one if there is none and the settings allow it. After a failure, the
    /// disk counts as lost and the reason is recorded. Reading the contents of a failing disk may take an
    /// hour.
    pub fn open(&self) -> Option<OpenError> {
        let opened = self.open_when_possible().map(|store| self.serve(&store));
        let error = opened.err();
        if let Some(error) = &error {
            let why = self.why(&error.problem);
            if self.config.vacant != Vacant::Lost && self.is_waited_for(&error.problem) {
                tracing::info!(path = %self.path().display(), why, "no disk yet");
                self.state.lock().store = Err(why);
            } else {
                self.lose(&why);
            }
        }
        self.end_check();
        error
    }

    /// Returns whether the disk is being checked or scanned, which may take a long time even on a healthy
    /// disk.
    pub fn is_looked_at(&self) -> bool {
        self.state.lock().checking_since.is_some()
    }

    /// Marks a health check of the disk as started. Returns false if a check is already in progress.
    fn begin_check(&self) -> bool {
        let mut state = self.state.lock();
        let free = state.checking_since.is_none();
        state.checking_since.get_or_insert_with(Instant::now);
        free
    }

    fn end_check(&self) {
        self.config.options.progress.end();
        self.state.lock().checking_since = None;
    }

    /// Starts serving the disk, unless it was closed while it was being opened.
    fn serve(&self, store: &Arc<Store>) {
        let storage = BackingStorage::of(self.path());
        {
            let mut state = self.state.lock();
            if state.closed {
                return;
            }
            (state.store, state.missed) = (Ok(Arc::clone(store)), None);
            state.storage = storage;
        }
        self.check_store(store);
    }

    /// Opens the disk, retrying while the failure is caused by a resource shortage in the process rather than
    /// by the disk (BL-12).
    fn open_when_possible(&self) -> Result<Arc<Store>, OpenError> {
        let mut logged = false;
        loop {
            match self.open_or_format() {
                Err(error) if error.problem.is_shortage() && !self.state.lock().closed => {
                    if !std::mem::replace(&mut logged, true) {
                        let why = error.problem.to_string();
                        tracing::warn!(path = %self.path().display(), why, "disk currently cannot be opened");
                    }
                    self.config.options.progress.answered();
                    std::thread::sleep(SHORTAGE_PAUSE);
                }
                opened => return opened,
            }
        }
    }

    fn open_or_format(&self) -> Result<Arc<Store>, OpenError> {
        // Inspect the path now, even if the cluster is asked later whether to format it, because some
        // problems need an administrator in any case.
        let problem = match self.config.vacant {
            Vacant::Lost => return self.open_existing(),
            _ => match inspect(&self.config.path)? {
                Contents::Disk(_) => return self.open_existing(),
                Contents::Absent => OpenProblem::Missing,
                Contents::Empty => OpenProblem::NotFormatted,
            },
        };
        if self.config.vacant != Vacant::Format {
            return Err(OpenError { path: self.config.path.clone(), problem });
        }
        self.format()?;
        self.open_existing()
    }

    fn format(&self) -> Result<(), OpenError> {
        let identity = self.new_identity()?;
        format(&self.config.path, &identity)?;
        tracing::info!(path = %self.path().display(), id = %identity.service, "disk formatted");
        Ok(())
    }

    /// Returns whether the disk is not being served, in which case the cluster may know which disk was at its
    /// path.
    pub fn is_missing(&self) -> bool {
        self.state.lock().store.is_err()
    }

    fn new_identity(&self) -> Result<Identity, OpenError> {
        let mut id = [0; 8];
        let mut key = [0; 32];
        getrandom::fill(&mut id).and_then(|()| getrandom::fill(&mut key)).map_err(|error| OpenError {
            path: self.config.path.clone(),
            problem: OpenProblem::Io {
                what: "get random bytes for its key",
                source: std::io::Error::other(error.to_string()),
            },
        })?;
        Ok(Identity {
            cluster: self.cluster,
            service: BlockServiceId(u64::from_le_bytes(id).max(1)),
            key,
            formatted_at: eggs_daemon::clock::wall(),
            storage_class: self.config.storage_class,
            failure_domain: self.config.failure_domain.clone(),
        })
    }

    /// Opens the disk if it is the expected one. Any other disk is left unmodified.
    fn open_existing(&self) -> Result<Arc<Store>, OpenError> {
        let error = |problem| OpenError { path: self.config.path.clone(), problem };
        // If the path is not a disk, `Store::open` reports the reason.
        let mut claimed = None;
        let found = owned_identity(&self.config.path).filter(|_| !self.config.options.is_borrowed);
        let is_foreign = found.as_ref().is_some_and(|(_, owner)| owner.cluster != self.cluster);
        self.state.lock().is_foreign = is_foreign;
        if let Some((identity, owner)) = found {
            check_owner(owner, self.cluster).map_err(error)?;
            self.claim(&identity).map_err(error)?;
            claimed = Some(identity.service);
        }
        let opened = Store::open(&self.config.path, self.cluster, self.config.options.clone())
            .and_then(|store| self.claim(store.identity()).map_err(error).map(|()| store));
        let mut state = self.state.lock();
        match &opened {
            Ok(store) => state.known = Some((store.identity().service, store.identity().key)),
            // The disk could not be opened, so release its id: another path may have a working copy of the
            // disk with the same id.
            Err(_) if state.known.is_none() => {
                claimed.iter().for_each(|id| drop(self.ids.lock().remove(id)));
            }
            Err(_) => {}
        }
        opened
    }

    /// Registers a disk of this cluster as the only one with its id in this process. Rejects any disk other
    /// than the expected one.
    pub fn claim(&self, identity: &Identity) -> Result<(), OpenProblem> {
        if identity.storage_class != self.config.storage_class {
            return Err(OpenProblem::Mismatch(format!(
                "it was formatted with storage class {}, but is configured with {}",
                identity.storage_class, self.config.storage_class
            )));
        }
        let id = identity.service;
        if let Some((known, _)) = self.state.lock().known
            && known != id
        {
            return Err(OpenProblem::Mismatch(format!(
                "a different disk ({id}) was found in place of {known}"
            )));
        }
        let mut ids = self.ids.lock();
        let first = ids.entry(id).or_insert_with(|| self.config.path.clone());
        if *first != self.config.path {
            return Err(OpenProblem::Mismatch(format!(
                "it has the same id ({id}) as disk {}: one is a copy of the other",
                first.display()
            )));
        }
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.config.path
    }

    /// Returns the underlying storage of the disk's directory, as detected when the disk was last opened.
    pub(crate) fn storage(&self) -> BackingStorage {
        self.state.lock().storage.clone()
    }

    pub fn config(&self) -> &DiskConfig {
        &self.config
    }

    /// Returns the disk's id if it was ever known, as in [`Disk::report`].
    pub fn id(&self) -> Option<BlockServiceId> {
        let state = self.state.lock();
        state.known.or(self.opening(&state)).map(|(id, _)| id)
    }

    /// Sets the id and key of a lost disk to the values that the cluster has on record.
    pub fn remember(&self, id: BlockServiceId, key: mac::Key) {
        let mut state = self.state.lock();
        if state.known.is_some() {
            return;
        }
        if *self.ids.lock().entry(id).or_insert_with(|| self.config.path.clone()) == self.config.path {
            state.known = Some((id, key));
            tracing::info!(path = %self.path().display(), %id, "retrieved the lost disk's id from the cluster");
        }
    }

    /// Returns the open store.
    ///
    /// # Errors
    /// `DiskLost`, with the reason.
    pub fn store(&self) -> Result<Arc<Store>, Refusal> {
        let state = self.state.lock();
        let lost = |why: &str| {
            Err(Refusal::new(BlockError::DiskLost, format!("disk {}: {why}", self.path().display())))
        };
        match &state.store {
            Err(why) => lost(why),
            Ok(_) if let Some(ClusterRejection { why, .. }) = &state.refused => lost(why),
            Ok(store) if let Some(why) = self.hangs(&state, store) => lost(why),
            Ok(store) => Ok(Arc::clone(store)),
        }
    }

    /// Stops serving the disk for now, because the cluster reports that another process serves it.
    pub fn refuse(&self, why: &str) {
        let mut state = self.state.lock();
        if state.refused.is_none() {
            tracing::error!(path = %self.path().display(), why, "disk was rejected by the cluster, and is not being served");
        }
        state.refused = Some(ClusterRejection { why: why.to_owned(), until: Instant::now() + REFUSED_PAUSE });
    }

    /// Records that the cluster accepts the disk.
    pub fn accept(&self) {
        if self.state.lock().refused.take().is_some() {
            tracing::info!(path = %self.path().display(), "disk is no longer rejected by the cluster");
        }
    }

    /// Returns whether the cluster rejected the disk recently.
    pub fn is_refused(&self) -> bool {
        self.state.lock().refused.as_ref().is_some_and(|refused| refused.until > Instant::now())
    }

    /// Converts a store error into the error for the request. If the disk may be the cause, it is checked and
    /// may be marked as lost. This function may block.
    pub fn fault(&self, error: &StoreError) -> Refusal {
        let what = format!("disk {}: {error}", self.path().display());
        let code = error.code();
        match error {
            StoreError::Refused(BlockError::DiskLost) => {}
            StoreError::Io { .. } if code == BlockError::Io => {
                self.io_errors.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(path = %self.path().display(), error = %error, "disk failed");
            }
            StoreError::Corrupt(_) => {
                tracing::warn!(path = %self.path().display(), error = %error, "block is corrupt");
                return Refusal::new(code, what);
            }
            StoreError::Refused(_) | StoreError::Io { .. } => return Refusal::new(code, what),
        }
        // Check the store directly, because the result is needed here and [`Disk::look`] returns immediately
        // while another check is in progress.
        let current = self.state.lock().store.clone();
        if let Ok(store) = current
            && let Err(CheckError::Lost(why)) = store.check()
        {
            self.lose(&why);
        }
        self.store().err().unwrap_or_else(|| Refusal::new(code, what))
    }

    /// Checks whether the disk is still present, or has come back. This function may block. Only one check
    /// runs at a time.
    pub fn look(&self) {
        if !self.begin_check() {
            return;
        }
        let current = self.state.lock().store.clone();
        match current {
            Ok(store) if !store.is_outdated() => self.check_store(&store),
            _ => self.try_reopen(),
        }
        self.end_check();
    }

    fn check_store(&self, store: &Arc<Store>) {
        match store.check() {
            Err(CheckError::Lost(why)) => self.lose(&why),
            Err(CheckError::Blind(error)) => {
                if !std::mem::replace(&mut self.state.lock().out_of_resources, true) {
                    tracing::warn!(path = %self.path().display(), %error, "disk currently cannot be checked");
                }
            }
            Ok(()) => {
                self.check_writes(store);
                // Query the disk before locking the state, because other threads wait for that lock.
                let space = store.space();
                let totals = store.totals();
                let read_only = store.is_read_only() || store.mounted_read_only();
                let mut state = self.state.lock();
                (state.totals, state.read_only, state.out_of_resources) = (totals, read_only, false);
                if let Ok(space) = space {
                    state.space = space;
                }
            }
        }
    }

    fn try_reopen(&self) {
        match self.open_existing() {
            Ok(store) => {
                self.serve(&store);
                tracing::info!(path = %self.path().display(), "disk is available");
            }
            Err(error) => {
                let why = self.why(&error.problem);
                let mut state = self.state.lock();
                // Ignore an `InUse` error, because the last requests to the previous store may still hold the
                // disk's lock. That error must not replace the recorded reason why the disk was lost.
                if !matches!(error.problem, OpenProblem::InUse) && state.store.as_ref().err() != Some(&why) {
                    tracing::warn!(path = %self.path().display(), why, "disk is still missing");
                    state.store = Err(why);
                }
            }
        }
    }

    fn lose(&self, why: &str) {
        let mut state = self.state.lock();
        if state.store.as_ref().err().map(String::as_str) == Some(why) {
            return;
        }
        tracing::error!(path = %self.path().display(), why, "disk is lost");
        state.store = Err(why.to_owned());
        state.space = Space::default();
        state.totals = Totals::default();
    }

    /// Closes the disk. Its lock is released when the last thread that uses it has finished.
    pub fn close(&self) -> Weak<Store> {
        let mut state = self.state.lock();
        state.closed = true;
        let store = std::mem::replace(&mut state.store, Err("the daemon is stopping".to_owned()));
        store.map_or_else(|_| Weak::new(), |store| Arc::downgrade(&store))
    }

    /// Returns the current status of the disk. The values come from memory, so this never waits for the disk.
    pub fn report(&self) -> Report {
        self.report_with_evidence().0
    }

    /// Returns the disk's status and its write evidence, both from the same moment.
    pub(crate) fn report_with_evidence(&self) -> (Report, WriteEvidence) {
        let store = self.state.lock().store.clone();
        // The store's totals are more recent than the totals from the last check.
        let fresh = store.map(|store| store.totals());
        let state = self.state.lock();
        let opening = self.opening(&state);
        let problem = match &state.store {
            Err(_) if opening.is_some() => String::new(),
            Err(why) => why.clone(),
            Ok(store) if let Some(why) = self.hangs(&state, store) => why.to_owned(),
            Ok(_) => String::new(),
        };
        let evidence = WriteEvidence {
            io_errors_overcome: state.writes.overcome(),
            write_error: state.writes.error().unwrap_or_default().to_owned(),
            counter: state.store.as_ref().ok().and_then(|store| store.counter()),
        };
        let report = Report {
            known: state.known.or(opening),
            device: state.store.as_ref().ok().map(|store| store.device()),
            physical_device: state.storage.device(),
            space: state.space,
            totals: state.store.as_ref().map_or(state.totals, |_| fresh.unwrap_or(state.totals)),
            backup_bytes: state.store.as_ref().map_or(0, |store| store.backup_bytes()),
            read_only: state.read_only || opening.is_some() || state.writes.error().is_some(),
            opening: opening.is_some(),
            io_errors: self.io_errors.load(Ordering::Relaxed),
            problem,
        };
        (report, evidence)
    }

    /// Returns whether the disk is present but not open yet.
    pub fn is_opening(&self) -> bool {
        self.opening(&self.state.lock()).is_some()
    }

    /// Returns the disk's id and key while it is being opened and is responsive.
    fn opening(&self, state: &DiskRuntimeState) -> Option<(BlockServiceId, mac::Key)> {
        let opening = self.config.options.progress.opening(self.underway_max());
        opening.filter(|_| state.store.is_err() && !state.closed)
    }

    /// Returns a description of the problem if a check, write or sync has been running for too long.
    fn hangs(&self, state: &DiskRuntimeState, store: &Store) -> Option<&'static str> {
        if state.checking_since.is_some_and(|since| since.elapsed() > CHECK_MAX) {
            return Some("it is not responding");
        }
        (store.underway() > self.underway_max()).then_some("a write to it is stalled")
    }

    fn underway_max(&self) -> Duration {
        self.config.options.underway_max.unwrap_or(UNDERWAY_MAX)
    }
}
