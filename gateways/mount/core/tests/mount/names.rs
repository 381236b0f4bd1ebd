//! The names of a mount, without a kernel and without a cluster: both are played by [`World`].

mod files;
mod listings;
mod lock_files;
mod nearby;
mod others;
mod reachable;
mod schedules;
mod small_files;
mod special;
mod walks;
mod world;
mod writers;
