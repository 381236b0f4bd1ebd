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

pub use drill::{DrillOptions, DrillOutcome, SpanCounts};
pub use error::Error;
pub use progress::{RestoreCounts, RestoreProgress, RestoreStage};
pub use restore::{
    BackupLine, GivenDisk, PACKAGED_DATA, PreparedRestore, RestoreNote, RestoreOptions, RestorePlan,
    UnreadableFiles,
};
