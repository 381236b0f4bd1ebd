//! The first opening of a disk: its identity, and whether it still answers. Without a good journal it may take hours to
//! read, and the disk is not lost meanwhile. A disk that could not be opened is lost, however often it is tried again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_blockd_core::Identity;
use eggs_proto::{BlockServiceId, mac};
use parking_lot::Mutex;

/// Shared by the thread that opens the disk and those that ask about it.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Mutex<Opening>>);

#[derive(Default)]
enum Opening {
    #[default]
    NotBegun,
    Underway {
        id: BlockServiceId,
        key: mac::Key,
        answered: Instant,
    },
    Over,
}

/// Leaves out the key.
impl std::fmt::Debug for Opening {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Opening::NotBegun => "NotBegun",
            Opening::Underway { .. } => "Underway",
            Opening::Over => "Over",
        })
    }
}

impl Progress {
    /// This process has locked the disk, and begins to read it.
    pub(super) fn begin(&self, identity: &Identity) {
        let mut opening = self.0.lock();
        if matches!(*opening, Opening::NotBegun) {
            let id = identity.service;
            let key = identity.key;
            *opening = Opening::Underway { id, key, answered: Instant::now() };
        }
    }

    /// The disk has answered a read.
    pub fn answered(&self) {
        if let Opening::Underway { answered, .. } = &mut *self.0.lock() {
            *answered = Instant::now();
        }
    }

    /// The opening has ended, with or without success.
    pub fn end(&self) {
        *self.0.lock() = Opening::Over;
    }

    /// The id and key of the disk, if it is being opened and was not silent for longer than `silence`.
    pub fn opening(&self, silence: Duration) -> Option<(BlockServiceId, mac::Key)> {
        match &*self.0.lock() {
            Opening::Underway { id, key, answered } if answered.elapsed() <= silence => Some((*id, *key)),
            _ => None,
        }
    }
}
