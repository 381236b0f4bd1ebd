//! The registry's part in backups.
//!
//! - `rows` reads what a backup has of the registry. [`restored`](crate::restored) makes a new registry of
//!   that.
//! - `settings` stores what people ask for.
//! - `reports` passes on what the chosen janitor reports.
//! - `summary` says from the map how old each backup is, for all who show that.

pub(crate) mod reports;
mod rows;
pub(crate) mod settings;
mod summary;

pub use rows::read_rows;
pub use summary::{Backups, Drill, Place};
