//! Reads the replicas in a stopped metadata daemon's data directory, and lets groups that have lost their
//! other members continue from those replicas alone.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_consensus_core::{GroupId, LogStore, Survivor, go_on_alone};
use eggs_proto::StoreId;

use crate::error::ConsensusError;
use crate::labels::StoreLabels;
use crate::last_run;
use crate::log_files::LogFiles;
use crate::open::{Options, failed};
use crate::snapshot_files::SnapshotFiles;
use crate::space::StoreSpace;

/// How to continue the groups whose only remaining copy is on this store.
#[derive(Debug, Clone, Copy)]
pub struct Alone<'a> {
    /// The members that are permanently lost.
    pub lost: &'a BTreeSet<StoreId>,
    /// Returns the first command that a group runs after its lost members are removed, or `None` if it needs
    /// no command.
    pub command: fn(GroupId) -> Option<Bytes>,
}

/// Reads the membership and log position of each replica in the data directory. If `alone` is given, every
/// group whose only remaining copy is in this directory continues without the lost members ([`go_on_alone`]).
/// The result describes the groups as they were before that change.
///
/// # Errors
/// Fails if the files cannot be read or written, or are damaged. In that case nothing has been changed.
pub fn survivors(options: &Options, alone: Option<&Alone<'_>>) -> Result<Vec<Survivor>, ConsensusError> {
    // Use a fresh thread, because raft-engine's per-thread cache means that a thread must not read more than
    // one log.
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| read(options, alone));
        reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn read(options: &Options, alone: Option<&Alone<'_>>) -> Result<Vec<Survivor>, ConsensusError> {
    let directory = &options.directory;
    let readable = last_run::can_be_read_back(directory);
    if !readable {
        last_run::read_from_disk(directory).map_err(failed)?;
    }
    let log = LogFiles::open(directory, StoreLabels::new(options.name, options.store), readable)?;
    let snapshots =
        SnapshotFiles::open(directory.join("snapshots"), StoreSpace::new(directory)).map_err(failed)?;
    let mut survivors = Vec::new();
    for group in log.groups().map_err(failed)? {
        survivors.extend(Survivor::read(&log, &snapshots, group).map_err(failed)?);
    }
    if let Some(Alone { lost, command }) = alone {
        go_on_alone(&log, options.store, &survivors, lost, command).map_err(failed)?;
    }
    Ok(survivors)
}
