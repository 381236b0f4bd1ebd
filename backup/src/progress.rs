//! Progress of a restore or a drill. The calling program polls it whenever it wants to update its display.

use std::sync::Arc;

use parking_lot::Mutex;

/// The current stage of a restore or a drill. The stage determines the unit in which progress is counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RestoreStage {
    /// Searching for backups.
    #[default]
    Searching,
    /// The trial restore (drill) is waiting for the janitor to acknowledge that it must not delete backups.
    Holding,
    /// Reading and verifying the files of a backup. Progress is counted in bytes.
    Reading,
    /// Replaying the groups. Progress is counted in bytes.
    Replaying,
    /// The drill is starting its copy of the metadata.
    Starting,
    /// The drill is running fsck. Progress is counted in rows.
    CheckingNames,
    /// The drill is checking that blocks exist. Progress is counted in spans.
    CheckingBlocks,
    /// The restore is taking over disks and buckets. Progress is the number taken over so far.
    TakingOver,
}

/// The current stage of a restore or a drill, and the progress within that stage.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreCounts {
    pub stage: RestoreStage,
    pub done: u64,
    /// Total amount of work in this stage, or 0 if unknown.
    pub total: u64,
}

/// A handle to the progress of a restore or a drill. Clones share the same counters.
#[derive(Debug, Clone, Default)]
pub struct RestoreProgress(Arc<Mutex<RestoreCounts>>);

impl RestoreProgress {
    pub fn counts(&self) -> RestoreCounts {
        *self.0.lock()
    }

    pub(crate) fn begin(&self, stage: RestoreStage, total: u64) {
        *self.0.lock() = RestoreCounts { stage, done: 0, total };
    }

    pub(crate) fn add(&self, done: u64) {
        self.0.lock().done += done;
    }

    pub(crate) fn set(&self, done: u64) {
        self.0.lock().done = done;
    }
}
