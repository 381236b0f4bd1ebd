//! The past: deleted names, versions, snapshots, and how long these are kept.

pub(crate) mod deleted;
mod purge;
pub(crate) mod purged;
pub(crate) mod snapshots;
pub(crate) mod versions;
