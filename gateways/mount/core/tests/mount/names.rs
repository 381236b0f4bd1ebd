//! Tests of the mount's namespace logic. [`World`] simulates both the kernel and the cluster.

mod files;
mod listings;
mod lock_files;
mod others;
mod reachable;
mod schedules;
mod small_files;
mod special;
mod walks;
mod world;
mod writers;
