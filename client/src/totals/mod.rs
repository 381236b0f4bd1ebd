//! Totals (recursive usage) of directories, change detection, and quotas (docs/internals/adr/0052).

pub(crate) mod census;
mod keeper;
mod level;
pub(crate) mod limits;
pub(crate) mod quota;
mod stale;
mod stored;
pub(crate) mod unpropagated;
pub(crate) mod usage;
mod visible;
