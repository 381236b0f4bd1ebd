//! Writes the files of a store that has never run: each group gets one snapshot, in which this store is the only voter.
//!
//! It writes no state. The first start builds that from the snapshots.

use std::time::Duration;

use eggs_consensus_core::eraftpb::HardState;
use eggs_consensus_core::{
    GroupId, LogChange, LogStore as _, LogWrite, Membership, SnapshotMeta, SnapshotStore as _, StorageError,
};
use eggs_machine::Table;
use eggs_machine::hash::StateHash;
use eggs_machine::table::after;
use parking_lot::Mutex;

use crate::handle::ConsensusError;
use crate::labels::Labels;
use crate::log_files::LogFiles;
use crate::open::{Options, failed};
use crate::snapshot_files::SnapshotFiles;
use crate::space::Space;

/// The index and term of every snapshot. They are after those of a founding, so no reader takes the log for the group's whole history.
const INDEX: u64 = 2;
const TERM: u64 = 2;
/// Rows in a page of a snapshot.
const PAGE_ROWS: usize = 512;
/// The pause between looks at the snapshots that are being synced.
const SEALING_PAUSE: Duration = Duration::from_millis(1);

/// A store that is being written. Threads may share it.
pub struct NewStore {
    options: Options,
    snapshots: Mutex<Snapshots>,
}

/// The rows that a group has got.
#[derive(Debug, Clone, Copy, Default)]
pub struct AddedRows {
    pub hash: StateHash,
    /// Of all keys and values.
    pub bytes: u64,
}

struct Snapshots {
    files: SnapshotFiles,
    added: usize,
    durable: Vec<GroupId>,
}

impl std::fmt::Debug for NewStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewStore").field("options", &self.options).finish_non_exhaustive()
    }
}

impl NewStore {
    /// Begins a store in a directory that has none.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn begin(options: Options) -> Result<NewStore, ConsensusError> {
        let directory = &options.directory;
        let files =
            SnapshotFiles::open(directory.join("snapshots"), Space::new(directory)).map_err(failed)?;
        Ok(NewStore { options, snapshots: Mutex::new(Snapshots { files, added: 0, durable: Vec::new() }) })
    }

    /// Makes the rows of `table` the state of a group. It holds one page of them at a time.
    ///
    /// # Errors
    /// If the table cannot be read, or the snapshot cannot be written.
    pub fn add(&self, group: GroupId, table: &dyn Table) -> Result<AddedRows, ConsensusError> {
        let membership = Membership::founding(&[self.options.store]);
        self.snapshots.lock().add(group, table, membership).map_err(failed)
    }

    /// Makes all groups durable.
    ///
    /// # Errors
    /// If a snapshot or the log cannot be written.
    pub fn finish(self) -> Result<(), ConsensusError> {
        let mut snapshots = self.snapshots.into_inner();
        snapshots.wait_until(|snapshots| snapshots.durable.len() == snapshots.added).map_err(failed)?;
        let labels = Labels::new(self.options.name, self.options.store);
        let log = LogFiles::open(&self.options.directory, labels, false)?;
        let write = |&group: &GroupId| LogWrite {
            group,
            hard: Some(HardState { term: TERM, commit: INDEX, ..HardState::default() }),
            entries: Vec::new(),
            change: Some(LogChange::Restart { floor: (0, 0) }),
        };
        log.write(snapshots.durable.iter().map(write).collect()).map_err(failed)
    }
}

impl Snapshots {
    fn add(
        &mut self,
        group: GroupId,
        table: &dyn Table,
        membership: Membership,
    ) -> Result<AddedRows, StorageError> {
        self.wait_until(|snapshots| snapshots.files.takes_more())?;
        self.files.begin(group, 0)?;
        let mut added = AddedRows::default();
        let mut from = Vec::new();
        loop {
            let rows = table.page(&from, &[], PAGE_ROWS)?;
            let Some((last, _)) = rows.last() else { break };
            from = after(last);
            for (key, value) in &rows {
                added.hash.insert(key, value);
                added.bytes += (key.len() + value.len()) as u64;
            }
            self.files.add(&rows)?;
        }
        let AddedRows { hash, bytes } = added;
        self.files.seal(SnapshotMeta { index: INDEX, term: TERM, hash, bytes, membership })?;
        self.added += 1;
        Ok(added)
    }

    /// Collects the snapshots that have become durable, until `is_done`.
    fn wait_until(&mut self, is_done: impl Fn(&Snapshots) -> bool) -> Result<(), StorageError> {
        loop {
            for (group, sealed) in self.files.sealed() {
                sealed?;
                self.durable.push(group);
            }
            if is_done(self) {
                return Ok(());
            }
            std::thread::sleep(SEALING_PAUSE);
        }
    }
}
