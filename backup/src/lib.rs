//! Brings a cluster back from a backup of its metadata ([`Restore`]), and tries that out beside a living one ([`Drill`]).
//!
//! Both read one backup and sort its records by group (`backup`), and replay the groups into new stores (`rebuild`, `scratch`) in a work
//! `folder`. `eggs-backup-core` has the formats and the replay of one group, and the invariants. The janitor writes the backups.
//!
//! Nothing here prints. A program shows the [`Progress`], and what the calls return. Their futures stay on one thread.
//!
//! This crate is internal.

mod backup;
mod drill;
mod error;
mod folder;
mod progress;
mod read_ahead;
mod rebuild;
mod restore;
mod scratch;

pub use drill::{Drill, Drilled, SpanCounts};
pub use error::Error;
pub use progress::{Counts, Progress, Stage};
pub use restore::{GivenDisk, Line, Note, PACKAGED_DATA, Plan, Prepared, Restore, Unreadable};
