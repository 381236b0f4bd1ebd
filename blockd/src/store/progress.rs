//! Tracks the first attempt to open a disk: its identity, and whether it is still responsive. Without an
//! intact journal, reading the disk may take hours, and the disk does not count as lost meanwhile. A disk
//! that failed to open counts as lost during all later attempts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_blockd_core::Identity;
use eggs_proto::{BlockServiceId, mac};
use parking_lot::Mutex;

/// The progress of opening a disk, shared between the thread that opens it and the threads that query it.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Mutex<DiskOpenPhase>>);

#[derive(Default)]
enum DiskOpenPhase {
    #[default]
    NotBegun,
    Underway {
        id: BlockServiceId,
        key: mac::Key,
        answered: Instant,
    },
    Over,
}

/// Omits the disk's secret key from debug output.
impl std::fmt::Debug for DiskOpenPhase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DiskOpenPhase::NotBegun => "NotBegun",
            DiskOpenPhase::Underway { .. } => "Underway",
            DiskOpenPhase::Over => "Over",
        })
    }
}

impl Progress {
    /// Records that this process has locked the disk and is starting to read it.
    pub(super) fn begin(&self, identity: &Identity) {
        let mut opening = self.0.lock();
        if matches!(*opening, DiskOpenPhase::NotBegun) {
            let id = identity.service;
            let key = identity.key;
            *opening = DiskOpenPhase::Underway { id, key, answered: Instant::now() };
        }
    }

    /// Records that the disk has completed a read.
    pub fn answered(&self) {
        if let DiskOpenPhase::Underway { answered, .. } = &mut *self.0.lock() {
            *answered = Instant::now();
        }
    }

    /// Records that the attempt to open the disk has ended, successfully or not.
    pub fn end(&self) {
        *self.0.lock() = DiskOpenPhase::Over;
    }

    /// Returns the id and key of the disk if it is being opened and has responded within the last `silence`.
    pub fn opening(&self, silence: Duration) -> Option<(BlockServiceId, mac::Key)> {
        match &*self.0.lock() {
            DiskOpenPhase::Underway { id, key, answered } if answered.elapsed() <= silence => {
                Some((*id, *key))
            }
            _ => None,
        }
    }
}
