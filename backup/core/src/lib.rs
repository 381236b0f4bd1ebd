//! Metadata backups, which consist of each group's snapshot and log, cut at a single instant.
//!
//! Every request and reply carries the hybrid clock, so an effect is always later than its cause. The entries
//! that all groups have applied up to one instant therefore form a state that a power failure could have
//! left, and the cluster does not have to pause for a backup. Backups are stored in a *place*, which is a
//! folder on a disk or in a bucket. Each place is self-contained, and its files are immutable.
//!
//! The async functions in this crate need no runtime. They do all I/O through [`BackupSource`] and
//! [`BackupStorage`], so the janitor and the simulation run the same code.
//!
//! Reading order: [`place`], [`files`], [`run`], [`writer`], [`keep`], [`lines`], [`horizon`], [`choose`],
//! [`replay`].
//!
//! # Invariants
//! - **BK-1** A restore contains everything that was acknowledged before its backup's round began, and
//!   nothing that began after the cut. For every entry, it also contains the causes of that entry, so it
//!   passes fsck.
//! - **BK-2** No block that a promised cut references is erased. The newest cut on each working disk is
//!   promised for an hour after the first change that it lacks. Every cut in a bucket is promised for as long
//!   as it is kept.
//! - **BK-3** The newest manifest of a place references only durable files, which contain each group's
//!   entries without gaps. This holds even while two janitors write to the place. If one janitor has cleared
//!   a place, the other may add a manifest whose files are missing, but no restore uses such a manifest.
//!   It never adds a complete manifest that hides a newer backup.
//! - **BK-4** No id is allocated twice, not even by two restores of the same backup.
//! - **BK-5** The old cluster changes nothing on a disk or in a bucket that a restore has taken over.
//! - **BK-6** A bucket that is a place contains every byte of the files as of the instant up to which its
//!   manifest is complete. Spans that are lost on written-off disks are left out until a disk returns.
//! - **BK-7** No login can remove data that a locked snapshot contains.
//! - **BK-8** A backup that has changes which the cluster lacks is neither deleted nor skipped by a restore
//!   until an admin has discarded it.
//! - **BK-9** A read-only restore changes nothing on its disks or in its buckets.
//!
//! This crate is internal.

pub mod choose;
mod error;
pub mod files;
pub mod horizon;
pub mod keep;
pub mod lines;
pub mod place;
pub mod replay;
pub mod run;
mod source;
pub mod writer;

pub use error::BackupError;
pub use keep::CutRetention;
pub use place::{BackupStorage, PlaceError, PlaceListing};
pub use source::BackupSource;
pub use writer::BackupWriter;
