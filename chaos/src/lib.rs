//! Reproduces the races of a network filesystem on one machine, with several FUSE mounts over one plain
//! directory, the *backing*.
//!
//! [`eggs_chaos_core`] decides what each client sees. This crate handles the files, the kernel, the processes
//! and the clock. It does not depend on clusters: a cluster becomes a backing through a command that mounts
//! it.
//!
//! Suggested reading order. The path of one request: `kernel` (requests and replies), `request`, `engine`
//! (when a request is answered), `filesystem` (how it is answered), `backing` (the system calls), `journal`
//! (trace and logs). Mounts: `server` (all mounts of a backing), `socket` and `control` (how other processes
//! reach the server), `mountpoints` (checks and cleanup), `cluster`. Finding bugs: `trial` (one run),
//! `recording`, `hunt`, `demo`.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod backing;
mod cluster;
mod control;
mod demo;
mod engine;
mod error;
mod filesystem;
mod hunt;
mod journal;
mod kernel;
mod mountpoints;
mod recording;
mod request;
mod server;
mod socket;
mod trial;

pub use control::{Connection, Source, check_mounted, mount, serve, set, settle, settle_below, unmount};
pub use demo::{Demo, demo};
pub use eggs_chaos_core::{Fault, Glob, Knobs, Preset, Settings, parse_chance, parse_time};
pub use error::{Error, Result};
pub use hunt::{CLIENTS_MAX, Event, Finding, Hunt, Outcome, REPLAYS, replay};
pub use journal::LogPlace;
pub use mountpoints::mounts_below;
pub use server::{Joined, MountOptions, parse_client};
pub use trial::{Ending, Verdict};

/// A callback that returns whether the user wants the work to stop. Long waits poll it.
pub type Stop<'a> = &'a dyn Fn() -> bool;

/// Returns a random seed for users who do not specify one. It is short enough to type.
pub fn random_seed() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(()) % 1_000_000_000
}
