//! History: deleted names, versions, snapshots, and their retention.

pub(crate) mod deleted;
mod elsewhere;
pub(crate) mod key_deletion;
pub(crate) mod key_place;
pub(crate) mod key_versions;
mod lock_search;
pub(crate) mod object_lock;
pub(crate) mod purge;
pub(crate) mod purged;
pub(crate) mod snapshots;
pub(crate) mod versions;
