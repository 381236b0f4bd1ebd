//! The registry's role in backups.
//!
//! - `rows` reads the registry rows that go into a backup. [`restored`](crate::restored) builds a new
//!   registry from them.
//! - `settings` stores what admins request.
//! - `reports` relays the chosen janitor's reports.
//! - `summary` computes the age of each backup from the map, for every component that displays it.

pub(crate) mod reports;
mod rows;
pub(crate) mod settings;
mod summary;

pub use rows::read_rows;
pub use summary::{BackupLocationStatus, BackupSummary, Drill};
