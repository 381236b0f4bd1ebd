//! The janitor daemon: the only component that moves or erases data without being asked.
//!
//! `eggs-janitor-core` decides what to do and in which order (JA-1 …). This crate has [`service`] (the
//! lifecycle), `context` (shared state), `progress` (status reports), `budget` (rate and memory limits), and
//! a file for each kind of work: `repair` (rounds), `repair/scan` (finding what needs repair), `repair/span`
//! (one span), `lost` (offline disks), `risk` (files without redundancy), `scrub`, `garbage`, `rebalance`,
//! `spread`, `restripe`, `restripe/marked` (versions that keep too much data alive), `collect` (deleted files
//! and old versions that nothing keeps any more), `snapshots` (snapshots that policies require), `backups`
//! (metadata backups), `recovered` (shared references that `recover` may have lost), `tiers` and `expiry`
//! (files that reach a given age, found by the walk in `aging`), and `waiting` (small files whose contents
//! are still in the metadata).
//!
//! Further work is in `areas` (marking access areas), `handovers` (transferring settings to a new tree),
//! `moves` (copies left by killed moves), `exports`, `totals` (directory totals), `limits` (quotas and limits
//! on history), `disk_scrub` and `unknown_blocks` (checking one disk), `refit` (re-encoding a span),
//! `lost_spans` (damage beyond repair) and `lost_directories` (grants and keys of removed directories).
//! `claims` finds the redundancy that a version needs, and `jobs` has the jobs that users have given the
//! janitor.
//!
//! The janitor stores nothing on disk. The metadata has the locations of blocks and the times of checks, and
//! the registry has the progress of jobs. A killed janitor therefore continues where it stopped, or another
//! one takes its place. If two janitors work concurrently, some work is at worst done twice, because every
//! change to the metadata is conditional.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod aging;
mod areas;
pub mod args;
mod backups;
mod budget;
mod claims;
mod collect;
mod context;
mod disk_scrub;
mod expiry;
mod exports;
mod garbage;
mod handovers;
mod jobs;
mod limits;
mod lost;
mod lost_directories;
mod lost_spans;
mod moves;
mod progress;
mod rebalance;
mod recovered;
mod refit;
mod repair;
mod restripe;
mod risk;
mod scrub;
pub mod service;
mod snapshots;
mod spread;
mod tiers;
mod totals;
mod unknown_blocks;
mod waiting;

pub use args::Settings;
pub use service::{Config, Service};
