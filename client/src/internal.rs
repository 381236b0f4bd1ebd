//! Internal calls for the other EggsFS crates. These calls change with those crates, and are not a stable
//! API.

use std::path::{Path, PathBuf};
use std::time::Duration;

pub use eggs_client_core::reply_times::ReplyTimes;
use eggs_proto::{Date, InodeId};

use crate::Client;

/// A wrapper that exposes the internal calls of a client. Each module adds its own methods.
#[derive(Debug, Clone, Copy)]
pub struct Internal<'a>(pub &'a Client);

/// The exposure of a location: the expiry policy and the visibility without a login that it gives to its
/// files. The default value describes deleted files.
#[derive(Debug, Clone, Default)]
pub struct Exposure {
    pub(crate) expire_ns: Option<u64>,
    /// The directories above the path.
    pub(crate) above: Vec<InodeId>,
}

/// A guard that lets the client copy within some quotas even if they are full, because the client will delete
/// the original.
#[derive(Debug)]
pub struct MoveWithin {
    pub(crate) client: Client,
    pub(crate) quotas: Vec<InodeId>,
}

/// Where a mount keeps its journal, and what identifies the mount.
#[derive(Debug, Clone)]
pub struct JournalOptions<'a> {
    pub directory: PathBuf,
    pub mountpoint: &'a Path,
    /// The directory of the cluster that is mounted.
    pub path: &'a [u8],
    /// How long to wait for the disk while an earlier journal is read.
    pub read_timeout: Duration,
    /// Calls its argument, which wakes the tasks that were waiting for the journal. It may then run these tasks
    /// on the journal's thread, which saves a thread switch.
    pub wake: fn(&dyn Fn()),
}

impl Internal<'_> {
    /// Records a use of a directory, and returns whether this client has created it and is its only user.
    pub fn use_private_directory(self, directory: InodeId) -> bool {
        self.0.shared.use_private_directory(directory)
    }

    /// Reports whether the policy `durable` lets changes in a directory be acknowledged before they are
    /// durable. Call this before each change in the directory.
    pub fn set_defers_in(self, directory: InodeId, defers: bool) {
        self.0.shared.set_defers_in(directory, defers);
    }

    /// Returns whether any change may be, or may have been, acknowledged before it was durable.
    pub fn defers(self) -> bool {
        self.0.shared.defers()
    }
}

/// Calls that return a `Date`. The public calls [`Client::date`] and [`Client::lock_date`] return a `Time`,
/// which could be mixed up with an instant of the cluster's clock, so EggsFS itself checks object locks with
/// the call below.
impl Internal<'_> {
    /// Returns the date up to which object locks have expired.
    pub fn lock_date(self) -> Date {
        let map = self.0.shared.map();
        map.calendar.lock_date(map.calendar.date(self.0.now()))
    }
}
