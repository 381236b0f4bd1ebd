//! Backups of the metadata: each group's snapshot and log, cut at one instant.
//!
//! Every request and reply carries the hybrid clock, so an effect is later than its cause. So the entries that all groups have applied
//! up to one instant are a state that a power cut could have left, and nothing has to pause. A *place* is a folder of a disk or a
//! bucket. It is complete alone, and its files never change.
//!
//! The async functions here need no runtime. They reach the world through [`Source`] and [`Place`], so the janitor and the simulation
//! run the same code.
//!
//! Reading order: [`place`], [`files`], [`run`], [`writer`], [`keep`], [`lines`], [`horizon`], [`choose`], [`replay`].
//!
//! # Invariants
//! - **BK-1** A restore has all that was acknowledged before the round of its backup began, and nothing that began after the cut. With
//!   every entry it has the causes of that entry, so it passes fsck.
//! - **BK-2** No block that a promised cut names is erased. The newest cut of each working disk is promised for an hour after the first
//!   change that it lacks, and every cut of a bucket for as long as it is kept.
//! - **BK-3** The newest manifest of a place names only durable files, which have each group's entries without a gap. That holds also
//!   while two janitors write there. In a place that one of them has cleared, the other may add a manifest without its files, which no
//!   restore takes.
//! - **BK-4** No id is given twice, also by two restores of one backup.
//! - **BK-5** The old cluster changes nothing on a disk or in a bucket that a restore has taken over.
//! - **BK-6** A bucket that is a place has every byte of the files as of the instant to which its manifest is complete.
//! - **BK-7** No login removes what a locked snapshot has.
//! - **BK-8** No backup that has changes which the cluster lacks is deleted, or passed over by a restore, until an admin has given it up.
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
pub use keep::Keep;
pub use place::{Listing, Place, PlaceError};
pub use source::Source;
pub use writer::Writer;
