//! What a mount knows and decides. The shell, `gateways/mount/`, asks the cluster and talks with the kernel.
//!
//! Pure: no clock, no threads, no I/O; time is an argument. [`Names`] is stepped with what the kernel asks
//! and with what the cluster has answered, and says what to do next. A file that is open for writing has a
//! core of its own, [`file::FileCore`].
//!
//! Reading order: [`attributes`], [`request`] (all that goes in and out), [`numbers`] (what the kernel and
//! programs call a file), [`names`], [`ahead`] (reads in order), [`file`] (files that are open for writing),
//! [`policies`] (how these are stored), [`locks`], [`kept`] (values within a budget).
//!
//! Invariants, cited in tests:
//!
//! - **MT-1** What a program wrote is published however it ends, but a killed writer does not destroy older
//!   contents that it was replacing ([`file::handles`]), unless its output has kept growing ([`file::pace`]).
//! - **MT-2** fsync is answered only when the cluster has published what was written before it came in.
//! - **MT-4** A file has at most one publication in flight.
//! - **MT-5** A publication changes nothing but the ranges that were written and the size if it was set.
//! - **MT-6** A file that was unlinked, or whose name now leads to another file, is never published under
//!   that name again.
//! - **MT-10** The pages that the kernel has of a node come from one version, and from what programs of this
//!   host have written on top of it.
//! - **MT-13** A node is forgotten only when the kernel has let go of all its look-ups, no handle is open,
//!   and none of its changes wait to be published.
//! - **MT-14** A lock's holder reads all that was written under that lock before: to the file and its family,
//!   and to every file that was closed or synced by then and is opened afterwards.
//! - **MT-17** A file that is open only for reading changes only by growing, or at a lock. Once programs of
//!   its host open it for writing, it is what they see.
//! - **MT-19** A number or handle that a former process gave the kernel leads to the same directory, or to an
//!   error.
//! - **MT-20** A name is reported missing, or a directory is listed as it is now, only if the directory was
//!   at its path, or in no tree that is being removed, less than `PUBLISH_PAUSE` before the answer or after
//!   it.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod attributes;
mod errno;
pub mod file;
pub mod kept;
pub mod locks;
pub mod names;
pub mod numbers;
pub mod policies;
pub mod request;

#[doc(hidden)]
pub use attributes::Found;
pub use attributes::{Attributes, InodeInfo, View};
pub use eggs_client_core::ahead;
pub use errno::Errno;
pub use names::{Names, Settings};
pub use numbers::NodeId;
pub use request::{
    Answer, Call, Event, FileRequest, HandleId, Notice, Output, Question, Reply, Request, RequestId,
};
