//! Calls for the other crates of EggsFS. They change with those crates, and no release promises them.

use eggs_proto::{Date, InodeId};

use crate::Client;

/// Each module adds its own methods.
#[derive(Debug, Clone, Copy)]
pub struct Internal<'a>(pub &'a Client);

/// What a place passes on to its files. The default is that of deleted files.
#[derive(Debug, Clone, Default)]
pub struct Exposure {
    pub(crate) expire_ns: Option<u64>,
    /// The directories above the path.
    pub(crate) above: Vec<InodeId>,
}

/// While this lives, the client may copy within some quotas although they are full, because it will delete
/// the original.
#[derive(Debug)]
pub struct MoveWithin {
    pub(crate) client: Client,
    pub(crate) quotas: Vec<InodeId>,
}

/// The released calls [`Client::date`] and [`Client::lock_date`] return a `Time`, which could be mixed up with
/// an instant. EggsFS itself checks locks with the typed call.
impl Internal<'_> {
    /// Returns the date up to which locks have expired.
    pub fn lock_date(self) -> Date {
        let map = self.0.shared.map();
        map.calendar.lock_date(map.calendar.date(self.0.now()))
    }
}
