//! Restores a cluster from a backup of its metadata ([`RestoreOptions`]), and runs trial restores next to a
//! live cluster ([`DrillOptions`]).
//!
//! Both operations read one backup and sort its records by group (`backup`), and then replay the groups into
//! new stores (`rebuild`, `scratch`) in a work `folder`. The janitor writes the backups. `eggs-backup-core`
//! defines the file formats, the replay of a single group, and the invariants.
//!
//! This crate prints nothing. The calling program displays the [`RestoreProgress`] and the results. The
//! futures that this crate returns must stay on one thread.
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
