//! Creates the files of a store that has never run. Each group gets one snapshot, in which this store is the
//! only voter.
//!
//! No state is written here. The store builds its state from the snapshots when it first starts.

use eggs_consensus_core::eraftpb::HardState;
use eggs_consensus_core::taking::PAGE_ROWS;
use eggs_consensus_core::{
    GroupId, LogChange, LogStore as _, LogWrite, Membership, SnapshotMeta, StorageError,
};
use eggs_machine::Table;
use eggs_machine::hash::StateHash;
use eggs_machine::table::after;
use parking_lot::Mutex;

use crate::directories::sync_directory;
use crate::error::ConsensusError;
use crate::labels::StoreLabels;
use crate::log_files::LogFiles;
use crate::open::{Options, failed};
use crate::snapshot_files::SnapshotFiles;
use crate::space::StoreSpace;

/// The log index and term of every snapshot in a new store. Both are higher than in a newly created group, so
/// that no backup reader mistakes the log for the group's whole history.
const INDEX: u64 = 2;
const TERM: u64 = 2;

/// A store that is being created. Can be shared between threads.
pub struct NewStore {
    options: Options,
    files: Mutex<SnapshotFiles>,
    added: Mutex<Vec<GroupId>>,
}

/// A summary of the rows that were added to a group.
#[derive(Debug, Clone, Copy, Default)]
pub struct AddedRows {
    pub hash: StateHash,
    /// Total size of all keys and values.
    pub bytes: u64,
}

impl std::fmt::Debug for NewStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewStore").field("options", &self.options).finish_non_exhaustive()
    }
}

impl NewStore {
    /// Starts creating a store in a directory that does not contain one.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn begin(options: Options) -> Result<NewStore, ConsensusError> {
        let directory = &options.directory;
        let files =
            SnapshotFiles::open(directory.join("snapshots"), StoreSpace::new(directory)).map_err(failed)?;
        Ok(NewStore { options, files: Mutex::new(files), added: Mutex::default() })
    }

    /// Adds a group whose state is the rows of `table`. Keeps only one page of rows in memory at a time.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or the snapshot cannot be written.
    pub fn add(&self, group: GroupId, table: &dyn Table) -> Result<AddedRows, ConsensusError> {
        let added = self.write_snapshot(group, table).map_err(failed)?;
        self.added.lock().push(group);
        Ok(added)
    }

    fn write_snapshot(&self, group: GroupId, table: &dyn Table) -> Result<AddedRows, StorageError> {
        let mut writer = self.files.lock().writer(group, 0)?;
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
            writer.add(&rows)?;
        }
        let AddedRows { hash, bytes } = added;
        let membership = Membership::founding(&[self.options.store]);
        let meta = SnapshotMeta { index: INDEX, term: TERM, hash, bytes, membership };
        writer.end(&meta)?;
        writer.put_in_place(&meta)?;
        Ok(added)
    }

    /// Makes all groups durable.
    ///
    /// # Errors
    /// If a snapshot or the log cannot be written.
    pub fn finish(self) -> Result<(), ConsensusError> {
        sync_directory(&self.options.directory.join("snapshots")).map_err(failed)?;
        let labels = StoreLabels::new(self.options.name, self.options.store);
        let log = LogFiles::open(&self.options.directory, labels, false)?;
        let write = |&group: &GroupId| LogWrite {
            group,
            hard: Some(HardState { term: TERM, commit: INDEX, ..HardState::default() }),
            entries: Vec::new(),
            change: Some(LogChange::Restart { floor: (0, 0) }),
        };
        log.write(self.added.lock().iter().map(write).collect()).map_err(failed)
    }
}
