//! The names of a mount, without a kernel and without a cluster: both are played by [`World`].

mod files;
mod listings;
mod nearby;
mod schedules;
mod special;
mod ways;
mod world;
mod writers;
