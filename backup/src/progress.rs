//! How far a restore or a drill has come. The program reads it whenever it wants to show it.

use std::sync::Arc;

use parking_lot::Mutex;

/// What a restore or a drill is doing, with the unit of its numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    /// It looks for backups.
    #[default]
    Searching,
    /// The drill waits until the janitor obeys its hold.
    Holding,
    /// It reads and checks the files of a backup: bytes.
    Reading,
    /// It replays the groups: bytes.
    Replaying,
    /// The drill starts its copy of the metadata.
    Starting,
    /// The drill runs fsck: rows.
    CheckingNames,
    /// The drill looks for blocks: spans.
    CheckingBlocks,
    /// The restore takes over disks and buckets: their number.
    TakingOver,
}

/// The present stage.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub stage: Stage,
    pub done: u64,
    /// 0: not known.
    pub total: u64,
}

/// Clones share their counts.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Mutex<Counts>>);

impl Progress {
    pub fn counts(&self) -> Counts {
        *self.0.lock()
    }

    pub(crate) fn begin(&self, stage: Stage, total: u64) {
        *self.0.lock() = Counts { stage, done: 0, total };
    }

    pub(crate) fn add(&self, done: u64) {
        self.0.lock().done += done;
    }

    pub(crate) fn set(&self, done: u64) {
        self.0.lock().done = done;
    }
}
