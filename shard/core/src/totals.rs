//! The totals of directories, as readers and the janitor see them.
//!
//! `tally` counts entries as they change, and `ops/propagate_totals` carries the sums up to the root.
//! Messages and stored rows call an inode whose change has not reached the root `untold`.

pub mod read;

pub(crate) use read::{get, list_children};
