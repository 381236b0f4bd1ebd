//! The janitor daemon: the only part that moves or erases data without being asked.
//!
//! `eggs-janitor-core` decides what to do and in which order (JA-1 …). This crate has [`service`] (its life),
//! `context` (what all parts have in common), `progress` (what it is doing, for people), `budget` (how fast,
//! how much memory), and a file for each kind of work: `repair` (rounds), `repair/scan` (what needs repair),
//! `repair/span` (one span), `lost` (disks that are away), `risk` (files without redundancy), `scrub`,
//! `garbage`, `rebalance`, `spread`, `restripe`, `restripe/marked` (versions that keep too much alive),
//! `collect` (deleted files and old versions that nothing keeps any more), `snapshots` (those that policies
//! ask for), `backups` (of the metadata), `recovered` (loans that `recover` may have lost), `tiers` and
//! `expiry` (files that come of age, found by the walk of `aging`). `jobs` has the jobs that people gave the
//! janitor.
//!
//! It stores nothing on disk. The metadata has the places of blocks and the times of checks, and the registry
//! has the progress of jobs. So a killed janitor continues where it was, or another one takes its place. If
//! two of them work at the same time, some work is at worst done twice, because every change of the metadata
//! is conditional.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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

pub use args::Settings;
pub use service::{Config, Service};
