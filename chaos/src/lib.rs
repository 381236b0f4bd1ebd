//! The races of a network filesystem, on one machine: several FUSE mounts over one plain folder, the *backing*.
//!
//! [`eggs_chaos_core`] decides what each client sees. This crate has the files, the kernel, the processes and the clock. It knows nothing
//! of clusters: a cluster becomes a backing through a command that mounts it.
//!
//! Reading order. One request: `kernel` (in and out), `request`, `engine` (when it is answered), `filesystem` (how), `backing` (the
//! system calls), `journal` (trace and logs). Mounts: `server` (all those of a backing), `socket` and `control` (how other processes
//! reach it), `mountpoints` (checks and the sweep), `cluster`. Finding bugs: `trial` (one run), `recording`, `hunt`, `demo`.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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

/// Says whether the user wants the work to end. Long waits ask it again and again.
pub type Stop<'a> = &'a dyn Fn() -> bool;

/// A seed for users who name none. It is short enough to type.
pub fn random_seed() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(()) % 1_000_000_000
}
